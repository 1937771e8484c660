//! The leader task, which makes all appends to the replication log, one at a time.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamcast_journal::body_sequence;
use streamcast_replication::{CheckpointTicket, Group, Leader, LogPosition, ReplicationError};
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::oneshot;

use super::checkpointer::CheckpointNeed;
use super::state::{POLL_INTERVAL, ReplicationState};

/// Interval at which queued transactions are sent in async mode.
const SEND_INTERVAL: Duration = Duration::from_secs(1);

/// Time without an answer from the log after which the node reports that it is not ready.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(10);

/// Interval at which the metrics are updated.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// Capacity of the request channel. The writer, the checkpointer and the shutdown each wait for their reply.
pub(super) const MAX_REQUESTS: usize = 4;

pub(super) type RequestSender = Sender<LeaderRequest>;

/// Work for the leader task. A reply channel is closed if the node no longer leads.
pub(super) enum LeaderRequest {
    /// Appends a transaction, or a heartbeat as a barrier.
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
                    None => self.leader.barrier().await?,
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
            let due_in =
                if pending.is_some() { POLL_INTERVAL } else { SEND_INTERVAL }.min(self.leader.heartbeat_due_in());
            let request = tokio::select! {
                request = requests.recv() => Some(request),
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
                None => {
                    self.send_queue().await?;
                    if self.leader.heartbeat_due_in().is_zero() {
                        self.leader.barrier().await?;
                    }
                }
            }
        }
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

/// Updates the lag metrics and the readiness, also while an append hangs.
pub(super) async fn monitor(group: Group, state: Arc<ReplicationState>) {
    let (counters, mut was_silent) = (&state.process.metrics.replication, false);
    loop {
        tokio::time::sleep(MONITOR_INTERVAL).await;
        let is_silent = group.since_last_answer() >= UNAVAILABLE_AFTER;
        match (std::mem::replace(&mut was_silent, is_silent), is_silent) {
            (false, true) => tracing::error!(url = state.config.url, "the replication log does not respond; retrying"),
            (true, false) => tracing::info!(url = state.config.url, "the replication log responds again"),
            _ => {}
        }
        let progress = state.lock();
        if progress.has_ended {
            return;
        }
        let oldest = [progress.queued_since, progress.sending_since, progress.gap_since, progress.current_at]
            .into_iter()
            .flatten()
            .min();
        counters.lag_us.store(oldest.map_or(0, |since| since.elapsed().as_micros() as u64), Relaxed);
        counters.queued_bytes.store(progress.queued_bytes, Relaxed);
        state.set_unavailable(is_silent && !state.is_async());
    }
}
