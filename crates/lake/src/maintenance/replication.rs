//! Rules of maintenance in a replicated data root: the journal keeps every unpublished row, and no table is ahead of
//! the replication log.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use streamcast_proto::JournalStreamMetadata;

use super::TableMaintenanceService;
use super::context::SharedMaintenanceResources;
use super::error::MaintenanceError;
use super::pipeline::{publish_wait, sealing};
use super::stream_state::StreamMaintenanceState;
use crate::boxed::boxed;
use crate::catalog::LogFileListView;

/// Maximum wait for the replication log before a maintenance step fails.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(20);

/// The link to a replication log, which may lag behind the journal.
pub trait ReplicationBarrier: Debug + Send + Sync {
    /// Resolves to `true` once another machine could recover every transaction committed before the call, or to `false`
    /// if replication has ended.
    fn wait(&self) -> BoxFuture<'_, bool>;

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

    /// The offset below which the catalog shows all rows of the stream `record` as published. The stream need not be
    /// registered.
    #[must_use]
    pub fn published_end(&self, record: &JournalStreamMetadata) -> i64 {
        let view = self.catalog().find(&record.name, &record.log).ok().filter(|it| it.belongs_to(&record.stream_id));
        view.map_or(record.first_offset, |view| view.unpublished_start())
    }

    /// Starts to flush the streams with the most unpublished rows, so that the others have about `max_left_bytes`.
    ///
    /// The returned future resolves when these flushes have ended, with or without success; dropping it cancels none. It
    /// does not wait for a stream whose flush from the previous call has failed or is still running.
    pub fn flush_largest(&self, max_left_bytes: u64) -> impl Future<Output = ()> + use<> {
        let context = self.context();
        let mut streams = Vec::new();
        for stream in context.all_streams().into_iter().filter(|stream| stream.settings.maintain) {
            let Ok(view) = stream.view(&context.catalog) else { continue };
            let in_files: u64 = view.files.iter().filter(|file| !file.published).map(|file| file.size_bytes).sum();
            streams.push((in_files + sealing::unsealed_bytes(&stream).max(0).unsigned_abs(), stream));
        }
        streams.sort_unstable_by_key(|(bytes, _)| *bytes);
        let mut total_bytes = 0;
        let mut awaited = Vec::new();
        for (bytes, stream) in streams {
            total_bytes += bytes;
            if total_bytes <= max_left_bytes {
                continue;
            }
            let was_lagging = stream.is_flush_lagging.swap(true, Relaxed);
            if was_lagging && stream.awaited_flush_lock.try_lock().is_err() {
                continue;
            }
            let flush = self.runtime().spawn(boxed(flush_once(Arc::clone(&context), stream)));
            if !was_lagging {
                awaited.push(flush);
            }
        }
        join_all(awaited).map(drop)
    }
}

async fn flush_once(context: Arc<SharedMaintenanceResources>, stream: Arc<StreamMaintenanceState>) {
    let guard = Arc::clone(&stream.awaited_flush_lock).lock_owned().await;
    // The stream's periodic tasks meet the same error, and report it.
    if let Ok(Ok(())) = publish_wait::spawn_flush(&context, &stream, 0, guard).await {
        stream.is_flush_lagging.store(false, Relaxed);
    }
}
