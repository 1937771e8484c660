//! The reverse proxy.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, TRANSFER_ENCODING, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use futures_util::future::{BoxFuture, select};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::TokioIo;
use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts};
use streamcast_proto::WebSocketCloseReason;
use streamcast_shards::{ActiveConnection, CountedHttpSocket};
use tokio::time::{sleep, timeout};

use super::body::{DISCONNECT_CHECK_DELAY, ForwardedBody};
use super::client::OriginalClient;
use super::connect::NodeConnector;
use super::error::ForwardError;
use super::revocation::EdgeAuthorization;
use super::tunnel;
use super::upload::SharedRequestBody;
use crate::http::connection::LongLivedResponseMarker;
use crate::http::connection::activity::ConnectionTimeoutTracker;
use crate::http::connection::upgrade::is_websocket_upgrade;
use crate::http::event_stream_retry::original_status;
use crate::http::routes::HttpRequestDispatcher;
use crate::http::routing::ProbeFailure;
use crate::http::routing::{Upstream, UpstreamTrust};
use crate::http::settings::HttpSettings;
use crate::query::QUERY_PATH;

/// Maximum number of nodes that forward one request: six levels of relays, a node of another group, a follower and a
/// deposed leader.
const MAX_HOPS: usize = 9;

/// Time that an HTTP response may still take after its sender stopped leading, as it does during a hand-over.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

/// Interval at which shutdown polls for remaining tunnels.
const STOP_POLL: Duration = Duration::from_millis(2);

/// Headers that apply to one connection, besides those that `Connection` lists (RFC 9110 section 7.6.1).
const HOP_BY_HOP_HEADERS: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// Forwards requests to other nodes. Each connection in use counts towards the connection limit.
pub(crate) struct Forwarder {
    /// Number of open tunnels.
    tunnels: AtomicUsize,
    connector: NodeConnector,
    open: IntGauge,
    forwarded_total: IntCounter,
    refused_total: IntCounterVec,
}

/// Counts the connection to another node until it is dropped.
pub(super) struct ForwardPermit {
    _upstream: (ActiveConnection, CountedHttpSocket),
    /// The permit of a client that upgrades, whose tunnel outlives its request.
    _client: Option<Arc<ActiveConnection>>,
    open: IntGauge,
}

impl Drop for ForwardPermit {
    fn drop(&mut self) {
        self.open.dec();
    }
}

/// A request that is ready to be sent to any of `urls`.
struct OutgoingRequest {
    head: Request<()>,
    urls: CandidateUrls,
    permit: ForwardPermit,
    /// Resolves when the other node stops leading or this one shuts down.
    ended: BoxFuture<'static, ()>,
    /// Resolves when the client loses access on this node.
    revoked: BoxFuture<'static, ()>,
}

/// The base URLs that have not been tried yet.
struct CandidateUrls {
    remaining: std::vec::IntoIter<String>,
    trust: Option<UpstreamTrust>,
}

/// A request that has been given to a connection to the node at `url`.
struct SentRequest {
    url: String,
    response: BoxFuture<'static, Result<Response<Incoming>, String>>,
}

impl Forwarder {
    pub(crate) fn new() -> prometheus::Result<Arc<Self>> {
        let help = "Requests for another node that were answered with 503 or close code 1013, by reason.";
        let refused_total = IntCounterVec::new(Opts::new("streamcast_forward_refused_total", help), &["reason"])?;
        for error in ForwardError::ALL {
            refused_total.with_label_values(&[error.label()]).reset();
        }
        Ok(Arc::new(Self {
            tunnels: AtomicUsize::new(0),
            connector: NodeConnector::new(),
            open: IntGauge::new("streamcast_forward_connections", "Requests and WebSockets being forwarded.")?,
            forwarded_total: IntCounter::new("streamcast_forward_total", "Requests and WebSockets forwarded.")?,
            refused_total,
        }))
    }

    /// Resolves once all tunnels are closed.
    pub(crate) async fn tunnels_closed(&self) {
        while self.tunnels.load(Relaxed) > 0 {
            sleep(STOP_POLL).await;
        }
    }

    pub(crate) fn metrics(&self) -> Vec<MetricFamily> {
        [self.open.collect(), self.forwarded_total.collect(), self.refused_total.collect()].concat()
    }

    pub(super) fn count_refused(&self, error: ForwardError) {
        self.refused_total.with_label_values(&[error.label()]).inc();
    }

