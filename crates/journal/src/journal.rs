//! Opening the journal, and changing it before the writer thread starts.

pub(crate) mod adopt;
pub(crate) mod repair;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::{Connection, TransactionBehavior};
use streamcast_proto::{DurableStreamSpec, JournalStreamMetadata, check_durable_name};
use streamcast_sys::{BrokerTelemetry, ShardWriterYieldFlags, StreamCounters};

use super::error::JournalError;
use super::settings::JournalSettings;
use super::writer::JournalWriter;
use crate::admin::deletion::DeletedStream;
use crate::admin::transaction::in_transaction;
use crate::admin::{deletion, log_rollover, purge};
use crate::storage::database::JOURNAL_FILE;
use crate::storage::eviction::StreamEndPosition;
use crate::storage::root_lock::DataRootLock;
use crate::storage::{database, eviction, holes, receipts, stream_records};
use crate::wal::file::chown_database_to_parent;
use crate::writer::job::CommitResultListener;
use crate::writer::plan::WriterStreamState;
use crate::writer::store::JournalWriteConnection;

/// An open journal whose writer has not started yet. Holds the data root lock. Declare streams on it, then call
/// [`Journal::start`].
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
    counters: HashMap<u32, Arc<StreamCounters>>,
    core: Arc<ShardWriterYieldFlags>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("path", &self.path).field("streams", &self.streams).finish_non_exhaustive()
    }
}

/// Per-stream state that the HTTP API loads from the journal at startup.
#[derive(Debug, Default)]
pub struct StreamAdminMetadataSnapshot {
    /// Version and expression of each validator, by stream id.
    pub validators: HashMap<u32, (u64, Option<String>)>,
    /// Number of offsets in holes, by stream id.
    pub hole_counts: HashMap<u32, i64>,
    /// Ids of the streams that have unpurged erasures.
    pub unpurged: Vec<u32>,
    /// Tombstones of deleted streams.
    pub deleted: Vec<DeletedStream>,
    /// Names of streams that exist in the journal but that the broker failed to start serving. The journal returns an
    /// empty list, which the broker fills in.
    pub unserved: Vec<String>,
    /// Names of the streams that existed at startup, by UUID.
    pub names: HashMap<String, String>,
}

/// Locks the data root `root`, creating it if needed, and opens its journal. Performs crash recovery, migrates the
/// format and validates the end of every stream.
///
/// # Errors
/// Fails if another process holds the data root, if the file system or SQLite fails, or if the journal is foreign, too
/// new, corrupt or has lost acknowledged rows. A rejected journal's files are left unchanged.
pub fn open_journal(root: &Path, settings: JournalSettings) -> Result<Journal, JournalError> {
    let journal = open_journal_for_repair(root, settings)?;
    let lost = journal.lost_offsets()?;
    if !lost.is_empty() {
        return Err(JournalError::RowsLost { path: journal.path, lost });
    }
    database::prepare_for_commits(&journal.connection, &journal.path, &journal.settings)?;
    Ok(journal)
}

