//! Reads NDJSON files for bulk loading, with the same parser, validation and error texts as published rows.

use memchr::memmem::Finder;
use streamcast_columnar::{
    BulkLoadRowBatch, IngestChunkError, IngestOptions, NumberText, RecordBatchBuilder, SpellingSurvey, TableLayout,
    abbreviate, is_plausible_epoch,
};
use streamcast_proto::{ColumnDataType, EpochUnit, PublishFrameFormat, PublishFrameParser, RowBatch, Schema};

use super::input::TextInput;
use super::json_convert::{JsonMembers, convert_row};
use super::lines::{TextError, append_line};
use super::source::{CHUNK_BYTES, CHUNK_ROWS, ReopenFn, SourceRows, text_error};

pub(super) struct NdjsonReader {
    input: TextInput,
    /// `None` once `survey` covers the whole file.
    reopen: Option<ReopenFn>,
    survey: SpellingSurvey,
    layout: TableLayout,
    options: IngestOptions,
    parser: PublishFrameParser,
    rows: RecordBatchBuilder,
    /// Whether lines go through [`convert_row`]. That is slower, so it starts with the first line that needs it.
    converts: bool,
    /// Whether some line was loaded as it is.
    has_unconverted_rows: bool,
    has_doubles: bool,
    /// The key of each epoch column in a canonical row, and its unit.
    epoch_keys: Vec<(Finder<'static>, EpochUnit)>,
}

/// Whether `kind` or a type within it satisfies `is_wanted`.
fn contains(kind: &ColumnDataType, is_wanted: fn(&ColumnDataType) -> bool) -> bool {
    match kind {
        ColumnDataType::Struct(fields) => fields.as_slice().iter().any(|field| contains(&field.kind, is_wanted)),
        ColumnDataType::List(inner) | ColumnDataType::Map(inner) => contains(&inner.kind, is_wanted),
        scalar => is_wanted(scalar),
    }
}

impl NdjsonReader {
    pub(super) fn new(input: TextInput, reopen: ReopenFn, options: &IngestOptions, layout: &TableLayout) -> Self {
        let columns = layout.schema().columns();
        let needs_conversion = |kind: &ColumnDataType| {
            contains(kind, |kind| *kind == ColumnDataType::Float32)
                || (kind.is_nested() && contains(kind, |kind| matches!(kind, ColumnDataType::EpochTime(_))))
        };
        let epoch_keys = columns.iter().filter_map(|column| match column.kind {
            ColumnDataType::EpochTime(unit) => Some((Finder::new(column.key_prefix()).into_owned(), unit)),
            _ => None,
        });
        let has_options = options.epoch_unit.is_some()
            || options.decimal_mark.is_some()
            || !options.null_words.is_empty()
            || !options.time_formats.is_empty();
        Self {
            input,
            reopen: Some(reopen),
            survey: SpellingSurvey::new(layout.schema(), options, None),
            layout: layout.clone(),
            options: options.clone(),
            parser: PublishFrameParser::new(),
            rows: RecordBatchBuilder::new(layout.clone()),
            converts: has_options || columns.iter().any(|column| needs_conversion(&column.kind)),
            has_unconverted_rows: false,
            has_doubles: columns.iter().any(|column| contains(&column.kind, |kind| *kind == ColumnDataType::Float64)),
            epoch_keys: epoch_keys.collect(),
        }
    }

