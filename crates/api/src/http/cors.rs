//! Calls from pages of the policy's `origins`, which browsers make only where they are told that they may (the Fetch standard,
//! "CORS protocol").
//!
//! Such a page shows its credentials itself. It is never allowed those that the browser remembers for us.

use axum::body::Body;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use streamcast_auth::Authenticator;

use super::connection::upgrade::is_websocket_upgrade;

/// How long a browser may go by the answer to a preflight request, in seconds.
const PERMITTED_S: u32 = 600;

/// The origin of a page that may call.
pub(crate) struct Page(HeaderValue);

impl Page {
    /// The page that has sent a request, if it is of one of `origins`. WebSockets need no permission.
    pub(crate) fn of<B>(request: &Request<B>, gate: &Authenticator) -> Option<Self> {
        let origin = request.headers().get(header::ORIGIN)?;
        (gate.is_origin_listed(origin.as_bytes()) && !is_websocket_upgrade(request)).then(|| Self(origin.clone()))
    }

    /// Lets the page have an answer, also a refusal, with all of its fields.
    pub(crate) fn let_read(self, response: &mut Response<Body>) {
        let fields = response.headers_mut();
        fields.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.0);
        fields.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        fields.append(header::VARY, HeaderValue::from_static("origin"));
    }
}

/// The answer to a browser that asks whether a call may be made; `None` for any other request. It comes without credentials, and the
/// answer is the same for every path: the call itself is judged as all others are.
pub(crate) fn preflight<B>(request: &Request<B>) -> Option<Response<Body>> {
    let asked = request.headers();
    let method = asked.get(header::ACCESS_CONTROL_REQUEST_METHOD).filter(|_| request.method() == Method::OPTIONS)?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let fields = response.headers_mut();
    fields.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        fields.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    fields.insert(header::ACCESS_CONTROL_MAX_AGE, PERMITTED_S.into());
    Some(response)
}
