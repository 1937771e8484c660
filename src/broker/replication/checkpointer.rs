//! The thread that uploads checkpoints of the journal and trims the replication log.
//!
//! A regular checkpoint has no rows, and counts once the tables have them. One that repairs a gap includes the journal's
//! rows and counts at once, because nothing is published while the log has a gap.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use streamcast_journal::{CheckpointSummary, JOURNAL_FILE, JournalAccess as _, export_checkpoint};
use streamcast_lake::ReplicationBarrier as _;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_replication::{Checkpoint, Group};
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

/// Maximum pause after a checkpoint, a trim or an error.
const PAUSE: Duration = Duration::from_secs(1);

/// Interval at which a checkpoint that waits for a table looks for rows that were erased or deleted instead of published.
const REMOVED_ROWS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for which a checkpoint waits for the log to catch up.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Checkpointer {
    pub root: PathBuf,
    pub group: Group,
    pub state: Arc<ReplicationState>,
    pub requests: RequestSender,
    pub runtime: Handle,
    /// Set once the broker serves. Until then only gaps are repaired.
    pub streams: Arc<OnceLock<Weak<StreamManager>>>,
}

/// A committed checkpoint, and the rows that trimming the log to it removes.
struct PendingTrim {
    checkpoint: Checkpoint,
    rows: Option<TrimmedRows>,
    due: Instant,
}

impl Checkpointer {
    /// Runs until the leadership ends.
    pub(super) fn run(self) {
        let (mut trim, mut last_error) = (None, None);
        while self.wait_for_work(trim.as_ref()) {
            let result = self.trim_if_due(&mut trim).and(self.checkpoint_if_due(&mut trim));
            let _ = std::fs::remove_file(self.root.join(CHECKPOINT_FILE));
            let error = result.err().map(|error| error.coded().to_string());
            let mut progress = self.state.lock();
            progress.repair_error = error.clone().filter(|_| progress.has_gap());
            let is_reported = progress.has_ended || error == last_error;
            drop(progress);
            if let Some(error) = error.as_ref().filter(|_| !is_reported) {
                tracing::warn!(error, "cannot checkpoint or trim the replication log; will retry");
            }
            last_error = error;
            self.state.wait_until(&self.runtime, Some(PAUSE.min(self.state.config.checkpoint_every / 4)), |_| false);
        }
    }

    /// Waits for a gap, for the time of `trim` or, without one, for a due checkpoint. Returns `false` if the leadership
    /// ends first.
    fn wait_for_work(&self, trim: Option<&PendingTrim>) -> bool {
        let limit = trim.map(|trim| trim.due.saturating_duration_since(Instant::now()));
        self.state.wait_until(&self.runtime, limit, |progress| {
            progress.has_gap() || (progress.is_checkpoint_due && trim.is_none() && self.streams.get().is_some())
        })
    }

    /// Runs `work` until it completes or the leadership ends. The runtime outlives this thread.
    fn block_on<T, E: Into<BrokerError>>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, BrokerError> {
        self.state.block_on_until_ended(&self.runtime, work).ok_or_else(ended_error)?.map_err(Into::into)
    }

    fn streams(&self) -> Option<Arc<StreamManager>> {
        self.streams.get()?.upgrade()
    }

    fn trim_if_due(&self, trim: &mut Option<PendingTrim>) -> Result<(), BrokerError> {
        let Some(PendingTrim { checkpoint, .. }) = trim.as_ref().filter(|trim| trim.due <= Instant::now()) else {
            return Ok(());
        };
        self.block_on(self.group.trim(checkpoint))?;
        failpoint("replication: log trimmed");
        self.state.process.metrics.replication.trimmed_position.store(checkpoint.position().slot, Relaxed);
        if let Some(rows) = trim.take().and_then(|trim| trim.rows) {
            self.state.lock().trimmed = rows;
        }
        Ok(())
    }

