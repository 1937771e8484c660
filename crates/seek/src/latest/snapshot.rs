//! Snapshots: immutable lists of rows, shared with the index that they come from.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::{RowMatcher, StoredRow};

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

/// The latest row of every key below an end offset, in offset order.
#[derive(Debug)]
pub struct LatestSnapshot {
    pub(super) rows: Vec<Arc<LatestRow>>,
    end: i64,
    charge: MemoryCharge,
}

impl LatestSnapshot {
    /// Creates a snapshot of `rows`, which must be in offset order.
    pub(super) fn new(rows: Vec<Arc<LatestRow>>, end: i64, memory: &Arc<AtomicU64>) -> Arc<Self> {
        let charge = MemoryCharge::new(memory, rows.capacity() * size_of::<Arc<LatestRow>>());
        Arc::new(Self { rows, end, charge })
    }

    /// The stream's end offset when the snapshot was taken. Later rows start here.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Returns a snapshot that shares the rows which match `filter`.
    #[must_use]
    pub fn filtered(&self, filter: &dyn RowMatcher) -> Arc<Self> {
        let rows = self.rows.iter().filter(|row| filter.accepts(&row.json)).cloned().collect();
        Self::new(rows, self.end, &self.charge.total)
    }

    /// Returns the rows at or above `offset`.
    pub fn rows_from(&self, offset: i64) -> impl ExactSizeIterator<Item = StoredRow<'_>> {
        let rows = &self.rows[self.rows.partition_point(|row| row.offset < offset)..];
        rows.iter().map(|row| StoredRow { offset: row.offset, ts_us: row.ts_us, json: &row.json })
    }
}

/// Collects a snapshot that was taken on another server.
#[derive(Debug)]
pub struct SnapshotBuilder {
    rows: Vec<Arc<LatestRow>>,
    memory: Arc<AtomicU64>,
}

impl SnapshotBuilder {
    /// Starts a snapshot whose bytes count in `memory` for as long as they exist.
    #[must_use]
    pub fn new(memory: &Arc<AtomicU64>) -> Self {
        Self { rows: Vec::new(), memory: Arc::clone(memory) }
    }

    /// Adds a row. Offsets must ascend.
    pub fn push(&mut self, StoredRow { offset, ts_us, json }: StoredRow<'_>) {
        // The row's header and its text are two allocations, each with about 16 bytes of overhead.
        let charge = MemoryCharge::new(&self.memory, json.len() + size_of::<LatestRow>() + 32);
        self.rows.push(Arc::new(LatestRow { offset, ts_us, json: json.into(), charge }));
    }

    /// Returns the snapshot, whose rows are the latest below `end`.
    #[must_use]
    pub fn finish(self, end: i64) -> Arc<LatestSnapshot> {
        LatestSnapshot::new(self.rows, end, &self.memory)
    }
}
