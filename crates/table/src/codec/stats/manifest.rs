//! Reads and writes `manifest.parquet`, the per-log column statistics that let readers prune whole logs
//! (docs/internals/storage-format.md, "Stream metadata").

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, BooleanArray, Date32Array, Decimal128Array, Float32Array, Float64Array, Int32Array,
    Int64Array, RecordBatch, StringArray, StructArray, TimestampMicrosecondArray,
};
use arrow::buffer::NullBuffer;
use arrow::compute::{cast, concat_batches};
use arrow::datatypes::{
    DataType, Date32Type, Decimal128Type, Field, Fields, Float32Type, Float64Type, Int32Type, Int64Type,
    Schema as ArrowSchema, TimeUnit, TimestampMicrosecondType,
};
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use streamcast_columnar::{ColumnarError, UTC_ZONE, catch_decode_panic};

use super::log_stats::{LogColumnStats, LogStatistics, StatisticValue, is_prunable};
use crate::codec::error::ParquetCodecError;
use crate::codec::integrity::footer;
use crate::codec::reader::source::ParquetSource;

/// Columns of `manifest.parquet` that identify the log described by each row. A stream column with one of these names
/// gets no statistics.
const KEY_COLUMNS: [&str; 4] = ["log", "start_offset", "end_offset", "record_count"];

/// Encodes `manifest.parquet` with one row per log, in the given order.
///
/// # Errors
/// [`ColumnarError::InvalidLayout`] if Arrow or Parquet encoding fails.
pub fn write_manifest_parquet(logs: &[LogStatistics]) -> Result<Vec<u8>, ParquetCodecError> {
    let layout_error = |reason: String| ColumnarError::InvalidLayout(reason);
    let batch = to_batch(logs).map_err(|error| layout_error(error.to_string()))?;
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut out = Vec::new();
    let written = ArrowWriter::try_new(&mut out, batch.schema(), Some(properties)).and_then(|mut writer| {
        writer.write(&batch)?;
        writer.close()
    });
    written.map_err(|error| layout_error(error.to_string()))?;
    Ok(out)
}

/// Decodes `manifest.parquet`. `name` identifies the file in errors.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the file is corrupt or lacks the manifest's key columns.
pub fn read_manifest_parquet(name: &str, bytes: Bytes) -> Result<Vec<LogStatistics>, ParquetCodecError> {
    catch_decode_panic(|| {
        let metadata = footer::read(&ParquetSource::from_bytes(name, bytes.clone()))?;
        let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(bytes, metadata);
        let schema = builder.schema().clone();
        let batches = builder.build().map_err(|error| error.to_string())?.collect::<Result<Vec<_>, _>>();
        let batches = batches.map_err(|error| error.to_string())?;
        from_batch(&concat_batches(&schema, &batches).map_err(|error| error.to_string())?)
    })
    .map_err(|reason| ParquetCodecError::file(name, reason))
}

fn to_batch(logs: &[LogStatistics]) -> Result<RecordBatch, arrow::error::ArrowError> {
    let mut fields = vec![
        Field::new(KEY_COLUMNS[0], DataType::Utf8, false),
        Field::new(KEY_COLUMNS[1], DataType::Int64, false),
        Field::new(KEY_COLUMNS[2], DataType::Int64, true),
        Field::new(KEY_COLUMNS[3], DataType::Int64, true),
    ];
    let mut arrays: Vec<ArrayRef> = vec![
        Arc::new(StringArray::from_iter_values(logs.iter().map(|log| &log.log))),
        Arc::new(Int64Array::from_iter_values(logs.iter().map(|log| log.start_offset))),
        Arc::new(Int64Array::from_iter(logs.iter().map(|log| log.end_offset))),
        Arc::new(Int64Array::from_iter(logs.iter().map(|log| log.record_count))),
    ];
    for column in distinct_columns(logs) {
        let found: Vec<Option<&LogColumnStats>> = logs
            .iter()
            .map(|log| log.columns.iter().find(|c| c.name == column.name && c.data_type == column.data_type))
            .collect();
        let array = stats_array(&column.data_type, &found)?;
        fields.push(Field::new(&column.name, array.data_type().clone(), true));
        arrays.push(Arc::new(array));
    }
    RecordBatch::try_new(Arc::new(ArrowSchema::new(fields)), arrays)
}

