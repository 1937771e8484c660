//! Opens an input file for bulk loading and detects its format.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::{ArrayRef, AsArray as _};

use super::error::{IngestError, InputFileError};
use super::{columnar, csv, ndjson};
use crate::codec::error::ParquetCodecError;
use crate::codec::json::printer::ColumnJsonPrinter;
use crate::codec::layout::{OFFSET_COLUMN, TIMESTAMP_COLUMN, TableLayout};
use crate::panic_guard::catch_decode_panic;

/// File format of a bulk load's input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IngestFormat {
    /// The bulk load's input is an Apache Parquet file.
    Parquet,
    /// Arrow IPC file format, also known as Feather v2.
    ArrowFile,
    /// The bulk load's input is in the Arrow IPC streaming format.
    ArrowStream,
    /// CSV with a header row. An empty cell is null in a nullable column.
    Csv,
    /// Newline-delimited JSON: one object per line, in the form in which rows are published.
    Ndjson,
}

/// A batch of validated rows from an input file, without offsets and timestamps.
#[derive(Debug, Clone)]
pub struct BulkLoadRowBatch {
    /// One array per declared column, in schema order.
    pub columns: Vec<ArrayRef>,
    /// Number of rows, which is the length of every column array.
    pub rows: usize,
}

impl BulkLoadRowBatch {
    /// Passes each row to `visit` as canonical JSON, without a newline. `layout` is the one the batch was read with.
    ///
    /// # Errors
    /// The first error of `visit`, or [`ParquetCodecError::InvalidLayout`] if the batch has another layout.
    pub fn for_each_json<E: From<ParquetCodecError>>(
        &self,
        layout: &TableLayout,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let columns = layout.schema().columns();
        let printers = columns.iter().zip(&self.columns).map(|(it, array)| ColumnJsonPrinter::for_column(it, array));
        let printers = printers.collect::<Result<Vec<_>, _>>().map_err(ParquetCodecError::InvalidLayout)?;
        let documents = self.columns.first().filter(|_| layout.schema().is_any_object());
        if let Some(documents) = documents.and_then(|array| array.as_string_opt::<i32>()) {
            return (0..self.rows).try_for_each(|row| visit(documents.value(row).as_bytes()));
        }
        let mut line = Vec::new();
        (0..self.rows).try_for_each(|row| {
            line.clear();
            for (column, printer) in columns.iter().zip(&printers) {
                line.extend_from_slice(column.key_prefix());
                printer.push(row, &mut line);
            }
            line.push(b'}');
            visit(&line)
        })
    }
}

/// Target maximum size of a chunk in bytes; a chunk with a single row may be larger.
pub(super) const CHUNK_BYTES: u64 = 16 << 20;

/// Maximum number of rows that a bulk load reads from its input file at a time.
pub(super) const CHUNK_ROWS: usize = 64 << 10;

/// Result of reading the next chunk of a bulk load's input file: its column arrays and row count, or `None` at the end
/// of the file.
pub(super) type ReadIngestChunkResult = Result<Option<(Vec<ArrayRef>, usize)>, IngestChunkError>;

/// An error of a format reader, before the file path and absolute row number are attached.
pub(super) enum IngestChunkError {
    /// Error: the bulk load's input file is corrupt.
    Unreadable(String),
    /// Error: a row of the bulk load's input is invalid. Holds its zero-based index within the rows just read, and the
    /// reason.
    InvalidRow(u64, String),
}

/// Decoder for one input format that yields validated chunks.
pub(super) trait IngestFormatReader: Send {
    fn next_chunk(&mut self) -> ReadIngestChunkResult;
}

/// An open input file of a bulk load. Iterates over validated chunks and ends after the first error.
pub struct BulkLoadFileReader {
    path: PathBuf,
    format: IngestFormat,
    reader: Option<Box<dyn IngestFormatReader>>,
    next_row: u64,
    rows_total: Option<u64>,
    bytes_total: u64,
    bytes_read: Arc<AtomicU64>,
}

impl BulkLoadFileReader {
    /// Opens an input file. If `format` is `None`, detects it from the first bytes or the file extension.
    ///
    /// Each record batch of an Arrow file must fit in memory. The other formats are read incrementally.
    ///
    /// # Errors
    /// If the file cannot be read, its format is unknown, or its columns differ from the layout's declared columns.
    /// Column order does not matter.
    pub fn open(path: &Path, format: Option<IngestFormat>, layout: &TableLayout) -> Result<Self, IngestError> {
        let io = |action| move |source| IngestError::Io { action, path: path.to_owned(), source };
        let invalid = |cause| IngestError::InvalidFile { path: path.to_owned(), cause };
        let metadata = std::fs::metadata(path).map_err(io("open"))?;
        if metadata.file_type().is_fifo() {
            return Err(invalid(InputFileError::Pipe));
        }
        let mut file = File::open(path).map_err(io("open"))?;
        let bytes_total = metadata.len();
        let mut start = [0; 8];
        let length = read_prefix(&mut file, &mut start).map_err(io("read"))?;
        file.rewind().map_err(io("read"))?;
        let Some(format) = format.or_else(|| detect_format(path, &start[..length])) else {
            return Err(invalid(InputFileError::UnknownFormat));
        };
        let bytes_read = Arc::new(AtomicU64::new(0));
        let counted = ByteCountingFileReader { file, bytes_read: Arc::clone(&bytes_read) };
        let mut rows_total = None;
        let opened = catch_decode_panic(|| {
            Ok::<_, String>(match format {
                IngestFormat::Parquet => columnar::open_parquet(counted, layout).map(|(reader, rows)| {
                    rows_total = Some(rows);
                    reader
                }),
                IngestFormat::ArrowFile => columnar::open_arrow_file(counted, layout),
                IngestFormat::ArrowStream => columnar::open_arrow_stream(counted, layout),
                IngestFormat::Csv => csv::open(counted, layout),
                IngestFormat::Ndjson => Ok(ndjson::open(counted, layout)),
            })
        });
        let reader = opened.map_err(InputFileError::Unreadable).flatten().map_err(invalid)?;
        Ok(Self {
            path: path.to_owned(),
            format,
            reader: Some(reader),
            next_row: 0,
            rows_total,
            bytes_total,
            bytes_read,
        })
    }

