//! Opening the journal and recording streams in it, before the writer starts.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::{Connection, TransactionBehavior};
use streamcast_proto::stream::name::check_durable_name;
use streamcast_proto::stream::record::{StreamRecord, StreamSpec};
use streamcast_sys::SharedCore;
use streamcast_sys::telemetry::{StreamCounters, Telemetry};

use super::change::{self, Deleted};
use super::error::JournalError;
use super::evict::{self, End};
use super::job::CommitSink;
use super::lock::RootLock;
use super::plan::StreamState;
use super::settings::JournalSettings;
use super::sql::{self, JOURNAL_FILE};
use super::store::Store;
use super::transaction::in_transaction;
use super::writer::Writer;
use super::{holes, purge, receipts, records, succession};
use crate::vfs::hand_over_database;

/// An open journal whose writer has not started: streams can be declared.
pub struct Journal {
    lock: RootLock,
    pub(super) path: PathBuf,
    pub(super) settings: JournalSettings,
    pub(super) connection: Connection,
    /// By number, ascending.
    pub(super) streams: Vec<StreamRecord>,
    /// Their numbers by their names.
    ids: HashMap<String, u32>,
    /// The stamp of the last row of each stream, by stream number.
    pub(super) last_ts_us: HashMap<u32, i64>,
    /// Streams whose frames each have a transaction of their own.
    alone: Vec<u32>,
    counters: HashMap<u32, Arc<StreamCounters>>,
    core: Arc<SharedCore>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("path", &self.path).field("streams", &self.streams).finish_non_exhaustive()
    }
}

/// What is recorded for the batch API (docs/batches.md), by the streams' numbers.
#[derive(Debug, Default)]
pub struct Recorded {
    /// The validators: version and expression.
    pub validators: HashMap<u32, (u64, Option<String>)>,
    /// How many offsets hold no row.
    pub left_out: HashMap<u32, i64>,
    /// Streams with erasures whose rows may not be gone yet.
    pub unpurged: Vec<u32>,
    /// Streams that are no more.
    pub deleted: Vec<Deleted>,
    /// The names of streams that a start has had no room to serve, or that could not be served again since.
    pub unserved: Vec<String>,
    /// The names of the streams that there were at the start, by their UUIDs.
    pub names: HashMap<String, String>,
}

/// Takes the data root `root` (made if it is missing) for this process and opens its journal: recovers what
/// a crash left, brings the tables to the current format and checks the end of every stream.
///
/// # Errors
/// When another process holds the root, the file system or SQLite refuses, or the journal is of a newer
/// version, foreign, damaged, or has lost rows. Its files are left as they were found then.
pub fn open(root: &Path, settings: JournalSettings) -> Result<Journal, JournalError> {
    let journal = open_as_it_is(root, settings)?;
    let lost = journal.lost()?;
    if !lost.is_empty() {
        return Err(JournalError::Lost { path: journal.path, lost });
    }
    sql::settle(&journal.connection, &journal.path, &journal.settings)?;
    Ok(journal)
}

/// As [`open`], for one that may have lost rows: see [`Journal::mend`].
///
/// # Errors
/// As there, but for that.
pub fn open_as_it_is(root: &Path, settings: JournalSettings) -> Result<Journal, JournalError> {
    let lock = RootLock::acquire(root)?;
    let path = lock.root().join(JOURNAL_FILE);
    let connection = sql::open_writer(&path, &settings)?;
    hand_over_database(&path);
    let mut journal = Journal {
        lock,
        path,
        settings,
        connection,
        streams: Vec::new(),
        ids: HashMap::new(),
        last_ts_us: HashMap::new(),
        alone: Vec::new(),
        counters: HashMap::new(),
        core: Arc::default(),
    };
    journal.load()?;
    Ok(journal)
}

