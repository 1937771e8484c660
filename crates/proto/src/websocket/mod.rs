//! Encoding of the WebSocket frames that the broker sends (RFC 6455).

pub(crate) mod block;
pub(crate) mod frame;
