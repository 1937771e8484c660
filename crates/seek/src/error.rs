//! Errors of searches and snapshots.

use streamcast_proto::{InvalidRange, ReplayRefusal};

/// Reason why a range or a snapshot cannot be served. The texts for clients fit in a close frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeekError {
    /// The request's parameters conflict.
    #[error(transparent)]
    Invalid(#[from] InvalidRange),
    /// The start offset cannot be replayed.
    #[error("the start offset cannot be replayed")]
    Refused(ReplayRefusal),
    /// The backward search for `last` with a filter reached its limit.
    #[error("last: only {found} of the newest {searched} rows match; use since")]
    SearchLimit {
        /// Number of matching rows.
        found: u64,
        /// Number of rows searched.
        searched: u64,
    },
    /// A snapshot was requested from a stream without a key.
    #[error("snapshot: the stream has no key")]
    NoKey,
    /// The stream's latest rows exceed a limit.
    #[error("snapshot: the stream exceeds {setting} = {limit}")]
    TooLarge {
        /// Name of the configuration key.
        setting: &'static str,
        /// Its value.
        limit: u64,
    },
    /// The server that has the log rejected the request. Holds its explanation.
    #[error("{0}")]
    Rejected(String),
    /// Snapshots that are still being sent hold too much memory, or the memory budget is exhausted. A retry can succeed.
    #[error("snapshot: not enough memory; retry later")]
    Busy,
    /// The stream or the broker is stopping.
    #[error("the stream is stopping")]
    Stopping,
    /// The log could not be read. Holds a message for the operator.
    #[error("{0}")]
    Read(String),
}
