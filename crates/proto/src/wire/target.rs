//! Parsing of WebSocket request targets: `/<name>?offset=…&where=…&conflate=…&publish&publisher=…`
//! (docs/reference/protocol.md#urls-and-parameters).

use super::control::Notices;
use super::range::RangeParams;
use crate::filter::parse::ParsedRowFilter;

/// Maximum name length of a stream managed through the control API, in bytes.
const MAX_MANAGED_NAME_BYTES: usize = 128;

/// Maximum length of an exactly-once publisher id, in bytes of UTF-8.
pub const MAX_PUBLISHER_ID_BYTES: usize = 128;

/// Maximum number of digits in the `offset=` parameter.
const MAX_OFFSET_DIGITS: usize = 4300;

/// Value of the `offset=` query parameter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OffsetQueryParam {
    /// A non-negative offset; 0 means the earliest row.
    At(i64),
    /// A valid integer above `i64::MAX`, as decimal digits. No stream reaches such an offset.
    BeyondI64(String),
}

/// Default and maximum conflation interval, in milliseconds.
const DEFAULT_EVERY_MS: u32 = 100;
const MAX_EVERY_MS: u32 = 60_000;

/// Maximum heartbeat interval, in seconds.
const MAX_HEARTBEAT_S: u8 = 60;

/// Maximum number of `conflate=` key columns. Each one is looked up in every row.
const MAX_KEY_COLUMNS: usize = 16;

/// Maximum length of the `conflate=` value, in bytes. Streams without a schema accept any names, and each subscriber
/// keeps a copy.
const MAX_KEY_NAMES_BYTES: usize = 4_096;

/// Conflation settings from the `conflate=` and `every_ms=` query parameters (docs/reference/protocol.md#conflation).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflationQueryParams {
    /// Names of the key columns; non-empty and without duplicates.
    pub columns: Vec<String>,
    /// Minimum interval between two rows with the same key, in milliseconds.
    pub every_ms: u32,
}

/// Encoding of the rows on a connection: the `format=` query parameter (docs/reference/protocol.md#arrow).
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum WireFormat {
    /// JSON text frames.
    #[default]
    Json,
    /// Binary messages that each hold an Arrow IPC stream.
    Arrow,
}

/// Parsed path and query of a WebSocket upgrade request.
#[derive(Debug, Clone, PartialEq)]
pub struct RequestTarget {
    /// Percent-decoded stream name. Not validated; the stream may not exist.
    pub name: String,
    /// Offset at which to start a replay; `None` for live rows only.
    pub offset: Option<OffsetQueryParam>,
    /// The `since=`, `until=`, `last=` and `snapshot=` parameters.
    pub range: RangeParams,
    /// The `where=` filter, not yet checked against the stream's schema.
    pub filter: Option<ParsedRowFilter>,
    /// Conflation settings, not yet checked against the stream's schema.
    pub conflate: Option<ConflationQueryParams>,
    /// The `columns=` list, not yet [parsed](crate::RowProjection::parse).
    pub columns: Option<String>,
    /// Encoding of the rows that are sent or published.
    pub format: WireFormat,
    /// Heartbeat interval in seconds, from 1 to 60; `None` for no heartbeats.
    pub heartbeat_s: Option<u8>,
    /// Whether a subscriber requests [progress messages](crate::StreamProgress).
    pub progress: bool,
    /// Whether `backfills=false` keeps backfills from a subscriber that has a start.
    pub skips_backfills: bool,
    /// Whether the connection is a publisher rather than a subscriber.
    pub publish: bool,
    /// Exactly-once publisher id.
    pub publisher: Option<String>,
    /// The control messages that a subscriber requests.
    pub notices: Notices,
    /// Whether the connection carries many subscriptions. It then names no stream.
    pub multiplex: bool,
    /// Whether the client can use rings in shared memory.
    pub shared_memory: bool,
}

/// Error for an invalid request target, answered with close code 4400. Includes the stream name and action, which
/// authorization still needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct InvalidRequestTarget {
    /// Human-readable explanation of why the request's URL is invalid.
    pub detail: String,
    /// Percent-decoded stream name.
    pub name: String,
    /// Whether the query contains the `publish` parameter.
    pub publish: bool,
}

