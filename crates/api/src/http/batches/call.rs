//! A request as the handlers of the batch API see it.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::Response;
use axum::http::header::{HeaderMap, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::response::IntoResponse as _;

use crate::batches::{ApiError, Service};
use crate::http::activity::Activity;
use crate::http::caller::Caller;

/// Everything of a request but its body.
pub struct Call {
    /// The batch API.
    pub service: Arc<Service>,
    /// Who asks.
    pub caller: Caller,
    /// What its connection is doing, if it came by one.
    pub activity: Option<Arc<Activity>>,
    /// The fields of the request.
    pub headers: HeaderMap,
    /// The query as it was sent.
    pub query: Option<String>,
    /// The name or id of a stream in the path, decoded; empty for the calls that are about no single one.
    pub stream: String,
}

/// Refuses a change that comes with a query or a condition. None knows either, and they may have been meant as a safeguard.
fn check_change(parts: &Parts) -> Result<(), ApiError> {
    if parts.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::invalid(
            "this call takes no query, and has done nothing; options go into the body, and there is no dry run",
        ));
    }
    // Nothing here has an entity tag, so these are false (RFC 9110, section 13.1).
    let values = |name| parts.headers.get_all(name).iter();
    if values(IF_MATCH).any(|value| value != "*") || values(IF_NONE_MATCH).any(|value| value == "*") {
        return Err(ApiError::invalid(
            "this call takes no If-Match or If-None-Match, and has done nothing; to be sure of a stream, name it by its id",
        ));
    }
    Ok(())
}

impl FromRequestParts<Arc<Service>> for Call {
    type Rejection = Response<Body>;

    async fn from_request_parts(parts: &mut Parts, service: &Arc<Service>) -> Result<Self, Response<Body>> {
        let stream = match RawPathParams::from_request_parts(parts, service).await {
            Ok(params) => params.iter().next().map(|(_, stream)| stream.to_owned()).unwrap_or_default(),
            Err(RawPathParamsRejection::InvalidUtf8InPathParam(_)) => {
                return Err(ApiError::invalid("the path is not percent-encoded UTF-8").into_response());
            }
            Err(_) => String::new(),
        };
        if !parts.method.is_safe() {
            check_change(parts).map_err(ApiError::into_response)?;
        }
        let Ok(caller) = Caller::from_request_parts(parts, service).await;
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
