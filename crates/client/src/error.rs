//! The client's error types.

use std::io;
use std::time::Duration;

use streamcast_proto::{DecodedCloseReason, FrameDecodeError, ReceivedCloseFrame};

use crate::address::UrlError;
use crate::tls::TlsError;

/// Error from connecting to a broker or using the connection.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ClientError {
    /// Error: the broker URL or stream URL is invalid.
    #[error("invalid URL `{uri}`: {reason}")]
    #[diagnostic(forward(reason))]
    InvalidUrl {
        /// The invalid URL, with credentials redacted.
        uri: String,
        /// Reason why the URL is invalid.
        reason: UrlError,
    },
    /// Error: an HTTP request path has a `.` or `..` segment, which would resolve to a different resource.
    #[error("request path {0} has a `.` or `..` segment")]
    #[diagnostic(code(dot_segment_in_path), help("The name of a managed stream must start with a letter or digit."))]
    DotSegment(String),
    /// Error: the TCP connection to the broker could not be established.
    #[error("cannot connect to {authority}: {source}")]
    #[diagnostic(code(broker_unreachable), help("Check that a broker is running and listening on this address."))]
    Connect {
        /// The broker's `host:port`.
        authority: String,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// Error: the TLS handshake with the broker failed.
    #[error("TLS handshake with {authority} failed: {reason}")]
    #[diagnostic(forward(reason))]
    Tls {
        /// The broker's `host:port`.
        authority: String,
        /// Cause of the TLS failure.
        reason: TlsError,
    },
    /// Error: a network operation, such as connecting to the broker, timed out.
    #[error("{operation} timed out after {} s", .after.as_secs_f64())]
    #[diagnostic(code(broker_timeout))]
    TimedOut {
        /// Description of the operation that timed out.
        operation: &'static str,
        /// Time limit that the operation exceeded.
        after: Duration,
    },
    /// Error: the server answered a WebSocket upgrade or an HTTP read of rows with an unexpected status.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Http(#[from] HttpStatusError),
    /// Error: the broker has refused an HTTP request that a feed or a merged replay needs.
    #[error("{0}")]
    #[diagnostic(code(request_failed))]
    Api(Box<crate::ApiError>),
    /// Error: the connection ended before a complete HTTP response arrived.
    #[error("the connection ended without an HTTP response")]
    #[diagnostic(code(no_http_response), help("If the broker uses TLS, connect with wss:// or https://."))]
    NoResponse,
    /// Error: the server's response to a WebSocket upgrade request is not HTTP.
    #[error("the server's response is not HTTP")]
    #[diagnostic(code(response_not_http), help("If the broker uses TLS, connect with wss://."))]
    NotHttp,
    /// Error: the connection to the broker was lost without a WebSocket close frame.
    #[error("connection lost: {0}")]
    #[diagnostic(code(connection_lost))]
    ConnectionLost(String),
    /// Error: a subscriber of a live-only stream was so slow that rows in shared memory were overwritten.
    #[error("the subscriber fell behind and missed {missed} messages of a live-only stream")]
    #[diagnostic(code(subscriber_overrun), help("Read faster, use a filter, or make the stream durable."))]
    Overrun {
        /// Number of messages from the first that was missed to the newest. A JSON message is one row.
        missed: u64,
    },
    /// Error: the subscriber did not get the file of a ring in shared memory, or cannot use it.
    #[error("cannot use shared memory: {0}")]
    #[diagnostic(
        code(shared_memory_failed),
        help("Check the client's limit on open files. Behind a proxy, use ws+unix:// instead of shm://.")
    )]
    SharedMemory(io::Error),
    /// Error: the broker closed the connection with a WebSocket close frame.
    #[error("{0}")]
    #[diagnostic(transparent)]
    Closed(#[from] ReceivedCloseFrame),
    /// Error: a greeting, row frame or publish reply from the broker cannot be decoded.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Decode(#[from] FrameDecodeError),
    /// Error: the server violated the protocol, for example with an unexpected reply. Holds a description.
    #[error("protocol violation: {0}")]
    #[diagnostic(
        code(protocol_violation),
        help("Check that the URL points to a streamcast broker, and that the client is not older than the broker.")
    )]
    Protocol(String),
    /// Error: a paginated HTTP read of old rows is stuck, because successive pages do not advance through the stream.
    #[error("HTTP catch-up makes no progress: {0}")]
    #[diagnostic(code(catch_up_stalled), help("Check for an HTTP cache that ignores the query string."))]
    CatchUpStalled(String),
    /// Error: a subscriber cannot catch up from the published tables.
    #[cfg(feature = "history")]
    #[error("cannot catch up: {0}")]
    CatchUp(#[source] crate::HistoryError),
    /// Error: the subscriber's offset belongs to another stream (by UUID) than the one that the broker serves under
    /// this name.
    #[error("the offset belongs to stream {expected}, but the broker serves stream {found}")]
    #[diagnostic(
        code(subscriber_stream_mismatch),
        help(
            "The stream was deleted and created again, or the cursor file belongs to another stream. Start with a \
             new cursor file."
        )
    )]
    StreamIdMismatch {
        /// Stream id that the offset belongs to.
        expected: String,
        /// Stream id in the broker's greeting.
        found: String,
    },
    /// Error: the broker kept failing to commit published rows until the retry timeout elapsed.
    #[error("the broker failed to commit rows: {0}")]
    #[diagnostic(code(broker_commit_failed), help("Check the broker's log and its free disk space."))]
    CommitFailed(String),
    /// Error: the last sequence number that the broker stored for an exactly-once publisher is inconsistent with the
    /// rows that were sent.
    #[error(transparent)]
    #[diagnostic(transparent)]
    PublisherMarkMismatch(#[from] PublisherMarkMismatch),
}