/// Returns the prunable columns of all logs, deduplicated by name.
fn distinct_columns(logs: &[LogStatistics]) -> Vec<&LogColumnStats> {
    let mut seen = std::collections::HashSet::from(KEY_COLUMNS);
    let all = logs.iter().flat_map(|log| &log.columns);
    all.filter(|column| is_prunable(&column.data_type) && seen.insert(column.name.as_str())).collect()
}

fn stats_array(
    data_type: &DataType,
    found: &[Option<&LogColumnStats>],
) -> Result<StructArray, arrow::error::ArrowError> {
    let bound = |highest: bool| {
        let ranges = found.iter().map(move |column| column.and_then(|column| column.range));
        scalar_array(data_type, ranges.map(move |min_max| min_max.map(|(min, max)| if highest { max } else { min })))
    };
    let counts = |count: fn(&LogColumnStats) -> i64| -> ArrayRef {
        Arc::new(Int64Array::from_iter(found.iter().map(|column| column.map(count))))
    };
    let mut fields = vec![
        Field::new("min", data_type.clone(), true),
        Field::new("max", data_type.clone(), true),
        Field::new("null_count", DataType::Int64, true),
        Field::new("value_count", DataType::Int64, true),
    ];
    let mut arrays = vec![bound(false), bound(true), counts(|column| column.nulls), counts(|column| column.values)];
    if data_type.is_floating() {
        // Write a `nan_count` statistic of zero for float columns, because validation rejects rows that contain NaN.
        fields.push(Field::new("nan_count", DataType::Int64, true));
        arrays.push(counts(|_| 0));
    }
    let known: Vec<bool> = found.iter().map(Option::is_some).collect();
    StructArray::try_new(Fields::from(fields), arrays, Some(NullBuffer::from(known)))
}

fn scalar_array(data_type: &DataType, values: impl Iterator<Item = Option<StatisticValue>>) -> ArrayRef {
    match data_type {
        DataType::Boolean => Arc::new(BooleanArray::from_iter(values.map(|value| match value {
            Some(StatisticValue::Bool(value)) => Some(value),
            _ => None,
        }))),
        DataType::Int32 => Arc::new(Int32Array::from_iter(values.map(|value| match value {
            Some(StatisticValue::Int32(value)) => Some(value),
            _ => None,
        }))),
        DataType::Date32 => Arc::new(Date32Array::from_iter(values.map(|value| match value {
            Some(StatisticValue::Int32(value)) => Some(value),
            _ => None,
        }))),
        DataType::Float32 => Arc::new(Float32Array::from_iter(values.map(|value| match value {
            Some(StatisticValue::Float32(value)) => Some(value),
            _ => None,
        }))),
        DataType::Float64 => Arc::new(Float64Array::from_iter(values.map(|value| match value {
            Some(StatisticValue::Float64(value)) => Some(value),
            _ => None,
        }))),
        DataType::Timestamp(..) => {
            let micros = values.map(|value| match value {
                Some(StatisticValue::Timestamp(value)) => Some(value),
                _ => None,
            });
            Arc::new(TimestampMicrosecondArray::from_iter(micros).with_data_type(data_type.clone()))
        }
        DataType::Decimal128(..) => {
            let unscaled = values.map(|value| match value {
                Some(StatisticValue::Decimal(value)) => Some(value),
                _ => None,
            });
            Arc::new(Decimal128Array::from_iter(unscaled).with_data_type(data_type.clone()))
        }
        _ => Arc::new(Int64Array::from_iter(values.map(|value| match value {
            Some(StatisticValue::Int64(value)) => Some(value),
            _ => None,
        }))),
    }
}

