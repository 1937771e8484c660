//! The `delete` operation.

use std::sync::Arc;

use streamcast_journal::{Command, CommandOutcome, DeletedStream, JOURNAL_FILE, JournalAccess, WalResetOutcome};
use streamcast_lake::{LifecycleError, MetadataError, check_stream_deletable};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::now_us;

use super::context::StreamOperations;
use super::error::{RejectedOperation, not_found};
use super::report::DeletedStreamReport;
use super::service::{Locking, StreamRef};
use crate::error::ServiceError;
use crate::manager::cleanup;
use crate::manager::probe::{OPEN_PROBE_TIMEOUT, check_responsive};
use crate::{StreamRegistryRecord, StreamService};

/// The treatment of declared streams and unverifiable tables in a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteMode {
    /// Also deletes a control API declaration, and a stream whose tables cannot be checked, with a warning.
    Force,
    /// Fails in both cases, for callers that cannot show a warning.
    Strict,
}

impl StreamService {
    /// Deletes a stream in any state with the views that it feeds, and removes their storage in the background. Calls `on_recorded` as soon as the
    /// deletion is durable, and then waits for running work on the stream's files.
    ///
    /// # Errors
    /// Fails if the configuration names the stream, or another data root owns its tables.
    pub fn delete(
        self: &Arc<Self>,
        stream: StreamRef<'_>,
        mode: DeleteMode,
        on_recorded: impl FnOnce(),
    ) -> Result<DeletedStreamReport, ServiceError> {
        let locking = if mode == DeleteMode::Force { Locking::ForcedDeletion } else { Locking::Deletion };
        self.run(stream, locking, |operations| operations.delete(stream.name, mode, Box::new(on_recorded)))
    }
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Fails if the configuration names the stream, or guards its history.
    pub(crate) fn ensure_deletable(&self, name: &str) -> Result<(), ServiceError> {
        if self.configured(name).is_some() || self.is_configured_view(name) {
            return Err(RejectedOperation::Configured(name.to_owned()).into());
        }
        self.ensure_not_guarded(name)
    }

    /// Without a broker, the stream's storage is removed before this returns.
    pub(crate) fn delete(
        &mut self,
        name: &str,
        mode: DeleteMode,
        on_recorded: Box<dyn FnOnce() + '_>,
    ) -> Result<DeletedStreamReport, ServiceError> {
        self.ensure_deletable(name)?;
        let record = self.record(name)?;
        // Without [registry], a declaration that is not bound to this stream has no effect.
        let is_in_effect = |declared: StreamRegistryRecord| {
            self.config.registry.is_some() || declared.stream_id.as_ref() == record.as_ref().map(|it| &it.stream_id)
        };
        if mode == DeleteMode::Strict && self.declared(name)?.is_some_and(is_in_effect) {
            return Err(RejectedOperation::Declared(name.to_owned()).into());
        }
        let Some(record) = record else {
            // A stream that is declared through the control API does not exist until it is first served.
            let journal = self.root.journal_mut();
            journal.declaration(name)?.ok_or_else(|| not_found(name))?;
            journal.apply(Command::RemoveDeclaration { name: name.to_owned() })?;
            return Ok(DeletedStreamReport {
                name: name.to_owned(),
                stream_id: None,
                views: Vec::new(),
                warnings: Vec::new(),
            });
        };
        let lake = self.root.lake();
        let mut warnings = Vec::new();
        let checked = check_responsive(lake.root(), name, None, OPEN_PROBE_TIMEOUT)
            .and_then(|()| Ok(lake.block_on(check_stream_deletable(lake.store(), lake.root(), name))?));
        match checked {
            // The removal of the stream's files repeats the ownership check, and is retried until it succeeds.
            Err(error)
                if mode == DeleteMode::Force
                    && (error.is_storage_fault()
                        || matches!(
                            error,
                            ServiceError::Lifecycle(LifecycleError::Metadata(MetadataError::Missing { .. }))
                        )) =>
            {
                warnings.push(format!("the stream's tables may remain: {}", error.coded()));
            }
            checked => checked?,
        }
        let views = self.delete_views_of(&record.stream_id, mode, &mut warnings)?;
        let deleted = cleanup::tombstone(record.id, &record.stream_id, name);
        match self.broker {
            Some(broker) => {
                let recorded = || {
                    broker.record_deletion(&deleted);
                    on_recorded();
                };
                broker.manager.then_resume(name, || broker.manager.delete_locked(&deleted, recorded))?;
                broker.purge_in_background(deleted);
            }
            None => {
                self.root.journal_mut().apply(Command::DeleteStream(deleted.clone()))?;
                if let Err(error) = self.purge(&deleted) {
                    warnings.push(format!("the next broker start removes the remaining storage: {}", error.coded()));
                }
            }
        }
        Ok(DeletedStreamReport { name: name.to_owned(), stream_id: Some(record.stream_id), views, warnings })
    }

    /// Removes the files, tables and journal rows of a deleted stream. Files go first, because on a full disk the
    /// journal needs the space that they free.
    fn purge(&mut self, deleted: &DeletedStream) -> Result<(), ServiceError> {
        cleanup::remove_storage(self.root.lake(), self.root.journal(), deleted, || Ok(()))?;
        let journal = self.root.journal_mut();
        journal.apply(Command::PurgeDeleted { stream: deleted.stream })?;
        journal.apply(Command::Scrub { is_first_step: true })?;
        if journal.apply(Command::ResetWal)? != CommandOutcome::WalReset(WalResetOutcome::Done) {
            return Err(ServiceError::PurgeBlocked { database: JOURNAL_FILE });
        }
        journal.apply(Command::MarkDeletionPurged { stream_id: deleted.stream_id.clone(), now_us: now_us() })?;
        Ok(())
    }
}
