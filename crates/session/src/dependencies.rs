//! The handles and settings that a shard's sessions get from the broker.

use std::sync::Arc;

use streamcast_auth::Authenticator;
use streamcast_journal::{JobSender, ReaderPoolHandle};
use streamcast_seek::SeekHandle;
use streamcast_shards::{ShardCommand, ShardInboxSender};
use streamcast_sys::{NodeStatus, ProcessState, Watched};

use crate::message::SessionInboxMessage;
use crate::relay::{RelayInterestSender, UpstreamDirectory};
use crate::stream_table::SharedServedStreams;

/// Returns whether another replication group serves the stream with this name.
pub type ForeignStreamCheck = Box<dyn Fn(&str) -> bool + Send>;

/// Handles and settings that a shard's sessions need from the rest of the broker.
pub struct SessionDependencies {
    /// Index of this shard.
    pub shard: usize,
    /// The streams that the broker serves, shared by all threads.
    pub streams: Arc<SharedServedStreams>,
    /// The role of this node.
    pub node: Arc<Watched<NodeStatus>>,
    /// Job queue of the journal writer.
    pub jobs: JobSender,
    /// Whether the writer runs on this shard's core.
    pub shares_core: bool,
    /// Handle to the pool of threads that read stored rows for replays.
    pub readers: ReaderPoolHandle,
    /// Handle to the thread that resolves times and snapshots.
    pub seek: SeekHandle,
    /// Inboxes of all shards, including this one, by shard index.
    pub inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    /// Authenticates and authorizes upgrade requests.
    pub authenticator: Authenticator,
    /// Whether the HTTP server routes all upgrade requests, because the broker is served below a path prefix.
    pub hands_off_upgrades: bool,
    /// Selects the upgrade requests that the HTTP server forwards to another group; `None` if there is no other.
    pub is_foreign_stream: Option<ForeignStreamCheck>,
    /// Set on a relay, whose shards serve only the subscribers of streams that it already receives.
    pub relay: Option<RelayInterestSender>,
    /// Set on a relay, for the streams that multiplexed connections request.
    pub upstream: Option<Arc<dyn UpstreamDirectory>>,
    /// Whether to accept permessage-deflate offers from subscribers.
    pub compression: bool,
    /// Memory limit for the filters of all subscribers on the shard, in bytes.
    pub max_shard_filter_bytes: u64,
    /// Broker-wide state and metrics.
    pub process: Arc<ProcessState>,
}
