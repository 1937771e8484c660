//! Errors of stores, outboxes and inboxes. They are `Clone`, because a background task's error is returned repeatedly.

use std::sync::Arc;
use std::time::Duration;

use streamcast_proto::{DecodedCloseReason, ReceivedCloseFrame};

use super::schema::SCHEMA_VERSION;
use crate::error::ClientError;
use crate::subscribe::subscription::SubscribeError;

/// Error from a [`Store`](crate::Store) or one of its transactions.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A SQLite call failed.
    #[cfg(feature = "sqlite")]
    #[error("SQLite: {0}")]
    Sqlite(#[source] Arc<rusqlite::Error>),
    /// A PostgreSQL statement failed, or connecting did.
    #[cfg(feature = "postgres")]
    #[error("PostgreSQL: {}", super::postgres::describe(.0))]
    Postgres(#[source] Arc<tokio_postgres::Error>),
    /// The connection to PostgreSQL has ended, and the store cannot be used again. An open transaction is rolled back,
    /// but one that was being committed may have committed. Connect a new store, and reopen its inboxes and outboxes.
    #[cfg(feature = "postgres")]
    #[error("lost the connection to PostgreSQL: {}", super::postgres::describe(.0))]
    ConnectionLost(#[source] Arc<tokio_postgres::Error>),
    /// The root certificates cannot be loaded.
    #[cfg(feature = "postgres")]
    #[error(transparent)]
    Tls(Arc<crate::tls::TlsClientConfigError>),
    /// Another transaction stayed open for [`StoreOptions::busy_timeout`](crate::StoreOptions::busy_timeout). Usually
    /// the caller holds it, and must commit before `recv`, `flush`, `pending` or `landed`.
    #[error("another transaction on this store is still open after {0:?}; commit or drop it first")]
    Busy(Duration),
    /// The transaction can only roll back, because a statement failed or an outbox `send` was cancelled.
    #[error("the transaction was aborted by an earlier error or a cancelled call")]
    TransactionAborted,
    /// A newer client has created the tables. Holds their version.
    #[error("the streamcast tables have version {0}, but this client supports version {SCHEMA_VERSION}")]
    NewerSchema(i64),
    /// A background task has panicked, or its Tokio runtime has shut down.
    #[error("a background task of the store has ended")]
    TaskEnded,
}

impl StoreError {
    /// Whether the database aborted the transaction because of a concurrent one, so that it can be repeated.
    pub(super) fn is_serialization_failure(&self) -> bool {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres(error) => error.code() == Some(&tokio_postgres::error::SqlState::T_R_SERIALIZATION_FAILURE),
            _ => false,
        }
    }
}

/// The broker serves another stream under this name than the one that the store first connected to.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the store belongs to stream {expected}, but the broker serves stream {found}")]
pub struct StreamMismatch {
    /// Stream id in the store.
    pub expected: String,
    /// Stream id in the broker's greeting.
    pub found: String,
}

impl StreamMismatch {
    pub(super) fn check(expected: &str, found: Option<&str>) -> Result<(), Self> {
        let found = found.unwrap_or_default();
        if expected == found { Ok(()) } else { Err(Self { expected: expected.to_owned(), found: found.to_owned() }) }
    }
}

/// Error from an [`Outbox`](crate::Outbox).
///
/// An error of the background sender stops it, and all later calls except `pending` return that error. The pending rows
/// stay in the store. An unreachable broker and a failed commit of the broker are retried, and are not errors.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum OutboxError {
    /// The database failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A row does not serialize to a JSON object. No row of the call was enqueued.
    #[error("cannot encode the row: {0}")]
    InvalidRow(String),
    /// The publisher id is empty or too long. Holds its length in bytes.
    #[error("a publisher id has 1 to {max} bytes, not {0}", max = streamcast_proto::MAX_PUBLISHER_ID_BYTES)]
    InvalidPublisherId(usize),
    /// The transaction belongs to another store than the outbox.
    #[error("the transaction belongs to another store")]
    WrongStore,
    /// From [`Outbox::landed`](crate::Outbox::landed): the broker refused the row, which is now in
    /// [`Outbox::rejected`](crate::Outbox::rejected).
    #[error("the broker rejected the row: {0}")]
    Rejected(String),
    /// The stream was deleted and created again.
    #[error(transparent)]
    StreamMismatch(#[from] StreamMismatch),
    /// The broker has lost rows that it had acknowledged, for example through a restore from backup.
    #[error("the broker has {last_seq} rows from this publisher, but had acknowledged {acknowledged}")]
    AcknowledgedRowsLost {
        /// Last sequence number that the broker has stored.
        last_seq: u64,
        /// Last sequence number that the broker had acknowledged.
        acknowledged: u64,
    },
    /// The store was restored from an older copy, or another client uses the publisher id.
    #[error("the broker has {last_seq} rows from this publisher, but the store's next sequence number is {next_seq}")]
    StoreBehindBroker {
        /// Sequence number that the store assigns next.
        next_seq: u64,
        /// Last sequence number that the broker has stored.
        last_seq: u64,
    },
    /// Pending rows are missing from the store.
    #[error("the broker expects sequence number {expected}, not {got}")]
    SequenceGap {
        /// The next sequence number that the broker accepts.
        expected: u64,
        /// The first sequence number after the gap.
        got: u64,
    },
    /// A newer connection has taken over the publisher id.
    #[error("another connection has taken over the publisher id")]
    Superseded,
    /// The broker refused the publisher, for example because the stream is retired or lacks `exactly_once`.
    #[error(transparent)]
    Client(Arc<ClientError>),
}

impl From<ClientError> for OutboxError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Closed(ReceivedCloseFrame { kind: DecodedCloseReason::Superseded, .. }) => Self::Superseded,
            other => Self::Client(Arc::new(other)),
        }
    }
}

/// Error from an [`Inbox`](crate::Inbox).
///
/// An error of the background receiver stops it, and is returned once the rows already received are processed. A lost
/// connection to the broker is retried, and is not an error.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum InboxError {
    /// The database failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A setting is out of range.
    #[error("invalid inbox setting: {0}")]
    InvalidSetting(&'static str),
    /// [`InboxBuilder::start`](crate::InboxBuilder::start) was given for a subscriber that has a saved position.
    #[error("the subscriber already has a saved position; use `default_start`")]
    AlreadyStarted,
    /// The subscriber's row in `streamcast_subscriber_state` was deleted while the inbox was open.
    #[error("the subscriber's saved position was deleted")]
    PositionDeleted,
    /// The stream is live-only, so it has no offsets to resume from.
    #[error("an inbox needs a durable stream")]
    NotDurable,
    /// The stream was deleted and created again.
    #[error(transparent)]
    StreamMismatch(#[from] StreamMismatch),
    /// The oldest row does not match the requested type, and stays in the inbox. To get past it, receive it as a
    /// `Box<serde_json::value::RawValue>`.
    #[error("cannot decode the row {json} at offset {offset}: {source}")]
    Decode {
        /// The row's offset.
        offset: u64,
        /// The row's JSON text.
        json: String,
        /// The deserializer's error.
        source: Arc<serde_json::Error>,
    },
    /// The broker refused the subscription, or the first connection failed.
    #[error(transparent)]
    Subscribe(Arc<SubscribeError>),
}

impl From<SubscribeError> for InboxError {
    fn from(error: SubscribeError) -> Self {
        match error {
            SubscribeError::Client(ClientError::StreamIdMismatch { expected, found }) => {
                StreamMismatch { expected, found }.into()
            }
            other => Self::Subscribe(Arc::new(other)),
        }
    }
}
