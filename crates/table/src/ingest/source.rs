//! Reads an input file as validated batches, whatever its format.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use arrow::array::{AsArray as _, BooleanArray, RecordBatch};
use arrow::compute::nullif;
use arrow::datatypes::{DataType, Field, Schema as ArrowSchema};
use streamcast_columnar::{
    BatchValidator, BulkLoadRowBatch, IngestChunkError, IngestFormat, IngestOptions, InputFileError, SourceBatches,
    TableLayout, cast_exact, catch_decode_panic,
};
use streamcast_proto::Schema;

use super::column_names::match_columns;
use super::error::IngestError;
use super::input::{InputFile, InputMember, InputMembers, TextInput};
use super::lines::TextError;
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

/// Converts an error in the text of the row with the index `row`.
pub(super) fn text_error(error: TextError, row: u64) -> IngestChunkError {
    match error {
        TextError::Io(error) => IngestChunkError::unreadable(error),
        TextError::Malformed(reason) => IngestChunkError::InvalidRow(row, reason),
    }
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
        let format =
            options.format.or_else(|| member.detect_format(options)).or(is_delimited.then_some(IngestFormat::Csv));
        let open_columnar = match format.ok_or_else(|| invalid(InputFileError::UnknownFormat))? {
            IngestFormat::Ndjson => return Ok(Self::Lines(member.into_text(options))),
            IngestFormat::Csv => {
                let is_tsv = member.extension() == "tsv";
                let source = csv::open(member.into_text(options), is_tsv, options, schema).map_err(invalid)?;
                return Ok(Self::of_batches(source, options, schema));
            }
            IngestFormat::Parquet => columnar::open_parquet,
            IngestFormat::ArrowFile => columnar::open_arrow_file,
            IngestFormat::ArrowStream => columnar::open_arrow_stream,
        };
        let file = member.into_file().map_err(io("buffer"))?;
        let opened = catch_decode_panic(|| Ok::<_, String>(open_columnar(file)));
        let source = opened.map_err(InputFileError::Unreadable).flatten().map_err(invalid)?;
        Ok(Self::of_batches(source, options, schema))
    }

    /// Gives the columns of `source` the stream's spelling of their names, and applies the words for null.
    fn of_batches(mut source: SourceBatches, options: &IngestOptions, schema: Option<&Schema>) -> Self {
        if let Some(schema) = schema {
            let fields = source.schema.fields();
            let names: Vec<_> = fields.iter().map(|field| field.name()).collect();
            let renamed = fields.iter().zip(match_columns(&names, schema)).map(|(field, column)| {
                let name = column.map_or(field.name(), |column| &schema.columns()[column].name);
                Field::clone(field).with_name(name)
            });
            source.schema = Arc::new(ArrowSchema::new(renamed.collect::<Vec<_>>()));
        }
        if !options.null_words.is_empty() {
            let words = options.null_words.clone();
            source.batches = Box::new(
                source.batches.map(move |batch| set_null(&batch?, &words).map_err(IngestChunkError::Unreadable)),
            );
        }
        Self::Batches(source)
    }
}

/// Makes the strings null that equal one of `words`.
fn set_null(batch: &RecordBatch, words: &[String]) -> Result<RecordBatch, String> {
    let is_word = |cell: &str| words.iter().any(|word| word == cell.trim());
    let mut columns = Vec::new();
    for (field, mut array) in batch.schema_ref().fields().iter().zip(batch.columns().iter().cloned()) {
        if array.data_type().is_string() {
            let cells = cast_exact(&array, &DataType::Utf8)?;
            let mask = BooleanArray::from_unary(cells.as_string::<i32>(), is_word);
            array = nullif(&cells, &mask).map_err(|error| error.to_string())?;
        }
        columns.push((field.name(), array));
    }
    RecordBatch::try_from_iter(columns).map_err(|error| error.to_string())
}

type ReadChunkFn = Box<dyn FnMut() -> Result<Option<BulkLoadRowBatch>, IngestChunkError> + Send>;

/// Opens a file again from its start, to learn how it writes numbers and dates.
pub(super) type ReopenFn = Box<dyn Fn() -> Result<SourceRows, IngestChunkError> + Send>;

fn reopener(input: &InputFile, index: usize, options: &IngestOptions, layout: &TableLayout) -> ReopenFn {
    let input = input.clone();
    let options = options.clone();
    let layout = layout.clone();
    Box::new(move || {
        let mut members = input.members(index, &options, Arc::default()).map_err(IngestChunkError::unreadable)?;
        let member =
            members.next().ok_or_else(|| IngestChunkError::unreadable("the file changed while it was read"))?;
        let rows = member.and_then(|member| SourceRows::open(member, &options, Some(layout.schema())));
        rows.map_err(IngestChunkError::unreadable)
    })
}

/// Reader of one decompressed file.
struct MemberReader {
    name: PathBuf,
    read_chunk: ReadChunkFn,
    rows_read: u64,
}

impl MemberReader {
    fn open(
        input: &InputFile,
        member: InputMember,
        options: &IngestOptions,
        layout: &TableLayout,
    ) -> Result<Self, IngestError> {
        let name = member.name.clone();
        let reopen = reopener(input, member.index, options, layout);
        let read_chunk: ReadChunkFn = match SourceRows::open(member, options, Some(layout.schema()))? {
            SourceRows::Lines(lines) => {
                let mut reader = NdjsonReader::new(lines, reopen, options, layout);
                Box::new(move || reader.next_chunk())
            }
            SourceRows::Batches(mut source) => {
                let mut validator = BatchValidator::new(layout, &source, options)
                    .map_err(|cause| IngestError::InvalidFile { path: name.clone(), cause })?;
                let mut has_seen_all = false;
                Box::new(move || {
                    let Some(batch) = source.batches.next().transpose()? else { return Ok(None) };
                    if !has_seen_all && !validator.observe(&batch) {
                        // Read ahead until a row decides. This reader reports any error when it gets that far.
                        if let SourceRows::Batches(ahead) = reopen()? {
                            has_seen_all = !ahead.batches.map_while(Result::ok).any(|batch| validator.observe(&batch));
                        }
                    }
                    validator.validate(&batch).map(Some)
                })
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
    input: InputFile,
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
        let members = input.members(0, options, Arc::clone(&bytes_read))?;
        let mut reader = Self {
            current: None,
            input: input.clone(),
            members,
            options: options.clone(),
            layout: layout.clone(),
            bytes_read,
        };
        reader.current = reader.open_next_member()?;
        Ok(reader)
    }

    /// Checks the format and the column names of every file of an input, without reading rows.
    ///
    /// # Errors
    /// As for [`BulkLoadFileReader::open`].
    pub fn check_columns(input: &InputFile, options: &IngestOptions, layout: &TableLayout) -> Result<(), IngestError> {
        input
            .members(0, options, Arc::default())?
            .try_for_each(|member| MemberReader::open(input, member?, options, layout).map(drop))
    }

    /// Returns a shared counter of the input's bytes read, for progress reports from other threads. Bytes that are read
    /// twice count twice.
    #[must_use]
    pub fn bytes_read(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.bytes_read)
    }

    fn open_next_member(&mut self) -> Result<Option<MemberReader>, IngestError> {
        self.members
            .next()
            .map(|member| MemberReader::open(&self.input, member?, &self.options, &self.layout))
            .transpose()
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
