//! Reads NDJSON files for bulk loading, with the same parser, validation and error texts as published rows.

use std::io::{BufRead as _, BufReader};

use arrow::array::ArrayRef;
use streamcast_proto::{PublishFrameFormat, PublishFrameParser};

use super::source::{
    ByteCountingFileReader, CHUNK_BYTES, CHUNK_ROWS, IngestChunkError, IngestFormatReader, ReadIngestChunkResult,
    UTF8_BOM,
};
use crate::codec::error::ParquetCodecError;
use crate::codec::json::batch_builder;
use crate::codec::layout::TableLayout;

/// Maximum length of an input line in bytes.
pub(super) const MAX_LINE_BYTES: usize = 64 << 20;

pub(super) fn open(file: ByteCountingFileReader, layout: &TableLayout) -> Box<dyn IngestFormatReader> {
    Box::new(NdjsonReader {
        input: BufReader::with_capacity(1 << 20, file),
        layout: layout.clone(),
        parser: PublishFrameParser::new(),
        rows: batch_builder::RecordBatchBuilder::new(layout.clone()),
        line: Vec::new(),
        is_first: true,
    })
}

struct NdjsonReader {
    input: BufReader<ByteCountingFileReader>,
    layout: TableLayout,
    parser: PublishFrameParser,
    rows: batch_builder::RecordBatchBuilder,
    line: Vec<u8>,
    is_first: bool,
}

impl IngestFormatReader for NdjsonReader {
    fn next_chunk(&mut self) -> ReadIngestChunkResult {
        loop {
            let row = self.rows.len() as u64;
            let more = read_until_newline(&mut self.input, &mut self.line)
                .map_err(|reason| IngestChunkError::InvalidRow(row, reason))?;
            if std::mem::take(&mut self.is_first) && self.line.starts_with(UTF8_BOM) {
                self.line.drain(..UTF8_BOM.len());
            }
            if more && !self.line.trim_ascii().is_empty() {
                self.push_line(row)?;
            }
            if !more || self.rows.len() >= CHUNK_ROWS || self.rows.bytes() >= CHUNK_BYTES {
                break;
            }
        }
        let count = self.rows.len();
        if count == 0 {
            return Ok(None);
        }
        Ok(Some((
            take_declared_columns(&mut self.rows).map_err(|error| IngestChunkError::Unreadable(error.to_string()))?,
            count,
        )))
    }
}

impl NdjsonReader {
    fn push_line(&mut self, row: u64) -> Result<(), IngestChunkError> {
        let line = self.line.trim_ascii();
        if !line.starts_with(b"{") {
            return Err(IngestChunkError::InvalidRow(row, "each line must be one JSON object".to_owned()));
        }
        // Skip schema validation for a schemaless stream, which accepts any JSON object as a row.
        let schema = Some(self.layout.schema()).filter(|schema| !schema.is_any_object());
        let parsed = self.parser.parse(schema, PublishFrameFormat::Plain, line);
        let parsed = parsed.map_err(|rejection| IngestChunkError::InvalidRow(row, rejection.to_string()))?;
        for canonical in parsed.rows.iter() {
            self.rows.push(0, 0, canonical).map_err(|error| IngestChunkError::InvalidRow(row, error.to_string()))?;
        }
        Ok(())
    }
}

/// Drains the buffered rows and returns their columns without the offset and timestamp.
fn take_declared_columns(rows: &mut batch_builder::RecordBatchBuilder) -> Result<Vec<ArrayRef>, ParquetCodecError> {
    let batch = rows.finish()?;
    Ok(batch.columns()[1..batch.num_columns() - 1].to_vec())
}

/// Replaces `line` with the next line, including its line feed. Returns false at the end of the file.
pub(super) fn read_until_newline(
    input: &mut BufReader<ByteCountingFileReader>,
    line: &mut Vec<u8>,
) -> Result<bool, String> {
    line.clear();
    append_until_newline(input, line)
}

/// Appends the next line, including its line feed. Returns false at the end of the file.
pub(super) fn append_until_newline(
    input: &mut BufReader<ByteCountingFileReader>,
    line: &mut Vec<u8>,
) -> Result<bool, String> {
    let before = line.len();
    loop {
        let available = match input.fill_buf() {
            Ok(available) => available,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error.to_string()),
        };
        let found = memchr::memchr(b'\n', available);
        let length = found.map_or(available.len(), |at| at + 1);
        line.extend_from_slice(&available[..length]);
        input.consume(length);
        if line.len() - before > MAX_LINE_BYTES {
            return Err(format!("the line is longer than {MAX_LINE_BYTES} bytes"));
        }
        if found.is_some() || length == 0 {
            return Ok(line.len() > before);
        }
    }
}
