//! The serializable commands that change the journal, and their dispatch.

use std::ops::RangeInclusive;
use std::path::Path;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use streamcast_proto::{DurableStreamSpec, UniqueKey, ViewDefinition};
use streamcast_sys::now_us;

use super::adopt::{DataLossRepairPlan, RestoredStreamDescriptor};
use super::amend::ReplacementRows;
use super::context::WriterState;
use super::deletion::DeletedStream;
use super::erase::RowErasureOutcome;
use super::load::LoadCommit;
use super::purge::{ErasedRowPurgeCursor, WalResetOutcome};
use super::registry::{DeclarationRow, OperationRow, RegistryContents};
use super::transaction::TransactionRole;
use super::view::JournalView;
use crate::error::JournalError;
use crate::replication::apply::LogApplyStep;
use crate::replication::body::BodyEncoder;
use crate::replication::commit_log::ReplicationLink;
use crate::replication::state::{self, MetadataNotice, PublishedEnd};
use crate::storage::eviction::{OFFLINE_STEP, ONLINE_STEP};
use crate::storage::receipts::{IdempotencyKey, IdempotencyReceiptCounter};
use crate::storage::views::ViewCommit;
use crate::storage::{cursors, publisher_owners};

/// A change to the journal other than an append of rows.
///
/// A command is one transaction, and is durable once it has been applied. It carries every time and UUID that it
/// stores, so equal journals stay equal under the same commands. Work of unbounded size is split into steps: the
/// command then yields [`CommandOutcome::Continue`], and other streams commit between the steps.
///
/// The replication log contains most commands as JSON, so the names of variants and fields must not change.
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
        /// Set if the new stream is a view.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        view: Option<Box<ViewDefinition>>,
        /// UUID of the new stream.
        stream_id: String,
        /// Time of the creation.
        created_us: i64,
    },
    /// Records the principal that is about to create a stream, or yields [`CommandOutcome::QuotaExceeded`]. Does
    /// nothing if the stream exists or is declared.
    ReserveStream {
        /// Name of the new stream.
        name: String,
        /// Name of the principal.
        owner: String,
        /// Number of streams that the principal may own.
        max_streams: u64,
        /// Whether the principal has no other creation in progress, so that its unused reservations can be removed.
        is_only_request: bool,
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
    /// Sets or removes a stream's unique key, and detaches the stream, so that the writer reads its record again.
    SetUniqueKey {
        /// The stream to change.
        stream: u32,
        /// The new setting.
        unique: Option<UniqueKey>,
    },
    /// Replaces or removes a stream's validator, and yields [`CommandOutcome::ValidatorVersion`]. Queued inserts that
    /// were checked against an older version get [`AppendOutcome::StaleValidator`](crate::AppendOutcome).
    SetValidator {
        /// The stream to change.
        stream: u32,
        /// The new expression, or `None` to remove the validator.
        source: Option<String>,
    },
    /// Replaces the definition of a view, to pause, resume or rebuild it.
    SetView {
        /// The view to change.
        stream: u32,
        /// The new definition.
        view: Box<ViewDefinition>,
    },
    /// Like [`Command::Erase`], for a view, whose progress changes in the same transaction.
    #[serde(skip)]
    ReviseView {
        /// The view whose rows are erased.
        stream: u32,
        /// Offsets of the rows, ascending.
        offsets: Vec<i64>,
        /// Time of the erasure.
        now_us: i64,
        /// Rows to append in the same transaction.
        replacements: Option<Box<ReplacementRows>>,
        /// The view's new progress.
        commit: ViewCommit,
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
    /// Commits a bulk load, or yields [`CommandOutcome::Outdated`].
    #[serde(skip)]
    CommitLoad(Box<LoadCommit>),
    /// Advances a stream's end past loaded files that only the catalog knows. Idempotent: neither the offset nor the
    /// timestamp ever decreases. Refused while the stream is served.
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
    /// Deletes a stream's publisher marks in steps, so that every publisher restarts at sequence number 1. No operation
    /// issues this, but stored replication logs of format 1 can contain it.
    ClearMarks {
        /// The stream whose marks are deleted.
        stream: u32,
    },
    /// Removes the owner of a publisher id. Its mark is kept, so the next owner continues its sequence numbers.
    ReleasePublisher {
        /// The publisher's stream.
        stream: u32,
        /// The publisher id.
        publisher: String,
    },
    /// Stores or deletes a named cursor.
    SetCursor {
        /// The cursor's stream.
        stream: u32,
        /// Name of the principal; empty without a policy.
        owner: String,
        /// Name of the cursor.
        name: String,
        /// The offset at which its consumer resumes, or `None` to delete it.
        offset: Option<i64>,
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
        /// Rows to append in the same transaction. They need a running writer.
        #[serde(skip)]
        replacements: Option<Box<ReplacementRows>>,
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
    /// Records how far streams are published, for the other nodes of a replication group. An end never decreases, and
    /// unknown streams are ignored.
    RecordPublished(Vec<PublishedEnd>),
    /// Passes changes of stream metadata to the other nodes of a replication group. The journal does not store them.
    AnnounceMetadata(Vec<MetadataNotice>),
    /// Marks streams as stable, or removes the mark. The metadata of a stable stream agrees with its record, and no node
    /// ends its log, so a new leader may append rows before it has fenced the tables. Unknown streams are ignored.
    SetStable {
        /// Journal ids of the streams.
        streams: Vec<u32>,
        /// The new value.
        is_stable: bool,
    },
    /// One step of [`JournalAccess::apply_log`](crate::JournalAccess::apply_log).
    #[serde(skip)]
    ApplyLog(LogApplyStep),
}

/// The form in which a command appears in the replication log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandReplication {
    /// Not logged, because its effect depends on this node's batches, pages or WAL.
    Local,
    /// Logged as the entries that its transaction adds to the body.
    Effects,
    /// Logged as itself, because its effect depends only on replicated tables.
    Verbatim,
}

/// A stream as a command names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StreamReference<'a> {
    Name(&'a str),
    Id(u32),
}

impl Command {
    pub(crate) fn replication(&self) -> CommandReplication {
        match self {
            Self::Evict { .. }
            | Self::PurgeErased { .. }
            | Self::Scrub { .. }
            | Self::ResetWal
            | Self::PurgeDeleted { .. }
            | Self::ApplyLog(_) => CommandReplication::Local,
            Self::Erase { .. } | Self::ReviseView { .. } | Self::CommitLoad(_) | Self::RecordPublished(_) => {
                CommandReplication::Effects
            }
            Self::CreateStream { .. }
            | Self::ReserveStream { .. }
            | Self::UndoCreate { .. }
            | Self::SetExactlyOnce { .. }
            | Self::SetUniqueKey { .. }
            | Self::SetValidator { .. }
            | Self::SetView { .. }
            | Self::BeginLog { .. }
            | Self::Adopt { .. }
            | Self::AdvanceEnd { .. }
            | Self::RepairLoss { .. }
            | Self::ClearMarks { .. }
            | Self::ReleasePublisher { .. }
            | Self::SetCursor { .. }
            | Self::MarkErasuresPurged { .. }
            | Self::DeleteStream(_)
            | Self::MarkDeletionPurged { .. }
            | Self::CreateRegistry(_)
            | Self::RestoreDeclarations(_)
            | Self::AcceptOperation { .. }
            | Self::UpdateDeclaration { .. }
            | Self::AnnounceMetadata(_)
            | Self::SetStable { .. }
            | Self::RemoveDeclaration { .. } => CommandReplication::Verbatim,
        }
    }

    /// The streams whose record or validator the command may change, with repetitions.
    pub(crate) fn changed_streams(&self) -> Vec<StreamReference<'_>> {
        match self {
            Self::CreateStream { spec, .. } => vec![StreamReference::Name(&spec.name)],
            Self::Adopt { restored, .. } => vec![StreamReference::Name(&restored.name)],
            Self::DeleteStream(DeletedStream { stream, .. })
            | Self::UndoCreate { stream }
            | Self::SetExactlyOnce { stream, .. }
            | Self::SetUniqueKey { stream, .. }
            | Self::SetValidator { stream, .. }
            | Self::SetView { stream, .. }
            | Self::ReviseView { stream, .. }
            | Self::BeginLog { stream, .. }
            | Self::AdvanceEnd { stream, .. }
            | Self::RepairLoss { stream, .. }
            | Self::Erase { stream, .. } => vec![StreamReference::Id(*stream)],
            Self::CommitLoad(commit) => vec![StreamReference::Id(commit.stream)],
            Self::ApplyLog(step) => step.changed_streams(),
            _ => Vec::new(),
        }
    }

    /// Builds a [`Command::CreateStream`] with a random UUID and the current time.
    #[must_use]
    pub fn create_stream(spec: &DurableStreamSpec, validator: Option<String>) -> Self {
        Self::create_stream_or_view(spec, validator, None)
    }

    /// Like [`Self::create_stream`]. The stream is a view if `view` is given.
    #[must_use]
    pub fn create_stream_or_view(
        spec: &DurableStreamSpec,
        validator: Option<String>,
        view: Option<Box<ViewDefinition>>,
    ) -> Self {
        let stream_id = uuid::Uuid::new_v4().hyphenated().to_string();
        Self::CreateStream { spec: spec.clone(), validator, view, stream_id, created_us: now_us() }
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
    /// [`Command::ReserveStream`] was refused, because the principal may own no more streams.
    QuotaExceeded,
    /// [`Command::CommitLoad`] was refused, because the stream is stopping, or its end or validator has changed.
    Outdated,
}

/// The write connection and the in-memory state that a command keeps consistent with it.
pub(crate) struct CommandContext<'a> {
    pub connection: &'a mut Connection,
    pub path: &'a Path,
    pub receipts: &'a IdempotencyReceiptCounter,
    pub link: &'a mut ReplicationLink,
    /// Role of the next transaction, which resets it.
    pub role: TransactionRole,
    /// See [`JournalSettings::max_batch_bytes`](crate::JournalSettings::max_batch_bytes).
    pub max_batch_bytes: usize,
    pub max_unique_keys: usize,
    /// State of the writer thread; `None` before it starts.
    pub writer: Option<WriterState<'a>>,
}

