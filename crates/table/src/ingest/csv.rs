//! Splits CSV files into batches of text cells.
//!
//! The csv crate is not used, because it accepts an unterminated quote, skips blank lines and does not distinguish `""`
//! from an empty cell. Each of these would lose rows or values.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringBuilder};
use arrow::datatypes::{DataType, Field, Schema as ArrowSchema, SchemaRef};
use streamcast_columnar::{IngestChunkError, IngestOptions, IngestWarnings, InputFileError, SourceBatches, abbreviate};
use streamcast_proto::{ColumnDataType, Schema};

use super::infer::is_number_or_time;
use super::input::TextInput;
use super::ndjson::{MAX_LINE_BYTES, append_line};
use super::source::CHUNK_BYTES;

/// Number of bytes, and below of records, at which a batch ends.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_RECORDS: usize = 16 << 10;

const _: () = assert!((BATCH_BYTES as u64) < CHUNK_BYTES, "a CSV batch must fit in one chunk");

/// Maximum number of cells in a record. Each column allocates its own buffers.
const MAX_CELLS: usize = 1 << 16;

/// The delimiters that are detected.
const DELIMITERS: [u8; 4] = *b",\t;|";

const BARE_CARRIAGE_RETURN: &str = "has a carriage return outside of quotes";

/// The warning for cells such as `'=1+1`. They are stored unchanged, because the apostrophe may be part of the data.
const ESCAPED_FORMULA: &str = "has text with an apostrophe before =, +, - or @, which is stored with it; if `query` \
    wrote this file, export it with --format csv-raw instead";

/// Opens a CSV file as string columns, in which an unquoted empty cell is null. `schema` is that of the target stream,
/// if there is one.
pub(super) fn open(
    mut input: TextInput,
    is_tsv: bool,
    options: &IngestOptions,
    schema: Option<&Schema>,
) -> Result<SourceBatches, InputFileError> {
    let mut line = Vec::new();
    append_line(&mut input, &mut line).map_err(InputFileError::Unreadable)?;
    if line.trim_ascii().is_empty() && !options.no_header {
        return Err(InputFileError::unreadable("missing CSV header"));
    }
    let delimiter = match options.delimiter {
        Some(delimiter) => delimiter,
        None if is_tsv && line.contains(&b'\t') => b'\t',
        None => detect_delimiter(&line, schema)?,
    };
    let mut records = CsvRecordParser { input, delimiter, line, text: Vec::new(), cells: Vec::new() };
    records.split().map_err(|reason| match reason.as_str() {
        BARE_CARRIAGE_RETURN => InputFileError::CsvLineEndings,
        _ => InputFileError::Unreadable(format!("the first line {reason}")),
    })?;
    let first: Vec<String> = (0..records.cells.len()).map(|index| records.lossy_cell(index)).collect();
    let is_empty = records.line.is_empty();
    let names = match (options.no_header, schema) {
        (true, Some(schema)) if is_empty => schema.columns().iter().map(|column| column.name.clone()).collect(),
        (true, _) => positional_names(&first, schema)?,
        (false, _) if std::str::from_utf8(&records.text).is_err() => {
            return Err(InputFileError::unreadable("the header is not UTF-8"));
        }
        (false, _) if is_header(&first, schema) => first,
        (false, _) => {
            let line = abbreviate(&String::from_utf8_lossy(records.line.trim_ascii()));
            return Err(InputFileError::MissingHeader { line });
        }
    };
    let accepts_blank = |name: &str| {
        let column = schema.and_then(|schema| schema.columns().get(schema.find(name)?));
        column.is_none_or(|column| column.nullable || column.kind == ColumnDataType::String)
    };
    let blank_line_is_row = matches!(&names[..], [only] if accepts_blank(only));
    let fields: Vec<_> = names.iter().map(|name| Field::new(name, DataType::Utf8, true)).collect();
    let schema = Arc::new(ArrowSchema::new(fields));
    let mut reader = CsvReader {
        records,
        schema: Arc::clone(&schema),
        blank_line_is_row,
        warnings: options.warnings.clone(),
        has_record: options.no_header && !is_empty,
    };
    let batches = Box::new(std::iter::from_fn(move || reader.next_batch().transpose()));
    Ok(SourceBatches { schema, batches, is_csv: true })
}

