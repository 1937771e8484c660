//! Rejects values of the legacy Parquet types INT96 and INTERVAL that the Arrow reader would silently alter.

use std::sync::Arc;

use parquet::basic::{ConvertedType, Type};
use parquet::column::reader::{get_column_reader, get_typed_column_reader};
use parquet::data_type::{DataType, FixedLenByteArray, FixedLenByteArrayType, Int96, Int96Type};
use parquet::errors::Result as ParquetResult;
use parquet::file::metadata::{ColumnChunkMetaData, RowGroupMetaData};
use parquet::file::reader::SerializedPageReader;
use streamcast_columnar::InputFileError;

use crate::codec::reader::source::ParquetSource;

/// Rows decoded per step when scanning a legacy-typed column.
const SCAN_BATCH_ROWS: usize = 1024;

/// Fails if a row group has an INT96 or INTERVAL value that Arrow cannot represent.
pub(super) fn check(source: &ParquetSource, group: &RowGroupMetaData) -> Result<(), InputFileError> {
    let rows = usize::try_from(group.num_rows()).unwrap_or(0);
    for chunk in group.columns() {
        let column = || chunk.column_path().string();
        match (chunk.column_type(), chunk.column_descr().converted_type()) {
            (Type::INT96, _) => {
                let found = any_value::<Int96Type>(source, chunk, rows, overflows_nanos);
                if found.map_err(InputFileError::unreadable)? {
                    return Err(InputFileError::Int96OutOfRange { column: column() });
                }
            }
            (Type::FIXED_LEN_BYTE_ARRAY, ConvertedType::INTERVAL) => {
                let found = any_value::<FixedLenByteArrayType>(source, chunk, rows, is_misread);
                if found.map_err(InputFileError::unreadable)? {
                    return Err(InputFileError::UnsupportedInterval { column: column() });
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Whether an INT96 timestamp overflows `i64` nanoseconds. Allows one second of difference, because the two conversions
/// round in opposite directions before 1970.
fn overflows_nanos(timestamp: &Int96) -> bool {
    (timestamp.to_nanos() / 1_000_000_000).abs_diff(timestamp.to_seconds()) > 1
}

/// Whether Arrow would misread a Parquet INTERVAL (unsigned 32-bit months, days and milliseconds): it drops the months
/// and reads the rest as signed.
fn is_misread(interval: &FixedLenByteArray) -> bool {
    !matches!(interval.data(), [0, 0, 0, 0, _, _, _, 0..=0x7f, _, _, _, 0..=0x7f])
}

fn any_value<T: DataType>(
    source: &ParquetSource,
    chunk: &ColumnChunkMetaData,
    rows: usize,
    predicate: fn(&T::T) -> bool,
) -> ParquetResult<bool> {
    if rows == 0 {
        return Ok(false);
    }
    let pages = SerializedPageReader::new(Arc::new(source.clone()), chunk, rows, None)?;
    let mut reader = get_typed_column_reader::<T>(get_column_reader(chunk.column_descr_ptr(), Box::new(pages)));
    loop {
        let (mut def_levels, mut rep_levels, mut values) = (Vec::<i16>::new(), Vec::<i16>::new(), Vec::<T::T>::new());
        let (_, _, levels) =
            reader.read_records(SCAN_BATCH_ROWS, Some(&mut def_levels), Some(&mut rep_levels), &mut values)?;
        if levels == 0 {
            return Ok(false);
        }
        if values.iter().any(predicate) {
            return Ok(true);
        }
    }
}
