//! Implements the batch API's [`BrokerStreamManager`]: creating, deleting and retaining streams over HTTP.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use miette::Diagnostic;
use serde_json::Value;
use streamcast_config::StreamConfig;
use streamcast_journal::{DeletedStream, JournalError};
use streamcast_lake::{LifecycleError, MaintenanceError, MetadataError, check_stream_deletable};
use streamcast_proto::{CompiledFilter, DiagnosticDisplayExt as _, RetentionUpdate};
use streamcast_session::{ServedStream, ServedStreamsSnapshot};
use streamcast_table::TableError;

use super::name_locks::StreamNameLockGuard;
use super::stream_manager::StreamManager;
use super::{build, cleanup, lake_setup};
use crate::error::ServiceError;
use crate::manager::placement::check_own_stream;
use crate::{
    BatchApiError, BrokerStreamManager, ErrorKind, LogTableMetadata, NewStreamValidator, RetentionLimitsChange,
    RetentionStatus, StreamRegistryRecord,
};

/// Maximum wait for another operation on the same stream name, which may be blocked on an object store. The waiting
/// request occupies one of a few blocking threads.
pub(crate) const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Parameters of a request to create a stream, kept to recognise a retry of the same request.
#[derive(Clone, PartialEq)]
pub(crate) struct CreateStreamRequest {
    declared: StreamConfig,
    validator: Option<String>,
}

impl BrokerStreamManager for StreamManager {
    fn allows_local_admin(&self) -> bool {
        !self.config().auth.is_enabled() && self.config().listen.ip().to_canonical().is_loopback()
    }

    fn catalog(&self) -> Arc<ServedStreamsSnapshot> {
        self.table()
    }

    fn create(
        &self,
        name: &str,
        schema: Option<&Value>,
        key: Option<Vec<String>>,
        validator: Option<NewStreamValidator>,
    ) -> Result<Arc<ServedStream>, BatchApiError> {
        check_own_stream(&self.config(), name)
            .map_err(|error| BatchApiError::new(ErrorKind::Invalid, "invalid_name", error.to_string()))?;
        let taken =
            || BatchApiError::new(ErrorKind::Conflict, "stream_exists", format!("stream {name:?} already exists"));
        // Lock the stream's name, so that creating the stream waits for a concurrent deletion of the same name to
        // finish.
        let _name_lock = self.lock_name_for_request(name)?;
        // A name declared through the control API is taken even while its stream is not served. Errors from reading the
        // declarations are ignored: they block only irreversible operations, and creating a stream is reversible.
        let is_declared = self.is_managed(name)
            || matches!(lake_setup::ignored_declaration(&self.config(), &self.journal(), name), Ok(Some(_)));
        let is_held = self.table().is_reserved(name) && !self.unfinished().contains_key(name);
        if is_declared || self.table().find(name).is_some() || is_held {
            return Err(taken());
        }
        let declared = StreamConfig { key, ..StreamConfig::undeclared(name, schema.cloned()) };
        let request = CreateStreamRequest { declared, validator: validator.as_ref().map(|first| first.source.clone()) };
        if self.record(name).map_err(|error| change_failed(&error))?.is_some() {
            // The journal has this stream, but it is not served. If an earlier request to create it failed midway,
            // complete that request; otherwise it was stopped on purpose and its name is taken.
            let first = self.unfinished().get(name).cloned().ok_or_else(taken)?;
            let served = self.start_locked(&first.declared, None).map_err(|error| change_failed(&error))?;
            self.unfinished().remove(name);
            return if first == request { Ok(served) } else { Err(taken()) };
        }
        // Refuse a name listed in `[registry.history_guards]`: the configuration reserves it for an existing stream
        // whose rows must all be kept.
        self.check_unguarded(name)?;
        let started = self.start_locked(&request.declared, validator);
        match &started {
            Err(error) if !matches!(self.record(name), Ok(None)) => {
                self.unfinished().insert(name.to_owned(), request);
                self.mark_failed(name, error);
            }
            _ => drop(self.unfinished().remove(name)),
        }
        started.map_err(|error| match error {
            ServiceError::AlreadyServed { .. } => taken(),
            ServiceError::Lake(MetadataError::PathOccupied { .. }) => {
                tracing::warn!(error = %error.coded(), help = error.help_text(), "cannot create a stream");
                BatchApiError::new(
                    ErrorKind::Conflict,
                    "stream_exists",
                    format!("the name {name:?} is taken by files on the broker's disk"),
                )
            }
            ServiceError::DeletionPending { .. } => unavailable(&error),
            ServiceError::ReservedName { .. } | ServiceError::Journal(JournalError::InvalidName(_)) => {
                BatchApiError::new(ErrorKind::Invalid, "invalid_name", error.to_string())
            }
            ServiceError::Schema { .. } | ServiceError::Table { .. } => {
                BatchApiError::new(ErrorKind::Unprocessable, "invalid_schema", error.to_string())
            }
            ServiceError::InvalidKey { .. } => invalid_key(&error),
            other => change_failed(&other),
        })
    }

