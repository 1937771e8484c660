//! Async Rust client for streamcast brokers, built on Tokio.
//!
//! | Task | With reconnects | Single connection |
//! |---|---|---|
//! | Subscribe | [`ResumingSubscriber`] | [`SubscriberConnection`] |
//! | Publish | [`publish_input`], over an [`PublishInputBatcher`] | [`PublisherConnection`] |
//! | Manage streams | [`ControlApiClient`] | |
//!
//! A [`ResumingSubscriber`] yields each offset of a durable stream at most once, in order and without gaps, and a
//! [`SavedOffsetFile`] carries its position across restarts. With a publisher id, [`publish_input`] stores each row exactly
//! once. [`ClientError::is_retryable`] separates transient from permanent errors.
//!
//! Among the streamcast crates, this one depends only on `streamcast-proto`.
//!
//! # Examples
//!
//! Print a stream from its earliest row, resuming after broker restarts:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use streamcast_client::{ConnectionOptions, ResumingSubscriber, StreamAddress, ResumingSubscriberOptions, SubscriberEvent};
//!
//! # async fn example() -> Result<(), streamcast_client::ClientError> {
//! let mut subscriber = ResumingSubscriber::new(ResumingSubscriberOptions {
//!     address: StreamAddress::parse("ws://127.0.0.1:8765/trades")?,
//!     offset: Some(0),
//!     filter: Some(r#"{"symbol":"ABC"}"#.to_owned()),
//!     stream_id: None,
//!     connect_retry_timeout: Duration::from_secs(10),
//!     reconnect_timeout: None,
//!     connection: ConnectionOptions::default(),
//! });
//! loop {
//!     if let SubscriberEvent::Row(row) = subscriber.next().await? {
//!         println!("{:?} {}", row.offset, row.json());
//!     }
//! }
//! # }
//! ```
//!
//! Publish one row and wait for its acknowledgement:
//!
//! ```no_run
//! use streamcast_client::{ConnectionOptions, PublishReply, PublisherConnection, StreamAddress};
//!
//! # async fn example() -> Result<(), streamcast_client::ClientError> {
//! let address = StreamAddress::parse("ws://127.0.0.1:8765/trades")?;
//! let mut publisher = PublisherConnection::open(&address, &ConnectionOptions::default(), None).await?;
//! publisher.send(r#"{"symbol":"ABC","price":2.5}"#.to_owned());
//! match publisher.reply().await? {
//!     PublishReply::Ok { offsets, .. } => println!("stored at {offsets:?}"),
//!     other => eprintln!("not stored: {other:?}"),
//! }
//! publisher.close().await;
//! # Ok(())
//! # }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod address;
mod backoff;
mod connection;
mod control;
mod error;
mod publish;
mod subscribe;
mod tls;
mod transport;

pub use address::{StreamAddress, UrlError, percent_encode};
pub use connection::ConnectionOptions;
pub use control::admin::AdminOutcome;
pub use control::query::{QueryEvent, QueryResponse};
pub use control::{ControlApiClient, ControlApiResponse, RevisionPrecondition};
pub use error::{ClientError, HttpStatusError, PublisherMarkMismatch};
pub use publish::batch::{DeadLetterLines, PublishBatchLimits, PublishInputBatcher, PublishInputEvent};
pub use publish::connection::PublisherConnection;
pub use publish::input::{JsonLinesItem, MAX_LINE_BYTES, read_lines};
pub use publish::reconnecting::{PublishError, PublishEvent, PublishOptions, publish_input};
pub use publish::window::{InputLine, PublishReplyOutcome, PublishSlidingWindow, RejectedLine};
pub use reqwest::Method;
pub use streamcast_proto::{
    DecodedCloseReason, FrameDecodeError, GreetingFrame, NotReplayableReason, PublishReply, PublisherProcessIdentity,
    PublisherResumePosition, ReceivedCloseFrame,
};
pub use subscribe::connection::{RowFrame, SubscriberConnection};
pub use subscribe::cursor::{
    SavedConsumerOffset, SavedOffsetFile, SavedOffsetFileError, SavedOffsetFileLock, sync_parent_directory,
};
pub use subscribe::resuming::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent};
pub use tls::{TlsClientConfigError, TlsError, TlsTrustStore};
