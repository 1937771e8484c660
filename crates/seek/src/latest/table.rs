//! The map from key to latest row, and how it is built from the log and advanced along it.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::{ReplayFilter, StoredRow};
use streamcast_proto::{EventTimeColumn, EventTimeWindow, RowFieldIndex};
use streamcast_sys::{BudgetReservation, MemoryConsumer};

use super::checkpoint::{IndexCheckpoint, KeyOffsets};
use super::index::KeyIndexSpec;
use super::ordered::OrderedRows;
use super::snapshot::{LatestRow, MemoryCharge};
use crate::error::SeekError;
use crate::log::{BackwardWindows, StreamLog};

/// Bytes that a key uses in addition to its text and its row's: the map slot, the row's header and three allocations.
const KEY_OVERHEAD_BYTES: usize = 144;

/// Rows of a checkpoint that are at most this many offsets apart are fetched by one scan.
const MAX_FETCH_GAP_OFFSETS: i64 = 4_096;

/// The event time by which a removed row's successor is first sought before it: a minute, a day and 30 days. Each search
/// reads only the files that reach these times. The last one has no limit.
const LOOKBACKS_S: [Option<i128>; 4] = [Some(60), Some(86_400), Some(30 * 86_400), None];

struct KeyEntry {
    latest: Arc<LatestRow>,
    /// Includes the offsets of all rows of the key, which bounds the search after an erasure.
    span: Range<i64>,
}

/// The bounds of the search for a key's next latest row.
struct MissingRow {
    offsets: Range<i64>,
    max_time_ns: Option<i128>,
}

type MissingRows = HashMap<Box<[u8]>, MissingRow>;

/// Selects any row for [`LatestRowTable::read`].
fn every_row(_key: &[u8], row: &StoredRow<'_>) -> Option<Range<i64>> {
    Some(row.offset..row.offset + 1)
}

/// The latest row of every key among the offsets `[earliest, end)`. It is the one with the greatest event time, if the
/// stream has that, and among equals the one with the greatest offset.
pub(super) struct LatestRowTable {
    spec: Arc<KeyIndexSpec>,
    memory: Arc<AtomicU64>,
    /// Covers `memory`, which includes the snapshots. `None` for a temporary table, which another one covers.
    pub(super) reservation: Option<BudgetReservation>,
    by_key: HashMap<Box<[u8]>, KeyEntry>,
    /// The latest rows of `by_key`.
    pub(super) rows: OrderedRows,
    pub(super) bytes: u64,
    pub(super) earliest: i64,
    pub(super) end: i64,
}

impl LatestRowTable {
    /// Creates a table without rows. The rows that are added count in `memory` for as long as they exist.
    pub(super) fn new(spec: &Arc<KeyIndexSpec>, memory: &Arc<AtomicU64>, offsets: Range<i64>) -> Self {
        let (spec, memory) = (Arc::clone(spec), Arc::clone(memory));
        Self {
            spec,
            memory,
            reservation: None,
            by_key: HashMap::new(),
            rows: OrderedRows::default(),
            bytes: 0,
            earliest: offsets.start,
            end: offsets.end,
        }
    }

    pub(super) fn checkpoint(&self) -> IndexCheckpoint {
        let offsets = |entry: &KeyEntry| KeyOffsets { latest: entry.latest.offset, span: entry.span.clone() };
        let keys = self.by_key.values().map(offsets).collect();
        IndexCheckpoint { earliest: self.earliest, end: self.end, keys }
    }

    /// Fills a new table from the log. Reading backwards keeps most superseded rows from counting against the limits.
    pub(super) async fn build(mut self, log: &StreamLog) -> Result<Self, SeekError> {
        let mut windows = BackwardWindows::below(self.end);
        while let Some(window) = windows.next(log).await? {
            self.read(log, window, None, every_row).await?;
        }
        Ok(self)
    }

