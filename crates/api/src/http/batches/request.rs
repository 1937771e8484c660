//! The axum extractor shared by all batch API handlers.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::Response;
use axum::http::header::{HeaderMap, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::response::IntoResponse as _;
use streamcast_streams::{RequestError, StreamService};

use super::response::ErrorResponse;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::connection::activity::ConnectionTimeoutTracker;

/// The parts of a batch API request other than its body, with the service that handles it.
pub(crate) struct BatchApiRequestParts {
    /// The batch API backend that executes this HTTP request.
    pub service: Arc<StreamService>,
    /// The authenticated caller.
    pub caller: AuthenticatedHttpCaller,
    /// Timeout state of the connection; `None` if the request did not arrive over one.
    pub activity: Option<Arc<ConnectionTimeoutTracker>>,
    /// Request headers.
    pub headers: HeaderMap,
    /// Raw query string.
    pub query: Option<String>,
    /// Percent-decoded stream name or id from the path; empty for collection routes.
    pub stream: String,
}

/// Rejects a batch API write request that has a query string or a precondition header such as `If-Match`. Neither is
/// supported, and ignoring `?dry_run=1`, for example, would make a change that the client did not intend.
fn reject_query_and_preconditions(parts: &Parts) -> Result<(), RequestError> {
    if parts.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(RequestError::invalid(
            "this request takes no query string and nothing was changed; options belong in the body, and \
             there is no dry run",
        ));
    }
    // Batch API resources have no ETags, so `If-Match: <tag>` and `If-None-Match: *` can never hold (RFC 9110 section
    // 13.1).
    let values = |name| parts.headers.get_all(name).iter();
    if values(IF_MATCH).any(|value| value != "*") || values(IF_NONE_MATCH).any(|value| value == "*") {
        return Err(RequestError::invalid(
            "this request takes no If-Match or If-None-Match header and nothing was changed; address the \
             stream by id instead",
        ));
    }
    Ok(())
}

impl FromRequestParts<Arc<StreamService>> for BatchApiRequestParts {
    type Rejection = Response<Body>;

    async fn from_request_parts(parts: &mut Parts, service: &Arc<StreamService>) -> Result<Self, Response<Body>> {
        let stream = match RawPathParams::from_request_parts(parts, service).await {
            Ok(params) => params.iter().next().map(|(_, stream)| stream.to_owned()).unwrap_or_default(),
            Err(RawPathParamsRejection::InvalidUtf8InPathParam(_)) => {
                return Err(
                    ErrorResponse(RequestError::invalid("the path is not percent-encoded UTF-8")).into_response()
                );
            }
            Err(_) => String::new(),
        };
        if !parts.method.is_safe() {
            reject_query_and_preconditions(parts).map_err(|error| ErrorResponse(error).into_response())?;
        }
        let Ok(caller) = AuthenticatedHttpCaller::from_request_parts(parts, service).await;
        if !stream.is_empty() {
            service.wait_for_takeover(&stream, !parts.method.is_safe() && parts.uri.path().ends_with("/entries")).await;
        } else if parts.method.is_safe() {
            service.manager.takeovers.wait(None).await;
        }
        Ok(Self {
            service: Arc::clone(service),
            caller,
            activity: parts.extensions.get().cloned(),
            headers: std::mem::take(&mut parts.headers),
            query: parts.uri.query().map(str::to_owned),
            stream,
        })
    }
}
