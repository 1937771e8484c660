//! Finds the delimiter and the header of a CSV file in its first lines.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use streamcast_columnar::{IngestOptions, InputFileError, NumberCell, TimeText, abbreviate};
use streamcast_proto::Schema;

use super::column_names::KnownNames;
use super::csv_record::{CsvRecord, CsvRecordParser};
use super::lines::TextError;

/// The delimiters that are detected.
const DELIMITERS: [u8; 4] = *b",\t;|";

/// The layout of the table in a CSV file.
#[derive(Debug)]
pub(super) struct CsvHeader {
    pub delimiter: u8,
    pub names: Vec<String>,
    /// The cells of the header line, which is repeated where files were joined.
    pub cells: Vec<String>,
    /// Whether every name is quoted. Writers that quote all text leave the word for null unquoted.
    pub is_quoted: bool,
    /// Number of the last line above the rows.
    pub last_line: u64,
    /// Number of lines of text that were taken for a title.
    pub title_lines: usize,
}

/// A record near the start of a file that is not empty.
#[derive(Debug)]
struct HeadRecord {
    last_line: u64,
    cells: Vec<String>,
    is_quoted: bool,
    /// Number of cells that are numbers or times.
    values: usize,
    /// Number of cells that name a column of the stream.
    known_names: usize,
    /// The reason that the record cannot be a header.
    flaw: Option<String>,
}

impl HeadRecord {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// Number of cells up to the last that is not empty.
    fn used(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.is_empty()).map_or(0, |last| last + 1)
    }

    /// Number of columns that the record names as a header. pandas and R leave the first cell empty for their index.
    fn named(&self) -> usize {
        self.filled() + usize::from(self.cells[0].is_empty())
    }

    /// Whether `row` has the same cells, apart from empty ones at the end.
    fn fits(&self, row: &Self) -> bool {
        row.cells.len() >= self.used() && row.used() <= self.cells.len()
    }

    /// Whether the record is a comment, or a fact about the export such as `From:,2025-03-04`.
    fn is_remark(&self) -> bool {
        self.cells[0].starts_with('#') || self.cells[0].ends_with(':')
    }
}

/// Whether `cell` is a value rather than a name. `3M` names a column of interest rates.
pub(super) fn is_number_or_time(cell: &str) -> bool {
    let is_tenor = |number: NumberCell<'_>| number.may_be_code(cell) && cell.ends_with(char::is_alphabetic);
    NumberCell::parse(cell).is_some_and(|number| !is_tenor(number)) || TimeText::parse(cell, &[]).is_some()
}

/// Appends `_2`, `_3` and so on to the names that occur again, as the opening and closing `Price` of a position do.
fn number_repeats(names: &mut [String]) {
    let mut counts = HashMap::new();
    for name in names.iter_mut().filter(|name| !name.is_empty()) {
        let count = counts.entry(name.clone()).and_modify(|count| *count += 1).or_insert(1);
        if *count > 1 {
            *name = format!("{name}_{count}");
        }
    }
}

/// The first records of a file as one delimiter splits them.
struct Head<'a> {
    delimiter: u8,
    records: Vec<HeadRecord>,
    /// Index of the header, or of the first row if there is none.
    header: usize,
    options: &'a IngestOptions,
    schema: Option<&'a Schema>,
}

/// The evidence for a delimiter, strongest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DelimiterRank {
    known_names: usize,
    splits_all_rows: bool,
    splits_header: bool,
    fits_rows: bool,
    /// Percentage of the first row's cells that are numbers or times, if several are.
    value_percent: usize,
}

/// Finds the header in `text`, the whole lines of a file after its first `lines_before`.
pub(super) fn find_header(
    text: &[u8],
    lines_before: u64,
    is_tsv: bool,
    options: &IngestOptions,
    schema: Option<&Schema>,
) -> Result<CsvHeader, InputFileError> {
    let tab = (is_tsv && text.contains(&b'\t')).then_some(b'\t');
    let split = |delimiter| Head::split(text, lines_before, delimiter, options, schema);
    if let Some(delimiter) = options.delimiter.or(tab) {
        return split(delimiter).into_header(lines_before);
    }
    let mut heads = DELIMITERS.map(split);
    heads.sort_by_cached_key(|head| Reverse(head.rank()));
    let [best, second, ..] = heads;
    if best.rank() == second.rank() && best.rank().is_some_and(|rank| rank.splits_header) {
        return Err(InputFileError::AmbiguousDelimiter(best.delimiter.into(), second.delimiter.into()));
    }
    best.into_header(lines_before)
}

