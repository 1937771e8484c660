//! The server side of the WebSocket protocol: upgrade handshake, extension negotiation and frame decoding.

pub(crate) mod decoder;
pub(crate) mod extension;
pub(crate) mod handshake;
