//! Parsing of control API requests: path, query, headers and body.

use std::borrow::Cow;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderMap, Request};
use http_body_util::LengthLimitError;
use streamcast_proto::json::JsonValue;
use streamcast_proto::{json, percent_decode};
use streamcast_streams::{ControlApiError, StreamListCursor};

use crate::http::body::read_body;
use crate::http::content_encoding;

/// Maximum length of an idempotency key in characters.
const MAX_KEY_CHARS: usize = 128;
/// Maximum and default number of streams per page.
const MAX_LIMIT: usize = 1_000;
const DEFAULT_LIMIT: usize = 100;

/// Returns the percent-decoded path segment after `/control/v1/<collection>/`.
pub(super) fn resource_name(path: &str) -> String {
    percent_decode(path.split('/').nth(4).unwrap_or_default().as_bytes(), false)
}

/// The `limit` and `cursor` parameters of a stream listing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StreamListParams {
    pub(super) limit: usize,
    pub(super) cursor: Option<StreamListCursor>,
}

/// Splits a query string into percent-decoded key-value pairs.
pub(crate) fn query_pairs(query: &str) -> impl Iterator<Item = (String, String)> {
    query.split('&').filter(|segment| !segment.is_empty()).map(|segment| {
        let (key, value) = segment.split_once('=').unwrap_or((segment, ""));
        (percent_decode(key.as_bytes(), true), percent_decode(value.as_bytes(), true))
    })
}

/// Parses an integer like Python's `int()`: surrounding whitespace, a plus sign, leading zeros and `_` between digits
/// are allowed.
fn parse_lenient_integer(text: &str) -> Option<usize> {
    let text = text.trim();
    let digits = text.strip_prefix('+').unwrap_or(text);
    let is_group = |group: &str| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit());
    if digits.split('_').all(is_group) { digits.replace('_', "").parse().ok() } else { None }
}

/// Parses the query of a stream listing. If a key is repeated, only its last value is used and validated.
pub(super) fn parse_list_params(query: Option<&str>) -> Result<StreamListParams, ControlApiError> {
    let (mut limit, mut cursor) = (None, None);
    for (key, value) in query_pairs(query.unwrap_or_default()) {
        match key.as_str() {
            "limit" => limit = Some(value),
            "cursor" => cursor = Some(value),
            _ => return Err(ControlApiError::InvalidPagination),
        }
    }
    let limit = limit
        .map_or(Some(DEFAULT_LIMIT), |limit| parse_lenient_integer(&limit))
        .filter(|limit| (1..=MAX_LIMIT).contains(limit));
    let cursor =
        cursor.map(|cursor| StreamListCursor::parse(&cursor).ok_or(ControlApiError::InvalidPagination)).transpose()?;
    Ok(StreamListParams { limit: limit.ok_or(ControlApiError::InvalidPagination)?, cursor })
}

/// Extracts and validates the `Idempotency-Key` header of a mutation.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<String, ControlApiError> {
    let key = headers.get("idempotency-key").map(|key| key.as_bytes().trim_ascii()).unwrap_or_default();
    if key.is_empty() {
        return Err(ControlApiError::IdempotencyKeyRequired);
    }
    match std::str::from_utf8(key) {
        Ok(text) if key.len() <= MAX_KEY_CHARS && key.iter().all(u8::is_ascii_graphic) => Ok(text.to_owned()),
        _ => Err(ControlApiError::InvalidIdempotencyKey),
    }
}

/// Returns a header's value, joining repeated headers with commas (RFC 9110 section 5.3).
pub(super) fn joined_header(headers: &HeaderMap, name: HeaderName) -> Option<String> {
    let mut values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    let first = values.next()?;
    Some(values.fold(first, |joined, value| Cow::Owned(format!("{joined}, {value}"))).into_owned())
}

