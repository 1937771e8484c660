//! Snapshots: immutable lists of rows, shared with the index that they come from.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::{RowMatcher, StoredRow};
use streamcast_sys::throttle;

use super::ordered::OrderedRows;

/// Bytes of rows that a filter tests before other tasks get their turn.
const FILTER_STEP_BYTES: usize = 32 << 10;

/// Counts `bytes` in a total until it is dropped.
#[derive(Debug)]
pub(super) struct MemoryCharge {
    total: Arc<AtomicU64>,
    pub(super) bytes: u64,
}

impl MemoryCharge {
    pub(super) fn new(total: &Arc<AtomicU64>, bytes: usize) -> Self {
        total.fetch_add(bytes as u64, Relaxed);
        Self { total: Arc::clone(total), bytes: bytes as u64 }
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// A row that is, or was, the latest of its key.
#[derive(Debug)]
pub(super) struct LatestRow {
    pub(super) offset: i64,
    pub(super) ts_us: i64,
    pub(super) json: Box<[u8]>,
    pub(super) charge: MemoryCharge,
}

/// The part of a filtered snapshot that a request needs.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotPage {
    /// Lowest offset of a row.
    pub from: i64,
    /// Maximum number of rows.
    pub max_rows: usize,
}

impl SnapshotPage {
    /// The whole snapshot.
    pub const ALL: Self = Self { from: 0, max_rows: usize::MAX };
}

/// The latest row of every key below an end offset, in offset order.
#[derive(Debug)]
pub struct LatestSnapshot {
    rows: OrderedRows,
    end: i64,
    charge: MemoryCharge,
}

impl LatestSnapshot {
    pub(super) fn new(rows: OrderedRows, end: i64, memory: &Arc<AtomicU64>) -> Arc<Self> {
        let charge = MemoryCharge::new(memory, rows.len() * size_of::<Arc<LatestRow>>());
        Arc::new(Self { rows, end, charge })
    }

    /// The stream's end offset when the snapshot was taken. Later rows start here.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Number of rows.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Returns a snapshot that shares the rows of `page` which match `filter`. Yields to other tasks while it searches.
    pub async fn filtered(&self, filter: &dyn RowMatcher, page: SnapshotPage) -> Arc<Self> {
        let mut matches = OrderedRows::default();
        let mut next = Some(page.from);
        while let Some(from) = next {
            next = self.filter_step(filter, SnapshotPage { from, ..page }, &mut matches);
            throttle();
            tokio::task::yield_now().await;
        }
        Self::new(matches, self.end, &self.charge.total)
    }

    /// Adds the next matching rows to `matches`, and returns the offset at which to continue unless the page is complete.
    fn filter_step(&self, filter: &dyn RowMatcher, page: SnapshotPage, matches: &mut OrderedRows) -> Option<i64> {
        let mut bytes = 0;
        for row in self.rows.iter_from(page.from) {
            if matches.len() >= page.max_rows {
                break;
            }
            if bytes >= FILTER_STEP_BYTES {
                return Some(row.offset);
            }
            bytes += row.json.len() + size_of::<LatestRow>();
            if filter.accepts(&row.json) {
                matches.insert(Arc::clone(row));
            }
        }
        None
    }

    /// Returns the rows at or above `offset`.
    pub fn rows_from(&self, offset: i64) -> impl Iterator<Item = StoredRow<'_>> {
        self.rows.iter_from(offset).map(|row| StoredRow { offset: row.offset, ts_us: row.ts_us, json: &row.json })
    }
}

/// Collects a snapshot that was taken on another server.
#[derive(Debug)]
pub struct SnapshotBuilder {
    rows: OrderedRows,
    memory: Arc<AtomicU64>,
}

impl SnapshotBuilder {
    /// Starts a snapshot whose bytes count in `memory` for as long as they exist.
    #[must_use]
    pub fn new(memory: &Arc<AtomicU64>) -> Self {
        Self { rows: OrderedRows::default(), memory: Arc::clone(memory) }
    }

    /// Adds a row. Offsets must ascend.
    pub fn push(&mut self, StoredRow { offset, ts_us, json }: StoredRow<'_>) {
        // The row's header and its text are two allocations, each with about 16 bytes of overhead.
        let charge = MemoryCharge::new(&self.memory, json.len() + size_of::<LatestRow>() + 32);
        self.rows.insert(Arc::new(LatestRow { offset, ts_us, json: json.into(), charge }));
    }

    /// Returns the snapshot, whose rows are the latest below `end`.
    #[must_use]
    pub fn finish(self, end: i64) -> Arc<LatestSnapshot> {
        LatestSnapshot::new(self.rows, end, &self.memory)
    }
}