/// Parses the raw request target of a WebSocket upgrade request.
///
/// # Errors
/// [`InvalidRequestTarget`] for the first invalid query parameter (docs/reference/protocol.md#urls-and-parameters). The stream
/// name is not checked.
pub fn parse_target(raw_target: &[u8]) -> Result<RequestTarget, InvalidRequestTarget> {
    let (path, query) = match memchr::memchr(b'?', raw_target) {
        Some(at) => (&raw_target[..at], &raw_target[at + 1..]),
        None => (raw_target, &b""[..]),
    };
    let path = percent_decode(path, false);
    let name = path.trim_start_matches('/').to_owned();
    let pairs = query.split(|&byte| byte == b'&').filter(|segment| !segment.is_empty()).map(|segment| {
        let (key, value) = match memchr::memchr(b'=', segment) {
            Some(at) => (&segment[..at], &segment[at + 1..]),
            None => (segment, &b""[..]),
        };
        (percent_decode(key, true), percent_decode(value, true))
    });
    parse_parameters(name, pairs)
}

/// Checks the decoded parameters of a request for the stream `name`.
pub(super) fn parse_parameters(
    name: String,
    pairs: impl IntoIterator<Item = (String, String)>,
) -> Result<RequestTarget, InvalidRequestTarget> {
    let parameters = QueryParameters::collect(pairs);
    let publish = parameters.publish.is_some();
    let format = if parameters.format.as_deref() == Some("arrow") { WireFormat::Arrow } else { WireFormat::Json };
    let rest = || Ok::<_, String>((parameters.range()?, parameters.heartbeat_s()?, parameters.notices(&name)?));
    match parameters.check().and_then(|checked| Ok((checked, rest()?))) {
        Ok(((offset, filter, conflate), (range, heartbeat_s, notices))) => {
            let skips_backfills = parameters.backfills.is_some();
            let QueryParameters { columns, progress, publisher, multiplex, shared_memory, .. } = parameters;
            Ok(RequestTarget {
                name,
                offset,
                range,
                filter,
                conflate,
                columns,
                format,
                heartbeat_s,
                progress,
                skips_backfills,
                publish,
                publisher,
                notices,
                multiplex,
                shared_memory,
            })
        }
        Err(detail) => Err(InvalidRequestTarget { detail, name, publish }),
    }
}

/// Returns the resource that a request target must be authorized for, and whether the connection publishes. Works on
/// invalid targets too, because authorization comes first (docs/reference/protocol.md#handshake).
///
/// Only one leading slash is stripped: `//name` reaches the same stream as `/name`, but needs its own grant. A
/// multiplexed connection has no resource: it needs the action on any stream, and each subscription is checked later.
#[must_use]
pub fn target_access(raw_target: &[u8]) -> (Option<String>, bool) {
    if has_parameter(raw_target, "multiplex") {
        return (None, false);
    }
    let path = percent_decode(raw_target.split(|&byte| byte == b'?').next().unwrap_or_default(), false);
    (Some(path.strip_prefix('/').unwrap_or(&path).to_owned()), has_parameter(raw_target, "publish"))
}

/// Returns whether the query of a request target has the parameter `name`. Works on invalid targets too.
#[must_use]
pub fn has_parameter(raw_target: &[u8], name: &str) -> bool {
    let query = raw_target.splitn(2, |&byte| byte == b'?').nth(1).unwrap_or_default();
    let mut keys = query.split(|&byte| byte == b'&').filter_map(|pair| pair.split(|&byte| byte == b'=').next());
    keys.any(|key| percent_decode(key, true) == name)
}

/// Returns whether `name` is valid for a managed stream: up to 128 ASCII letters, digits, `_`, `.` and `-`, starting
/// with a letter or digit.
#[must_use]
pub fn is_managed_name(name: &str) -> bool {
    let bytes = name.as_bytes();
    bytes.len() <= MAX_MANAGED_NAME_BYTES
        && bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}

