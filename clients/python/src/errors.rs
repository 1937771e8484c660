//! Converts the client's errors to the exceptions of `streamcast_uring.errors`.

use std::fmt::Display;

use pyo3::prelude::*;
use serde_json::Value;
use streamcast_client::{ApiError, ClientError, DecodedCloseReason, PublishError};
use streamcast_proto::{DiagnosticDisplayExt as _, json};

/// The arguments of an exception. It is created once the GIL is held, which the I/O thread must not wait for.
struct Arguments {
    message: String,
    code: String,
    details: Value,
}

impl pyo3::PyErrArguments for Arguments {
    fn arguments(self, py: Python<'_>) -> Py<PyAny> {
        let details = crate::decode::plain(py, &self.details.to_string()).unwrap_or_else(|_| py.None().into_bound(py));
        (self.message, self.code, details.unbind()).arguments(py)
    }
}

macro_rules! exceptions {
    ($($name:ident),+) => {
        #[derive(Clone, Copy)]
        #[expect(clippy::enum_variant_names, reason = "the variants have the names of the exceptions")]
        enum Kind { $($name),+ }

        mod types {
            $(pyo3::import_exception!(streamcast_uring.errors, $name);)+
        }

        fn raise(kind: Kind, message: impl Display, code: &str, details: Value) -> PyErr {
            let arguments = Arguments { message: message.to_string(), code: code.to_owned(), details };
            match kind { $(Kind::$name => types::$name::new_err(arguments)),+ }
        }
    };
}

exceptions!(
    StreamcastError,
    AccessDeniedError,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    NotReplayableError,
    RejectedError,
    UnavailableError
);

fn kind_of_status(status: u16) -> Kind {
    match status {
        400 | 414 | 431 => Kind::InvalidRequestError,
        401 | 403 => Kind::AccessDeniedError,
        404 | 410 => Kind::NotFoundError,
        409 => Kind::ConflictError,
        413 | 422 => Kind::RejectedError,
        429 | 502..=504 => Kind::UnavailableError,
        _ => Kind::StreamcastError,
    }
}

/// Returns the exception for an argument that the client itself refuses.
pub(crate) fn invalid(message: impl Display) -> PyErr {
    raise(Kind::InvalidRequestError, message, "invalid_request", Value::Null)
}

/// Returns the exception for a row that cannot be published.
pub(crate) fn rejected(message: impl Display) -> PyErr {
    raise(Kind::RejectedError, message, "validation_failed", Value::Null)
}

/// Returns the exception for data from the broker that cannot be converted.
pub(crate) fn undecodable(error: impl Display) -> PyErr {
    raise(Kind::StreamcastError, format_args!("cannot decode rows: {error}"), "undecodable", Value::Null)
}

/// Converts an error, which concerns `stream` if that is given.
pub(crate) fn from_client(error: &ClientError, stream: Option<&str>) -> PyErr {
    let kind = match error {
        ClientError::Api(error) => return from_api(error),
        ClientError::Http(error) => kind_of_status(error.status()),
        ClientError::InvalidUrl { .. } | ClientError::DotSegment(_) => Kind::InvalidRequestError,
        ClientError::StreamIdMismatch { .. } | ClientError::Overrun { .. } => Kind::NotReplayableError,
        ClientError::PublisherMarkMismatch(_) => Kind::ConflictError,
        ClientError::Closed(close) => match close.kind {
            DecodedCloseReason::AccessDenied => Kind::AccessDeniedError,
            DecodedCloseReason::BadRequest(_) | DecodedCloseReason::ExactlyOnceUnavailable => Kind::InvalidRequestError,
            DecodedCloseReason::NoSuchStream(_) => Kind::NotFoundError,
            DecodedCloseReason::NotReplayable(_) => Kind::NotReplayableError,
            DecodedCloseReason::TooBig { .. } => Kind::RejectedError,
            _ if close.is_retryable() => Kind::UnavailableError,
            _ => Kind::ConflictError,
        },
        ClientError::Tls { .. } | ClientError::NotHttp => Kind::UnavailableError,
        _ if error.is_retryable() => Kind::UnavailableError,
        _ => Kind::StreamcastError,
    };
    let details = match error {
        ClientError::Closed(close) => json::deserialize(&close.reason).ok(),
        ClientError::Overrun { missed } => Some(serde_json::json!({"missed": missed})),
        _ => None,
    };
    let message = stream.map_or_else(|| error.to_string(), |stream| format!("{stream}: {error}"));
    raise(kind, message, &error.code_text().unwrap_or_default(), details.unwrap_or_default())
}

pub(crate) fn from_api(error: &ApiError) -> PyErr {
    match error {
        ApiError::Client(error) => from_client(error, None),
        ApiError::Broker { status, code, message, details } => {
            let failure = &details["failures"][0];
            let first = failure["reason"].as_str().map(|reason| format!(": row {}: {reason}", failure["index"]));
            let kind = if code == "query_too_large" { Kind::InvalidRequestError } else { kind_of_status(*status) };
            raise(kind, format_args!("{message}{}", first.unwrap_or_default()), code, details.clone())
        }
        other => undecodable(other),
    }
}

pub(crate) fn from_publish(error: &PublishError) -> PyErr {
    let (kind, code) = match error {
        PublishError::Client(error) => return from_client(error, None),
        PublishError::InvalidRow(_) | PublishError::Rejected(_) => return rejected(error),
        PublishError::SequenceGap { .. } | PublishError::Superseded => (Kind::ConflictError, "publisher_superseded"),
        _ => (Kind::UnavailableError, "commit_failed"),
    };
    raise(kind, error, code, Value::Null)
}