    /// Sends `request` to `upstream` and returns its response. After a 101, a task relays the WebSocket.
    pub(super) async fn forward(
        self: &Arc<Self>,
        app: &HttpRequestDispatcher,
        request: Request<Body>,
        client: &OriginalClient,
        upstream: Upstream,
    ) -> Result<Response<Body>, ForwardError> {
        if client.hops >= MAX_HOPS {
            return Err(ForwardError::TooManyHops);
        }
        let limit = &app.settings.connection_limit;
        let _upstream = (limit.try_activate(client.is_control).ok_or(ForwardError::Limit)?, limit.count_http_socket());
        self.open.inc();
        let permit = ForwardPermit { _upstream, _client: request.extensions().get().cloned(), open: self.open.clone() };
        let Upstream { mut urls, control_url, mut term, trust } = upstream;
        match control_url {
            Some(url) if client.is_control => urls = vec![url],
            Some(url) if client.socket_principal.is_some() => urls.insert(0, url),
            _ => {}
        }
        self.connector.sort(&mut urls);
        let term_ended = async move { while term.changed().await.is_ok() {} };
        let ended = select(term_ended.boxed(), app.health.draining().boxed()).map(drop).boxed();

        let is_upgrade = is_websocket_upgrade(&request);
        let (mut parts, body) = request.into_parts();
        let mut extensions = std::mem::take(&mut parts.extensions);
        parts.version = Version::HTTP_11;
        parts.headers.remove(EXPECT);
        remove_hop_by_hop_headers(&mut parts.headers);
        if is_upgrade {
            set_upgrade_headers(&mut parts.headers);
        }
        let mut head = Request::from_parts(parts, ());
        client.write_headers(&mut head, app.settings.authenticator.group_secret(), SystemTime::now());
        let revoked = match extensions.remove::<EdgeAuthorization>() {
            Some(authorization) => authorization.revoked().boxed(),
            None => std::future::pending().boxed(),
        };
        let urls = CandidateUrls { remaining: urls.into_iter(), trust };
        let outgoing = OutgoingRequest { head, urls, permit, ended, revoked };
        let activity = extensions.remove::<Arc<ConnectionTimeoutTracker>>();
        let Some(client) = extensions.remove::<OnUpgrade>().filter(|_| is_upgrade) else {
            return self.proxy(&app.settings, outgoing, body, activity).await;
        };
        // Cancel the upgrade if its client has disconnected, before it is sent if possible. The leader cannot see that,
        // and would let it take the publisher id from the client's next connection.
        activity.iter().for_each(|activity| activity.set_long_lived(true));
        self.open_tunnel(&app.settings, outgoing, client).await
    }

    /// Asks the node at `url` whether it is ready, in the way in which a request would be forwarded to it.
    pub(crate) async fn probe(&self, settings: &HttpSettings, url: &str) -> Result<(), ProbeFailure> {
        let uri = target_uri(&Uri::from_static("/readyz"), url, settings)
            .ok_or_else(|| ProbeFailure::NoAnswer("invalid URL".to_owned()))?;
        let client = self.connector.client(&uri, None, settings.certificates.as_ref()).await;
        let mut request = Request::new(SharedRequestBody::new(Body::empty()));
        *request.uri_mut() = uri;
        // An established connection would hide that new ones fail.
        request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        let response = client.map_err(|error| ProbeFailure::NoAnswer(error.to_string()))?.request(request).await;
        match response.map_err(|error| ProbeFailure::NoAnswer(root_cause(&error)))?.status() {
            StatusCode::OK => Ok(()),
            status => Err(ProbeFailure::NotReady(status.as_u16())),
        }
    }

    /// Sends the request to the first of `urls` that has a pooled connection or accepts a new one.
    async fn send(
        &self,
        settings: &HttpSettings,
        head: &Request<()>,
        body: &SharedRequestBody,
        CandidateUrls { remaining, trust }: &mut CandidateUrls,
    ) -> Result<SentRequest, ForwardError> {
        for url in remaining {
            let Some(uri) = target_uri(head.uri(), &url, settings) else {
                self.connector.record_failure(&url, &"invalid URL");
                continue;
            };
            let client = match self.connector.client(&uri, trust.as_ref(), settings.certificates.as_ref()).await {
                Ok(client) => client,
                Err(error) => {
                    self.connector.record_failure(&url, &error);
                    continue;
                }
            };
            // Within a group the client's `Host` is kept, because the receiver compares it with `Origin`.
            let mut request = head.clone().map(|()| body.clone());
            *request.uri_mut() = uri;
            let mut connection = capture_connection(&mut request);
            let mut response = client.request(request);
            let response = tokio::select! {
                biased;
                result = &mut response => match result {
                    Err(error) if error.is_connect() => {
                        self.connector.record_failure(&url, &root_cause(&error));
                        continue;
                    }
                    result => std::future::ready(result).boxed(),
                },
                () = connection.wait_for_connection_metadata().map(drop) => response.boxed(),
            };
            return Ok(SentRequest { url, response: response.map_err(|error| root_cause(&error)).boxed() });
        }
        Err(ForwardError::Unreachable)
    }