    fn set_key(&self, stream: &ServedStream, columns: &[String]) -> Result<(), BatchApiError> {
        let name = &stream.name;
        build::check_key(name, columns, stream.schema.as_ref()).map_err(|error| invalid_key(&error))?;
        let _name_lock = self.lock_served_stream(stream)?;
        if stream.key() == columns {
            return Ok(());
        }
        let has_key = |declared: &StreamConfig| declared.name == *name && declared.key.is_some();
        if self.config().streams.iter().any(has_key) {
            let message = format!("the configuration declares the key of stream {name:?}; change it there");
            return Err(BatchApiError::new(ErrorKind::Conflict, "stream_is_configured", message));
        }
        if self.managed_settings.lock().unwrap_or_else(PoisonError::into_inner).get(name).is_some_and(has_key) {
            let message = format!("the key of stream {name:?} is declared through the control API; change it there");
            return Err(BatchApiError::new(ErrorKind::Conflict, "stream_is_declared", message));
        }
        self.while_stopped(name, || Ok(self.data_root(name).set_key(name, columns)?))
            .map_err(|error: ServiceError| storage_failed(&error))
    }

    fn delete(
        &self,
        stream: &ServedStream,
        recorded: Box<dyn FnOnce(&DeletedStream) + Send>,
    ) -> Result<DeletedStream, BatchApiError> {
        let name = &stream.name;
        if self.config().streams.iter().any(|declared| declared.name == *name) {
            return Err(BatchApiError::new(
                ErrorKind::Conflict,
                "stream_is_configured",
                format!(
                    "stream {name:?} is declared in the configuration; remove it there and reload the broker first"
                ),
            ));
        }
        if self.config().has_history_guard(name) {
            return Err(BatchApiError::new(
                ErrorKind::Conflict,
                "stream_is_configured",
                format!("stream {name:?} has a history guard in the configuration"),
            ));
        }
        let (Some(journal_id), Some(stream_id)) = (stream.journal_id, &stream.stream_id) else {
            return Err(BatchApiError::new(ErrorKind::Conflict, "stream_not_durable", "the stream has no log"));
        };
        let _name_lock = self.lock_served_stream(stream)?;
        let is_bound = |record: StreamRegistryRecord| record.stream_id == stream.stream_id;
        let ignored_declaration = lake_setup::ignored_declaration(&self.config(), &self.journal(), name)
            .map_err(|error| change_failed(&ServiceError::from(error)))?;
        if self.is_managed(name) || ignored_declaration.is_some_and(is_bound) {
            // Refuse to delete a stream that is declared through the control API: the declaration would point at a
            // missing stream and keep the name from being reused.
            return Err(BatchApiError::new(
                ErrorKind::Conflict,
                "stream_is_declared",
                format!("stream {name:?} is declared through the control API; delete it with the `delete` command"),
            ));
        }
        self.lake().block_on(check_stream_deletable(self.lake().store(), self.root(), name)).map_err(|error| {
            if !matches!(error, LifecycleError::Table(TableError::OwnerMismatch { .. })) {
                return BatchApiError::unavailable(format!(
                    "cannot determine the owner of the tables of {name:?}: {}",
                    error.coded()
                ));
            }
            let message = format!(
                "the directory of {name:?} holds a table of another data root; delete the stream there first: {}",
                error.coded()
            );
            BatchApiError::new(ErrorKind::Conflict, "stream_is_taken_over", message)
        })?;
        let deleted = cleanup::tombstone(journal_id, stream_id, name);
        if let Err(error) = self.delete_locked(&deleted, || recorded(&deleted)) {
            // Serve the stream again before responding, so that a retry finds it. If that fails, the supervisor retries.
            let _marked_as_failed = self.start_declared(name);
            return Err(change_failed(&error));
        }
        Ok(deleted)
    }

