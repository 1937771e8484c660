//! Reads the columnar input formats for bulk loading: Parquet and Arrow IPC.

use std::collections::VecDeque;
use std::io::{BufReader, Read as _};
use std::sync::atomic::Ordering;

use arrow::array::{ArrayData, RecordBatch};
use arrow::datatypes::{DataType, Schema};
use arrow::error::ArrowError;
use arrow::ipc::reader::{FileReader, StreamReader};
use bytes::Bytes;
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use parquet::basic::ConvertedType;
use parquet::errors::Result as ParquetResult;
use parquet::file::reader::{ChunkReader, Length};

use super::error::InputFileError;
use super::ipc::{Pieces, whole_messages};
use super::legacy_types;
use super::source::{CHUNK_BYTES, CHUNK_ROWS, ChunkError, ChunkResult, CountingFile, FormatReader};
use super::validate::BatchValidator;
use crate::codec::integrity::footer;
use crate::codec::merge::batch_bytes;
use crate::codec::reader::{plan, source};

/// Rows per batch when the footer does not give the decoded size of a dictionary-encoded string column.
const UNKNOWN_SIZE_BATCH_ROWS: u64 = 1024;

/// Maximum row count of an input batch. Null-typed columns take no bytes, so the file size does not bound the count.
const MAX_BATCH_ROWS: usize = u32::MAX as usize;

type OpenResult = Result<Box<dyn FormatReader>, InputFileError>;

/// Opens a Parquet input file; also returns the row count from its footer.
pub(super) fn open_parquet(
    file: CountingFile,
    validator: impl FnOnce(&[String]) -> Result<BatchValidator, InputFileError>,
) -> Result<(Box<dyn FormatReader>, u64), InputFileError> {
    let pages = CountingParquetSource {
        source: source::ParquetSource::from_file(file.file).map_err(InputFileError::unreadable)?,
        bytes_read: file.bytes_read,
    };
    let metadata = footer::read(&pages.source).map_err(InputFileError::Unreadable)?;
    let validator = validator(&column_names(metadata.schema()))?;
    metadata.metadata().row_groups().iter().try_for_each(|group| legacy_types::check(&pages.source, group))?;
    let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(pages, metadata);
    let groups = builder.metadata().row_groups();
    let rows = groups.iter().map(|group| u64::try_from(group.num_rows()).unwrap_or(0)).sum::<u64>();
    let row_bytes_per_group =
        groups.iter().map(|group| plan::decoded_bytes(group) / u64::try_from(group.num_rows()).unwrap_or(0).max(1));
    // A dictionary stores a repeated string once, and some writers omit the total decoded size.
    let max_rows = if groups.iter().any(plan::has_unsized_dictionary_strings) {
        UNKNOWN_SIZE_BATCH_ROWS
    } else {
        CHUNK_ROWS as u64
    };
    let batch_rows = (CHUNK_BYTES / row_bytes_per_group.max().unwrap_or(1).max(1)).clamp(1, max_rows);
    // parquet 58 decodes JSON-typed columns as strings without validating UTF-8.
    let has_json = builder.parquet_schema().columns().iter().any(|leaf| leaf.converted_type() == ConvertedType::JSON);
    let reader = builder.with_batch_size(batch_rows as usize).build().map_err(InputFileError::unreadable)?;
    let batches = reader.map(move |batch| -> Result<RecordBatch, ArrowError> {
        let batch = batch?;
        if has_json {
            batch.columns().iter().try_for_each(|column| validate_utf8(&column.to_data()))?;
        }
        Ok(batch)
    });
    Ok((Box::new(RecordBatchChunker::new(batches, validator)), rows))
}

/// Validates that all strings in the array, at any depth, are UTF-8.
fn validate_utf8(array: &ArrayData) -> Result<(), ArrowError> {
    match array.data_type() {
        DataType::Utf8 => array.validate_values(),
        _ => array.child_data().iter().try_for_each(validate_utf8),
    }
}