impl Journal {
    /// The data root as an absolute path.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.lock.root()
    }

    /// The journal's file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What others on the writer's core and the writer know of each other.
    #[must_use]
    pub fn core(&self) -> Arc<SharedCore> {
        Arc::clone(&self.core)
    }

    /// All streams that are recorded, by number, whether declared in this process or not.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamRecord> {
        self.streams.clone()
    }

    /// The offset after the last row of a stream, or its end if that cannot be found out.
    #[must_use]
    pub fn rows_end(&self, stream: &StreamRecord) -> i64 {
        holes::Tails::default().rows_end(&self.connection, stream.id, stream.end_offset).unwrap_or(stream.end_offset)
    }

    /// What is recorded of a stream.
    #[must_use]
    pub fn record(&self, name: &str) -> Option<&StreamRecord> {
        Some(&self.streams[self.place_of(*self.ids.get(name)?).ok()?])
    }

    /// Where the record of a stream is among the others.
    pub(super) fn place_of(&self, stream: u32) -> Result<usize, JournalError> {
        self.streams.binary_search_by_key(&stream, |record| record.id).map_err(|_| JournalError::Unknown { stream })
    }

    /// Notes a record, in the place of the one with its number.
    pub(super) fn note(&mut self, record: StreamRecord) {
        self.ids.insert(record.name.clone(), record.id);
        match self.streams.binary_search_by_key(&record.id, |stream| stream.id) {
            Ok(place) => self.streams[place] = record,
            Err(place) => self.streams.insert(place, record),
        }
    }

    /// Whether [`Journal::declare`] would take the declaration.
    ///
    /// # Errors
    /// As there, but for what SQLite may refuse.
    pub fn check(&self, spec: &StreamSpec) -> Result<(), JournalError> {
        check_durable_name(&spec.name)?;
        self.record(&spec.name).map_or(Ok(()), |recorded| records::check_same(spec, recorded))
    }

    /// Creates the stream, or opens it if it is recorded.
    ///
    /// # Errors
    /// When the name cannot be a durable stream's, or `schema`, `sort_by` or `exactly_once` differ from what
    /// is recorded.
    pub fn declare(&mut self, spec: &StreamSpec) -> Result<StreamRecord, JournalError> {
        self.check(spec)?;
        let record = match self.record(&spec.name) {
            Some(recorded) => recorded.clone(),
            None => {
                let fail = |source| JournalError::Sql { action: "record a stream", path: self.path.clone(), source };
                let created = in_transaction(&mut self.connection, |transaction| records::create(transaction, spec));
                let record = created.map_err(|failed| fail(failed.source))?;
                self.note(record.clone());
                record
            }
        };
        self.alone.retain(|stream| *stream != record.id);
        if !spec.group_commit {
            self.alone.push(record.id);
        }
        Ok(record)
    }

    /// Records whether publishers of a stream may number their rows. Marks are kept either way.
    ///
    /// # Errors
    /// When the stream is unknown or SQLite refuses.
    pub fn choose_exactly_once(&mut self, stream: u32, exactly_once: bool) -> Result<(), JournalError> {
        let place = self.place_of(stream)?;
        records::choose_exactly_once(&self.connection, stream, exactly_once).map_err(|source| JournalError::Sql {
            action: "record a choice",
            path: self.path.clone(),
            source,
        })?;
        self.streams[place].exactly_once = exactly_once;
        Ok(())
    }

    /// Gives the writer the counters of a stream.
    pub fn attach_counters(&mut self, stream: u32, counters: Arc<StreamCounters>) {
        self.counters.insert(stream, counters);
    }

    /// Deletes the batches of a stream that lie wholly below `below`, whose rows are safe elsewhere, before the writer
    /// starts. Afterwards it is done with [`super::Job::Evict`].
    ///
    /// # Errors
    /// When the stream is unknown or SQLite refuses; what was deleted until then stays deleted.
    pub fn evict(&mut self, stream: u32, below: i64) -> Result<(), JournalError> {
        let record = &self.streams[self.place_of(stream)?];
        let end = End { offset: record.end_offset, last_ts_us: self.last_ts_us.get(&stream).copied() };
        let path = self.path.clone();
        let fail = |source| JournalError::Sql { action: "delete rows that were moved", path: path.clone(), source };
        let mut batches = 0;
        loop {
            // One that has begun by reading does not wait for the lock.
            let transaction =
                self.connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(fail)?;
            let step = evict::step(&transaction, stream, below, end, evict::OFFLINE_STEP).map_err(fail)?;
            transaction.commit().map_err(fail)?;
            batches += step.batches;
            if !step.more {
                break;
            }
        }
        // Every start comes here for every retired stream, also on a full disk or beside a reader.
        if batches == 0 {
            return Ok(());
        }
        // Nothing else moves the write-ahead log while the writer has not started.
        sql::empty_log(&self.connection, &self.path, &self.settings).map_err(fail)
    }

    /// The stamp of the last row of a stream, in microseconds.
    #[must_use]
    pub fn last_ts_us(&self, stream: u32) -> Option<i64> {
        self.last_ts_us.get(&stream).copied()
    }

    /// Goes on with a stream in a new log of another shape, from its present end on (docs/storage.md). The rows of the
    /// log before must have left the journal. Doing it again changes nothing.
    ///
    /// # Errors
    /// When the stream is unknown, rows are left, or SQLite refuses.
    pub fn begin_log(
        &mut self,
        stream: u32,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<StreamRecord, JournalError> {
        let path = self.path.clone();
        let fail = |source| JournalError::Sql { action: "begin a log", path: path.clone(), source };
        let place = self.place_of(stream)?;
        let record = &mut self.streams[place];
        let changed = StreamRecord {
            log: log.to_owned(),
            schema_canonical: schema_canonical.to_owned(),
            sort_by: sort_by.to_vec(),
            floor,
            ..record.clone()
        };
        if changed == *record {
            return Ok(changed);
        }
        let begun = in_transaction(&mut self.connection, |connection| succession::begin_log(connection, &changed));
        if let Some(first) = begun.map_err(|failed| fail(failed.source))? {
            return Err(JournalError::RowsLeft { name: changed.name, first });
        }
        *record = changed.clone();
        Ok(changed)
    }

    /// Starts the writer on a thread of its own, pinned to `core` if given. It delivers to `sink`.
    ///
    /// # Errors
    /// When the write-ahead log cannot be made ready or a thread cannot start.
    pub fn start(
        self,
        sink: Box<dyn CommitSink>,
        telemetry: Arc<Telemetry>,
        core: Option<usize>,
    ) -> Result<Writer, JournalError> {
        let validators = self.validators()?;
        let fail = |source| JournalError::Sql { action: "find the first row", path: self.path.clone(), source };
        for record in &self.streams {
            if let Some(counters) = self.counters.get(&record.id) {
                note_rows(&self.connection, record, counters).map_err(fail)?;
            }
        }
        let store = Store::new(self.connection, self.path, self.settings)?;
        let streams = self.streams.iter().map(|record| {
            let last_ts_us = self.last_ts_us.get(&record.id).copied();
            let group_commit = !self.alone.contains(&record.id);
            let counters = self.counters.get(&record.id).cloned();
            let validator_version = validators.get(&record.id).map_or(0, |(version, _)| *version);
            StreamState { validator_version, ..StreamState::new(record, last_ts_us, group_commit, counters) }
        });
        let streams = streams.collect();
        Writer::start(self.lock, store, (self.streams, streams), sink, telemetry, core, self.core)
    }

    /// The validators that are recorded: version and expression, by the stream's number (docs/batches.md).
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn validators(&self) -> Result<HashMap<u32, (u64, Option<String>)>, JournalError> {
        let fail = |source| JournalError::Sql { action: "read the validators", path: self.path.clone(), source };
        receipts::validators(&self.connection).map_err(fail)
    }

    /// What the batch API has to know at start.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn recorded(&self) -> Result<Recorded, JournalError> {
        let fail = |source| JournalError::Sql { action: "read what is recorded", path: self.path.clone(), source };
        Ok(Recorded {
            unserved: Vec::new(),
            names: self.streams.iter().map(|record| (record.stream_id.clone(), record.name.clone())).collect(),
            validators: self.validators()?,
            left_out: holes::totals(&self.connection).map_err(fail)?.into_iter().collect(),
            unpurged: purge::unpurged(&self.connection).map_err(fail)?,
            deleted: change::deleted(&self.connection, None).map_err(fail)?,
        })
    }

    fn load(&mut self) -> Result<(), JournalError> {
        for (record, last_ts_us) in records::all(&self.connection, &self.path)? {
            if let Some(ts_us) = last_ts_us {
                self.last_ts_us.insert(record.id, ts_us);
            }
            self.note(record);
        }
        Ok(())
    }
}

/// Tells a stream's counters between which offsets its rows are.
pub(super) fn note_rows(
    connection: &Connection,
    record: &StreamRecord,
    counters: &StreamCounters,
) -> rusqlite::Result<()> {
    let first = evict::first_kept(connection, record.id)?;
    counters.lake.evicted(first.unwrap_or(record.end_offset));
    let rows_end = holes::Tails::default().rows_end(connection, record.id, record.end_offset)?;
    counters.note_erased_tail(rows_end, record.end_offset);
    counters.gap_end.store(holes::gap_end(connection, record.id)?, std::sync::atomic::Ordering::Relaxed);
    Ok(())
}