    fn checkpoint_if_due(&self, trim: &mut Option<PendingTrim>) -> Result<(), BrokerError> {
        let (has_gap, is_due) = {
            let progress = self.state.lock();
            (progress.has_gap(), progress.is_checkpoint_due)
        };
        let rows = match self.streams() {
            _ if has_gap => None,
            // Read before the checkpoint's marker is written, so that all these rows precede it. Waiting for the last
            // trim keeps a busy log from postponing every trim.
            Some(streams) if is_due && trim.is_none() => Some(committed_rows(&streams)?),
            _ => return Ok(()),
        };
        let Some(begun) = self.begin()? else { return Ok(()) };
        let repairs_gap = self.state.lock().gaps.repaired < begun.gaps;
        let file = self.root.join(CHECKPOINT_FILE);
        let summary = self.export(&file, begun.sequence, repairs_gap)?;
        let uploaded = self.block_on(async {
            let source =
                tokio::fs::File::open(&file).await.map_err(|source| NodeError::Io { path: file.clone(), source })?;
            Ok::<_, NodeError>(self.group.upload_checkpoint(&begun.ticket, source).await?)
        })?;
        failpoint("replication: checkpoint uploaded");
        if !repairs_gap && !self.wait_until_published(&summary)? {
            return Ok(());
        }
        let checkpoint = self.block_on(self.group.commit_checkpoint(&uploaded))?;
        failpoint("replication: checkpoint committed");
        let mut progress = self.state.lock();
        progress.gaps.repaired = begun.gaps;
        if !progress.has_gap() {
            progress.gap_since = None;
        }
        // A checkpoint with rows may hold erased ones.
        let rows = rows.filter(|_| !repairs_gap);
        *trim = Some(PendingTrim { checkpoint, rows, due: Instant::now() + self.state.config.trim_delay });
        Ok(())
    }

    fn begin(&self) -> Result<Option<BegunCheckpoint>, BrokerError> {
        self.block_on(async {
            let (reply, begun) = oneshot::channel();
            self.requests.send(LeaderRequest::BeginCheckpoint(reply)).await.map_err(|_| ended_error())?;
            Ok::<_, NodeError>(begun.await.map_err(|_| ended_error())??)
        })
    }

    /// Exports the journal once it has committed the transaction `sequence`, which reaches the log first.
    fn export(&self, file: &Path, sequence: u64, with_rows: bool) -> Result<CheckpointSummary, BrokerError> {
        let is_committed = |progress: &Progress| progress.uncommitted_sequence.is_none_or(|next| next > sequence);
        if !self.state.wait_until(&self.runtime, None, is_committed) {
            return Err(ended_error().into());
        }
        let summary = export_checkpoint(&self.root.join(JOURNAL_FILE), file, with_rows)?;
        if summary.state.sequence < sequence {
            let found = summary.state.sequence;
            return Err(NodeError::Failed(format!("the journal ends at transaction {found}, before {sequence}")).into());
        }
        Ok(summary)
    }

    /// Waits until the tables have the rows that the checkpoint omits. Returns `false` if a gap makes it useless.
    fn wait_until_published(&self, summary: &CheckpointSummary) -> Result<bool, BrokerError> {
        // A stream that is out of service has no catalog entries, but the log shows how far its table reaches.
        let logged = self.streams().map(|streams| streams.journal().published_ends()).transpose()?.unwrap_or_default();
        let logged: HashMap<_, _> = logged.into_iter().map(|end| (end.stream, end.end_offset)).collect();
        for stream in summary.streams.iter().filter(|it| logged.get(&it.record.id) < Some(&it.record.end_offset)) {
            loop {
                let (is_obsolete, table_commits) = {
                    let progress = self.state.lock();
                    (progress.has_gap() || progress.has_ended, progress.table_commits)
                };
                let Some(streams) = self.streams().filter(|_| !is_obsolete) else { return Ok(false) };
                if streams.lake().is_published(&stream.record)? {
                    break;
                }
                drop(streams);
                self.state.wait_until(&self.runtime, Some(REMOVED_ROWS_INTERVAL), |progress| {
                    progress.has_gap() || progress.table_commits != table_commits
                });
            }
        }
        // Rows also leave the journal when their stream is deleted, which the log must then show.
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
