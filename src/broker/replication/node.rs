//! [`ReplicationNode`]: the threads and state of a group's member. It follows until it wins a claim, then leads.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamcast_auth::{Authenticator, SignerSource};
use streamcast_config::ReplicationMode;
use streamcast_journal::{CommitLog, Journal, JournalAccess, JournalHalt, ReplicationMonitor};
use streamcast_lake::{GroupMembership, TableMaintenanceService};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{Follower, Group, Leader, LogPosition};
use streamcast_streams::StreamManager;
use streamcast_sys::{
    BackgroundNiceLevel, DiskSpace, NodeRole, ThreadCpuAssignment, failpoint, release_disk_reserve,
    try_pin_current_thread,
};
use tokio::runtime::Runtime;

use super::announcer::TableAnnouncer;
use super::checkpointer::Checkpointer;
use super::commit_log::{AsyncCommitLog, SyncCommitLog};
use super::error::NodeError;
use super::follower::{LogApplier, ReplicaMaintainer};
use super::leader::{LeaderRequest, LeaderTask, MAX_REQUESTS, RequestSender};
use super::monitor::monitor;
use super::state::{POLL_INTERVAL, ReplicationState};
use crate::broker::error::BrokerError;
use crate::broker::server::enter_background;

/// Time that a commit or the release may wait for the log during a shutdown.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(3);

/// Time without an answer from the log after which a start fails.
const STARTUP_SILENCE_LIMIT: Duration = Duration::from_secs(30);

/// Minimum pause between a storage failure and the restart, in which the writer finds out whether the failure lasts.
const STORAGE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Free space that a restart needs on a full disk.
const RESTART_BYTES: u64 = 2 << 20;

/// A change of role that the broker must carry out.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// This follower has won a claim, and must take over.
    Elected(Box<Leader>),
    /// The broker must stop, and start again to follow the group.
    Restart,
    /// The broker must stop.
    Failed(NodeError),
}

/// A member of a replication group. Dropping it ends the heartbeats without releasing the log.
pub(crate) struct ReplicationNode {
    root: PathBuf,
    group: Group,
    membership: GroupMembership,
    state: Arc<ReplicationState>,
    plan: ThreadCpuAssignment,
    /// Set from the start as a follower until the broker runs.
    follower: Option<Follower>,
    /// Set once this node has claimed the log.
    requests: Option<RequestSender>,
    journal: ReplicationMonitor,
    streams: Arc<OnceLock<Weak<StreamManager>>>,
    threads: Vec<JoinHandle<()>>,
    /// The failure after which this node rejoins its group, and its time.
    rejoining: Option<(NodeError, Instant)>,
    /// Dropped after the threads have been joined.
    runtime: Runtime,
}

impl ReplicationNode {
    /// Creates a node that must next [lead](Self::lead) or [follow](Self::follow).
    pub(super) fn new(
        (runtime, group): (Runtime, Group),
        membership: GroupMembership,
        state: Arc<ReplicationState>,
        journal: &Journal,
        plan: &ThreadCpuAssignment,
    ) -> Self {
        runtime.spawn(monitor(group.clone(), Arc::clone(&state), journal.root().to_owned()));
        Self {
            root: journal.root().to_owned(),
            group,
            membership,
            state,
            plan: plan.clone(),
            follower: None,
            requests: None,
            journal: journal.replication_monitor(),
            streams: Arc::default(),
            threads: Vec::new(),
            rejoining: None,
            runtime,
        }
    }

    /// Makes this node a follower, which applies the log from [`Self::attach`] on.
    pub(super) fn follow(&mut self, follower: Follower) {
        let counters = &self.state.process.metrics.replication;
        self.state.set_role(NodeRole::Follower);
        counters.epoch.store(follower.epoch(), Relaxed);
        counters.position.store(follower.position().slot, Relaxed);
        self.state.set_leader(follower.leader());
        self.follower = Some(follower);
    }

