//! Splits CSV text into records and cells.
//!
//! csv-core parses the lines that have quotes. It accepts any text, so this module also refuses a quote that is not
//! closed at the end of its cell, which would lose rows or values.

use std::io::BufRead;
use std::ops::{Range, RangeInclusive};

use csv_core::ReadFieldResult;

use super::lines::{MAX_LINE_BYTES, TextError, append_line};

/// Maximum number of cells in a record. Each column allocates its own buffers.
const MAX_CELLS: usize = 1 << 16;

/// One cell of a [`CsvRecord`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct CsvCell<'a> {
    /// The content, without its quotes and the spaces outside them.
    pub text: &'a [u8],
    pub is_quoted: bool,
}

/// The cells of one line, or of several if a quoted cell has line breaks.
#[derive(Debug, Default)]
pub(crate) struct CsvRecord {
    text: Vec<u8>,
    /// Position of each cell in `text`, and whether it was quoted.
    cells: Vec<(Range<usize>, bool)>,
    /// Number of the record's first line, from 1.
    pub line: u64,
}

impl CsvRecord {
    #[inline]
    pub(crate) fn cells(&self) -> impl ExactSizeIterator<Item = CsvCell<'_>> + Clone {
        self.cells.iter().map(|(range, is_quoted)| CsvCell { text: &self.text[range.clone()], is_quoted: *is_quoted })
    }

    pub(crate) fn lossy_cells(&self) -> Vec<String> {
        self.cells().map(|cell| String::from_utf8_lossy(cell.text).into_owned()).collect()
    }

    #[inline]
    fn push(&mut self, mut range: Range<usize>, is_quoted: bool) -> Result<(), TextError> {
        while !is_quoted && !range.is_empty() && self.text[range.start] == b' ' {
            range.start += 1;
        }
        while !is_quoted && !range.is_empty() && self.text[range.end - 1] == b' ' {
            range.end -= 1;
        }
        if self.cells.len() == MAX_CELLS {
            return Err(TextError::Malformed(format!("has over {MAX_CELLS} cells")));
        }
        self.cells.push((range, is_quoted));
        Ok(())
    }
}

/// Reads records (RFC 4180). Only a quote at the start of a cell opens quoting, so `5" nail` is plain text.
pub(crate) struct CsvRecordParser<R> {
    input: R,
    delimiter: u8,
    has_escape: bool,
    parser: csv_core::Reader,
    /// The raw lines of a record that has quotes.
    quoted: Vec<u8>,
    /// Number of the last line that was read.
    pub lines_read: u64,
    /// Numbers of the lines that are left out, unless they continue a quoted cell.
    pub skipped_lines: Vec<RangeInclusive<u64>>,
}

impl<R: BufRead> CsvRecordParser<R> {
    pub(crate) fn new(input: R, delimiter: u8, escape: Option<u8>) -> Self {
        Self {
            input,
            delimiter,
            has_escape: escape.is_some(),
            parser: csv_core::ReaderBuilder::new().delimiter(delimiter).escape(escape).build(),
            quoted: Vec::new(),
            lines_read: 0,
            skipped_lines: Vec::new(),
        }
    }

    /// Replaces `record` with the next one, or returns false at the end. A blank line has one empty cell.
    ///
    /// After an error, `record` ends with the invalid cell, and the next call continues at the next line.
    pub(crate) fn read(&mut self, record: &mut CsvRecord) -> Result<bool, TextError> {
        record.cells.clear();
        loop {
            record.text.clear();
            if !append_line(&mut self.input, &mut record.text)? {
                return Ok(false);
            }
            self.lines_read += 1;
            if !self.skipped_lines.iter().any(|lines| lines.contains(&self.lines_read)) {
                break;
            }
        }
        record.line = self.lines_read;
        if memchr::memchr(b'"', &record.text).is_some() {
            return self.split_quoted(record).map(|()| true);
        }
        while record.text.pop_if(|last| matches!(last, b'\r' | b'\n')).is_some() {}
        let mut start = 0;
        while let Some(length) = memchr::memchr(self.delimiter, &record.text[start..]) {
            record.push(start..start + length, false)?;
            start += length + 1;
        }
        record.push(start..record.text.len(), false).map(|()| true)
    }

    fn split_quoted(&mut self, record: &mut CsvRecord) -> Result<(), TextError> {
        std::mem::swap(&mut self.quoted, &mut record.text);
        self.parser.reset();
        // A blank line keeps csv-core from stripping a byte order mark at the start of this record.
        self.parser.read_field(b"\n", &mut [0]);
        self.end_line(record);
        let mut at = 0;
        let mut end = 0;
        loop {
            at += self.quoted[at..].iter().take_while(|byte| self.is_padding(**byte)).count();
            // Exports for spreadsheets write ="007" to keep a code as text.
            at += usize::from(self.quoted[at..].starts_with(b"=\"") && self.delimiter != b'=');
            let raw_start = at;
            let start = end;
            let is_quoted = self.quoted[at] == b'"';
            let is_last = loop {
                let (result, read, written) = self.parser.read_field(&self.quoted[at..], &mut record.text[end..]);
                at += read;
                end += written;
                if let ReadFieldResult::Field { record_end } = result {
                    break record_end;
                }
                if at > MAX_LINE_BYTES || !append_line(&mut self.input, &mut self.quoted)? {
                    record.push(start..end, true)?;
                    return Err(TextError::Malformed("has an unterminated quote".to_owned()));
                }
                self.lines_read += 1;
                self.end_line(record);
            };
            let raw = &self.quoted[raw_start..at - 1];
            let padding =
                if is_quoted { raw.iter().rev().take_while(|byte| self.is_padding(**byte)).count() } else { 0 };
            record.push(start..end - padding, is_quoted)?;
            if is_quoted && !self.is_quoted_form(&raw[..raw.len() - padding], &record.text[start..end - padding]) {
                let reason = "has text after a closing quote; if a backslash escapes quotes, pass --escape '\\'";
                return Err(TextError::Malformed(reason.to_owned()));
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Gives the last line of a file an ending, and `record` room for the cells.
    fn end_line(&mut self, record: &mut CsvRecord) {
        if !matches!(self.quoted.last(), Some(b'\r' | b'\n')) {
            self.quoted.push(b'\n');
        }
        record.text.resize(self.quoted.len() + 1, 0);
    }

    fn is_padding(&self, byte: u8) -> bool {
        byte == b' ' && self.delimiter != b' '
    }

    /// Whether `raw` is `content` between quotes, with each of its own quotes doubled or escaped.
    fn is_quoted_form(&self, raw: &[u8], content: &[u8]) -> bool {
        let escapes = raw.len().saturating_sub(content.len() + 2);
        let quotes = content.iter().filter(|byte| **byte == b'"').count();
        raw.ends_with(b"\"") && (escapes == quotes || (self.has_escape && escapes > quotes))
    }
}
