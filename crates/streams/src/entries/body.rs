//! Parses the body of an insert into canonical rows, in chunks small enough to stay in the CPU cache.
//!
//! The scanner locates the entries. Runs of entries then go through the parser for WebSocket publish frames, so both
//! APIs validate and encode rows identically. Only a chunk that fails is parsed again entry by entry.

use std::collections::HashSet;

use serde_json::Value;
use streamcast_proto::json::JsonValue;
use streamcast_proto::{
    PublishFrameError, PublishFrameFormat, PublishFrameParser, RowBatch, Schema, json, truncate_detail,
};

use super::error::RequestError;
use super::limits::{MAX_ENTRIES, MAX_ENTRY_BYTES, MAX_ENTRY_LEVELS, MAX_FAILURES, MAX_KEY_CHARS, MAX_STORED_BYTES};
use super::scan::{JsonScanner, JsonSpan, JsonSyntaxError};

/// Approximate number of bytes of an insert's JSON entries that are parsed in one call.
const CHUNK_BYTES: usize = 48 << 10;

/// A parsed and schema-checked insert request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParsedInsertRequest {
    /// The `idempotencyKey` from the JSON request body, used to deduplicate retries of the insert.
    pub key: Option<String>,
    /// Whether the response lists the id, cursor and offset of every entry.
    pub return_entry_ids: bool,
    /// The rows to insert, normalized to the stream's canonical JSON encoding and ready for the journal writer.
    pub rows: RowBatch,
}

/// Entries that failed validation, as pairs of zero-based index in the batch and reason.
pub(crate) type InvalidEntries = Vec<(usize, String)>;

/// Parses the body of an insert and checks its entries against `schema`.
///
/// # Errors
/// `Invalid` for a malformed body, `TooLarge` if a size limit is exceeded, `Unprocessable` listing the invalid entries.
#[expect(clippy::allow_attributes, reason = "the lint does not fire in every build of this file")]
#[allow(dead_code, reason = "used by the tests and the fuzz targets")]
pub(crate) fn parse_insert(
    body: &[u8],
    schema: Option<&Schema>,
    parser: &mut PublishFrameParser,
) -> Result<ParsedInsertRequest, RequestError> {
    match parse_insert_partial(body, schema, parser)? {
        (insert, invalid) if invalid.is_empty() => Ok(insert),
        (_, invalid) => Err(RequestError::validation_failed(&invalid, false)),
    }
}

/// Parses the body of an insert and returns the valid rows together with the invalid entries, so that the caller can
/// also run the validator on the valid rows. Nothing may be inserted if any entry is invalid.
///
/// # Errors
/// As [`parse_insert`], except that `Unprocessable` is returned only once [`MAX_FAILURES`] entries are invalid.
pub(crate) fn parse_insert_partial(
    body: &[u8],
    schema: Option<&Schema>,
    parser: &mut PublishFrameParser,
) -> Result<(ParsedInsertRequest, InvalidEntries), RequestError> {
    let mut scanner = JsonScanner::new(body);
    let mut insert = ParsedInsertRequest { key: None, return_entry_ids: true, rows: RowBatch::default() };
    let mut entries = None;
    for_each_member(body, &mut scanner, |key, scanner| {
        match key {
            "idempotencyKey" => insert.key = parse_idempotency_key(body, scanner)?,
            "returnEntryIds" => {
                insert.return_entry_ids = match parse_span(body, scanner.value().map_err(syntax_error)?)? {
                    JsonValue::Bool(value) => value,
                    _ => return Err(RequestError::invalid("returnEntryIds must be true or false")),
                }
            }
            "entries" => {
                if scanner.peek() != Some(b'[') {
                    return Err(RequestError::invalid("entries must be an array"));
                }
                if let Some(rows) = schema.and_then(|schema| copy_entries(scanner, schema, parser)) {
                    entries = Some((rows, Vec::new()));
                    return Ok(());
                }
                let mut entry_parser = InsertEntriesParser::new(body, schema, parser);
                entry_parser.parse_array(scanner)?;
                entries = Some(entry_parser.finish()?);
            }
            _ => {
                return Err(RequestError::invalid(format!(
                    "unknown member {key:?}; entries belong in {{\"entries\":[…]}}"
                )));
            }
        }
        Ok(())
    })?;
    let (rows, invalid) = entries.ok_or_else(|| RequestError::invalid("entries is missing"))?;
    insert.rows = rows;
    Ok((insert, invalid))
}

