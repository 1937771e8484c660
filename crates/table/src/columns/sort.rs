//! Rows of a row group by the columns that a stream is sorted by.

use arrow::array::{AsArray as _, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, concat_batches, take_record_batch};
use arrow::datatypes::{Int64Type, SchemaRef};
use arrow::error::ArrowError;
use arrow::row::{RowConverter, SortField};

/// The rows of `batches` sorted by the columns at `places`, nulls last; equal rows stay in their order.
pub(super) fn by_columns(
    schema: &SchemaRef,
    batches: Vec<RecordBatch>,
    places: &[usize],
) -> Result<RecordBatch, ArrowError> {
    let rows = concat_batches(schema, &batches)?;
    drop(batches);
    let columns: Vec<_> = places.iter().map(|place| rows.column(*place).clone()).collect();
    let options = SortOptions { descending: false, nulls_first: false };
    let fields = columns.iter().map(|column| SortField::new_with_options(column.data_type().clone(), options));
    // Keys that compare as bytes. Arrow's own sort keeps no order of equal rows, and takes a minute and a half to compile.
    let keys = RowConverter::new(fields.collect())?.convert_columns(&columns)?;
    let mut order: Vec<(&[u8], u32)> = keys.iter().map(|key| key.data()).zip(0..).collect();
    order.sort_by_key(|(key, _)| *key);
    take_record_batch(&rows, &UInt32Array::from_iter_values(order.into_iter().map(|(_, row)| row)))
}

/// The rows of a batch in the order of the first column, the offset; `None` if they are in it.
pub(super) fn offset_order(batch: &RecordBatch) -> Option<Vec<u32>> {
    let offsets = batch.column(0).as_primitive_opt::<Int64Type>()?.values();
    if offsets.is_sorted() {
        return None;
    }
    let mut order: Vec<u32> = (0..offsets.len() as u32).collect();
    order.sort_unstable_by_key(|row| offsets[*row as usize]);
    Some(order)
}
