//! The jobs of one writer iteration, and the queues that defer jobs to later iterations for fairness between streams.

use std::collections::HashMap;
use std::sync::Arc;

use super::job::{AppendRequest, WriterJob};
use crate::admin::context::AdminJob;
use crate::round_robin::RoundRobinQueues;
use crate::settings::JournalSettings;

/// Maximum number of publish frames per writer iteration from streams that have group commit disabled. Each such frame
/// needs its own fsync, which delays other streams.
const MAX_UNGROUPED_FRAMES: usize = 16;

/// Reduced maximum of publish frames committed without group commit per writer iteration, used while a bulk publish is
/// waiting. The bulk publish gets only one transaction per iteration, so long iterations would starve it.
const MAX_UNGROUPED_FRAMES_DURING_BACKFILL: usize = 4;

/// While the writer is saturated, a stream may add this many bytes to a transaction directly; its further jobs are
/// deferred so that other streams do not queue behind them. Each row counts [`ROW_OVERHEAD_BYTES`] extra.
const BYPASS_BYTES: usize = 32 << 10;
const ROW_OVERHEAD_BYTES: usize = 32;

/// Bytes of deferred rows that one backfilling stream may add to a transaction per round-robin turn. With several
/// active streams, [`MAX_BACKFILL_BYTES`] caps the total per transaction, which bounds the latency of new frames.
const QUANTUM_BYTES: usize = 256 << 10;
const MAX_BACKFILL_BYTES: usize = 2 << 20;

/// After jobs from different streams have arrived, bulk publishes stay limited to [`MAX_BACKFILL_BYTES`] per
/// transaction for this many transactions (a few seconds), to keep latency low for the other streams.
const CONTENTION_TRANSACTIONS: u32 = 256;

/// The jobs that the journal writer has collected from its queue for one group commit.
#[derive(Default)]
pub(crate) struct GroupCommitJobBatch {
    pub jobs: Vec<WriterJob>,
    /// Number of publish frames in the group commit; `rows` and `bytes` are their totals.
    pub frames: usize,
    pub rows: usize,
    pub bytes: usize,
    /// Admin command to run after the group's frames are committed. Once one arrives, the writer takes no further jobs
    /// from its queue for this group.
    pub admin_job: Option<AdminJob>,
    pub stop: bool,
    max_rows: usize,
    max_bytes: usize,
}

impl GroupCommitJobBatch {
    pub(crate) fn new(settings: &JournalSettings) -> Self {
        Self { max_rows: settings.max_group_rows as usize, max_bytes: settings.max_group_bytes, ..Self::default() }
    }

    /// Whether the collected jobs have reached `1 / divisor` of a transaction's row limit or byte limit.
    pub(crate) fn is_filled_to(&self, divisor: usize) -> bool {
        self.rows * divisor >= self.max_rows || self.bytes * divisor >= self.max_bytes
    }
}

/// Deferred jobs of streams that publish faster than the writer commits. Keeps live rows of other streams from queueing
/// behind a backfill. FIFO within a stream, round-robin between streams.
pub(crate) struct DeferredBulkPublishQueue {
    waiting: RoundRobinQueues<u32, WriterJob>,
    /// Whether the last transaction was full or left deferred jobs behind.
    is_saturated: bool,
    /// Bytes that each stream submitted for the current transaction while the writer is saturated.
    submitted_bytes: HashMap<u32, usize>,
    /// Id of the stream that submitted the writer's most recent job. If no other stream submits a job for
    /// `contention_left` more transactions, this stream counts as the only active one, and the extra size limit on its
    /// bulk publish is lifted.
    last_stream: u32,
    contention_left: u32,
}

