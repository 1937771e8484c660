//! Stream management in the batch API: create, set the validator, delete.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use serde_json::Value;
use streamcast_auth::QuotaAccount;
use streamcast_journal::{Command, CommandOutcome, DeletedStream, StreamAdminMetadataSnapshot};
use streamcast_proto::JournalStreamMetadata;
use streamcast_sys::now_us;
use tokio::sync::oneshot;

use crate::ErrorKind;
use crate::entries::directory::NewStreamValidator;
use crate::entries::error::BatchApiError;
use crate::entries::name;
use crate::entries::service::{BatchApiStreamHandle, HttpBatchApiBackend, VersionedRowValidator, unexpected_outcome};
use crate::entries::validator::CelValidator;

/// Delay before a failed purge is retried.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(30);

impl HttpBatchApiBackend {
    /// Creates a stream and starts serving it.
    ///
    /// # Errors
    /// 400 for an invalid name or validator, 409 if the name is taken, 422 for an invalid schema, 429 at the quota
    /// of `owner` or if memory is short.
    pub async fn create(
        self: &Arc<Self>,
        name: &str,
        validator: Option<String>,
        schema: Option<Value>,
        key: Option<Vec<String>>,
        owner: Option<(&str, QuotaAccount)>,
    ) -> Result<Arc<BatchApiStreamHandle>, BatchApiError> {
        if !name::is_valid_stream_name(name) {
            return Err(BatchApiError::new(
                ErrorKind::Invalid,
                "invalid_name",
                "a stream name must start with a letter or digit, contain only letters, digits, '_', '.' \
                 and '-', have at most 128 characters, and not look like a stream id (str_ and 32 hex \
                 digits)",
            ));
        }
        if let Some(source) = validator.clone() {
            self.compile(source).await?;
        }
        let schema_bytes = schema.as_ref().map_or(0, |schema| schema.to_string().len());
        let quota_permit = self.reserve_stream(owner, (name, schema_bytes)).await?;
        let (service, owned) = (Arc::clone(self), name.to_owned());
        Self::run_detached(async move {
            let _quota_permit = quota_permit;
            let directory = service.directory();
            let validator = validator.map(|source| {
                let (service, known) = (Arc::clone(&service), source.clone());
                let recorded = move |id| {
                    let mut recorded = service.recorded.lock().unwrap_or_else(PoisonError::into_inner);
                    recorded.validators.insert(id, (1, Some(known)));
                };
                NewStreamValidator { source, on_recorded: Box::new(recorded) }
            });
            let create = move || directory.create(&owned, schema.as_ref(), key, validator);
            let served = service.create_pool.run(create).await?;
            // Use the stream handle that the creation returned rather than a lookup by name, because a concurrent
            // request may already have deleted the stream.
            let stream = service.stream(&served)?;
            if service.deleted_error(&stream.id).is_some() {
                service.forget(stream.journal_id);
            }
            Ok(stream)
        })
        .await
    }

    /// Replaces a stream's key columns, and returns the stream as it is served afterwards.
    ///
    /// # Errors
    /// As [`BrokerStreamManager::set_key`](crate::BrokerStreamManager::set_key).
    pub async fn set_key(
        &self,
        stream: &Arc<BatchApiStreamHandle>,
        columns: Vec<String>,
    ) -> Result<Arc<BatchApiStreamHandle>, BatchApiError> {
        let (directory, served) = (self.directory(), Arc::clone(&stream.served));
        self.run_store_io(stream, move || directory.set_key(&served, &columns)).await?;
        self.find(&stream.id)
    }

    /// Replaces or removes a stream's validator. Returns the version that this call stored, which a concurrent call may
    /// already have superseded.
    ///
    /// # Errors
    /// 400 if the expression does not compile.
    pub async fn set_validator(
        self: &Arc<Self>,
        stream: &Arc<BatchApiStreamHandle>,
        source: Option<String>,
    ) -> Result<Arc<VersionedRowValidator>, BatchApiError> {
        let validator = match source.clone() {
            Some(source) => Some(self.compile(source).await?),
            None => None,
        };
        let (service, stream) = (Arc::clone(self), Arc::clone(stream));
        Self::run_detached(async move { service.record_validator(&stream, source, validator).await }).await
    }