    fn failed_names(&self) -> Vec<String> {
        self.failed_streams()
    }

    fn failure_reason(&self, name: &str) -> Option<String> {
        self.failure(name)
    }

    fn find_in_tables(
        &self,
        stream: u32,
        filter: Arc<CompiledFilter>,
        limit: usize,
    ) -> Result<Vec<i64>, BatchApiError> {
        self.lake().find_unreplayable(stream, filter, limit).map_err(|error| match error {
            MaintenanceError::StreamNotRegistered(_) => BatchApiError::not_served(),
            error => storage_failed(&error),
        })
    }

    fn wait_published(
        &self,
        stream: u32,
        end: i64,
        until: Instant,
    ) -> Option<BoxFuture<'static, Result<(), BatchApiError>>> {
        let published = self.lake().wait_until_published(stream, end, until)?;
        let published = published.map_err(|error| {
            BatchApiError::unavailable(format!(
                "the entries are committed but not yet published to the table; retry with the same idempotency key: {}",
                error.coded()
            ))
        });
        Some(published.boxed())
    }

    fn request_purge(&self, stream: u32) {
        self.lake().schedule_purge(stream);
    }

    fn purged_through(&self, stream: u32) -> Option<i64> {
        let in_files = self.lake().purged_through(stream);
        self.replication.get().map_or(in_files, |log| in_files.min(log.trimmed_through(stream)))
    }

    fn is_trimmed_from_log(&self, stream_id: &str) -> bool {
        self.replication.get().is_none_or(|log| log.has_trimmed_stream(stream_id))
    }

    fn retention(&self, stream: &ServedStream) -> Result<RetentionStatus, BatchApiError> {
        let metadata_store = self.lake().storage().metadata_store(&stream.name);
        let current = self.lake().block_on(metadata_store.current()).map_err(|error| storage_failed(&error))?;
        let missing = || BatchApiError::unavailable(format!("the metadata of stream {:?} is missing", stream.name));
        let metadata = current.ok_or_else(missing)?.metadata;
        let first = metadata.sealed_logs.first().map_or(metadata.live_log.start_offset, |log| log.start_offset);
        Ok(RetentionStatus {
            max_age_us: metadata.retention.max_age_us,
            max_bytes: metadata.retention.max_bytes,
            first_offset: first,
            pending: metadata.pending.map(|pending| (pending.floor, pending.at)),
        })
    }

    fn log_numbers(&self, stream: u32, name: &str) -> Result<Vec<u64>, BatchApiError> {
        self.lake().log_numbers(stream, name).map_err(|error| storage_failed(&error))
    }

    fn log_table(&self, stream: u32, name: &str, number: u64) -> Result<Option<LogTableMetadata>, BatchApiError> {
        let table = self.lake().log_table_metadata(stream, name, number).map_err(|error| storage_failed(&error))?;
        Ok(table.map(|(location, json)| LogTableMetadata { location, json }))
    }

    fn check_unguarded(&self, name: &str) -> Result<(), BatchApiError> {
        if self.config().has_history_guard(name) {
            let message = format!("stream {name:?} has a history guard in the configuration");
            return Err(BatchApiError::new(ErrorKind::Conflict, "history_is_guarded", message));
        }
        Ok(())
    }

    fn retain(&self, stream: &ServedStream, change: RetentionLimitsChange) -> Result<(), BatchApiError> {
        let update = RetentionUpdate { max_age_us: change.max_age_us, max_bytes: change.max_bytes };
        if update.sets_limit() {
            self.check_unguarded(&stream.name)?;
        }
        let _name_lock = self.lock_served_stream(stream)?;
        self.data_root(&stream.name).retain(&stream.name, update).map_err(|error| {
            tracing::error!(error = %error.coded(), help = error.help_text(), "cannot set the retention");
            BatchApiError::unavailable(format!(
                "{}; the retention may have been applied anyway, so read it back or set it again",
                error.coded()
            ))
        })
    }

    fn remove_storage(&self, deleted: &DeletedStream) -> Result<(), BatchApiError> {
        let busy = || ServiceError::Busy { name: deleted.name.clone() };
        let lock = || self.lock_name_within(&deleted.name, NAME_LOCK_TIMEOUT).ok_or_else(busy);
        cleanup::remove_storage(self.lake(), &self.journal(), deleted, lock).map_err(|error| unavailable(&error))
    }
}

