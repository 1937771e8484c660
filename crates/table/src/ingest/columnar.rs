//! Reads the columnar input formats for bulk loading: Parquet and Arrow IPC.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::{RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef};
use arrow::ipc::reader::StreamReader;
use bytes::Bytes;
use parquet::arrow::ARROW_SCHEMA_META_KEY;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
use parquet::errors::Result as ParquetResult;
use parquet::file::reader::{ChunkReader, Length};
use streamcast_columnar::{
    IngestChunkError, InputFileError, SourceBatches, catch_decode_panic, expanded_bytes, find_field,
};
use streamcast_sys::cgroup_memory_limit;

use super::input::ByteCountingFileReader;
use super::ipc_check::{ArrowIpcSizeValidator, fits_in_memory};
use super::source::{CHUNK_BYTES, CHUNK_ROWS};
use super::{ipc_file, legacy_types};
use crate::codec::integrity::footer;
use crate::codec::layout_metadata::parse_schema_message;
use crate::codec::reader::plan;
use crate::codec::reader::source::{ParquetSource, SequentialReader};

/// Rows per batch when the footer does not give the decoded size of a dictionary-encoded string column.
const UNKNOWN_SIZE_BATCH_ROWS: u64 = 1024;

/// Maximum row count of an input batch. Null-typed columns take no bytes, so the file size does not bound the count.
const MAX_BATCH_ROWS: usize = u32::MAX as usize;

/// Maximum expanded size of one row. The column types of a table have 32-bit offsets.
const MAX_ROW_BYTES: u64 = i32::MAX as u64;

/// Estimated number of copies of a row that are in memory while it is cast, encoded and compressed.
const ROW_COPIES: u64 = 4;

/// Opens a Parquet file.
pub(super) fn open_parquet(file: ByteCountingFileReader) -> Result<SourceBatches, InputFileError> {
    let pages = CountingParquetSource {
        source: ParquetSource::from_file(file.file).map_err(InputFileError::unreadable)?,
        bytes_read: file.bytes_read,
    };
    let metadata = footer::read(&pages.source).map_err(InputFileError::Unreadable)?;
    let metadata = restore_durations(metadata)?;
    let schema = Arc::clone(metadata.schema());
    metadata.metadata().row_groups().iter().try_for_each(|group| legacy_types::check(&pages.source, group))?;
    let builder = ParquetRecordBatchReaderBuilder::new_with_metadata(pages, metadata);
    let groups = builder.metadata().row_groups();
    let rows = groups.iter().map(|group| u64::try_from(group.num_rows()).unwrap_or(0)).sum::<u64>();
    let row_bytes_per_group =
        groups.iter().map(|group| plan::decoded_bytes(group) / u64::try_from(group.num_rows()).unwrap_or(0).max(1));
    // Use small batches if the decoded size of dictionary-encoded strings is unknown: Parquet stores a repeated string
    // once, and some writers omit the total size.
    let max_rows = if groups.iter().any(plan::has_unsized_dictionary_strings) {
        UNKNOWN_SIZE_BATCH_ROWS
    } else {
        CHUNK_ROWS as u64
    };
    let batch_rows = (CHUNK_BYTES / row_bytes_per_group.max().unwrap_or(1).max(1)).clamp(1, max_rows);
    let mut reader = builder.with_batch_size(batch_rows as usize).build().map_err(InputFileError::unreadable)?;
    let mut rows_read = 0;
    let mut next_batch = move || -> Result<Option<RecordBatch>, String> {
        let Some(batch) = reader.next().transpose().map_err(|error| error.to_string())? else {
            // Page headers have no checksum, so compare the decoded row count with the footer's.
            let is_complete = rows_read == rows;
            return if is_complete {
                Ok(None)
            } else {
                Err(format!("the footer declares {rows} rows, but {rows_read} were read"))
            };
        };
        rows_read += batch.num_rows() as u64;
        Ok(Some(batch))
    };
    Ok(split_batches(schema, std::iter::from_fn(move || next_batch().transpose())))
}

/// Reads top-level duration columns as such. Parquet stores them as plain integers, and only the embedded Arrow schema
/// has their unit.
fn restore_durations(metadata: ArrowReaderMetadata) -> Result<ArrowReaderMetadata, InputFileError> {
    let mut entries = metadata.metadata().file_metadata().key_value_metadata().into_iter().flatten();
    let embedded = entries.find(|entry| entry.key == ARROW_SCHEMA_META_KEY).and_then(|entry| {
        let message = data_encoding::BASE64.decode(entry.value.as_ref()?.as_bytes()).ok()?;
        catch_decode_panic(|| parse_schema_message(&message)).ok()
    });
    let restore = |(at, field): (usize, &FieldRef)| {
        let original = embedded.as_ref().and_then(|it| Some(it.field(find_field(it.fields(), field.name(), at)?)));
        match (field.data_type(), original.map(|original| original.data_type())) {
            (DataType::Int64, Some(duration @ DataType::Duration(_))) => {
                Arc::new(field.as_ref().clone().with_data_type(duration.clone()))
            }
            _ => Arc::clone(field),
        }
    };
    let schema = Schema::new(metadata.schema().fields().iter().enumerate().map(restore).collect::<Vec<_>>());
    if schema.fields() == metadata.schema().fields() {
        return Ok(metadata);
    }
    let options = ArrowReaderOptions::new().with_schema(Arc::new(schema));
    ArrowReaderMetadata::try_new(Arc::clone(metadata.metadata()), options).map_err(InputFileError::unreadable)
}

