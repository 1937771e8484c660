//! The error of in-process calls.

use streamcast_api::SqlError;
use streamcast_streams::{AdminError, ServiceError};

/// A failed call on a [`BrokerHandle`](crate::BrokerHandle), a [`StreamHandle`](crate::StreamHandle) or a
/// [`Subscription`](crate::Subscription).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The stream with this name does not exist, or was deleted after it was opened.
    #[error("stream {0:?} not found")]
    NotFound(String),
    /// A stream with this name exists already.
    #[error("stream {0:?} already exists")]
    AlreadyExists(String),
    /// The stream with this name is retired and accepts no rows.
    #[error("stream {0:?} is retired")]
    Retired(String),
    /// The call needs stored rows, but the stream with this name is live-only.
    #[error("stream {0:?} is not durable")]
    NotDurable(String),
    /// A row fails the schema, the validator or a size limit. Nothing was stored, and a retry fails again.
    #[error("rows rejected: {0}")]
    Rejected(String),
    /// Nothing was stored, for example because the disk is full. A retry may succeed.
    #[error("commit failed: {0}")]
    CommitFailed(String),
    /// The broker stopped during the commit. The rows may or may not be stored.
    #[error("the broker stopped before it confirmed the commit")]
    OutcomeUnknown,
    /// The stream is out of service or cannot be read. A retry may succeed.
    #[error("stream unavailable: {0}")]
    Unavailable(String),
    /// The next offset of a subscription is beyond the stream's end, or its row is no longer retained.
    #[error("offset {offset} is out of range")]
    OffsetOutOfRange {
        /// The offset that could not be read.
        offset: u64,
        /// The earliest readable offset, if `offset` is below it.
        earliest: Option<u64>,
    },
    /// A subscriber of a live-only stream fell behind by more than the stream's backlog limit.
    #[error("the subscriber fell behind and missed rows")]
    Lagged,
    /// The broker has stopped or is stopping.
    #[error("the broker has stopped")]
    Stopped,
    /// A row cannot be converted to or from its Rust type.
    #[error("cannot convert a row: {0}")]
    Serde(#[from] serde_json::Error),
    /// An operation on a stream failed, or a declaration conflicts with the data root. The error has a stable code.
    #[error(transparent)]
    Operation(#[from] AdminError),
    /// A query failed. The error has a stable code.
    #[error(transparent)]
    Query(#[from] SqlError),
}

impl From<ServiceError> for StreamError {
    fn from(error: ServiceError) -> Self {
        Self::Operation(error.into())
    }
}