    /// Fills a new table with the rows that a checkpoint lists. Returns `None` if one of them was erased or lost, or has
    /// expired before other rows of its key.
    pub(super) async fn load(mut self, log: &StreamLog, keys: &[KeyOffsets]) -> Result<Option<Self>, SeekError> {
        let (expired, keys) = keys.split_at(keys.partition_point(|key| key.latest < self.earliest));
        if self.spec.time.is_some() && expired.iter().any(|key| key.span.end > self.earliest) {
            return Ok(None);
        }
        let runs: Vec<_> = keys.chunk_by(|a, b| b.latest - a.latest <= MAX_FETCH_GAP_OFFSETS).collect();
        for run in runs {
            let span_of =
                |offset| run.binary_search_by_key(&offset, |key| key.latest).ok().map(|at| run[at].span.clone());
            self.read(log, run[0].latest..run[run.len() - 1].latest + 1, None, |_, row| span_of(row.offset)).await?;
        }
        Ok(Some(self).filter(|table| table.by_key.len() == keys.len()))
    }

    /// Makes the table cover `offsets`, which must not start or end below the current ones. After an error it is not a
    /// valid snapshot, but this can be called again.
    pub(super) async fn advance(&mut self, log: &StreamLog, offsets: Range<i64>) -> Result<(), SeekError> {
        if offsets.start > self.earliest {
            self.replace(log, offsets.start, |offset| offset < offsets.start).await?;
            self.earliest = offsets.start;
        }
        let rows = self.read(log, self.end.max(offsets.start)..offsets.end, None, every_row).await?;
        // An erasure is recorded at an offset of its own, so there is none if every offset has a row.
        if rows < offsets.end - self.end {
            let erased = log.erased(self.end..offsets.end).await?;
            let is_erased = |offset: i64| {
                let range = erased.get(erased.partition_point(|range| range.end <= offset));
                range.is_some_and(|range| range.start <= offset)
            };
            self.replace(log, offsets.start, is_erased).await?;
        }
        self.end = offsets.end;
        self.check_limits()
    }

    /// Replaces each latest row that has left the log by the latest remaining row of its key, if any. The log starts at
    /// the offset `earliest`.
    async fn replace(
        &mut self,
        log: &StreamLog,
        earliest: i64,
        is_gone: impl Fn(i64) -> bool,
    ) -> Result<(), SeekError> {
        let time = self.spec.time.as_ref();
        let mut missing = MissingRows::new();
        for (key, entry) in self.by_key.iter().filter(|(_, entry)| is_gone(entry.latest.offset)) {
            // Without event time, no row of the key follows its latest one.
            let end = if time.is_some() { entry.span.end } else { entry.latest.offset };
            let offsets = entry.span.start.max(earliest)..end;
            let is_only_row = offsets == (entry.latest.offset..entry.latest.offset + 1);
            if !offsets.is_empty() && !is_only_row {
                let max_time_ns = time.and_then(|column| column.read_ns(&entry.latest.json));
                missing.insert(key.clone(), MissingRow { offsets, max_time_ns });
            }
        }
        let mut successors = Self::new(&self.spec, &self.memory, 0..0);
        match time {
            Some(column) => successors.search_by_time(log, column, missing).await?,
            None => successors.search_by_offset(log, missing).await?,
        }
        for (_, entry) in self.by_key.extract_if(|_, entry| is_gone(entry.latest.offset)) {
            self.rows.remove(entry.latest.offset);
            self.bytes -= entry.latest.charge.bytes;
        }
        self.bytes += successors.bytes;
        successors.rows.iter_from(0).for_each(|row| self.rows.insert(Arc::clone(row)));
        self.by_key.extend(successors.by_key);
        self.check_limits()
    }

    /// Fills a new table with the last row of each `missing` key.
    async fn search_by_offset(&mut self, log: &StreamLog, mut missing: MissingRows) -> Result<(), SeekError> {
        let mut windows = BackwardWindows::below(missing.values().map(|row| row.offsets.end).max().unwrap_or(0));
        while !missing.is_empty()
            && let Some(window) = windows.next(log).await?
        {
            self.read(log, window.clone(), None, |key, _| Some(missing.get(key)?.offsets.clone())).await?;
            missing.retain(|key, row| row.offsets.start < window.start && !self.by_key.contains_key(key));
        }
        Ok(())
    }