impl StreamManager {
    fn lock_name_for_request(&self, name: &str) -> Result<StreamNameLockGuard<'_>, BatchApiError> {
        let busy =
            || BatchApiError::unavailable(format!("another operation on stream {name:?} is in progress; retry later"));
        self.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or_else(busy)
    }

    /// Takes the admin lock on the name of `stream`, and verifies that the stream was not stopped, deleted or replaced
    /// in the meantime.
    fn lock_served_stream(&self, stream: &ServedStream) -> Result<StreamNameLockGuard<'_>, BatchApiError> {
        let name_lock = self.lock_name_for_request(&stream.name)?;
        let is_same_stream = self.find(&stream.name).is_some_and(|served| std::ptr::eq(Arc::as_ptr(&served), stream));
        if is_same_stream {
            return Ok(name_lock);
        }
        // The stream is no longer served. Look it up in the journal to choose the error: "not served" if it was only
        // stopped or its deletion failed, "not found" if it was deleted.
        let record = self.record(&stream.name).map_err(|error| change_failed(&error))?;
        let is_recorded = record.is_some_and(|record| stream.stream_id.as_ref() == Some(&record.stream_id));
        Err(if is_recorded { BatchApiError::not_served() } else { BatchApiError::stream_not_found(&stream.name) })
    }
}

fn invalid_key(error: &ServiceError) -> BatchApiError {
    BatchApiError::new(ErrorKind::Invalid, "invalid_key", error.to_string())
}

fn change_failed(error: &ServiceError) -> BatchApiError {
    // Do not log an error if the journal writer has stopped: that is normal during shutdown, when the HTTP server
    // outlives the writer, and a writer crash is reported elsewhere.
    if matches!(error, ServiceError::WriterStopped) {
        return BatchApiError::unavailable("the broker is shutting down");
    }
    tracing::error!(error = %error.coded(), help = error.help_text(), "cannot create or delete a stream");
    unavailable(error)
}

fn storage_failed(error: &dyn Diagnostic) -> BatchApiError {
    tracing::error!(error = %error.coded(), help = error.help_text(), "cannot access a stream's metadata or files");
    unavailable(error)
}

fn unavailable(error: &dyn Diagnostic) -> BatchApiError {
    BatchApiError::unavailable(error.coded().to_string())
}
