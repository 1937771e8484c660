//! Answers of the batch API: its envelope of errors, and who may do what.

use axum::body::Body;
use axum::http::header::{HeaderValue, RETRY_AFTER};
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse;
use streamcast_auth::{Action, Resource};

use crate::batches::{ApiError, Service};
use crate::http::caller::Caller;
use crate::http::coding::only_plain;
use crate::http::errors::{challenged, json, with_header};

/// An answer, or why there is none.
pub type Answer = Result<Response<Body>, ApiError>;

impl IntoResponse for ApiError {
    fn into_response(self) -> Response<Body> {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let response = json(status, self.body());
        match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                with_header(response, RETRY_AFTER, HeaderValue::from_static("1"))
            }
            StatusCode::UNSUPPORTED_MEDIA_TYPE => only_plain(response),
            StatusCode::UNAUTHORIZED => challenged(response),
            _ => response,
        }
    }
}

/// The answer to a body over the limit.
pub fn too_large(max_bytes: usize) -> ApiError {
    ApiError::too_large(format!("a request body has at most {max_bytes} bytes; send several batches"))
}

/// Refuses a caller that may not do this to the stream, whether there is such a stream or not.
pub fn allow(caller: &Caller, action: Action, stream: &str) -> Result<(), ApiError> {
    if caller.allows(action, Resource::Stream(stream)) { Ok(()) } else { Err(refusal(caller)) }
}

/// Refuses a caller that may not create, change or delete this stream. A broker that only this host can reach, and
/// that has no policy, lets everybody of this host, but nobody behind a proxy and no page of another site.
pub fn allow_managing(service: &Service, caller: &Caller, stream: &str) -> Result<(), ApiError> {
    let local = service.is_open_to_this_host() && caller.name() == "public" && caller.is_local();
    if local { Ok(()) } else { allow(caller, Action::ControlMutate, stream) }
}

fn refusal(caller: &Caller) -> ApiError {
    if caller.principal().is_anonymous() {
        // It has shown nothing yet, and could.
        return ApiError::new(401, "authentication_required", "this is not for everybody; show who you are");
    }
    ApiError::new(403, "forbidden", "the caller may not do this")
}

#[cfg(test)]
mod tests {
    use streamcast_auth::{ANONYMOUS, Grants};

    use super::*;

    #[test]
    fn who_has_shown_nothing_is_asked_and_others_are_told() {
        for (name, status) in [(ANONYMOUS, 401), ("ann", 403)] {
            let refused = allow(&Caller::of_test(name, Grants::default()), Action::DataRead, "r").expect_err("refused");
            let response = refused.into_response();
            assert_eq!(response.status().as_u16(), status);
            assert_eq!(response.headers().contains_key("www-authenticate"), status == 401);
        }
    }
}
