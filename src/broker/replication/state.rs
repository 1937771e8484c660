//! State shared by the threads and tasks of a replicated broker.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::Upstream;
use streamcast_config::{ReplicationConfig, ReplicationMode};
use streamcast_lake::ReplicationBarrier;
use streamcast_replication::{Fitness, NodeIdentity, read_last_claim};
use streamcast_session::SessionInboxMessage;
use streamcast_shards::{ShardCommand, ShardInboxSender};
use streamcast_streams::ReplicationProgress;
use streamcast_sys::{ChangeSignal, NodeRole, NodeStatus, ProcessState, Watched};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use uuid::Uuid;

use super::checkpointer::CheckpointNeed;
use super::error::NodeError;
use super::fitness;
use super::identity::{self, AdvertisedUrls};
use super::node::NodeEvent;
use super::probes::BucketAccess;
use crate::broker::node_admin::ReplicationStatus;

/// Interval at which waiting threads and tasks check the state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of heartbeat intervals without a record after which a follower expects an election.
const SILENT_HEARTBEATS: u32 = 2;

/// Maximum time for which the status of a rejoining node waits for etcd.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Progress of a node's replication.
pub(crate) struct ReplicationState {
    pub(super) config: ReplicationConfig,
    pub(super) process: Arc<ProcessState>,
    /// Only the methods of this type change it.
    node: Arc<Watched<NodeStatus>>,
    /// Signals a change of the role or of the leader, a record that was applied, work for the leader's threads, and the
    /// end of replication.
    pub(super) news: ChangeSignal,
    /// Whether this node can serve as a follower. Otherwise it waits at startup, and stops when it is deposed.
    pub(crate) may_follow: bool,
    heartbeat_interval: Duration,
    /// The inboxes of the shards, once they exist.
    pub(super) inboxes: OnceLock<Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>>,
    /// Makes the leader task send the queue, and report a change of fitness, at once.
    pub(super) send_now: Notify,
    /// Asks the leader task for a barrier, once this node has claimed the log.
    pub(super) barriers: OnceLock<mpsc::Sender<oneshot::Sender<()>>>,
    /// Start of the last successful barrier of a reader. Locked during one, so that waiting readers share the next.
    confirmed_at: tokio::sync::Mutex<Option<Instant>>,
    progress: Mutex<Progress>,
}

/// Counts of gaps: runs of transactions that never reach the log. Only a checkpoint with rows repairs one.
#[derive(Debug, Default)]
pub(super) struct GapCounts {
    pub opened: u64,
    /// Gaps that a `Gap` record marks in the log.
    pub logged: u64,
    pub repaired: u64,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Committed transactions that wait to be sent, in async mode.
    pub queue: Vec<Vec<u8>>,
    pub queued_bytes: u64,
    /// Sequence number of the last transaction that may be committed without being in the log.
    pub accepted_sequence: u64,
    /// Sequence number of the last transaction in the log.
    pub logged_sequence: u64,
    /// Sequence number of the transaction that is being appended before its local commit.
    pub uncommitted_sequence: Option<u64>,
    pub gaps: GapCounts,
    /// Commit times of the oldest transaction in the queue, in the append under way, and in an unrepaired gap.
    pub queued_since: Option<Instant>,
    pub sending_since: Option<Instant>,
    pub gap_since: Option<Instant>,
    pub checkpoint_need: CheckpointNeed,
    pub trimmed: TrimmedRows,
    /// Error of the last attempt to repair a gap.
    pub repair_error: Option<String>,
    /// Reason why this node no longer leads or follows, until the broker takes it.
    pub failure: Option<NodeError>,
    pub has_ended: bool,
    /// Whether the monitor finds that the disk hangs.
    pub is_hung: bool,
    /// The verdict of the probes of the bucket.
    pub bucket: BucketAccess,
    /// Whether the leader's last heartbeat said that it cannot store a checkpoint.
    pub is_leader_cut_off: bool,
    /// The change of role that is due, until the broker takes it.
    pub event: Option<NodeEvent>,
    pub has_claimed: bool,
    /// The node to which a hand-over releases the log.
    pub successor: Option<String>,
    /// The node that a follower takes for the leader.
    pub leader: Option<RemoteLeader>,
    /// Time at which a follower last read a record.
    pub last_record_at: Option<Instant>,
    /// Number of records with transactions that a follower has read.
    pub transaction_records: u64,
    /// Latest time for which a follower has read all of the log.
    pub current_at: Option<Instant>,
    /// Whether applied records may call for other replicas.
    pub has_stream_changes: bool,
    /// Journal ids of the streams whose retention floor has moved, until the announcer takes them.
    pub expired_streams: HashSet<u32>,
}

