//! Client protocol implementations for each supported server: handshake, message parsing, publishing and
//! acknowledgements.

mod deflate;
mod error;
mod http;
mod nats;
mod nchan;
mod protocol;
mod redis;
mod streamcast;

pub use error::WireError;
pub(crate) use protocol::{
    ConnectRequest, HandshakeInfo, HandshakeStep, MessageScanContext, ProtocolKind, PublishReply, PublishRequest,
    ScannedMessages, WireProtocol, protocol_for,
};
