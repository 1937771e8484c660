//! The state that all threads of a broker share.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, PoisonError, RwLock};

use crate::commit_health::{CommitFault, CommitHealth};
use crate::disk::DiskState;
use crate::memory_budget::SharedMemoryBudget;
use crate::node_status::NodeStatus;
use crate::panic_monitor::PanicMonitor;
use crate::stream_state::SharedStreamState;
use crate::telemetry::BrokerTelemetry;
use crate::upstream_links::UpstreamLinks;
use crate::watched::Watched;

/// The role, resources and health of one broker, and its metrics.
pub struct ProcessState {
    /// The node's role.
    pub node: Arc<Watched<NodeStatus>>,
    /// Load of the journal writer and the replay readers.
    pub load: JournalLoad,
    /// Progress of the journal writer.
    pub commits: CommitHealth,
    /// Whether this node follows a group in which no leader has served for a long time.
    pub is_leaderless: AtomicBool,
    /// Free space of the data root's file system.
    pub disk: DiskState,
    /// The memory budget and its use.
    pub memory: Arc<SharedMemoryBudget>,
    /// Upstream connections of a relay.
    pub upstreams: UpstreamLinks,
    /// Effective connection limit, after applying the file descriptor limit.
    pub max_connections: AtomicU64,
    /// Whether the last reload of policy and certificates failed or is still running.
    pub is_reload_unfinished: AtomicBool,
    /// Records panics of essential threads and tasks.
    pub panic_monitor: PanicMonitor,
    /// Values that are only reported.
    pub metrics: BrokerTelemetry,
    /// The served streams, in registration order.
    streams: RwLock<Vec<Arc<SharedStreamState>>>,
}

/// The load of the journal, by which publishers, replays and administrative operations are throttled.
#[derive(Default)]
pub struct JournalLoad {
    /// Transactions committed.
    pub commits_total: AtomicU64,
    /// Bytes of rows currently queued for commit, across all streams.
    pub queued_bytes: AtomicI64,
    /// Unsealed bytes in excess of the limit while a seal is in progress. Publishers are throttled while this is
    /// positive.
    pub seal_backlog_bytes: AtomicI64,
    /// Requests waiting for a replay reader. The readers also use this to bound their queue.
    pub replay_waiting_requests: Arc<AtomicUsize>,
}

impl ProcessState {
    /// Creates the state of a broker with `shards` shards and no streams.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            node: Arc::default(),
            load: JournalLoad::default(),
            commits: CommitHealth::default(),
            is_leaderless: AtomicBool::new(false),
            disk: DiskState::default(),
            memory: Arc::default(),
            upstreams: UpstreamLinks::default(),
            max_connections: AtomicU64::new(0),
            is_reload_unfinished: AtomicBool::new(false),
            panic_monitor: PanicMonitor::default(),
            metrics: BrokerTelemetry::new(shards),
            streams: RwLock::default(),
        }
    }

    /// The reason why this node commits no rows, as `/readyz` names it. The node's own disk comes first, because a node
    /// with a bad disk also stops using the replication log.
    #[must_use]
    pub fn unready_reason(&self) -> Option<&'static str> {
        match self.commits.fault() {
            Some(CommitFault::Stalled) => Some("commit_stalled"),
            _ if self.is_disk_full() => Some("disk_full"),
            Some(CommitFault::Failing) => Some("commit_failing"),
            Some(CommitFault::WaitingForLog) => Some("log_unavailable"),
            None if self.node.get().is_log_unavailable => Some("log_unavailable"),
            None if self.is_leaderless.load(Relaxed) && self.node.get().is_follower() => Some("leader_unavailable"),
            None => None,
        }
    }

    /// Whether the rows of every durable stream are refused for lack of space.
    fn is_disk_full(&self) -> bool {
        let accepts_rows =
            |stream: &Arc<SharedStreamState>| stream.durable && !stream.status.get().is_refused_for_space;
        self.disk.headroom_bytes.load(Relaxed) == 0
            || (self.disk.is_refusing.load(Relaxed) && !self.streams().iter().any(accepts_rows))
    }

    /// Registers a stream that is now served.
    pub fn add_stream(&self, stream: Arc<SharedStreamState>) {
        self.streams.write().unwrap_or_else(PoisonError::into_inner).push(stream);
    }

    /// Unregisters a stream that is no longer served.
    pub fn remove_stream(&self, stream: &Arc<SharedStreamState>) {
        self.streams.write().unwrap_or_else(PoisonError::into_inner).retain(|listed| !Arc::ptr_eq(listed, stream));
    }

    /// Returns the served streams, in registration order.
    #[must_use]
    pub fn streams(&self) -> Vec<Arc<SharedStreamState>> {
        self.streams.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
