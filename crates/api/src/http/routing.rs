//! The decision whether this node or another one serves a request.

use std::path::Path;

use futures_util::future::BoxFuture;
use streamcast_proto::{RequestTarget, WebSocketCloseReason};
use streamcast_sys::{TlsConfigError, tls_client_config};
use tokio::sync::watch;

use super::forward::{NodeClient, tls_client};

/// Routes the requests of a replicated broker or a relay. Health checks, metrics and the console are never routed.
pub trait RequestRouter: Send + Sync {
    /// Decides which node serves `request`. May wait a few seconds for a leader to be elected.
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route>;

    /// Resolves to whether this node still led its group at some time after the call. A node that was deposed without
    /// knowing it must neither answer a read nor refuse a request from its outdated state.
    fn confirm_leadership(&self) -> BoxFuture<'_, bool>;

    /// Whether this server has a policy of its own, which a request must satisfy before it is routed.
    fn is_edge(&self) -> bool {
        false
    }
}

/// The part of a request that determines its [`Route`].
#[derive(Debug, Clone, Copy)]
pub enum RoutedRequest<'a> {
    /// A WebSocket upgrade with a valid target.
    WebSocket(&'a RequestTarget),
    /// A request for a ticket, on a relay that has no policy to issue it under.
    Ticket,
    /// Any other request, with the stream that it names, if any.
    Http(Option<&'a str>),
}

/// The node that serves a request.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "a route lives only while its request is dispatched")]
pub enum Route {
    /// This node.
    Local,
    /// Another node, to which this one forwards the request.
    Forward(Upstream),
    /// No node at present. The client gets 503, or for a WebSocket 101 and then close code 1013.
    Unavailable,
    /// No node. A WebSocket gets 101 and then this close frame, and any other request gets 404.
    Refuse(WebSocketCloseReason),
}

/// The destination of a forwarded request.
#[derive(Debug, Clone)]
pub struct Upstream {
    /// Base URLs, such as `http://10.0.0.1:8765`, in the order in which they are tried.
    pub urls: Vec<String>,
    /// Base URL for requests that arrived on the control API's separate listener.
    pub control_url: Option<String>,
    /// Forwarded connections are closed when the sender is dropped, because the destination no longer leads.
    pub term: watch::Receiver<()>,
    /// Trusted issuers of the destination's certificate; `None` for those of this node's own group.
    pub trust: Option<UpstreamTrust>,
}

/// A TLS client that trusts the system's root certificates, plus those of an optional CA file.
#[derive(Debug, Clone)]
pub struct UpstreamTrust(pub(crate) NodeClient);

impl UpstreamTrust {
    /// Loads the certificates.
    ///
    /// # Errors
    /// Fails if `ca` is unreadable or contains no certificate.
    pub fn load(ca: Option<&Path>) -> Result<Self, TlsConfigError> {
        Ok(Self(tls_client(tls_client_config(ca)?)))
    }
}

/// The reason why another node would not serve a forwarded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeFailure {
    /// No HTTP response arrived, for this reason.
    NoAnswer(String),
    /// `/readyz` answered with this status.
    NotReady(u16),
}
