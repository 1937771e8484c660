//! Reads an input file as validated batches, whatever its format.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use streamcast_columnar::{
    BatchValidator, BulkLoadRowBatch, IngestChunkError, IngestFormat, IngestOptions, InputFileError, SourceBatches,
    TableLayout, catch_decode_panic,
};
use streamcast_proto::Schema;

use super::error::IngestError;
use super::input::{InputFile, InputMember, InputMembers, TextInput};
use super::ndjson::NdjsonReader;
use super::row_size::check_row_sizes;
use super::{columnar, csv};

/// Target maximum size of a chunk in bytes; a chunk with a single row may be larger.
pub(super) const CHUNK_BYTES: u64 = 16 << 20;

/// Maximum number of rows that a bulk load reads from its input file at a time.
pub(super) const CHUNK_ROWS: usize = 64 << 10;

/// Runs a decoder that has already read `rows_before` rows of the file `name`, and converts its error or panic.
pub(super) fn read_guarded<T>(
    name: &Path,
    rows_before: u64,
    read: impl FnOnce() -> Result<T, IngestChunkError>,
) -> Result<T, IngestError> {
    let outcome = catch_decode_panic(|| Ok::<_, String>(read())).map_err(IngestChunkError::Unreadable).flatten();
    outcome.map_err(|error| match error.after_rows(rows_before) {
        IngestChunkError::InvalidRow(row, reason) => {
            IngestError::InvalidRow { path: name.to_owned(), row: row + 1, reason }
        }
        IngestChunkError::Unreadable(reason) => {
            IngestError::InvalidFile { path: name.to_owned(), cause: InputFileError::Unreadable(reason) }
        }
    })
}

/// The rows of one decompressed file, before they are converted to a stream's columns.
pub(super) enum SourceRows {
    Batches(SourceBatches),
    /// NDJSON.
    Lines(TextInput),
}

impl SourceRows {
    /// Opens `member` in its format. `schema` is that of the target stream, if there is one.
    pub(super) fn open(
        member: InputMember,
        options: &IngestOptions,
        schema: Option<&Schema>,
    ) -> Result<Self, IngestError> {
        let name = member.name.clone();
        let invalid = |cause| IngestError::InvalidFile { path: name.clone(), cause };
        let io = |action| {
            let path = name.clone();
            move |source| IngestError::Io { action, path, source }
        };
        let is_delimited = options.delimiter.is_some() || options.no_header;
        let format = options.format.or_else(|| member.detect_format()).or(is_delimited.then_some(IngestFormat::Csv));
        let open_columnar = match format.ok_or_else(|| invalid(InputFileError::UnknownFormat))? {
            IngestFormat::Ndjson => return Ok(Self::Lines(member.into_text().map_err(io("read"))?)),
            IngestFormat::Csv => {
                let (is_tsv, text) = (member.extension() == "tsv", member.into_text().map_err(io("read"))?);
                return csv::open(text, is_tsv, options, schema).map(Self::Batches).map_err(invalid);
            }
            IngestFormat::Parquet => columnar::open_parquet,
            IngestFormat::ArrowFile => columnar::open_arrow_file,
            IngestFormat::ArrowStream => columnar::open_arrow_stream,
        };
        let file = member.into_file().map_err(io("buffer"))?;
        let opened = catch_decode_panic(|| Ok::<_, String>(open_columnar(file)));
        opened.map_err(InputFileError::Unreadable).flatten().map(Self::Batches).map_err(invalid)
    }
}

type ReadChunkFn = Box<dyn FnMut() -> Result<Option<BulkLoadRowBatch>, IngestChunkError> + Send>;

/// Reader of one decompressed file.
struct MemberReader {
    name: PathBuf,
    read_chunk: ReadChunkFn,
    rows_read: u64,
}

impl MemberReader {
    fn open(member: InputMember, options: &IngestOptions, layout: &TableLayout) -> Result<Self, IngestError> {
        let name = member.name.clone();
        let read_chunk: ReadChunkFn = match SourceRows::open(member, options, Some(layout.schema()))? {
            SourceRows::Lines(lines) => {
                let mut reader = NdjsonReader::new(lines, options, layout);
                Box::new(move || reader.next_chunk())
            }
            SourceRows::Batches(mut source) => {
                let validator = BatchValidator::new(layout, &source, options)
                    .map_err(|cause| IngestError::InvalidFile { path: name.clone(), cause })?;
                Box::new(move || source.batches.next().map(|batch| validator.validate(&batch?)).transpose())
            }
        };
        Ok(Self { name, read_chunk, rows_read: 0 })
    }
}

/// An open input of a bulk load. Iterates over validated chunks, through all files of a zip archive, and ends after the
/// first error.
pub struct BulkLoadFileReader {
    /// `None` at the end and after an error.
    current: Option<MemberReader>,
    members: InputMembers,
    options: IngestOptions,
    layout: TableLayout,
    bytes_read: Arc<AtomicU64>,
}

impl BulkLoadFileReader {
    /// Opens an input. Each record batch of an Arrow file must fit in memory. The other formats are read incrementally.
    ///
    /// # Errors
    /// If the first file of the input cannot be read, its format is unknown, it lacks a required column or has an extra
    /// one. Column order does not matter.
    pub fn open(input: &InputFile, options: &IngestOptions, layout: &TableLayout) -> Result<Self, IngestError> {
        let bytes_read = Arc::new(AtomicU64::new(0));
        let members = input.members(Arc::clone(&bytes_read))?;
        let mut reader = Self { current: None, members, options: options.clone(), layout: layout.clone(), bytes_read };
        reader.current = reader.open_next_member()?;
        Ok(reader)
    }

    /// Checks the format and the column names of every file of an input, without reading rows.
    ///
    /// # Errors
    /// As for [`BulkLoadFileReader::open`].
    pub fn check_columns(input: &InputFile, options: &IngestOptions, layout: &TableLayout) -> Result<(), IngestError> {
        input.members(Arc::default())?.try_for_each(|member| MemberReader::open(member?, options, layout).map(drop))
    }

    /// Returns a shared counter of the input's bytes read, for progress reports from other threads. Bytes that are read
    /// twice count twice.
    #[must_use]
    pub fn bytes_read(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.bytes_read)
    }

    fn open_next_member(&mut self) -> Result<Option<MemberReader>, IngestError> {
        self.members.next().map(|member| MemberReader::open(member?, &self.options, &self.layout)).transpose()
    }

    fn next_chunk(&mut self) -> Result<Option<BulkLoadRowBatch>, IngestError> {
        while let Some(mut reader) = self.current.take() {
            let read = || {
                let chunk = (reader.read_chunk)()?;
                if let Some((chunk, max_row_bytes)) = chunk.as_ref().zip(self.options.max_row_bytes) {
                    check_row_sizes(chunk, &self.layout, max_row_bytes as usize)?;
                }
                Ok(chunk)
            };
            if let Some(chunk) = read_guarded(&reader.name, reader.rows_read, read)? {
                reader.rows_read += chunk.rows as u64;
                self.current = Some(reader);
                return Ok(Some(chunk));
            }
            // Drop the reader first: the next member of a zip archive waits until this one is closed.
            drop(reader);
            self.current = self.open_next_member()?;
        }
        Ok(None)
    }
}

impl Iterator for BulkLoadFileReader {
    type Item = Result<BulkLoadRowBatch, IngestError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_chunk().transpose()
    }
}

impl std::fmt::Debug for BulkLoadFileReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = self.current.as_ref().map(|reader| &reader.name);
        f.debug_struct("BulkLoadFileReader").field("name", &name).finish_non_exhaustive()
    }
}