#[derive(Debug)]
pub(super) struct RemoteLeader {
    /// Number of probes that have failed since the last successful one.
    pub failed_probes: u32,
    /// Whether the probes have found that this node should take the place of the leader, despite its heartbeats.
    pub is_replaceable: bool,
    node: NodeIdentity,
    /// Dropped to close the connections that are forwarded to this leader.
    term: watch::Sender<()>,
}

/// The rows that can no longer be read from the log or from a checkpoint.
#[derive(Debug, Default)]
pub(super) struct TrimmedRows {
    /// Offset below which that holds, by journal id.
    pub end_offsets: HashMap<u32, i64>,
    /// UUIDs of the deleted streams for which it holds.
    pub deleted: HashSet<String>,
}

impl Progress {
    pub(super) fn has_gap(&self) -> bool {
        self.gaps.repaired < self.gaps.opened
    }

    /// Whether another machine could recover all transactions up to `sequence`.
    pub(super) fn has_replicated(&self, sequence: u64) -> bool {
        !self.has_gap() && self.logged_sequence >= sequence
    }

    /// Records that committed transactions will not reach the log, and discards the queue.
    pub(super) fn open_gap(&mut self) {
        let oldest = self.queued_since.take().unwrap_or_else(Instant::now);
        self.gap_since.get_or_insert(oldest);
        self.gaps.opened += 1;
        (self.queue, self.queued_bytes) = (Vec::new(), 0);
    }
}

impl std::fmt::Debug for ReplicationState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicationState").field("url", &self.config.url).finish_non_exhaustive()
    }
}

impl ReplicationState {
    pub(super) fn new(
        config: ReplicationConfig,
        process: Arc<ProcessState>,
        may_follow: bool,
        heartbeat_interval: Duration,
    ) -> Self {
        Self {
            config,
            node: Arc::clone(&process.node),
            news: ChangeSignal::default(),
            process,
            may_follow,
            heartbeat_interval,
            inboxes: OnceLock::new(),
            send_now: Notify::new(),
            barriers: OnceLock::new(),
            confirmed_at: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// The role of this node, and whether it can play it.
    pub(super) fn node(&self) -> NodeStatus {
        self.node.get()
    }

    /// Changes the role. A node that has left its group does not become the leader.
    pub(super) fn set_role(&self, role: NodeRole) {
        let progress = self.lock();
        let is_deposed = role == NodeRole::Leader && progress.has_ended;
        self.node.update(|status| status.role = if is_deposed { NodeRole::Deposed } else { role });
        self.news.notify();
    }

    /// The node's ability to commit. An asynchronous leader counts as healthy, because no node follows it.
    pub(super) fn fitness(&self) -> Fitness {
        if self.is_async() {
            return Fitness::Healthy;
        }
        let progress = self.lock();
        match fitness::of_process(&self.process, progress.is_hung) {
            _ if progress.has_ended => Fitness::Broken,
            fitness if progress.bucket == BucketAccess::Fails => fitness.min(Fitness::CutOff),
            fitness => fitness,
        }
    }

    /// The fitness with which a follower competes for the log. It replaces a leader that cannot store a checkpoint only
    /// after it has found that it can.
    pub(super) fn fitness_to_claim(&self) -> Fitness {
        let (fitness, progress) = (self.fitness(), self.lock());
        let is_unproven = progress.is_leader_cut_off && progress.bucket != BucketAccess::Works;
        if is_unproven { fitness.min(Fitness::CutOff) } else { fitness }
    }

    /// Returns whether this node still led its group at some time after the call, so that it has every row that was
    /// acknowledged before. Does not wait for the journal writer.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        if self.is_async() {
            return true;
        }
        tokio::select! {
            biased;
            () = self.node.wait_for(|status| status.is_log_unavailable) => false,
            is_leader = self.shared_barrier() => is_leader,
        }
    }

