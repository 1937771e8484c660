//! Reads the rows of a CSV file as batches of text cells, without the titles, totals and notes around them.

use std::io::{Chain, Cursor, Read as _};
use std::sync::Arc;

use arrow::array::{ArrayRef, BinaryArray, BinaryBuilder, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Schema as ArrowSchema, SchemaRef};
use streamcast_columnar::{
    IngestChunkError, IngestOptions, IngestWarnings, InputFileError, NumberCell, SourceBatches, abbreviate,
};
use streamcast_proto::{ColumnDataType, Schema};

use super::column_names::match_columns;
use super::csv_header::{CsvHeader, find_header};
use super::csv_record::{CsvCell, CsvRecord, CsvRecordParser};
use super::input::TextInput;
use super::lines::{TextError, append_line};
use super::source::{CHUNK_BYTES, text_error};

/// Number of bytes, and below of records, at which a batch ends.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_RECORDS: usize = 16 << 10;

const _: () = assert!((BATCH_BYTES as u64) < CHUNK_BYTES, "a CSV batch must fit in one chunk");

/// Number of bytes, and below of lines, after which the search for the header ends.
const HEAD_BYTES: usize = 256 << 10;
const HEAD_LINES: usize = 100;

/// Labels of a row of totals, in any case.
const TOTAL_LABELS: [&str; 8] =
    ["total", "totals", "total:", "grand total", "transactions total", "sum", "summe", "gesamt"];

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
    let mut options = options.clone();
    let (head, lines_before) = read_head(&mut input, &mut options).map_err(|error| match error {
        TextError::Io(error) => InputFileError::unreadable(error),
        TextError::Malformed(reason) => InputFileError::Unreadable(reason),
    })?;
    let header = find_header(&head, lines_before, is_tsv, &options, schema)?;
    if header.title_lines > 0 {
        let line = header.last_line;
        options.warnings.add_line(format!("the text above the header in line {line} was skipped (see --header-line)"));
    }
    let mut records = CsvRecordParser::new(Cursor::new(head).chain(input), header.delimiter, options.escape);
    records.lines_read = lines_before;
    records.skipped_lines = options.skip_lines;
    records.skipped_lines.push(0..=header.last_line);
    let accepts_blank = |schema: &Schema| {
        let column = match_columns(&header.names, schema)[0].map(|index| &schema.columns()[index]);
        column.is_none_or(|column| column.nullable || column.kind == ColumnDataType::String)
    };
    let blank_line_is_row = header.names.len() == 1 && schema.is_none_or(accepts_blank);
    let delimiter = (header.names.len() > 1).then_some(header.delimiter);
    let fields: Vec<_> = header.names.iter().map(|name| Field::new(name, DataType::Utf8, true)).collect();
    let schema = Arc::new(ArrowSchema::new(fields));
    let mut reader = CsvReader {
        records,
        finds_footer: options.header_line.is_none() && header.names.len() > 1,
        header,
        schema: Arc::clone(&schema),
        blank_line_is_row,
        warnings: options.warnings,
        last_batch: None,
    };
    let batches = Box::new(std::iter::from_fn(move || reader.next_batch().transpose()));
    Ok(SourceBatches { schema, batches, is_csv: true, delimiter })
}

/// Returns the lines in which the header is sought, and the number of lines before them. Applies Excel's first line
/// `sep=;` to `options`.
fn read_head(input: &mut TextInput, options: &mut IngestOptions) -> Result<(Vec<u8>, u64), TextError> {
    let mut head = Vec::new();
    let mut lines_before = 0;
    while append_line(input, &mut head)? {
        if let (0, Some([delimiter, b'\r' | b'\n', ..])) = (lines_before, head.strip_prefix(b"sep="))
            && !b"\"\r\n".contains(delimiter)
        {
            options.delimiter.get_or_insert(*delimiter);
        } else if options.header_line.is_none_or(|line| lines_before + 1 >= line) {
            break;
        }
        head.clear();
        lines_before += 1;
    }
    for _ in 1..HEAD_LINES {
        if head.len() > HEAD_BYTES || !append_line(input, &mut head)? {
            break;
        }
    }
    Ok((head, lines_before))
}

/// The role of a record below the header.
enum RecordKind {
    Row,
    /// An empty record, a comment or a repeated header.
    Ignored,
    /// A row of totals, unless other rows follow it.
    Total,
    /// A sentence, which may only follow the last row.
    Note,
}