    pub(super) fn next_chunk(&mut self) -> Result<Option<BulkLoadRowBatch>, IngestChunkError> {
        let mut line = Vec::new();
        while self.rows.len() < CHUNK_ROWS && self.rows.bytes() < CHUNK_BYTES {
            let row = self.rows.len() as u64;
            let invalid = |reason| IngestChunkError::InvalidRow(row, reason);
            let Some(object) = next_object(&mut self.input, &mut line).map_err(|error| text_error(error, row))? else {
                break;
            };
            let mut parsed = self.parse(object);
            if parsed.is_err() && self.survey_file()? {
                parsed = self.parse(object);
            }
            for canonical in parsed.map_err(invalid)?.iter() {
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

    /// Learns how the whole file writes numbers and dates in strings. Returns false if that is already known.
    fn survey_file(&mut self) -> Result<bool, IngestChunkError> {
        let Some(SourceRows::Lines(mut lines)) = self.reopen.take().map(|reopen| reopen()).transpose()? else {
            return Ok(false);
        };
        let mut line = Vec::new();
        while let Some(members) = next_object(&mut lines, &mut line).ok().flatten().and_then(JsonMembers::parse) {
            observe(&mut self.survey, &members, self.layout.schema());
        }
        self.survey.settle();
        Ok(true)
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
            && !(self.has_doubles && has_long_number(line))
            && let Ok(rows) = parse(line)
            && rows.iter().all(|row| has_plausible_epochs(row, &self.epoch_keys))
        {
            self.has_unconverted_rows = true;
            return Ok(rows);
        }
        if !self.converts && self.has_unconverted_rows {
            // The decimals of those lines were read with a point, and the others must agree.
            let columns = schema.columns().iter().enumerate();
            let decimals = columns.filter(|(_, column)| matches!(column.kind, ColumnDataType::Decimal { .. }));
            decimals.for_each(|(index, _)| self.survey.observe(index, "0.0"));
        }
        self.converts = true;
        let Some(members) = JsonMembers::parse(line) else { return parse(line) };
        observe(&mut self.survey, &members, schema);
        if self.reopen.is_some() && !self.survey.settle() {
            return Err("has a value that only a survey of the file can settle".to_owned());
        }
        parse(&convert_row(&members, schema, &self.survey, &self.options)?)
            .map_err(|reason| with_value(reason, &members))
    }
}

/// Shows `survey` the strings of a row.
fn observe(survey: &mut SpellingSurvey, row: &JsonMembers<'_>, schema: &Schema) {
    for ((_, value), column) in row.0.iter().zip(row.columns(schema)) {
        if let Some((column, text)) = column.zip(value.get().strip_circumfix('"', '"')) {
            survey.observe(column, text);
        }
    }
}

/// Whether `line` has anything that looks like a number that a double would round. Publishers' numbers are not checked.
fn has_long_number(line: &[u8]) -> bool {
    let numbers = line.split(|byte| !matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'-' | b'+'));
    // The parser refuses long integers. The shortest number that underflows is 1e-324.
    let may_round = |text: &&[u8]| {
        (text.len() > 15 && text.contains(&b'.')) || (text.len() > 5 && text.iter().any(u8::is_ascii_alphabetic))
    };
    numbers
        .filter(may_round)
        .filter_map(|text| NumberText::parse(str::from_utf8(text).ok()?))
        .any(|number| !number.fits_f64)
}

/// Whether the number after each of `keys` in a canonical row is plausible for its unit.
fn has_plausible_epochs(row: &[u8], keys: &[(Finder<'_>, EpochUnit)]) -> bool {
    keys.iter().all(|(key, unit)| {
        key.find_iter(row).all(|at| {
            let value = row[at + key.needle().len()..].split(|byte| b",}".contains(byte)).next();
            let count = value.and_then(|value| str::from_utf8(value).ok()?.parse().ok());
            count.is_none_or(|count| is_plausible_epoch(count, *unit))
        })
    })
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

/// Replaces each `NaN` outside of strings, which Python writes for a missing number.
fn null_for_nan(line: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(line.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in line {
        out.push(byte);
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        if !is_in_string && out.ends_with(b"NaN") {
            out.splice(out.len() - 3.., *b"null");
        }
    }
    out
}

/// Reads the next line that is not blank into `line`, and returns it trimmed. Returns `None` at the end of the file.
pub(super) fn next_object<'a>(input: &mut TextInput, line: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, TextError> {
    line.clear();
    while line.trim_ascii().is_empty() {
        line.clear();
        if !append_line(input, line)? {
            return Ok(None);
        }
    }
    if memchr::memmem::find(line, b"NaN").is_some() {
        *line = null_for_nan(line);
    }
    match line.trim_ascii() {
        object @ [b'{', ..] => Ok(Some(object)),
        other => {
            let value = abbreviate(&String::from_utf8_lossy(other));
            let advice = if other.starts_with(b"[") { "; `jq -c '.[]'` converts an array" } else { "" };
            Err(TextError::Malformed(format!("each line must be one JSON object{advice} (value: {value})")))
        }
    }
}
