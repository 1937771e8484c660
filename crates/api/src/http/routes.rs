//! Request pipeline of the HTTP server: normalization, CORS, authentication, auditing and routing.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, SystemTime};

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use axum::response::IntoResponse as _;
use axum::routing::{get, post};
use http_body_util::Limited;
use prometheus::core::Collector;
use prometheus::{IntCounterVec, IntGaugeVec, Opts};
use streamcast_auth::{AuthAction, AuthResource, TICKET_LIFETIME};
use streamcast_proto::WebSocketCloseReason;
use streamcast_streams::RequestError;
use streamcast_sys::{ProcessState, clock_ahead_s};
use tower::ServiceExt;

use super::auth::access::ACCESS_PATH;
use super::auth::caller::AuthenticatedHttpCaller;
use super::auth::{access, audit, operator};
use super::connection::activity::ConnectionTimeoutTracker;
use super::connection::admission::RequestAdmission;
use super::connection::drain::DrainableBody;
use super::connection::{ControlListenerRequestMarker, upgrade};
use super::forward::{ForwardError, Forwarder, accept_forwarded};
use super::forwarded_prefix::ForwardedPrefix;
use super::monitoring::health::{BrokerReadiness, BrokerReadinessChannel};
use super::monitoring::{metrics, quotas, stats};
use super::page::sample_schema::{self, SAMPLE_SCHEMA_PATH};
use super::response::{
    HttpServerError, authentication_required, error_envelope, internal_error, json, json_chunked, method_not_allowed,
    not_found, text, with_content_type, with_header,
};
use super::settings::HttpSettings;
use super::{batches, console, control, cors, event_stream_retry, host, iceberg_catalog, normalize, openapi, page};
use crate::admin::{ADMIN_API_PREFIX, AdminEndpoint};
use crate::query::{QUERY_PATH, QueryEndpoint};

/// Default path of the statistics. If statistics are disabled, this path returns a JSON `not_found` error.
const DEFAULT_STATS_PATH: &str = "/stats";

/// Path at which callers obtain single-use WebSocket tickets.
pub(super) const TICKETS_PATH: &str = "/v1/tickets";

/// State shared by all HTTP connections: settings, limits, counters and the router.
pub(crate) struct HttpRequestDispatcher {
    pub settings: HttpSettings,
    pub process: Arc<ProcessState>,
    pub health: BrokerReadinessChannel,
    pub admission: RequestAdmission,
    /// Recent telemetry samples for the console.
    pub history: Arc<console::TelemetrySampleHistory>,
    pub query: Arc<QueryEndpoint>,
    pub forwarder: Arc<Forwarder>,
    /// The admin API for callers on an admin socket.
    pub socket_admin: Option<AdminEndpoint>,
    /// See [`RequestDemand`](super::server::RequestDemand).
    pub answered_total: AtomicU64,
    pub forwarded_total: AtomicU64,
    admin: Option<AdminEndpoint>,
    responses_total: IntCounterVec,
    router: Router,
}

