//! Async Rust client for streamcast brokers, built on Tokio. Start with [`Client`].
//!
//! | Task | Typed API | Lower levels |
//! |---|---|---|
//! | Publish | [`Client::publisher`] | [`publish_input`] for JSON Lines, [`PublisherConnection`] |
//! | Subscribe | [`Client::subscription`] | [`ResumingSubscriber`], [`SubscriberConnection`] |
//! | Follow many streams on one connection, or replay them merged | [`Client::feed`], [`Client::replay`] | |
//! | Publish and process in a database transaction (features `sqlite`, `postgres`) | `Client::outbox`, `Client::inbox` | |
//! | Insert and read over HTTP | [`Client::insert`], [`Client::read`] | [`ControlApiClient`] |
//! | Query | [`Client::query`] | [`ControlApiClient::query`] |
//! | Manage streams | [`Client::create_stream`] | [`ControlApiClient::admin`] |
//!
//! A [`Subscription`] yields the rows of a durable stream in order and without gaps, and a cursor file carries its
//! position across restarts. With a publisher id, a [`Publisher`] stores each row exactly once. Both reconnect.
//!
//! The `history` feature reads the published tables: `Client::snapshot`, `Client::live_view` and
//! `SubscriptionBuilder::catch_up`. Without it, this crate depends on no streamcast crate but `streamcast-proto`.
//!
//! # Examples
//!
//! ```no_run
//! use streamcast_client::{Client, Start};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Trade {
//!     symbol: String,
//!     price: f64,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new("ws://127.0.0.1:8765")?;
//! let publisher = client.publisher("trades").connect().await?;
//! publisher.send(&Trade { symbol: "ABC".to_owned(), price: 2.5 }).await?;
//!
//! let mut trades = client.subscription("trades").start(Start::Earliest).connect::<Trade>().await?;
//! while let Some(trade) = trades.recv().await? {
//!     println!("{:?} {}", trade.offset, trade.data.price);
//! }
//! # Ok(())
//! # }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod address;
mod backoff;
mod client;
mod connection;
mod control;
mod error;
mod feed;
#[cfg(feature = "history")]
mod history;
mod publish;
#[cfg(target_os = "linux")]
mod shared_memory;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod store;
mod subscribe;
mod tls;
mod transport;

pub use address::{StreamAddress, UrlError, percent_encode};
#[cfg(feature = "arrow")]
pub use arrow;
pub use client::{Client, ClientBuilder};
pub use connection::ConnectionOptions;
pub use control::admin::AdminOutcome;
pub use control::bulk::BulkInsert;
pub use control::cursors::NamedCursor;
pub use control::erase::RowSelection;
pub use control::query::{QueryEvent, QueryResponse};
pub use control::typed::{
    ApiError, Entry, EntryPage, Erasure, ErasureMarker, Inserted, NewStream, ReadRequest, Retention, StreamInfo,
};
pub use control::{ControlApiClient, ControlApiResponse, RevisionPrecondition};
pub use error::{ClientError, HttpStatusError, PublisherMarkMismatch};
pub use feed::event::{FeedEvent, Source, SubscriptionId};
pub use feed::live::Feed;
pub use feed::options::SubscribeOptions;
pub use feed::replay::MergedReplay;
#[cfg(feature = "history")]
pub use history::{
    AsOf, CatchUpOptions, HistoryError, LiveView, LiveViewBuilder, RecordBatches, Scan, Snapshot, SnapshotBuilder,
};
pub use publish::batch::{DeadLetterLines, PublishBatchLimits, PublishInputBatcher, PublishInputEvent};
pub use publish::connection::PublisherConnection;
pub use publish::digest::InputDigest;
pub use publish::input::{JsonLinesItem, MAX_LINE_BYTES, read_lines};
pub use publish::publisher::{Ack, BatchAck, PublishError, Publisher, PublisherBuilder};
pub use publish::reconnecting::{PublishEvent, PublishInputError, PublishOptions, publish_input};
pub use publish::window::{InputLine, RejectedLine};
pub use reqwest::Method;
#[cfg(feature = "sqlite")]
pub use rusqlite;
#[cfg(feature = "postgres")]
pub use store::postgres::{Postgres, PostgresStore};
#[cfg(feature = "sqlite")]
pub use store::sqlite::{Sqlite, SqliteStore};
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub use store::{
    database::Database,
    error::{InboxError, OutboxError, StoreError, StreamMismatch},
    inbox::{Inbox, InboxBuilder},
    outbox::{EnqueuedRow, Outbox, OutboxBuilder, RejectedRow},
    schema::{Dialect, store_ddl},
    transaction::{Store, StoreOptions, Transaction},
};
pub use streamcast_proto::{
    DecodedCloseReason, ErasureNotice, FrameDecodeError, GreetingFrame, KeyChange, NotReplayableReason, PublishReply,
    PublisherProcessIdentity, PublisherResumePosition, ReceivedCloseFrame, StreamProgress, TimeBound,
};
#[cfg(feature = "history")]
pub use streamcast_query::{QueryError, QueryLimits};
#[cfg(feature = "history")]
pub use streamcast_store::{S3Config, S3Secret};
#[cfg(feature = "arrow")]
pub use subscribe::arrow::ArrowSubscription;
pub use subscribe::builder::{Start, SubscriptionBuilder};
pub use subscribe::connection::{RowFrame, SubscriberConnection, SubscriberMessage};
pub use subscribe::cursor::{
    SavedConsumerOffset, SavedOffsetFile, SavedOffsetFileError, SavedOffsetFileLock, sync_parent_directory,
};
pub use subscribe::pages::{FirstRows, read_first_rows};
pub use subscribe::resuming::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent};
pub use subscribe::subscription::{Row, SubscribeError, Subscription};
pub use tls::{TlsClientConfigError, TlsError, TlsTrustStore};
#[cfg(feature = "postgres")]
pub use tokio_postgres;
