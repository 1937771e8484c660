//! The fan-out engine of streamcast-uring. It knows cores, sockets, WebSocket frames and bytes; it knows
//! nothing of rows, schemas, SQL or HTTP routes.
//!
//! A shard is one pinned thread with its own executor, connections and feeds ([`shard::spawn`]). What it does
//! with connections is an [`App`]'s business, which acts on the shard's [`ShardEngine`]. Other threads reach a shard
//! through its inbox and in no other way.

mod backlog;
mod buffers;
mod chunk;
mod cipher;
#[cfg(test)]
mod closing_tests;
mod conn;
mod core;
mod crowd;
pub mod deflate;
mod distance;
pub mod doorbell;
mod engine;
pub mod extension;
mod feed;
mod flush;
mod following;
pub mod head;
pub mod inbound;
pub mod inbox;
mod kernel;
mod linger;
pub mod listen;
#[cfg(test)]
mod loopback_tests;
mod meter;
pub mod mirror;
mod pace;
pub mod probe;
mod reactor;
mod returning;
mod sender;
pub mod shard;
mod shedding;
mod timers;
mod wheel;

pub use core::{App, HttpHandoff, ShardCommand, ShardHandle, UpgradeDecision, choose_shard};

pub use buffers::REPLAY_PAGE_BYTES;
pub use cipher::{TlsMode, TlsRecordLayer};
pub use conn::{ConnId, DisconnectCause};
pub use engine::{EngineCounters, FeedId, FeedLimits, LaggingSubscriber, ShardEngine, ShardSettings};
pub use head::{UpgradeAuthContext, UpgradeRequest};
pub use meter::{MemoryCharge, MemoryMeter};
pub use sender::{BatchSender, MAX_BATCH_SENDS, SendOutcome};
pub use shedding::LoadSheddingState;