    /// Fills a new table with the row of each `missing` key that has the greatest event time.
    async fn search_by_time(
        &mut self,
        log: &StreamLog,
        column: &EventTimeColumn,
        mut missing: MissingRows,
    ) -> Result<(), SeekError> {
        for lookback_s in LOOKBACKS_S {
            let spans = missing.values().map(|row| row.offsets.clone());
            let Some(offsets) = spans.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)) else { break };
            let oldest_ns = missing.values().map(|row| row.max_time_ns).min().flatten();
            let since_ns = oldest_ns.zip(lookback_s).map(|(time_ns, seconds)| time_ns - seconds * 1_000_000_000);
            // A row in this window is later than every row outside it.
            let window = since_ns.map(|_| EventTimeWindow { column: column.clone(), since_ns, until_ns: None });
            let filter = window.map(|window| Arc::new(window) as ReplayFilter);
            self.read(log, offsets, filter.as_ref(), |key, _| Some(missing.get(key)?.offsets.clone())).await?;
            missing.retain(|key, _| filter.is_some() && !self.by_key.contains_key(key));
        }
        Ok(())
    }

    /// Adds the rows in `offsets` that match `filter`, and for which `select` returns offsets to add to their key's span.
    /// Returns the number of matching rows.
    async fn read(
        &mut self,
        log: &StreamLog,
        offsets: Range<i64>,
        filter: Option<&ReplayFilter>,
        select: impl Fn(&[u8], &StoredRow<'_>) -> Option<Range<i64>>,
    ) -> Result<i64, SeekError> {
        let (mut fields, mut key, mut rows) = (RowFieldIndex::new(), Vec::new(), 0);
        let scanned = log.scan(offsets, filter, |page| {
            rows += page.len() as i64;
            // Newest first, so that rows superseded within the page are not copied.
            for row in page.iter().rev() {
                key.clear();
                fields.scan(self.spec.schema.as_ref(), row.json);
                self.spec.key.push(row.json, &fields, &mut key);
                if let Some(span) = select(&key, &row) {
                    self.insert(&key, &row, span);
                }
            }
            self.check_limits().map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        scanned.await?.map_or(Ok(rows), Err)
    }

    /// Records a row of `key`, which becomes its latest unless a later one is known.
    fn insert(&mut self, key: &[u8], row: &StoredRow<'_>, span: Range<i64>) {
        let mut copy = || {
            let charge = MemoryCharge::new(&self.memory, key.len() + row.json.len() + KEY_OVERHEAD_BYTES);
            self.bytes += charge.bytes;
            let copy = Arc::new(LatestRow { offset: row.offset, ts_us: row.ts_us, json: row.json.into(), charge });
            self.rows.insert(Arc::clone(&copy));
            copy
        };
        let Some(entry) = self.by_key.get_mut(key) else {
            self.by_key.insert(key.into(), KeyEntry { latest: copy(), span });
            return;
        };
        entry.span = entry.span.start.min(span.start)..entry.span.end.max(span.end);
        // A row without an event time is earlier than any row with one.
        let time_ns = |json| self.spec.time.as_ref().and_then(|column| column.read_ns(json));
        if (time_ns(&entry.latest.json), entry.latest.offset) < (time_ns(row.json), row.offset) {
            let superseded = std::mem::replace(&mut entry.latest, copy());
            self.rows.remove(superseded.offset);
            self.bytes -= superseded.charge.bytes;
        }
    }

    fn check_limits(&mut self) -> Result<(), SeekError> {
        if self.by_key.len() as u64 > self.spec.max_keys {
            return Err(SeekError::TooLarge { setting: "max_keys", limit: self.spec.max_keys });
        }
        if self.bytes > self.spec.max_bytes {
            return Err(SeekError::TooLarge { setting: "max_snapshot_bytes", limit: self.spec.max_bytes });
        }
        if let Some(reservation) = &mut self.reservation
            && !reservation.try_resize(self.memory.load(Relaxed) as usize)
        {
            reservation.budget().count_refusals(MemoryConsumer::LatestValues, 1);
            return Err(SeekError::Busy);
        }
        Ok(())
    }
}
