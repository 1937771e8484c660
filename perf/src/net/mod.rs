//! Low-level client networking: sockets, epoll, the receive buffer, and WebSocket, HTTP and TLS framing.

pub(crate) mod buffer;
pub(crate) mod http;
pub(crate) mod mask;
pub(crate) mod poll;
pub(crate) mod socket;
pub(crate) mod tls;
pub(crate) mod websocket;