    /// Records the claim and starts the heartbeats. Returns the log to which `journal` must pass its transactions.
    ///
    /// # Errors
    /// Fails if the data root cannot be written or a thread cannot be started.
    pub(crate) fn lead(
        &mut self,
        leader: Leader,
        journal: &dyn JournalAccess,
    ) -> Result<Box<dyn CommitLog>, BrokerError> {
        failpoint("replication: log claimed");
        self.membership.epoch = leader.epoch();
        self.membership.write(&self.root)?;
        tracing::info!(url = self.membership.url, epoch = leader.epoch(), "leading the replication group");
        let (state, sequence) = (Arc::clone(&self.state), journal.replication()?.map_or(0, |it| it.sequence));
        let counters = &state.process.metrics.replication;
        counters.epoch.store(leader.epoch(), Relaxed);
        state.set_role(if self.is_follower() { NodeRole::TakingOver } else { NodeRole::Leader });
        let mut progress = state.lock();
        (progress.logged_sequence, progress.has_claimed, progress.current_at) = (sequence, true, None);
        drop(progress);
        let (requests, receiver) = tokio::sync::mpsc::channel(MAX_REQUESTS);
        self.requests = Some(requests.clone());
        let next_key_id = leader.next_key_id();
        let (barrier_sender, barriers) = tokio::sync::mpsc::channel(1);
        state.barriers.get_or_init(|| barrier_sender);
        let task = LeaderTask { leader, state: Arc::clone(&state), barriers };
        let panic_guard = state.process.panic_monitor.guard("the replication leader");
        self.runtime.spawn(async move {
            let _vital = panic_guard;
            task.run(receiver).await;
        });
        let checkpointer = Checkpointer {
            root: self.root.clone(),
            group: self.group.clone(),
            state: Arc::clone(&state),
            requests: requests.clone(),
            runtime: self.runtime.handle().clone(),
            streams: Arc::clone(&self.streams),
            next_key_id,
        };
        let plan = self.plan.clone();
        self.spawn("log-checkpoint", "the log checkpointer", move || {
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            checkpointer.run();
        })?;
        Ok(match state.is_async() {
            true => Box::new(AsyncCommitLog { state, held: None }),
            false => Box::new(SyncCommitLog { state, requests }),
        })
    }

    fn spawn(
        &mut self,
        thread_name: &str,
        component: &'static str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), BrokerError> {
        let panic_guard = self.state.process.panic_monitor.guard(component);
        let thread = std::thread::Builder::new().name(thread_name.to_owned()).spawn(move || {
            let _vital = panic_guard;
            run();
        });
        self.threads.push(thread.map_err(BrokerError::ThreadSpawn)?);
        Ok(())
    }

    /// Whether this node follows, or has not finished taking over.
    pub(crate) fn is_follower(&self) -> bool {
        self.state.node().is_follower()
    }

    pub(crate) fn state(&self) -> Arc<ReplicationState> {
        Arc::clone(&self.state)
    }

    /// In etcd mode, lists the signing key of `authenticator` there too, and makes it trust the keys of the other nodes.
    pub(crate) fn follow_signers(&self, authenticator: &Authenticator) {
        if !matches!(self.state.config.mode, ReplicationMode::Etcd(_)) {
            return;
        }
        let (group, authenticator) = (self.group.clone(), authenticator.clone());
        self.runtime.spawn(async move {
            let Some(secret) = authenticator.group_secret() else { return };
            let list = || async {
                let listed = group.refresh_signers(secret.public_key()).await;
                listed.inspect_err(|error| tracing::debug!(error = %error.coded(), "cannot list etcd's signers")).ok()
            };
            secret.follow_signers(SignerSource::Etcd, list).await;
        });
    }

    /// Skips offsets if an asynchronous leader was lost, and waits until an empty machine could continue from here.
    ///
    /// # Errors
    /// Fails if the log or a checkpoint cannot be written.
    pub(crate) fn finish_recovery(
        &mut self,
        lake: &TableMaintenanceService,
        journal: &mut Journal,
    ) -> Result<(), BrokerError> {
        if self.membership.must_skip_offsets {
            tracing::warn!("the last leader may have lost its newest rows; each stream skips 2^40 offsets");
            lake.skip_unreplicated_offsets(journal)?;
        }
        self.wait_until_replicated()?;
        let mut membership = GroupMembership { must_skip_offsets: false, ..self.membership.clone() };
        if membership.is_ahead_of_log && !self.state.is_async() {
            let checkpoint = self.runtime.block_on(self.group.checkpoint())?;
            membership.position = checkpoint.map(|it| (it.position().slot, it.position().digest));
            membership.is_ahead_of_log = false;
        }
        if membership != self.membership {
            membership.write(&self.root)?;
            self.membership = membership;
        }
        Ok(())
    }