impl HttpRequestDispatcher {
    /// Builds the router and the counters. Readiness starts as `Starting`.
    ///
    /// # Errors
    /// Only if the prometheus crate rejects a metric name, which is a bug.
    pub(crate) fn new(settings: HttpSettings, process: Arc<ProcessState>) -> Result<Arc<Self>, HttpServerError> {
        let start_error = |error: prometheus::Error| HttpServerError::Start(std::io::Error::other(error));
        let responses_total = Opts::new(
            "streamcast_http_answers_total",
            "HTTP responses by route and status. Requests that cannot be parsed are not counted.",
        );
        let responses_total = IntCounterVec::new(responses_total, &["route", "status"]).map_err(start_error)?;
        // Create the series that alerts use at 0, because Prometheus sees no increase in a series that first appears at
        // 1.
        for status in ["422", "429", "500", "503"] {
            responses_total.with_label_values(&["batches", status]).reset();
        }
        responses_total.with_label_values(&["websocket", "503"]).reset();
        let admission = RequestAdmission::new(&settings).map_err(start_error)?;
        let query = QueryEndpoint::new(settings.sql.clone()).map_err(start_error)?;
        let forwarder = Forwarder::new().map_err(start_error)?;
        let health = BrokerReadinessChannel::default();
        Ok(Arc::new_cyclic(|app| {
            let router = router(&settings).with_state(WeakHttpDispatcherRef(app.clone()));
            let history = Arc::default();
            Self {
                admin: settings.admin.clone().map(|node| AdminEndpoint::new(settings.batches.clone(), node)),
                socket_admin: settings.admin.clone().map(|node| AdminEndpoint::new(settings.batches.clone(), node)),
                query,
                forwarder,
                settings,
                process,
                health,
                admission,
                history,
                answered_total: AtomicU64::new(0),
                forwarded_total: AtomicU64::new(0),
                responses_total,
                router,
            }
        }))
    }

    /// Counts a response in the metrics.
    pub(crate) fn count_response(&self, route: &str, status: StatusCode) {
        self.responses_total.with_label_values(&[route, status.as_str()]).inc();
        self.answered_total.fetch_add(1, Relaxed);
    }

    /// Produces the response to one request.
    pub(crate) async fn respond(&self, mut request: Request<DrainableBody>) -> Response<Body> {
        normalize::normalize_path(request.uri_mut());
        let is_for_broker = match &self.settings.host.path_prefix {
            Some(prefix) => host::strip_path_prefix(request.uri_mut(), prefix),
            None => self.settings.host.routes.is_none() || !matches!(self.route_label(&request), "other" | "console"),
        };
        if !is_for_broker {
            return Box::pin(self.respond_for_host(request)).await;
        }
        let route = self.route_label(&request);
        let deferred = upgrade::WebSocketUpgradeRejection::of(&request);
        let is_event_stream = route == "batches" && batches::is_event_stream_request(&request);
        let response = if cors::is_allowed_origin(&request, &self.settings.authenticator) {
            // Box the future for cross-origin requests, which are rare, so that it does not enlarge the future of every
            // request.
            Box::pin(cors::serve(request, |request| self.authenticate_and_serve(request))).await
        } else {
            tokio::select! {
                biased;
                response = self.authenticate_and_serve(request) => response,
                // Shutdown does not wait for a slow credential check. If it begins during one, reject the WebSocket
                // upgrade explicitly rather than let the connection be dropped.
                () = self.health.draining(), if deferred.is_some() => text(StatusCode::SERVICE_UNAVAILABLE, ""),
            }
        };
        self.count_response(route, response.status());
        match deferred {
            Some(deferred) if matches!(response.status().as_u16(), 429 | 503) => {
                deferred.respond(match response.extensions().get() {
                    None => response.extensions().get().cloned().unwrap_or(WebSocketCloseReason::TryAgainLater),
                    Some(ForwardError::Limit) => WebSocketCloseReason::TryAgainLater,
                    Some(_) => WebSocketCloseReason::LeaderUnavailable,
                })
            }
            _ if is_event_stream => event_stream_retry::retry_if_temporary(response),
            _ => response,
        }
    }

    /// Passes a request to the embedding program's routes, which are not served on the control API's listener.
    async fn respond_for_host(&self, request: Request<DrainableBody>) -> Response<Body> {
        let is_control = request.extensions().get::<ControlListenerRequestMarker>().is_some();
        let response = match self.settings.host.routes.clone().filter(|_| !is_control) {
            Some(routes) => routes.oneshot(request.map(Body::new)).await.unwrap_or_else(|never| match never {}),
            None => not_found(),
        };
        self.count_response("other", response.status());
        response
    }