/// Reads a JSON body. Checks media type, content encoding, size and syntax, in that order.
pub(super) async fn json_body(request: Request<Body>, max_bytes: usize) -> Result<JsonValue, ControlApiError> {
    let media_type = joined_header(request.headers(), CONTENT_TYPE).unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default().trim();
    if !media_type.eq_ignore_ascii_case("application/json") {
        return Err(ControlApiError::JsonRequired);
    }
    if content_encoding::unsupported_encodings(request.headers()).is_some() {
        return Err(ControlApiError::IdentityEncodingRequired);
    }
    let content_length =
        request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if content_length.is_some_and(|length| length > max_bytes as u64) {
        return Err(ControlApiError::BodyTooLarge);
    }
    match read_body(request.into_body(), max_bytes).await {
        Ok(body) => {
            // Skip a byte order mark, as the Python server does.
            let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body[..]);
            json::parse_unique(text).map_err(|_| ControlApiError::InvalidJson)
        }
        Err(error) if error.downcast_ref::<LengthLimitError>().is_some() => Err(ControlApiError::BodyTooLarge),
        // The request body could not be read, because the client disconnected or sent invalid chunked encoding. Report
        // it as invalid JSON.
        Err(_) => Err(ControlApiError::InvalidJson),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_decoded_once() {
        for (path, name) in [
            ("/control/v1/streams/a", "a"),
            ("/control/v1/streams/a%20b/desired", "a b"),
            ("/control/v1/streams/%2525", "%25"),
            ("/control/v1/streams/a%2Fb", "a/b"),
            ("/control/v1/streams/%C3%A9%ff%", "é\u{fffd}%"),
            ("/control/v1/streams/a+b", "a+b"),
        ] {
            assert_eq!(resource_name(path), name, "{path}");
        }
    }

    #[test]
    fn pages_have_limits_and_no_other_parameters() {
        let limit = |query| parse_list_params(query).map(|page| page.limit);
        assert_eq!(limit(None), Ok(100));
        for (query, expected) in [
            ("limit=1&limit=1000&", 1_000),
            ("limit=0&limit=3", 3),
            ("limit=x&cursor=zz&limit=+03&cursor=WzcsImIiXQ==", 3),
            ("limit=%2B1", 1),
            ("limit=1_0", 10),
            ("limit=%202%20", 2),
        ] {
            assert_eq!(limit(Some(query)), Ok(expected), "{query}");
        }
        for bad in [
            "limit=0",
            "limit=1001",
            "limit=x",
            "limit",
            "limit=-1",
            "limit=1.0",
            "limit=_1",
            "limit=1__0",
            "limit=%2B%2B1",
            "limit=3&limit=0",
            "x=1",
            "cursor=zz",
            "cursor=",
        ] {
            assert_eq!(parse_list_params(Some(bad)), Err(ControlApiError::InvalidPagination), "{bad}");
        }
        let cursor = StreamListCursor { collection: 3, after: "z".to_owned() };
        let query = format!("cursor={}", cursor.to_text().replace('=', "%3D"));
        assert_eq!(parse_list_params(Some(&query)).map(|page| page.cursor), Ok(Some(cursor)));
    }

    #[test]
    fn keys_are_visible_ascii() {
        let key = |value: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert("idempotency-key", axum::http::HeaderValue::from_bytes(value).expect("a value"));
            idempotency_key(&headers)
        };
        assert_eq!(key(b"!~"), Ok("!~".to_owned()));
        assert_eq!(key(&[b'k'; 128]).map(|key| key.len()), Ok(128));
        for bad in [&b"has space"[..], &[b'x'; 129], "é".as_bytes(), b"\xff"] {
            assert_eq!(key(bad), Err(ControlApiError::InvalidIdempotencyKey));
        }
        assert_eq!(key(b""), Err(ControlApiError::IdempotencyKeyRequired));
        assert_eq!(idempotency_key(&HeaderMap::new()), Err(ControlApiError::IdempotencyKeyRequired));
    }

    #[test]
    fn repeated_precondition_headers_are_joined() {
        let mut headers = HeaderMap::new();
        assert_eq!(joined_header(&headers, axum::http::header::IF_MATCH), None);
        headers.append("if-match", "\"1\"".parse().expect("a value"));
        assert_eq!(joined_header(&headers, axum::http::header::IF_MATCH).as_deref(), Some("\"1\""));
        headers.append("if-match", "\"1\"".parse().expect("a value"));
        assert_eq!(joined_header(&headers, axum::http::header::IF_MATCH).as_deref(), Some("\"1\", \"1\""));
    }
}