    async fn shared_barrier(&self) -> bool {
        let requested_at = Some(Instant::now());
        let mut confirmed_at = self.confirmed_at.lock().await;
        if *confirmed_at > requested_at {
            return true;
        }
        let Some(barriers) = self.barriers.get() else { return false };
        let started_at = Instant::now();
        let (reply, confirmed) = oneshot::channel();
        let is_leader = barriers.send(reply).await.is_ok() && confirmed.await.is_ok();
        *confirmed_at = is_leader.then_some(started_at);
        is_leader
    }

    /// Makes the node's threads and tasks stop.
    pub(super) fn end(&self) {
        self.lock().has_ended = true;
        self.news.notify();
    }

    /// Runs `work` on the calling thread. Returns `None` if the node stops first.
    pub(super) fn block_on_until_ended<T>(&self, runtime: &Handle, work: impl Future<Output = T>) -> Option<T> {
        let ended = self.news.wait_for(|| self.lock().has_ended.then_some(()));
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = ended => None,
                result = work => Some(result),
            }
        })
    }

    /// Blocks until `condition` holds or `limit` has passed. Returns `false` if the node stops first. A change that
    /// fulfils the condition must be signalled through `news`.
    pub(super) fn wait_until(
        &self,
        runtime: &Handle,
        limit: Option<Duration>,
        condition: impl Fn(&Progress) -> bool,
    ) -> bool {
        let wait = async {
            let fulfilled = self.news.wait_for(|| condition(&self.lock()).then_some(()));
            let _ = tokio::time::timeout(limit.unwrap_or(Duration::MAX), fulfilled).await;
        };
        self.block_on_until_ended(runtime, wait).is_some()
    }

    /// Records the node that leads, and closes the connections that were forwarded before.
    pub(super) fn set_leader(&self, node: Option<&NodeIdentity>) {
        self.lock().leader = node.map(|node| RemoteLeader {
            failed_probes: 0,
            is_replaceable: false,
            node: node.clone(),
            term: watch::Sender::new(()),
        });
        self.news.notify();
    }

    /// The leader to which a follower forwards requests, and whether its heartbeats are overdue.
    pub(super) fn upstream(&self) -> Option<(Upstream, bool)> {
        let progress = self.lock();
        let leader = progress.leader.as_ref()?;
        let AdvertisedUrls { url, control_url } = AdvertisedUrls::of_node(&leader.node);
        let is_silent =
            progress.last_record_at.is_some_and(|at| at.elapsed() > self.heartbeat_interval * SILENT_HEARTBEATS);
        Some((Upstream { urls: vec![url], control_url, term: leader.term.subscribe(), trust: None }, is_silent))
    }

    /// Asks the broker to release the log to `successor`, unless that is this node. Returns the status before, or `None`
    /// if this node does not lead.
    pub(crate) fn request_handover(&self, successor: Option<String>) -> Option<ReplicationStatus> {
        let status = (self.node().role == NodeRole::Leader).then_some(self.status())?;
        if successor.as_ref() != Some(&status.node) {
            tracing::info!(to = successor, "handing over the leadership");
            let mut progress = self.lock();
            (progress.event, progress.successor) = (Some(NodeEvent::Restart), successor);
        }
        Some(status)
    }

    /// Sets whether the node can serve. When it no longer can, its clients are sent to other nodes.
    pub(super) fn set_unavailable(&self, is_unavailable: bool) {
        if self.node.update(|status| status.is_log_unavailable = is_unavailable) && is_unavailable {
            self.news.notify();
            for inbox in self.inboxes.get().into_iter().flatten() {
                inbox.send(ShardCommand::App(SessionInboxMessage::LogUnavailable), 0);
            }
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_async(&self) -> bool {
        self.config.mode == ReplicationMode::Async
    }

    /// Queues a committed transaction. If the queue is full, a gap replaces its contents.
    pub(super) fn enqueue(&self, body: Vec<u8>) {
        let (mut progress, limit) = (self.lock(), self.config.max_queue_bytes);
        if !progress.queue.is_empty() && progress.queued_bytes + body.len() as u64 > limit {
            progress.open_gap();
            self.news.notify();
        }
        progress.queued_since.get_or_insert_with(Instant::now);
        progress.queued_bytes += body.len() as u64;
        progress.queue.push(body);
        if progress.queued_bytes > limit / 4 {
            self.send_now.notify_one();
        }
    }

    /// Ends this node's part in the group because of `error`. The broker then stops or restarts.
    pub(super) fn fail(&self, error: NodeError) {
        let mut progress = self.lock();
        if !std::mem::replace(&mut progress.has_ended, true) {
            progress.failure = Some(error);
        }
        if self.node().role == NodeRole::Leader {
            self.node.update(|status| status.role = NodeRole::Deposed);
        }
        self.set_unavailable(true);
        self.news.notify();
        self.send_now.notify_one();
    }

    pub(crate) fn status(&self) -> ReplicationStatus {
        let counters = &self.process.metrics.replication;
        let (node, is_leader) = (identity::own_name(&self.config), self.node().role == NodeRole::Leader);
        let remote = self.lock().leader.as_ref().map(|leader| identity::name_of(&leader.node).to_owned());
        ReplicationStatus {
            role: if is_leader { "leader" } else { "follower" }.to_owned(),
            leader: is_leader.then(|| node.clone()).or(remote),
            node,
            mode: mode_name(&self.config).to_owned(),
            url: self.config.url.clone(),
            epoch: counters.epoch.load(Relaxed),
            position: counters.position.load(Relaxed),
            lag_s: counters.lag_us.load(Relaxed) as f64 / 1e6,
        }
    }
}

fn mode_name(config: &ReplicationConfig) -> &'static str {
    match config.mode {
        ReplicationMode::Async => "async",
        ReplicationMode::Bucket => "bucket",
        ReplicationMode::Etcd(_) => "etcd",
    }
}

