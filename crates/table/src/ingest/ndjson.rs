//! Reads NDJSON files for bulk loading, with the same parser, validation and error texts as published rows.

use std::io::BufRead as _;

use streamcast_columnar::{
    BulkLoadRowBatch, IngestChunkError, IngestOptions, RecordBatchBuilder, TableLayout, abbreviate,
};
use streamcast_proto::{PublishFrameFormat, PublishFrameParser, RowBatch};

use super::input::TextInput;
use super::json_convert::{JsonMembers, convert_row};
use super::source::{CHUNK_BYTES, CHUNK_ROWS};

/// Maximum length of an input line in bytes.
pub(super) const MAX_LINE_BYTES: usize = 64 << 20;

pub(super) struct NdjsonReader {
    input: TextInput,
    layout: TableLayout,
    options: IngestOptions,
    parser: PublishFrameParser,
    rows: RecordBatchBuilder,
    /// Whether lines go through [`convert_row`]. That is slower, so it starts with the first line that needs it.
    converts: bool,
}

impl NdjsonReader {
    pub(super) fn new(input: TextInput, options: &IngestOptions, layout: &TableLayout) -> Self {
        Self {
            input,
            layout: layout.clone(),
            options: options.clone(),
            parser: PublishFrameParser::new(),
            rows: RecordBatchBuilder::new(layout.clone()),
            converts: options.epoch_unit.is_some(),
        }
    }

    pub(super) fn next_chunk(&mut self) -> Result<Option<BulkLoadRowBatch>, IngestChunkError> {
        let mut line = Vec::new();
        while self.rows.len() < CHUNK_ROWS && self.rows.bytes() < CHUNK_BYTES {
            let row = self.rows.len() as u64;
            let invalid = |reason| IngestChunkError::InvalidRow(row, reason);
            let Some(object) = next_object(&mut self.input, &mut line).map_err(invalid)? else { break };
            for canonical in self.parse(object).map_err(invalid)?.iter() {
                self.rows.push(0, 0, canonical).map_err(|error| invalid(error.to_string()))?;
            }
        }
        let rows = self.rows.len();
        if rows == 0 {
            return Ok(None);
        }
        let batch = self.rows.finish().map_err(IngestChunkError::unreadable)?;
        Ok(Some(BulkLoadRowBatch { columns: batch.columns()[1..batch.num_columns() - 1].to_vec(), rows }))
    }

    fn parse(&mut self, line: &[u8]) -> Result<RowBatch, String> {
        // A schemaless stream accepts any JSON object as a row.
        let schema = Some(self.layout.schema()).filter(|schema| !schema.is_any_object());
        let mut parse = |line: &[u8]| {
            let frame = self.parser.parse(schema, PublishFrameFormat::Plain, line);
            frame.map(|frame| frame.rows).map_err(|rejection| rejection.to_string())
        };
        let Some(schema) = schema else { return parse(line) };
        if !self.converts
            && let Ok(rows) = parse(line)
        {
            return Ok(rows);
        }
        self.converts = true;
        let Some(members) = JsonMembers::parse(line) else { return parse(line) };
        parse(&convert_row(&members, schema, &self.options)?).map_err(|reason| with_value(reason, &members))
    }
}

/// Appends the value of the column that a rejection names.
fn with_value(reason: String, members: &JsonMembers<'_>) -> String {
    let is_named = |key: &str| {
        let rest = reason.split_once("column ").and_then(|(_, path)| path.strip_prefix(key));
        rest.is_some_and(|rest| rest.starts_with([' ', '.', '[', ',']))
    };
    match members.0.iter().filter(|(key, _)| is_named(key)).max_by_key(|(key, _)| key.len()) {
        Some((_, value)) => format!("{reason} (value: {})", abbreviate(value.get())),
        None => reason,
    }
}

/// Reads the next line that is not blank into `line`, and returns it trimmed. Returns `None` at the end of the file.
pub(super) fn next_object<'a>(input: &mut TextInput, line: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, String> {
    line.clear();
    while line.trim_ascii().is_empty() {
        line.clear();
        if !append_line(input, line)? {
            return Ok(None);
        }
    }
    match line.trim_ascii() {
        object @ [b'{', ..] => Ok(Some(object)),
        other => {
            Err(format!("each line must be one JSON object (value: {})", abbreviate(&String::from_utf8_lossy(other))))
        }
    }
}

/// Appends the next line, including its line feed. Returns false at the end of the file.
pub(super) fn append_line(input: &mut TextInput, line: &mut Vec<u8>) -> Result<bool, String> {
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
