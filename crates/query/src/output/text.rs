//! The text formats: JSON, NDJSON, CSV and the aligned table.

use std::io::Write as _;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Schema};
use arrow::error::ArrowError;
use arrow::json::writer::NullableEncoder;
use streamcast_proto::is_unprintable;
use streamcast_proto::json::push_string;

use super::types::sql_type_name;
use super::values::column_encoders;

/// A table's column widths are those of its first rows, up to this many rows or bytes.
const WIDTH_SAMPLE_ROWS: usize = 1000;
const WIDTH_SAMPLE_BYTES: usize = 1 << 20;

/// Cells of a table are padded to at most this many characters. Longer ones are printed in full.
const MAX_COLUMN_WIDTH: usize = 120;

fn push_json_value(out: &mut Vec<u8>, encoder: &mut NullableEncoder<'_>, row: usize) {
    if encoder.is_null(row) { out.extend_from_slice(b"null") } else { encoder.encode(row, out) }
}

/// Writes the start of a JSON result, up to the opening bracket of its rows.
pub(super) fn write_json_header(schema: &Schema, out: &mut Vec<u8>) {
    out.extend_from_slice(b"{\"columns\":[");
    for (index, field) in schema.fields().iter().enumerate() {
        out.extend_from_slice(if index == 0 { b"{\"name\":" } else { b",{\"name\":" });
        push_string(out, field.name());
        out.extend_from_slice(b",\"type\":");
        push_string(out, &sql_type_name(field.data_type()));
        out.push(b'}');
    }
    out.extend_from_slice(b"],\"rows\":[");
}

pub(super) fn write_json_rows(batch: &RecordBatch, is_first: bool, out: &mut Vec<u8>) -> Result<(), ArrowError> {
    let mut encoders = column_encoders(batch)?;
    for row in 0..batch.num_rows() {
        out.extend_from_slice(if is_first && row == 0 { b"[" } else { b",[" });
        for (index, encoder) in encoders.iter_mut().enumerate() {
            out.extend((index > 0).then_some(b','));
            push_json_value(out, encoder, row);
        }
        out.push(b']');
    }
    Ok(())
}

pub(super) fn write_ndjson_rows(batch: &RecordBatch, out: &mut Vec<u8>) -> Result<(), ArrowError> {
    let mut encoders = column_encoders(batch)?;
    let mut prefixes = Vec::new();
    for (index, field) in batch.schema_ref().fields().iter().enumerate() {
        let prefix: &mut Vec<u8> = prefixes.push_mut(Vec::from_iter((index > 0).then_some(b',')));
        push_string(prefix, field.name());
        prefix.push(b':');
    }
    for row in 0..batch.num_rows() {
        out.push(b'{');
        for (encoder, prefix) in encoders.iter_mut().zip(&prefixes) {
            out.extend_from_slice(prefix);
            push_json_value(out, encoder, row);
        }
        out.extend_from_slice(b"}\n");
    }
    Ok(())
}

/// Calls `visit` with the column index and the text of each cell, row by row. Strings are not quoted, and nested values
/// are JSON.
fn for_each_cell(batch: &RecordBatch, mut visit: impl FnMut(usize, Option<&[u8]>)) -> Result<(), ArrowError> {
    let (mut encoders, mut json) = (column_encoders(batch)?, Vec::new());
    let strings: Vec<_> =
        batch.columns().iter().map(|it| (it.as_string_opt::<i32>(), it.as_string_opt::<i64>())).collect();
    for row in 0..batch.num_rows() {
        for (index, (encoder, (strings, large_strings))) in encoders.iter_mut().zip(&strings).enumerate() {
            if encoder.is_null(row) {
                visit(index, None);
            } else if let Some(strings) = strings {
                visit(index, Some(strings.value(row).as_bytes()));
            } else if let Some(strings) = large_strings {
                visit(index, Some(strings.value(row).as_bytes()));
            } else {
                json.clear();
                encoder.encode(row, &mut json);
                visit(index, Some(json.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\"")).unwrap_or(&json)));
            }
        }
    }
    Ok(())
}

/// Writes CSV.
pub(super) struct CsvWriter {
    /// Whether text that looks like a formula gets a leading apostrophe, which makes a spreadsheet take it as text.
    pub escapes_formulas: bool,
}

impl CsvWriter {
    pub(super) fn write_header(&self, schema: &Schema, out: &mut Vec<u8>) {
        for (index, field) in schema.fields().iter().enumerate() {
            self.push_field(out, field.name().as_bytes(), true);
            out.push(if index + 1 == schema.fields().len() { b'\n' } else { b',' });
        }
    }

