//! The original client of a forwarded request, and the signed header that carries it from node to node.

use std::net::IpAddr;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use axum::http::header::VIA;
use axum::http::{HeaderValue, Request};
use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};
use streamcast_auth::{Authenticator, EventStreamTicket, FORWARDED_HEADER, GroupSecret, unix_seconds};
use streamcast_proto::percent_decode;
use streamcast_sys::LogRateLimiter;

use crate::http::auth::caller::{PeerAddress, request_head};
use crate::http::auth::operator::{LocalPeer, OperatorRequestMarker};
use crate::http::connection::ControlListenerRequestMarker;

/// Maximum difference between the time of a signature and the receiver's clock.
pub(super) const MAX_SIGNATURE_AGE: Duration = Duration::from_secs(60);

/// The `Via` entry of a node. It makes a receiver that cannot verify the signature treat the request as proxied, and
/// count its hops all the same.
const VIA_ENTRY: &str = "1.1 streamcast";

const X_FORWARDED_FOR: &str = "x-forwarded-for";

static INVALID_SIGNATURE_LOG: LazyLock<Mutex<LogRateLimiter>> = LazyLock::new(Mutex::default);

/// The client of a request, as seen by the first node. Also the request extension of a verified forwarded request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OriginalClient {
    /// The client's address, after applying the first node's trusted proxies.
    pub(super) address: Option<IpAddr>,
    /// Whether the first node identified the client as its operator.
    #[serde(rename = "is_local")]
    pub(super) is_operator: bool,
    /// Whether the request arrived on the control API's separate listener.
    pub(super) is_control: bool,
    /// The caller's name in the audit log, if the request arrived on the admin socket.
    pub(super) socket_principal: Option<String>,
    /// HMAC of the body of such a request. Without it, a captured header would authorize any other body.
    pub(super) body_tag: Vec<u8>,
    /// The sealed identity behind the ticket of an event stream, if the forwarding node has accepted that ticket.
    pub(super) ticket_holder: Option<String>,
    /// Number of nodes that have forwarded the request.
    pub(super) hops: usize,
}

impl OriginalClient {
    /// Returns the client of a request that arrived on a network listener.
    pub(super) fn of<B>(request: &Request<B>, authenticator: &Authenticator) -> Self {
        if let Some(verified) = request.extensions().get::<Self>() {
            return verified.clone();
        }
        let head = request_head(request);
        let via = request.headers().get_all(VIA).iter().filter_map(|value| value.to_str().ok());
        Self {
            address: authenticator.client_address(&head),
            is_operator: head.is_operator,
            is_control: request.extensions().get::<ControlListenerRequestMarker>().is_some(),
            socket_principal: None,
            body_tag: Vec::new(),
            ticket_holder: None,
            hops: via.flat_map(|list| list.split(',')).filter(|entry| entry.trim() == VIA_ENTRY).count(),
        }
    }

    /// On the first node, records the request's body. On a later one, returns whether `body` is that body.
    pub(super) fn bind_body(&mut self, body: &[u8], secret: &GroupSecret) -> bool {
        // The prefix keeps the tag from being the signature of a header.
        let message = [b"body\n", body].concat();
        if self.hops == 0 {
            self.body_tag = secret.sign(&message);
        }
        self.hops == 0 || secret.verify(&message, &self.body_tag)
    }

    /// Adds the headers that describe this client to the next node. Call this before adding a path prefix to the URI.
    pub(super) fn write_headers<B>(&self, request: &mut Request<B>, secret: Option<&GroupSecret>, now: SystemTime) {
        let signed = secret.and_then(|secret| {
            let claims = serde_json::to_vec(&(unix_seconds(now), Self { hops: self.hops + 1, ..self.clone() })).ok()?;
            let tag = secret.sign(&signed_message(request, &claims));
            Some(format!("{}.{}", BASE64URL_NOPAD.encode(&claims), BASE64URL_NOPAD.encode(&tag)))
        });
        let headers = request.headers_mut();
        headers.append(VIA, HeaderValue::from_static(VIA_ENTRY));
        for (name, value) in [(X_FORWARDED_FOR, self.address.map(|it| it.to_string())), (FORWARDED_HEADER, signed)] {
            match value.and_then(|value| HeaderValue::try_from(value).ok()) {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
    }

    fn verify<B>(request: &Request<B>, header: &HeaderValue, secret: &GroupSecret, now: SystemTime) -> Option<Self> {
        let (claims, tag) = split_header(header)?;
        if !secret.verify(&signed_message(request, &claims), &tag) {
            return None;
        }
        let (signed_at, client): (u64, Self) = streamcast_proto::json::deserialize(&claims[..]).ok()?;
        (signed_at.abs_diff(unix_seconds(now)) <= MAX_SIGNATURE_AGE.as_secs()).then_some(client)
    }
}

/// Returns the claims and the tag of a signed header.
fn split_header(header: &HeaderValue) -> Option<(Vec<u8>, Vec<u8>)> {
    let (claims, tag) = header.to_str().ok()?.split_once('.')?;
    BASE64URL_NOPAD.decode(claims.as_bytes()).ok().zip(BASE64URL_NOPAD.decode(tag.as_bytes()).ok())
}

/// Binds `claims` to the request's method and target. The target is decoded, because the receiver may escape more of it.
fn signed_message<B>(request: &Request<B>, claims: &[u8]) -> Vec<u8> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    // Only the last part can contain a line feed.
    [claims, request.method().as_str().as_bytes(), percent_decode(target.as_bytes(), false).as_bytes()].join(&b'\n')
}

/// Removes the signed header from a request. If it is valid, the request then looks as if its client had connected to
/// this node.
pub(crate) async fn accept_forwarded<B>(request: &mut Request<B>, authenticator: &Authenticator) {
    let Some(secret) = authenticator.group_secret() else { return };
    let Some(header) = request.headers_mut().remove(FORWARDED_HEADER) else { return };
    if let Some((_, tag)) = split_header(&header) {
        secret.learn_signer(&tag).await;
    }
    let peer = request.extensions().get::<PeerAddress>().map(|peer| peer.0);
    let Some(mut client) = OriginalClient::verify(request, &header, secret, SystemTime::now()) else {
        if INVALID_SIGNATURE_LOG.lock().unwrap_or_else(PoisonError::into_inner).is_due(Instant::now()) {
            tracing::warn!(?peer, "ignoring an invalid {FORWARDED_HEADER} header; check the clocks and the bucket");
        }
        return;
    };
    request.headers_mut().remove(X_FORWARDED_FOR);
    if let Some(holder) = client.ticket_holder.take()
        && let Some(ticket) = EventStreamTicket::of(&request_head(request))
    {
        authenticator.adopt_ticket(ticket, &holder);
    }
    if let Some((principal, node)) = client.socket_principal.as_mut().zip(peer).filter(|_| client.hops == 1) {
        *principal = format!("{principal}@{node}");
    }
    let extensions = request.extensions_mut();
    // The peer is the forwarding node, which may run as this broker's user.
    extensions.remove::<LocalPeer>();
    if client.is_operator {
        extensions.insert(OperatorRequestMarker);
    }
    match client.address {
        Some(address) => extensions.insert(PeerAddress(address)),
        None => extensions.remove::<PeerAddress>(),
    };
    match client.is_control {
        true => extensions.insert(ControlListenerRequestMarker),
        false => extensions.remove::<ControlListenerRequestMarker>(),
    };
    extensions.insert(client);
}
