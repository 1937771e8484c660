//! Sorts the rows of a file by the stream's sort columns, or by offset.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::{SortOptions, interleave_record_batch};
use arrow::datatypes::Int64Type;
use arrow::error::ArrowError;
use arrow::row::{RowConverter, Rows, SortField};
use streamcast_sys::throttle;

/// Maximum number of rows sorted or merged between checks of the CPU throttle for background work.
const STEP_ROWS: usize = 4096;

/// Sorts `batches` stably by the columns at `indices`, ascending with nulls last, and passes the rows to `emit` in groups
/// of `group_rows`.
///
/// Small runs are sorted separately and then merged, so that only the sort keys and one group are copied.
pub(crate) fn by_columns<E: From<ArrowError>>(
    batches: &[RecordBatch],
    indices: &[usize],
    group_rows: usize,
    mut emit: impl FnMut(Vec<RecordBatch>) -> Result<(), E>,
) -> Result<(), E> {
    let runs = sorted_runs(batches, indices)?;
    let batches: Vec<&RecordBatch> = batches.iter().collect();
    // Equal keys leave the heap in the order of their runs, which keeps the sort stable.
    let mut heads: BinaryHeap<_> =
        runs.iter().enumerate().map(|(index, run)| Reverse((run.key(0), index, 0))).collect();
    let total_rows: usize = runs.iter().map(|run| run.order.len()).sum();
    let (mut step, mut group, mut rows) = (Vec::new(), Vec::new(), 0);
    while let Some(mut head) = heads.peek_mut() {
        let Reverse((_, index, position)) = *head;
        let run = &runs[index];
        step.push((run.batch, run.first_row + usize::from(run.order[position])));
        if position + 1 < run.order.len() {
            *head = Reverse((run.key(position + 1), index, position + 1));
        } else {
            PeekMut::pop(head);
        }
        rows += 1;
        let ends_group = rows % group_rows == 0 || rows == total_rows;
        if ends_group || step.len() == STEP_ROWS {
            group.push(interleave_record_batch(&batches, &step)?);
            step.clear();
            throttle();
        }
        if ends_group {
            emit(std::mem::take(&mut group))?;
        }
    }
    Ok(())
}

/// The sort order of up to [`STEP_ROWS`] adjacent rows of one batch.
struct SortedRun {
    batch: usize,
    first_row: usize,
    /// Byte-comparable sort keys. Arrow's lexsort is unstable and adds about 90 s of compile time.
    keys: Rows,
    order: Vec<u16>,
}

impl SortedRun {
    fn key(&self, position: usize) -> &[u8] {
        self.keys.row(usize::from(self.order[position])).data()
    }
}

fn sorted_runs(batches: &[RecordBatch], indices: &[usize]) -> Result<Vec<SortedRun>, ArrowError> {
    let Some(first) = batches.first() else { return Ok(Vec::new()) };
    let options = SortOptions { descending: false, nulls_first: false };
    let field = |index: &usize| SortField::new_with_options(first.column(*index).data_type().clone(), options);
    let converter = RowConverter::new(indices.iter().map(field).collect())?;
    let mut runs = Vec::new();
    for (batch, rows) in batches.iter().enumerate() {
        for first_row in (0..rows.num_rows()).step_by(STEP_ROWS) {
            let length = STEP_ROWS.min(rows.num_rows() - first_row);
            let columns: Vec<_> = indices.iter().map(|index| rows.column(*index).slice(first_row, length)).collect();
            let keys = converter.convert_columns(&columns)?;
            let mut order: Vec<u16> = (0..length as u16).collect();
            order.sort_by_key(|row| keys.row(usize::from(*row)));
            runs.push(SortedRun { batch, first_row, keys, order });
            throttle();
        }
    }
    Ok(runs)
}

/// Returns the row indices sorted by the offset column, or `None` if the batch is already in offset order.
pub(crate) fn offset_order(batch: &RecordBatch) -> Option<Vec<u32>> {
    let offsets = batch.column(0).as_primitive_opt::<Int64Type>()?.values();
    if offsets.is_sorted() {
        return None;
    }
    let mut order: Vec<u32> = (0..offsets.len() as u32).collect();
    order.sort_unstable_by_key(|row| offsets[*row as usize]);
    Some(order)
}
