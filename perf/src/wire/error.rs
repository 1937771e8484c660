//! The error type shared by all protocol clients.

use crate::net::http::HttpError;
use crate::net::tls::TlsError;
use crate::net::websocket::FrameError;

/// Error that closed a connection or prevented it from opening.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The server rejected the request, or the client does not support it.
    #[error("the server refused the connection: {0}")]
    Refused(String),
    /// The server sent a WebSocket close frame.
    #[error("the server closed with {code} {reason}")]
    Closed {
        /// WebSocket close code, or 1005 if the frame had none.
        code: u16,
        /// Close reason, escaped and truncated.
        reason: String,
    },
    /// The server closed the TCP connection.
    #[error("the server ended the connection")]
    Ended,
    /// The server violated its protocol.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// An incomplete message exceeds this many bytes.
    #[error("a message is longer than {0} bytes")]
    TooLong(usize),
    /// A WebSocket frame header is invalid.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// An HTTP response is invalid.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The TLS handshake or a record failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A socket operation failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Returns the first 160 bytes of untrusted input, escaped for use in an error message.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(160)]).escape_debug().to_string()
}
