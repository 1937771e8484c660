//! The `delete` operation.

use streamcast_journal::{Command, CommandOutcome, DeletedStream, JOURNAL_FILE, JournalAccess, WalResetOutcome};
use streamcast_lake::{LifecycleError, MetadataError, check_stream_deletable};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::now_us;

use super::dispatch::StreamOperations;
use super::error::{RejectedOperation, lifecycle_error, not_found};
use super::report::DeletedStreamReport;
use crate::AdminError;
use crate::error::ServiceError;
use crate::manager::cleanup;
use crate::manager::probe::{OPEN_PROBE_TIMEOUT, check_responsive};

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Deletes a stream in any state. A running broker removes its storage in the background; without one, it is
    /// removed before this returns.
    pub(super) fn delete(&mut self, name: &str) -> Result<DeletedStreamReport, AdminError> {
        if self.configured(name).is_some() {
            return Err(RejectedOperation::Configured(name.to_owned()).into());
        }
        self.ensure_not_guarded(name)?;
        let Some(record) = self.record(name)? else {
            // A stream that is declared through the control API does not exist until it is first served.
            let journal = self.root.journal_mut();
            journal.declaration(name).map_err(lifecycle_error)?.ok_or_else(|| not_found(name))?;
            journal.apply(Command::RemoveDeclaration { name: name.to_owned() }).map_err(lifecycle_error)?;
            return Ok(DeletedStreamReport { name: name.to_owned(), stream_id: None, warnings: Vec::new() });
        };
        let lake = self.root.lake();
        let mut warnings = Vec::new();
        let checked = check_responsive(lake.root(), name, None, OPEN_PROBE_TIMEOUT)
            .and_then(|()| Ok(lake.block_on(check_stream_deletable(lake.store(), lake.root(), name))?));
        match checked {
            // The removal of the stream's files repeats the ownership check, and is retried until it succeeds.
            Err(error)
                if error.is_storage_fault()
                    || matches!(
                        error,
                        ServiceError::Lifecycle(LifecycleError::Metadata(MetadataError::Missing { .. }))
                    ) =>
            {
                warnings.push(format!("the stream's tables may remain: {}", error.coded()));
            }
            checked => checked?,
        }
        let deleted = cleanup::tombstone(record.id, &record.stream_id, name);
        match self.broker {
            Some(broker) => {
                let delete = || broker.manager.delete_locked(&deleted, || broker.batches.record_deletion(&deleted));
                broker.manager.then_resume(name, delete)?;
                broker.batches.purge_in_background(deleted);
            }
            None => {
                self.root.journal_mut().apply(Command::DeleteStream(deleted.clone())).map_err(lifecycle_error)?;
                if let Err(error) = self.purge(&deleted) {
                    warnings.push(format!("the next broker start removes the remaining storage: {}", error.coded()));
                }
            }
        }
        Ok(DeletedStreamReport { name: name.to_owned(), stream_id: Some(record.stream_id), warnings })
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
