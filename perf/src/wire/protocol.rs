//! The trait that all protocol clients implement, and its request and result types.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::error::ClientConnectionError;
use super::{deflate, http, nats, nchan, redis, streamcast};
use crate::net::mask::MaskKeyGenerator;
use crate::row::RowWriter;

/// The protocol that a server under test speaks, given by the `wire` field in the output of its setup script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProtocolKind {
    /// The streamcast WebSocket protocol (`docs/reference/protocol.md`).
    Streamcast,
    /// The streamcast WebSocket protocol, with compression on nine in ten connections.
    StreamcastDeflated,
    /// The streamcast HTTP batch API (`docs/reference/http-api.md`); publishing only.
    StreamcastHttp,
    /// Redis: XADD for durability, then PUBLISH for delivery.
    Redis,
    /// Redis with PUBLISH only, which stores nothing.
    RedisPubsub,
    /// The core NATS publish/subscribe protocol, without JetStream persistence.
    Nats,
    /// JetStream with one push consumer per subscriber.
    Jetstream,
    /// JetStream republishing stored rows to core NATS subscribers.
    JetstreamRepublish,
    /// Nchan: WebSocket subscribers and HTTP publishers, without persistence.
    Nchan,
}

/// The subscribe or publish request that a connection makes in its handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectRequest {
    Subscribe {
        stream: String,
        /// Offset to replay from (0 is the earliest); live rows only if `None`.
        offset: Option<u64>,
        /// Server-side row filter, as JSON.
        filter: Option<String>,
    },
    Publish {
        stream: String,
        /// Publisher id, for exactly-once publishing.
        publisher: Option<String>,
    },
}

impl ConnectRequest {
    /// Returns the stream's name.
    #[must_use]
    pub(crate) fn stream(&self) -> &str {
        match self {
            Self::Subscribe { stream, .. } | Self::Publish { stream, .. } => stream,
        }
    }
}

/// The next action in a protocol handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HandshakeStep {
    /// The handshake needs more bytes from the server.
    Wait,
    /// The protocol handshake continues: the caller consumes `used` received bytes, transmits `send` and advances to
    /// the next step.
    Next { used: usize, send: Vec<u8> },
    /// The protocol handshake is complete. Its reply took `used` bytes of the receive buffer; any bytes after those are
    /// messages.
    Ready { used: usize, opened: HandshakeStartPosition },
}

/// Starting point that the server reported in the handshake: a subscriber's first offset or a publisher's last stored
/// sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct HandshakeStartPosition {
    /// Offset of the first message the connection will receive, if the server reports it.
    pub first_offset: Option<u64>,
    /// Last sequence number the server has stored for this exactly-once publisher.
    pub last_seq: u64,
}

/// Destinations for the output of parsing a subscriber's received bytes: a callback for the messages sampled for
/// latency, and a buffer for protocol replies such as pongs.
pub(crate) struct MessageParserSink<'s> {
    /// Messages remaining until the next latency sample; reset to `every` at zero.
    pub left: &'s mut u64,
    pub every: u64,
    /// Callback that receives the payload of each message chosen as a latency sample.
    pub sampled: &'s mut dyn FnMut(&[u8]),
    /// Buffer for protocol replies that the connection must send, such as a pong.
    pub response: &'s mut Vec<u8>,
}

/// Summary of the complete messages found in a receive buffer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ParsedMessagesSummary<'b> {
    /// Number of bytes parsed from the receive buffer; the remainder is an incomplete message.
    pub used: usize,
    pub messages: u64,
    /// Payload of the first message parsed from the receive buffer. Like `last`, it is empty if no message was decoded.
    pub first: &'b [u8],
    pub last: &'b [u8],
}

