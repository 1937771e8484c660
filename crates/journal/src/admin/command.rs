//! The serializable commands that change the journal, and their dispatch.

use std::ops::RangeInclusive;
use std::path::Path;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use streamcast_proto::DurableStreamSpec;
use streamcast_sys::now_us;

use super::adopt::{DataLossRepairPlan, RestoredStreamDescriptor};
use super::context::WriterState;
use super::deletion::DeletedStream;
use super::erase::RowErasureOutcome;
use super::purge::{ErasedRowPurgeCursor, WalResetOutcome};
use super::registry::{DeclarationRow, OperationRow, RegistryContents};
use super::view::JournalView;
use crate::error::JournalError;
use crate::storage::eviction::{OFFLINE_STEP, ONLINE_STEP};
use crate::storage::receipts::{IdempotencyKey, IdempotencyReceiptCounter};

/// A change to the journal other than an append of rows.
///
/// A command is one transaction, and is durable once it has been applied. It carries every time and UUID that it
/// stores, so equal journals stay equal under the same commands. Work of unbounded size is split into steps: the
/// command then yields [`CommandOutcome::Continue`], and other streams commit between the steps.
///
/// `stream` is always a stream's journal id, and times are in microseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Creates a stream. If it exists, only checks that `spec` matches its record. See [`Command::create_stream`].
    CreateStream {
        /// Declaration of the stream.
        spec: DurableStreamSpec,
        /// Expression of the new stream's first validator.
        validator: Option<String>,
        /// UUID of the new stream.
        stream_id: String,
        /// Time of the creation.
        created_us: i64,
    },
    /// Detaches and removes a newly created stream that never had a row. Leaves no tombstone.
    UndoCreate {
        /// The stream to remove.
        stream: u32,
    },
    /// Sets whether a stream accepts exactly-once publishers. Existing marks are kept.
    SetExactlyOnce {
        /// The stream to change.
        stream: u32,
        /// The new setting.
        exactly_once: bool,
    },
    /// Replaces or removes a stream's validator, and yields [`CommandOutcome::ValidatorVersion`]. Queued inserts that
    /// were checked against an older version get [`AppendOutcome::StaleValidator`](crate::AppendOutcome).
    SetValidator {
        /// The stream to change.
        stream: u32,
        /// The new expression, or `None` to remove the validator.
        source: Option<String>,
    },
    /// Starts a new log at the stream's end offset. All rows of the previous log must have been evicted. Idempotent.
    /// Refused while the stream is served.
    BeginLog {
        /// The stream to change.
        stream: u32,
        /// Name of the new log.
        log: String,
        /// Schema of the new log, in canonical form.
        schema_canonical: String,
        /// Columns by which the new log's Parquet files are sorted.
        sort_by: Vec<String>,
        /// First offset written under the new schema.
        floor: Option<i64>,
    },
    /// Records a stream restored from another data root. An existing stream of the same name is replaced if it never
    /// had a row and is not served. A declaration of the stream is bound to the restored UUID. See [`Command::adopt`].
    Adopt {
        /// State of the restored stream.
        restored: Box<RestoredStreamDescriptor>,
        /// Time of the restore.
        created_us: i64,
    },
    /// Advances a stream's end after rows were loaded directly into Parquet files. Idempotent: neither the offset nor
    /// the timestamp ever decreases. Refused while the stream is served.
    AdvanceEnd {
        /// The stream to change.
        stream: u32,
        /// Offset after the last loaded row.
        end: i64,
        /// Timestamp of the last loaded row.
        last_ts_us: i64,
    },
    /// Records the holes and the new end offset of a stream that lost commits. Refused while the stream is served.
    RepairLoss {
        /// The stream to change.
        stream: u32,
        /// The holes and the end to record.
        plan: DataLossRepairPlan,
    },
    /// Deletes, in steps, the batches that lie entirely below an offset. Their rows must already be sealed.
    Evict {
        /// The stream whose batches are deleted.
        stream: u32,
        /// Offset below which all rows are sealed.
        below: i64,
    },
    /// Deletes a stream's publisher marks in steps, so that every publisher restarts at sequence number 1.
    ClearMarks {
        /// The stream whose marks are deleted.
        stream: u32,
    },
    /// Erases rows logically, and yields [`CommandOutcome::Erasure`].
    Erase {
        /// The stream whose rows are erased.
        stream: u32,
        /// Offsets of the rows, ascending. Offsets that hold no row are ignored.
        offsets: Vec<i64>,
        /// Idempotency key of the request.
        idempotency_key: Option<IdempotencyKey>,
        /// Time of the erasure.
        now_us: i64,
    },
    /// Removes the bytes of erased rows from a stream's batches, in steps.
    PurgeErased {
        /// The stream to purge.
        stream: u32,
        /// Position at which this step starts.
        cursor: ErasedRowPurgeCursor,
    },
    /// Records that erasures are purged from all storage.
    MarkErasuresPurged {
        /// The stream of the erasures.
        stream: u32,
        /// Markers of the erasures.
        markers: RangeInclusive<i64>,
        /// Time at which the purge ended.
        now_us: i64,
    },
    /// Overwrites the database's free pages, in steps.
    Scrub {
        /// Set on the first step, to restart a scrub that was interrupted while releasing pages.
        is_first_step: bool,
    },
    /// Checkpoints and truncates the WAL, and yields [`CommandOutcome::WalReset`].
    ResetWal,
    /// Detaches a stream, deletes its record and its declaration, and writes its tombstone. The name becomes free; the
    /// id is never reused. Rows, receipts, marks, holes and erasures remain until [`Command::PurgeDeleted`].
    DeleteStream(DeletedStream),
    /// Deletes the rows, receipts, marks, holes and erasures of a deleted stream, in steps.
    PurgeDeleted {
        /// The deleted stream.
        stream: u32,
    },
    /// Records in a tombstone that all storage of the deleted stream has been removed.
    MarkDeletionPurged {
        /// UUID of the deleted stream.
        stream_id: String,
        /// Time at which the removal ended.
        now_us: i64,
    },
    /// Creates the control API's registry. Fails if the journal already has one.
    CreateRegistry(RegistryContents),
    /// Adds the declarations of a backup with their operations, and creates the registry if the journal has none. A
    /// name that is already declared keeps its declaration.
    RestoreDeclarations(RegistryContents),
    /// Stores an accepted control operation with the resulting declaration, and drops the oldest finished operations.
    AcceptOperation {
        /// The new or changed declaration.
        declaration: Box<DeclarationRow>,
        /// The operation and its receipt.
        operation: Box<OperationRow>,
    },
    /// Replaces a declaration. Does nothing if the stream is no longer declared.
    UpdateDeclaration {
        /// The changed declaration.
        declaration: Box<DeclarationRow>,
        /// Id and new status of an operation to update in the same transaction.
        operation_status: Option<(String, String)>,
    },
    /// Deletes a declaration and its operations, but not the stream.
    RemoveDeclaration {
        /// Name of the declared stream.
        name: String,
    },
}

