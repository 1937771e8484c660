//! Holds the rows of an ordered scan until no earlier row can follow.

use std::collections::VecDeque;

use arrow::array::{Array as _, Int64Array, RecordBatch};
use arrow::compute::interleave_record_batch;
use arrow::error::ArrowError;

use super::file_scan::{MAX_BATCH_BYTES, MAX_BATCH_ROWS};
use super::order::ranks;
use crate::sandbox::expanded_bytes;

/// The positions of the sort keys in a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct SortColumns {
    pub(super) time: usize,
    pub(super) offset: usize,
    pub(super) is_descending: bool,
}

/// The ranks of a row's time and offset, and its position in the buffer.
#[derive(Clone, Copy)]
struct SortKey {
    time: i64,
    offset: i64,
    batch: u32,
    row: u32,
}

struct HeldBatch {
    rows: RecordBatch,
    times: Int64Array,
    offsets: Int64Array,
    is_sorted: bool,
}

impl HeldBatch {
    fn key(&self, row: usize) -> (i64, i64) {
        (self.times.value(row), self.offsets.value(row))
    }
}

/// Rows that are in their final order.
enum Released {
    Batch(RecordBatch),
    /// The rows of `sources` that `keys` name, of which the first `taken` have been returned.
    Merge {
        sources: Vec<RecordBatch>,
        keys: Vec<SortKey>,
        taken: usize,
        batch_rows: usize,
    },
}

pub(super) struct ReorderBuffer {
    columns: SortColumns,
    held: Vec<HeldBatch>,
    held_bytes: usize,
    /// The size of the rows that the last release had to keep.
    kept_bytes: usize,
    /// No row that is pushed may have a lower rank.
    watermark: i64,
    released: VecDeque<Released>,
}

impl ReorderBuffer {
    pub(super) fn new(columns: SortColumns) -> Self {
        Self { columns, held: Vec::new(), held_bytes: 0, kept_bytes: 0, watermark: i64::MIN, released: VecDeque::new() }
    }

    /// The memory that the buffer needs, including that of its next release.
    pub(super) fn size_bytes(&self) -> usize {
        2 * self.held_bytes
    }

    /// # Errors
    /// Fails if a row is earlier than a bound that was released, which means that a file's statistics are wrong.
    pub(super) fn push(&mut self, rows: RecordBatch) -> Result<(), ArrowError> {
        if rows.num_rows() == 0 {
            return Ok(());
        }
        let SortColumns { time, offset, is_descending } = self.columns;
        let times = ranks(rows.column(time), is_descending)?;
        let offsets = ranks(rows.column(offset), is_descending)?;
        let is_sorted = times.null_count() == 0 && is_ascending(times.values()) && is_ascending(offsets.values());
        let first = if is_sorted { Some(times.value(0)) } else { arrow::compute::min(&times) };
        if first.is_some_and(|first| first < self.watermark) {
            return Err(ArrowError::ParquetError("a row is outside the statistics of its file".to_owned()));
        }
        self.held_bytes += rows.columns().iter().map(|column| expanded_bytes(column)).sum::<usize>();
        self.held_bytes += rows.num_rows() * size_of::<SortKey>();
        self.held.push(HeldBatch { rows, times, offsets, is_sorted });
        Ok(())
    }

    /// Releases the rows whose rank is below `bound`, or all rows. It waits until the buffer has doubled, so that rows
    /// which have to stay are copied only a few times.
    pub(super) fn release(&mut self, bound: Option<i64>) -> Result<(), ArrowError> {
        if bound.is_some_and(|bound| bound <= self.watermark || self.held_bytes < 2 * self.kept_bytes) {
            return Ok(());
        }
        let held = std::mem::take(&mut self.held);
        let rows: usize = held.iter().map(|batch| batch.rows.num_rows()).sum();
        let batch_rows = (MAX_BATCH_BYTES as usize * rows / self.held_bytes.max(1)).clamp(1, MAX_BATCH_ROWS as usize);
        self.held_bytes = 0;
        let is_in_order = held.iter().all(|batch| batch.is_sorted)
            && held.array_windows().all(|[left, right]| left.key(left.rows.num_rows() - 1) < right.key(0));
        if is_in_order {
            self.release_slices(held, bound)?;
        } else {
            self.release_merged(&held, bound, batch_rows)?;
        }
        self.kept_bytes = self.held_bytes;
        self.watermark = bound.unwrap_or(i64::MAX);
        Ok(())
    }