impl ClientError {
    /// Returns the error of a subscriber that has `missed` messages in a ring. On a durable stream it resumes by replay.
    pub(crate) fn overrun(missed: u64, is_durable: bool) -> Self {
        match is_durable {
            true => Self::ConnectionLost("unread rows in shared memory were overwritten or withdrawn".to_owned()),
            false => Self::Overrun { missed },
        }
    }

    /// Returns whether reconnecting after a delay can succeed (docs/reference/protocol.md#close-codes).
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect { .. }
            | Self::TimedOut { .. }
            | Self::NoResponse
            | Self::ConnectionLost(_)
            | Self::CommitFailed(_) => true,
            Self::Closed(closed) => closed.is_retryable(),
            Self::Api(error) => error.is_retryable(),
            // Retry on HTTP 429, 502, 503 and 504. They are transient, coming from a proxy or from a broker that is
            // overloaded, starting or stopping.
            Self::Http(error) => matches!(error.status(), 429 | 502 | 503 | 504),
            #[cfg(feature = "history")]
            Self::CatchUp(_) => false,
            Self::InvalidUrl { .. }
            | Self::DotSegment(_)
            | Self::Tls { .. }
            | Self::NotHttp
            | Self::Overrun { .. }
            | Self::SharedMemory(_)
            | Self::Decode(_)
            | Self::Protocol(_)
            | Self::CatchUpStalled(_)
            | Self::StreamIdMismatch { .. }
            | Self::PublisherMarkMismatch(_) => false,
        }
    }

    /// Like [`ClientError::is_retryable`], for a client that has connected before. A missing stream is then retryable
    /// too, since it may only be stopped temporarily.
    #[must_use]
    pub fn is_retryable_after_connect(&self) -> bool {
        self.is_retryable()
            || matches!(self, Self::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::NoSuchStream(_), .. }))
    }
}

