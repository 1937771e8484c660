//! Publisher and subscriber sessions: the WebSocket protocol of the broker (docs/reference/protocol.md).
//!
//! [`PubSubSessionHandler`] is the [`App`](streamcast_shards::App) that runs on every shard. It authorizes upgrades, sends
//! greetings, validates publish frames, and delivers rows from replays and live feeds. The crate also has the server
//! side of TLS ([`ReloadableTlsConfig`], [`KernelTls`]). It depends on the `shards`, `journal`, `auth`, `proto` and
//! `sys` crates.
//!
//! A shard reaches the rest of the broker through its [`SessionDependencies`]: it sends jobs to the journal writer and page
//! requests to the replay readers, and gets their results as [`SessionInboxMessage`]s. All shards find streams in one
//! [`SharedServedStreams`].
//!
//! # Invariants
//!
//! - Session code runs on a shard thread and never waits for a disk or a peer.
//! - A publisher gets its replies in frame order.
//! - A subscriber joins a feed and reads the frontier in one step, so replay and live rows neither overlap nor leave a
//!   gap.
//!
//! # Examples
//!
//! Each thread caches a snapshot of the served streams and refreshes it after a change:
//!
//! ```
//! use streamcast_session::{SharedServedStreams, ServedStreamsSnapshot, BrokerPublishLimits};
//!
//! let limits = BrokerPublishLimits::new(1 << 20, 64 << 20, Box::new(|| 0), |_| false);
//! let shared = SharedServedStreams::new(ServedStreamsSnapshot::new(limits));
//! let (mut version, mut snapshot) = (0, shared.current());
//!
//! shared.change(|table| table.with_reserved(&["trades".to_owned()]));
//! assert!(shared.refresh(&mut version, &mut snapshot));
//! assert!(!shared.refresh(&mut version, &mut snapshot));
//! assert!(snapshot.find("trades").is_none());
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod app;
mod append;
mod backpressure;
mod conflation;
mod console_view;
mod dependencies;
mod erasure;
mod feed_budget;
mod filter_budget;
mod grants;
mod greeting;
mod handover;
mod hub;
mod inspection;
mod job_batch;
mod leadership;
mod message;
mod metrics;
mod multiplex;
mod output;
mod periodic;
mod publisher;
mod quotas;
mod relay;
mod stopping;
mod stream_table;
mod subscriber;
mod tls;

pub use app::{ConnectionSession, PubSubSessionHandler};
pub use dependencies::{ForeignStreamCheck, SessionDependencies};
pub use erasure::HighestErasedOffset;
pub use grants::WebSocketAdmission;
pub use handover::{
    ExportedConnection, ExportedSession, ExportedState, HandoverStep, ResumedSession, SessionPosition, UPGRADE_CLOSE,
};
pub use inspection::{ConnectionQuery, ConnectionRole, ConnectionSummary};
pub use message::{
    GlobalConnectionId, LIVE_ORIGIN_NONE, LiveRowTap, NonDurableRowBatch, SessionInboxMessage, send_commit,
};
pub use multiplex::CarrierSession;
pub use multiplex::pattern::PatternSession;
pub use publisher::PublisherSession;
pub use relay::{RelayInterestSender, ShardInterest, StreamIndexLease, UpstreamDirectory};
pub use stream_table::{
    BrokerPublishLimits, SCHEMA_MEMORY_FACTOR, ServedStream, ServedStreamsSnapshot, SharedServedStreams,
    StreamSettings, WriterQueueWaitList, load_end_offset,
};
pub use subscriber::SubscriberSession;
pub use subscriber::range::RangeEvent;
pub use tls::{
    EstablishedTlsSession, KernelTls, KernelTlsError, ReloadableTlsConfig, RustlsRecordLayer, TlsFiles,
    TlsRecordTracker,
};
