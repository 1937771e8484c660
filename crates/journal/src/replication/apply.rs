//! Applies the leader's transaction bodies to another journal. It reads no clock and repeats no admission check.
//!
//! The calling thread decodes the records and splits them into steps, each of which is one SQLite transaction.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use rusqlite::Connection;
use streamcast_proto::{CommitProof, OffsetAllocator, PublisherMarkCache};

use super::body::{BodyEntry, TransactionBody, invalid};
use super::state::{self, LogPosition, MetadataNotice};
use crate::admin::access::{JournalAccess, query};
use crate::admin::command::{Command, CommandContext, CommandOutcome, StreamReference};
use crate::admin::load::write_load;
use crate::admin::purge::{ErasedRowPurgeCursor, WalResetOutcome};
use crate::admin::transaction::TransactionRole;
use crate::error::JournalError;
use crate::storage::publisher_owners;
use crate::storage::receipts::{self, IdempotencyReceiptCounter};
use crate::storage::{database, publisher_state, views};
use crate::writer::plan::UncommittedRowBatch;
use crate::writer::store::{insert_batch, insert_batch_sql};

/// Attempts to reset the WAL after a purge, which a reader or a running checkpoint can prevent.
const WAL_RESET_ATTEMPTS: usize = 20;
const WAL_RESET_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// One record of the replication log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// Position of the record.
    pub position: LogPosition,
    /// Its transaction bodies, in order. A record without any only advances the journal's position.
    pub bodies: Vec<Vec<u8>>,
}

/// Summary of the bodies that [`JournalAccess::apply_log`] applied. A name can be in several lists, so read the
/// stream's record for its final state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedChanges {
    /// Number of bodies applied, excluding those that the journal already had.
    pub bodies: u64,
    /// Names of the new streams. A running writer delivers their rows only after they are attached.
    pub created: Vec<String>,
    /// Names of the streams whose settings, validator or log changed, or whose end moved without rows or an erasure. A
    /// running writer may have detached them.
    pub changed: Vec<String>,
    /// Names of the deleted streams.
    pub deleted: Vec<String>,
    /// Whether a declaration or operation of the control API may have changed.
    pub has_registry_changes: bool,
    /// The contents of each [`Command::AnnounceMetadata`], in order.
    pub notices: Vec<MetadataNotice>,
}

/// One transaction of [`JournalAccess::apply_log`]: a single command, or consecutive bodies without commands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogApplyStep {
    bodies: Vec<TransactionBody>,
    /// Position of the last record that is complete after this step.
    position: Option<LogPosition>,
}

impl LogApplyStep {
    /// The streams whose record the step may change, with repetitions.
    pub(crate) fn changed_streams(&self) -> Vec<StreamReference<'_>> {
        let of_entry = |entry| match entry {
            &BodyEntry::Rows { stream, .. } | &BodyEntry::Load { stream, .. } => vec![StreamReference::Id(stream)],
            BodyEntry::Erased(erasure) => vec![StreamReference::Id(erasure.stream)],
            BodyEntry::Command(command) => command.changed_streams(),
            _ => Vec::new(),
        };
        self.entries().flat_map(of_entry).collect()
    }

    fn entries(&self) -> impl Iterator<Item = &BodyEntry> {
        self.bodies.iter().flat_map(|body| &body.entries)
    }

    /// Commits and clears the step.
    fn flush(&mut self, journal: &mut (impl JournalAccess + ?Sized)) -> Result<(), JournalError> {
        if self.bodies.is_empty() && self.position.is_none() {
            return Ok(());
        }
        journal.step(Command::ApplyLog(std::mem::take(self))).map(drop)
    }
}

fn require_next(last: u64, body: &TransactionBody) -> Result<(), JournalError> {
    let (found, expected) = (body.sequence, last + 1);
    if found == expected { Ok(()) } else { Err(invalid(format!("sequence number {found}, expected {expected}"))) }
}

fn last_sequence(journal: &(impl JournalAccess + ?Sized)) -> Result<u64, JournalError> {
    Ok(query(journal, |view| view.replication())?.ok_or(JournalError::NotInGroup)?.sequence)
}

pub(crate) fn apply_log(
    journal: &mut (impl JournalAccess + ?Sized),
    records: &[LogRecord],
) -> Result<AppliedChanges, JournalError> {
    let mut sequence = last_sequence(journal)?;
    let (mut step, mut changes) = (LogApplyStep::default(), AppliedChanges::default());
    for record in records {
        for (index, bytes) in record.bodies.iter().enumerate() {
            let body = TransactionBody::decode(bytes)?;
            if body.sequence <= sequence {
                continue;
            }
            require_next(sequence, &body)?;
            (sequence, changes.bodies) = (body.sequence, changes.bodies + 1);
            if body.command().is_none() {
                step.bodies.push(body);
                continue;
            }
            step.flush(journal)?;
            let position = (index + 1 == record.bodies.len()).then_some(record.position);
            apply_command(journal, body, position, &mut changes)?;
        }
        step.position = Some(record.position);
    }
    step.flush(journal)?;
    Ok(changes)
}

