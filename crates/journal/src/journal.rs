//! Opening the journal, and changing it before the writer thread starts.

mod membership;
mod registry_import;
mod repair;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::Connection;
use streamcast_proto::{DurableStreamSpec, JournalStreamMetadata};
use streamcast_sys::{ProcessState, ShardWriterYieldFlags, SharedStreamState};

use super::error::JournalError;
use super::settings::JournalSettings;
use super::writer::JournalWriter;
use crate::admin::access::JournalAccess;
use crate::admin::command::{Command, CommandContext, CommandOutcome, StreamReference};
use crate::admin::transaction::TransactionRole;
use crate::admin::view::{JournalView, StreamAdminMetadataSnapshot};
use crate::replication::commit_log::ReplicationLink;
use crate::storage::database::JOURNAL_FILE;
use crate::storage::loads;
use crate::storage::receipts::IdempotencyReceiptCounter;
use crate::storage::root_lock::DataRootLock;
use crate::storage::{database, eviction, holes, receipts, stream_records};
use crate::wal::file::{chown_database_to_parent, wal_path};
use crate::writer::job::CommitResultListener;
use crate::writer::plan::WriterStreamState;
use crate::writer::store::JournalWriteConnection;
use crate::writer::validation::StoredValidator;

/// An open journal whose writer has not started yet. Holds the data root lock. Declare streams on it or apply
/// commands through [`JournalAccess`], then call [`Journal::start`].
pub struct Journal {
    lock: DataRootLock,
    pub(super) path: PathBuf,
    pub(super) settings: JournalSettings,
    pub(super) connection: Connection,
    /// Stream records in ascending id order.
    pub(super) streams: Vec<JournalStreamMetadata>,
    /// Stream ids by name.
    ids: HashMap<String, u32>,
    /// Timestamp of each stream's last row in microseconds, by stream id.
    pub(super) last_ts_us: HashMap<u32, i64>,
    /// Ids of the streams declared without group commit.
    ungrouped_streams: Vec<u32>,
    shared: HashMap<u32, Arc<SharedStreamState>>,
    core: Arc<ShardWriterYieldFlags>,
    /// Counted on first use, because the table may not exist until the format is migrated.
    receipts: Option<IdempotencyReceiptCounter>,
    link: ReplicationLink,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("path", &self.path).field("streams", &self.streams).finish_non_exhaustive()
    }
}

/// Locks the data root `root`, creating it if needed, and opens its journal. Performs crash recovery, migrates the
/// format and validates the end of every stream.
///
/// # Errors
/// Fails if another process holds the data root, if the file system or SQLite fails, or if the journal is foreign, too
/// new, corrupt or has lost acknowledged rows. A rejected journal's files are left unchanged.
pub fn open_journal(root: &Path, settings: JournalSettings) -> Result<Journal, JournalError> {
    let mut journal = open_journal_for_repair(root, settings)?;
    let lost = journal.lost_offsets()?;
    if !lost.is_empty() {
        return Err(JournalError::RowsLost { path: journal.path, lost });
    }
    journal.prepare_for_commits()?;
    Ok(journal)
}

/// Opens a journal that may have lost acknowledged rows, for [`Command::RepairLoss`]. Call
/// [`Journal::check_integrity`] before changing it.
///
/// # Errors
/// Fails like [`open_journal`], except that lost rows are not an error.
pub fn open_journal_for_repair(root: &Path, settings: JournalSettings) -> Result<Journal, JournalError> {
    let lock = DataRootLock::acquire(root)?;
    let path = lock.root().join(JOURNAL_FILE);
    let connection = database::open_writer(&path, &settings)?;
    chown_database_to_parent(&path);
    let mut journal = Journal {
        lock,
        path,
        settings,
        connection,
        streams: Vec::new(),
        ids: HashMap::new(),
        last_ts_us: HashMap::new(),
        ungrouped_streams: Vec::new(),
        shared: HashMap::new(),
        core: Arc::default(),
        receipts: None,
        link: ReplicationLink::default(),
    };
    journal.load()?;
    Ok(journal)
}