/// Picks the delimiter that yields the most column names of `schema`, or else the only one outside of quotes.
fn detect_delimiter(line: &[u8], schema: Option<&Schema>) -> Result<u8, InputFileError> {
    let line = String::from_utf8_lossy(line);
    let known_names = |delimiter: u8| {
        let names = line.trim_end_matches(['\r', '\n']).split(char::from(delimiter));
        names.filter(|name| schema.is_some_and(|schema| schema.find(name.trim_matches('"')).is_some())).count()
    };
    let most = DELIMITERS.into_iter().map(known_names).max().unwrap_or(0);
    let is_unquoted = |delimiter: u8| line.split('"').step_by(2).any(|part| part.as_bytes().contains(&delimiter));
    let best = DELIMITERS.into_iter().filter(|delimiter| known_names(*delimiter) == most);
    match best.clone().filter(|delimiter| is_unquoted(*delimiter)).collect::<Vec<_>>()[..] {
        [] => Ok(best.into_iter().next().unwrap_or(b',')),
        [only] => Ok(only),
        [first, second, ..] => Err(InputFileError::AmbiguousDelimiter(first.into(), second.into())),
    }
}

/// Whether the cells of the first line are column names rather than data.
fn is_header(cells: &[String], schema: Option<&Schema>) -> bool {
    match schema {
        Some(schema) => schema.is_any_object() || cells.iter().any(|cell| schema.find(cell).is_some()),
        // pandas numbers unnamed columns, after an empty cell for its index.
        None => cells.first().is_some_and(String::is_empty) || !cells.iter().any(|cell| is_number_or_time(cell)),
    }
}

/// Names the columns of a file without a header: as in `schema`, and `column_N` beyond it.
fn positional_names(first: &[String], schema: Option<&Schema>) -> Result<Vec<String>, InputFileError> {
    if schema.is_some_and(|schema| first.iter().all(|cell| schema.find(cell).is_some())) {
        return Err(InputFileError::ColumnMismatch("the first line is a header, but --no-header is set".to_owned()));
    }
    let declared = |index: usize| schema?.columns().get(index).map(|column| column.name.clone());
    Ok((0..first.len()).map(|index| declared(index).unwrap_or_else(|| format!("column_{}", index + 1))).collect())
}

struct CsvReader {
    records: CsvRecordParser,
    schema: SchemaRef,
    /// True if the only column is nullable or a string, since most writers emit its empty cell as a blank line.
    blank_line_is_row: bool,
    /// Whether `records` holds a record that is not in a batch yet.
    has_record: bool,
    warnings: IngestWarnings,
}

impl CsvReader {
    fn next_batch(&mut self) -> Result<Option<RecordBatch>, IngestChunkError> {
        let fields = self.schema.fields();
        let mut columns: Vec<_> = fields.iter().map(|_| StringBuilder::with_capacity(0, 0)).collect();
        let (mut rows, mut bytes) = (0, 0);
        while bytes < BATCH_BYTES && rows < BATCH_RECORDS {
            let records = &mut self.records;
            let invalid = |reason| IngestChunkError::InvalidRow(rows as u64, reason);
            let invalid_cell = |records: &CsvRecordParser, index: usize, reason: &str| {
                let name = fields.get(index).map_or("", |field| field.name());
                invalid(format!("column {name:?} {reason} (value: {})", abbreviate(&records.lossy_cell(index))))
            };
            if !std::mem::take(&mut self.has_record) {
                records.line.clear();
                if !append_line(&mut records.input, &mut records.line).map_err(invalid)? {
                    break;
                }
                if !self.blank_line_is_row && records.line.iter().all(|byte| b" \r\n".contains(byte)) {
                    continue;
                }
                records.split().map_err(|reason| invalid_cell(records, records.cells.len(), &reason))?;
            }
            if records.cells.len() != fields.len() {
                let line = abbreviate(&String::from_utf8_lossy(records.line.trim_ascii()));
                let (found, expected) = (records.cells.len(), fields.len());
                return Err(invalid(format!("the line has {found} cells instead of {expected} (value: {line})")));
            }
            let Ok(text) = simdutf8::basic::from_utf8(&records.text) else {
                let is_invalid =
                    |(cell, _): &(Range<usize>, bool)| str::from_utf8(&records.text[cell.clone()]).is_err();
                return Err(invalid_cell(
                    records,
                    records.cells.iter().position(is_invalid).unwrap_or(0),
                    "is not UTF-8",
                ));
            };
            for ((column, field), (cell, is_quoted)) in columns.iter_mut().zip(fields).zip(&records.cells) {
                if let [b'\'', rest @ ..] = &records.text[cell.clone()]
                    && matches!(rest.trim_ascii_start(), [b'=' | b'+' | b'-' | b'@', ..])
                {
                    self.warnings.add(field.name(), ESCAPED_FORMULA);
                }
                column.append_option(text.get(cell.clone()).filter(|cell| *is_quoted || !cell.is_empty()));
            }
            rows += 1;
            bytes += text.len();
        }
        let columns = columns.iter_mut().map(|column| Arc::new(column.finish()) as ArrayRef).collect();
        let batch = RecordBatch::try_new(Arc::clone(&self.schema), columns).map_err(IngestChunkError::unreadable)?;
        Ok((rows > 0).then_some(batch))
    }
}