fn apply_command(
    journal: &mut (impl JournalAccess + ?Sized),
    body: TransactionBody,
    position: Option<LogPosition>,
    changes: &mut AppliedChanges,
) -> Result<(), JournalError> {
    let Some(command) = body.command() else { return Ok(()) };
    run_local_prerequisites(journal, command)?;
    let name = match command.changed_streams().pop() {
        Some(StreamReference::Name(name)) => Some(name.to_owned()),
        Some(StreamReference::Id(stream)) => query(journal, move |view| view.name_of(stream))?,
        None => None,
    };
    let list = match (command, &name) {
        (Command::DeleteStream(_) | Command::UndoCreate { .. }, _) => &mut changes.deleted,
        (_, Some(name)) if journal.record(name)?.is_none() => &mut changes.created,
        _ => &mut changes.changed,
    };
    list.extend(name.filter(|name| list.last() != Some(name)));
    if let Command::AnnounceMetadata(notices) = command {
        changes.notices.extend(notices);
    }
    changes.has_registry_changes |= matches!(
        command,
        Command::Adopt { .. }
            | Command::DeleteStream(_)
            | Command::CreateRegistry(_)
            | Command::RestoreDeclarations(_)
            | Command::AcceptOperation { .. }
            | Command::UpdateDeclaration { .. }
            | Command::RemoveDeclaration { .. }
    );
    LogApplyStep { bodies: vec![body], position }.flush(journal)
}

/// Runs the local commands that the leader had finished before it logged `command`. They come first, so that they are
/// repeated after a crash.
fn run_local_prerequisites(journal: &mut (impl JournalAccess + ?Sized), command: &Command) -> Result<(), JournalError> {
    match *command {
        Command::BeginLog { stream, .. } => journal.apply(Command::Evict { stream, below: i64::MAX }).map(drop),
        Command::AdvanceEnd { stream, .. } => {
            let published = journal.published_ends()?.into_iter().find(|end| end.stream == stream);
            published.map_or(Ok(()), |end| journal.apply(Command::Evict { stream, below: end.end_offset }).map(drop))
        }
        Command::MarkErasuresPurged { stream, ref markers, .. } => {
            let has_batches = query(journal, move |view| {
                database::has_batches(view.connection, stream).map_err(view.sql_error("find a stream's rows"))
            })?;
            if has_batches {
                journal
                    .apply(Command::PurgeErased { stream, cursor: ErasedRowPurgeCursor::since(*markers.start()) })?;
            }
            scrub(journal)
        }
        Command::MarkDeletionPurged { ref stream_id, .. } => {
            let stream_id = stream_id.clone();
            if let Some(stream) = query(journal, move |view| view.deleted_stream(&stream_id))? {
                journal.apply(Command::PurgeDeleted { stream })?;
            }
            scrub(journal)
        }
        _ => Ok(()),
    }
}

/// Removes deleted bytes from the free pages and the WAL.
pub(crate) fn scrub(journal: &mut (impl JournalAccess + ?Sized)) -> Result<(), JournalError> {
    journal.apply(Command::Scrub { is_first_step: true })?;
    for _ in 0..WAL_RESET_ATTEMPTS {
        if journal.apply(Command::ResetWal)? == CommandOutcome::WalReset(WalResetOutcome::Done) {
            return Ok(());
        }
        std::thread::sleep(WAL_RESET_PAUSE);
    }
    tracing::warn!("a reader blocks the WAL reset; purged rows stay in the WAL until it is overwritten");
    Ok(())
}

