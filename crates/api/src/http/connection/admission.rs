//! Decides whether a request is served at all: within the connection limit, and with a client certificate if one is
//! required. Health checks are exempt from both.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, AUTHORIZATION, CONNECTION, ORIGIN, RETRY_AFTER};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::{Body as _, Incoming};
use prometheus::IntCounter;
use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use streamcast_proto::WebSocketCloseReason;
use streamcast_shards::{ActiveConnection, ConnectionLimit};
use tokio::sync::OwnedSemaphorePermit;

use super::handshake::{HandshakeScheduler, HandshakeSource};
use super::idle::IdleConnections;
use super::upgrade::{WebSocketUpgradeRejection, is_websocket_upgrade};
use crate::http::batches::is_event_stream_request;
use crate::http::cors::is_allowed_origin;
use crate::http::event_stream_retry::retry_if_temporary;
use crate::http::host::strip_path_prefix;
use crate::http::response::{text, with_header};
use crate::http::routes::HttpRequestDispatcher;
use crate::http::settings::HttpSettings;

/// Admission state of the whole HTTP server.
pub(crate) struct RequestAdmission {
    pub idle: Arc<IdleConnections>,
    pub blocked: Arc<IdleConnections>,
    pub tls: HandshakeScheduler,
    limit: Arc<ConnectionLimit>,
    /// Each further reference is a [`PendingHandshake`].
    handshakes: Arc<()>,
    refused_total: IntCounter,
}

/// Marks a connection that may still become a WebSocket, so that shutdown waits for it.
#[derive(Clone)]
pub(crate) struct PendingHandshake {
    _counted: Arc<()>,
}

impl RequestAdmission {
    pub(crate) fn new(settings: &HttpSettings) -> prometheus::Result<Self> {
        let limit = Arc::clone(&settings.connection_limit);
        let help = "Requests and WebSocket upgrades refused at max_connections.";
        Ok(Self {
            idle: IdleConnections::new(Arc::clone(&limit), settings.limits.max_idle_bytes),
            blocked: IdleConnections::for_blocked_writes(Arc::clone(&limit), settings.limits.max_blocked_bytes),
            tls: HandshakeScheduler::default(),
            limit,
            handshakes: Arc::default(),
            refused_total: IntCounter::new("streamcast_http_refused_total", help)?,
        })
    }

    pub(crate) fn begin_handshake(&self) -> PendingHandshake {
        PendingHandshake { _counted: Arc::clone(&self.handshakes) }
    }

    pub(crate) fn has_handshakes(&self) -> bool {
        Arc::strong_count(&self.handshakes) > 1
    }

    pub(crate) fn metrics(&self) -> Vec<MetricFamily> {
        let mut families = self.refused_total.collect();
        let help = "Idle or stalled connections closed to free sockets or memory.";
        if let Ok(evicted) = IntCounter::new("streamcast_evicted_connections_total", help) {
            evicted.inc_by(self.limit.evicted_total());
            families.extend(evicted.collect());
        }
        families
    }
}

/// Admission state of one connection.
pub(crate) struct ConnectionAdmission {
    pub is_control_listener: bool,
    /// Set if the connection uses TLS.
    pub source: Option<HandshakeSource>,
    /// True if clients need a certificate and this one presented none.
    pub lacks_certificate: bool,
    pub handshake: Option<PendingHandshake>,
    /// Held until the connection first becomes active, so that long requests do not use up the reserve.
    pub control_reserve: Option<OwnedSemaphorePermit>,
}

impl ConnectionAdmission {
    /// Returns the request's share of the connection limit, which a probe does not need. A WebSocket upgrade also gets it as
    /// an extension.
    ///
    /// # Errors
    /// The response with which the request is refused and the connection closed.
    pub(crate) fn admit(
        &mut self,
        app: &HttpRequestDispatcher,
        request: &mut Request<Incoming>,
    ) -> Result<Option<Arc<ActiveConnection>>, Box<Response<Body>>> {
        let is_upgrade = is_websocket_upgrade(request);
        let is_probe =
            !is_upgrade && matches!(*request.method(), Method::GET | Method::HEAD) && request.body().is_end_stream();
        let prefix = app.settings.host.path_prefix.as_deref().unwrap_or_default();
        let probe_path = request.uri().path().strip_prefix(prefix).filter(|_| is_probe);
        let (is_health_check, is_scrape) =
            (matches!(probe_path, Some("/healthz" | "/readyz")), probe_path == Some("/metrics"));
        if let Some(handshake) = self.handshake.take().filter(|_| is_upgrade) {
            request.extensions_mut().insert(handshake);
        }
        if is_health_check {
            if let Some(source) = self.source {
                app.admission.tls.note_health_check(source);
            }
            remove_credentials(request);
            return Ok(None);
        }
        if self.lacks_certificate {
            app.count_response(app.route_label(request), StatusCode::FORBIDDEN);
            return Err(closing(text(StatusCode::FORBIDDEN, "a client certificate is required\n")));
        }
        let Some(active) = app.admission.limit.try_activate(self.is_control_listener).map(Arc::new) else {
            return if is_scrape { Ok(None) } else { Err(refuse_at_limit(app, request)) };
        };
        self.control_reserve = None;
        if is_upgrade {
            request.extensions_mut().insert(Arc::clone(&active));
        }
        Ok(Some(active))
    }
}

/// Reduces a health check to its path, so that it never waits for a password check and cannot be used to guess one.
fn remove_credentials(request: &mut Request<Incoming>) {
    request.headers_mut().remove(AUTHORIZATION);
    if let Some(Ok(path)) = request.uri().query().map(|_| request.uri().path().parse()) {
        *request.uri_mut() = path;
    }
}

fn refuse_at_limit(app: &HttpRequestDispatcher, request: &mut Request<Incoming>) -> Box<Response<Body>> {
    app.admission.refused_total.inc();
    app.count_response(app.route_label(request), StatusCode::SERVICE_UNAVAILABLE);
    if let Some(upgrade) = WebSocketUpgradeRejection::of(request) {
        return Box::new(upgrade.respond(WebSocketCloseReason::TryAgainLater));
    }
    let mut response =
        with_header(text(StatusCode::SERVICE_UNAVAILABLE, ""), RETRY_AFTER, HeaderValue::from_static("1"));
    // A browser gives up on a response that its page may not read.
    if is_allowed_origin(request, &app.settings.authenticator) {
        response
            .headers_mut()
            .extend(request.headers().get(ORIGIN).map(|it| (ACCESS_CONTROL_ALLOW_ORIGIN, it.clone())));
    }
    let prefix = app.settings.host.path_prefix.as_deref();
    if prefix.is_none_or(|prefix| strip_path_prefix(request.uri_mut(), prefix)) && is_event_stream_request(request) {
        response = retry_if_temporary(response);
    }
    closing(response)
}

fn closing(response: Response<Body>) -> Box<Response<Body>> {
    Box::new(with_header(response, CONNECTION, HeaderValue::from_static("close")))
}