impl DeferredBulkPublishQueue {
    pub(crate) fn new() -> Self {
        Self {
            waiting: RoundRobinQueues::new(),
            is_saturated: false,
            submitted_bytes: HashMap::new(),
            last_stream: 0,
            contention_left: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Records the stream of an arriving job, to detect whether several streams are active.
    pub(crate) fn observe(&mut self, stream: u32) {
        if std::mem::replace(&mut self.last_stream, stream) != stream {
            self.contention_left = CONTENTION_TRANSACTIONS;
        }
    }

    /// Returns `job` if it can join the current transaction. Queues it for a later transaction instead if the writer is
    /// saturated and the job's stream has used up its share.
    pub(crate) fn defer(&mut self, stream: u32, job: WriterJob) -> Option<WriterJob> {
        if !self.is_saturated {
            return Some(job);
        }
        if !self.waiting.contains_key(stream) {
            let submitted = self.submitted_bytes.entry(stream).or_default();
            if let WriterJob::Append(append) = &job {
                *submitted += append.rows.body.len() + ROW_OVERHEAD_BYTES * append.rows.ends.len();
            }
            if *submitted <= BYPASS_BYTES {
                return Some(job);
            }
        }
        self.waiting.push(stream, job);
        None
    }

    /// Removes all deferred jobs, preserving the order within each stream.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = WriterJob> {
        std::iter::from_fn(|| self.waiting.pop())
    }

    /// Moves deferred bulk publish jobs, at least one, into the group commit through `add`. If an admin command is
    /// waiting, adds only about [`QUANTUM_BYTES`], because hundreds of commands may be queued and each waits for one
    /// such transaction.
    pub(crate) fn fill(
        &mut self,
        group: &mut GroupCommitJobBatch,
        mut add: impl FnMut(&mut GroupCommitJobBatch, WriterJob),
    ) {
        let byte_limit = match (&group.admin_job, self.contention_left) {
            (Some(_), _) => group.bytes + QUANTUM_BYTES,
            (None, 0) => usize::MAX,
            (None, _) => group.bytes + MAX_BACKFILL_BYTES,
        };
        self.contention_left = self.contention_left.saturating_sub(1);
        let has_capacity = |group: &GroupCommitJobBatch| group.bytes < byte_limit && !group.is_filled_to(1);
        while !self.is_empty() {
            let quantum_end = group.bytes + QUANTUM_BYTES;
            self.waiting.pop_while(|job| {
                add(group, job);
                group.bytes < quantum_end && has_capacity(group)
            });
            if !has_capacity(group) {
                break;
            }
        }
        self.submitted_bytes.clear();
        self.is_saturated = !self.is_empty() || group.bytes >= MAX_BACKFILL_BYTES || group.is_filled_to(1);
    }
}

/// Deferred jobs of streams without group commit. Each of their frames needs its own sync, so other streams must not
/// queue behind them. FIFO within a stream, round-robin between streams.
pub(crate) struct NonGroupCommitJobQueue(RoundRobinQueues<u32, WriterJob>);

impl NonGroupCommitJobQueue {
    pub(crate) fn new() -> Self {
        Self(RoundRobinQueues::new())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Queues a job of a stream that has group commit disabled, or returns the job if it can run now. A request to
    /// claim or release a publisher id waits only behind jobs of the same publisher, because waiting for other
    /// publishers' frames could take minutes.
    pub(crate) fn defer(&mut self, stream: u32, job: WriterJob) -> Option<WriterJob> {
        match &job {
            WriterJob::Claim { publisher, .. } | WriterJob::Release { publisher, .. } => {
                let publisher = Arc::clone(publisher);
                self.0.insert_after(stream, job, |other| other.publisher() == Some(&publisher))
            }
            _ => {
                self.0.push(stream, job);
                None
            }
        }
    }

    /// Removes all deferred jobs, preserving the order within each stream.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = WriterJob> {
        std::iter::from_fn(|| self.0.pop())
    }

    /// Moves deferred jobs of streams without group commit into `group`; all of them on shutdown. If an admin command
    /// is waiting, moves only one frame, because hundreds of commands may follow and all other streams wait behind
    /// them.
    pub(crate) fn fill(&mut self, group: &mut GroupCommitJobBatch, backfill: &DeferredBulkPublishQueue) {
        let limit = match (&group.admin_job, backfill.is_empty()) {
            (Some(_), _) => 1,
            (None, false) => MAX_UNGROUPED_FRAMES_DURING_BACKFILL,
            (None, true) => MAX_UNGROUPED_FRAMES,
        };
        let mut frames = 0;
        while (group.stop || frames < limit)
            && let Some(job) = self.0.pop()
        {
            frames += usize::from(matches!(job, WriterJob::Append(_)));
            group.jobs.push(job);
        }
    }
}

/// The amounts that an append added to the queue gauges, to be subtracted once its outcome is known.
pub(crate) struct QueuedAppendSize {
    pub stream: usize,
    /// Rows added to the stream's `queued_rows` gauge. Zero if the stream was restarted after the append was queued,
    /// because the old gauge no longer exists.
    pub rows: usize,
    pub bytes: usize,
}

impl QueuedAppendSize {
    pub(crate) fn new(stream: usize, append: &AppendRequest, is_current_generation: bool) -> Self {
        let (rows, bytes) = (if is_current_generation { append.rows.ends.len() } else { 0 }, append.rows.body.len());
        Self { stream, rows, bytes }
    }
}