/// Opens an Arrow IPC file if `is_file`, otherwise an Arrow IPC stream.
pub(super) fn open_arrow(
    file: CountingFile,
    is_file: bool,
    validator: impl FnOnce(&[String]) -> Result<BatchValidator, InputFileError>,
) -> OpenResult {
    if let Some(split_batch) = Pieces::open(&file, is_file).map_err(InputFileError::Unreadable)? {
        let validator = validator(&column_names(split_batch.schema()))?;
        return Ok(Box::new(RecordBatchChunker::new(split_batch, validator)));
    }
    if is_file {
        let reader = FileReader::try_new(BufReader::new(file), None)
            .map_err(|error| InputFileError::Unreadable(reason(&error)))?;
        let validator = validator(&column_names(&reader.schema()))?;
        return Ok(Box::new(RecordBatchChunker::new(reader, validator)));
    }
    let (length, wrong) = whole_messages(&file.file).map_err(InputFileError::Unreadable)?;
    let reader = StreamReader::try_new(BufReader::new(file.take(length)), None).map_err(InputFileError::unreadable)?;
    let validator = validator(&column_names(&reader.schema()))?;
    let batches = reader.chain(wrong.map(|why| Err(ArrowError::IpcError(why))));
    Ok(Box::new(RecordBatchChunker::new(batches, validator)))
}

fn column_names(schema: &Schema) -> Vec<String> {
    schema.fields().iter().map(|field| field.name().clone()).collect()
}

/// Splits a reader's record batches into validated chunks of bounded size.
struct RecordBatchChunker<R> {
    batches: R,
    validator: BatchValidator,
    pending: VecDeque<RecordBatch>,
}

impl<R> RecordBatchChunker<R> {
    fn new(batches: R, validator: BatchValidator) -> Self {
        Self { batches, validator, pending: VecDeque::new() }
    }
}

impl<R: Iterator<Item = Result<RecordBatch, ArrowError>> + Send> FormatReader for RecordBatchChunker<R> {
    fn next_chunk(&mut self) -> ChunkResult {
        while self.pending.is_empty() {
            let Some(batch) = self.batches.next() else { return Ok(None) };
            let batch = batch.map_err(|error| ChunkError::Unreadable(reason(&error)))?;
            if batch.num_rows() > MAX_BATCH_ROWS {
                return Err(ChunkError::Unreadable(format!("it has a batch of over {MAX_BATCH_ROWS} rows")));
            }
            self.pending = split_batch(&batch);
        }
        let Some(slice) = self.pending.pop_front() else { return Ok(None) };
        Ok(Some((self.validator.columns(&slice)?, slice.num_rows())))
    }
}

fn reason(error: &ArrowError) -> String {
    let text = error.to_string();
    if text.contains("decompression requires") {
        return "its batches are compressed and have dictionaries, views, lists of a fixed size or columns of the type null; \
                write it uncompressed, or as parquet"
            .to_owned();
    }
    text
}

fn split_batch(batch: &RecordBatch) -> VecDeque<RecordBatch> {
    let rows = batch.num_rows();
    let row_bytes = (batch_bytes(batch) / rows.max(1) as u64).max(1);
    let step = (CHUNK_BYTES / row_bytes).clamp(1, CHUNK_ROWS as u64) as usize;
    (0..rows).step_by(step).map(|start| batch.slice(start, step.min(rows - start))).collect()
}

/// Parquet byte source that counts the page bytes read, for progress reporting.
#[derive(Debug)]
struct CountingParquetSource {
    source: source::ParquetSource,
    bytes_read: std::sync::Arc<std::sync::atomic::AtomicU64>,
}

impl Length for CountingParquetSource {
    fn len(&self) -> u64 {
        self.source.length()
    }
}

impl ChunkReader for CountingParquetSource {
    type T = source::SequentialReader;

    fn get_read(&self, start: u64) -> ParquetResult<source::SequentialReader> {
        self.source.get_read(start)
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        self.bytes_read.fetch_add(length as u64, Ordering::Relaxed);
        self.source.get_bytes(start, length)
    }
}