/// An unexpected HTTP status in response to a WebSocket upgrade or a page request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum HttpStatusError {
    /// HTTP 401 error: the client's credentials are missing or invalid.
    #[error("HTTP 401: authentication required")]
    #[diagnostic(
        code(http_unauthorized),
        help(
            "Put valid credentials in the URL (ws://USER:PASSWORD@HOST/STREAM), or set STREAMCAST_TOKEN, which \
             takes precedence."
        )
    )]
    Unauthorized,
    /// 403: the principal lacks the grant for this action.
    #[error("HTTP 403: access denied")]
    #[diagnostic(
        code(http_forbidden),
        help("Grant the action on this stream to the principal in the broker's policy.")
    )]
    Forbidden,
    /// HTTP 404 error: the server does not serve the requested path.
    #[error("HTTP 404: not found")]
    #[diagnostic(
        code(http_not_found),
        help("Another service may be listening on this address, or a proxy may be dropping the `Upgrade` header.")
    )]
    NotFound,
    /// HTTP 414 or 431 error: the request line or headers exceed the server's size limit. Holds the status code.
    #[error("HTTP {0}: request too large")]
    #[diagnostic(
        code(http_request_too_large),
        help(
            "Shorten the filter or the token. The broker accepts 64 KiB of request head, and many proxies only 8 KiB."
        )
    )]
    RequestTooLarge(u16),
    /// An HTTP status code that has no variant of its own.
    #[error("unexpected HTTP {0} response")]
    #[diagnostic(code(http_unexpected_status))]
    Other(u16),
}

impl HttpStatusError {
    pub(crate) fn from_status(status: u16) -> Self {
        match status {
            401 => Self::Unauthorized,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            414 | 431 => Self::RequestTooLarge(status),
            _ => Self::Other(status),
        }
    }

    /// Returns the HTTP status code.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::RequestTooLarge(status) | Self::Other(status) => status,
        }
    }
}

/// Inconsistency between the broker's mark for an exactly-once publisher and the rows that the publisher sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum PublisherMarkMismatch {
    /// Error: the publisher numbered its rows for another stream of the same name, so its sequence numbers do not apply
    /// to the stream that the broker serves now.
    #[error("the rows were numbered for stream {expected}, but the broker serves stream {found}")]
    #[diagnostic(
        code(publisher_stream_mismatch),
        help(
            "If the stream was deleted and created again, publish the input from its beginning, with a new file \
             for rejected rows."
        )
    )]
    DifferentStream {
        /// UUID of the stream to which the publisher sent its earlier rows.
        expected: String,
        /// Stream id in the broker's greeting.
        found: String,
    },
    /// Error: the broker has lost rows. Its last stored sequence number for this publisher is below one that it
    /// acknowledged earlier.
    #[error("the broker has {last_seq} rows from this publisher, but had acknowledged {acknowledged}")]
    #[diagnostic(
        code(acknowledged_rows_lost),
        help("The broker has lost rows, for example through a restore from backup. Publish the missing rows again.")
    )]
    RowsLost {
        /// Last sequence number that the broker has stored for this publisher.
        last_seq: u64,
        /// Last sequence number that the broker had acknowledged.
        acknowledged: u64,
    },
    /// Error: the broker has stored a higher sequence number than this publisher ever sent, so another client must be
    /// using the same publisher id.
    #[error("the broker has {last_seq} rows from this publisher, but at most {sent} were sent")]
    #[diagnostic(code(publisher_id_in_use), help("Another client publishes under the same id. Give each its own."))]
    AheadOfSent {
        /// Last sequence number that the broker has stored for this publisher.
        last_seq: u64,
        /// Highest sequence number that this publisher has sent to the broker.
        sent: u64,
    },
    /// Error: the broker's last stored sequence number is in the middle of one of this publisher's batches. Batches are
    /// stored atomically, so another client must be using the same publisher id.
    #[error("the broker has {last_seq} rows from this publisher, but no batch of this run ends there")]
    #[diagnostic(code(publisher_id_in_use), help("Another client publishes under the same id. Give each its own."))]
    InsideBatch {
        /// Last sequence number that the broker has stored for this publisher.
        last_seq: u64,
    },
    /// Error: after a reconnect, the digest of the publisher's stored rows is not that of the rows that this run sent.
    #[error("the broker has {last_seq} rows from this publisher, but they are not those of this run")]
    #[diagnostic(code(publisher_id_in_use), help("Another client publishes under the same id. Give each its own."))]
    OtherRows {
        /// Last sequence number that the broker has stored for this publisher.
        last_seq: u64,
    },
}
