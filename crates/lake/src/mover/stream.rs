//! A stream whose rows are moved.

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use streamcast_proto::schema::Schema;
use streamcast_proto::stream::place::{bucket_and_key, is_in_bucket};
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::disk::is_missing_or_empty;
use streamcast_sys::telemetry::StreamCounters;
use streamcast_table::Owner;
use streamcast_table::columns::{Layout, WriteOptions};
use streamcast_table::table::{Table, TableSpec};
use tokio::task::JoinHandle;

use super::compact::Unreadable;
use super::due::Due;
use super::error::MoverError;
use super::in_step::noted_end;
use super::settings::MoverSettings;
use super::shared::Shared;
use crate::LakeError;
use crate::catalog::{Catalog, LogId, LogView, NewLog, Tier};
use crate::documents::{Documents, below, data_directory, lies_in, local_path};

/// A stream as it comes into the lake.
pub struct LakeStream<'a> {
    /// What the journal records of it.
    pub record: &'a StreamRecord,
    /// Its columns.
    pub schema: &'a Schema,
    /// The published prefix of its current log, as its document has it.
    pub published: &'a str,
    /// The first offset of its current log, as its document has it.
    pub start_offset: i64,
    /// Whether replays read the published table, too (wire.md section 7.2).
    pub replay_published: bool,
    /// What is chosen for it.
    pub settings: MoverSettings,
    /// What is counted of it.
    pub counters: Arc<StreamCounters>,
}

/// A stream and everything that is needed to move its rows.
pub(super) struct Moved {
    pub id: u32,
    pub name: String,
    pub stream_id: String,
    pub log: LogId,
    pub log_name: String,
    /// Who the data root is to the tables, if it has restored the stream.
    pub owner: Option<Owner>,
    pub layout: Layout,
    pub options: WriteOptions,
    pub settings: MoverSettings,
    pub location: String,
    /// The directory above the files' own, `data/` of the table or of the log.
    pub data: PathBuf,
    /// Whether that is in the stream's directory, and this had documents when it came into the lake.
    pub seals_at_home: bool,
    pub replay_published: AtomicBool,
    pub counters: Arc<StreamCounters>,
    /// Bytes of frames that were counted before rows began to be counted as unsealed, less what is unsealed.
    pub sealed_frame_bytes: AtomicI64,
    /// Held while rows are sealed.
    pub sealing: Arc<Mutex<()>>,
    /// Held while rows are published whose senders wait for that.
    pub acknowledging: Arc<tokio::sync::Mutex<()>>,
    /// What is done for them, which ends with the other work on the stream.
    pub acknowledger: Mutex<Option<JoinHandle<()>>>,
    /// Held while files are merged or leave the local tier.
    pub rewriting: tokio::sync::Mutex<()>,
    /// The table once it is open; held while it is changed.
    pub table: tokio::sync::Mutex<Option<Table>>,
    /// The table may have been told of files before this offset, whether or not an answer came: until the catalog has
    /// them as published, they stay as they are. Files that an earlier process left count as told.
    pub told_end: AtomicI64,
    /// The offset of the next row when it came into the lake; `i64::MAX` once its table was found not to be ahead of that.
    opened_end: AtomicI64,
    /// Offsets that had left the journal when it came into the lake, for files that the catalog does not know.
    pub forgotten: OnceLock<Range<i64>>,
    /// Whether the table could be reached when it was last tried.
    pub reachable: AtomicBool,
    /// Whether rows that are too old are to be looked for at the next turn.
    pub retain_due: AtomicBool,
    /// Whether the last sweep has found more than it takes at once.
    pub sweep_due: AtomicBool,
    expiry_rests_until: Mutex<Option<Instant>>,
    /// How long rows are kept, in microseconds, as the last such look has found it; 0 for ever.
    pub retained_us: AtomicI64,
    /// The latest erasure of whose rows nothing is left in files, as far as this process has found out.
    pub purged_through: AtomicI64,
    /// Finished logs of whose tables nothing superseded is left, by name, as far as this process has found out.
    cleared: Mutex<HashSet<String>>,
    unreadable: Mutex<Unreadable>,
    /// Tells the task that purges that there is something to do.
    pub erased: tokio::sync::Notify,
    /// Whether its documents have a copy beside its tables.
    pub has_copy: bool,
    /// Whether that copy was found not to be later. It has what this process writes from then on.
    pub is_copy_compared: AtomicBool,
    /// Whether the data root may be another one than that which wrote the stream last.
    pub may_be_copied: bool,
    /// Whether the place of its tables may lack what the documents in the data root say: their copy, or the mark of a finished log.
    pub documents_due: Due,
    /// The end of the last hole that the document of holes has, as far as this process knows. Held while it is written.
    pub holes_published: tokio::sync::Mutex<i64>,
    /// Whether that document may be gone.
    pub holes_due: Due,
    /// Whether its tasks are ending.
    pub stopped: AtomicBool,
    /// Tells tasks that wait for their next turn that there is none.
    pub left: tokio::sync::Notify,
}

