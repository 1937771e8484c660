//! The formats of `COPY … TO STDOUT`. Each row is one message.

use arrow::array::RecordBatch;
use arrow::datatypes::Fields;

use crate::error::{INVALID_VALUE, NOT_SUPPORTED, PgError, Result};
use crate::portal::Formats;
use crate::tokens::Words;
use crate::values::{with_length, write_binary_rows};

const COPY_DATA: u8 = b'd';

/// The signature, the flags and the length of the header's extension. They share a message with the first row.
const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const BINARY_TRAILER: &[u8] = b"\xff\xff";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopyFormat {
    kind: CopyKind,
    has_header: bool,
    delimiter: u8,
    null: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyKind {
    Text,
    Csv,
    Binary,
}

impl CopyFormat {
    /// Reads the options, with or without parentheses.
    pub(crate) fn parse(words: &mut Words<'_>) -> Result<Self> {
        let mut kind = CopyKind::Text;
        let mut has_header = false;
        let mut delimiter = None;
        let mut null = None;
        while !words.is_empty() {
            if words.take_any(&["with", "(", ")", ",", "format"]) {
                continue;
            }
            let option = words.value()?;
            words.take("as");
            match option.as_str() {
                "text" => kind = CopyKind::Text,
                "csv" => kind = CopyKind::Csv,
                "binary" => kind = CopyKind::Binary,
                "header" => {
                    has_header = words.take_any(&["true", "on", "1"]) || !words.take_any(&["false", "off", "0"])
                }
                "delimiter" => match words.value()?.as_bytes() {
                    [byte] if !byte.is_ascii_alphanumeric() && !b"\r\n\\\".".contains(byte) => delimiter = Some(*byte),
                    _ => {
                        return Err(PgError::new(
                            INVALID_VALUE,
                            "the delimiter of COPY must be one separating character",
                        ));
                    }
                },
                "null" => null = Some(words.value()?),
                _ => return Err(PgError::new(NOT_SUPPORTED, "COPY takes only FORMAT, HEADER, DELIMITER and NULL")),
            }
        }
        let is_csv = kind == CopyKind::Csv;
        let delimiter = delimiter.unwrap_or(if is_csv { b',' } else { b'\t' });
        Ok(Self {
            kind,
            has_header,
            delimiter,
            null: null.unwrap_or_else(|| if is_csv { "" } else { "\\N" }.to_owned()),
        })
    }

    pub(crate) fn is_binary(&self) -> bool {
        self.kind == CopyKind::Binary
    }

    pub(crate) fn write_rows(&self, batch: &RecordBatch, is_first: bool, out: &mut Vec<u8>) -> Result<()> {
        if self.is_binary() {
            let header = if is_first { BINARY_HEADER } else { &[] };
            write_binary_rows(COPY_DATA, header, &mut Formats::all_binary().encoders(batch)?, batch.num_rows(), out);
            return Ok(());
        }
        let mut encoders = Formats::default().encoders(batch)?;
        if is_first {
            self.write_header(batch.schema_ref().fields(), out);
        }
        let mut text = Vec::new();
        for row in 0..batch.num_rows() {
            self.write_line(encoders.len(), out, |column, out| {
                if encoders[column].is_null(row) {
                    return out.extend_from_slice(self.null.as_bytes());
                }
                text.clear();
                encoders[column].encode(row, &mut text);
                self.write_field(&text, out);
            });
        }
        Ok(())
    }

    pub(crate) fn write_end(&self, columns: &Fields, is_empty: bool, out: &mut Vec<u8>) {
        if self.is_binary() {
            out.push(COPY_DATA);
            with_length(out, 4, |out| {
                out.extend([if is_empty { BINARY_HEADER } else { &[] }, BINARY_TRAILER].concat())
            });
        } else if is_empty {
            self.write_header(columns, out);
        }
    }

    fn write_header(&self, columns: &Fields, out: &mut Vec<u8>) {
        if self.has_header {
            self.write_line(columns.len(), out, |column, out| self.write_field(columns[column].name().as_bytes(), out));
        }
    }

    fn write_line(&self, columns: usize, out: &mut Vec<u8>, mut write_column: impl FnMut(usize, &mut Vec<u8>)) {
        out.push(COPY_DATA);
        with_length(out, 4, |out| {
            for column in 0..columns {
                out.extend((column > 0).then_some(self.delimiter));
                write_column(column, out);
            }
            out.push(b'\n');
        });
    }

    fn write_field(&self, text: &[u8], out: &mut Vec<u8>) {
        if self.kind == CopyKind::Text {
            for &byte in text {
                match byte {
                    b'\n' => out.extend_from_slice(b"\\n"),
                    b'\r' => out.extend_from_slice(b"\\r"),
                    b'\t' => out.extend_from_slice(b"\\t"),
                    _ if byte == b'\\' || byte == self.delimiter => out.extend([b'\\', byte]),
                    _ => out.push(byte),
                }
            }
        } else if text == self.null.as_bytes()
            || text == b"\\."
            || text.iter().any(|byte| *byte == self.delimiter || b"\"\r\n".contains(byte))
        {
            out.push(b'"');
            for &byte in text {
                out.extend((byte == b'"').then_some(b'"'));
                out.push(byte);
            }
            out.push(b'"');
        } else {
            out.extend_from_slice(text);
        }
    }
}
