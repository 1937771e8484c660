//! Keeps the cached state of deleted and restored streams current, and removes the storage of deleted ones.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use streamcast_journal::{Command, DeletedStream, StreamAdminMetadataSnapshot};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_sys::now_us;

use crate::entries::error::RequestError;
use crate::entries::service::StreamService;

/// Delay before a failed purge is retried.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl StreamService {
    /// Makes requests for a stream whose deletion is durable fail with `Gone`.
    pub fn record_deletion(&self, deleted: &DeletedStream) {
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner).deleted.push(deleted.clone());
        self.forget(deleted.stream);
    }

    /// Starts removing the storage of a deleted stream. Call this on the HTTP runtime or one of its blocking threads.
    pub fn purge_in_background(self: &Arc<Self>, deleted: DeletedStream) {
        tokio::spawn(Arc::clone(self).purge_deleted(deleted));
    }

    /// Replaces the cached state of a stream that was restored with its state in `journal`. Call this before the stream
    /// is served, on the HTTP runtime or one of its blocking threads.
    pub fn reload_stream(self: &Arc<Self>, record: &JournalStreamMetadata, mut journal: StreamAdminMetadataSnapshot) {
        self.forget(record.id);
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        recorded.validators.extend(journal.validators.remove_entry(&record.id));
        recorded.hole_counts.insert(record.id, journal.hole_counts.remove(&record.id).unwrap_or_default());
        recorded.names.insert(record.stream_id.clone(), record.name.clone());
        if journal.unpurged.contains(&record.id) {
            self.purge(record.id);
        }
    }

    /// Names of the streams that should be served but cannot be opened.
    #[must_use]
    pub fn failed_names(&self) -> Vec<String> {
        self.manager.failed_streams()
    }

    /// Loads the journal's state into the service of a follower that becomes the leader, and resumes its unfinished
    /// purges and deletions. Call once on the HTTP runtime, before any request is served.
    pub fn resume_from(self: &Arc<Self>, recorded: streamcast_journal::StreamAdminMetadataSnapshot) {
        *self.recorded.lock().unwrap_or_else(PoisonError::into_inner) = recorded;
        self.resume();
    }

    /// Resumes the purges and deletions that were unfinished at startup. Call once on the HTTP runtime.
    pub fn resume(self: &Arc<Self>) {
        let (unpurged, deleted) = {
            let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
            let unfinished = recorded.deleted.iter().filter(|deleted| deleted.purged_us.is_none()).cloned();
            let unfinished: Vec<DeletedStream> = unfinished.collect();
            (std::mem::take(&mut recorded.unpurged), unfinished)
        };
        for deleted in deleted {
            tokio::spawn(Arc::clone(self).purge_deleted(deleted));
        }
        for stream in unpurged {
            self.purge(stream);
        }
    }

    /// Removes all storage of a deleted stream, retrying until that succeeds.
    async fn purge_deleted(self: Arc<Self>, deleted: DeletedStream) {
        let _vital = self.process.panic_monitor.guard("the deleted-stream purge task");
        while let Err(error) = self.try_purge_deleted(&deleted).await {
            tracing::warn!(%error, stream = deleted.name, "cannot purge deleted stream, will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        for known in recorded.deleted.iter_mut().filter(|known| known.stream_id == deleted.stream_id) {
            known.purged_us = Some(now_us());
        }
    }

    async fn try_purge_deleted(&self, deleted: &DeletedStream) -> Result<(), RequestError> {
        let purged = self.run_write_command(Command::PurgeDeleted { stream: deleted.stream }).await;
        // Remove the deleted stream's files even if purging its rows from the journal failed: on a full disk, that
        // purge needs the space they free.
        let manager = Arc::clone(&self.manager);
        let owned = deleted.clone();
        let remove =
            move || manager.remove_storage(&owned).map_err(|it| RequestError::unavailable(it.coded().to_string()));
        self.removal_pool.run(remove).await?;
        purged?;
        self.scrub_until_done().await?;
        while self.manager.replication.as_ref().is_some_and(|log| !log.has_trimmed_stream(&deleted.stream_id)) {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let stream_id = deleted.stream_id.clone();
        self.run_write_command(Command::MarkDeletionPurged { stream_id, now_us: now_us() }).await.map(drop)
    }
}
