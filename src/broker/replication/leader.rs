//! The leader task, which makes all appends to the replication log, one at a time.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_journal::body_sequence;
use streamcast_replication::{CheckpointTicket, Leader, LogPosition, ReplicationError};
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::oneshot;

use super::checkpointer::CheckpointNeed;
use super::state::{POLL_INTERVAL, ReplicationState};

/// Interval at which queued transactions are sent in async mode.
const SEND_INTERVAL: Duration = Duration::from_secs(1);

/// Capacity of the request channel. The writer, the checkpointer and the shutdown each wait for their reply.
pub(super) const MAX_REQUESTS: usize = 4;

pub(super) type RequestSender = Sender<LeaderRequest>;

/// Work for the leader task. A reply channel is closed if the node no longer leads.
pub(super) enum LeaderRequest {
    /// Appends a transaction, or without one waits for a barrier.
    Append { body: Option<Vec<u8>>, reply: mpsc::SyncSender<LogPosition> },
    /// Begins a checkpoint if one is due or a gap needs repair.
    BeginCheckpoint(oneshot::Sender<Result<Option<BegunCheckpoint>, ReplicationError>>),
    /// Sends the queue and gives up the leadership, unless the log has a gap. Replies with the last position before.
    Release(mpsc::SyncSender<LogPosition>),
}

/// A checkpoint whose marker is in the log.
pub(super) struct BegunCheckpoint {
    pub ticket: CheckpointTicket,
    /// Sequence number of the last transaction before the marker.
    pub sequence: u64,
    /// Number of gaps before the marker.
    pub gaps: u64,
}

pub(super) struct LeaderTask {
    pub leader: Leader,
    pub state: Arc<ReplicationState>,
    /// Readers that wait for a barrier. Each is answered only if this node still leads.
    pub barriers: Receiver<oneshot::Sender<()>>,
}

impl LeaderTask {
    /// Serves `requests` until the leadership is released or lost.
    pub(super) async fn run(self, mut requests: Receiver<LeaderRequest>) {
        let state = Arc::clone(&self.state);
        // The failure is recorded before the requests are dropped, so that their senders find the reason.
        let mut pending = None;
        if let Err(error) = self.serve(&mut requests, &mut pending).await {
            state.fail(error.into());
        }
    }

    /// `pending` holds the append under way, or one that waits for a checkpoint.
    async fn serve(
        mut self,
        requests: &mut Receiver<LeaderRequest>,
        pending: &mut Option<(Option<Vec<u8>>, mpsc::SyncSender<LogPosition>)>,
    ) -> Result<(), ReplicationError> {
        let state = Arc::clone(&self.state);
        loop {
            if let Some((body, reply)) = pending.as_ref().filter(|(body, _)| body.is_none() || !self.is_log_full()) {
                self.send_queue().await?;
                let position = match body {
                    Some(body) => self.append(std::slice::from_ref(body), Instant::now()).await?,
                    None => self.leader.barrier().await.map(|()| self.leader.position())?,
                };
                // The writer is gone if it gave up during a shutdown.
                let _ = reply.send(position);
                *pending = None;
            }
            state.process.metrics.replication.position.store(self.leader.position().slot, Relaxed);
            let need = self.checkpoint_need();
            let previous_need = std::mem::replace(&mut state.lock().checkpoint_need, need);
            if need > previous_need {
                state.news.notify();
            }
            // Checked on every pass, so that a flood of barriers, which write nothing, cannot displace the heartbeats.
            let fitness = state.fitness();
            if self.leader.heartbeat_due_in(fitness).is_zero() {
                self.send_queue().await?;
            }
            if self.leader.heartbeat_due_in(fitness).is_zero() {
                self.leader.heartbeat(fitness).await?;
                state.process.metrics.replication.position.store(self.leader.position().slot, Relaxed);
            }
            let max_wait = if pending.is_some() { POLL_INTERVAL } else { SEND_INTERVAL };
            let due_in = max_wait.min(self.leader.heartbeat_due_in(fitness));
            let request = tokio::select! {
                request = requests.recv() => Some(request),
                Some(reply) = self.barriers.recv() => {
                    self.spawn_barrier(reply);
                    continue;
                }
                () = state.send_now.notified() => None,
                () = tokio::time::sleep(due_in) => None,
            };
            match request {
                Some(Some(LeaderRequest::Append { body, reply })) => *pending = Some((body, reply)),
                Some(Some(LeaderRequest::BeginCheckpoint(reply))) => match self.begin_checkpoint().await {
                    Err(error) if !error.is_transient() => return Err(error),
                    begun => drop(reply.send(begun)),
                },
                Some(Some(LeaderRequest::Release(reply))) => return self.release(&reply).await,
                Some(None) => return Ok(()),
                None => self.send_queue().await?,
            }
        }
    }

