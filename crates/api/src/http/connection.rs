//! Serves one HTTP connection, from its hand-off by a shard until it closes or upgrades.

pub(crate) mod activity;
pub(crate) mod admission;
pub(crate) mod chunked_body;
pub(crate) mod drain;
pub(crate) mod escape;
mod handshake;
pub(crate) mod idle;
pub(crate) mod socket;
pub(crate) mod upgrade;
use std::convert::Infallible;
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request, StatusCode, Version};
use futures_util::FutureExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use streamcast_shards::{ActiveConnection, CountedHttpSocket};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, watch};

use self::activity::ConnectionTimeoutTracker;
use self::admission::{ConnectionAdmission, PendingHandshake};
use self::chunked_body::limit_chunk_size;
use self::drain::track_body;
use self::escape::UrlQueryEscapingSocket;
use self::handshake::HandshakeSource;
use self::socket::SocketWithPrereadBytes;
use super::auth::caller::PeerAddress;
use super::auth::operator::LocalPeer;
use super::routes::HttpRequestDispatcher;

/// A connection handed from a shard or the control listener to the HTTP thread.
pub(crate) struct IncomingHttpConnection {
    /// A TCP or Unix stream socket.
    pub socket: TcpStream,
    /// Address of the peer, or the client address of its PROXY protocol header.
    pub address: Option<SocketAddr>,
    /// Whether the client must start with a TLS handshake.
    pub is_tls: bool,
    pub already_read: Vec<u8>,
    pub counted: CountedHttpSocket,
    pub handshake: Option<PendingHandshake>,
    /// True if the connection arrived on the control API's separate listener.
    pub is_control_listener: bool,
    /// Set if the connection was accepted into that listener's own reserve.
    pub control_reserve: Option<OwnedSemaphorePermit>,
}

/// Keeps a connection active until hyper has taken the whole response body, and then makes it idle.
struct ResponseInProgress {
    activity: Arc<ConnectionTimeoutTracker>,
    _active: Option<Arc<ActiveConnection>>,
}

impl Drop for ResponseInProgress {
    fn drop(&mut self) {
        self.activity.idle.set_idle(Instant::now());
    }
}

/// Request extension that marks requests received on the control API's separate listener.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ControlListenerRequestMarker;

/// Response extension that marks a response that continues until the client disconnects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LongLivedResponseMarker;

/// Serves a connection until it closes, upgrades or times out, or the broker shuts down.
pub(crate) async fn serve(
    app: Arc<HttpRequestDispatcher>,
    adopted: IncomingHttpConnection,
    stopping: watch::Receiver<Option<Duration>>,
) {
    let limits = app.settings.limits;
    let address = adopted.address;
    let peer = address.map(|address| address.ip());
    // The peer's address is unknown because it has already reset the connection. Do not serve its buffered request,
    // since failed logins and changes could not be attributed to an address.
    if peer.is_none() && app.settings.authenticator.has_policy() {
        return;
    }
    let local_peer = match address {
        Some(address) if !app.settings.authenticator.has_policy() => LocalPeer::of(&adopted.socket, address),
        _ => None,
    };
    let idle = app.admission.idle.add(adopted.already_read.len(), Instant::now());
    let activity = ConnectionTimeoutTracker::new(!adopted.already_read.is_empty(), Instant::now());
    let activity = Arc::new(activity.with_peer(address, idle, app.admission.blocked.add_busy()));
    let socket =
        SocketWithPrereadBytes::new(adopted.socket, adopted.counted, adopted.already_read, activity.clone(), &limits);
    let socket = match socket {
        Ok(socket) => socket,
        Err(error) => {
            tracing::debug!(%error, "cannot adopt HTTP connection");
            return;
        }
    };
    let mut admission = ConnectionAdmission {
        is_control_listener: adopted.is_control_listener,
        source: None,
        lacks_certificate: false,
        handshake: adopted.handshake,
        control_reserve: adopted.control_reserve,
    };
    let Some(certificates) = app.settings.certificates.as_ref().filter(|_| adopted.is_tls) else {
        return serve_requests(app, socket, admission, activity, local_peer, stopping).await;
    };
    // The timeout for receiving HTTP request headers also limits the duration of the TLS handshake.
    let source = HandshakeSource::new(peer, adopted.is_control_listener);
    let handshake = app.admission.tls.accept(socket, source, certificates);
    activity.on_bytes_received(Instant::now());
    let handshake_result = tokio::select! {
        biased;
        handshake_result = handshake => handshake_result,
        () = activity.expired(&limits) => return tracing::debug!(?peer, "TLS handshake timed out"),
        () = activity.idle.evicted() => return,
    };
    match handshake_result {
        Ok((tls_stream, source)) => {
            admission.source = Some(source);
            activity.on_handshake_done(Instant::now());
            admission.lacks_certificate =
                certificates.requires_client_certificate() && tls_stream.get_ref().1.peer_certificates().is_none();
            serve_requests(app, tls_stream, admission, activity, local_peer, stopping).await;
        }
        Err(error) => tracing::debug!(%error, ?peer, "TLS handshake failed"),
    }
}

