//! The client's error type.

use std::io;
use std::time::Duration;

use super::close::{CloseKind, ReceivedClose};

/// Error from connecting to a broker or using the connection.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ClientError {
    /// The broker or stream URL is invalid.
    #[error("`{uri}`: {reason}")]
    InvalidUrl {
        /// The URL, with credentials redacted.
        uri: String,
        /// Description of the problem.
        reason: String,
    },
    /// The TCP connection to the broker failed.
    #[error("cannot reach {authority}: {source}{}", hint(.source))]
    Connect {
        /// The broker's `host:port`.
        authority: String,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// The TLS handshake with the broker failed.
    #[error("no secure connection to {authority}: {reason}")]
    Tls {
        /// The broker's `host:port`.
        authority: String,
        /// Description of the TLS failure.
        reason: String,
    },
    /// An operation timed out.
    #[error("{operation} took longer than {} s", .after.as_secs_f64())]
    TimedOut {
        /// Description of the operation that timed out.
        operation: &'static str,
        /// Timeout that elapsed.
        after: Duration,
    },
    /// The server answered a WebSocket upgrade or a page request with an unexpected HTTP status.
    #[error("the server answered HTTP {status} instead of {expected}{}", status_hint(*.status))]
    Http {
        /// HTTP status code.
        status: u16,
        /// Description of the expected response.
        expected: &'static str,
    },
    /// The connection ended without a close frame.
    #[error("the connection was lost: {0}")]
    ConnectionLost(String),
    /// The broker closed the connection with a close frame.
    #[error("{0}")]
    Closed(#[from] ReceivedClose),
    /// The server violated the protocol.
    #[error("not a streamcast broker, or a newer one: {0}")]
    Protocol(String),
    /// The stream's id differs from the id that the offset belongs to.
    #[error(
        "another stream: it is {found}, and the offset is of {expected}. Either it was made anew, or the cursor is of another \
         one; offsets mean other rows here"
    )]
    StreamIdMismatch {
        /// Stream id that the offset belongs to.
        expected: String,
        /// Stream id in the broker's greeting.
        found: String,
    },
    /// The broker kept failing to commit rows until the retry timeout elapsed.
    #[error("the broker could not store rows: {0}")]
    CommitFailed(String),
    /// The broker's mark for an exactly-once publisher is inconsistent with the rows that were sent.
    #[error("{0}")]
    MarkMismatch(String),
}

impl ClientError {
    /// Returns whether reconnecting after a delay can succeed (docs/reference/protocol.md#close-codes).
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::TimedOut { .. } | Self::ConnectionLost(_) | Self::CommitFailed(_) => true,
            Self::Closed(closed) => closed.is_retryable(),
            // These statuses come from a proxy, or from a broker that is overloaded, starting or stopping.
            Self::Http { status, .. } => matches!(status, 429 | 502 | 503 | 504),
            Self::InvalidUrl { .. }
            | Self::Tls { .. }
            | Self::Protocol(_)
            | Self::StreamIdMismatch { .. }
            | Self::MarkMismatch(_) => false,
        }
    }

    /// Like [`ClientError::is_retryable`], for a client that has connected before. A missing stream is then retryable
    /// too, since it may only be stopped temporarily.
    #[must_use]
    pub fn is_retryable_after_connect(&self) -> bool {
        self.is_retryable() || matches!(self, Self::Closed(ReceivedClose { kind: CloseKind::NoSuchStream(_), .. }))
    }
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => " (is a broker running there?)",
        _ => "",
    }
}

fn status_hint(status: u16) -> &'static str {
    match status {
        401 => {
            "; it wants a user and password that are good, ws://user:password@host/name, or such a token in STREAMCAST_TOKEN, \
             which is used instead if it is set"
        }
        403 => "; this user may not do that",
        404 => "; something else listens there, or a proxy does not pass `Upgrade` on",
        414 | 431 => "; filter and token are too long: the broker takes 64 KiB of a request, a proxy often only 8",
        _ => "",
    }
}