    /// Returns the low-cardinality `route` label of a request for the response counter.
    pub(crate) fn route_label<B>(&self, request: &Request<B>) -> &'static str {
        match request.uri().path() {
            _ if upgrade::is_websocket_upgrade(request) => "websocket",
            path if self.settings.stats_path.as_deref() == Some(path) => "stats",
            path => route_of(path).unwrap_or("other"),
        }
    }

    async fn authenticate_and_serve(&self, mut request: Request<DrainableBody>) -> Response<Body> {
        if !has_valid_host(&request) {
            return text(StatusCode::BAD_REQUEST, "exactly one Host header is required\n");
        }
        if !has_supported_transfer_encoding(&request) {
            return text(StatusCode::NOT_IMPLEMENTED, "unsupported Transfer-Encoding; only chunked is supported\n");
        }
        accept_forwarded(&mut request, &self.settings.authenticator).await;
        let route = self.route_label(&request);
        operator::mark_operator(&mut request, route).await;
        let is_in_group = self.settings.router.is_some() || self.settings.authenticator.group_secret().is_some();
        if is_in_group && !self.is_edge() {
            match Box::pin(self.route(request)).await {
                ControlFlow::Break(response) => return response,
                ControlFlow::Continue(local) => request = local,
            }
        }
        // Authenticate before any lookup, so that responses reveal nothing to unauthenticated clients.
        let record = audit::AuditRecord::of(&request, &self.settings.authenticator);
        let (caller, rejection) = match AuthenticatedHttpCaller::authenticate(&self.settings, &request).await {
            Ok(caller) => (caller, None),
            Err(rejection) => (AuthenticatedHttpCaller::unauthenticated(), Some(rejection)),
        };
        let audit_guard = record.map(|record| record.begin(&caller));
        let prefix = ForwardedPrefix::of(request.headers());
        let access_guard = audit_guard.is_none().then(|| {
            audit::AccessLogDropGuard::begin(
                &request,
                self.route_label(&request),
                &self.settings.authenticator,
                &caller,
            )
        });
        let mut response = match rejection {
            Some(rejection) if self.route_label(&request) == "iceberg" => {
                iceberg_catalog::authentication_rejection(rejection.status())
            }
            Some(rejection) if !self.is_public(&request) => rejection,
            _ => {
                let label = self.route_label(&request);
                self.confirm_refusal(label, self.serve(request, caller.clone()).await).await
            }
        };
        if event_stream_retry::is_temporary(response.status()) {
            caller.renew_ticket();
        }
        if let Some(prefix) = prefix {
            prefix.apply(response.headers_mut());
        }
        if let Some(audit_guard) = audit_guard {
            audit_guard.finish(&response);
        }
        if let Some(access_guard) = access_guard {
            access_guard.finish(&response);
        }
        response
    }

    /// Returns true for requests that are served even if authentication fails: health checks, the console page (which
    /// only offers a sign-in), the JavaScript client, and `/v1/access` without credentials.
    fn is_public<B>(&self, request: &Request<B>) -> bool {
        let has_no_credentials = || !request.headers().contains_key(AUTHORIZATION) && request.uri().query().is_none();
        match request.uri().path() {
            // WebSocket upgrades always go through authentication: their path names a stream, even if it equals a
            // public route such as `/healthz`.
            _ if upgrade::is_websocket_upgrade(request) => false,
            "/healthz" | "/readyz" => true,
            _ if !matches!(*request.method(), Method::GET | Method::HEAD) => false,
            page::CLIENT_MODULE_PATH => request.uri().query().is_none(),
            "/" => self.settings.console && request.uri().query().is_none(),
            ACCESS_PATH => has_no_credentials(),
            _ => false,
        }
    }

    /// Returns true for a request that belongs on the control API's separate listener but arrived on the main one.
    pub(crate) fn is_on_wrong_listener<B>(&self, request: &Request<B>) -> bool {
        self.settings.has_control_listener
            && request.extensions().get::<ControlListenerRequestMarker>().is_none()
            && matches!(self.route_label(request), "control" | "admin" | "openapi")
    }

    async fn serve(&self, mut request: Request<DrainableBody>, caller: AuthenticatedHttpCaller) -> Response<Body> {
        if self.is_edge() {
            match Box::pin(self.route_at_edge(request, &caller)).await {
                ControlFlow::Break(response) => return response,
                ControlFlow::Continue(local) => request = local,
            }
        }
        if upgrade::is_websocket_upgrade(&request) {
            return upgrade::respond(request, &caller, &self.settings);
        }
        if self.is_on_wrong_listener(&request) {
            return not_found();
        }
        if let Some(admin) = self.admin.as_ref().filter(|_| request.uri().path().starts_with(ADMIN_API_PREFIX)) {
            let is_local_admin = self.settings.batches.as_ref().is_some_and(|batches| caller.is_local_admin(batches));
            let restricted = (!is_local_admin).then(|| caller.clone());
            return Box::pin(admin.respond(request.map(Body::new), restricted, caller.name())).await;
        }
        if let Some(service) = &self.settings.batches
            && iceberg_catalog::is_catalog_path(request.uri().path())
        {
            let (head, _) = request.into_parts();
            return Box::pin(iceberg_catalog::respond(service, &caller, &head.method, &head.uri)).await;
        }
        if request.uri().path() == QUERY_PATH {
            return Box::pin(self.query.respond(request.map(Body::new), Some(caller))).await;
        }
        // The control and batch APIs enforce their own body limits, after their other checks.
        if request.uri().path().starts_with(control::CONTROL_API_PREFIX) || is_batch_api_path(request.uri().path()) {
            request.extensions_mut().insert(caller);
            let activity = request
                .extensions()
                .get::<Arc<ConnectionTimeoutTracker>>()
                .filter(|_| is_batch_api_path(request.uri().path()))
                .cloned();
            let response = self.dispatch(request.map(Body::new));
            let Some(activity) = activity else { return response.await };
            return tokio::select! {
                biased;
                response = response => response,
                response = self.timeout_response(&activity) => response,
            };
        }
        match self.settings.stats_path.as_deref() {
            Some(path) if path == request.uri().path() => return self.stats(request.method(), &caller),
            None if request.uri().path() == DEFAULT_STATS_PATH => {
                return error_envelope(StatusCode::NOT_FOUND, "not_found");
            }
            _ => {}
        }
        let max_body_bytes = self.settings.limits.max_body_bytes;
        let content_length =
            request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        if content_length.is_some_and(|length: usize| length > max_body_bytes) {
            return error_envelope(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large");
        }
        request.extensions_mut().insert(caller);
        self.dispatch(request.map(|body| Body::new(Limited::new(body, max_body_bytes)))).await
    }

    /// Serves a batch API request from an admin socket, whose user `name` may do everything.
    pub(crate) async fn serve_operator(&self, mut request: Request<Body>, name: &str) -> Response<Body> {
        let caller = AuthenticatedHttpCaller::operator(name);
        let audit = audit::AuditRecord::of(&request, &self.settings.authenticator).map(|record| record.begin(&caller));
        request.extensions_mut().insert(caller.clone());
        let response = self.confirm_refusal("batches", self.dispatch(request).await).await;
        if let Some(audit) = audit {
            audit.finish(&response);
        }
        response
    }

    /// Resolves to a 503 for a batch API request shortly before its connection would time out.
    async fn timeout_response(&self, activity: &ConnectionTimeoutTracker) -> Response<Body> {
        let mut limits = self.settings.limits;
        // Time out the request early enough to discard its unread body and send the 503 before the connection itself
        // times out.
        limits.request_timeout = limits.request_timeout.saturating_sub(2 * limits.drain_timeout);
        activity.expired(&limits).await;
        batches::response::ErrorResponse(RequestError::unavailable(
            "the request timed out (upload time included); a change that has started will still complete; \
             on a slow link, send smaller batches",
        ))
        .into_response()
    }

    async fn dispatch(&self, request: Request<Body>) -> Response<Body> {
        match self.router.clone().oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }

    fn stats(&self, method: &Method, caller: &AuthenticatedHttpCaller) -> Response<Body> {
        if method != Method::GET {
            return method_not_allowed("GET");
        }
        if let Err(rejection) = caller.require(AuthAction::StatsRead, AuthResource::Collection) {
            return rejection;
        }
        let visible = |name: &str| caller.allows(AuthAction::StatsRead, AuthResource::Stream(name));
        match stats::document(&self.process, visible, SystemTime::now(), Instant::now()) {
            Ok(document) => json(StatusCode::OK, document),
            Err(error) => internal_error(&error),
        }
    }

    /// Issues a ticket with which the caller can open one WebSocket (`docs/reference/policy-file.md`, "Tickets").
    fn ticket(&self, caller: &AuthenticatedHttpCaller, headers: &HeaderMap) -> Response<Body> {
        if !self.settings.authenticator.has_policy() {
            return error_envelope(StatusCode::NOT_FOUND, "not_found");
        }
        if caller.principal().is_anonymous() {
            return authentication_required();
        }
        let mut holder = caller.principal().clone();
        if self.is_edge() {
            holder = holder.with_authorization(headers.get(AUTHORIZATION).map(HeaderValue::as_bytes));
        }
        match self.settings.authenticator.issue_ticket(&holder) {
            Some(ticket) => {
                let expires_in_s = TICKET_LIFETIME.as_secs();
                let body = serde_json::json!({"ticket": ticket, "expires_in_s": expires_in_s});
                no_store(json(StatusCode::CREATED, body.to_string()))
            }
            None => error_envelope(StatusCode::TOO_MANY_REQUESTS, "too_many_tickets"),
        }
    }

    fn metrics(&self) -> Response<Body> {
        let mut families = self.responses_total.collect();
        families.extend(self.admission.metrics());
        families.extend(self.query.metrics());
        families.extend(self.forwarder.metrics());
        families.extend(quotas::metrics(self.settings.authenticator.quotas()).unwrap_or_default());
        let mut failed = self.settings.registry.failed_names();
        failed.extend(self.settings.batches.iter().flat_map(|batches| batches.failed_names()));
        let certificates = self.settings.certificates.as_ref();
        for (name, help, value) in [
            (
                "streamcast_http_connections",
                "Open HTTP connections, including those in a TLS handshake and those to other nodes.",
                self.settings.connection_limit.http_sockets(),
            ),
            (
                "streamcast_failed_streams",
                "Streams that are out of service because they cannot be opened, a directory hangs, or their last \
                     control API operation failed.",
                failed.len(),
            ),
            (
                "streamcast_unpurged_seconds",
                "Age in seconds of the oldest erasure or stream deletion that is not yet purged; 0 if \
                     there is none.",
                self.settings.batches.as_ref().map_or(0, |it| it.unpurged_age_s()),
            ),
            (
                "streamcast_reload_unfinished",
                "1 if the last reload of the policy and certificates failed or is still running, \
                     otherwise 0.",
                usize::from(
                    self.process.is_reload_unfinished.load(Relaxed)
                        || self.settings.authenticator.has_reload_failed()
                        || certificates.is_some_and(|it| it.has_reload_failed()),
                ),
            ),
            (
                "streamcast_tls_certificate_expiry_timestamp_seconds",
                "Time at which the served certificate expires, in seconds since the Unix epoch; 0 without TLS.",
                certificates.and_then(|it| it.expiry_s()).unwrap_or(0) as usize,
            ),
            (
                "streamcast_event_stream_tickets",
                "Tickets that can reopen an event stream; at most 131,072.",
                self.settings.authenticator.event_stream_tickets(),
            ),
            (
                "streamcast_clock_ahead_seconds",
                "Size of a recent forward step of the system clock that timestamps and retention ignore; normally 0.",
                clock_ahead_s() as usize,
            ),
            (
                "streamcast_failing_issuers",
                "Token issuers whose keys could not be loaded at the last attempt.",
                self.settings.authenticator.failing_issuers(),
            ),
        ] {
            if let Ok(gauge) = prometheus::IntGauge::new(name, help) {
                gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
                families.extend(gauge.collect());
            }
        }
        let inboxes = Opts::new("streamcast_inbox_bytes", "Bytes of rows queued in the shard's inbox.");
        if let Ok(inboxes) = IntGaugeVec::new(inboxes, &["shard"]) {
            for (shard, bytes) in (self.settings.inbox_bytes)().into_iter().enumerate() {
                inboxes.with_label_values(&[shard.to_string()]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
            }
            families.extend(inboxes.collect());
        }
        match metrics::render(&self.process, self.health.readiness() == BrokerReadiness::Ready, families) {
            Ok(text) => with_content_type(StatusCode::OK, metrics::MEDIA_TYPE, text),
            Err(error) => internal_error(&error),
        }
    }

    fn ready(&self) -> Response<Body> {
        let readiness = self.health.readiness();
        let streams = self.process.streams();
        let fenced = streams.iter().filter(|stream| stream.status.get().is_fenced).count();
        let status = match readiness {
            BrokerReadiness::Ready if let Some(reason) = self.process.unready_reason() => {
                return json(StatusCode::SERVICE_UNAVAILABLE, format!(r#"{{"status":"{reason}"}}"#));
            }
            BrokerReadiness::Ready if self.process.upstreams.is_cut_off() => {
                return json(StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"upstream_unavailable"}"#.to_owned());
            }
            // A broker that still owns a stream must stay in its load balancer. One that has been replaced must not.
            BrokerReadiness::Ready if fenced > 0 => {
                let (status, text) = match streams.iter().filter(|stream| stream.durable).count() > fenced {
                    true => (StatusCode::OK, "degraded"),
                    false => (StatusCode::SERVICE_UNAVAILABLE, "fenced"),
                };
                return json(status, format!(r#"{{"status":"{text}","fenced_streams":{fenced}}}"#));
            }
            BrokerReadiness::Ready => StatusCode::OK,
            BrokerReadiness::Starting | BrokerReadiness::Draining => StatusCode::SERVICE_UNAVAILABLE,
        };
        json(status, format!(r#"{{"status":"{}"}}"#, readiness.as_str()))
    }
}

/// Returns false for an HTTP/1.1 request without exactly one `Host` header (RFC 9112 section 3.2).
fn has_valid_host<B>(request: &Request<B>) -> bool {
    request.version() != Version::HTTP_11 || request.headers().get_all(HOST).iter().count() == 1
}

/// Returns true if the request has no `Transfer-Encoding` or exactly `chunked` (RFC 9112 section 6.1).
fn has_supported_transfer_encoding<B>(request: &Request<B>) -> bool {
    let mut codings = request.headers().get_all(TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => true,
        (Some(only), None) => only.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked"),
        (Some(_), Some(_)) => false,
    }
}

/// Returns true if `path` belongs to a built-in HTTP route and so cannot be configured as the statistics path.
#[must_use]
pub fn is_reserved_path(path: &str) -> bool {
    route_of(path).is_some()
}

/// Returns the name of the built-in route that serves `path`, not counting the statistics.
fn route_of(path: &str) -> Option<&'static str> {
    match path {
        "/" | console::HISTORY_PATH | SAMPLE_SCHEMA_PATH | page::CLIENT_MODULE_PATH => Some("console"),
        "/metrics" => Some("metrics"),
        TICKETS_PATH | ACCESS_PATH => Some("access"),
        QUERY_PATH => Some("query"),
        "/healthz" => Some("healthz"),
        "/readyz" => Some("readyz"),
        openapi::OPENAPI_PATH => Some("openapi"),
        path if path.starts_with(control::CONTROL_API_PREFIX) => Some("control"),
        path if path.starts_with(ADMIN_API_PREFIX) => Some("admin"),
        path if is_batch_api_path(path) => Some("batches"),
        path if iceberg_catalog::is_catalog_path(path) => Some("iceberg"),
        _ => None,
    }
}

/// Returns true if `path` is `/v1/streams` or below it.
fn is_batch_api_path(path: &str) -> bool {
    path.strip_prefix(batches::BATCH_API_PREFIX).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Router state: a weak reference to the [`HttpRequestDispatcher`] that owns the router. Upgrading fails only during shutdown.
#[derive(Clone)]
struct WeakHttpDispatcherRef(std::sync::Weak<HttpRequestDispatcher>);

impl WeakHttpDispatcherRef {
    fn with_app(&self, make: impl FnOnce(&HttpRequestDispatcher) -> Response<Body>) -> Response<Body> {
        match self.0.upgrade() {
            Some(app) => make(&app),
            None => error_envelope(StatusCode::SERVICE_UNAVAILABLE, "broker_unavailable"),
        }
    }
}

fn router(settings: &HttpSettings) -> Router<WeakHttpDispatcherRef> {
    let mut router = Router::new()
        .route(
            "/metrics",
            get(|State(app): State<WeakHttpDispatcherRef>, caller: AuthenticatedHttpCaller| async move {
                match caller.require_all(AuthAction::StatsRead) {
                    Ok(()) => app.with_app(HttpRequestDispatcher::metrics),
                    Err(rejection) => rejection,
                }
            }),
        )
        .route(
            TICKETS_PATH,
            post(|State(app): State<WeakHttpDispatcherRef>, caller: AuthenticatedHttpCaller, headers: HeaderMap| async move {
                app.with_app(|app| app.ticket(&caller, &headers))
            })
            .fallback(|| async { method_not_allowed("POST") }),
        )
        .route(page::CLIENT_MODULE_PATH, get(|| async { page::client_module() }))
        .route("/healthz", get(|| async { json(StatusCode::OK, r#"{"status":"ok"}"#) }))
        .route(
            "/readyz",
            get(|State(app): State<WeakHttpDispatcherRef>| async move { app.with_app(HttpRequestDispatcher::ready) }),
        );
    let managed = settings.registry.is_managed();
    if settings.console {
        let infer = post(sample_schema::respond).fallback(|| async { method_not_allowed("POST") });
        router = router.route(SAMPLE_SCHEMA_PATH, infer);
        let console = move |State(app): State<WeakHttpDispatcherRef>| async move {
            app.with_app(|app| {
                page::console(managed, app.process.node.get().role == streamcast_sys::NodeRole::Standalone)
            })
        };
        router = router.route("/", get(console)).route(
            console::HISTORY_PATH,
            get(|State(app): State<WeakHttpDispatcherRef>, caller: AuthenticatedHttpCaller| async move {
                match caller.require_all(AuthAction::StatsRead) {
                    Ok(()) => app.with_app(|app| no_store(json_chunked(app.history.json_chunks()))),
                    Err(rejection) => rejection,
                }
            }),
        );
    }
    let mut router = router
        .merge(access::router(settings.authenticator.clone()))
        .merge(openapi::router())
        .merge(control::router(settings.registry.clone(), settings.batches.clone()));
    if let Some(service) = &settings.batches {
        router = router.merge(batches::router(Arc::clone(service)));
    }
    router.fallback(|| async { not_found() }).method_not_allowed_fallback(|| async { method_not_allowed("GET, HEAD") })
}

pub(crate) fn no_store(response: Response<Body>) -> Response<Body> {
    with_header(response, CACHE_CONTROL, HeaderValue::from_static("no-store"))
}