    /// Forwards an HTTP request. Once sent it is never repeated, because it may have taken effect.
    async fn proxy(
        &self,
        settings: &HttpSettings,
        OutgoingRequest { head, mut urls, permit, mut ended, revoked }: OutgoingRequest,
        body: Body,
        activity: Option<Arc<ConnectionTimeoutTracker>>,
    ) -> Result<Response<Body>, ForwardError> {
        let body = SharedRequestBody::new(body);
        let SentRequest { url, response } = tokio::select! {
            biased;
            sent = self.send(settings, &head, &body, &mut urls) => sent?,
            () = &mut ended => return Err(ForwardError::NoLeader),
        };
        self.forwarded_total.inc();
        let mut ended = ended.then(|()| sleep(RESPONSE_GRACE)).boxed();
        let response = tokio::select! {
            biased;
            response = response => response,
            () = &mut ended => Err("interrupted".to_owned()),
            () = response_timeout(settings, &head, activity.as_deref()) => Err("timed out".to_owned()),
        };
        let is_uploading = body.is_uploading();
        if let Some(activity) = activity.as_ref().filter(|_| is_uploading) {
            activity.set_unread_input();
        }
        let mut response = response.map_err(|reason| {
            self.connector.record_failure(&url, &reason);
            ForwardError::Interrupted
        })?;
        if original_status(&response) == StatusCode::SERVICE_UNAVAILABLE {
            self.connector.record_failure(&url, &StatusCode::SERVICE_UNAVAILABLE);
        }
        prepare_response(&mut response);
        if is_uploading {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let is_event_stream =
            response.headers().get(CONTENT_TYPE).is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
        if is_event_stream {
            response.extensions_mut().insert(LongLivedResponseMarker);
        }
        let ended = select(ended, revoked).map(drop).boxed();
        Ok(response.map(|body| Body::new(ForwardedBody::new(body, permit, ended, activity, is_event_stream))))
    }

    /// Forwards a WebSocket upgrade. It stores nothing until the client sends a frame, so it can be repeated elsewhere.
    async fn open_tunnel(
        self: &Arc<Self>,
        settings: &HttpSettings,
        OutgoingRequest { head, mut urls, permit, mut ended, revoked }: OutgoingRequest,
        client: OnUpgrade,
    ) -> Result<Response<Body>, ForwardError> {
        let attempts = async {
            let body = SharedRequestBody::new(Body::empty());
            loop {
                let SentRequest { url, response } = self.send(settings, &head, &body, &mut urls).await?;
                match timeout(settings.limits.forward_upgrade_timeout, response).await {
                    Ok(Ok(response)) => return Ok((url, response)),
                    Ok(Err(error)) => self.connector.record_failure(&url, &error),
                    Err(elapsed) => self.connector.record_failure(&url, &elapsed),
                }
            }
        };
        let (url, mut response) = tokio::select! {
            biased;
            () = &mut ended => return Err(ForwardError::NoLeader),
            answered = attempts => answered?,
        };
        self.forwarded_total.inc();
        let upstream = hyper::upgrade::on(&mut response);
        prepare_response(&mut response);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(|body| Body::new(ForwardedBody::new(body, permit, ended, None, false))));
        }
        let upstream = upstream.await.map_err(|_| ForwardError::Unreachable)?;
        set_upgrade_headers(response.headers_mut());
        self.tunnels.fetch_add(1, Relaxed);
        let forwarder = Arc::clone(self);
        tokio::spawn(async move {
            if let Ok(client) = client.await {
                let on_failure = || forwarder.connector.record_failure(&url, &"the WebSocket was refused or lost");
                let ended = async {
                    tokio::select! {
                        () = ended => WebSocketCloseReason::LeaderUnavailable,
                        () = revoked => WebSocketCloseReason::CredentialsExpired,
                    }
                };
                tunnel::relay(TokioIo::new(client), TokioIo::new(upstream), ended, on_failure).await;
            }
            drop(permit);
            forwarder.tunnels.fetch_sub(1, Relaxed);
        });
        Ok(response.map(|_| Body::empty()))
    }
}

/// Appends `target` to the base URL `url`. If that has no path, this node's own prefix applies.
fn target_uri(target: &Uri, url: &str, settings: &HttpSettings) -> Option<Uri> {
    let base: Uri = url.parse().ok()?;
    let prefix = match base.path().trim_end_matches('/') {
        "" => settings.host.path_prefix.as_deref().unwrap_or_default(),
        path => path,
    };
    format!("{}://{}{prefix}{}", base.scheme()?, base.authority()?, target.path_and_query()?).parse().ok()
}

/// Returns the innermost cause of a client error, whose own message names only the failed step.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}

/// Resolves shortly before the client's connection would time out. The admin socket and SQL queries have no timeout
/// here, as on the node that serves them.
async fn response_timeout(settings: &HttpSettings, head: &Request<()>, activity: Option<&ConnectionTimeoutTracker>) {
    let Some(activity) = activity else { return std::future::pending().await };
    let mut limits = settings.limits;
    limits.request_timeout = limits.request_timeout.saturating_sub(limits.drain_timeout);
    let is_query = head.uri().path() == QUERY_PATH;
    while timeout(DISCONNECT_CHECK_DELAY, activity.expired(&limits)).await.is_err() {
        activity.set_long_lived(is_query || head.method() == Method::GET);
        if is_query {
            activity.restart_timeout(Instant::now());
        }
    }
}

fn prepare_response(response: &mut Response<Incoming>) {
    *response.version_mut() = Version::HTTP_11;
    remove_hop_by_hop_headers(response.headers_mut());
}

fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let lists = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<String> = lists.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect();
    for name in listed.iter().map(String::as_str).chain(HOP_BY_HOP_HEADERS) {
        headers.remove(name);
    }
}

fn set_upgrade_headers(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}
