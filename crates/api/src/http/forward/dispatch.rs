//! Selects the requests that are routed, and acts on the router's decision.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode};
use streamcast_auth::{EventStreamTicket, without_ticket};
use streamcast_proto::{parse_target, percent_decode};
use streamcast_streams::uuid_from_id;

use super::client::OriginalClient;
use super::error::ForwardError;
use super::revocation::EdgeAuthorization;
use crate::admin::ADMIN_API_PREFIX;
use crate::admin::transport::MAX_BODY_BYTES;
use crate::http::auth::caller::{AuthenticatedHttpCaller, request_head};
use crate::http::batches::BATCH_API_PREFIX;
use crate::http::body::read_body;
use crate::http::connection::drain::DrainableBody;
use crate::http::connection::upgrade::WebSocketUpgradeRejection;
use crate::http::iceberg_catalog;
use crate::http::response::{not_found, text};
use crate::http::routes::{HttpRequestDispatcher, TICKETS_PATH};
use crate::http::routing::{Route, RoutedRequest};
use crate::query::QUERY_PATH;

impl HttpRequestDispatcher {
    /// Answers a network request that this node does not serve in the usual way, or else hands it back.
    pub(crate) async fn route(
        &self,
        mut request: Request<DrainableBody>,
    ) -> ControlFlow<Response<Body>, Request<DrainableBody>> {
        let mut client = OriginalClient::of(&request, &self.settings.authenticator);
        if client.socket_principal.is_some() {
            return ControlFlow::Break(self.respond_to_operator(request.map(Body::new), client).await);
        }
        if self.is_on_wrong_listener(&request) {
            return ControlFlow::Continue(request);
        }
        let route = self.choose_route(&request).await;
        if matches!(route, Route::Local) {
            return ControlFlow::Continue(request);
        }
        self.forwarded_total.fetch_add(1, Relaxed);
        client.ticket_holder = self.hold_ticket(&mut request).await;
        ControlFlow::Break(self.forward(request.map(Body::new), &client, route).await)
    }

    /// Keeps the ticket of an event stream valid on this node while another serves it, so that the stream can reopen
    /// after a failover. Returns the sealed identity of its holder, whom a new leader does not know.
    async fn hold_ticket(&self, request: &mut Request<DrainableBody>) -> Option<String> {
        EventStreamTicket::of(&request_head(request))?;
        let caller = AuthenticatedHttpCaller::authenticate(&self.settings, request).await.ok()?;
        caller.renew_ticket();
        let holder = self.settings.authenticator.seal_ticket_holder(caller.principal());
        // The serving node checks the grants.
        request.extensions_mut().insert(EdgeAuthorization { caller, actions: &[], stream: None });
        holder
    }

    /// Replaces a refusal that depends on the streams with 503, unless this node still leads. WebSockets and admin
    /// operations make that check themselves.
    pub(crate) async fn confirm_refusal(&self, label: &'static str, response: Response<Body>) -> Response<Body> {
        let is_refusal = matches!(response.status().as_u16(), 400 | 404 | 409 | 410 | 412 | 416 | 422);
        let is_exempt = is_always_local(label) || matches!(label, "websocket" | "admin");
        match self.settings.router.as_ref().filter(|_| is_refusal && !is_exempt) {
            Some(router) if !router.confirm_leadership().await => ForwardError::NoLeader.response(label),
            _ => response,
        }
    }

    /// Answers a request on this node's admin socket. `principal` names the caller in the audit log.
    pub(crate) async fn respond_on_admin_socket(&self, request: Request<Body>, principal: &str) -> Response<Body> {
        let client = OriginalClient { socket_principal: Some(principal.to_owned()), ..OriginalClient::default() };
        self.respond_to_operator(request, client).await
    }

    /// Answers a request that arrived on the admin socket of any node, and so needs no credentials.
    async fn respond_to_operator(&self, mut request: Request<Body>, mut client: OriginalClient) -> Response<Body> {
        let Some((admin, principal)) = self.socket_admin.as_ref().zip(client.socket_principal.clone()) else {
            return not_found();
        };
        let route = match self.route_label(&request) {
            "admin" | "query" | "batches" => self.choose_route(&request).await,
            _ => Route::Local,
        };
        let crosses_nodes = client.hops > 0 || matches!(route, Route::Forward(_));
        if let Some(secret) = self.settings.authenticator.group_secret().filter(|_| crosses_nodes) {
            let Ok(body) = read_body(std::mem::take(request.body_mut()), MAX_BODY_BYTES).await else {
                return text(StatusCode::BAD_REQUEST, "the request body is incomplete or too large\n");
            };
            if !client.bind_body(&body, secret) {
                return text(StatusCode::FORBIDDEN, "the request body does not match its signature\n");
            }
            *request.body_mut() = body.into();
        }
        match route {
            Route::Local if request.uri().path() == QUERY_PATH => self.query.respond(request, None).await,
            Route::Local if self.route_label(&request) == "batches" => self.serve_operator(request, &principal).await,
            Route::Local => admin.respond(request, None, &principal).await,
            _ => self.forward(request, &client, route).await,
        }
    }

