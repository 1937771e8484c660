//! The calls with which the task of a view follows its sources and commits its rows.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use streamcast_journal::{
    AdminJob, AppendOutcome, Command, CommandOutcome, HttpInsertPreconditions, ReplacementRows, RowErasureOutcome,
    ViewCommit,
};
use streamcast_proto::RowBatch;
use streamcast_sys::now_us;
use tokio::sync::oneshot;

use crate::entries::limits::MAX_ERASED_ENTRIES;
use crate::{DurableStream, RequestError, StreamService};

/// Maximum number of rows that one commit of a view erases.
pub const MAX_VIEW_ERASURE_ROWS: usize = MAX_ERASED_ENTRIES;

/// Interval at which [`StreamService::wait_beyond`] renews its wait.
const WAIT_INTERVAL: Duration = Duration::from_secs(86_400);

impl StreamService {
    /// Erases the view's rows at the ascending offsets `erased`, appends `rows` and stores `commit`, in one transaction.
    /// An erasure takes an offset before those of `rows`. Without one, the transaction is shared with publishers.
    ///
    /// # Errors
    /// Fails if the view is out of service, or the commit fails. The transaction may have taken effect.
    pub async fn commit_view(
        self: &Arc<Self>,
        view: &DurableStream,
        erased: Vec<i64>,
        rows: RowBatch,
        commit: ViewCommit,
    ) -> Result<(), RequestError> {
        let validator_version = view.validator().version;
        if erased.is_empty() {
            let checks = HttpInsertPreconditions { idempotency_key: None, validator_version, view: Some(commit) };
            return match self.commit(view, rows, checks).await? {
                AppendOutcome::Inserted { .. } => Ok(()),
                AppendOutcome::CommitFailed(detail) => Err(RequestError::unavailable(detail)),
                _ => Err(RequestError::not_served()),
            };
        }
        let generation = view.served.shared.generation;
        let replacements =
            (rows.count() > 0).then(|| Box::new(ReplacementRows { rows, generation, validator_version }));
        let stream = view.journal_id;
        let command = Command::ReviseView { stream, offsets: erased, now_us: now_us(), replacements, commit };
        let CommandOutcome::Erasure(RowErasureOutcome::Recorded(erasure)) = self.run_write_command(command).await?
        else {
            return Err(RequestError::not_served());
        };
        view.add_skipped_offsets(i64::from(erasure.records) + 1);
        self.purge(stream);
        Ok(())
    }

    /// Returns the end offsets of `streams`, whose further rows then get later timestamps than all rows before.
    ///
    /// # Errors
    /// Fails if a stream is out of service.
    pub async fn align_timestamps(&self, streams: Vec<u32>) -> Result<Vec<i64>, RequestError> {
        let (sender, receiver) = oneshot::channel();
        let job = AdminJob::task(move |writer| drop(sender.send(Ok(writer.align_timestamps(&streams)))));
        self.run_admin_job(job, receiver).await?.ok_or_else(RequestError::not_served)
    }

    /// Waits until `stream` stops, or the broker shuts down.
    pub async fn wait_until_stopped(&self, stream: &DurableStream) {
        while !stream.served.is_stopped.load(SeqCst) && !self.waiters.is_stopping() {
            self.wait_beyond(stream, stream.end()).await;
        }
    }

    /// Waits until `stream` ends beyond `end` or stops, or the broker shuts down.
    pub async fn wait_beyond(&self, stream: &DurableStream, end: i64) {
        let head = Some(end).filter(|end| *end > stream.served.first_offset);
        let watch = self.waiters.watch(stream.journal_id);
        while !watch.wait_for_rows(stream, head, Instant::now() + WAIT_INTERVAL).await {}
    }
}