fn from_batch(batch: &RecordBatch) -> Result<Vec<LogStatistics>, String> {
    let key = |name: &str, data_type: &DataType| {
        let column = batch.column_by_name(name).ok_or_else(|| format!("missing column {name:?}"))?;
        cast(column, data_type).map_err(|error| error.to_string())
    };
    let logs = key(KEY_COLUMNS[0], &DataType::Utf8)?;
    let [starts, ends, counts] = [
        key(KEY_COLUMNS[1], &DataType::Int64)?,
        key(KEY_COLUMNS[2], &DataType::Int64)?,
        key(KEY_COLUMNS[3], &DataType::Int64)?,
    ];
    let int = |array: &ArrayRef, row: usize| array.is_valid(row).then(|| array.as_primitive::<Int64Type>().value(row));
    let schema = batch.schema();
    let columns: Vec<(&Field, &StructArray)> = schema
        .fields()
        .iter()
        .zip(batch.columns())
        .filter_map(|(field, array)| Some((field.as_ref(), array.as_struct_opt()?)))
        .collect();
    (0..batch.num_rows())
        .map(|row| {
            if logs.is_null(row) {
                return Err("a row has no log name".to_owned());
            }
            Ok(LogStatistics {
                log: logs.as_string::<i32>().value(row).to_owned(),
                start_offset: int(&starts, row).ok_or("a row has no start offset")?,
                end_offset: int(&ends, row),
                record_count: int(&counts, row),
                columns: columns
                    .iter()
                    .filter_map(|(field, array)| column_range_at(field.name(), array, row))
                    .collect(),
            })
        })
        .collect()
}

/// Reads the statistics of one column for one log; `None` if they are null or incomplete.
fn column_range_at(name: &str, array: &StructArray, row: usize) -> Option<LogColumnStats> {
    if array.is_null(row) {
        return None;
    }
    let (min, max) = (array.column_by_name("min")?, array.column_by_name("max")?);
    let count = |name: &str| {
        let counts = array.column_by_name(name)?.as_primitive_opt::<Int64Type>()?;
        counts.is_valid(row).then(|| counts.value(row))
    };
    let (nulls, values) = (count("null_count")?, count("value_count")?);
    let min_max = match (scalar_at(min, row), scalar_at(max, row)) {
        (Some(min), Some(max)) => Some((min, max)),
        // Column statistics without a min/max are usable only if the column is all null; otherwise treat them as
        // unknown.
        _ if nulls >= values => None,
        _ => return None,
    };
    let data_type = match min.data_type() {
        // The Parquet reader calls the zone "UTC"; statistics are matched by the layout's type.
        DataType::Timestamp(unit, Some(_)) => DataType::Timestamp(*unit, Some(UTC_ZONE.into())),
        other => other.clone(),
    };
    Some(LogColumnStats { name: name.to_owned(), data_type, range: min_max, nulls, values })
}

fn scalar_at(array: &ArrayRef, row: usize) -> Option<StatisticValue> {
    if array.is_null(row) {
        return None;
    }
    Some(match array.data_type() {
        DataType::Boolean => StatisticValue::Bool(array.as_boolean().value(row)),
        DataType::Int32 => StatisticValue::Int32(array.as_primitive::<Int32Type>().value(row)),
        DataType::Date32 => StatisticValue::Int32(array.as_primitive::<Date32Type>().value(row)),
        DataType::Int64 => StatisticValue::Int64(array.as_primitive::<Int64Type>().value(row)),
        DataType::Float32 => StatisticValue::Float32(array.as_primitive::<Float32Type>().value(row)),
        DataType::Float64 => StatisticValue::Float64(array.as_primitive::<Float64Type>().value(row)),
        DataType::Timestamp(TimeUnit::Microsecond, _) => {
            StatisticValue::Timestamp(array.as_primitive::<TimestampMicrosecondType>().value(row))
        }
        DataType::Decimal128(..) => StatisticValue::Decimal(array.as_primitive::<Decimal128Type>().value(row)),
        _ => return None,
    })
}
