//! The thread that uploads checkpoints of the journal and trims the replication log.
//!
//! A checkpoint includes the rows that are in no table yet, so it depends on no stream. To keep it small, the streams with
//! the most such rows are flushed first.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use streamcast_config::{ReplicationConfig, ReplicationMode};
use streamcast_journal::{JOURNAL_FILE, JournalAccess as _, export_checkpoint};
use streamcast_lake::ReplicationBarrier as _;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{Checkpoint, Group, Leader};
use streamcast_streams::StreamManager;
use streamcast_sys::failpoint;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::error::NodeError;
use super::leader::{BegunCheckpoint, LeaderRequest, RequestSender};
use super::state::{Progress, ReplicationState, TrimmedRows};
use crate::broker::error::BrokerError;

/// File in the data root that holds a checkpoint during its upload or import.
pub(super) const CHECKPOINT_FILE: &str = ".checkpoint";

/// Maximum pause after an error.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum time for which a checkpoint waits for the flushes that it has asked for.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Size of the unpublished rows that a checkpoint includes without asking for a flush, which would make small files.
const MAX_UNFLUSHED_BYTES: u64 = 4 << 20;

/// That size is also at most `max_log_bytes` divided by this number.
const UNFLUSHED_LOG_DIVISOR: u64 = 8;

/// Maximum time for which a checkpoint waits for the log to catch up.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which a follower in etcd mode reads the floor.
const FLOOR_INTERVAL: Duration = Duration::from_secs(2);

/// The urgency of the next checkpoint. Only etcd has a size limit, and so the last two levels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CheckpointNeed {
    #[default]
    None,
    /// The log is old or large enough.
    Due,
    /// The log is half full, so the previous checkpoint's trim does not wait for followers.
    Urgent,
    /// The log is full, and commits wait.
    Blocking,
}

impl CheckpointNeed {
    pub(super) fn of(leader: &Leader, config: &ReplicationConfig) -> Self {
        match (&config.mode, leader.log_bytes()) {
            (ReplicationMode::Etcd(_), bytes) if bytes > config.max_log_bytes => Self::Blocking,
            (ReplicationMode::Etcd(_), bytes) if bytes > config.max_log_bytes / 2 => Self::Urgent,
            _ if leader.is_checkpoint_due() => Self::Due,
            _ => Self::None,
        }
    }
}

/// Keeps a follower's knowledge of the floor current. With an old one, it would take the log for full when it becomes the
/// leader, and its first commit would wait for the bucket.
pub(super) async fn track_floor(group: Group, state: Arc<ReplicationState>) {
    while !state.lock().has_claimed {
        if let Err(error) = group.prefetch_floor().await {
            tracing::debug!(error = %error.coded(), "cannot read the floor of the replication log; will retry");
        }
        tokio::time::sleep(FLOOR_INTERVAL).await;
    }
}

pub(super) struct Checkpointer {
    pub root: PathBuf,
    pub group: Group,
    pub state: Arc<ReplicationState>,
    pub requests: RequestSender,
    pub runtime: Handle,
    /// Set once the broker serves. Until then only gaps are repaired, and a full log is relieved.
    pub streams: Arc<OnceLock<Weak<StreamManager>>>,
    pub next_key_id: u64,
}

/// A committed checkpoint, and the rows that trimming the log to it removes.
struct PendingTrim {
    checkpoint: Checkpoint,
    rows: Option<TrimmedRows>,
    due: Instant,
    /// The next checkpoint waits until the slots are gone, which bounds the size of the log. It does not wait for the
    /// deletion of the other objects.
    has_slots: bool,
}

impl Checkpointer {
    /// Runs until the leadership ends.
    pub(super) fn run(mut self) {
        let mut trim = self.inherited_trim();
        let mut last_error = None;
        while self.wait_for_work(trim.as_ref()) {
            let result = self.trim_if_due(&mut trim).and(self.checkpoint_if_due(&mut trim));
            let _ = std::fs::remove_file(self.root.join(CHECKPOINT_FILE));
            let error = result.err().map(|error| error.coded().to_string());
            let mut progress = self.state.lock();
            progress.repair_error = error.clone().filter(|_| progress.has_gap());
            let is_reported = progress.has_ended || error == last_error;
            drop(progress);
            if let Some(error) = &error {
                if !is_reported {
                    tracing::warn!(error, "cannot checkpoint or trim the replication log; will retry");
                }
                let pause = PAUSE.min(self.state.config.checkpoint_every / 4);
                self.state.wait_until(&self.runtime, Some(pause), |_| false);
            }
            last_error = error;
        }
    }