    /// Runs a reader's barrier beside the appends, so that reads do not delay commits.
    fn spawn_barrier(&self, mut reply: oneshot::Sender<()>) {
        let barrier = self.leader.barrier();
        let state = Arc::clone(&self.state);
        tokio::spawn(async move {
            let outcome = tokio::select! {
                outcome = barrier => outcome,
                () = reply.closed() => return,
            };
            match outcome {
                // The reader may have left meanwhile.
                Ok(()) => reply.send(()).unwrap_or_default(),
                Err(error) => state.fail(error.into()),
            }
        });
    }

    /// Whether transactions must wait for a checkpoint, because a full etcd needs an operator.
    fn is_log_full(&self) -> bool {
        self.checkpoint_need() == CheckpointNeed::Blocking
    }

    fn checkpoint_need(&self) -> CheckpointNeed {
        CheckpointNeed::of(&self.leader, &self.state.config)
    }

    async fn append(&mut self, bodies: &[Vec<u8>], since: Instant) -> Result<LogPosition, ReplicationError> {
        self.state.lock().sending_since = Some(since);
        let position = self.leader.append(bodies).await?;
        let mut progress = self.state.lock();
        progress.sending_since = None;
        if let Some(Ok(sequence)) = bodies.last().map(|body| body_sequence(body)) {
            progress.logged_sequence = sequence;
        }
        Ok(position)
    }

    /// Appends the queued transactions, after marking any gap before them.
    async fn send_queue(&mut self) -> Result<(), ReplicationError> {
        let (bodies, since, gaps, is_gap_new) = {
            let mut progress = self.state.lock();
            progress.queued_bytes = 0;
            progress.sending_since = progress.queued_since.take();
            let gaps = &progress.gaps;
            let (gaps, is_gap_new) = (gaps.opened, gaps.logged < gaps.opened);
            (std::mem::take(&mut progress.queue), progress.sending_since, gaps, is_gap_new)
        };
        if is_gap_new {
            self.leader.append_gap().await?;
            self.state.lock().gaps.logged = gaps;
        }
        if let Some(since) = since {
            self.append(&bodies, since).await?;
        }
        Ok(())
    }

    async fn begin_checkpoint(&mut self) -> Result<Option<BegunCheckpoint>, ReplicationError> {
        if self.checkpoint_need() == CheckpointNeed::None && !self.state.lock().has_gap() {
            return Ok(None);
        }
        self.send_queue().await?;
        let ticket = self.leader.begin_checkpoint().await?;
        let progress = self.state.lock();
        Ok(Some(BegunCheckpoint { ticket, sequence: progress.logged_sequence, gaps: progress.gaps.logged }))
    }

    async fn release(mut self, reply: &mpsc::SyncSender<LogPosition>) -> Result<(), ReplicationError> {
        self.send_queue().await?;
        if !self.state.lock().has_gap() {
            let position = self.leader.position();
            let successor = self.state.lock().successor.take();
            self.leader.release(successor).await?;
            // The shutdown may have stopped waiting.
            let _ = reply.send(position);
        }
        Ok(())
    }
}