impl CommandContext<'_> {
    /// Executes one command, and logs it if the journal is replicated. If it fails, the journal's contents are
    /// unchanged.
    pub(crate) fn apply(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        let replication = command.replication();
        if replication == CommandReplication::Local || !self.link.is_active() {
            return self.execute(command);
        }
        let mut body = BodyEncoder::new(if let Command::Erase { now_us, .. } = command { now_us } else { 0 });
        if replication == CommandReplication::Verbatim {
            let unencodable = |error: serde_json::Error| rusqlite::Error::ToSqlConversionFailure(error.into());
            body.command(&command).map_err(unencodable).map_err(self.view().sql_error("encode a command"))?;
        }
        self.role = TransactionRole::Logged(body);
        if self.writer.is_none() {
            return self.execute(command);
        }
        // Check first, because some commands change the writer's state before their transaction.
        self.link.require_leader()?;
        let outcome = self.execute(command);
        self.link.confirm().and(outcome)
    }

    pub(crate) fn execute(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        let done = |()| CommandOutcome::Done;
        let then = |next: Option<Command>| next.map_or(CommandOutcome::Done, |it| CommandOutcome::Continue(it.into()));
        if matches!(command, Command::Erase { .. } | Command::DeleteStream(_) | Command::PurgeDeleted { .. }) {
            self.path.parent().into_iter().for_each(streamcast_sys::release_disk_reserve);
        }
        match command {
            Command::CreateStream { spec, validator, view, stream_id, created_us } => {
                self.create_stream(&spec, validator.as_deref(), view.as_deref(), &stream_id, created_us).map(done)
            }
            Command::ReserveStream { name, owner, max_streams, is_only_request } => {
                self.reserve_stream((&name, &owner), max_streams, is_only_request)
            }
            Command::UndoCreate { stream } => self.undo_create(stream).map(done),
            Command::SetExactlyOnce { stream, exactly_once } => self.set_exactly_once(stream, exactly_once).map(done),
            Command::SetUniqueKey { stream, unique } => self.set_unique_key(stream, unique.as_ref()).map(done),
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
            Command::ReleasePublisher { stream, publisher } => self
                .transact("release a publisher id", |connection| {
                    publisher_owners::release(connection, stream, &publisher)
                })
                .map(done),
            Command::SetCursor { stream, owner, name, offset } => {
                let cursor = streamcast_sys::CursorName { owner, name };
                self.transact("store a cursor", |connection| cursors::write(connection, stream, &cursor, offset))?;
                if let Some(shared) = self.writer.as_mut().and_then(|writer| writer.stream(stream)?.shared.as_ref()) {
                    shared.cursors.set(cursor, offset);
                }
                Ok(done(()))
            }
            Command::Erase { stream, offsets, idempotency_key, now_us, replacements } => self
                .erase(stream, &offsets, idempotency_key.as_ref(), now_us, replacements, None)
                .map(CommandOutcome::Erasure),
            Command::SetView { stream, view } => self.set_view(stream, &view).map(done),
            Command::ReviseView { stream, offsets, now_us, replacements, commit } => {
                self.erase(stream, &offsets, None, now_us, replacements, Some(&commit)).map(CommandOutcome::Erasure)
            }
            Command::CommitLoad(commit) => self.commit_load(*commit),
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
            Command::RecordPublished(ends) => self.record_published(&ends).map(done),
            Command::AnnounceMetadata(_) => {
                self.transact("announce stream metadata", |connection| state::touch(connection)).map(done)
            }
            Command::SetStable { streams, is_stable } => self
                .transact("mark streams as stable", |connection| state::set_stable(connection, &streams, is_stable))
                .map(done),
            Command::ApplyLog(step) => self.apply_log_step(step).map(done),
        }
    }

    fn record_published(&mut self, ends: &[PublishedEnd]) -> Result<(), JournalError> {
        self.transact_with_body("record published ends", |connection, body| {
            body.into_iter().for_each(|body| ends.iter().for_each(|end| body.published(end)));
            ends.iter().try_for_each(|end| state::write_published(connection, end))
        })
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
    /// with state for the streams that are not served, which is dropped here because it would become stale. A
    /// command from the log cannot be refused, so it also detaches a served stream.
    pub(crate) fn require_unserved(&mut self, stream: u32) -> Result<(), JournalError> {
        if let Some(state) = self.writer.as_mut().and_then(|writer| writer.stream(stream))
            && state.shared.is_some()
            && !matches!(self.role, TransactionRole::Applied { .. })
        {
            return Err(JournalError::StreamServed { name: state.name.clone() });
        }
        self.detach(stream);
        Ok(())
    }
}