    /// The trim that the previous leader may have left undone, whose slots count against etcd's quota. If the floor cannot
    /// be read, the next checkpoint's trim covers them.
    fn inherited_trim(&self) -> Option<PendingTrim> {
        if !matches!(self.state.config.mode, ReplicationMode::Etcd(_)) {
            return None;
        }
        Some(self.pending_trim(self.block_on(self.group.checkpoint()).ok()??, None))
    }

    fn pending_trim(&self, checkpoint: Checkpoint, rows: Option<TrimmedRows>) -> PendingTrim {
        PendingTrim { checkpoint, rows, due: Instant::now() + self.state.config.trim_delay, has_slots: true }
    }

    /// Waits for the time of `trim`, or for a checkpoint. Returns `false` if the leadership ends first.
    fn wait_for_work(&self, trim: Option<&PendingTrim>) -> bool {
        let limit = trim.map(|trim| trim.due.saturating_duration_since(Instant::now()));
        self.state.wait_until(&self.runtime, limit, |progress| {
            progress.checkpoint_need >= CheckpointNeed::Urgent || self.may_checkpoint(progress, trim)
        })
    }

    fn may_checkpoint(&self, progress: &Progress, trim: Option<&PendingTrim>) -> bool {
        let least_need = if self.streams.get().is_some() { CheckpointNeed::Due } else { CheckpointNeed::Urgent };
        progress.has_gap() || (progress.checkpoint_need >= least_need && trim.is_none_or(|trim| !trim.has_slots))
    }

    /// Runs `work` until it completes or the leadership ends. The runtime outlives this thread.
    fn block_on<T, E: Into<BrokerError>>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, BrokerError> {
        self.state.block_on_until_ended(&self.runtime, work).ok_or_else(ended_error)?.map_err(Into::into)
    }

    fn streams(&self) -> Option<Arc<StreamManager>> {
        self.streams.get()?.upgrade()
    }

    fn trim_if_due(&self, trim: &mut Option<PendingTrim>) -> Result<(), BrokerError> {
        let is_urgent = self.state.lock().checkpoint_need >= CheckpointNeed::Urgent;
        let Some(pending) = trim.as_mut().filter(|trim| is_urgent || trim.due <= Instant::now()) else {
            return Ok(());
        };
        if pending.has_slots {
            self.block_on(self.group.trim_slots(&pending.checkpoint))?;
            pending.has_slots = false;
        }
        self.block_on(self.group.trim_objects(&pending.checkpoint))?;
        failpoint("replication: log trimmed");
        self.state.process.metrics.replication.trimmed_position.store(pending.checkpoint.position().slot, Relaxed);
        if let Some(rows) = trim.take().and_then(|trim| trim.rows) {
            self.state.lock().trimmed = rows;
        }
        Ok(())
    }

    fn checkpoint_if_due(&mut self, trim: &mut Option<PendingTrim>) -> Result<(), BrokerError> {
        if !self.may_checkpoint(&self.state.lock(), trim.as_ref()) {
            return Ok(());
        }
        self.block_on(self.group.prepare_checkpoint(self.next_key_id))?;
        self.flush_streams();
        // Read before the checkpoint's marker is written, so that all these rows and erasures precede it.
        let rows = self.streams().map(|streams| committed_rows(&streams)).transpose()?;
        let Some(begun) = self.begin()? else {
            self.reset_need();
            return Ok(());
        };
        self.next_key_id = begun.ticket.next_key_id();
        let repairs_gap = self.state.lock().gaps.repaired < begun.gaps;
        let file = self.root.join(CHECKPOINT_FILE);
        self.export(&file, begun.sequence)?;
        let uploaded = self.block_on(async {
            let source =
                tokio::fs::File::open(&file).await.map_err(|source| NodeError::Io { path: file.clone(), source })?;
            Ok::<_, NodeError>(self.group.upload_checkpoint(&begun.ticket, source).await?)
        })?;
        failpoint("replication: checkpoint uploaded");
        if !repairs_gap && !self.wait_until_logged()? {
            return Ok(());
        }
        let checkpoint = self.block_on(self.group.commit_checkpoint(&uploaded))?;
        failpoint("replication: checkpoint committed");
        self.reset_need();
        let mut progress = self.state.lock();
        progress.gaps.repaired = begun.gaps;
        if !progress.has_gap() {
            progress.gap_since = None;
        }
        *trim = Some(self.pending_trim(checkpoint, rows));
        Ok(())
    }

