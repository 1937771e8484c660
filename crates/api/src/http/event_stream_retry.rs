//! Temporary refusals of event streams. Any status but 200 ends an `EventSource` for good (HTML standard, "Server-sent
//! events"), so such a refusal is an empty event stream that asks the client to reconnect.

use axum::body::{Body, to_bytes};
use axum::http::header::{CACHE_CONTROL, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, Response, StatusCode};
use futures_util::FutureExt as _;

use super::batches::streaming::EVENT_STREAM_MEDIA_TYPE;

/// Response header with the status that any other request would have received.
const STATUS_HEADER: HeaderName = HeaderName::from_static("streamcast-status");

/// Longest reconnection delay, in seconds. A browser keeps the value for all later reconnections.
const MAX_RETRY_S: u64 = 5;

/// Size of the longest error body that is quoted.
const MAX_REASON_BYTES: usize = 4 << 10;

/// Whether the same request may succeed later.
pub(crate) fn is_temporary(status: StatusCode) -> bool {
    matches!(status.as_u16(), 429 | 500 | 502..=504)
}

/// Returns the status of a response, or that of the refusal which it stands for.
pub(crate) fn original_status<B>(response: &Response<B>) -> StatusCode {
    let original = response.headers().get(STATUS_HEADER).and_then(|it| StatusCode::from_bytes(it.as_bytes()).ok());
    original.unwrap_or_else(|| response.status())
}

/// Replaces a temporary refusal with an event stream that has the error in a comment, sets `retry` and ends.
pub(crate) fn retry_if_temporary(response: Response<Body>) -> Response<Body> {
    if !is_temporary(response.status()) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let status = std::mem::replace(&mut head.status, StatusCode::OK).as_u16();
    let reason = to_bytes(body, MAX_REASON_BYTES).now_or_never().and_then(Result::ok).unwrap_or_default();
    let reason = String::from_utf8_lossy(&reason).replace(['\r', '\n'], " ");
    let headers = &mut head.headers;
    let retry_s = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let retry_ms = retry_s.unwrap_or(1).clamp(1, MAX_RETRY_S) * 1_000;
    headers.remove(CONTENT_LENGTH);
    headers.remove(CONTENT_ENCODING);
    headers.insert(STATUS_HEADER, status.into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM_MEDIA_TYPE));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // A load balancer may choose another node for a new connection.
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    Response::from_parts(head, format!(": {status} {reason}\nretry: {retry_ms}\n\n").into())
}