impl<'a> Head<'a> {
    fn split(
        text: &[u8],
        lines_before: u64,
        delimiter: u8,
        options: &'a IngestOptions,
        schema: Option<&'a Schema>,
    ) -> Self {
        let mut parser = CsvRecordParser::new(text, delimiter, options.escape);
        parser.lines_read = lines_before;
        parser.skipped_lines.clone_from(&options.skip_lines);
        let known_names = KnownNames::new(schema);
        let mut record = CsvRecord::default();
        let mut records = Vec::new();
        loop {
            let flaw = match parser.read(&mut record) {
                Ok(false) | Err(TextError::Io(_)) => break,
                Ok(true) if record.cells().all(|cell| str::from_utf8(cell.text).is_ok()) => None,
                Ok(true) => Some("is not UTF-8; name the encoding with --encoding, such as windows-1252".to_owned()),
                Err(TextError::Malformed(reason)) => Some(reason),
            };
            let cells: Vec<_> = record.lossy_cells().iter().map(|cell| cell.trim().to_owned()).collect();
            if cells.iter().any(|cell| !cell.is_empty()) {
                records.push(HeadRecord {
                    last_line: parser.lines_read,
                    is_quoted: record.cells().all(|cell| cell.is_quoted),
                    values: cells.iter().filter(|cell| is_number_or_time(cell)).count(),
                    known_names: known_names.count(&cells),
                    cells,
                    flaw,
                });
            }
        }
        let mut head = Self { delimiter, records, header: 0, options, schema };
        if !options.no_header && options.header_line.is_none() && head.pandas_levels().is_none() {
            head.header = head.choose_header();
        }
        head
    }

    /// Chooses the first record that names most of the stream's columns, or else most columns of the rows below it.
    fn choose_header(&self) -> usize {
        let records = &self.records;
        let is_above_rows = |index: usize| {
            let row = records[index + 1..].iter().find(|row| row.values > 0 && !row.is_remark());
            // pandas numbers unnamed columns.
            let has_names = records[index].values == 0 || (index == 0 && records[0].cells[0].is_empty());
            has_names && row.is_some_and(|row| records[index].fits(row))
        };
        let candidates = (0..records.len()).filter(|index| records[*index].known_names > 0 || is_above_rows(*index));
        let best = candidates.min_by_key(|index| Reverse((records[*index].known_names, records[*index].named())));
        best.or_else(|| {
            records
                .iter()
                .position(|record| record.named() > 1 && record.values == 0 && !record.cells[0].starts_with("# "))
        })
        .unwrap_or(0)
    }

    /// Returns the number of header lines if pandas wrote columns with several levels, as for yfinance. A line with
    /// only the name of the index follows them.
    fn pandas_levels(&self) -> Option<usize> {
        let first = self.records.first()?;
        let is_level =
            |record: &&HeadRecord| record.values == 0 && record.named() == first.cells.len() && first.fits(record);
        let levels = self.records.iter().take_while(is_level).count();
        let [index_name, row, ..] = &self.records[levels..] else { return None };
        let is_index_name = index_name.values == 0 && index_name.used() == 1 && first.fits(index_name);
        (levels > 1 && is_index_name && TimeText::parse(&row.cells[0], &[]).is_some()).then_some(levels)
    }

    fn rank(&self) -> Option<DelimiterRank> {
        let header = self.records.get(self.header)?;
        let rows = &self.records[self.header + usize::from(!self.options.no_header)..];
        let fits_rows = rows.iter().filter(|row| header.fits(row)).count() * 2 >= rows.len();
        let splits_header = header.cells.len() > 1;
        let first_row = rows.first().filter(|row| row.values > 1);
        Some(DelimiterRank {
            known_names: header.known_names,
            // The last line of a file that another delimiter splits is no header.
            splits_all_rows: splits_header && fits_rows && (self.header == 0 || !rows.is_empty()),
            splits_header: splits_header && self.header == 0,
            fits_rows,
            value_percent: first_row.map_or(0, |row| 100 * row.values / row.filled()),
        })
    }