    /// Forgets an outdated need. The leader task sets the current one at its next step.
    fn reset_need(&self) {
        self.state.lock().checkpoint_need = CheckpointNeed::None;
    }

    /// Flushes the streams that would make the checkpoint large, and waits for them while nothing waits for it.
    fn flush_streams(&self) {
        // Nothing is published while the log has a gap.
        let Some(streams) = self.streams().filter(|_| !self.state.lock().has_gap()) else { return };
        let max_left_bytes = MAX_UNFLUSHED_BYTES.min(self.state.config.max_log_bytes / UNFLUSHED_LOG_DIVISOR);
        let flushed = streams.lake().flush_largest(max_left_bytes);
        drop(streams);
        let awaited = self.state.news.wait_for(|| {
            let progress = self.state.lock();
            (progress.has_gap() || progress.checkpoint_need == CheckpointNeed::Blocking).then_some(())
        });
        self.state.block_on_until_ended(&self.runtime, async {
            tokio::select! {
                () = flushed => {}
                () = awaited => {}
                () = tokio::time::sleep(FLUSH_TIMEOUT) => {}
            }
        });
    }

    fn begin(&self) -> Result<Option<BegunCheckpoint>, BrokerError> {
        self.block_on(async {
            let (reply, begun) = oneshot::channel();
            self.requests.send(LeaderRequest::BeginCheckpoint(reply)).await.map_err(|_| ended_error())?;
            Ok::<_, NodeError>(begun.await.map_err(|_| ended_error())??)
        })
    }

    /// Exports the journal once it has committed the transaction `sequence`, which reaches the log first.
    fn export(&self, file: &Path, sequence: u64) -> Result<(), BrokerError> {
        let is_committed = |progress: &Progress| progress.uncommitted_sequence.is_none_or(|next| next > sequence);
        if !self.state.wait_until(&self.runtime, None, is_committed) {
            return Err(ended_error().into());
        }
        let streams = self.streams();
        let summary = export_checkpoint(&self.root.join(JOURNAL_FILE), file, |record| {
            streams.as_ref().map_or(record.first_offset, |streams| streams.lake().published_end(record))
        })?;
        if summary.state.sequence < sequence {
            let found = summary.state.sequence;
            return Err(NodeError::Failed(format!("the journal ends at transaction {found}, before {sequence}")).into());
        }
        Ok(())
    }

    /// Waits until the log has all transactions of the exported journal, which in async mode can be ahead of it. Returns
    /// `false` if that takes too long, or a gap makes the checkpoint useless.
    fn wait_until_logged(&self) -> Result<bool, BrokerError> {
        if self.state.lock().has_gap() {
            return Ok(false);
        }
        let replicated =
            async { Ok::<_, NodeError>(tokio::time::timeout(REPLICATION_TIMEOUT, self.state.wait()).await) };
        Ok(self.block_on(replicated)? == Ok(true))
    }
}

fn committed_rows(streams: &StreamManager) -> Result<TrimmedRows, BrokerError> {
    let journal = streams.journal();
    let deleted = journal.recorded()?.deleted.into_iter().filter(|deleted| deleted.purged_us.is_none());
    Ok(TrimmedRows {
        deleted: deleted.map(|deleted| deleted.stream_id).collect(),
        end_offsets: journal.streams()?.into_iter().map(|record| (record.id, record.end_offset)).collect(),
    })
}

fn ended_error() -> NodeError {
    NodeError::Failed("this node no longer leads".to_owned())
}
