//! Errors of requests for entries (`docs/reference/http-api.md`, "Batch API errors").

use serde_json::{Value, json};
use streamcast_proto::{redact_secrets, truncate_detail};

/// The class of a [`RequestError`], from which a transport chooses its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is malformed.
    Invalid,
    /// The caller has no valid credentials.
    Unauthenticated,
    /// The caller lacks a grant.
    Forbidden,
    /// The request names something that does not exist.
    NotFound,
    /// The stream's state or settings do not allow the request.
    Conflict,
    /// The stream or the rows have been removed.
    Gone,
    /// The request exceeds a size limit.
    TooLarge,
    /// The body is compressed.
    UnsupportedEncoding,
    /// The request is well-formed, but its rows or its schema are invalid.
    Unprocessable,
    /// A quota, or a limit on concurrency or memory, is reached. A retry may succeed.
    Busy,
    /// The broker has a bug.
    Internal,
    /// The stream or its storage is out of service. A retry may succeed.
    Unavailable,
}

/// A refused or failed request: its class, a stable code, a message and optional details.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct RequestError {
    /// The class of the error.
    pub kind: ErrorKind,
    /// Stable machine-readable error code, in snake case.
    pub code: &'static str,
    /// Human-readable description of the error.
    pub message: String,
    /// Additional JSON data whose shape depends on `code`.
    pub details: Option<Value>,
}

impl miette::Diagnostic for RequestError {
    fn code<'a>(&'a self) -> Option<Box<dyn std::fmt::Display + 'a>> {
        Some(Box::new(self.code))
    }
}

impl RequestError {
    /// Creates an error without details. The message is truncated, because it may quote client input.
    pub fn new(kind: ErrorKind, code: &'static str, message: impl Into<String>) -> Self {
        Self { kind, code, message: truncate_detail(&redact_secrets(&message.into())).into_owned(), details: None }
    }

    /// Attaches a `details` object to the error.
    #[must_use]
    pub(crate) fn with_details(self, details: Value) -> Self {
        Self { details: Some(details), ..self }
    }

    /// `invalid_request`: a member, parameter or header is missing or invalid.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, "invalid_request", message)
    }

    /// `invalid_json`: the body is not valid JSON.
    pub(crate) fn invalid_json(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, "invalid_json", message)
    }

    /// `invalid_cursor`: the cursor is malformed or belongs to another stream.
    #[must_use]
    pub fn invalid_cursor() -> Self {
        Self::new(ErrorKind::Invalid, "invalid_cursor", "not a cursor of this stream")
    }

    /// `stream_not_found`: no stream has this name or id.
    #[must_use]
    pub fn stream_not_found(name: &str) -> Self {
        Self::new(ErrorKind::NotFound, "stream_not_found", format!("stream {name:?} not found"))
    }

    /// `too_many_requests`: the receipt table is full and no receipt is old enough to evict.
    #[must_use]
    pub(crate) fn too_many_keys() -> Self {
        Self::busy("too many idempotency keys are stored; retry later or without a key")
    }

    /// `idempotency_key_reused`: the key was already used with a different body.
    #[must_use]
    pub(crate) fn key_reused() -> Self {
        Self::new(
            ErrorKind::Conflict,
            "idempotency_key_reused",
            "the idempotency key was already used with a different body",
        )
    }

    /// `history_is_guarded`: the configuration requires the stream to keep all its rows.
    #[must_use]
    pub fn guarded(name: &str) -> Self {
        let message = format!("stream {name:?} has a history guard in the configuration");
        Self::new(ErrorKind::Conflict, "history_is_guarded", message)
    }

    /// `stream_retired`: the stream is read-only.
    #[must_use]
    pub fn retired() -> Self {
        Self::new(ErrorKind::Conflict, "stream_retired", "the stream is retired and read-only")
    }

    /// Error for a change of the rows or the settings of a view.
    #[must_use]
    pub fn is_view() -> Self {
        Self::new(
            ErrorKind::Conflict,
            "stream_is_view",
            "the stream is a view; change its source, and rebuild the view to drop the results of expired rows",
        )
    }

    /// `stream_deleted`: the stream with this id has been deleted.
    #[must_use]
    pub fn deleted(id: &str) -> Self {
        Self::new(ErrorKind::Gone, "stream_deleted", format!("stream {id} has been deleted"))
    }

    /// `request_too_large`: the request exceeds a size limit.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::TooLarge, "request_too_large", message)
    }

    /// `identity_encoding_required`: the body has a `Content-Encoding` other than `identity`.
    #[must_use]
    pub fn unsupported_encoding(codings: &str) -> Self {
        let message = format!("Content-Encoding {codings:?} is not supported; send the body uncompressed");
        Self::new(ErrorKind::UnsupportedEncoding, "identity_encoding_required", message)
    }

    /// `validation_failed`, listing the index and reason of each invalid entry. `is_truncated` means there may be
    /// more.
    #[must_use]
    pub(crate) fn validation_failed(failures: &[(usize, String)], is_truncated: bool) -> Self {
        let list: Vec<Value> =
            failures.iter().map(|(index, reason)| json!({"index": index, "reason": reason})).collect();
        let count = match list.len() {
            1 if !is_truncated => "1 entry is".to_owned(),
            count => format!("{}{count} entries are", if is_truncated { "at least " } else { "" }),
        };
        let message = format!("{count} invalid; nothing was inserted");
        Self::new(ErrorKind::Unprocessable, "validation_failed", message)
            .with_details(json!({"failures": list, "truncated": is_truncated}))
    }

    /// `too_many_requests`: a concurrency or memory limit is reached.
    pub fn busy(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Busy, "too_many_requests", message)
    }

    /// `unavailable`: a server-side failure; the client may retry.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, "unavailable", message)
    }

    /// `unavailable`: the stream exists but is not being served.
    #[must_use]
    pub fn not_served() -> Self {
        Self::unavailable("the stream is not being served; retry later")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_failures_are_listed_in_the_details() {
        let failed = RequestError::validation_failed(&[(3, "no".to_owned())], false);
        assert_eq!(failed.kind, ErrorKind::Unprocessable);
        assert_eq!(failed.details, Some(json!({"failures": [{"index": 3, "reason": "no"}], "truncated": false})));
    }
}
