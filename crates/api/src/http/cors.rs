//! CORS for web pages from the allowed origins (Fetch standard, "CORS protocol").
//!
//! `Access-Control-Allow-Credentials` is never sent. A page must set its own `Authorization` header and cannot use
//! credentials that the browser has cached for the broker.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use streamcast_auth::Authenticator;
use tower::{Layer as _, ServiceExt as _, service_fn};
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, Any, CorsLayer};

use super::connection::upgrade::is_websocket_upgrade;

/// Time for which a browser may cache the response to a preflight request.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// Returns true if the request comes from a listed origin and so needs CORS headers. WebSockets do not use CORS.
pub(crate) fn is_allowed_origin<B>(request: &Request<B>, authenticator: &Authenticator) -> bool {
    let origin = request.headers().get(header::ORIGIN);
    origin.is_some_and(|origin| authenticator.is_origin_listed(origin.as_bytes())) && !is_websocket_upgrade(request)
}

/// Serves a request from an allowed origin with `handler`, and adds CORS headers to the response, errors included.
///
/// A preflight request never reaches `handler`. It carries no credentials and is granted for every path, because the
/// actual request is authorized like any other.
pub(crate) async fn serve<B, F>(mut request: Request<B>, handler: impl Fn(Request<B>) -> F) -> Response<Body>
where
    F: Future<Output = Response<Body>>,
{
    let method = request.method().clone();
    let is_preflight =
        method == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    if !is_preflight {
        // `CorsLayer` treats every OPTIONS request as a CORS preflight. Pass other requests through it as GET and
        // restore their method afterwards, so that they reach the handler.
        *request.method_mut() = Method::GET;
    }
    let inner = service_fn(|mut request: Request<B>| {
        *request.method_mut() = method.clone();
        let response = handler(request);
        async { Ok::<_, Infallible>(response.await) }
    });
    let layer = CorsLayer::new()
        .allow_origin(AllowOrigin::mirror_request())
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
        .max_age(PREFLIGHT_MAX_AGE)
        .vary([header::ORIGIN]);
    let Ok(mut response) = layer.layer(inner).oneshot(request).await;
    if is_preflight {
        // Answer a CORS preflight with 204 and `Access-Control-Expose-Headers`; `CorsLayer` alone would send 200
        // without that header.
        *response.status_mut() = StatusCode::NO_CONTENT;
        response.headers_mut().insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
    response
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;

    use super::*;

    /// Sends a cross-origin request to a handler that returns 401 and echoes the method. Returns the status and the
    /// sorted header lines.
    async fn send(method: &str, headers: &[(&str, &str)]) -> (u16, Vec<String>) {
        let mut request = Request::builder().method(method).header("origin", "https://app.test");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let handler = |request: Request<()>| async move {
            (StatusCode::UNAUTHORIZED, [("x-method", request.method().to_string())]).into_response()
        };
        let response = serve(request.body(()).unwrap(), handler).await;
        let lines = response.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        let mut lines: Vec<String> = lines.collect();
        lines.sort();
        (response.status().as_u16(), lines)
    }

    #[tokio::test]
    async fn preflight_gets_204_and_mirrors_the_request() {
        let headers = [("access-control-request-method", "PUT"), ("access-control-request-headers", "authorization")];
        let (status, lines) = send("OPTIONS", &headers).await;
        assert_eq!(status, 204);
        assert_eq!(
            lines,
            [
                "access-control-allow-headers: authorization",
                "access-control-allow-methods: PUT",
                "access-control-allow-origin: https://app.test",
                "access-control-expose-headers: *",
                "access-control-max-age: 600",
                "vary: origin",
            ]
        );
    }

    #[tokio::test]
    async fn other_requests_reach_the_handler_with_their_method() {
        for method in ["GET", "DELETE", "OPTIONS"] {
            let (status, lines) = send(method, &[]).await;
            assert_eq!(status, 401, "{method}");
            assert_eq!(
                lines,
                [
                    "access-control-allow-origin: https://app.test",
                    "access-control-expose-headers: *",
                    "vary: origin",
                    &format!("x-method: {method}"),
                ]
            );
        }
    }
}