impl Journal {
    /// Absolute path of the data root.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.lock.root()
    }

    /// Path of the journal's database file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// State through which the writer coordinates with a shard on the same CPU core.
    #[must_use]
    pub fn core(&self) -> Arc<ShardWriterYieldFlags> {
        Arc::clone(&self.core)
    }

    /// Records of all streams in id order, including streams not declared by this process.
    #[must_use]
    pub fn streams(&self) -> Vec<JournalStreamMetadata> {
        self.streams.clone()
    }

    /// Returns the record of the stream `name`.
    #[must_use]
    pub fn record(&self, name: &str) -> Option<&JournalStreamMetadata> {
        Some(&self.streams[self.position_of(*self.ids.get(name)?).ok()?])
    }

    /// Position of a stream's record in `streams`, or else the position at which it belongs.
    fn position_of(&self, stream: u32) -> Result<usize, usize> {
        self.streams.binary_search_by_key(&stream, |record| record.id)
    }

    /// Inserts or replaces a stream's record in the in-memory copy of the `streams` table.
    fn cache_record(&mut self, (record, last_ts_us): stream_records::StreamRecordWithLastTimestamp) {
        self.ids.insert(record.name.clone(), record.id);
        match last_ts_us {
            Some(ts_us) => self.last_ts_us.insert(record.id, ts_us),
            None => self.last_ts_us.remove(&record.id),
        };
        match self.position_of(record.id) {
            Ok(position) => self.streams[position] = record,
            Err(position) => self.streams.insert(position, record),
        }
    }

    /// Names of the streams whose record `command` may change.
    fn changed_streams(&self, command: &Command) -> Vec<String> {
        let name_of = |stream| match stream {
            StreamReference::Name(name) => Some(name.to_owned()),
            StreamReference::Id(stream) => Some(self.streams[self.position_of(stream).ok()?].name.clone()),
        };
        HashSet::<_>::from_iter(command.changed_streams()).into_iter().filter_map(name_of).collect()
    }

    /// Refreshes or drops the cached record of a stream.
    fn reload(&mut self, name: &str) -> Result<(), JournalError> {
        match stream_records::find(&self.connection, &self.path, name)? {
            Some(found) => self.cache_record(found),
            None => {
                let removed = self.ids.remove(name);
                self.streams.retain(|record| Some(record.id) != removed);
            }
        }
        Ok(())
    }

    /// Migrates a validated journal to the current format.
    fn prepare_for_commits(&mut self) -> Result<(), JournalError> {
        database::prepare_for_commits(&self.connection, &self.path, &self.settings)?;
        self.import_registry()
    }

    fn view(&self) -> JournalView<'_> {
        JournalView { connection: &self.connection, path: &self.path }
    }

    fn take_receipt_counter(&mut self) -> Result<IdempotencyReceiptCounter, JournalError> {
        let counter = self.receipts.take().map_or_else(|| IdempotencyReceiptCounter::new(&self.connection), Ok);
        counter.map_err(self.view().sql_error("count the receipts"))
    }

    /// Creates the stream, or returns its record if it already exists.
    ///
    /// # Errors
    /// Fails if the name is invalid for a durable stream, if `schema`, `sort_by` or `exactly_once` differ from the
    /// record, or if SQLite fails.
    pub fn declare(&mut self, spec: &DurableStreamSpec) -> Result<JournalStreamMetadata, JournalError> {
        self.check(spec)?;
        if self.record(&spec.name).is_none() {
            self.apply(Command::create_stream(spec, None))?;
        }
        let record = self.record(&spec.name).cloned().ok_or(JournalError::UnknownStream { stream: 0 })?;
        self.ungrouped_streams.retain(|stream| *stream != record.id);
        if !spec.group_commit {
            self.ungrouped_streams.push(record.id);
        }
        Ok(record)
    }

    /// Registers the shared state that the writer updates for a stream.
    pub fn attach_state(&mut self, stream: u32, shared: Arc<SharedStreamState>) {
        self.shared.insert(stream, shared);
    }

    /// Starts the writer thread, pinned to `core` if given. The writer reports its results to `sink`.
    ///
    /// # Errors
    /// Fails if the WAL cannot be prepared or a thread cannot be spawned.
    pub fn start(
        mut self,
        sink: Box<dyn CommitResultListener>,
        process: Arc<ProcessState>,
        core: Option<usize>,
    ) -> Result<JournalWriter, JournalError> {
        let validators = self.validators()?;
        let receipts = self.take_receipt_counter()?;
        let fail = |source| JournalError::sql("find the first row", &self.path, source);
        for record in &self.streams {
            if let Some(shared) = self.shared.get(&record.id) {
                init_row_state(&self.connection, record, shared).map_err(fail)?;
            }
        }
        let store = JournalWriteConnection::new(self.connection, self.path, self.settings, receipts, self.link)?;
        let streams = self.streams.iter().map(|record| {
            let last_ts_us = self.last_ts_us.get(&record.id).copied();
            let group_commit = !self.ungrouped_streams.contains(&record.id);
            let shared = self.shared.get(&record.id).cloned();
            let (version, source) = validators.get(&record.id).cloned().unwrap_or_default();
            WriterStreamState {
                validator: StoredValidator { version, source: source.map(Into::into) },
                ..WriterStreamState::new(record, last_ts_us, group_commit, shared)
            }
        });
        let streams = streams.collect();
        JournalWriter::start(self.lock, store, (self.streams, streams), sink, process, core, self.core)
    }

    /// Version and expression of each recorded validator, by stream id.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub(crate) fn validators(&self) -> Result<HashMap<u32, (u64, Option<String>)>, JournalError> {
        let fail = |source| JournalError::sql("read the validators", &self.path, source);
        receipts::validators(&self.connection).map_err(fail)
    }

    /// Reads the per-stream state that the HTTP API needs at startup.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn recorded(&self) -> Result<StreamAdminMetadataSnapshot, JournalError> {
        self.view().recorded()
    }

    fn load(&mut self) -> Result<(), JournalError> {
        stream_records::all(&self.connection, &self.path)?.into_iter().for_each(|found| self.cache_record(found));
        self.link.is_member = self.view().replication()?.is_some();
        Ok(())
    }
}

