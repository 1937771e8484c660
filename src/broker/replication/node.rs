//! [`ReplicationNode`]: the threads and state of a group's leader, from its claim to its release.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use streamcast_journal::{Journal, JournalAccess as _, JournalHalt, ReplicationMonitor};
use streamcast_lake::{GroupMembership, TableMaintenanceService};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{Group, Leader, LogPosition};
use streamcast_sys::{BackgroundNiceLevel, ThreadCpuAssignment};
use tokio::runtime::Runtime;

use super::checkpointer::Checkpointer;
use super::commit_log::{AsyncCommitLog, SyncCommitLog};
use super::error::NodeError;
use super::leader::{LeaderRequest, LeaderTask, MAX_REQUESTS, RequestSender, monitor};
use super::state::{POLL_INTERVAL, ReplicationState};
use crate::broker::error::BrokerError;
use crate::broker::server::enter_background;
use crate::broker::stream::manager::StreamManager;

/// Time that a commit or the release may wait for the log during a shutdown.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(3);

/// Time without an answer from the log after which a start fails.
const STARTUP_SILENCE_LIMIT: Duration = Duration::from_secs(30);

/// The leader of a replication group. Dropping it ends the heartbeats without releasing the log.
pub(crate) struct ReplicationNode {
    root: PathBuf,
    group: Group,
    membership: GroupMembership,
    state: Arc<ReplicationState>,
    requests: RequestSender,
    journal: ReplicationMonitor,
    streams: Arc<OnceLock<Weak<StreamManager>>>,
    checkpointer: Option<JoinHandle<()>>,
    /// Dropped after the checkpointer has been joined.
    runtime: Runtime,
}

impl ReplicationNode {
    /// Starts the heartbeats, and makes `journal` pass its transactions to the log.
    pub(super) fn start(
        runtime: Runtime,
        (group, leader): (Group, Leader),
        membership: GroupMembership,
        state: Arc<ReplicationState>,
        journal: &mut Journal,
        plan: &ThreadCpuAssignment,
    ) -> Result<Self, BrokerError> {
        let (root, counters) = (journal.root().to_owned(), &state.telemetry.replication);
        counters.is_leader.store(true, Relaxed);
        counters.epoch.store(leader.epoch(), Relaxed);
        state.lock().logged_sequence = journal.replication()?.map_or(0, |it| it.sequence);
        let (requests, receiver) = tokio::sync::mpsc::channel(MAX_REQUESTS);
        match state.is_async() {
            true => journal.set_commit_log(Box::new(AsyncCommitLog { state: Arc::clone(&state), held: None })),
            false => journal.set_commit_log(Box::new(SyncCommitLog(requests.clone()))),
        }
        let task = LeaderTask { leader, state: Arc::clone(&state) };
        let panic_guard = state.telemetry.panic_monitor.guard("the replication leader");
        runtime.spawn(async move {
            let _vital = panic_guard;
            task.run(receiver).await;
        });
        runtime.spawn(monitor(group.clone(), Arc::clone(&state)));

        let streams = Arc::new(OnceLock::new());
        let checkpointer = Checkpointer {
            root: root.clone(),
            group: group.clone(),
            state: Arc::clone(&state),
            requests: requests.clone(),
            runtime: runtime.handle().clone(),
            streams: Arc::clone(&streams),
        };
        let (plan, panic_guard) = (plan.clone(), state.telemetry.panic_monitor.guard("the log checkpointer"));
        let run = move || {
            let _vital = panic_guard;
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            checkpointer.run();
        };
        let thread = std::thread::Builder::new().name("log-checkpoint".to_owned()).spawn(run);
        let (checkpointer, journal) = (Some(thread.map_err(BrokerError::ThreadSpawn)?), journal.replication_monitor());
        Ok(Self { root, group, membership, state, requests, journal, streams, checkpointer, runtime })
    }

    pub(crate) fn state(&self) -> Arc<ReplicationState> {
        Arc::clone(&self.state)
    }

    /// Takes over the metadata and tables of all streams. Call this before any of them is opened.
    pub(crate) fn take_over_streams(
        &self,
        lake: &TableMaintenanceService,
        journal: &Journal,
    ) -> Result<(), BrokerError> {
        Ok(lake.take_over_group(&self.membership, journal)?)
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

    /// Enables regular checkpoints, which wait for the streams' tables.
    pub(crate) fn enable_checkpoints(&self, streams: &Arc<StreamManager>) {
        // Ignore the "already set" error: a broker has one stream manager.
        let _already_set = self.streams.set(Arc::downgrade(streams));
    }

    /// Takes the reason why this node can no longer commit, if there is one. The broker must then stop.
    pub(crate) fn take_failure(&self) -> Option<NodeError> {
        match self.journal.halted() {
            Some(JournalHalt::CommitFailed(reason)) => self.state.fail(NodeError::Failed(reason)),
            Some(_) => self.state.fail(NodeError::Failed("the journal lost its log".to_owned())),
            None => {}
        }
        self.state.lock().failure.take()
    }

    /// Keeps an unreachable log from blocking the shutdown.
    pub(crate) fn begin_shutdown(&self) {
        self.journal.limit_waits(SHUTDOWN_WAIT);
    }

    /// Sends the last transactions and releases the log, so that the next leader neither waits nor skips offsets. The
    /// journal writer must have stopped.
    pub(crate) fn release(mut self) {
        let (reply, released) = mpsc::sync_channel(1);
        let is_requested = self.requests.try_send(LeaderRequest::Release(reply)).is_ok();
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
        self.state.lock().has_ended = true;
        if let Some(thread) = self.checkpointer.take() {
            thread.thread().unpark();
            // A panic of the thread was reported by its guard.
            let _ = thread.join();
        }
    }
}
