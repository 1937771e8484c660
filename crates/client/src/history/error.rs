//! Errors of reads from the published tables.

use std::sync::Arc;

use streamcast_query::QueryError;

use crate::error::ClientError;

/// Error from a catch-up, a [`Snapshot`](crate::Snapshot) or a [`LiveView`](crate::LiveView).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// The broker refused the request or stayed unreachable.
    #[error(transparent)]
    Client(Arc<ClientError>),
    /// The SQL is invalid or exceeds a limit, or ([`QueryError::Read`]) the tables are unreadable or incomplete.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The greeting has no metadata URI, because the stream is live-only or has no schema.
    #[error("the broker names no published tables for stream {0:?}")]
    NoTables(String),
    /// The metadata describes another stream than the one that the broker serves.
    #[error("the metadata belongs to stream {found}, expected {expected}")]
    StreamIdMismatch {
        /// Stream id in the broker's greeting.
        expected: String,
        /// Stream id in the metadata.
        found: String,
    },
    /// Neither the tables nor the broker have the rows in `from..to`. To accept the loss, start at `to`.
    #[error("neither the published tables nor the broker have the rows from offset {from} to {to}")]
    Gap {
        /// First missing offset.
        from: u64,
        /// First offset after the gap.
        to: u64,
    },
    /// The broker still refused the replay after the last round of a catch-up. Raise the number of retries or the
    /// stream's `max_replay`, or publish the tables more often.
    #[error("after {rounds} rounds the catch-up is at offset {offset}, but the broker replays from {earliest}")]
    RetriesExhausted {
        /// Number of times that the tables were read.
        rounds: u32,
        /// Offset of the next row.
        offset: u64,
        /// Lowest offset that the broker replays.
        earliest: u64,
    },
    /// The offset is not published and there is no broker to ask, or it is beyond the broker's frontier.
    #[error("cannot read as of offset {offset}: the available rows end before {end_offset}")]
    OffsetUnavailable {
        /// The requested offset.
        offset: u64,
        /// Offset after the last available row.
        end_offset: u64,
    },
    /// Rows up to the time may not be published yet.
    #[error("cannot read as of time {ts_us}: no row of that time or later is published")]
    TimeUnavailable {
        /// The requested time, in microseconds since the Unix epoch.
        ts_us: i64,
        /// Time of the newest published row, if there is one.
        published_ts_us: Option<i64>,
    },
    /// Publishing of the tables is too far behind the broker.
    #[error("more than {max_tail} rows from offset {published_end} on are not published")]
    TailTooLong {
        /// The limit, in rows.
        max_tail: usize,
        /// Offset after the last published row.
        published_end: u64,
    },
    /// The broker's schema differs from the one in the metadata, which is therefore out of date.
    #[error("the metadata does not have the schema that the broker serves")]
    SchemaMismatch,
    /// A row does not match the stream's schema or the requested row type.
    #[error("cannot decode the row at offset {offset}: {reason}")]
    Decode {
        /// The row's offset.
        offset: u64,
        /// The decoder's error.
        reason: String,
    },
    /// The settings are invalid, or cannot be applied to the published tables. Holds the reason.
    #[error("{0}")]
    InvalidRequest(String),
}

impl From<ClientError> for HistoryError {
    fn from(error: ClientError) -> Self {
        Self::Client(Arc::new(error))
    }
}

impl HistoryError {
    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Self::InvalidRequest(reason.to_string())
    }

    pub(crate) fn decode(offset: i64, reason: impl ToString) -> Self {
        Self::Decode { offset: offset.unsigned_abs(), reason: reason.to_string() }
    }
}
