//! The reverse proxy. Each forwarded request has its own connection to the other node.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, TRANSFER_ENCODING, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use prometheus::core::Collector as _;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts};
use streamcast_proto::WebSocketCloseReason;
use streamcast_shards::{ActiveConnection, CountedHttpSocket};
use tokio::time::{sleep, timeout};

use super::body::{DISCONNECT_CHECK_DELAY, ForwardedBody};
use super::client::OriginalClient;
use super::connect::{ConnectionTask, NodeConnector};
use super::error::ForwardError;
use super::revocation::EdgeAuthorization;
use super::tunnel;
use crate::http::connection::LongLivedResponseMarker;
use crate::http::connection::activity::ConnectionTimeoutTracker;
use crate::http::connection::upgrade::is_websocket_upgrade;
use crate::http::routes::HttpRequestDispatcher;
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

/// Forwards requests to other nodes. Each connection to one counts towards the connection limit.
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

/// An open connection, and the head of the request to send on it.
struct NodeConnection {
    url: String,
    head: Request<()>,
    sender: SendRequest<Body>,
    task: ConnectionTask,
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
            connector: NodeConnector::default(),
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
        set_connection_headers(&mut parts.headers, is_upgrade);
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

    /// Connects to the first of `urls` that accepts.
    async fn connect(
        &self,
        settings: &HttpSettings,
        head: &Request<()>,
        CandidateUrls { remaining, trust }: &mut CandidateUrls,
    ) -> Result<NodeConnection, ForwardError> {
        for url in remaining {
            let Some((base, head)) = address_request(head.clone(), &url, settings) else {
                self.connector.record_failure(&url, &"invalid URL");
                continue;
            };
            match self.connector.connect(&base, trust.as_ref(), settings.certificates.as_ref()).await {
                Ok((sender, task)) => return Ok(NodeConnection { url, head, sender, task }),
                Err(error) => self.connector.record_failure(&url, &error),
            }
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
        let NodeConnection { url, head: addressed, mut sender, task } = tokio::select! {
            biased;
            connection = self.connect(settings, &head, &mut urls) => connection?,
            () = &mut ended => return Err(ForwardError::NoLeader),
        };
        self.forwarded_total.inc();
        let mut ended = ended.then(|()| sleep(RESPONSE_GRACE)).boxed();
        // The connection drops the body, and with it the second reference, when it has read all of it.
        let uploading = Arc::new(());
        let reference = Arc::clone(&uploading);
        let body = Body::new(body.map_err(move |error| {
            let _captured = &reference;
            error
        }));
        let response = tokio::select! {
            biased;
            response = sender.send_request(addressed.map(|()| body)) => response.map_err(|error| error.to_string()),
            () = &mut ended => Err("interrupted".to_owned()),
            () = response_timeout(settings, &head, activity.as_deref()) => Err("timed out".to_owned()),
        };
        let is_uploading = Arc::strong_count(&uploading) > 1;
        if let Some(activity) = activity.as_ref().filter(|_| is_uploading) {
            activity.set_unread_input();
        }
        let mut response = response.map_err(|reason| {
            self.connector.record_failure(&url, &reason);
            ForwardError::Interrupted
        })?;
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            self.connector.record_failure(&url, &response.status());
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
        Ok(response.map(|body| Body::new(ForwardedBody::new(body, (task, permit), ended, activity, is_event_stream))))
    }

    /// Forwards a WebSocket upgrade. It stores nothing until the client sends a frame, so it can be repeated elsewhere.
    async fn open_tunnel(
        self: &Arc<Self>,
        settings: &HttpSettings,
        OutgoingRequest { head, mut urls, permit, mut ended, revoked }: OutgoingRequest,
        client: OnUpgrade,
    ) -> Result<Response<Body>, ForwardError> {
        let attempts = async {
            loop {
                let NodeConnection { url, head, mut sender, task } = self.connect(settings, &head, &mut urls).await?;
                let response = sender.send_request(head.map(|()| Body::empty()));
                match timeout(settings.limits.forward_upgrade_timeout, response).await {
                    Ok(Ok(response)) => return Ok((url, response, task)),
                    Ok(Err(error)) => self.connector.record_failure(&url, &error),
                    Err(elapsed) => self.connector.record_failure(&url, &elapsed),
                }
            }
        };
        let (url, mut response, task) = tokio::select! {
            biased;
            () = &mut ended => return Err(ForwardError::NoLeader),
            answered = attempts => answered?,
        };
        self.forwarded_total.inc();
        let upstream = hyper::upgrade::on(&mut response);
        prepare_response(&mut response);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(|body| Body::new(ForwardedBody::new(body, (task, permit), ended, None, false))));
        }
        let upstream = upstream.await.map_err(|_| ForwardError::Unreachable)?;
        set_connection_headers(response.headers_mut(), true);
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

/// Parses the base URL `url`, and puts its path in front of the request's. Without one, this node's own prefix applies.
fn address_request(mut head: Request<()>, url: &str, settings: &HttpSettings) -> Option<(Uri, Request<()>)> {
    let base: Uri = url.parse().ok()?;
    let prefix = match base.path().trim_end_matches('/') {
        "" => settings.host.path_prefix.as_deref().unwrap_or_default(),
        path => path,
    };
    *head.uri_mut() = format!("{prefix}{}", head.uri().path_and_query()?).parse().ok()?;
    // Within a group the client's `Host` is kept, because the receiver compares it with `Origin`.
    head.headers_mut().entry(HOST).or_insert(base.authority()?.as_str().parse().ok()?);
    Some((base, head))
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

fn set_connection_headers(headers: &mut HeaderMap, is_upgrade: bool) {
    headers.insert(CONNECTION, HeaderValue::from_static(if is_upgrade { "Upgrade" } else { "close" }));
    if is_upgrade {
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    }
}
