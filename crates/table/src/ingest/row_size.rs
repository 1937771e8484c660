//! Checks loaded rows against the limit on the size of a row frame.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::DataType;
use streamcast_columnar::{BulkLoadRowBatch, IngestChunkError, TableLayout};
use streamcast_proto::check_row_size;

use crate::codec::error::ParquetCodecError;

/// Most bytes of JSON for one byte of a string, as in `\u0000`.
const MAX_ESCAPE_BYTES: usize = 6;

/// Most bytes of JSON for a fixed-size value, or for the punctuation around another one.
const MAX_SCALAR_BYTES: usize = 96;

/// Fails at the first row whose frame could exceed `max_row_bytes`. Encodes the rows only if their values are long.
///
/// # Errors
/// [`IngestChunkError::InvalidRow`] with that row.
pub fn check_row_sizes(
    batch: &BulkLoadRowBatch,
    layout: &TableLayout,
    max_row_bytes: usize,
) -> Result<(), IngestChunkError> {
    let columns = layout.schema().columns().iter().zip(&batch.columns);
    let bounds = columns.map(|(column, array)| json_bound(array).saturating_add(column.key_prefix().len()));
    if check_row_size(bounds.fold(1, usize::saturating_add), max_row_bytes).is_ok() {
        return Ok(());
    }
    let (mut index, mut failure) = (0, None);
    let checked = batch.for_each_json(layout, |row| {
        if let (None, Err(error)) = (&failure, check_row_size(row.len(), max_row_bytes)) {
            failure = Some(IngestChunkError::InvalidRow(index, error.to_string()));
        }
        index += 1;
        Ok::<_, ParquetCodecError>(())
    });
    checked.map_err(IngestChunkError::unreadable)?;
    failure.map_or(Ok(()), Err)
}

/// Returns an upper bound on the JSON size of any one value of `array`.
fn json_bound(array: &ArrayRef) -> usize {
    let longest = |offsets: &OffsetBuffer<i32>| offsets.lengths().max().unwrap_or(0);
    let (count, each) = match array.data_type() {
        DataType::Utf8 => (longest(array.as_string::<i32>().offsets()), MAX_ESCAPE_BYTES),
        DataType::Binary => (longest(array.as_binary::<i32>().offsets()), MAX_ESCAPE_BYTES),
        DataType::FixedSizeBinary(bytes) => (*bytes as usize, MAX_ESCAPE_BYTES),
        DataType::List(_) => (longest(array.as_list::<i32>().offsets()), json_bound(array.as_list::<i32>().values())),
        DataType::Map(..) => {
            let map = array.as_map();
            (longest(map.offsets()), json_bound(map.keys()).saturating_add(json_bound(map.values())))
        }
        DataType::Struct(fields) => {
            let members = fields.iter().zip(array.as_struct().columns());
            let bounds =
                members.map(|(field, it)| json_bound(it).saturating_add(MAX_ESCAPE_BYTES * field.name().len()));
            (1, bounds.fold(0, usize::saturating_add))
        }
        other if other.is_primitive() || *other == DataType::Boolean => (0, 0),
        _ => (1, usize::MAX),
    };
    count.saturating_mul(each).saturating_add(MAX_SCALAR_BYTES)
}
