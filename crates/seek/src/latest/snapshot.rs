//! Snapshots: immutable lists of rows, shared with the index that they come from.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::StoredRow;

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
    _charge: MemoryCharge,
}

impl LatestSnapshot {
    /// Creates a snapshot of `rows`, which must be in offset order.
    pub(super) fn new(rows: Vec<Arc<LatestRow>>, end: i64, memory: &Arc<AtomicU64>) -> Arc<Self> {
        let charge = MemoryCharge::new(memory, rows.capacity() * size_of::<Arc<LatestRow>>());
        Arc::new(Self { rows, end, _charge: charge })
    }

    /// The stream's end offset when the snapshot was taken. Later rows start here.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Returns the rows at or above `offset`.
    pub fn rows_from(&self, offset: i64) -> impl ExactSizeIterator<Item = StoredRow<'_>> {
        let rows = &self.rows[self.rows.partition_point(|row| row.offset < offset)..];
        rows.iter().map(|row| StoredRow { offset: row.offset, ts_us: row.ts_us, json: &row.json })
    }
}
