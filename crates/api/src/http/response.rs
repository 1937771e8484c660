//! Constructors for HTTP responses, including the error formats in `docs/reference/http-api.md`, "Errors".

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, Response, StatusCode};
use serde::Serialize;
use utoipa::ToSchema;

/// Failure to start or stop the HTTP server.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum HttpServerError {
    /// Error: the HTTP server's thread or its tokio runtime could not be created.
    #[error("cannot start the HTTP thread: {0}")]
    #[diagnostic(
        code(http_thread_start),
        help("Raise the limits on processes and open files (`ulimit -u`, `ulimit -n`).")
    )]
    Start(#[from] std::io::Error),
    /// Error: the HTTP server's thread panicked.
    #[error("the HTTP thread panicked")]
    #[diagnostic(
        code(http_thread_panicked),
        help("This is a bug. Report it with the panic message from the broker's log.")
    )]
    Panicked,
}

/// Error response of the control API.
#[derive(Serialize, ToSchema)]
pub(crate) struct ErrorEnvelope<'a> {
    #[schema(inline)]
    error: ErrorBody<'a>,
}

/// Code, message and retry hint of a control API error.
#[derive(Serialize, ToSchema)]
struct ErrorBody<'a> {
    code: &'a str,
    /// Human-readable error message.
    message: &'a str,
    /// True if the error is transient, so that retrying the same request may succeed.
    retryable: bool,
    #[schema(required = true)]
    operation_id: Option<&'a str>,
}

/// Builds a JSON error response whose message is `code` with spaces in place of underscores.
pub(crate) fn error_envelope(status: StatusCode, code: &str) -> Response<Body> {
    error_envelope_with_message(status, code, &code.replace('_', " "))
}

/// Builds a JSON error response with a custom message. Statuses 429 and 503 are marked retryable.
pub(crate) fn error_envelope_with_message(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let retryable = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    let error = ErrorBody { code, message, retryable, operation_id: None };
    let mut response = serialized(status, &ErrorEnvelope { error });
    if retryable {
        response.headers_mut().insert("retry-after", HeaderValue::from_static("1"));
    }
    response
}

/// Builds the 401 response for a request without valid credentials.
pub(crate) fn authentication_required() -> Response<Body> {
    with_challenge(error_envelope(StatusCode::UNAUTHORIZED, "authentication_required"))
}

/// Adds the `WWW-Authenticate` challenge to a 401 response.
pub(crate) fn with_challenge(response: Response<Body>) -> Response<Body> {
    let challenge = HeaderValue::from_static("Basic realm=\"streamcast\", charset=\"UTF-8\"");
    with_header(response, WWW_AUTHENTICATE, challenge)
}

/// Builds the 403 response for an authenticated caller that lacks a grant. Does not reveal whether the stream exists.
pub(crate) fn forbidden() -> Response<Body> {
    error_envelope(StatusCode::FORBIDDEN, "forbidden")
}

/// Logs `error` and builds a 500 response that does not disclose it.
pub(crate) fn internal_error(error: &dyn std::error::Error) -> Response<Body> {
    tracing::error!(%error, "cannot build response");
    json(StatusCode::INTERNAL_SERVER_ERROR, r#"{"detail":"Internal Server Error"}"#)
}

/// Builds the 404 response for an unknown path.
pub(crate) fn not_found() -> Response<Body> {
    json(StatusCode::NOT_FOUND, r#"{"detail":"Not Found"}"#)
}

/// Builds a 405 response with the given `Allow` header.
pub(crate) fn method_not_allowed(allow: &'static str) -> Response<Body> {
    with_header(
        json(StatusCode::METHOD_NOT_ALLOWED, r#"{"detail":"Method Not Allowed"}"#),
        ALLOW,
        HeaderValue::from_static(allow),
    )
}

/// Builds an `application/json` response.
pub(crate) fn json(status: StatusCode, body: impl Into<Body>) -> Response<Body> {
    with_content_type(status, "application/json", body)
}

/// Builds an `application/json` response by serializing `body`.
pub(crate) fn serialized(status: StatusCode, body: &impl Serialize) -> Response<Body> {
    match serde_json::to_string(body) {
        Ok(text) => json(status, text),
        Err(error) => internal_error(&error),
    }
}

/// Builds a 200 JSON response from chunks without concatenating them.
pub(crate) fn json_chunked(chunks: Vec<Bytes>) -> Response<Body> {
    let length = HeaderValue::from(chunks.iter().map(Bytes::len).sum::<usize>());
    let body = Body::from_stream(futures_util::stream::iter(chunks.into_iter().map(Ok::<_, Infallible>)));
    with_header(json(StatusCode::OK, body), CONTENT_LENGTH, length)
}

/// Builds a UTF-8 plain text response.
pub(crate) fn text(status: StatusCode, body: impl Into<Body>) -> Response<Body> {
    with_content_type(status, "text/plain; charset=utf-8", body)
}

/// Builds a response with the given `Content-Type`.
pub(crate) fn with_content_type(status: StatusCode, media_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    with_header(response, CONTENT_TYPE, HeaderValue::from_static(media_type))
}

/// Sets one header on a response.
pub(crate) fn with_header(mut response: Response<Body>, name: HeaderName, value: HeaderValue) -> Response<Body> {
    response.headers_mut().insert(name, value);
    response
}
