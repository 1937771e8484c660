//! The map from key to latest row, and how it is built from the log and advanced along it.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::StoredRow;
use streamcast_proto::RowFieldIndex;
use streamcast_sys::{BudgetReservation, MemoryConsumer};

use super::checkpoint::IndexCheckpoint;
use super::index::KeyIndexSpec;
use super::snapshot::{LatestRow, MemoryCharge};
use crate::error::SeekError;
use crate::log::{BackwardWindows, StreamLog};

/// Bytes that a key uses in addition to its text and its row's: the map slot, the row's header and three allocations.
const KEY_OVERHEAD_BYTES: usize = 144;

/// Rows of a checkpoint that are at most this many offsets apart are fetched by one scan.
const MAX_FETCH_GAP_OFFSETS: i64 = 4_096;

struct KeyEntry {
    latest: Arc<LatestRow>,
    /// The key has no row below this offset, which bounds the search after an erasure.
    first: i64,
}

/// The latest row of every key among the offsets `[earliest, end)`.
pub(super) struct LatestRowTable {
    spec: Arc<KeyIndexSpec>,
    memory: Arc<AtomicU64>,
    /// Covers `memory`, which includes the snapshots. `None` for a temporary table, which another one covers.
    pub(super) reservation: Option<BudgetReservation>,
    by_key: HashMap<Box<[u8]>, KeyEntry>,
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
            bytes: 0,
            earliest: offsets.start,
            end: offsets.end,
        }
    }

    /// Returns the latest rows in no particular order.
    pub(super) fn rows(&self) -> impl ExactSizeIterator<Item = &Arc<LatestRow>> {
        self.by_key.values().map(|entry| &entry.latest)
    }

    pub(super) fn checkpoint(&self) -> IndexCheckpoint {
        let mut keys: Vec<_> = self.by_key.values().map(|entry| (entry.latest.offset, entry.first)).collect();
        keys.sort_unstable();
        IndexCheckpoint { earliest: self.earliest, end: self.end, keys }
    }

    /// Fills a new table from the log. Reading backwards keeps superseded rows from counting against the limits.
    pub(super) async fn build(mut self, log: &StreamLog) -> Result<Self, SeekError> {
        let mut windows = BackwardWindows::below(self.end);
        while let Some(window) = windows.next(log).await? {
            self.read(log, window, |_, row| Some(row.offset)).await?;
        }
        Ok(self)
    }

    /// Fills a new table with the rows that a checkpoint lists. Returns `None` if one of them was erased or lost.
    pub(super) async fn load(mut self, log: &StreamLog, keys: &[(i64, i64)]) -> Result<Option<Self>, SeekError> {
        let keys = &keys[keys.partition_point(|(latest, _)| *latest < self.earliest)..];
        let runs: Vec<_> = keys.chunk_by(|a, b| b.0 - a.0 <= MAX_FETCH_GAP_OFFSETS).collect();
        for run in runs {
            let first_of = |offset| run.binary_search_by_key(&offset, |key| key.0).ok().map(|at| run[at].1);
            self.read(log, run[0].0..run[run.len() - 1].0 + 1, |_, row| first_of(row.offset)).await?;
        }
        Ok(Some(self).filter(|table| table.by_key.len() == keys.len()))
    }

    /// Makes the table cover `offsets`, which must not start or end below the current ones. After an error it is not a
    /// valid snapshot, but this can be called again.
    pub(super) async fn advance(&mut self, log: &StreamLog, offsets: Range<i64>) -> Result<(), SeekError> {
        if offsets.start > self.earliest {
            self.earliest = offsets.start;
            self.remove_where(|offset| offset < offsets.start);
        }
        let rows = self.read(log, self.end.max(offsets.start)..offsets.end, |_, row| Some(row.offset)).await?;
        // An erasure is recorded at an offset of its own, so there is none if every offset has a row.
        if rows < offsets.end - self.end {
            self.replace_erased(log, &log.erased(self.end..offsets.end).await?).await?;
        }
        self.end = offsets.end;
        self.check_limits()
    }

    /// Replaces each latest row that is among the sorted `erased` offsets by the previous row of its key, if any.
    async fn replace_erased(&mut self, log: &StreamLog, erased: &[Range<i64>]) -> Result<(), SeekError> {
        let is_erased = |offset: i64| {
            erased.get(erased.partition_point(|range| range.end <= offset)).is_some_and(|range| range.start <= offset)
        };
        let affected = self.by_key.iter().filter(|(_, entry)| is_erased(entry.latest.offset));
        // For each key whose previous row is still to be found, the offsets at which it can be.
        let mut missing: HashMap<Box<[u8]>, Range<i64>> =
            affected.map(|(key, entry)| (key.clone(), entry.first..entry.latest.offset)).collect();
        let mut previous = Self::new(&self.spec, &self.memory, 0..0);
        missing.retain(|_, offsets| !offsets.is_empty());
        let mut windows = BackwardWindows::below(missing.values().map(|offsets| offsets.end).max().unwrap_or(0));
        while !missing.is_empty()
            && let Some(window) = windows.next(log).await?
        {
            previous.read(log, window.clone(), |key, _| missing.get(key).map(|offsets| offsets.start)).await?;
            missing.retain(|key, offsets| offsets.start < window.start && !previous.by_key.contains_key(key));
        }
        self.remove_where(is_erased);
        self.bytes += previous.bytes;
        self.by_key.extend(previous.by_key);
        self.check_limits()
    }

    fn remove_where(&mut self, is_removed: impl Fn(i64) -> bool) {
        self.by_key.retain(|_, entry| !is_removed(entry.latest.offset));
        self.bytes = self.rows().map(|row| row.charge.bytes).sum();
    }

    /// Adds the rows in `offsets` for which `select` returns a lower bound on their key's first offset. Returns the
    /// number of rows read.
    async fn read(
        &mut self,
        log: &StreamLog,
        offsets: Range<i64>,
        select: impl Fn(&[u8], &StoredRow<'_>) -> Option<i64>,
    ) -> Result<i64, SeekError> {
        let (mut fields, mut key, mut rows) = (RowFieldIndex::new(), Vec::new(), 0);
        let scanned = log.scan(offsets, None, |page| {
            rows += page.len() as i64;
            // Newest first, so that rows superseded within the page are not copied.
            for row in page.iter().rev() {
                key.clear();
                fields.scan(self.spec.schema.as_ref(), row.json);
                self.spec.key.push(row.json, &fields, &mut key);
                if let Some(first) = select(&key, &row) {
                    self.insert(&key, &row, first);
                }
            }
            self.check_limits().map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        scanned.await?.map_or(Ok(rows), Err)
    }

    /// Records a row of `key`, which becomes its latest unless a later one is known.
    fn insert(&mut self, key: &[u8], row: &StoredRow<'_>, first: i64) {
        let mut copy = || {
            let charge = MemoryCharge::new(&self.memory, key.len() + row.json.len() + KEY_OVERHEAD_BYTES);
            self.bytes += charge.bytes;
            Arc::new(LatestRow { offset: row.offset, ts_us: row.ts_us, json: row.json.into(), charge })
        };
        let Some(entry) = self.by_key.get_mut(key) else {
            self.by_key.insert(key.into(), KeyEntry { latest: copy(), first });
            return;
        };
        entry.first = entry.first.min(first);
        if entry.latest.offset < row.offset {
            let superseded = std::mem::replace(&mut entry.latest, copy());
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