/// Opens a journal that may have lost acknowledged rows, for [`Journal::repair_loss`]. Call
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
        counters: HashMap::new(),
        core: Arc::default(),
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

    /// Offset after the stream's last row, ignoring trailing holes. Falls back to the end offset if the query fails.
    #[must_use]
    pub fn rows_end(&self, stream: &JournalStreamMetadata) -> i64 {
        holes::TrailingOffsetHoleCache::default()
            .rows_end(&self.connection, stream.id, stream.end_offset)
            .unwrap_or(stream.end_offset)
    }

    /// Returns the record of the stream `name`.
    #[must_use]
    pub fn record(&self, name: &str) -> Option<&JournalStreamMetadata> {
        Some(&self.streams[self.position_of(*self.ids.get(name)?).ok()?])
    }

    /// Position of a stream's record in `streams`.
    pub(super) fn position_of(&self, stream: u32) -> Result<usize, JournalError> {
        self.streams
            .binary_search_by_key(&stream, |record| record.id)
            .map_err(|_| JournalError::UnknownStream { stream })
    }

    /// Inserts or replaces a stream's record in the in-memory copy of the `streams` table.
    pub(super) fn cache_record(&mut self, record: JournalStreamMetadata) {
        self.ids.insert(record.name.clone(), record.id);
        match self.streams.binary_search_by_key(&record.id, |stream| stream.id) {
            Ok(position) => self.streams[position] = record,
            Err(position) => self.streams.insert(position, record),
        }
    }

    /// Validates a declaration without recording it.
    ///
    /// # Errors
    /// Fails if [`Journal::declare`] would reject the name or the declaration.
    pub fn check(&self, spec: &DurableStreamSpec) -> Result<(), JournalError> {
        check_durable_name(&spec.name)?;
        self.record(&spec.name).map_or(Ok(()), |recorded| stream_records::check_declaration(spec, recorded))
    }

    /// Creates the stream, or returns its record if it already exists.
    ///
    /// # Errors
    /// Fails if the name is invalid for a durable stream, if `schema`, `sort_by` or `exactly_once` differ from the
    /// record, or if SQLite fails.
    pub fn declare(&mut self, spec: &DurableStreamSpec) -> Result<JournalStreamMetadata, JournalError> {
        self.check(spec)?;
        let record = match self.record(&spec.name) {
            Some(recorded) => recorded.clone(),
            None => {
                let fail = |source| JournalError::sql("create a stream", &self.path, source);
                let created =
                    in_transaction(&mut self.connection, |transaction| stream_records::create(transaction, spec));
                let record = created.map_err(|failed| fail(failed.source))?;
                self.cache_record(record.clone());
                record
            }
        };
        self.ungrouped_streams.retain(|stream| *stream != record.id);
        if !spec.group_commit {
            self.ungrouped_streams.push(record.id);
        }
        Ok(record)
    }

    /// Sets whether a stream accepts exactly-once publishers. Existing marks are kept.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails.
    pub fn set_exactly_once(&mut self, stream: u32, exactly_once: bool) -> Result<(), JournalError> {
        let position = self.position_of(stream)?;
        stream_records::set_exactly_once(&self.connection, stream, exactly_once)
            .map_err(|source| JournalError::sql("update exactly_once", &self.path, source))?;
        self.streams[position].exactly_once = exactly_once;
        Ok(())
    }

    /// Registers the metrics that the writer updates for a stream.
    pub fn attach_counters(&mut self, stream: u32, counters: Arc<StreamCounters>) {
        self.counters.insert(stream, counters);
    }

    /// Deletes a stream's batches that lie entirely below `below`. Their rows must already be sealed. Once the writer
    /// runs, use [`WriterJob::Evict`](crate::WriterJob::Evict) instead.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails. Completed steps are not rolled back.
    pub fn evict(&mut self, stream: u32, below: i64) -> Result<(), JournalError> {
        let record = &self.streams[self.position_of(stream)?];
        let end = StreamEndPosition { offset: record.end_offset, last_ts_us: self.last_ts_us.get(&stream).copied() };
        let path = self.path.clone();
        let fail = |source| JournalError::sql("evict sealed rows", &path, source);
        let mut batches = 0;
        loop {
            // Take the write lock up front with `BEGIN IMMEDIATE`. A deferred transaction that starts with a read would
            // fail with `SQLITE_BUSY` instead of waiting for the lock.
            let transaction =
                self.connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(fail)?;
            let step = eviction::step(&transaction, stream, below, end, eviction::OFFLINE_STEP).map_err(fail)?;
            transaction.commit().map_err(fail)?;
            batches += step.batches;
            if !step.has_more {
                break;
            }
        }
        // Skip the WAL checkpoint if nothing was evicted. Eviction runs for each retired stream at every startup, and
        // must then succeed even on a full disk.
        if batches == 0 {
            return Ok(());
        }
        // Checkpoint the WAL here, because the background checkpoint thread does not run until the writer starts.
        database::empty_wal(&self.connection, &self.path, &self.settings).map_err(fail)
    }

    /// Timestamp of a stream's last row, in microseconds.
    #[must_use]
    pub fn last_ts_us(&self, stream: u32) -> Option<i64> {
        self.last_ts_us.get(&stream).copied()
    }

    /// Starts a new log with a new schema at the stream's current end offset. All rows of the previous log must have
    /// been evicted. Idempotent.
    ///
    /// # Errors
    /// Fails if the stream is unknown, rows remain in the journal, or SQLite fails.
    pub fn begin_log(
        &mut self,
        stream: u32,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<JournalStreamMetadata, JournalError> {
        let path = self.path.clone();
        let fail = |source| JournalError::sql("start a new log", &path, source);
        let position = self.position_of(stream)?;
        let record = &mut self.streams[position];
        let changed = JournalStreamMetadata {
            log: log.to_owned(),
            schema_canonical: schema_canonical.to_owned(),
            sort_by: sort_by.to_vec(),
            floor,
            ..record.clone()
        };
        if changed == *record {
            return Ok(changed);
        }
        let result = in_transaction(&mut self.connection, |connection| log_rollover::begin_log(connection, &changed));
        if let Some(first) = result.map_err(|failed| fail(failed.source))? {
            return Err(JournalError::UnsealedRows { name: changed.name, first });
        }
        *record = changed.clone();
        Ok(changed)
    }

    /// Starts the writer thread, pinned to `core` if given. The writer reports its results to `sink`.
    ///
    /// # Errors
    /// Fails if the WAL cannot be prepared or a thread cannot be spawned.
    pub fn start(
        self,
        sink: Box<dyn CommitResultListener>,
        telemetry: Arc<BrokerTelemetry>,
        core: Option<usize>,
    ) -> Result<JournalWriter, JournalError> {
        let validators = self.validators()?;
        let fail = |source| JournalError::sql("find the first row", &self.path, source);
        for record in &self.streams {
            if let Some(counters) = self.counters.get(&record.id) {
                init_row_counters(&self.connection, record, counters).map_err(fail)?;
            }
        }
        let store = JournalWriteConnection::new(self.connection, self.path, self.settings)?;
        let streams = self.streams.iter().map(|record| {
            let last_ts_us = self.last_ts_us.get(&record.id).copied();
            let group_commit = !self.ungrouped_streams.contains(&record.id);
            let counters = self.counters.get(&record.id).cloned();
            let validator_version = validators.get(&record.id).map_or(0, |(version, _)| *version);
            WriterStreamState {
                validator_version,
                ..WriterStreamState::new(record, last_ts_us, group_commit, counters)
            }
        });
        let streams = streams.collect();
        JournalWriter::start(self.lock, store, (self.streams, streams), sink, telemetry, core, self.core)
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
        let fail = |source| JournalError::sql("load stream state", &self.path, source);
        Ok(StreamAdminMetadataSnapshot {
            unserved: Vec::new(),
            names: self.streams.iter().map(|record| (record.stream_id.clone(), record.name.clone())).collect(),
            validators: self.validators()?,
            hole_counts: holes::totals(&self.connection).map_err(fail)?.into_iter().collect(),
            unpurged: purge::unpurged(&self.connection).map_err(fail)?,
            deleted: deletion::deleted(&self.connection, None).map_err(fail)?,
        })
    }

    fn load(&mut self) -> Result<(), JournalError> {
        for (record, last_ts_us) in stream_records::all(&self.connection, &self.path)? {
            if let Some(ts_us) = last_ts_us {
                self.last_ts_us.insert(record.id, ts_us);
            }
            self.cache_record(record);
        }
        Ok(())
    }
}

/// Initialises a stream's metrics with the offset range of its rows in the journal.
pub(super) fn init_row_counters(
    connection: &Connection,
    record: &JournalStreamMetadata,
    counters: &StreamCounters,
) -> rusqlite::Result<()> {
    let first = eviction::first_stored_offset(connection, record.id)?;
    counters.lake.set_evicted_end(first.unwrap_or(record.end_offset));
    let rows_end = holes::TrailingOffsetHoleCache::default().rows_end(connection, record.id, record.end_offset)?;
    counters.note_erased_tail(rows_end, record.end_offset);
    counters.gap_end.store(holes::gap_end(connection, record.id)?, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}
