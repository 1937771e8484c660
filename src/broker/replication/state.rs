//! State shared by the journal writer, the leader task and the checkpointer.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_lake::ReplicationBarrier;
use streamcast_sys::BrokerTelemetry;
use tokio::sync::Notify;

use super::error::NodeError;
use crate::broker::admin::ReplicationStatus;
use crate::config::{ReplicationConfig, ReplicationMode};

/// Interval at which waiting threads and tasks check the state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Progress of a leader's replication.
pub(crate) struct ReplicationState {
    pub(super) config: ReplicationConfig,
    pub(super) telemetry: Arc<BrokerTelemetry>,
    /// Makes the leader task send the queue at once.
    pub(super) send_now: Notify,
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
    pub gaps: GapCounts,
    /// Commit times of the oldest transaction in the queue, in the append under way, and in an unrepaired gap.
    pub queued_since: Option<Instant>,
    pub sending_since: Option<Instant>,
    pub gap_since: Option<Instant>,
    pub is_checkpoint_due: bool,
    pub trimmed: TrimmedRows,
    /// Error of the last attempt to repair a gap.
    pub repair_error: Option<String>,
    /// Reason why this node no longer leads, until the broker takes it.
    pub failure: Option<NodeError>,
    pub has_ended: bool,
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
    pub(super) fn new(config: ReplicationConfig, telemetry: Arc<BrokerTelemetry>) -> Self {
        Self { config, telemetry, send_now: Notify::new(), progress: Mutex::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_async(&self) -> bool {
        self.config.mode == ReplicationMode::Async
    }

    /// Queues a committed transaction. If the queue is full, a gap replaces its contents.
    pub(super) fn enqueue(&self, body: Vec<u8>) {
        let (mut progress, limit) = (self.lock(), self.config.max_queue_bytes);
        if !progress.queue.is_empty() && progress.queued_bytes + body.len() as u64 > limit {
            progress.open_gap();
        }
        progress.queued_since.get_or_insert_with(Instant::now);
        progress.queued_bytes += body.len() as u64;
        progress.queue.push(body);
        if progress.queued_bytes > limit / 4 {
            self.send_now.notify_one();
        }
    }

    /// Ends this node's leadership because of `error`. The broker then stops.
    pub(super) fn fail(&self, error: NodeError) {
        let mut progress = self.lock();
        if !std::mem::replace(&mut progress.has_ended, true) {
            progress.failure = Some(error);
        }
        self.telemetry.replication.is_leader.store(false, Relaxed);
        self.telemetry.replication.is_unavailable.store(true, Relaxed);
    }

    pub(crate) fn status(&self) -> ReplicationStatus {
        let counters = &self.telemetry.replication;
        let mode = match self.config.mode {
            ReplicationMode::Async => "async",
            ReplicationMode::Bucket => "bucket",
            ReplicationMode::Etcd(_) => "etcd",
        };
        ReplicationStatus {
            role: if counters.is_leader.load(Relaxed) { "leader" } else { "fenced" }.to_owned(),
            mode: mode.to_owned(),
            url: self.config.url.clone(),
            epoch: counters.epoch.load(Relaxed),
            position: counters.position.load(Relaxed),
            lag_s: counters.lag_us.load(Relaxed) as f64 / 1e6,
        }
    }

    /// Marker of the stream's last erasure whose rows the log can no longer reveal, or an offset above it.
    pub(crate) fn trimmed_through(&self, stream: u32) -> Option<i64> {
        self.lock().trimmed.end_offsets.get(&stream).map(|end| end - 1)
    }

    /// Whether the log can no longer reveal rows of the deleted stream with this UUID.
    pub(crate) fn has_trimmed_stream(&self, stream_id: &str) -> bool {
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
}