impl Moved {
    pub(super) fn new(shared: &Shared, stream: &LakeStream<'_>) -> Result<Self, MoverError> {
        let (root, catalog, record) = (&shared.root, &shared.catalog, stream.record);
        let log_name = &record.log;
        let location = below(stream.published, log_name);
        if local_path(&location).is_none() && !is_in_bucket(&location) {
            let why = "is neither file:///… nor s3://…";
            return Err(MoverError::Location { stream: record.name.clone(), location, why });
        }
        let data = data_directory(root, &record.name, log_name, &location);
        let view = catalog.ensure_log(&NewLog {
            stream: &record.name,
            stream_id: &record.stream_id,
            name: log_name,
            location: &location,
            start_offset: stream.start_offset,
        })?;
        let document = Documents::read_home(root, &record.name).map_err(MoverError::documents)?;
        if let Some(current) = &document {
            current.document.require_directory(&shared.store);
        }
        let has_copy =
            is_in_bucket(stream.published) || document.as_ref().is_some_and(|current| current.document.has_copy(root));
        let seals_at_home = document.is_some() && (is_in_bucket(&location) || lies_in(&location, root, &record.name));
        // A crash may have come before the mark on its table.
        let is_retired = document.as_ref().is_some_and(|current| current.document.retirement.is_some());
        let opened_end = noted_end(root, &record.name, log_name)?.unwrap_or(i64::MAX).min(record.end_offset);
        let layout = Layout::new(stream.schema)?;
        layout.sort_places(&record.sort_by)?;
        Ok(Self {
            id: record.id,
            name: record.name.clone(),
            stream_id: record.stream_id.clone(),
            log: view.id,
            log_name: log_name.clone(),
            owner: document.and_then(|current| current.document.owner),
            options: WriteOptions {
                required: shared.store.required_above(&data),
                ..WriteOptions::new(&record.sort_by).within(shared.max_row_group_bytes)
            },
            layout,
            settings: stream.settings.clone(),
            data,
            seals_at_home,
            location,
            replay_published: AtomicBool::new(stream.replay_published),
            counters: Arc::clone(&stream.counters),
            sealed_frame_bytes: AtomicI64::new(0),
            sealing: shared.sealing(view.id),
            acknowledging: Arc::default(),
            acknowledger: Mutex::default(),
            rewriting: tokio::sync::Mutex::new(()),
            table: tokio::sync::Mutex::new(None),
            told_end: AtomicI64::new(view.sealed_end),
            opened_end: AtomicI64::new(opened_end),
            forgotten: OnceLock::new(),
            reachable: AtomicBool::new(true),
            retain_due: AtomicBool::new(false),
            sweep_due: AtomicBool::new(false),
            expiry_rests_until: Mutex::default(),
            retained_us: AtomicI64::new(0),
            purged_through: AtomicI64::new(i64::MIN),
            cleared: Mutex::default(),
            unreadable: Mutex::default(),
            erased: tokio::sync::Notify::new(),
            has_copy,
            is_copy_compared: AtomicBool::new(!has_copy),
            may_be_copied: streamcast_journal::may_be_copied(root, record),
            documents_due: Due::new(has_copy || is_retired),
            holes_published: tokio::sync::Mutex::new(i64::MIN),
            holes_due: Due::new(false),
            stopped: AtomicBool::new(false),
            left: tokio::sync::Notify::new(),
        })
    }

