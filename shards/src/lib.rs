//! The fan-out engine of streamcast-uring. It knows cores, sockets, WebSocket frames and bytes; it knows
//! nothing of rows, schemas, SQL or HTTP routes.
//!
//! A shard is one pinned thread with its own executor, connections and feeds ([`shard::spawn`]). What it does
//! with connections is an [`App`]'s business, which acts on the shard's [`ShardEngine`]. Other threads reach a shard
//! through its inbox and in no other way.

mod connection;
mod driver;
mod engine;
mod fanout;
mod inbox;
mod meter;
mod net;
mod shard;
#[cfg(test)]
mod test_support;
mod tls;
mod websocket;

pub use connection::buffers::REPLAY_PAGE_BYTES;
pub use connection::state::{ConnId, DisconnectCause};
pub use driver::{App, HttpHandoff, ShardCommand, ShardHandle, UpgradeDecision, choose_shard};
pub use engine::{EngineCounters, FeedId, FeedLimits, LaggingSubscriber, ShardEngine, ShardSettings};
pub use fanout::deflate::deflate_page;
pub use fanout::shedding::LoadSheddingState;
pub use inbox::{ShardInbox, ShardInboxSender, shard_inbox};
pub use meter::{MemoryCharge, MemoryMeter};
pub use net::accept_notifier::AcceptNotifier;
pub use net::batch_sender::{BatchSender, MAX_BATCH_SENDS, SendOutcome};
pub use net::listen::{BoundListeners, ListenError, bind_listeners, inherited_listeners, open_listeners};
pub use net::probe::{IoUringProbeError, probe_io_uring};
pub use net::sendfile::SendfileBuffer;
pub use shard::{ShardSetup, spawn_shard};
pub use tls::cipher::{TlsMode, TlsRecordLayer};
pub use websocket::decoder::WebSocketViolation;
pub use websocket::extension::negotiate_deflate;
pub use websocket::handshake::{ParsedRequestHead, UpgradeAuthContext, UpgradeRequest, parse_request_head};