struct CsvReader {
    records: CsvRecordParser<Chain<Cursor<Vec<u8>>, TextInput>>,
    header: CsvHeader,
    schema: SchemaRef,
    /// True if the only column is nullable or a string, since most writers emit its empty cell as a blank line.
    blank_line_is_row: bool,
    /// Whether totals and notes are distinguished from rows.
    finds_footer: bool,
    warnings: IngestWarnings,
    /// The number of rows and of each column's bytes in the previous batch, as an estimate for the next.
    last_batch: Option<(usize, Vec<usize>)>,
}

impl CsvReader {
    fn next_batch(&mut self) -> Result<Option<RecordBatch>, IngestChunkError> {
        let (capacity, sizes) = self.last_batch.take().unwrap_or_else(|| (0, vec![0; self.header.names.len()]));
        let columns = sizes.iter().map(|bytes| BinaryBuilder::with_capacity(capacity, bytes + bytes / 8)).collect();
        let mut batch = CellColumns { columns, rows: 0, bytes: 0 };
        let mut record = CsvRecord::default();
        // The records that end the table, unless a row follows them.
        let mut total = None;
        let mut note = None;
        while batch.bytes < BATCH_BYTES && batch.rows < BATCH_RECORDS || total.is_some() {
            match self.records.read(&mut record) {
                Ok(true) => {}
                Ok(false) => {
                    self.skip_footer(total, note, batch.rows)?;
                    break;
                }
                Err(error) => return Err(self.invalid_record(error, &record, batch.rows)),
            }
            match self.classify(&record) {
                RecordKind::Ignored => {}
                RecordKind::Note => note = note.or_else(|| Some(std::mem::take(&mut record))),
                kind => {
                    for earlier in [total.take(), note.take()].iter().flatten() {
                        self.push(earlier, &mut batch)?;
                    }
                    match kind {
                        RecordKind::Total if batch.bytes < BATCH_BYTES && batch.rows < BATCH_RECORDS => {
                            total = Some(std::mem::take(&mut record));
                        }
                        _ => self.push(&record, &mut batch)?,
                    }
                }
            }
        }
        let sizes = batch.columns.iter().map(|column| column.values_slice().len()).collect();
        self.last_batch = Some((batch.rows, sizes));
        let columns = batch.columns.iter_mut().zip(&self.header.names);
        let columns = columns.map(|(column, name)| self.to_text(column.finish(), name)).collect::<Result<_, _>>()?;
        if batch.rows == 0 {
            return Ok(None);
        }
        RecordBatch::try_new(Arc::clone(&self.schema), columns).map(Some).map_err(IngestChunkError::unreadable)
    }

    #[inline]
    fn classify(&self, record: &CsvRecord) -> RecordKind {
        let is_single = self.header.names.len() == 1;
        let mut filled = record.cells().map(|cell| cell.text).filter(|text| !text.is_empty());
        let Some(first) = filled.next() else {
            let is_row = is_single && (self.blank_line_is_row || record.cells().any(|cell| cell.is_quoted));
            return if is_row { RecordKind::Row } else { RecordKind::Ignored };
        };
        if is_single || first[0].is_ascii_digit() {
            return RecordKind::Row;
        }
        let mut cells = record.cells().zip(&self.header.cells);
        if cells.len() == self.header.cells.len().max(2) && cells.all(|(cell, name)| cell.text == name.as_bytes()) {
            return RecordKind::Ignored;
        }
        if !self.finds_footer {
            return RecordKind::Row;
        }
        if record.cells().len() == 1 {
            return match first {
                [b'#', b' ', ..] | b"#" | b"```" | b"\x1a" => RecordKind::Ignored,
                // Fewer words could be a row that was cut off.
                _ if first.split(u8::is_ascii_whitespace).count() > 3 => RecordKind::Note,
                _ => RecordKind::Row,
            };
        }
        let is_number = |text: &[u8]| str::from_utf8(text).is_ok_and(|text| NumberCell::parse(text).is_some());
        let is_label = TOTAL_LABELS.iter().any(|label| first.eq_ignore_ascii_case(label.as_bytes()));
        if is_label && filled.clone().next().is_some() && filled.all(is_number) {
            RecordKind::Total
        } else {
            RecordKind::Row
        }
    }