    fn release_slices(&mut self, held: Vec<HeldBatch>, bound: Option<i64>) -> Result<(), ArrowError> {
        for HeldBatch { rows, times, .. } in held {
            let ready = times.values().partition_point(|time| bound.is_none_or(|bound| *time < bound));
            if ready > 0 {
                self.released.push_back(Released::Batch(rows.slice(0, ready)));
            }
            self.push(rows.slice(ready, rows.num_rows() - ready))?;
        }
        Ok(())
    }

    fn release_merged(&mut self, held: &[HeldBatch], bound: Option<i64>, batch_rows: usize) -> Result<(), ArrowError> {
        let mut keys = Vec::with_capacity(held.iter().map(|batch| batch.rows.num_rows()).sum());
        let mut untimed = Vec::new();
        for (batch, HeldBatch { times, offsets, .. }) in held.iter().enumerate() {
            for (row, (&time, &offset)) in times.values().iter().zip(offsets.values()).enumerate() {
                let key = SortKey { time, offset, batch: batch as u32, row: row as u32 };
                if times.is_null(row) { untimed.push(key) } else { keys.push(key) }
            }
        }
        // A stable sort takes linear time on a few ascending or descending runs.
        keys.sort_by_key(|key| (key.time, key.offset));
        untimed.sort_by_key(|key| key.offset);
        let ready = bound.map(|bound| keys.partition_point(|key| key.time < bound));
        keys.append(&mut untimed);
        let kept = keys.split_off(ready.unwrap_or(keys.len()));
        let sources: Vec<RecordBatch> = held.iter().map(|batch| batch.rows.clone()).collect();
        for part in kept.chunks(batch_rows) {
            self.push(gather(&sources, part)?)?;
        }
        self.released.push_back(Released::Merge { sources, keys, taken: 0, batch_rows });
        Ok(())
    }

    /// Returns the next batch of released rows.
    pub(super) fn pop(&mut self) -> Result<Option<RecordBatch>, ArrowError> {
        loop {
            match self.released.pop_front() {
                None => return Ok(None),
                Some(Released::Batch(rows)) => return Ok(Some(rows)),
                Some(Released::Merge { sources, keys, taken, batch_rows }) if taken < keys.len() => {
                    let end = keys.len().min(taken + batch_rows);
                    let rows = gather(&sources, &keys[taken..end])?;
                    self.released.push_front(Released::Merge { sources, keys, taken: end, batch_rows });
                    return Ok(Some(rows));
                }
                Some(Released::Merge { .. }) => {}
            }
        }
    }

    /// Removes the rows that have not been released.
    pub(super) fn drain(&mut self) -> Vec<RecordBatch> {
        self.held_bytes = 0;
        self.held.drain(..).map(|batch| batch.rows).collect()
    }
}

fn is_ascending(values: &[i64]) -> bool {
    // Without an early exit, the loop is vectorized.
    values.iter().zip(&values[1..]).fold(true, |is_sorted, (left, right)| is_sorted & (left <= right))
}

fn gather(sources: &[RecordBatch], keys: &[SortKey]) -> Result<RecordBatch, ArrowError> {
    // The kernel's cost also grows with the number of sources, and nearly ordered rows come from few.
    let first = keys.iter().map(|key| key.batch).min().unwrap_or(0);
    let last = keys.iter().map(|key| key.batch).max().unwrap_or(0);
    let positions: Vec<_> = keys.iter().map(|key| ((key.batch - first) as usize, key.row as usize)).collect();
    interleave_record_batch(&sources[first as usize..=last as usize].iter().collect::<Vec<_>>(), &positions)
}