    pub(super) fn choose_route<B>(&self, request: &Request<B>) -> impl Future<Output = Route> + use<'_, B> {
        let (label, uri) = (self.route_label(request), request.uri().clone());
        let is_valid_upgrade = WebSocketUpgradeRejection::of(request).is_some();
        let is_read = reads_streams(label, request.method(), uri.path());
        async move {
            let Some(router) = &self.settings.router else { return Route::Local };
            match label {
                _ if is_always_local(label) => Route::Local,
                "admin" if uri.path().strip_prefix(ADMIN_API_PREFIX) == Some("status") => Route::Local,
                "access" if self.is_edge() && uri.path() == TICKETS_PATH => router.route(RoutedRequest::Ticket).await,
                // Every node refuses a malformed upgrade in the same way.
                "websocket" => {
                    let target = uri.path_and_query().map_or("/", |target| target.as_str());
                    match parse_target(&without_ticket(target.as_bytes())) {
                        Ok(target) if is_valid_upgrade => router.route(RoutedRequest::WebSocket(&target)).await,
                        _ => Route::Local,
                    }
                }
                _ => match router.route(RoutedRequest::Http(named_stream(uri.path()).as_deref())).await {
                    // A leader that was replaced without knowing it lacks the rows that its successor has acknowledged.
                    Route::Local if is_read && !router.confirm_leadership().await => Route::Unavailable,
                    route => route,
                },
            }
        }
    }

    pub(super) async fn forward(
        &self,
        request: Request<Body>,
        client: &OriginalClient,
        route: Route,
    ) -> Response<Body> {
        let label = self.route_label(&request);
        let result = match route {
            Route::Forward(upstream) => self.forwarder.forward(self, request, client, upstream).await,
            Route::Local | Route::Unavailable => Err(ForwardError::NoLeader),
            Route::Refuse(reason) => {
                return WebSocketUpgradeRejection::of(&request).map_or_else(not_found, |it| it.respond(reason));
            }
        };
        match result {
            // Official clients give up on any HTTP error. The caller turns 503 into close code 1013.
            Ok(response) if label == "websocket" && response.status().is_server_error() => {
                text(StatusCode::SERVICE_UNAVAILABLE, "")
            }
            Ok(response) => response,
            Err(error) => {
                self.forwarder.count_refused(error);
                error.response(label)
            }
        }
    }
}

fn is_always_local(label: &str) -> bool {
    matches!(label, "healthz" | "readyz" | "metrics" | "console" | "other")
}

/// Whether a request can succeed without a commit, and its answer must reflect every earlier acknowledgement.
fn reads_streams(label: &str, method: &Method, path: &str) -> bool {
    match label {
        "query" => true,
        "batches" | "iceberg" | "control" => matches!(*method, Method::GET | Method::HEAD),
        "admin" => {
            matches!(path.strip_prefix(ADMIN_API_PREFIX), Some("streams" | "show" | "publishers" | "flush" | "backup"))
        }
        _ => false,
    }
}

/// Returns the name of the stream that a request to the batch API or the Iceberg catalog addresses. The control and
/// admin APIs manage only the streams of the node's own group.
pub(super) fn named_stream(path: &str) -> Option<String> {
    let Some(rest) = path.strip_prefix(BATCH_API_PREFIX) else { return iceberg_catalog::named_stream(path) };
    let name = percent_decode(rest.split('/').nth(1)?.as_bytes(), false);
    (!name.is_empty() && uuid_from_id(&name).is_none()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_name_is_taken_from_the_path() {
        for (path, name) in [
            ("/v1/streams", None),
            ("/v1/streams/", None),
            ("/v1/streams/a%2Fb", Some("a/b")),
            ("/v1/streams/a/entries", Some("a")),
            ("/v1/streams/str_79c6ab497ea5482d8bb09eef7a4b4b14/entries", None),
            ("/iceberg/v1/namespaces/streams/tables", None),
            ("/iceberg/v1/namespaces/streams/tables/a-v1", Some("a-v1")),
            ("/iceberg/v1/namespaces/logs/tables/a-v1", Some("a")),
            ("/control/v1/streams/a", None),
        ] {
            assert_eq!(named_stream(path).as_deref(), name, "{path}");
        }
    }
}