impl Command {
    /// Builds a [`Command::CreateStream`] with a random UUID and the current time.
    #[must_use]
    pub fn create_stream(spec: &DurableStreamSpec, validator: Option<String>) -> Self {
        let stream_id = uuid::Uuid::new_v4().hyphenated().to_string();
        Self::CreateStream { spec: spec.clone(), validator, stream_id, created_us: now_us() }
    }

    /// Builds a [`Command::Adopt`] with the current time.
    #[must_use]
    pub fn adopt(restored: RestoredStreamDescriptor) -> Self {
        Self::Adopt { restored: Box::new(restored), created_us: now_us() }
    }
}

/// Result of a [`Command`] that did not fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command is complete and has no result.
    Done,
    /// One step is committed. The enclosed command is the next step.
    Continue(Box<Command>),
    /// Version of the validator that [`Command::SetValidator`] stored, starting at 1.
    ValidatorVersion(u64),
    /// Result of [`Command::Erase`].
    Erasure(RowErasureOutcome),
    /// Result of [`Command::ResetWal`].
    WalReset(WalResetOutcome),
}

/// The write connection and the in-memory state that a command keeps consistent with it.
pub(crate) struct CommandContext<'a> {
    pub connection: &'a mut Connection,
    pub path: &'a Path,
    pub receipts: &'a IdempotencyReceiptCounter,
    /// State of the writer thread; `None` before it starts.
    pub writer: Option<WriterState<'a>>,
}