impl CommandContext<'_> {
    /// Commits one step, then updates the running writer's state and queues the new rows for delivery.
    pub(crate) fn apply_log_step(&mut self, mut step: LogApplyStep) -> Result<(), JournalError> {
        self.link.require_not_halted()?;
        let last = self.view().replication()?.ok_or(JournalError::NotInGroup)?.sequence;
        step.bodies.first().map_or(Ok(()), |first| require_next(last, first))?;
        self.role = TransactionRole::Applied { bodies: step.bodies.len(), position: step.position };
        if let Some(command) = step.bodies.first().and_then(TransactionBody::command) {
            self.execute(command.clone())?;
            return match self.role {
                TransactionRole::Local => Ok(()),
                _ => Err(invalid(format!("the command of body {} has no effect on this journal", last + 1))),
            };
        }
        self.check_offsets(&step)?;
        let (receipts, count, max_bytes) = (self.receipts, self.receipts.get(), self.max_batch_bytes);
        self.transact("apply the log", |connection| {
            step.bodies.iter().try_for_each(|body| write(connection, body, receipts, max_bytes))
        })
        .inspect_err(|_| receipts.restore(count))?;
        step.bodies.drain(..).flat_map(|body| body.entries).for_each(|entry| self.update_writer(entry));
        Ok(())
    }

    /// Checks that the step's rows and erasures continue at the ends of their streams.
    fn check_offsets(&mut self, step: &LogApplyStep) -> Result<(), JournalError> {
        let mut ends = HashMap::new();
        for entry in step.entries() {
            let (stream, first, next) = match entry {
                BodyEntry::Rows { stream, batch } => {
                    (*stream, batch.first.get(), batch.first.get() + i64::from(batch.count()))
                }
                BodyEntry::Load { stream, load } => (*stream, load.offsets.start, load.offsets.end),
                BodyEntry::Erased(erasure) => (erasure.stream, erasure.marker, erasure.marker + 1),
                _ => continue,
            };
            let end = match ends.entry(stream) {
                Entry::Occupied(end) => end.into_mut(),
                Entry::Vacant(end) => end.insert(match self.writer.as_mut().and_then(|writer| writer.stream(stream)) {
                    Some(state) => state.end.durable(),
                    None => self.view().require(stream)?.0.end_offset,
                }),
            };
            if first != *end {
                return Err(invalid(format!("stream {stream} continues at offset {first}, expected {end}")));
            }
            *end = next;
        }
        Ok(())
    }

    /// Updates the running writer's state after a command has committed `batch`, and queues its rows for delivery.
    #[expect(clippy::disallowed_methods, reason = "the proof is created after COMMIT has returned")]
    pub(crate) fn announce_rows(&mut self, stream: u32, batch: &UncommittedRowBatch) {
        let Some(writer) = &mut self.writer else { return };
        let wants_frames = writer.sink.wants_frames(stream);
        let Some(state) = writer.stream(stream) else { return };
        state.end = OffsetAllocator::new(batch.first.get() + i64::from(batch.count()));
        (state.last_ts_us, state.exclusive_ts_us) = (batch.last_ts_us(), batch.last_ts_us());
        let (tag, end) = (state.tag, state.end.durable());
        let block = state.announce(batch, wants_frames, &CommitProof::after_commit());
        writer.high_watermarks.record(stream, tag, end);
        writer.advanced_streams.push(block);
    }

    /// A follower appends nothing, so it has read no unique keys that would need an update.
    fn update_writer(&mut self, entry: BodyEntry) {
        let Some(writer) = &mut self.writer else { return };
        match entry {
            BodyEntry::Rows { stream, batch } => self.announce_rows(stream, &batch),
            BodyEntry::Load { stream, load } => self.announce_load(stream, &load),
            BodyEntry::Mark { stream, .. } => {
                writer.stream(stream).into_iter().for_each(|state| state.marks = PublisherMarkCache::default());
            }
            BodyEntry::Erased(erasure) => {
                self.announce_erasure(&erasure, erasure.holes.iter().cloned().flatten().collect());
            }
            _ => {}
        }
    }
}

/// Runs the statements of a body without a command, inside the caller's transaction.
fn write(
    connection: &Connection,
    body: &TransactionBody,
    receipt_count: &IdempotencyReceiptCounter,
    max_batch_bytes: usize,
) -> rusqlite::Result<()> {
    let mut written_receipts = 0;
    for entry in &body.entries {
        match entry {
            BodyEntry::Rows { stream, batch } => {
                insert_batch(connection, &insert_batch_sql(*stream), batch, max_batch_bytes)?;
            }
            BodyEntry::Mark { stream, publisher, mark } => {
                publisher_state::write_mark(connection, *stream, publisher, *mark)?;
            }
            BodyEntry::PublisherOwner { stream, publisher, owner } => {
                publisher_owners::assign(connection, *stream, publisher, owner)?;
            }
            BodyEntry::MarkHistory(entry) => entry.write(connection)?,
            BodyEntry::Receipt { stream, operation, key, receipt } => {
                receipts::write(connection, (*stream, *operation, key), receipt, body.time_us)?;
                written_receipts += 1;
            }
            BodyEntry::Load { stream, load } => write_load(connection, *stream, load)?,
            BodyEntry::Keys { stream, run } => run.write(connection, *stream)?,
            BodyEntry::ViewProgress { stream, change } => views::write_change(connection, *stream, change)?,
            BodyEntry::Erased(erasure) => drop(erasure.write(connection)?),
            BodyEntry::Published(end) => state::write_published(connection, end)?,
            BodyEntry::Command(_) => debug_assert!(false, "a command is a step of its own"),
        }
    }
    if written_receipts > 0 {
        receipt_count.add(connection, written_receipts, body.time_us)?;
    }
    Ok(())
}