/// Splits records into cells (RFC 4180). Only a quote at the start of a cell opens quoting, so `5" nail` is plain text.
struct CsvRecordParser {
    input: TextInput,
    delimiter: u8,
    /// The raw lines of the current record.
    line: Vec<u8>,
    /// The unquoted cells of the current record, each followed by the delimiter.
    text: Vec<u8>,
    /// Position of each cell in `text`, and whether it was quoted.
    cells: Vec<(Range<usize>, bool)>,
}

impl CsvRecordParser {
    /// Splits the record that starts in `line`, reading further lines while a quote is open. After an error, `cells`
    /// ends before the invalid cell.
    fn split(&mut self) -> Result<(), String> {
        self.text.clear();
        self.cells.clear();
        let mut at = 0;
        while self.cells.len() < MAX_CELLS {
            let (start, is_quoted) = (self.text.len(), self.line.get(at) == Some(&b'"'));
            if is_quoted {
                at = self.unquote(at + 1)?;
            } else {
                let rest = &self.line[at..];
                let length = memchr::memchr3(self.delimiter, b'\r', b'\n', rest).unwrap_or(rest.len());
                self.text.extend_from_slice(&rest[..length]);
                at += length;
            }
            let is_last = match self.line[at..] {
                [] | [b'\n'] | [b'\r'] | [b'\r', b'\n'] => true,
                [next, ..] if next == self.delimiter => false,
                [b'\r', ..] => return Err(BARE_CARRIAGE_RETURN.to_owned()),
                _ => return Err("has text after a closing quote".to_owned()),
            };
            self.cells.push((start..self.text.len(), is_quoted));
            self.text.push(self.delimiter);
            if is_last {
                return Ok(());
            }
            at += 1;
        }
        Err(format!("has over {MAX_CELLS} cells"))
    }

    /// Copies a quoted cell whose content starts at `at`. Returns the position after its closing quote.
    fn unquote(&mut self, mut at: usize) -> Result<usize, String> {
        loop {
            let rest = &self.line[at..];
            let length = memchr::memchr(b'"', rest).unwrap_or(rest.len());
            self.text.extend_from_slice(&rest[..length]);
            at += length;
            match self.line[at..] {
                [b'"', b'"', ..] => {
                    self.text.push(b'"');
                    at += 2;
                }
                [_, ..] => return Ok(at + 1),
                [] => {
                    if at > MAX_LINE_BYTES || !append_line(&mut self.input, &mut self.line)? {
                        return Err("has an unterminated quote".to_owned());
                    }
                }
            }
        }
    }

    /// Returns the text of a cell, or of the unfinished one after the last.
    fn lossy_cell(&self, index: usize) -> String {
        let unfinished = self.cells.last().map_or(0, |(cell, _)| cell.end + 1)..self.text.len();
        let cell = self.cells.get(index).map_or(unfinished, |(cell, _)| cell.clone());
        String::from_utf8_lossy(&self.text[cell]).into_owned()
    }
}