/// Decoded query parameters of a request target. For a repeated key the last value wins.
#[derive(Default)]
struct QueryParameters {
    offset: Option<String>,
    filter: Option<String>,
    conflate: Option<String>,
    every_ms: Option<String>,
    columns: Option<String>,
    format: Option<String>,
    heartbeat_s: Option<String>,
    progress: bool,
    backfills: Option<String>,
    publish: Option<String>,
    publisher: Option<String>,
    range: Vec<(String, String)>,
    /// Every value of `control`, because the subprotocol adds one.
    control: Vec<String>,
    multiplex: bool,
    shared_memory: bool,
    /// Whether there is a parameter that a multiplexed connection does not take.
    concerns_one_stream: bool,
    unknown: Vec<String>,
}

/// A subscriber's validated offset, filter and conflation parameters.
type SubscriberQueryParams = (Option<OffsetQueryParam>, Option<ParsedRowFilter>, Option<ConflationQueryParams>);

impl QueryParameters {
    fn collect(pairs: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut parameters = QueryParameters::default();
        for (key, value) in pairs {
            let value = Some(value);
            parameters.concerns_one_stream |= !matches!(key.as_str(), "multiplex" | "heartbeat_s" | "shared_memory");
            match key.as_str() {
                "multiplex" => parameters.multiplex = true,
                "shared_memory" => parameters.shared_memory = true,
                "control" => parameters.control.extend(value),
                "offset" => parameters.offset = value,
                "where" => parameters.filter = value,
                "conflate" => parameters.conflate = value,
                "every_ms" => parameters.every_ms = value,
                "columns" => parameters.columns = value,
                "format" => parameters.format = value,
                "heartbeat_s" => parameters.heartbeat_s = value,
                "progress" => parameters.progress = true,
                "backfills" => parameters.backfills = value,
                "publish" => parameters.publish = value,
                "publisher" => parameters.publisher = value,
                name if RangeParams::NAMES.contains(&name) => parameters.range.extend(value.map(|value| (key, value))),
                _ => parameters.unknown.push(key),
            }
        }
        parameters.unknown.sort();
        parameters.unknown.dedup();
        parameters
    }

    /// Validates the query parameters, in the order that the protocol specifies. Error texts must not contain the word
    /// `publisher`, because clients take that word to mean that exactly-once publishing is unsupported.
    fn check(&self) -> Result<SubscriberQueryParams, String> {
        if !self.unknown.is_empty() {
            let names = self.unknown.join(",");
            return Err(if names.contains("publisher") {
                "unknown query parameter".to_owned()
            } else {
                format!("unknown query parameter: {names}")
            });
        }
        let filter = match &self.filter {
            Some(text) => Some(ParsedRowFilter::parse(text).map_err(|error| error.to_string())?),
            None => None,
        };
        if !matches!(self.format.as_deref(), None | Some("json" | "arrow")) {
            return Err("format must be json or arrow".to_owned());
        }
        if self.backfills.as_ref().is_some_and(|value| value != "false" || self.publish.is_some()) {
            return Err("backfills can only be false, and only for a subscriber".to_owned());
        }
        if self.publish.is_some() {
            if self.offset.is_some() {
                return Err("publish cannot be combined with offset".to_owned());
            }
            if filter.is_some() {
                return Err("publish cannot be combined with where".to_owned());
            }
            if self.conflate.is_some() {
                return Err("publish cannot be combined with conflate".to_owned());
            }
            if self.columns.is_some() {
                return Err("publish cannot be combined with columns".to_owned());
            }
            if self.progress {
                return Err("publish cannot be combined with progress".to_owned());
            }
            if self.publisher.as_ref().is_some_and(|id| id.is_empty() || id.len() > MAX_PUBLISHER_ID_BYTES) {
                return Err(format!("the exactly-once id must have 1 to {MAX_PUBLISHER_ID_BYTES} bytes"));
            }
        } else if self.publisher.is_some() {
            return Err("an exactly-once id requires publish".to_owned());
        }
        let offset = match &self.offset {
            Some(text) => Some(offset(text)?),
            None => None,
        };
        Ok((offset, filter, self.conflation()?))
    }

