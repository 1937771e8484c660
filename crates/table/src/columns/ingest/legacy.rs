//! Two old types of Parquet have values that its reader makes others of, without a word. Afterwards nothing tells them apart.

use std::sync::Arc;

use parquet::basic::{ConvertedType, Type};
use parquet::column::reader::{get_column_reader, get_typed_column_reader};
use parquet::data_type::{DataType, FixedLenByteArray, FixedLenByteArrayType, Int96, Int96Type};
use parquet::errors::Result as ParquetResult;
use parquet::file::metadata::{ColumnChunkMetaData, RowGroupMetaData};
use parquet::file::reader::SerializedPageReader;

use super::super::source::Source;
use super::source::OpenError;

/// Rows that are looked at at a time.
const STEP_ROWS: usize = 1024;

const WRAPS: &str = "has a moment of the type INT96 before 1677-09-22 or after 2262-04-11, which nanoseconds cannot count; \
                     write it in microseconds (Spark: spark.sql.parquet.outputTimestampType=TIMESTAMP_MICROS)";
const IS_MISREAD: &str = "has an interval with months, or with over 596 hours beside its days, which cannot be read; \
                          write it as a text or a number";

/// Refuses a row group with such a value.
pub(super) fn check(source: &Source, group: &RowGroupMetaData) -> Result<(), OpenError> {
    let rows = usize::try_from(group.num_rows()).unwrap_or(0);
    for chunk in group.columns() {
        let (found, why) = match (chunk.column_type(), chunk.column_descr().converted_type()) {
            (Type::INT96, _) => (any::<Int96Type>(source, chunk, rows, wraps), WRAPS),
            (Type::FIXED_LEN_BYTE_ARRAY, ConvertedType::INTERVAL) => {
                (any::<FixedLenByteArrayType>(source, chunk, rows, is_misread), IS_MISREAD)
            }
            _ => continue,
        };
        if found.map_err(OpenError::damaged)? {
            return Err(OpenError::Damaged(format!("the column {:?} {why}", chunk.column_path().string())));
        }
    }
    Ok(())
}

/// Before 1970 the two are rounded in different directions.
fn wraps(moment: &Int96) -> bool {
    (moment.to_nanos() / 1_000_000_000).abs_diff(moment.to_seconds()) > 1
}

/// An interval is months, days and milliseconds, in four bytes each. The months are dropped, and the others get a sign that they do not have.
fn is_misread(interval: &FixedLenByteArray) -> bool {
    !matches!(interval.data(), [0, 0, 0, 0, _, _, _, 0..=0x7f, _, _, _, 0..=0x7f])
}

fn any<T: DataType>(
    source: &Source,
    chunk: &ColumnChunkMetaData,
    rows: usize,
    is_changed: fn(&T::T) -> bool,
) -> ParquetResult<bool> {
    if rows == 0 {
        return Ok(false);
    }
    let pages = SerializedPageReader::new(Arc::new(source.clone()), chunk, rows, None)?;
    let mut reader = get_typed_column_reader::<T>(get_column_reader(chunk.column_descr_ptr(), Box::new(pages)));
    loop {
        let (mut defined, mut repeated, mut values) = (Vec::<i16>::new(), Vec::<i16>::new(), Vec::<T::T>::new());
        let (_, _, levels) = reader.read_records(STEP_ROWS, Some(&mut defined), Some(&mut repeated), &mut values)?;
        if levels == 0 {
            return Ok(false);
        }
        if values.iter().any(is_changed) {
            return Ok(true);
        }
    }
}
