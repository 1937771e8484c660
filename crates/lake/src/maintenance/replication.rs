//! Rules of maintenance in a replicated data root: the journal keeps every unpublished row, and no table is ahead of
//! the replication log.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::BoxFuture;
use streamcast_proto::JournalStreamMetadata;

use super::TableMaintenanceService;
use super::context::SharedMaintenanceResources;
use super::error::MaintenanceError;
use crate::catalog::LogFileListView;

/// Maximum wait for the replication log before a maintenance step fails.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(20);

/// The link to a replication log, which may lag behind the journal.
pub trait ReplicationBarrier: Debug + Send + Sync {
    /// Resolves to `true` once another machine could recover every transaction committed before the call, or to `false`
    /// if replication has ended.
    fn wait(&self) -> BoxFuture<'_, bool>;

    /// Reports that a table has more rows. Must not block.
    fn on_rows_published(&self);

    /// Reports that the retention floor of the stream with this journal id has moved. Must not block.
    fn on_rows_expired(&self, stream: u32);
}

impl LogFileListView {
    /// Offset below which all rows are in the table.
    fn unpublished_start(&self) -> i64 {
        self.files.iter().find(|file| !file.published).map_or(self.sealed_end, |file| file.start)
    }
}

impl SharedMaintenanceResources {
    pub(crate) fn is_replicated(&self) -> bool {
        self.this_root().leader.is_some()
    }

    /// Offset below which rows may leave the journal. A replicated data root keeps unpublished rows, because it discards
    /// its local files if another node has led in between.
    pub(crate) fn evictable_end(&self, view: &LogFileListView) -> i64 {
        if self.is_replicated() { view.unpublished_start() } else { view.sealed_end }
    }

    /// Waits until the replication log, if any, has all committed transactions. Call this before a bucket is changed to
    /// reflect them.
    pub(crate) async fn wait_until_replicated(&self) -> Result<(), MaintenanceError> {
        let Some(barrier) = &self.replication else { return Ok(()) };
        match tokio::time::timeout(BARRIER_TIMEOUT, barrier.wait()).await {
            Ok(true) => Ok(()),
            _ => Err(MaintenanceError::BucketUnresponsive {
                location: "the replication log".to_owned(),
                seconds: BARRIER_TIMEOUT.as_secs(),
            }),
        }
    }
}

impl TableMaintenanceService {
    /// Blocks until the replication log, if any, has all committed transactions.
    ///
    /// # Errors
    /// [`MaintenanceError::BucketUnresponsive`].
    pub fn wait_until_replicated(&self) -> Result<(), MaintenanceError> {
        let context = self.context();
        if context.replication.is_some() { self.block_on(context.wait_until_replicated()) } else { Ok(()) }
    }

    /// Whether all rows of the stream `record` below its end offset are published. The stream need not be registered.
    ///
    /// # Errors
    /// Fails if the journal cannot be read, as after the stream was deleted.
    pub fn is_published(&self, record: &JournalStreamMetadata) -> Result<bool, MaintenanceError> {
        let view = self.catalog().find(&record.name, &record.log).ok().filter(|it| it.belongs_to(&record.stream_id));
        let from = view.map_or(record.first_offset, |view| view.unpublished_start());
        let mut is_published = true;
        if from < record.end_offset {
            self.context().read_journal(|reader| {
                Ok(reader.rows(record.id, from, record.end_offset, |_, _, _| {
                    is_published = false;
                    false
                })?)
            })?;
        }
        Ok(is_published)
    }
}