/// Opens an Arrow IPC file. One record batch at a time is held in memory.
pub(super) fn open_arrow_file(file: ByteCountingFileReader) -> Result<SourceBatches, InputFileError> {
    let footer = ArrowIpcSizeValidator::new(&file.file, memory_limit())?.check_file()?;
    let (schema, batches) = ipc_file::read_batches(file, &footer).map_err(InputFileError::unreadable)?;
    Ok(split_batches(schema, batches))
}

/// Opens an Arrow IPC stream. One record batch at a time is held in memory.
pub(super) fn open_arrow_stream(file: ByteCountingFileReader) -> Result<SourceBatches, InputFileError> {
    ArrowIpcSizeValidator::new(&file.file, memory_limit())?.check_stream()?;
    let reader = StreamReader::try_new_buffered(file, None).map_err(InputFileError::unreadable)?;
    Ok(split_batches(reader.schema(), reader))
}

/// Returns the cgroup memory limit of this process in bytes, or `u64::MAX` if there is none.
fn memory_limit() -> u64 {
    cgroup_memory_limit(Path::new("/")).map_or(u64::MAX, |limit| limit.bytes)
}

fn split_batches<E: std::fmt::Display>(
    schema: SchemaRef,
    batches: impl Iterator<Item = Result<RecordBatch, E>> + Send + 'static,
) -> SourceBatches {
    let batches = batches.map(|batch| batch.map_err(IngestChunkError::unreadable));
    let mut chunker = RecordBatchChunker { batches, remainder: None };
    SourceBatches {
        schema,
        batches: Box::new(std::iter::from_fn(move || chunker.next_chunk().transpose())),
        is_csv: false,
        delimiter: None,
    }
}

/// Splits a reader's record batches into chunks of bounded size.
struct RecordBatchChunker<R> {
    batches: R,
    /// Rows of the input file's current record batch that did not fit in the previous chunk.
    remainder: Option<RecordBatch>,
}

impl<R: Iterator<Item = Result<RecordBatch, IngestChunkError>>> RecordBatchChunker<R> {
    fn next_chunk(&mut self) -> Result<Option<RecordBatch>, IngestChunkError> {
        let is_remainder = self.remainder.is_some();
        let batch = match self.remainder.take() {
            Some(remainder) => remainder,
            None => loop {
                let Some(batch) = self.batches.next().transpose()? else { return Ok(None) };
                if batch.num_rows() > MAX_BATCH_ROWS {
                    return Err(IngestChunkError::Unreadable(format!("a batch has over {MAX_BATCH_ROWS} rows")));
                }
                if batch.num_rows() > 0 {
                    break batch;
                }
            },
        };
        let rows = next_chunk_rows(&batch)?;
        if rows == batch.num_rows() && !is_remainder {
            return Ok(Some(batch));
        }
        // Copy instead of slicing. A slice would keep the whole batch in memory while the next one is decoded, and its
        // 64-bit string offsets could be too large to cast to 32 bits.
        let chunk = take_record_batch(&batch, &UInt32Array::from_iter_values(0..rows as u32))
            .map_err(IngestChunkError::unreadable)?;
        if rows < batch.num_rows() {
            self.remainder = Some(batch.slice(rows, batch.num_rows() - rows));
        }
        Ok(Some(chunk))
    }
}

/// Returns how many leading rows of a non-empty batch expand to at most [`CHUNK_BYTES`]. A larger row forms its own
/// chunk if it fits in memory.
fn next_chunk_rows(batch: &RecordBatch) -> Result<usize, IngestChunkError> {
    let mut rows = batch.num_rows().min(CHUNK_ROWS);
    while rows > 0 {
        if expanded_bytes(batch, rows, CHUNK_BYTES).is_some() {
            return Ok(rows);
        }
        rows /= 2;
    }
    match expanded_bytes(batch, 1, MAX_ROW_BYTES) {
        Some(bytes) if fits_in_memory(bytes * ROW_COPIES, memory_limit()) => Ok(1),
        Some(bytes) => {
            Err(IngestChunkError::InvalidRow(0, format!("too large for the available memory ({bytes} bytes)")))
        }
        None => Err(IngestChunkError::InvalidRow(0, format!("too large (over {MAX_ROW_BYTES} bytes)"))),
    }
}

/// Parquet byte source that counts the page bytes read, for progress reporting.
#[derive(Debug)]
struct CountingParquetSource {
    source: ParquetSource,
    bytes_read: Arc<AtomicU64>,
}

impl Length for CountingParquetSource {
    fn len(&self) -> u64 {
        self.source.length()
    }
}

impl ChunkReader for CountingParquetSource {
    type T = SequentialReader;

    fn get_read(&self, start: u64) -> ParquetResult<SequentialReader> {
        self.source.get_read(start)
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        self.bytes_read.fetch_add(length as u64, Ordering::Relaxed);
        self.source.get_bytes(start, length)
    }
}