    #[inline]
    fn push(&self, record: &CsvRecord, batch: &mut CellColumns) -> Result<(), IngestChunkError> {
        let found = record.cells().len();
        let expected = batch.columns.len();
        if found != expected && (found < expected || record.cells().skip(expected).any(|cell| !cell.text.is_empty())) {
            let advice = format!("if it is no row, pass --skip-lines {}", record.line);
            let reason = format!("the line has {found} cells instead of {expected}; {advice}");
            return Err(self.invalid_line(record, batch.rows, &reason));
        }
        for (column, cell) in batch.columns.iter_mut().zip(record.cells()) {
            match cell {
                // MySQL and PostgreSQL write \N. Where all text is quoted, R writes NA and others NULL.
                CsvCell { text: b"" | b"\\N", is_quoted: false } => column.append_null(),
                CsvCell { text: b"NA" | b"NULL", is_quoted: false } if self.header.is_quoted => column.append_null(),
                _ => column.append_value(cell.text),
            }
            batch.bytes += cell.text.len() + 1;
        }
        batch.rows += 1;
        Ok(())
    }

    /// Reports the records after the last row. Fails if `total` could be a row, which has no empty cell before a sum.
    fn skip_footer(
        &self,
        total: Option<CsvRecord>,
        note: Option<CsvRecord>,
        row: usize,
    ) -> Result<(), IngestChunkError> {
        if let Some(total) = &total
            && total.cells().skip_while(|cell| !cell.text.is_empty()).all(|cell| cell.text.is_empty())
        {
            let reason = format!(
                "the last line may be a total; pass --skip-lines {} to leave it out, or --header-line {} to load it",
                total.line,
                self.header.last_line.max(1)
            );
            return Err(self.invalid_line(total, row, &reason));
        }
        for record in [total, note].iter().flatten() {
            self.warnings.add_line(format!(
                "line {} is no row, and was skipped: {}",
                record.line,
                self.text_of(record)
            ));
        }
        Ok(())
    }

    /// Checks that the cells of a column are UTF-8.
    fn to_text(&self, cells: BinaryArray, name: &str) -> Result<ArrayRef, IngestChunkError> {
        let is_escaped_formula = |cell: &[u8]| matches!(cell, [b'\'', rest @ ..] if matches!(rest.trim_ascii_start(), [b'=' | b'+' | b'-' | b'@', ..]));
        if cells.value_data().contains(&b'\'') && cells.iter().flatten().any(is_escaped_formula) {
            self.warnings.add(name, ESCAPED_FORMULA);
        }
        if let Ok(texts) = StringArray::try_from_binary(cells.clone()) {
            return Ok(Arc::new(texts));
        }
        let row = cells.iter().position(|cell| cell.is_some_and(|cell| str::from_utf8(cell).is_err())).unwrap_or(0);
        let value = abbreviate(&String::from_utf8_lossy(cells.value(row)));
        let advice = "name the encoding with --encoding, such as windows-1252";
        Err(IngestChunkError::InvalidRow(
            row as u64,
            format!("column {name:?} is not UTF-8; {advice} (value: {value})"),
        ))
    }

    fn invalid_record(&self, error: TextError, record: &CsvRecord, row: usize) -> IngestChunkError {
        let cells = record.lossy_cells();
        match (error, cells.last()) {
            (TextError::Malformed(reason), Some(cell)) => {
                let name = self.header.names.get(cells.len() - 1).map_or("", String::as_str);
                IngestChunkError::InvalidRow(
                    row as u64,
                    format!("column {name:?} {reason} (value: {})", abbreviate(cell)),
                )
            }
            (error, _) => text_error(error, row as u64),
        }
    }

    fn invalid_line(&self, record: &CsvRecord, row: usize, reason: &str) -> IngestChunkError {
        IngestChunkError::InvalidRow(row as u64, format!("{reason} (value: {})", self.text_of(record)))
    }

    fn text_of(&self, record: &CsvRecord) -> String {
        abbreviate(&record.lossy_cells().join(&char::from(self.header.delimiter).to_string()))
    }
}

/// The cells of an unfinished batch.
struct CellColumns {
    columns: Vec<BinaryBuilder>,
    rows: usize,
    bytes: usize,
}