    /// Returns the input file's format, as specified by the caller or detected from the file.
    #[cfg(test)]
    pub(crate) fn format(&self) -> IngestFormat {
        self.format
    }

    /// Returns the size of the input file in bytes.
    #[must_use]
    pub fn bytes_total(&self) -> u64 {
        self.bytes_total
    }

    /// Returns a shared counter of bytes read, for progress reports from other threads. Bytes that are read twice count
    /// twice.
    #[must_use]
    pub fn bytes_read(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.bytes_read)
    }
}

impl Iterator for BulkLoadFileReader {
    type Item = Result<BulkLoadRowBatch, IngestError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // Move the file reader out of `self` while it runs, so that iteration ends after an error or a panic.
            let mut reader = self.reader.take()?;
            let mut invalid_row = None;
            let read = catch_decode_panic(|| {
                reader.next_chunk().map_err(|error| match error {
                    IngestChunkError::Unreadable(reason) => reason,
                    IngestChunkError::InvalidRow(row, reason) => {
                        invalid_row = Some((row, reason));
                        String::new()
                    }
                })
            });
            let path = self.path.clone();
            if let Some((row, reason)) = invalid_row {
                return Some(Err(IngestError::InvalidRow { path, row: self.next_row + row + 1, reason }));
            }
            let (columns, rows) = match read {
                Err(reason) => {
                    return Some(Err(IngestError::InvalidFile { path, cause: InputFileError::Unreadable(reason) }));
                }
                Ok(Some(found)) => found,
                Ok(None) => {
                    // Page headers have no checksum, so compare the decoded row count with the footer's.
                    let total = self.rows_total.filter(|total| *total != self.next_row)?;
                    let reason = format!("the footer declares {total} rows, but {} were read", self.next_row);
                    return Some(Err(IngestError::InvalidFile { path, cause: InputFileError::Unreadable(reason) }));
                }
            };
            self.reader = Some(reader);
            if rows > 0 {
                self.next_row += rows as u64;
                return Some(Ok(BulkLoadRowBatch { columns, rows }));
            }
        }
    }
}

impl std::fmt::Debug for BulkLoadFileReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BulkLoadFileReader")
            .field("path", &self.path)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

/// Checks that an input file's column `names` are exactly the columns of the stream's schema, in any order.
pub(super) fn check_column_names(layout: &TableLayout, names: &[String]) -> Result<(), InputFileError> {
    let mismatch = |reason: String| Err(InputFileError::ColumnMismatch(reason));
    let mut seen = std::collections::HashSet::new();
    for name in names {
        if [OFFSET_COLUMN, TIMESTAMP_COLUMN].contains(&name.as_str()) {
            return mismatch(format!("column {name:?} is reserved"));
        }
        if layout.column_index(name).is_none() {
            return if layout.schema().is_any_object() {
                Err(InputFileError::SchemalessStream { column: name.clone() })
            } else if name.is_empty() || name.starts_with("__index_level_") {
                Err(InputFileError::PandasIndex { column: name.clone() })
            } else {
                mismatch(format!("the stream has no column {name:?}"))
            };
        }
        if !seen.insert(name.as_str()) {
            return mismatch(format!("duplicate column {name:?}"));
        }
    }
    match layout.schema().columns().iter().find(|column| !seen.contains(column.name.as_str())) {
        Some(missing) => mismatch(format!("column {:?} is missing", missing.name)),
        None => Ok(()),
    }
}

fn read_prefix(file: &mut File, start: &mut [u8]) -> std::io::Result<usize> {
    let mut length = 0;
    while length < start.len() {
        match file.read(&mut start[length..])? {
            0 => break,
            count => length += count,
        }
    }
    Ok(length)
}

/// The UTF-8 byte order mark, which some programs write at the start of text files.
pub(super) const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

fn detect_format(path: &Path, start: &[u8]) -> Option<IngestFormat> {
    if start.starts_with(b"PAR1") {
        return Some(IngestFormat::Parquet);
    }
    if start.starts_with(b"ARROW1") {
        return Some(IngestFormat::ArrowFile);
    }
    if start.starts_with(&[0xff; 4]) {
        return Some(IngestFormat::ArrowStream);
    }
    match path.extension().and_then(std::ffi::OsStr::to_str).map(str::to_ascii_lowercase).as_deref() {
        Some("csv") => Some(IngestFormat::Csv),
        Some("ndjson" | "jsonl" | "json") => Some(IngestFormat::Ndjson),
        _ => start
            .strip_prefix(UTF8_BOM)
            .unwrap_or(start)
            .trim_ascii_start()
            .starts_with(b"{")
            .then_some(IngestFormat::Ndjson),
    }
}

/// File wrapper that counts the bytes read, for progress reporting.
#[derive(Debug)]
pub(super) struct ByteCountingFileReader {
    pub file: File,
    pub bytes_read: Arc<AtomicU64>,
}

impl std::io::Read for ByteCountingFileReader {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        let count = self.file.read(out)?;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl std::io::Seek for ByteCountingFileReader {
    fn seek(&mut self, to: std::io::SeekFrom) -> std::io::Result<u64> {
        self.file.seek(to)
    }
}
