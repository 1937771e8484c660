//! The error type shared by all protocol clients.

use crate::net::http::HttpError;
use crate::net::tls::TlsError;
use crate::net::websocket::WebSocketFrameError;

/// Error that closed a connection or prevented it from opening.
#[derive(Debug, thiserror::Error)]
pub enum ClientConnectionError {
    /// Error: the server rejected the request, or this protocol client does not support it.
    #[error("the server refused the connection: {0}")]
    Refused(String),
    /// Error: the server ended the connection with a WebSocket close frame.
    #[error("the server closed with {code} {reason}")]
    Closed {
        /// WebSocket close code, or 1005 if the frame had none.
        code: u16,
        /// Reason text of the WebSocket close frame, escaped and truncated.
        reason: String,
    },
    /// Error: the server closed the TCP connection.
    #[error("the server ended the connection")]
    Ended,
    /// Error: the server sent data that violates its wire protocol.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// Error: a partially received message exceeds the size limit. Holds the limit in bytes.
    #[error("a message is longer than {0} bytes")]
    TooLong(usize),
    /// Error: the server sent an invalid WebSocket frame header.
    #[error(transparent)]
    Frame(#[from] WebSocketFrameError),
    /// Error: the server sent an invalid HTTP response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// Error: the TLS handshake failed, or a TLS record could not be encrypted or decrypted.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Error: a socket operation failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Returns the first 160 bytes of untrusted input, escaped for use in an error message.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(160)]).escape_debug().to_string()
}
