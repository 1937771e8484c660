//! Sorts the rows of a row group by the stream's sort columns or by offset.

use arrow::array::{AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, concat_batches, take_record_batch};
use arrow::datatypes::{Int64Type, SchemaRef};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};

/// Concatenates `batches` and sorts them stably by the columns at `indices`, ascending, nulls last.
pub(crate) fn by_columns(
    schema: &SchemaRef,
    batches: Vec<RecordBatch>,
    indices: &[usize],
) -> Result<RecordBatch, ArrowError> {
    let rows = concat_batches(schema, &batches)?;
    drop(batches);
    let columns: Vec<_> = indices.iter().map(|index| rows.column(*index).clone()).collect();
    let options = SortOptions { descending: false, nulls_first: false };
    let fields = columns.iter().map(|column| SortField::new_with_options(column.data_type().clone(), options));
    // Sort by byte-comparable row keys. Arrow's lexsort is unstable and adds about 90 s of compile time.
    let keys = RowConverter::new(fields.collect())?.convert_columns(&columns)?;
    let mut order: Vec<(&[u8], u32)> = keys.iter().map(|key| key.data()).zip(0..).collect();
    order.sort_by_key(|(key, _)| *key);
    take_record_batch(&rows, &UInt32Array::from_iter_values(order.into_iter().map(|(_, row)| row)))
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