    fn into_header(self, lines_before: u64) -> Result<CsvHeader, InputFileError> {
        let mut found = CsvHeader {
            delimiter: self.delimiter,
            names: Vec::new(),
            cells: Vec::new(),
            is_quoted: false,
            last_line: lines_before,
            title_lines: self.header,
        };
        if self.options.no_header {
            found.names = self.positional_names()?;
            return Ok(found);
        }
        let header = self.records.get(self.header).ok_or_else(|| InputFileError::unreadable("missing CSV header"))?;
        if let Some(flaw) = &header.flaw {
            return Err(InputFileError::Unreadable(format!("the header {flaw}")));
        }
        found.cells = header.cells[..header.used()].to_vec();
        found.is_quoted = header.is_quoted;
        if let Some(levels) = self.pandas_levels().filter(|_| self.options.header_line.is_none()) {
            found.names = self.joined_levels(levels);
            found.last_line = self.records[levels].last_line;
            return Ok(found);
        }
        self.check_header(header)?;
        // A delimiter at the end of each line adds no column.
        let used = self.records[self.header..].iter().map(HeadRecord::used).max().unwrap_or(0);
        let first_named = header.cells.iter().position(|cell| !cell.is_empty()).unwrap_or(0);
        let name = |(index, cell): (usize, &String)| match cell.as_str() {
            "" if index > first_named => format!("column_{}", index + 1),
            name => name.to_owned(),
        };
        found.names = header.cells.iter().take(used).enumerate().map(name).collect();
        number_repeats(&mut found.names);
        found.last_line = header.last_line;
        Ok(found)
    }

    /// Fails if `header` looks like a row, or if a line above it does.
    fn check_header(&self, header: &HeadRecord) -> Result<(), InputFileError> {
        let has_names = match self.schema {
            _ if self.options.header_line.is_some() => true,
            Some(schema) => schema.is_any_object() || header.known_names > 0,
            None => header.cells[0].is_empty() || header.values == 0,
        };
        let is_row =
            |it: &HeadRecord| it.values > 0 && header.fits(it) && it.filled() >= header.filled() && !it.is_remark();
        let above = &self.records[..self.header];
        // The header is rather a row if a narrower table runs right up to it.
        let is_table = matches!(above, [names, rows @ .., last] if names.filled() > 1 && names.values == 0
            && !rows.is_empty() && last.last_line + 1 == header.last_line && header.known_names == 0
            && above[1..].iter().all(|row| row.values > 0 && row.cells.len() == names.filled() && !row.is_remark()));
        if has_names && !is_table && !above.iter().any(is_row) {
            return Ok(());
        }
        let line = self.records[0].cells.join(&char::from(self.delimiter).to_string());
        Err(InputFileError::MissingHeader { line: abbreviate(&line) })
    }

    /// Names each column by its labels in those levels that distinguish columns: `Close`, or `Close_ABC`.
    fn joined_levels(&self, levels: usize) -> Vec<String> {
        let varies = |level: &&HeadRecord| level.cells[1..].iter().collect::<HashSet<_>>().len() > 1;
        let mut kept: Vec<_> = self.records[..levels].iter().filter(varies).collect();
        if kept.is_empty() {
            kept.push(&self.records[0]);
        }
        let name = |index: usize| kept.iter().map(|level| level.cells[index].as_str()).collect::<Vec<_>>().join("_");
        let index_name = self.records[levels].cells[0].clone();
        std::iter::once(index_name).chain((1..self.records[0].cells.len()).map(name)).collect()
    }

    /// Names the columns of a file without a header: as in the schema, and `column_N` beyond it.
    fn positional_names(&self) -> Result<Vec<String>, InputFileError> {
        let declared = self.schema.map_or(&[][..], Schema::columns);
        let count = match self.records.first() {
            Some(first) if first.known_names == first.cells.len() => {
                let reason = "the first line is a header, but --no-header is set";
                return Err(InputFileError::ColumnMismatch(reason.to_owned()));
            }
            Some(first) => {
                let used = self.records.iter().map(HeadRecord::used).max().unwrap_or(0);
                first.cells.len().min(used.max(declared.len()))
            }
            None => declared.len(),
        };
        let name =
            |index: usize| declared.get(index).map_or_else(|| format!("column_{}", index + 1), |it| it.name.clone());
        Ok((0..count).map(name).collect())
    }
}
