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

pub use error::ClientConnectionError;
pub(crate) use protocol::{
    ConnectRequest, HandshakeStartPosition, HandshakeStep, MessageParserSink, ParsedMessagesSummary, ProtocolKind,
    PublishReply, PublishRequest, WireProtocol, protocol_for,
};
pub(crate) use streamcast::StreamcastProtocol;