    pub(super) fn write_rows(&self, batch: &RecordBatch, out: &mut Vec<u8>) -> Result<(), ArrowError> {
        let is_text = |data_type: &DataType| !data_type.is_numeric() && !data_type.is_temporal();
        let is_text: Vec<bool> = batch.columns().iter().map(|array| is_text(array.data_type())).collect();
        for_each_cell(batch, |index, cell| {
            // pandas skips an empty line.
            if let Some(cell) = cell.or((self.escapes_formulas && is_text.len() == 1).then_some(b"")) {
                self.push_field(out, cell, is_text[index]);
            }
            out.push(if index + 1 == is_text.len() { b'\n' } else { b',' });
        })
    }

    fn push_field(&self, out: &mut Vec<u8>, cell: &[u8], is_text: bool) {
        // Spreadsheets may also split at semicolons and tabs, which would let a formula begin inside a cell.
        // Readers trim the spaces around an unquoted cell, and take `\N` for null.
        let is_quoted = matches!(cell, [] | [b' ', ..] | [.., b' '] | b"\\N")
            || cell
                .iter()
                .fold(false, |found, byte| found | matches!(byte, b',' | b';' | b'\t' | b'"' | b'\r' | b'\n'));
        if is_quoted {
            out.push(b'"');
        }
        if self.escapes_formulas && is_text && is_formula(cell) {
            out.push(b'\'');
        }
        if is_quoted {
            for byte in cell {
                out.extend((*byte == b'"').then_some(b'"'));
                out.push(*byte);
            }
            out.push(b'"');
        } else {
            out.extend_from_slice(cell);
        }
    }
}

/// Whether a spreadsheet may run `text` as a formula. Some skip leading white space first.
fn is_formula(text: &[u8]) -> bool {
    matches!(text, [b'\t' | b'\r', ..]) || matches!(text.trim_ascii_start(), [b'=' | b'+' | b'-' | b'@', ..])
}

/// Prints aligned columns in bounded memory.
pub(super) struct TablePrinter {
    is_numeric: Vec<bool>,
    /// Whether the result is that of `EXPLAIN`, whose plans are printed line by line.
    is_plan: bool,
    /// `None` until the sample is complete.
    widths: Option<Vec<usize>>,
    /// Cells that have not been printed, row by row. They begin with the header until `widths` is known.
    cells: Vec<String>,
}

impl TablePrinter {
    pub(super) fn new(schema: &Schema) -> Self {
        Self {
            is_numeric: schema.fields().iter().map(|field| field.data_type().is_numeric()).collect(),
            is_plan: schema.fields().iter().map(|field| field.name()).eq(["plan_type", "plan"]),
            widths: None,
            cells: schema.fields().iter().map(|field| printable(field.name().as_bytes())).collect(),
        }
    }

    pub(super) fn write(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> Result<(), ArrowError> {
        for_each_cell(batch, |column, text| {
            let text = text.unwrap_or(b"NULL");
            if !self.is_plan || column == 0 {
                return self.cells.push(printable(text));
            }
            for (index, line) in text.trim_ascii_end().split(|byte| *byte == b'\n').enumerate() {
                if index > 0 {
                    self.cells.push(String::new());
                }
                self.cells.push(printable(line));
            }
        })?;
        if self.widths.is_some()
            || self.cells.len() > WIDTH_SAMPLE_ROWS * self.is_numeric.len()
            || self.cells.iter().map(String::len).sum::<usize>() > WIDTH_SAMPLE_BYTES
        {
            self.flush(out);
        }
        Ok(())
    }

    pub(super) fn finish(mut self, rows: usize, out: &mut Vec<u8>) {
        self.flush(out);
        let _ = writeln!(out, "({rows} {})", if rows == 1 { "row" } else { "rows" });
    }

    fn flush(&mut self, out: &mut Vec<u8>) {
        let (columns, has_header) = (self.is_numeric.len(), self.widths.is_none());
        let widths = self.widths.get_or_insert_with(|| {
            let width = |column| self.cells.iter().skip(column).step_by(columns).map(|cell| cell.chars().count()).max();
            (0..columns).map(|column| width(column).unwrap_or(0).min(MAX_COLUMN_WIDTH)).collect()
        });
        for (index, row) in self.cells.chunks(columns.max(1)).enumerate() {
            let cells = row.iter().zip(widths.iter()).zip(&self.is_numeric).map(|((cell, width), is_numeric)| {
                if *is_numeric { format!("{cell:>width$}") } else { format!("{cell:width$}") }
            });
            let _ = writeln!(out, "{}", cells.collect::<Vec<_>>().join(" | ").trim_end());
            if has_header && index == 0 {
                let rules: Vec<String> = widths.iter().map(|width| "-".repeat(*width)).collect();
                let _ = writeln!(out, "{}", rules.join("-+-"));
            }
        }
        self.cells.clear();
    }
}

/// Escapes the characters that could command the terminal, or make a value pass for another row.
fn printable(text: &[u8]) -> String {
    let mut printed = String::with_capacity(text.len());
    for character in String::from_utf8_lossy(text).chars() {
        if is_unprintable(character) {
            printed.extend(character.escape_default());
        } else {
            printed.push(character);
        }
    }
    printed
}