/// Resolves at shutdown, after the runtime has polled the sockets once more. Otherwise a connection whose request has
/// just arrived would be closed as idle.
async fn shutdown_requested(stopping: &mut watch::Receiver<Option<Duration>>) {
    // A closed shutdown channel also means shutdown, so ignore the error.
    let _ = stopping.wait_for(Option::is_some).await;
    // Let tokio poll the sockets once before shutting down, so that requests that just arrived are seen. Yield in a new
    // task: a pending wake-up of this task would end `yield_now` before that poll.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}

/// Runs the HTTP/1 request loop on a plain or TLS connection.
async fn serve_requests<S>(
    app: Arc<HttpRequestDispatcher>,
    socket: S,
    admission: ConnectionAdmission,
    activity: Arc<ConnectionTimeoutTracker>,
    local_peer: Option<LocalPeer>,
    mut stopping: watch::Receiver<Option<Duration>>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limits = app.settings.limits;
    let (peer, is_control_listener) = (activity.peer.map(|address| address.ip()), admission.is_control_listener);
    let admission = Mutex::new(admission);
    let admission = || admission.lock().unwrap_or_else(PoisonError::into_inner);
    let service = service_fn(|mut request: Request<Incoming>| {
        if let Some(peer) = peer {
            request.extensions_mut().insert(PeerAddress(peer));
        }
        if let Some(local_peer) = &local_peer {
            request.extensions_mut().insert(local_peer.clone());
        }
        if is_control_listener {
            request.extensions_mut().insert(ControlListenerRequestMarker);
        }
        let (app, activity) = (app.clone(), activity.clone());
        let supports_chunked = request.version() > Version::HTTP_10;
        let respond = async move {
            activity.on_request_head(Instant::now());
            activity.set_long_lived(false);
            activity.idle.set_busy();
            app.admission.idle.evict_stalled_requests().await;
            app.admission.blocked.evict_stalled_requests().await;
            let admitted = admission().admit(&app, &mut request);
            let active = match admitted {
                Ok(active) => active,
                Err(refusal) => {
                    activity.idle.set_idle(Instant::now());
                    activity.set_unread_input();
                    return *refusal;
                }
            };
            // Yield once per request. A pipelining peer never blocks, so other sockets would otherwise be polled only
            // about every thousand requests.
            tokio::task::yield_now().await;
            request.extensions_mut().insert(Arc::clone(&activity));
            let (head, body) = request.into_parts();
            let (tracked, drain) = track_body(&head.headers, body, Arc::clone(&activity));
            let mut response = app.respond(Request::from_parts(head, tracked)).await;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                activity.on_response_ready(Instant::now());
                return response;
            }
            // Without keep-alive while connections are being evicted, frequent requests cannot keep a place in the reserve.
            if !drain.drain(limits.drain_timeout, &activity.idle).await || app.settings.connection_limit.excess() > 0 {
                activity.set_unread_input();
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            activity.idle.set_busy();
            let is_long_lived =
                response.extensions().get::<LongLivedResponseMarker>().is_some() && !response.body().is_end_stream();
            activity.set_long_lived(is_long_lived);
            if !supports_chunked && response.body().size_hint().exact().is_none() {
                activity.mark_close_delimited();
            }
            activity.on_response_ready(Instant::now());
            response.map(|body| limit_chunk_size(body, ResponseInProgress { activity, _active: active }))
        };
        respond.map(move |mut response| {
            let says_close = || response.headers().get(CONNECTION).is_some_and(|value| value == "close");
            if !supports_chunked && (says_close() || response.body().size_hint().exact().is_none()) {
                // Downgrade the response to HTTP/1.0, or hyper would add the `keep-alive` header that the client asked
                // for although the connection will close.
                *response.version_mut() = Version::HTTP_10;
            }
            Ok::<_, Infallible>(response)
        })
    });
    let connection = http1::Builder::new()
        .max_buf_size(limits.max_head_bytes.max(8_192))
        .max_headers(limits.max_header_count)
        .header_read_timeout(None)
        // Many clients shut down their write side after the request and still expect the response.
        .half_close(true)
        .serve_connection(TokioIo::new(UrlQueryEscapingSocket::new(socket, Arc::clone(&activity))), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    let mut is_shutting_down = false;
    loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "HTTP connection failed");
                }
                return;
            }
            () = activity.expired(&limits) => return,
            () = activity.close_requested() => return,
            () = activity.idle.evicted() => return,
            () = activity.blocked.evicted() => return,
            () = shutdown_requested(&mut stopping), if !is_shutting_down => {
                is_shutting_down = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}
