//! Copies row groups with new offsets and timestamps. The column chunks between those two are copied as bytes.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use arrow::array::{AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::{Int64Type, SchemaRef};
use arrow::error::ArrowError;
use parquet::arrow::ProjectionMask;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
use parquet::arrow::arrow_writer::ArrowColumnWriter;
use parquet::column::writer::ColumnCloseResult;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataOptions, ParquetMetaDataReader};
use parquet::file::writer::SerializedRowGroupWriter;

/// Offsets that are decoded at a time.
const BATCH_ROWS: usize = 64 << 10;

/// Reads a file's footer with everything that its copy must keep.
pub(super) fn read_metadata(file: &File) -> Result<ArrowReaderMetadata> {
    let metadata = ParquetMetaDataReader::new()
        .with_page_index_policy(PageIndexPolicy::Optional)
        .with_metadata_options(Some(ParquetMetaDataOptions::new().with_encoding_stats_as_mask(false)))
        .parse_and_finish(file)?;
    ArrowReaderMetadata::try_new(Arc::new(metadata), ArrowReaderOptions::new().with_skip_arrow_metadata(true))
}

/// Yields the new offsets and timestamps of a row group, as batches of `schema`. The offsets are read, because those of a
/// sorted file are in no order.
pub(super) fn system_columns(
    file: &File,
    metadata: &ArrowReaderMetadata,
    group: usize,
    schema: &SchemaRef,
    shift: i64,
    ts_us: i64,
) -> Result<impl Iterator<Item = Result<RecordBatch, ArrowError>>> {
    let reader = ParquetRecordBatchReaderBuilder::new_with_metadata(file.try_clone()?, metadata.clone())
        .with_projection(ProjectionMask::leaves(metadata.parquet_schema(), [0]))
        .with_row_groups(vec![group])
        .with_batch_size(BATCH_ROWS)
        .build()?;
    Ok(reader.map(move |batch| {
        let offsets: Int64Array = batch?.column(0).as_primitive::<Int64Type>().unary(|offset| offset + shift);
        let timestamps = Int64Array::from_value(ts_us, offsets.len());
        RecordBatch::try_new(Arc::clone(schema), vec![Arc::new(offsets), Arc::new(timestamps)])
    }))
}

/// Writes the row group `group` of `file` to `output`, with `system` in place of its first and last column.
pub(super) fn write_group<W: Write + Send>(
    mut output: SerializedRowGroupWriter<'_, W>,
    file: &File,
    metadata: &ParquetMetaData,
    group: usize,
    system: Vec<ArrowColumnWriter>,
) -> Result<()> {
    let [offsets, timestamps] =
        system.try_into().map_err(|_| ParquetError::General("expected two system columns".to_owned()))?;
    let index = metadata.page_index_for_row_group(group);
    let group = metadata.row_group(group);
    offsets.close()?.append_to_row_group(&mut output)?;
    for column in 1..group.num_columns() - 1 {
        let chunk = ColumnCloseResult {
            bytes_written: group.column(column).compressed_size() as u64,
            rows_written: group.num_rows() as u64,
            metadata: group.column(column).clone(),
            bloom_filter: None,
            column_index: index.column_index(column).cloned(),
            offset_index: index.offset_index(column).cloned(),
        };
        output.append_column(file, chunk)?;
    }
    timestamps.close()?.append_to_row_group(&mut output)?;
    output.close().map(drop)
}
