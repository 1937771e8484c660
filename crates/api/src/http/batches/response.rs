//! Error responses and authorization checks of the batch API.

use axum::body::Body;
use axum::http::header::{HeaderValue, RETRY_AFTER};
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse;
use serde::Serialize;
use serde_json::Value;
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_streams::{ErrorKind, RETRY_AFTER_DETAIL, RequestError, StreamService};
use utoipa::ToSchema;

use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::content_encoding::with_accept_identity;
use crate::http::response::{json, with_challenge, with_header};

/// Return type of the batch API's HTTP handlers.
pub(crate) type HandlerResult = Result<Response<Body>, ErrorResponse>;

/// An error in the format of the batch API.
pub(crate) struct ErrorResponse(pub RequestError);

impl<E: Into<RequestError>> From<E> for ErrorResponse {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

/// Error response of the batch API.
#[derive(Serialize, ToSchema)]
pub(super) struct BatchError<'a> {
    error: BatchErrorBody<'a>,
}

/// Stable code, message and optional details of a batch API error.
#[derive(Serialize, ToSchema)]
struct BatchErrorBody<'a> {
    code: &'a str,
    message: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, value_type = Option<Map<String, Value>>)]
    details: Option<&'a Value>,
}

/// Renders an error as JSON.
pub(super) fn error_body(error: &RequestError) -> String {
    let error = BatchErrorBody { code: error.code, message: &error.message, details: error.details.as_ref() };
    serde_json::json!(BatchError { error }).to_string()
}

/// The HTTP status of an error of this kind.
pub(crate) fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::Forbidden => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::Gone => StatusCode::GONE,
        ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorKind::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        ErrorKind::Unprocessable => StatusCode::UNPROCESSABLE_ENTITY,
        ErrorKind::Busy => StatusCode::TOO_MANY_REQUESTS,
        ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response<Body> {
        let status = status_of(self.0.kind);
        let response = json(status, error_body(&self.0));
        match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                let seconds = self.0.details.as_ref().and_then(|details| details.get(RETRY_AFTER_DETAIL)?.as_u64());
                with_header(response, RETRY_AFTER, HeaderValue::from(seconds.unwrap_or(1)))
            }
            StatusCode::UNSUPPORTED_MEDIA_TYPE => with_accept_identity(response),
            StatusCode::UNAUTHORIZED => with_challenge(response),
            _ => response,
        }
    }
}

/// Returns the 413 error for a body larger than `max_bytes`.
pub(crate) fn too_large(max_bytes: usize) -> RequestError {
    RequestError::too_large(format!("the request body exceeds the limit of {max_bytes} bytes"))
}

/// Fails with 401 or 403 unless the caller may perform `action` on the stream. Does not reveal whether the stream
/// exists.
pub(crate) fn authorize(
    caller: &AuthenticatedHttpCaller,
    action: AuthAction,
    stream: &str,
) -> Result<(), RequestError> {
    if caller.allows(action, AuthResource::Stream(stream)) { Ok(()) } else { Err(denied(caller)) }
}

/// Fails unless the caller may create, change or delete the stream. A broker without a policy that only this host can
/// reach allows its own user and root.
pub(crate) fn authorize_management(
    service: &StreamService,
    caller: &AuthenticatedHttpCaller,
    stream: &str,
) -> Result<(), RequestError> {
    if caller.is_local_admin(service) { Ok(()) } else { authorize(caller, AuthAction::ControlMutate, stream) }
}

fn denied(caller: &AuthenticatedHttpCaller) -> RequestError {
    if caller.principal().is_anonymous() {
        // Respond with 401 rather than 403, because an anonymous caller might succeed with credentials.
        return RequestError::new(ErrorKind::Unauthenticated, "authentication_required", "authentication required");
    }
    RequestError::new(
        ErrorKind::Forbidden,
        "forbidden",
        caller.denial_reason().unwrap_or("the caller lacks the required grant"),
    )
}

#[cfg(test)]
mod tests {
    use streamcast_auth::{ANONYMOUS_PRINCIPAL, GrantSet};

    use super::*;

    #[test]
    fn envelope_omits_absent_details() {
        assert_eq!(error_body(&RequestError::invalid("no")), r#"{"error":{"code":"invalid_request","message":"no"}}"#);
    }

    #[test]
    fn anonymous_callers_get_401_and_known_callers_403() {
        for (name, status) in [(ANONYMOUS_PRINCIPAL, 401), ("ann", 403)] {
            let error =
                authorize(&AuthenticatedHttpCaller::for_test(name, GrantSet::default()), AuthAction::DataRead, "r")
                    .expect_err("refused");
            let response = ErrorResponse(error).into_response();
            assert_eq!(response.status().as_u16(), status);
            assert_eq!(response.headers().contains_key("www-authenticate"), status == 401);
        }
    }
}