impl JournalAccess for Journal {
    fn path(&self) -> &Path {
        &self.path
    }

    fn step(&mut self, command: Command) -> Result<CommandOutcome, JournalError> {
        let (changed, is_eviction) = (self.changed_streams(&command), matches!(command, Command::Evict { .. }));
        let (receipts, changes) = (self.take_receipt_counter()?, self.connection.total_changes());
        let mut context = CommandContext {
            connection: &mut self.connection,
            path: &self.path,
            receipts: &receipts,
            link: &mut self.link,
            role: TransactionRole::Local,
            max_batch_bytes: self.settings.max_batch_bytes,
            max_unique_keys: self.settings.max_unique_keys,
            writer: None,
        };
        let outcome = context.apply(command);
        self.receipts = Some(receipts);
        let outcome = outcome?;
        changed.iter().try_for_each(|name| self.reload(name))?;
        // The background checkpointer runs only with the writer. Skip the checkpoint if nothing was written: retired
        // streams are evicted at every startup, which must succeed even on a full disk.
        let is_wal_large =
            || wal_path(&self.path).metadata().is_ok_and(|wal| wal.len() > self.settings.wal_reserve_bytes);
        if self.connection.total_changes() != changes
            && (is_eviction || is_wal_large())
            && let Err(error) = database::empty_wal(&self.connection, &self.path, &self.settings)
        {
            tracing::warn!(%error, journal = %self.path.display(), "cannot checkpoint the WAL");
        }
        Ok(outcome)
    }

    fn with_view(&self, query: Box<dyn FnOnce(JournalView<'_>) + Send>) -> Result<(), JournalError> {
        query(self.view());
        Ok(())
    }

    fn streams(&self) -> Result<Vec<JournalStreamMetadata>, JournalError> {
        Ok(self.streams.clone())
    }

    fn recorded(&self) -> Result<StreamAdminMetadataSnapshot, JournalError> {
        self.view().recorded()
    }
}

/// Initialises a stream's metrics with the offset range of its rows in the journal, and the time of its last row.
pub(super) fn init_row_state(
    connection: &Connection,
    record: &JournalStreamMetadata,
    shared: &SharedStreamState,
) -> rusqlite::Result<()> {
    let first = eviction::first_stored_offset(connection, record.id)?;
    shared.lake.set_evicted_end(first.unwrap_or(record.end_offset));
    let rows_end = holes::TrailingOffsetHoleCache::default().rows_end(connection, record.id, record.end_offset)?;
    shared.note_erased_tail(rows_end, record.end_offset);
    // If the stream ends with an erasure, its recorded timestamp is that of the erasure and not of a row.
    let sql = format!(
        "SELECT coalesce((SELECT ts_us FROM batches_{} ORDER BY first_offset DESC LIMIT 1),
                         (SELECT last_ts_us FROM streams WHERE id = ?1 AND ?2), 0)",
        record.id
    );
    let ends_with_row = rows_end == record.end_offset;
    shared.note_stored_row(connection.query_row(&sql, (record.id, ends_with_row), |row| row.get(0))?);
    for load in loads::read(connection, record.id, i64::MIN)?.into_iter().filter(|load| load.is_backfill) {
        shared.backfills.add(load.offsets);
    }
    crate::storage::cursors::load(connection, record.id, &shared.cursors)?;
    shared.set_offset_gaps(holes::gaps(connection, record.id)?);
    shared.gap_end.store(holes::gap_end(connection, record.id)?, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}