    /// Refuses work on its files while the directory that has them is away. It may have a disk of its own, and whatever is made in the
    /// mount point would pass for that: its return would hide the rows that are sealed from then on.
    pub(super) fn check_home(&self, shared: &Shared) -> Result<(), MoverError> {
        let home = shared.root.join(&self.name);
        if self.seals_at_home && is_missing_or_empty(&home) {
            return Err(MoverError::documents(LakeError::Empty { stream: self.name.clone(), path: home }));
        }
        Ok(())
    }

    /// Whether its table was found to be of no later time than the data root.
    pub(super) fn is_compared(&self) -> bool {
        self.opened_end.load(Relaxed) == i64::MAX
    }

    pub(super) fn note_compared(&self) {
        self.opened_end.store(i64::MAX, Relaxed);
    }

    /// The offset of its next row. Until its table is compared, the rows of this process do not count: an older copy of a data root
    /// does not catch up by giving out offsets again.
    pub(super) fn undisputed_end(&self) -> i64 {
        self.counters.end_offset.load(Relaxed).min(self.opened_end.load(Relaxed))
    }

    /// Waits until it is taken out of the lake.
    pub(super) async fn has_left(&self) {
        let left = self.left.notified();
        if !self.stopped.load(SeqCst) {
            left.await;
        }
    }

    /// Whether anything is done for it by itself.
    pub(super) fn has_tasks(&self) -> bool {
        self.settings.maintain || self.settings.purge
    }

    /// Whether the journal may have rows that are in no file. It is not asked: that takes the longer the more streams it has.
    pub(super) fn has_unsealed(&self) -> bool {
        self.counters.lake.sealed_end() != Some(self.counters.end_offset.load(Acquire))
    }

    /// The finished logs that need not be looked at for what they have left behind. Whoever changes a table takes its
    /// log out.
    pub(super) fn cleared(&self) -> MutexGuard<'_, HashSet<String>> {
        self.cleared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The files that a merge could not read.
    pub(super) fn unreadable(&self) -> MutexGuard<'_, Unreadable> {
        self.unreadable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Before when no state of its table expires, after that has been slow and in vain.
    pub(super) fn expiry_rests_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.expiry_rests_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where files of a tier are written.
    pub(super) fn directory(&self, tier: Tier) -> PathBuf {
        self.data.join(tier.as_str())
    }

    /// Where the table has the file that is at `path` here.
    pub(super) fn uri(&self, tier: Tier, path: &Path) -> String {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        format!("{}/data/{}/{name}", self.location, tier.as_str())
    }

    /// The copy may have other documents than the data root, and gets these again.
    pub(super) fn documents_may_differ(&self) {
        if self.has_copy {
            self.documents_due.ask();
        }
    }

    /// Whether the table names the files as they lie here.
    pub(super) fn is_local(&self) -> bool {
        self.location.starts_with("file://")
    }

    /// The bucket of its table, unless that is on this machine.
    pub(super) fn bucket(&self) -> Option<&str> {
        bucket_and_key(&self.location).map(|(bucket, _)| bucket)
    }

    pub(super) fn view(&self, catalog: &Catalog) -> Result<Arc<LogView>, MoverError> {
        catalog.log(self.log).ok_or_else(|| MoverError::Unknown(self.name.clone()))
    }

    pub(super) fn table_spec(&self) -> Result<TableSpec, MoverError> {
        Ok(TableSpec {
            location: self.location.clone(),
            schema: self.layout.iceberg_schema()?,
            sort_by: self.options.sort_by.clone(),
            arrow_schema: Some(self.layout.arrow_schema_hex()?),
            properties: std::collections::BTreeMap::new(),
        })
    }
}
