//! One HTTP connection, from its hand-over to its end.

use std::convert::Infallible;
use std::net::{IpAddr, TcpStream};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::header::{CONNECTION, RETRY_AFTER};
use axum::http::{HeaderValue, Request, StatusCode, Version};
use axum::response::IntoResponse as _;
use futures_util::FutureExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::activity::Activity;
use super::caller::PeerAddress;
use super::handed::HandedSocket;
use super::lent::lend;
use super::pieces::in_pieces;
use super::places::Place;
use super::routes::App;
use super::spelled::Spelled;
use super::upgrade::asks_for_websocket;

/// A connection on its way from a shard.
pub struct Adopted {
    pub socket: TcpStream,
    pub already_read: Vec<u8>,
    pub place: Place,
    /// Whether it came by the address of the control API.
    pub by_control_address: bool,
}

/// Which kind of place a connection has.
enum Seat {
    Handshake(Arc<Place>),
    Http { _place: Place },
}

impl Seat {
    /// Whether there is a place of the kind that a request needs. A first one for a WebSocket takes the handshake's along.
    fn admit<B>(&mut self, app: &App, peer: Option<IpAddr>, request: &mut Request<B>) -> bool {
        if let Self::Handshake(place) = self
            && asks_for_websocket(request)
        {
            request.extensions_mut().insert(Arc::clone(place));
            return true;
        }
        self.stay(app, peer)
    }

    /// Has or takes a place for HTTP; false if there is none.
    fn stay(&mut self, app: &App, peer: Option<IpAddr>) -> bool {
        if matches!(self, Self::Handshake(_)) {
            let Some(place) = app.places.take(peer) else { return false };
            *self = Self::Http { _place: place };
        }
        true
    }
}

/// Marks requests that came by the address of the control API.
#[derive(Debug, Clone, Copy)]
pub struct ByControlAddress;

/// Marks answers that go on until their reader leaves.
#[derive(Debug, Clone, Copy)]
pub struct Endless;

/// Serves a connection until it ends, is upgraded, runs out of time, or the broker stops.
pub async fn serve(app: Arc<App>, adopted: Adopted, stopping: watch::Receiver<Option<Duration>>) {
    let limits = app.settings.limits;
    let peer = adopted.socket.peer_addr().ok().map(|address| address.ip());
    // It has been reset, and what it sent can still be read: a guess would be counted, and a change logged, for nobody.
    if peer.is_none() && app.settings.gate.has_policy() {
        return;
    }
    let from = (peer, adopted.by_control_address);
    let activity = Arc::new(Activity::new(!adopted.already_read.is_empty(), Instant::now()));
    let socket = match HandedSocket::new(adopted.socket, adopted.already_read, activity.clone(), &limits) {
        Ok(socket) => socket,
        Err(error) => {
            tracing::debug!(%error, "an http connection was lost at its hand-over");
            return;
        }
    };
    let Some(certificates) = &app.settings.certificates else {
        return converse(app, socket, from, Seat::Http { _place: adopted.place }, activity, stopping).await;
    };
    // A handshake is what comes before the first request: it has the time of a head.
    let handshake = async {
        // An alert is tried only once, and what was read before can call for one at once.
        socket.writable().await?;
        TlsAcceptor::from(certificates.current()).accept(socket.with_records()).await
    };
    activity.received(Instant::now());
    let shaken = tokio::select! {
        biased;
        shaken = handshake => shaken,
        () = activity.expired(&limits) => return tracing::debug!(?peer, "a TLS handshake took too long"),
    };
    match shaken {
        Ok(secured) => {
            activity.secured(Instant::now());
            converse(app, secured, from, Seat::Handshake(Arc::new(adopted.place)), activity, stopping).await;
        }
        Err(error) => tracing::debug!(%error, ?peer, "a TLS handshake failed"),
    }
}

/// Ends when the broker stops, and what peers had sent by then has been seen to be there: a connection that looks idle is
/// closed, and nobody should be who has just asked.
async fn told_to_end(stopping: &mut watch::Receiver<Option<Duration>>) {
    // The broker is gone altogether if there is no sender.
    let _ = stopping.wait_for(Option::is_some).await;
    // Sockets are looked at before a task that yields has its next turn, unless it is woken, as this one may just have been.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}

/// Answers the requests of a connection from an address, which may be the control API's.
async fn converse<S>(
    app: Arc<App>,
    socket: S,
    (peer, by_control_address): (Option<IpAddr>, bool),
    seat: Seat,
    activity: Arc<Activity>,
    mut stopping: watch::Receiver<Option<Duration>>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let limits = app.settings.limits;
    let seat = Mutex::new(seat);
    let seat = || seat.lock().unwrap_or_else(PoisonError::into_inner);
    let service = service_fn(|mut request: Request<Incoming>| {
        if let Some(peer) = peer {
            request.extensions_mut().insert(PeerAddress(peer));
        }
        if by_control_address {
            request.extensions_mut().insert(ByControlAddress);
        }
        let (app, activity) = (app.clone(), activity.clone());
        let has_chunks = request.version() > Version::HTTP_10;
        let answer = async move {
            if !seat().admit(&app, peer, &mut request) {
                app.count_refused();
                activity.leaves_unread();
                return (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1"), (CONNECTION, "close")]).into_response();
            }
            activity.requested(Instant::now());
            activity.becomes_endless(false);
            // A peer that pipelines never has to wait, and sockets would be looked at once in a thousand of its requests.
            tokio::task::yield_now().await;
            request.extensions_mut().insert(Arc::clone(&activity));
            let (head, body) = request.into_parts();
            let (lent, lender) = lend(&head.headers, body);
            let mut response = app.respond(Request::from_parts(head, lent)).await;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS
                && !(lender.read_away(limits.rest_timeout).await && seat().stay(&app, peer))
            {
                activity.leaves_unread();
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            let is_endless = response.extensions().get::<Endless>().is_some() && !response.body().is_end_stream();
            activity.becomes_endless(is_endless);
            if !has_chunks && response.body().size_hint().exact().is_none() {
                activity.ends_by_close();
            }
            activity.answered(Instant::now());
            response.map(in_pieces)
        };
        answer.map(move |mut response| {
            let says_close = || response.headers().get(CONNECTION).is_some_and(|value| value == "close");
            if !has_chunks && (says_close() || response.body().size_hint().exact().is_none()) {
                // To any other version hyper adds the `keep-alive` that was asked for.
                *response.version_mut() = Version::HTTP_10;
            }
            Ok::<_, Infallible>(response)
        })
    });
    let connection = http1::Builder::new()
        .max_buf_size(limits.max_head_bytes.max(8_192))
        .max_headers(limits.max_header_count)
        .header_read_timeout(None)
        // Many a client that has said everything shuts its side, and still wants its answer.
        .half_close(true)
        .serve_connection(TokioIo::new(Spelled::new(socket, Arc::clone(&activity))), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    let mut asked_to_end = false;
    loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "an http connection failed");
                }
                return;
            }
            () = activity.expired(&limits) => return,
            () = told_to_end(&mut stopping), if !asked_to_end => {
                asked_to_end = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}