/// Takes the entries in one pass if they are flat, valid and near canonical form. Their array then ends at the body's
/// last bracket, unless the idempotency key follows and has one.
fn copy_entries(scanner: &mut JsonScanner<'_>, schema: &Schema, parser: &mut PublishFrameParser) -> Option<RowBatch> {
    let is_flat = !schema.columns().iter().any(|column| column.kind.is_nested());
    let array = &scanner.rest()[..=memchr::memrchr(b']', scanner.rest()).filter(|_| is_flat)?];
    let rows = parser.copy(schema, array)?;
    let fits = rows.count() <= MAX_ENTRIES && rows.body.len() <= MAX_STORED_BYTES;
    (fits && rows.iter().all(|row| row.len() <= MAX_ENTRY_BYTES)).then(|| {
        scanner.skip(array.len());
        rows
    })
}

/// Calls `visit` with the key of each member of the JSON object in `body`. `visit` must consume the member's value.
/// Duplicate keys are rejected as ambiguous.
pub(super) fn for_each_member<'a>(
    body: &[u8],
    scanner: &mut JsonScanner<'a>,
    mut visit: impl FnMut(&str, &mut JsonScanner<'a>) -> Result<(), RequestError>,
) -> Result<(), RequestError> {
    if scanner.peek() != Some(b'{') {
        // The request body does not start with `{` and will be rejected. Parse it only to choose the error: invalid
        // JSON, or valid JSON that is not an object.
        parse_span(body, JsonSpan { start: 0, end: body.len(), depth: 0 })?;
        return Err(RequestError::invalid("the body must be a JSON object"));
    }
    scanner.eat(b'{');
    let mut seen = HashSet::new();
    if !scanner.eat(b'}') {
        loop {
            let key = parse_span(body, scanner.string().map_err(syntax_error)?)?;
            scanner.require(b':', "expected ':'").map_err(syntax_error)?;
            if let JsonValue::String(key) = key {
                if seen.contains(&key) {
                    return Err(RequestError::invalid(format!("duplicate member {key:?}")));
                }
                visit(&key, scanner)?;
                seen.insert(key);
            }
            if scanner.eat(b'}') {
                break;
            }
            scanner.require(b',', "expected ',' or '}'").map_err(syntax_error)?;
        }
    }
    scanner.end().map_err(syntax_error)
}

/// Parses the value of `idempotencyKey`: a string of 1 to [`MAX_KEY_CHARS`] characters, or null for no key.
pub(super) fn parse_idempotency_key(
    body: &[u8],
    scanner: &mut JsonScanner<'_>,
) -> Result<Option<String>, RequestError> {
    match parse_span(body, scanner.value().map_err(syntax_error)?)? {
        JsonValue::Null => Ok(None),
        JsonValue::String(key) if (1..=MAX_KEY_CHARS).contains(&key.chars().count()) => Ok(Some(key)),
        _ => Err(RequestError::invalid(format!("idempotencyKey must be a string of 1 to {MAX_KEY_CHARS} characters"))),
    }
}

/// Parses the JSON value at `span`. Error positions are byte offsets in `body`.
pub(super) fn parse_span(body: &[u8], span: JsonSpan) -> Result<JsonValue, RequestError> {
    json::parse(&body[span.start..span.end])
        .map_err(|error| RequestError::invalid_json(format!("byte {}: {}", span.start + error.position, error.reason)))
}

pub(super) fn syntax_error(error: JsonSyntaxError) -> RequestError {
    RequestError::invalid_json(format!("byte {}: {}", error.at, error.message))
}

/// Incremental parser that turns the `entries` array of an insert into canonical rows.
struct InsertEntriesParser<'a> {
    body: &'a [u8],
    schema: Option<&'a Schema>,
    parser: &'a mut PublishFrameParser,
    rows: RowBatch,
    /// Byte ranges of the elements of the request's `entries` array that were located but not yet parsed. `first` is
    /// the array index of the first of them.
    pending: Vec<JsonSpan>,
    first: usize,
    chunk: Vec<u8>,
    failures: InvalidEntries,
}

