//! Publisher and subscriber sessions: the WebSocket protocol of the broker (docs/reference/protocol.md).
//!
//! [`SessionApp`] is the [`App`](streamcast_shards::App) that runs on every shard. It authorizes upgrades, sends
//! greetings, validates publish frames, and delivers rows from replays and live feeds. The crate also has the server
//! side of TLS ([`ReloadableTlsConfig`], [`KernelTls`]). It depends on the `shards`, `journal`, `auth`, `proto` and
//! `sys` crates.
//!
//! A shard reaches the rest of the broker through its [`SessionContext`]: it sends jobs to the journal writer and page
//! requests to the replay readers, and gets their results as [`SessionMessage`]s. All shards find streams in one
//! [`SharedServedStreamTable`].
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
//! Each thread caches a snapshot of the stream table and refreshes it after a change:
//!
//! ```
//! use streamcast_session::{SharedServedStreamTable, ServedStreamTable, BrokerPublishLimits};
//!
//! let limits = BrokerPublishLimits::new(1 << 20, 64 << 20, Box::new(|| 0), |_| false);
//! let shared = SharedServedStreamTable::new(ServedStreamTable::new(limits));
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
mod erasure;
mod filter_budget;
mod grants;
mod greeting;
mod hub;
mod job_batch;
mod message;
mod metrics;
mod periodic;
mod publisher;
mod stream_table;
mod subscriber;
mod tls;

pub use app::{ConnectionSession, SessionApp, SessionContext};
pub use erasure::ErasureWatermark;
pub use grants::attach_grant;
pub use message::{GlobalConnectionId, LIVE_ORIGIN_NONE, LiveOnlyRows, SessionMessage, send_commit};
pub use publisher::PublisherSession;
pub use stream_table::{
    BrokerPublishLimits, QueueCapacityWaiters, ServedStream, ServedStreamTable, SharedServedStreamTable,
    StreamSettings, load_end_offset,
};
pub use subscriber::SubscriberSession;
pub use tls::{
    EstablishedTlsSession, KernelTls, KernelTlsError, ReloadableTlsConfig, RustlsRecordLayer, TlsFiles,
    TlsRecordTracker,
};