/// The status of a node that has no running broker. In etcd mode, it names the leader even if the bucket is unreachable.
pub(crate) async fn rejoining_status(config: &ReplicationConfig, group: Option<Uuid>) -> ReplicationStatus {
    let read = async { read_last_claim(&identity::etcd_access(config)?, group?).await.ok()? };
    let claim = tokio::time::timeout(STATUS_TIMEOUT, read).await.ok().flatten();
    let node = identity::own_name(config);
    let leader = claim.as_ref().map(|(_, leader)| identity::name_of(leader)).filter(|leader| *leader != node);
    ReplicationStatus {
        role: "rejoining".to_owned(),
        leader: leader.map(str::to_owned),
        node,
        mode: mode_name(config).to_owned(),
        url: config.url.clone(),
        epoch: claim.map_or(0, |(epoch, _)| epoch),
        position: 0,
        lag_s: 0.0,
    }
}

impl ReplicationProgress for ReplicationState {
    fn is_async(&self) -> bool {
        Self::is_async(self)
    }

    fn trimmed_through(&self, stream: u32) -> Option<i64> {
        self.lock().trimmed.end_offsets.get(&stream).map(|end| end - 1)
    }

    fn has_trimmed_stream(&self, stream_id: &str) -> bool {
        self.lock().trimmed.deleted.contains(stream_id)
    }
}

impl ReplicationBarrier for ReplicationState {
    fn wait(&self) -> BoxFuture<'_, bool> {
        let sequence = self.lock().accepted_sequence;
        let outcome = move || {
            let progress = self.lock();
            (progress.has_ended || progress.has_replicated(sequence)).then_some(!progress.has_ended)
        };
        async move {
            loop {
                if let Some(is_replicated) = outcome() {
                    return is_replicated;
                }
                self.send_now.notify_one();
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        .boxed()
    }

    fn on_rows_expired(&self, stream: u32) {
        self.lock().expired_streams.insert(stream);
        self.news.notify();
    }
}