    fn wait_until_replicated(&self) -> Result<(), NodeError> {
        loop {
            let mut progress = self.state.lock();
            if let Some(error) = progress.failure.take().or(progress.repair_error.take().map(NodeError::Failed)) {
                return Err(error);
            }
            if progress.has_replicated(progress.accepted_sequence) {
                return Ok(());
            }
            drop(progress);
            if self.group.since_last_answer() > STARTUP_SILENCE_LIMIT {
                return Err(NodeError::Failed("the log does not respond".to_owned()));
            }
            self.state.send_now.notify_one();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Connects the node to the running broker. A follower starts applying the log; a leader takes requests and makes
    /// regular checkpoints.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub(crate) fn attach(&mut self, streams: &Arc<StreamManager>) -> Result<(), BrokerError> {
        let state = Arc::clone(&self.state);
        state.inboxes.get_or_init(|| streams.inboxes().to_vec());
        let Some(follower) = self.follower.take() else {
            self.streams.get_or_init(|| Arc::downgrade(streams));
            state.set_role(NodeRole::Leader);
            return self.start_announcer(streams);
        };
        let (runtime, cores) = (self.runtime.handle().clone(), self.plan.background.clone());
        let applier = LogApplier { state: Arc::clone(&state), streams: Arc::clone(streams), runtime };
        self.spawn("log-apply", "the log applier", move || {
            try_pin_current_thread(&cores);
            applier.run(follower);
        })?;
        let maintainer = ReplicaMaintainer { state, streams: Arc::clone(streams), membership: self.membership.clone() };
        let plan = self.plan.clone();
        self.spawn("replicas", "the replica maintainer", move || {
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            maintainer.run();
        })
    }

    fn start_announcer(&mut self, streams: &Arc<StreamManager>) -> Result<(), BrokerError> {
        // No node follows an asynchronous log.
        if self.state.is_async() {
            return Ok(());
        }
        let announcer = TableAnnouncer::new(Arc::clone(&self.state));
        let streams = Arc::downgrade(streams);
        let runtime = self.runtime.handle().clone();
        let cores = self.plan.background.clone();
        self.spawn("log-announce", "the table announcer", move || {
            try_pin_current_thread(&cores);
            announcer.run(&streams, &runtime);
        })
    }

    /// Takes the change of role that is due, if any.
    pub(crate) fn take_event(&mut self) -> Option<NodeEvent> {
        if self.rejoining.is_none() {
            match self.journal.halted() {
                Some(JournalHalt::CommitFailed(reason)) => self.state.fail(NodeError::StorageFailed(reason)),
                Some(_) => self.state.fail(NodeError::Failed("the journal lost its log".to_owned())),
                None => {}
            }
            let mut progress = self.state.lock();
            let Some(error) = progress.failure.take() else { return progress.event.take() };
            drop(progress);
            if !self.state.may_follow || !error.allows_rejoin() {
                return Some(NodeEvent::Failed(error));
            }
            tracing::warn!(error = %error.coded(), "restarting as a follower once the disk allows it");
            self.rejoining = Some((error, Instant::now()));
        }
        let (error, failed_at) = self.rejoining.as_ref()?;
        self.can_restart(error, *failed_at).then_some(NodeEvent::Restart)
    }

    /// Whether the disk would allow a restart. Until it does, the node claims nothing and `/readyz` gives the reason.
    fn can_restart(&self, error: &NodeError, failed_at: Instant) -> bool {
        let process = &self.state.process;
        if process.commits.fault().is_some() {
            return false;
        }
        let is_full = process.disk.headroom_bytes.load(Relaxed) == 0;
        if matches!(error, NodeError::StorageFailed(_)) {
            return !is_full && failed_at.elapsed() >= STORAGE_RETRY_PAUSE;
        }
        if !is_full {
            return true;
        }
        // The restart frees space, because a follower deletes the files that it had as a leader.
        release_disk_reserve(&self.root);
        DiskSpace::measure(&self.root).is_ok_and(|space| space.free_bytes >= RESTART_BYTES)
    }

    /// Keeps an unreachable log from blocking the shutdown, and a follower from claiming it.
    pub(crate) fn begin_shutdown(&self) {
        self.journal.limit_waits(SHUTDOWN_WAIT);
        if self.requests.is_none() {
            self.state.end();
        }
    }

    /// Sends the last transactions and releases the log, so that the next leader neither waits nor skips offsets. The
    /// journal writer must have stopped.
    pub(crate) fn release(mut self) {
        let Some(requests) = self.requests.as_ref().filter(|_| !self.state.lock().has_ended) else { return };
        let (reply, released) = mpsc::sync_channel(1);
        let is_requested = requests.try_send(LeaderRequest::Release(reply)).is_ok();
        let Some(LogPosition { slot, digest }) =
            is_requested.then(|| released.recv_timeout(SHUTDOWN_WAIT).ok()).flatten()
        else {
            return tracing::warn!("stopping without releasing the replication log");
        };
        if self.state.is_async() {
            (self.membership.is_ahead_of_log, self.membership.position) = (false, Some((slot, digest)));
            if let Err(error) = self.membership.write(&self.root) {
                tracing::warn!(error = %error.coded(), "cannot record that the replication log is complete");
            }
        }
    }
}

impl Drop for ReplicationNode {
    fn drop(&mut self) {
        self.state.end();
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            // A panic of the thread was reported by its guard.
            let _ = thread.join();
        }
    }
}