impl<'a> InsertEntriesParser<'a> {
    fn new(body: &'a [u8], schema: Option<&'a Schema>, parser: &'a mut PublishFrameParser) -> Self {
        Self {
            body,
            schema,
            parser,
            rows: RowBatch::default(),
            pending: Vec::new(),
            first: 0,
            chunk: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Parses the JSON array at the scanner's position.
    fn parse_array(&mut self, scanner: &mut JsonScanner<'_>) -> Result<(), RequestError> {
        scanner.eat(b'[');
        if scanner.eat(b']') {
            return Err(RequestError::invalid("entries must not be empty"));
        }
        loop {
            let span = scanner.value().map_err(syntax_error)?;
            let index = self.first + self.pending.len();
            if index == MAX_ENTRIES {
                return Err(RequestError::too_large(format!("the batch exceeds the limit of {MAX_ENTRIES} entries")));
            }
            if span.end - span.start > MAX_ENTRY_BYTES {
                return Err(RequestError::too_large(format!(
                    "entry {index} exceeds the limit of {MAX_ENTRY_BYTES} bytes"
                )));
            }
            self.pending.push(span);
            if span.end - self.pending[0].start >= CHUNK_BYTES || span.depth > MAX_ENTRY_LEVELS {
                self.parse_chunk()?;
            }
            if scanner.eat(b']') {
                break;
            }
            scanner.require(b',', "expected ',' or ']'").map_err(syntax_error)?;
        }
        self.parse_chunk()
    }

    /// Parses the buffered JSON entries together, as if they were one WebSocket publish frame. If that fails, parses
    /// them one at a time to find the invalid ones.
    fn parse_chunk(&mut self) -> Result<(), RequestError> {
        let (Some(first), Some(last)) = (self.pending.first(), self.pending.last()) else { return Ok(()) };
        let deep = self.pending.iter().any(|span| span.depth > MAX_ENTRY_LEVELS);
        self.chunk.clear();
        self.chunk.push(b'[');
        self.chunk.extend_from_slice(&self.body[first.start..last.end]);
        self.chunk.push(b']');
        let parsed =
            if deep { None } else { self.parser.parse(self.schema, PublishFrameFormat::Plain, &self.chunk).ok() };
        match parsed {
            Some(frame) if frame.rows.count() == self.pending.len() => append(&mut self.rows, &frame.rows),
            _ => self.parse_individually()?,
        }
        if self.rows.body.len() > MAX_STORED_BYTES {
            return Err(RequestError::too_large(format!(
                "the batch exceeds the limit of {MAX_STORED_BYTES} bytes once omitted columns are filled in"
            )));
        }
        self.first += self.pending.len();
        self.pending.clear();
        if self.failures.len() >= MAX_FAILURES {
            return Err(RequestError::validation_failed(&self.failures[..MAX_FAILURES], true));
        }
        Ok(())
    }

    /// Parses the buffered elements of an insert's `entries` array one at a time to find the invalid ones. Stops early
    /// at the limit on batch size or on reported errors.
    fn parse_individually(&mut self) -> Result<(), RequestError> {
        for (index, span) in self.pending.iter().enumerate() {
            if self.rows.body.len() > MAX_STORED_BYTES || self.failures.len() >= MAX_FAILURES {
                break;
            }
            let text = &self.body[span.start..span.end];
            let reason = if span.depth > MAX_ENTRY_LEVELS {
                format!("nesting exceeds {MAX_ENTRY_LEVELS} levels")
            } else {
                match parse_span(self.body, *span)? {
                    JsonValue::Object(_) => match self.parser.parse(self.schema, PublishFrameFormat::Plain, text) {
                        Ok(frame) => {
                            append(&mut self.rows, &frame.rows);
                            continue;
                        }
                        Err(PublishFrameError::BadFrame(detail) | PublishFrameError::Rejected(detail)) => {
                            truncate_detail(&detail).into_owned()
                        }
                    },
                    other => format!("expected an object, found {}", other.kind()),
                }
            };
            self.failures.push((self.first + index, reason));
        }
        Ok(())
    }

    fn finish(self) -> Result<(RowBatch, InvalidEntries), RequestError> {
        if self.rows.count() + self.failures.len() != self.first {
            // Defensive check that cannot trigger: every element of the request's `entries` array yields exactly one
            // row or one validation error.
            return Err(RequestError::invalid_json("malformed entries array"));
        }
        Ok((self.rows, self.failures))
    }
}

fn append(rows: &mut RowBatch, more: &RowBatch) {
    let base = rows.body.len() as u32;
    rows.body.extend_from_slice(&more.body);
    rows.ends.extend(more.ends.iter().map(|end| end + base));
}

/// Parses a small request body into a JSON object.
///
/// # Errors
/// `Invalid` if the body is not a JSON object or has a duplicate top-level key.
pub fn parse_json_object(body: &[u8]) -> Result<serde_json::Map<String, Value>, RequestError> {
    let parsed = json::parse(body).map_err(|error| RequestError::invalid_json(error.to_string()))?;
    for_each_member(body, &mut JsonScanner::new(body), |_, scanner| scanner.value().map(|_| ()).map_err(syntax_error))?;
    // The body is parsed twice: the broker's strict parser decides what is valid JSON, and serde builds the tree that
    // callers need.
    match (parsed, json::deserialize(body)) {
        (JsonValue::Object(_), Ok(Value::Object(members))) => Ok(members),
        (JsonValue::Object(_), Err(error)) => Err(RequestError::invalid(error.to_string())),
        _ => Err(RequestError::invalid("the body must be a JSON object")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ErrorKind;

    fn schema() -> Schema {
        Schema::compile_text(
            r#"{"properties":{"id":{"type":"integer"},"name":{"type":["string","null"]}},"required":["id"]}"#,
            true,
        )
        .expect("a schema")
    }

    fn insert(body: &str) -> Result<ParsedInsertRequest, RequestError> {
        parse_insert(body.as_bytes(), Some(&schema()), &mut PublishFrameParser::new())
    }

    fn code(body: &str) -> &'static str {
        insert(body).map_or_else(|error| error.code, |_| "ok")
    }

    #[test]
    fn members_may_come_in_any_order() {
        let one = insert(r#"{"entries":[{"id":1},{"name":"a","id":2}],"idempotencyKey":"k","returnEntryIds":false}"#);
        let other = insert(
            r#" { "returnEntryIds" : false , "idempotencyKey":"k","entries":[ {"id":1} , {"id":2,"name":"a"} ] } "#,
        );
        let one = one.expect("valid");
        assert_eq!(other.as_ref(), Ok(&one));
        assert_eq!(one.rows.body, b"{\"id\":1,\"name\":null}\n{\"id\":2,\"name\":\"a\"}\n");
        assert_eq!((one.key.as_deref(), one.return_entry_ids), (Some("k"), false));
        assert_eq!(one.rows.ends, [21, 41]);
    }

    #[test]
    fn malformed_bodies_get_the_right_code() {
        for (body, answer) in [
            ("", "invalid_json"),
            ("{", "invalid_json"),
            ("[]", "invalid_request"),
            ("{}", "invalid_request"),
            (r#"{"entries":[]}"#, "invalid_request"),
            (r#"{"entries":{}}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}],"x":1}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}],"entries":[{"id":1}]}"#, "invalid_request"),
            (r#"{"idempotencyKey":"a","idempotency\u004bey":"b","entries":[{"id":1}]}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}],"idempotencyKey":5}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}],"idempotencyKey":""}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}],"idempotencyKey":null}"#, "ok"),
            (r#"{"entries":[{"id":1}],"returnEntryIds":1}"#, "invalid_request"),
            (r#"{"entries":[{"id":1}]} x"#, "invalid_json"),
            (r#"{"entries":[{"id":1} {"id":2}]}"#, "invalid_json"),
            (r#"{"entries":[{"id":1},]}"#, "invalid_json"),
            (r#"{"entries":[{"id":1]]}"#, "invalid_json"),
            (r#"{"entries":[{"id":1},{"id":nul}]}"#, "invalid_json"),
            ("{\"entries\":[{\"id\":1,\"name\":\"\u{1}\"}]}", "invalid_json"),
            (r#"{"entries":[{"id":1},{"id":"x"}]}"#, "validation_failed"),
            (r#"{"entries":[{"id":1},7]}"#, "validation_failed"),
            (r#"{"entries":[{"id":1},{"id":1,"z":1}]}"#, "validation_failed"),
        ] {
            assert_eq!(code(body), answer, "{body}");
        }
    }

    #[test]
    fn invalid_entries_are_listed_up_to_the_limit() {
        let entries: Vec<String> =
            (0..5000).map(|index| format!(r#"{{"id":{}}}"#, if index % 40 == 7 { "\"x\"" } else { "1" })).collect();
        let error = insert(&format!(r#"{{"entries":[{}]}}"#, entries.join(","))).expect_err("refused");
        let details = error.details.expect("details");
        let failures = details["failures"].as_array().expect("a list");
        assert_eq!((failures.len(), &details["truncated"]), (100, &Value::Bool(true)));
        assert!(
            failures.iter().zip(0..).all(|(failure, position)| failure["index"] == 7 + 40 * position),
            "{failures:?}"
        );
        let deep = format!(r#"{{"entries":[{{"id":1}},{}1{}]}}"#, r#"{"a":"#.repeat(33), "}".repeat(33));
        let error = parse_insert(deep.as_bytes(), None, &mut PublishFrameParser::new()).expect_err("refused");
        assert_eq!(error.details.expect("details")["failures"][0]["index"], 1);
        let fits = format!(r#"{{"entries":[{}1{}]}}"#, r#"{"a":"#.repeat(32), "}".repeat(32));
        assert!(parse_insert(fits.as_bytes(), None, &mut PublishFrameParser::new()).is_ok());
    }

    #[test]
    fn bodies_over_the_limits_get_413() {
        let many = format!(r#"{{"entries":[{}{{}}]}}"#, "{},".repeat(MAX_ENTRIES));
        let long = format!(r#"{{"entries":[{{"a":"{}"}}]}}"#, "x".repeat(MAX_ENTRY_BYTES));
        for body in [&many, &long] {
            let error = parse_insert(body.as_bytes(), None, &mut PublishFrameParser::new()).expect_err("refused");
            assert_eq!((error.kind, error.code), (ErrorKind::TooLarge, "request_too_large"));
        }
        let just = format!(r#"{{"entries":[{}{{}}]}}"#, "{},".repeat(MAX_ENTRIES - 1));
        let insert = parse_insert(just.as_bytes(), None, &mut PublishFrameParser::new()).expect("fits");
        assert_eq!(insert.rows.count(), MAX_ENTRIES);
    }

    #[test]
    fn duplicate_members_are_rejected() {
        for (body, answer) in [
            (r#"{"name":"a","validator":null}"#, None),
            (r#"{"schema":{"a":1,"a":2}}"#, None),
            (r#"{"validator":"true","validator":null}"#, Some("invalid_request")),
            (r#"["validator"]"#, Some("invalid_request")),
            (r#"{"validator":nul}"#, Some("invalid_json")),
        ] {
            assert_eq!(parse_json_object(body.as_bytes()).err().map(|error| error.code), answer, "{body}");
        }
    }

    proptest! {
        #[test]
        fn chunked_parsing_matches_parsing_one_frame(lengths in prop::collection::vec(0_usize..30_000, 1..12)) {
            let entries: Vec<String> = lengths
                .iter()
                .enumerate()
                .map(|(id, length)| format!(r#"{{"id":{id},"name":"{}"}}"#, "é\\n".repeat(*length / 4)))
                .collect();
            let frame = format!("[{}]", entries.join(","));
            let whole = PublishFrameParser::new().parse(Some(&schema()), PublishFrameFormat::Plain, frame.as_bytes()).expect("valid");
            let body = format!(r#"{{"entries":{frame}}}"#);
            prop_assert_eq!(insert(&body).expect("valid").rows, whole.rows);
        }

        #[test]
        fn arbitrary_bytes_never_panic(body in prop::collection::vec(prop::sample::select(
            &b"{}[]\",:\\ 1aentriesidnull"[..]), 0..60)) {
            let _ = parse_insert(&body, None, &mut PublishFrameParser::new());
            let mut inside = b"{\"entries\":[".to_vec();
            inside.extend(&body);
            inside.extend(b"]}");
            let _ = parse_insert(&inside, None, &mut PublishFrameParser::new());
        }
    }
}
