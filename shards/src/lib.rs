//! A thread-per-core WebSocket fan-out engine on io_uring or epoll.
//!
//! A *shard* is one pinned thread that owns a set of connections. A *feed* is a sequence of encoded frames, stored once
//! per shard and sent to all of its subscribers. The engine handles sockets, WebSocket framing, compression, TLS
//! records, keepalive and backlog limits. It knows nothing of rows, schemas, storage or HTTP routes, and depends only on
//! `streamcast-proto`, `streamcast-ring` and `streamcast-sys`.
//!
//! # Main types
//!
//! - [`spawn_shard`] starts a shard from a [`ShardSpawnOptions`].
//! - [`App`] is the application logic that a shard calls.
//! - [`ShardEngine`] is the application's interface to connections and feeds.
//! - [`ShardInboxSender`] carries [`ShardCommand`]s from other threads.
//!
//! `examples/echo.rs` is a complete server.
//!
//! # Invariants
//!
//! - Only the shard's thread touches its connections and feeds, and it never blocks on a peer or a disk.
//! - A peer receives whole frames in order and at most one close frame, which comes last.
//! - Memory is bounded per subscriber ([`SubscriberBacklogLimits`]) and per shard ([`ShardSettings`]).
//!
//! # Examples
//!
//! Broadcast a text frame to a feed, and drop the subscribers that are too far behind:
//!
//! ```
//! use streamcast_proto::{OPCODE_TEXT, push_frame};
//! use streamcast_shards::{FeedId, ShardEngine};
//!
//! fn broadcast(engine: &mut ShardEngine<()>, feed: FeedId, text: &str) {
//!     let mut frame = Vec::new();
//!     push_frame(&mut frame, OPCODE_TEXT, text.as_bytes());
//!     for subscriber in engine.append(feed, &frame, &[frame.len() as u32]) {
//!         engine.drop_lagging(subscriber, 4429, "too slow");
//!     }
//! }
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod connection;
mod driver;
mod engine;
mod fanout;
mod inbox;
mod meter;
mod net;
mod shard;
mod shared_memory;
mod spawn;
mod spin;
#[cfg(test)]
mod test_support;
mod tls;
mod websocket;

pub use connection::buffers::REPLAY_PAGE_BYTES;
pub use connection::detach::DetachedConnection;
pub use connection::limit::{ActiveConnection, ConnectionLimit, CountedHttpSocket, MIN_IDLE_TIME};
pub use connection::state::{ConnId, DisconnectCause};
pub use driver::{App, HttpHandoffCallback, ShardCommand, ShardHandle, UpgradeDecision, choose_shard};
pub use engine::{FeedId, LaggingSubscriber, ShardEngine, ShardEngineMetrics, ShardSettings, SubscriberBacklogLimits};
pub use fanout::deflate::deflate_page;
pub use fanout::shedding::LoadSheddingThreshold;
pub use inbox::{ShardInbox, ShardInboxSender, shard_inbox};
pub use meter::{MemoryUsageCounter, MemoryUsageGuard};
pub use net::accept_notifier::AcceptNotifier;
pub use net::backend::IoBackend;
pub use net::batch_sender::{BatchedSocketSender, MAX_BATCH_SENDS, SendOutcome};
pub use net::listen::{BoundListeners, ListenError, bind_listeners, inherited_listeners, open_listeners};
pub use net::peer::{is_unix_socket, peer_address};
pub use net::probe::{IoUringProbeError, probe_io_uring};
pub use net::proxy_protocol::{ParsedProxyHeader, parse_proxy_header};
pub use net::sendfile::SendfileBuffer;
pub use spawn::{ShardSpawnOptions, spawn_shard};
pub use tls::cipher::{TlsMode, TlsRecordLayer};
pub use websocket::decoder::{DecoderControlFlow, WebSocketDecoder, WebSocketMessage, WebSocketViolation};
pub use websocket::extension::negotiate_deflate;
pub use websocket::handshake::{
    OpaqueUpgradeAuthorization, ParsedRequestHead, UpgradeRequest, parse_request_head, select_subprotocol,
};