impl CommandContext<'_> {
    /// Executes one command. If it fails, the journal's contents are unchanged.
    pub(crate) fn apply(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        let done = |()| CommandOutcome::Done;
        let then = |next: Option<Command>| next.map_or(CommandOutcome::Done, |it| CommandOutcome::Continue(it.into()));
        if matches!(command, Command::Erase { .. } | Command::DeleteStream(_) | Command::PurgeDeleted { .. }) {
            self.path.parent().into_iter().for_each(streamcast_sys::release_disk_reserve);
        }
        match command {
            Command::CreateStream { spec, validator, stream_id, created_us } => {
                self.create_stream(&spec, validator.as_deref(), &stream_id, created_us).map(done)
            }
            Command::UndoCreate { stream } => self.undo_create(stream).map(done),
            Command::SetExactlyOnce { stream, exactly_once } => self.set_exactly_once(stream, exactly_once).map(done),
            Command::SetValidator { stream, source } => {
                self.set_validator(stream, source.as_deref()).map(CommandOutcome::ValidatorVersion)
            }
            Command::BeginLog { stream, log, schema_canonical, sort_by, floor } => {
                self.begin_log(stream, log, schema_canonical, sort_by, floor).map(done)
            }
            Command::Adopt { restored, created_us } => self.adopt(&restored, created_us).map(done),
            Command::AdvanceEnd { stream, end, last_ts_us } => self.advance_end(stream, end, last_ts_us).map(done),
            Command::RepairLoss { stream, plan } => self.repair_loss(stream, &plan).map(done),
            Command::Evict { stream, below } => {
                let limits = if self.writer.is_some() { ONLINE_STEP } else { OFFLINE_STEP };
                Ok(then(self.evict(stream, below, limits)?.has_more.then_some(command)))
            }
            Command::ClearMarks { stream } => Ok(then(self.clear_marks(stream)?.then_some(command))),
            Command::Erase { stream, offsets, idempotency_key, now_us } => {
                self.erase(stream, &offsets, idempotency_key.as_ref(), now_us).map(CommandOutcome::Erasure)
            }
            Command::PurgeErased { stream, cursor } => {
                Ok(then(self.purge_step(stream, cursor)?.map(|cursor| Command::PurgeErased { stream, cursor })))
            }
            Command::MarkErasuresPurged { stream, markers, now_us } => {
                self.mark_purged(stream, markers, now_us).map(done)
            }
            Command::Scrub { is_first_step } => {
                Ok(then(self.scrub_step(is_first_step)?.then_some(Command::Scrub { is_first_step: false })))
            }
            Command::ResetWal => self.reset_wal().map(CommandOutcome::WalReset),
            Command::DeleteStream(deleted) => self.delete(&deleted).map(done),
            Command::PurgeDeleted { stream } => Ok(then(self.purge_deleted(stream)?.then_some(command))),
            Command::MarkDeletionPurged { stream_id, now_us } => {
                self.mark_deletion_purged(&stream_id, now_us).map(done)
            }
            Command::CreateRegistry(contents) => self.create_registry(&contents).map(done),
            Command::RestoreDeclarations(contents) => self.restore_declarations(&contents).map(done),
            Command::AcceptOperation { declaration, operation } => {
                self.accept_operation(&declaration, &operation).map(done)
            }
            Command::UpdateDeclaration { declaration, operation_status } => {
                self.update_declaration(&declaration, operation_status).map(done)
            }
            Command::RemoveDeclaration { name } => self.remove_declaration(&name).map(done),
        }
    }

    pub(crate) fn view(&self) -> JournalView<'_> {
        JournalView { connection: self.connection, path: self.path }
    }

    /// Drops the writer's in-memory state of a stream.
    pub(crate) fn detach(&mut self, stream: u32) {
        if let Some(writer) = &mut self.writer {
            writer.detach(stream);
        }
    }

    /// Guards a command that changes a stream's log or end offset: fails if the stream is served. The writer also starts
    /// with state for the streams that are not served, which is dropped here because it would become stale.
    pub(crate) fn require_unserved(&mut self, stream: u32) -> Result<(), JournalError> {
        if let Some(state) = self.writer.as_mut().and_then(|writer| writer.stream(stream))
            && state.counters.is_some()
        {
            return Err(JournalError::StreamServed { name: state.name.clone() });
        }
        self.detach(stream);
        Ok(())
    }
}
