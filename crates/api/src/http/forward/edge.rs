//! Routing on a relay, which applies its own policy before it forwards a request.

use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderValue, Method, Request, Response};
use streamcast_auth::{AuthAction, AuthResource, without_ticket};
use streamcast_proto::target_access;

use super::client::OriginalClient;
use super::dispatch::named_stream;
use super::revocation::EdgeAuthorization;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::connection::drain::DrainableBody;
use crate::http::response::authentication_required;
use crate::http::routes::{HttpRequestDispatcher, TICKETS_PATH};
use crate::http::routing::Route;

impl HttpRequestDispatcher {
    /// Whether this server is a relay.
    pub(crate) fn is_edge(&self) -> bool {
        self.settings.router.as_ref().is_some_and(|router| router.is_edge())
    }

    /// Authorizes an authenticated request and forwards it, or hands it back if this relay serves it.
    pub(crate) async fn route_at_edge(
        &self,
        mut request: Request<DrainableBody>,
        caller: &AuthenticatedHttpCaller,
    ) -> ControlFlow<Response<Body>, Request<DrainableBody>> {
        let label = self.route_label(&request);
        let has_policy = self.settings.authenticator.has_policy();
        let is_upstream_ticket = label == "access" && request.uri().path() == TICKETS_PATH && !has_policy;
        if !is_upstream_ticket && !matches!(label, "websocket" | "batches" | "iceberg" | "query" | "control" | "admin")
        {
            return ControlFlow::Continue(request);
        }
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str()).as_bytes();
        let (actions, stream) = required_access(label, request.method(), request.uri().path(), target);
        for &action in actions {
            let allowed = match &stream {
                Some(stream) => caller.require(action, AuthResource::Stream(stream)),
                None => caller.require_all(action),
            };
            if let Err(denied) = allowed {
                return ControlFlow::Break(denied);
            }
        }
        let route = self.choose_route(&request).await;
        if matches!(route, Route::Local) {
            return ControlFlow::Continue(request);
        }
        let client = OriginalClient::of(&request, &self.settings.authenticator);
        // With a policy, the ticket is this relay's own. Upstream gets the credentials that it was issued for.
        if has_policy && let Ok(uri) = without_ticket(target).try_into() {
            *request.uri_mut() = uri;
        }
        if let Some(Ok(mut credentials)) = caller.principal().authorization().map(HeaderValue::from_bytes) {
            credentials.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, credentials);
        }
        // The relay has checked these headers, and the upstream server does not know its host name or origins.
        request.headers_mut().remove(HOST);
        request.headers_mut().remove(ORIGIN);
        let authorization = EdgeAuthorization { caller: caller.clone(), actions, stream };
        // As an extension, the authorization also ends a response body or a tunnel, which outlive this call.
        request.extensions_mut().insert(authorization.clone());
        ControlFlow::Break(tokio::select! {
            biased;
            response = self.forward(request.map(Body::new), &client, route) => response,
            () = authorization.revoked() => authentication_required(),
        })
    }
}

/// Returns the actions that a request needs, and its stream. Without a stream, the actions are needed on all streams,
/// because the upstream server may have no policy that limits what the request reaches.
fn required_access(label: &str, method: &Method, path: &str, target: &[u8]) -> (&'static [AuthAction], Option<String>) {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    match label {
        "websocket" => match target_access(target) {
            // A relay serves a multiplexed connection itself, and checks each subscription.
            (None, _) => (&[], None),
            (stream, true) => (&[AuthAction::DataPublish], stream),
            (stream, false) => (&[AuthAction::DataRead], stream),
        },
        "batches" if path.split('/').nth(4) == Some("cursors") => (&[AuthAction::DataRead], named_stream(path)),
        "batches" | "iceberg" if is_read => {
            (&[AuthAction::DataRead], named_stream(path).filter(|_| label == "batches"))
        }
        "batches" if path.split('/').nth(4) == Some("entries") => (&[AuthAction::DataPublish], named_stream(path)),
        "batches" => (&[AuthAction::ControlMutate], named_stream(path)),
        "access" => (&[], None),
        "query" => (&[AuthAction::DataRead], None),
        "control" if is_read => (&[AuthAction::ControlRead], None),
        _ => (
            &[
                AuthAction::DataRead,
                AuthAction::DataPublish,
                AuthAction::ControlRead,
                AuthAction::ControlMutate,
                AuthAction::ControlMigrate,
            ],
            None,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::AuthAction::{ControlMutate, DataPublish, DataRead};
    use super::*;

    #[test]
    fn access_follows_from_method_and_path() {
        for (label, method, target, action, stream) in [
            ("websocket", Method::GET, "/a?publish", DataPublish, Some("a")),
            ("batches", Method::GET, "/v1/streams/a/entries", DataRead, Some("a")),
            ("batches", Method::POST, "/v1/streams/a/entries", DataPublish, Some("a")),
            ("batches", Method::DELETE, "/v1/streams/entries", ControlMutate, Some("entries")),
            ("batches", Method::POST, "/v1/streams/a/erasures", ControlMutate, Some("a")),
            ("batches", Method::GET, "/v1/streams/str_79c6ab497ea5482d8bb09eef7a4b4b14/entries", DataRead, None),
            ("query", Method::POST, "/v1/query", DataRead, None),
        ] {
            let found = required_access(label, &method, target, target.as_bytes());
            assert_eq!(found, (&[action][..], stream.map(str::to_owned)), "{method} {target}");
        }
    }
}
