//! The fan-out engine of streamcast-uring. It knows cores, sockets, WebSocket frames and bytes; it knows
//! nothing of rows, schemas, SQL or HTTP routes.
//!
//! A shard is one pinned thread with its own executor, connections and feeds ([`shard::spawn`]). What it does
//! with connections is an [`App`]'s business, which acts on the shard's [`Engine`]. Other threads reach a shard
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

pub use core::{Admission, App, Command, Handoff, Peer, placement};

pub use buffers::PAGE_BYTES;
pub use cipher::{Cipher, Encryption};
pub use conn::{ConnId, Ended};
pub use engine::{Counts, Engine, FeedId, FeedLimits, Lagging, Settings};
pub use head::{Pass, UpgradeHead};
pub use meter::{Charge, Meter};
pub use sender::{BATCH_SENDS, Sender, Sent};
pub use shedding::Shedding;