    fn range(&self) -> Result<RangeParams, String> {
        if let Some((name, _)) = self.range.first().filter(|_| self.publish.is_some()) {
            return Err(format!("publish cannot be combined with {name}"));
        }
        let get = |name: &str| self.range.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str());
        RangeParams::parse_request(get, self.offset.is_some()).map_err(|error| error.to_string())
    }

    /// Also checks that `multiplex` stands alone.
    fn notices(&self, stream: &str) -> Result<Notices, String> {
        if self.multiplex && (self.concerns_one_stream || !stream.is_empty()) {
            return Err("multiplex takes no stream, and no other parameter than heartbeat_s".to_owned());
        }
        if !self.control.is_empty() && (self.publish.is_some() || self.progress) {
            return Err("control cannot be combined with publish or progress".to_owned());
        }
        Notices::parse(self.control.iter().flat_map(|names| names.split(',')))
    }

    fn heartbeat_s(&self) -> Result<Option<u8>, String> {
        let Some(text) = &self.heartbeat_s else { return Ok(None) };
        match text.parse() {
            Ok(seconds @ 1..=MAX_HEARTBEAT_S) => Ok(Some(seconds)),
            _ => Err(format!("heartbeat_s must be a number from 1 to {MAX_HEARTBEAT_S}")),
        }
    }

    fn conflation(&self) -> Result<Option<ConflationQueryParams>, String> {
        let Some(columns) = &self.conflate else {
            return match self.every_ms {
                Some(_) => Err("every_ms requires conflate".to_owned()),
                None => Ok(None),
            };
        };
        if columns.split(',').nth(MAX_KEY_COLUMNS).is_some() {
            return Err(format!("conflate is limited to {MAX_KEY_COLUMNS} columns"));
        }
        if columns.len() > MAX_KEY_NAMES_BYTES {
            return Err(format!("conflate is limited to {MAX_KEY_NAMES_BYTES} bytes"));
        }
        let columns: Vec<String> = columns.split(',').map(str::to_owned).collect();
        let is_duplicate = |(at, column): (usize, &String)| columns[..at].contains(column);
        if columns.iter().any(String::is_empty) || columns.iter().enumerate().any(is_duplicate) {
            return Err("conflate must be a comma-separated list of distinct columns".to_owned());
        }
        let every_ms = match &self.every_ms {
            None => DEFAULT_EVERY_MS,
            Some(text) => {
                let number = match offset(text) {
                    Ok(OffsetQueryParam::At(number)) => u32::try_from(number).ok(),
                    _ => None,
                };
                let in_range = number.filter(|ms| (1..=MAX_EVERY_MS).contains(ms));
                in_range.ok_or_else(|| format!("every_ms must be a number from 1 to {MAX_EVERY_MS}"))?
            }
        };
        Ok(Some(ConflationQueryParams { columns, every_ms }))
    }
}

/// Percent-decodes `text`. Invalid UTF-8 becomes U+FFFD, and malformed escapes are kept literally.
#[must_use]
pub fn percent_decode(text: &[u8], plus_is_space: bool) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'%' => match tail {
                [high, low, tail @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                    let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
                    out.push(digit(*high) << 4 | digit(*low));
                    rest = tail;
                }
                _ => out.push(b'%'),
            },
            b'+' if plus_is_space => out.push(b' '),
            _ => out.push(byte),
        }
    }
    String::from_utf8(out).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

fn offset(text: &str) -> Result<OffsetQueryParam, String> {
    let text = text.trim();
    let (negative, digits) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    // Accept single underscores between the offset's digits, as in `1_000`, for compatibility with the Python server's
    // `int()` parsing.
    if !digits.split('_').all(|run| !run.is_empty() && run.bytes().all(|byte| byte.is_ascii_digit())) {
        return Err("offset must be an integer; 0 is the earliest row".to_owned());
    }
    let digits = digits.replace('_', "");
    if digits.len() > MAX_OFFSET_DIGITS {
        return Err(format!("offset must be an integer of at most {MAX_OFFSET_DIGITS} digits"));
    }
    let digits = match digits.trim_start_matches('0') {
        "" => return Ok(OffsetQueryParam::At(0)),
        digits => digits,
    };
    if negative {
        return Err("offset must not be negative; 0 is the earliest row".to_owned());
    }
    Ok(digits.parse().map_or_else(|_| OffsetQueryParam::BeyondI64(digits.to_owned()), OffsetQueryParam::At))
}

#[cfg(test)]
mod tests;
