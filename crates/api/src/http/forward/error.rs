//! Reasons why a request cannot be forwarded, and the responses that report them.

use axum::body::Body;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderValue, Response, StatusCode};
use axum::response::IntoResponse as _;
use serde_json::json;
use streamcast_streams::{AdminError, AdminErrorKind, RequestError};

use crate::SqlErrorKind;
use crate::http::batches::response::ErrorResponse;
use crate::http::iceberg_catalog;
use crate::http::response::{error_envelope_with_message, json, with_header};
use crate::query::SqlError;

/// Failure to get a response from the node that serves a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
#[diagnostic(
    code(leader_unavailable),
    help("Retry. If it persists, check `cluster status` and each node's `advertise`.")
)]
pub(crate) enum ForwardError {
    #[error("no leader is available")]
    NoLeader,
    #[error("the leader is unreachable")]
    Unreachable,
    #[error("the leader's response did not arrive; a change may have been applied")]
    Interrupted,
    #[error("the request was forwarded too many times")]
    TooManyHops,
    #[error("too many requests are being forwarded")]
    Limit,
}

impl ForwardError {
    pub(super) const ALL: [Self; 5] =
        [Self::NoLeader, Self::Unreachable, Self::Interrupted, Self::TooManyHops, Self::Limit];

    /// Value of the `reason` label in the metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::Unreachable => "unreachable",
            Self::Interrupted => "interrupted",
            Self::TooManyHops => "hops",
            Self::Limit => "limit",
        }
    }

    /// Builds the 503 response in the error format of `route`. The response has the error as an extension.
    pub(super) fn response(self, route: &str) -> Response<Body> {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let mut response = match route {
            "batches" => ErrorResponse(RequestError::unavailable(self.to_string())).into_response(),
            "iceberg" => iceberg_catalog::error_response(RequestError::unavailable(self.to_string())),
            "admin" => json(status, json!({"error": AdminError::new(AdminErrorKind::Unavailable, &self)}).to_string()),
            "query" => json(status, json!({"error": SqlError::new(SqlErrorKind::Unavailable, &self)}).to_string()),
            _ => error_envelope_with_message(status, "broker_unavailable", &self.to_string()),
        };
        response.extensions_mut().insert(self);
        with_header(response, RETRY_AFTER, HeaderValue::from_static("1"))
    }
}