/// Parameters for serializing one publish request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PublishRequest<'r> {
    pub stream: &'r str,
    pub writer: &'r RowWriter,
    pub first_index: u64,
    pub rows: u32,
    pub due_ns: u64,
    /// Sequence number of the first row, for an exactly-once publisher.
    pub seq: Option<u64>,
    /// Id of the connection that sends the request.
    pub connection: u64,
}

/// The server's reply to a publish request. Replies arrive in request order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PublishReply {
    Ok,
    Refused(String),
}

/// Client side of a server's protocol. All methods except `prepare` work on byte buffers and do no I/O.
pub(crate) trait WireProtocol {
    /// Returns the action for handshake step `step` of connection `number`, given the unconsumed bytes.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the connection or violates the protocol.
    fn opening(
        &self,
        request: &ConnectRequest,
        number: u64,
        step: u32,
        received: &[u8],
    ) -> Result<HandshakeStep, ClientConnectionError>;

    /// Scans the complete messages that a subscriber has received.
    ///
    /// # Errors
    ///
    /// Fails if the server closes the connection or violates the protocol.
    fn messages<'b>(
        &self,
        bytes: &'b [u8],
        sink: &mut MessageParserSink<'_>,
    ) -> Result<ParsedMessagesSummary<'b>, ClientConnectionError>;

    /// Returns a message's stream offset, if the protocol includes one.
    fn offset(&self, message: &[u8]) -> Option<u64> {
        let _ = message;
        None
    }

    /// Serializes a publish request and appends it to `out`.
    fn request(&self, out: &mut Vec<u8>, keys: &mut MaskKeyGenerator, request: &PublishRequest<'_>);

    /// Number of replies that the server sends for a request with `rows` rows.
    fn replies_per_request(&self, rows: u32) -> u32 {
        let _ = rows;
        1
    }

    /// Parses a publisher's replies into `replies` and returns the bytes consumed.
    ///
    /// # Errors
    ///
    /// Same as [`WireProtocol::messages`].
    fn replies(
        &self,
        bytes: &[u8],
        replies: &mut Vec<PublishReply>,
        response: &mut Vec<u8>,
    ) -> Result<usize, ClientConnectionError>;

    /// Creates server-side resources needed before connecting, such as a JetStream stream.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the request.
    fn prepare(&self, address: SocketAddr, stream: &str) -> Result<(), ClientConnectionError> {
        let _ = (address, stream);
        Ok(())
    }

    /// Returns the request used to probe whether the server is ready.
    fn probe(&self, stream: &str) -> ConnectRequest {
        ConnectRequest::Subscribe { stream: stream.to_owned(), offset: None, filter: None }
    }

    /// Whether this client supports replay from an offset.
    fn replays(&self) -> bool {
        true
    }

    /// Whether the server supports row filters.
    fn filters(&self) -> bool {
        false
    }
}

/// Creates the client for protocol `kind`. If `fanout` is false, servers with separate store and deliver commands
/// (Redis) are only asked to store.
#[must_use]
pub(crate) fn protocol_for(kind: ProtocolKind, address: SocketAddr, fanout: bool) -> Box<dyn WireProtocol> {
    match kind {
        ProtocolKind::Streamcast => Box::new(streamcast::StreamcastProtocol::new(address)),
        ProtocolKind::StreamcastDeflated => Box::new(deflate::StreamcastDeflateProtocol::new(address)),
        ProtocolKind::StreamcastHttp => Box::new(http::BatchApiProtocol::new(address)),
        ProtocolKind::Redis => Box::new(redis::RedisProtocol::new(fanout)),
        ProtocolKind::RedisPubsub => Box::new(redis::RedisProtocol::publish_only()),
        ProtocolKind::Nats => Box::new(nats::NatsProtocol::core()),
        ProtocolKind::Jetstream => Box::new(nats::NatsProtocol::jetstream()),
        ProtocolKind::JetstreamRepublish => Box::new(nats::NatsProtocol::republish()),
        ProtocolKind::Nchan => Box::new(nchan::NchanProtocol::new(address)),
    }
}