    async fn record_validator(
        &self,
        stream: &BatchApiStreamHandle,
        source: Option<String>,
        validator: Option<CelValidator>,
    ) -> Result<Arc<VersionedRowValidator>, BatchApiError> {
        self.check_served(stream)?;
        let command = Command::SetValidator { stream: stream.journal_id, source: source.clone() };
        // Use `run_command` rather than the throttled `run_write_command`. While waiting for the throttle, this update
        // of the stream's validator could be reordered after a deletion of the stream.
        let outcome = self.run_command(command, None).await?;
        let CommandOutcome::ValidatorVersion(version) = outcome else { return Err(unexpected_outcome(&outcome)) };
        let check = Arc::new(VersionedRowValidator::new(version, source));
        if let Some(validator) = validator {
            self.validator_memory.cache(&check.compiled, Arc::new(validator));
        }
        stream.update_validator(&check);
        // The purge task also publishes the validator for a restore.
        self.directory().request_purge(stream.journal_id);
        Ok(check)
    }

    /// Compiles a new validator on a blocking thread, whose stack is large enough for the recursive CEL parser.
    async fn compile(&self, source: String) -> Result<CelValidator, BatchApiError> {
        let memory = Arc::clone(&self.validator_memory);
        self.compile_pool.run(move || CelValidator::compile_new(&source, &memory)).await
    }

    /// Deletes a stream. Returns once the deletion is durable; the stream's storage is removed in the background.
    ///
    /// # Errors
    /// 409 if the stream is owned by the configuration or the registry, 410 if it was deleted concurrently.
    pub async fn delete(self: &Arc<Self>, stream: &Arc<BatchApiStreamHandle>) -> Result<(), BatchApiError> {
        let (done, recorded) = oneshot::channel();
        let deletion = Self::run_detached(Arc::clone(self).run_deletion(Arc::clone(stream), done));
        tokio::select! {
            // Respond as soon as the deletion is durable; the remaining steps continue in the background.
            Ok(()) = recorded => Ok(()),
            ended = deletion => ended,
        }
    }

    async fn run_deletion(
        self: Arc<Self>,
        stream: Arc<BatchApiStreamHandle>,
        done: oneshot::Sender<()>,
    ) -> Result<(), BatchApiError> {
        let service = Arc::clone(&self);
        let recorded = move |deleted: &DeletedStream| {
            service.record_deletion(deleted);
            // The HTTP request may have been cancelled, so ignore a closed reply channel.
            let _ = done.send(());
        };
        let (directory, served) = (self.directory(), Arc::clone(&stream.served));
        match self.delete_pool.run(move || directory.delete(&served, Box::new(recorded))).await {
            Ok(deleted) => {
                self.purge_in_background(deleted);
                Ok(())
            }
            Err(error) => {
                if self.check_served(&stream).is_err() {
                    // The deletion failed after stopping the stream. Wake the HTTP readers that are waiting for its
                    // rows, so that they get an error instead of waiting until their timeout.
                    self.wake_readers(&stream);
                }
                Err(self.deleted_error(&stream.id).unwrap_or(error))
            }
        }
    }

    /// Makes requests for a stream whose deletion is durable fail with 410.
    pub fn record_deletion(&self, deleted: &DeletedStream) {
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner).deleted.push(deleted.clone());
        // Wake readers only after the deletion is recorded, so that they get 410 rather than 503.
        if let Some(stream) = self.forget(deleted.stream) {
            self.wake_readers(&stream);
        }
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

    /// Marks a stream as stopped and wakes the requests that wait for its rows.
    fn wake_readers(&self, stream: &BatchApiStreamHandle) {
        stream.served.is_stopped.store(true, SeqCst);
        self.waiters.wake(stream.journal_id);
    }

    /// Names of the streams that should be served but cannot be opened.
    #[must_use]
    pub fn failed_names(&self) -> Vec<String> {
        self.directory().failed_names()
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
        let _vital = self.telemetry.panic_monitor.guard("the deleted-stream purge task");
        while let Err(error) = self.try_purge_deleted(&deleted).await {
            tracing::warn!(%error, stream = deleted.name, "cannot purge deleted stream, will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        for known in recorded.deleted.iter_mut().filter(|known| known.stream_id == deleted.stream_id) {
            known.purged_us = Some(now_us());
        }
    }

    async fn try_purge_deleted(&self, deleted: &DeletedStream) -> Result<(), BatchApiError> {
        let purged = self.run_write_command(Command::PurgeDeleted { stream: deleted.stream }).await;
        // Remove the deleted stream's files even if purging its rows from the journal failed: on a full disk, that
        // purge needs the space they free.
        let (directory, owned) = (self.directory(), deleted.clone());
        self.removal_pool.run(move || directory.remove_storage(&owned)).await?;
        purged?;
        self.scrub_until_done().await?;
        while !self.directory().is_trimmed_from_log(&deleted.stream_id) {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        let stream_id = deleted.stream_id.clone();
        self.run_write_command(Command::MarkDeletionPurged { stream_id, now_us: now_us() }).await.map(drop)
    }
}
