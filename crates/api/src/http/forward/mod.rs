//! Forwards the requests that a [`RequestRouter`](super::RequestRouter) assigns to another node: a reverse proxy for
//! HTTP, and a tunnel for WebSockets.
//!
//! Credentials pass through unchanged, and the node that serves the request checks them. That node learns the client's
//! address and listener from a header that is signed with the forwarding node's key.

mod body;
mod client;
mod connect;
mod dispatch;
mod edge;
mod error;
mod proxy;
mod revocation;
mod tunnel;
mod upload;

#[cfg(test)]
mod tests;

pub(crate) use client::accept_forwarded;
pub(crate) use connect::{NodeClient, tls_client};
pub(crate) use error::ForwardError;
pub(crate) use proxy::Forwarder;
