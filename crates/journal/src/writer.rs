//! The writer thread. Each iteration collects the queued jobs, commits them in one transaction with one sync, and
//! delivers the results.

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded, unbounded};
use streamcast_proto::{
    CommitProof, DIGEST_RUN_ID, JournalStreamMetadata, PublisherProcessIdentity, PublisherSequenceMark,
};
use streamcast_sys::{ProcessState, ShardWriterYieldFlags, now_us, request_time_slice, try_pin_current_thread};

use self::collect::WriterJobOrStop;
use self::commit_delay::GroupCommitDelay;
use self::group::{DeferredBulkPublishQueue, GroupCommitJobBatch, NonGroupCommitJobQueue, QueuedAppendSize};
use self::job::{AppendOutcome, AppendRequest, CommitResultListener, GroupCommitResult, SharedPublisherId, WriterJob};
use self::plan::insert::IdempotencyCheckInputs;
use self::plan::{PublisherIdHolder, STREAM_STOPPED_MESSAGE, TransactionPlan, UncommittedRowBatch, WriterStreamState};
use self::queue_waiter::YieldingQueueReceiver;
use self::sender::{JobSender, WriterMessage};
use self::store::{CommitFailure, JournalWriteConnection};
use self::validation::ValidationQueue;
use super::error::JournalError;
use super::thread::WRITER_SLICE_NS;
use crate::admin::access::JournalHandle;
use crate::replication::commit_log::ReplicationMonitor;
use crate::storage::count_cache::CountCache;
use crate::storage::eviction::{EvictionScheduler, throttle_pause};
use crate::storage::high_watermark::HighWatermarkFile;
use crate::storage::root_lock::DataRootLock;
use crate::wal::checkpointer::{CheckpointAction, CheckpointerHealth, SYNC_FAILED_MESSAGE, WalCheckpointer};
use crate::wal::preallocation::WalPreallocator;

mod admin;
mod collect;
mod commit_delay;
mod encode;
pub(crate) mod group;
mod hold;
pub(crate) mod job;
mod ownership;
pub(crate) mod plan;
mod queue_waiter;
pub(crate) mod sender;
pub(crate) mod store;
pub(crate) mod validation;

/// Idle time after which the WAL is checkpointed regardless of its size.
const IDLE_CHECKPOINT_DELAY: Duration = Duration::from_millis(200);

/// Longest wait for one answer from the replication log once the writer is stopping.
const STOPPING_LOG_WAIT: Duration = Duration::from_secs(3);

/// Handle to the running writer thread. If dropped, the thread exits once all senders are gone; use
/// [`JournalWriter::stop`] to wait for it.
pub struct JournalWriter {
    commands: JobSender,
    core: Arc<ShardWriterYieldFlags>,
    health: CheckpointerHealth,
    replication: ReplicationMonitor,
    path: PathBuf,
    done: Receiver<()>,
    thread: JoinHandle<()>,
}

impl std::fmt::Debug for JournalWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JournalWriter").field("commands", &self.commands).finish_non_exhaustive()
    }
}

impl JournalWriter {
    pub(super) fn start(
        lock: DataRootLock,
        store: JournalWriteConnection,
        (records, streams): (Vec<JournalStreamMetadata>, Vec<WriterStreamState>),
        sink: Box<dyn CommitResultListener>,
        process: Arc<ProcessState>,
        core: Option<usize>,
        shared_core: Arc<ShardWriterYieldFlags>,
    ) -> Result<Self, JournalError> {
        let (commands, queue) = unbounded();
        let (finished, done) = bounded(1);
        let mut preallocator = WalPreallocator::new(&store.path, store.settings.wal_reserve_bytes);
        preallocator.begin()?;
        let high_watermarks = HighWatermarkFile::open(lock.root(), &records);
        let checkpointer = WalCheckpointer::start(&store.path, &store.settings.checkpoint_cores)?;
        let (health, path, replication) = (checkpointer.health(), store.path.clone(), store.link.monitor.clone());
        let index = streams.iter().enumerate().map(|(index, state)| (state.id, index)).collect();
        let backlog = VecDeque::new();
        let (evictions, commit_delay) = (EvictionScheduler::default(), GroupCommitDelay::default());
        let waiter = YieldingQueueReceiver::new(store.settings.has_own_core).with_busy_poll(store.settings.busy_poll);
        process.metrics.writer.receipts.store(store.receipt_count(), Relaxed);
        let worker = WriterThread {
            store,
            checkpointer,
            preallocator,
            high_watermarks,
            streams,
            index,
            sink,
            process,
            queue,
            backlog,
            validating: HashMap::new(),
            held: HashMap::new(),
            admitted: VecDeque::new(),
            ungrouped: NonGroupCommitJobQueue::new(),
            backfill: DeferredBulkPublishQueue::new(),
            is_closed: false,
            owned_ids: CountCache::default(),
            evictions,
            commit_delay,
            waiter,
            shared_core: Arc::clone(&shared_core),
        };
        let name = "sc-writer".to_owned();
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || {
                try_pin_current_thread(core.as_slice());
                request_time_slice(WRITER_SLICE_NS);
                worker.run();
                // Release the data root lock only after the database is closed.
                drop(lock);
                let _ = finished.send(());
            })
            .map_err(|source| JournalError::ThreadSpawn { name, source })?;
        let commands = JobSender::new(commands, Arc::clone(&shared_core));
        Ok(Self { commands, core: shared_core, health, replication, path, done, thread })
    }

    /// Returns a handle for submitting jobs.
    #[must_use]
    pub fn sender(&self) -> JobSender {
        self.commands.clone()
    }

    /// Returns a blocking handle for commands and queries.
    #[must_use]
    pub fn handle(&self) -> JournalHandle {
        JournalHandle::new(self.sender(), self.path.clone())
    }

    /// State through which a shard on the same CPU core coordinates with the writer.
    #[must_use]
    pub fn core(&self) -> Arc<ShardWriterYieldFlags> {
        Arc::clone(&self.core)
    }

    /// Returns the monitor of the writer's replication log.
    #[must_use]
    pub fn replication_monitor(&self) -> ReplicationMonitor {
        self.replication.clone()
    }

    /// Whether the writer thread is still running. It exits on its own only by panicking.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !self.thread.is_finished()
    }

    /// Whether a sync of the main database file has failed. The kernel may then have dropped written pages, so reads
    /// can be stale until a restart recovers from the WAL.
    #[must_use]
    pub fn has_sync_failed(&self) -> bool {
        self.health.has_sync_failed()
    }

    /// Commits and delivers all queued jobs, checkpoints the WAL, closes the database and unlocks the data root. Jobs
    /// sent afterwards are returned or dropped. If the replication log does not answer in time, the journal halts and
    /// the queued jobs fail.
    ///
    /// # Errors
    /// [`JournalError::StopTimeout`] after `timeout`, or [`JournalError::WriterPanicked`].
    pub fn stop(self, timeout: Duration) -> Result<(), JournalError> {
        self.replication.limit_waits(STOPPING_LOG_WAIT.min(timeout / 2));
        // Sending fails only if the writer thread has already exited; joining the thread reports why.
        let _ = self.commands.submit(WriterMessage::Stop);
        match self.done.recv_timeout(timeout) {
            Err(RecvTimeoutError::Timeout) => Err(JournalError::StopTimeout { seconds: timeout.as_secs_f64() }),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => {
                self.thread.join().map_err(|_| JournalError::WriterPanicked)
            }
        }
    }

    /// Stops the writer after its WAL file was unlinked. Unlike [`JournalWriter::stop`], waits indefinitely for
    /// readers, so that the whole WAL is checkpointed.
    ///
    /// # Errors
    /// [`JournalError::WriterPanicked`] if the writer panicked.
    pub fn stop_and_checkpoint(self) -> Result<(), JournalError> {
        self.health.set_wal_deleted();
        self.stop(Duration::MAX)
    }
}

/// State owned by the writer thread.
struct WriterThread {
    store: JournalWriteConnection,
    checkpointer: WalCheckpointer,
    preallocator: WalPreallocator,
    high_watermarks: HighWatermarkFile,
    streams: Vec<WriterStreamState>,
    index: HashMap<u32, usize>,
    sink: Box<dyn CommitResultListener>,
    process: Arc<ProcessState>,
    queue: Receiver<WriterMessage>,
    /// Received jobs that have not been collected into a group yet.
    backlog: VecDeque<WriterJob>,
    /// Jobs that wait for a validator, by stream id.
    validating: HashMap<u32, ValidationQueue>,
    /// Jobs that wait for a bulk load to be attached, by stream id.
    held: HashMap<u32, VecDeque<WriterJob>>,
    /// Jobs that need no further validation. They are collected before `backlog`.
    admitted: VecDeque<WriterJob>,
    ungrouped: NonGroupCommitJobQueue,
    backfill: DeferredBulkPublishQueue,
    is_closed: bool,
    /// Number of publisher ids by principal.
    owned_ids: CountCache<String>,
    evictions: EvictionScheduler,
    commit_delay: GroupCommitDelay,
    waiter: YieldingQueueReceiver,
    /// Coordination with a shard that may run on the same CPU core.
    shared_core: Arc<ShardWriterYieldFlags>,
}

/// Whether a reconnecting exactly-once publisher must be fenced because another instance has committed rows under the
/// same publisher id. It would otherwise mistake those rows for its own unacknowledged rows. A publisher that sends
/// digests makes this check itself.
fn is_superseded_run(run: PublisherProcessIdentity, mark: PublisherSequenceMark) -> bool {
    run.id != DIGEST_RUN_ID && mark.run != run.id && run.after.is_some_and(|after| after < mark.last_seq)
}

impl WriterThread {
    fn run(mut self) {
        self.process.commits.register_writer();
        let mut stopping = false;
        loop {
            self.process.commits.begin_step();
            let first = if stopping || self.has_deferred_jobs() { self.try_next() } else { self.wait() };
            if first.is_none() && !self.has_deferred_jobs() {
                break;
            }
            let group = self.collect(first);
            stopping |= group.stop;
            let started = Instant::now();
            self.process(group);
            if stopping {
                continue;
            }
            if self.evictions.is_due() {
                self.evict();
            }
            let backlog_bytes = self.process.load.seal_backlog_bytes.load(Relaxed);
            if backlog_bytes > 0 {
                std::thread::sleep(throttle_pause(started.elapsed(), backlog_bytes));
            }
        }
        // The last connection to close cleans up the WAL, and that must be the writer's connection.
        self.checkpointer.close();
        if self.checkpointer.is_wal_deleted() {
            self.store.checkpoint_fully();
        } else if !self.checkpointer.has_sync_failed() {
            self.checkpointer.record_inline_checkpoint(self.store.checkpoint(), &self.store.settings);
        }
        if self.checkpointer.has_sync_failed() {
            self.store.keep_wal();
        }
    }

    /// Blocks for the next job. Idle time is used for WAL preallocation, eviction and checkpoints.
    fn wait(&mut self) -> Option<WriterJobOrStop> {
        loop {
            self.process.commits.begin_step();
            if let Some(next) = self.try_next() {
                return Some(next);
            }
            self.preallocator.resume();
            if self.preallocator.step() {
                continue;
            }
            self.shared_core.set_writer_idle();
            self.process.commits.set_idle();
            let idle_delay = self.evictions.idle_delay();
            let command = match self.waiter.receive(
                &self.queue,
                Instant::now() + idle_delay.unwrap_or(IDLE_CHECKPOINT_DELAY),
                &self.shared_core,
            ) {
                Ok(command) => command,
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) if idle_delay.is_some() => {
                    self.process.commits.begin_step();
                    self.evict();
                    continue;
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.checkpointer.on_idle();
                    self.store.wait_idle(&self.queue, |queue| {
                        self.process.commits.set_blocked(false);
                        self.waiter.receive_when_idle(queue)
                    })?
                }
            };
            self.shared_core.set_writer_busy();
            self.process.commits.begin_step();
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    fn process(&mut self, group: GroupCommitJobBatch) {
        self.store.link.is_confirmed = false;
        let mut shared_plan = TransactionPlan::default();
        let mut credits = Vec::with_capacity(group.jobs.len());
        let mut ungrouped = Vec::new();
        let mut claims = Vec::new();
        for job in group.jobs {
            match job {
                WriterJob::Append(append) => {
                    // Drop a publish frame that was validated before its stream was restarted. Let an HTTP insert
                    // through, because it may be a retry that must be answered from its idempotency receipt.
                    let is_accepted = |index: &usize| {
                        append.insert.is_some() || self.streams[*index].is_generation(append.generation)
                    };
                    let Some(index) = self.index.get(&append.stream).copied().filter(is_accepted) else {
                        // The stream's queue gauges were dropped when it stopped, so only the broker-wide gauge is
                        // decremented.
                        self.process.load.queued_bytes.fetch_sub(append.rows.body.len() as i64, Relaxed);
                        shared_plan.reject(append.token, append.stream, STREAM_STOPPED_MESSAGE.to_owned());
                        continue;
                    };
                    let credit =
                        QueuedAppendSize::new(index, &append, self.streams[index].is_generation(append.generation));
                    // Check now that the connection still holds its publisher id, because fencing depends on the
                    // frame's position in the writer's queue.
                    let admitted = self.streams[index].check_claim(&append);
                    if self.streams[index].group_commit || self.streams[index].is_draining {
                        credits.push(credit);
                        self.plan(&mut shared_plan, index, append, admitted);
                    } else {
                        ungrouped.push((append, credit, admitted));
                    }
                }
                WriterJob::Claim {
                    stream,
                    generation,
                    publisher,
                    token,
                    is_disconnected,
                    read_at,
                    run,
                    principal,
                    max_owned_ids,
                } => {
                    let index = self.index.get(&stream).copied();
                    let Some(index) = index.filter(|index| self.streams[*index].is_generation(generation)) else {
                        self.sink.claim_failed(stream, token, STREAM_STOPPED_MESSAGE.to_owned());
                        continue;
                    };
                    if !self.check_owner(index, &publisher, principal.as_deref(), token, Some(&shared_plan))
                        || !self.check_quota(index, &publisher, principal.as_deref().zip(max_owned_ids), token)
                    {
                        continue;
                    }
                    // Fence a reconnecting publisher before it takes the publisher id if another instance has since
                    // committed rows under that id. Otherwise it would briefly hold the id and lock out that newer
                    // instance.
                    if run.after.is_some()
                        && self.mark(index, &publisher).is_ok_and(|mark| is_superseded_run(run, mark))
                    {
                        self.refuse_claim(stream, token);
                        continue;
                    }
                    let holders = &mut self.streams[index].claims;
                    // Reject a reconnecting publisher if another instance holds its publisher id: it has already been
                    // fenced, and only missed the close frame (code 4409).
                    let is_other_run = |it: &PublisherIdHolder| run.after.is_some() && it.run != run.id;
                    if holders
                        .get(&publisher)
                        .is_some_and(|it| is_other_run(it) || is_disconnected || it.claimed_at > Some(read_at))
                    {
                        self.refuse_claim(stream, token);
                        continue;
                    }
                    // A claim from a closed connection never blocks a later claim on this publisher id.
                    let claimed_at = (!is_disconnected).then_some(read_at);
                    let holder = PublisherIdHolder { token, claimed_at, run: run.id, principal: principal.clone() };
                    let previous = holders.insert(Arc::clone(&publisher), holder).map(|previous| previous.token);
                    let previous = previous.filter(|previous| *previous != token);
                    claims.push((index, publisher, principal, token, run, previous));
                }
                WriterJob::Release { stream, publisher, token } => {
                    let Some(index) = self.index.get(&stream).copied() else { continue };
                    self.streams[index].release(&publisher, token);
                }
                WriterJob::Evict { stream, below } => {
                    self.evictions.request(stream, below);
                }
                _ => debug_assert!(false, "the other jobs are handled during collection"),
            }
        }
        self.commit(shared_plan, &credits);
        for (append, credit, admitted) in ungrouped {
            let mut plan = TransactionPlan::default();
            self.plan(&mut plan, credit.stream, append, admitted);
            self.commit(plan, &[credit]);
        }
        for (index, publisher, principal, token, run, previous) in claims {
            // Check again, because a frame that was queued before the claim may have given the id an owner.
            if self.check_owner(index, &publisher, principal.as_deref(), token, None) {
                self.answer_claim(index, publisher, token, run, previous);
            } else {
                self.streams[index].release(&publisher, token);
                previous.into_iter().for_each(|previous| self.sink.superseded(self.streams[index].id, previous));
            }
        }
        if let Some(command) = group.admin_job {
            self.run_admin_job(command);
            self.revalidate_after_change();
        }
    }

    fn plan(
        &mut self,
        plan: &mut TransactionPlan,
        index: usize,
        mut append: AppendRequest,
        admitted: Option<PublisherIdHolder>,
    ) {
        let state = &mut self.streams[index];
        if let Err(error) = self.store.read_unique_keys(state) {
            return plan.reject(append.token, append.stream, error.to_string());
        }
        if let Some(insert) = append.insert.take() {
            let (store, stream, now_us) = (&self.store, state.id, now_us());
            let find_receipt = |key: &_| store.find_receipt(stream, key, now_us);
            let has_receipt_capacity =
                insert.idempotency_key.is_none() || store.has_receipt_capacity(stream, plan.receipts.len(), now_us);
            plan.insert(
                index,
                state,
                (append, *insert),
                IdempotencyCheckInputs { now_us, has_receipt_capacity, find_receipt },
            );
        } else if let Some(holder) = admitted {
            let (store, stream) = (&self.store, state.id);
            plan.add(index, state, append, holder, |publisher| store.read_mark(stream, publisher));
        } else {
            plan.reject_fenced(append.token, append.stream);
        }
    }

    /// Commits one planned transaction, updates the metrics, and delivers the new rows for subscribers and the outcomes
    /// for publishers.
    fn commit(&mut self, plan: TransactionPlan, credits: &[QueuedAppendSize]) {
        if plan.is_empty() {
            // Skip the SQLite transaction, because every append was a duplicate, had a sequence gap or was rejected.
            // These outcomes depend only on committed data, so they need no local commit.
            self.commit_delay.on_abort();
            let is_stale = plan.has_outcomes() && self.store.link.confirm().is_err();
            self.release_queue_credit(credits);
            self.deliver_uncommitted(plan, is_stale.then_some(&CommitFailure::Unavailable));
            return;
        }
        let started = Instant::now();
        let committed = if self.checkpointer.has_sync_failed() {
            Err(CommitFailure::NotStored(SYNC_FAILED_MESSAGE.to_owned()))
        } else {
            self.store.commit(&plan, &self.streams, now_us())
        };
        let elapsed = started.elapsed();
        self.release_queue_credit(credits);
        let counters = &self.process.metrics.writer;
        match committed {
            Ok(proof) => {
                self.process.load.commits_total.fetch_add(1, Relaxed);
                self.process.commits.record_commit();
                counters.frames_total.fetch_add(plan.stored_frames() as u64, Relaxed);
                counters.commit_us.record(elapsed.as_micros() as u64);
                self.deliver(plan, &proof);
                self.commit_delay.on_acknowledged(elapsed, started + elapsed);
            }
            Err(failure) => {
                self.commit_delay.on_abort();
                counters.failed_commits_total.fetch_add(1, Relaxed);
                if matches!(failure, CommitFailure::NotStored(_)) {
                    self.process.commits.record_failure();
                }
                self.deliver_uncommitted(plan, Some(&failure));
            }
        }
        self.maybe_checkpoint();
    }

    /// Subtracts finished appends from the queue gauges that drive backpressure.
    fn release_queue_credit(&self, credits: &[QueuedAppendSize]) {
        for credit in credits {
            self.process.load.queued_bytes.fetch_sub(credit.bytes as i64, Relaxed);
            if let Some(shared) = &self.streams[credit.stream].shared {
                shared.queued_rows.fetch_sub(credit.rows as i64, Relaxed);
            }
        }
    }

    /// Reports the outcome of each append in a transaction that was not committed, because it failed with `failure` or
    /// had nothing to write.
    fn deliver_uncommitted(&mut self, plan: TransactionPlan, failure: Option<&CommitFailure>) {
        let outcomes = match failure {
            Some(failure) => plan.abandon(&mut self.streams, failure),
            None => plan.into_outcomes(),
        };
        if !outcomes.is_empty() {
            self.sink.deliver(GroupCommitResult { blocks: Vec::new(), outcomes });
        }
    }

    /// After a commit, advances the streams' end offsets and high watermarks, encodes the rows as frames, and passes
    /// them with the append outcomes to the [`CommitResultListener`].
    fn deliver(&mut self, plan: TransactionPlan, proof: &CommitProof) {
        let (batches, outcomes) = plan.settle(&mut self.streams, proof);
        for state in batches.iter().map(|batch| &self.streams[batch.stream]) {
            self.high_watermarks.record(state.id, state.tag, state.end.durable());
        }
        let rows: u64 = batches.iter().map(|batch| u64::from(batch.count())).sum();
        self.process.metrics.writer.rows_total.fetch_add(rows, Relaxed);
        self.process.metrics.writer.group_rows.record(rows);
        let bytes = batches.iter().map(|batch| batch.rows.body.len() as u64).sum();
        self.evictions.record_commit(batches.len(), bytes);
        let announce = |batch: UncommittedRowBatch| {
            let state = &self.streams[batch.stream];
            state.announce(&batch, self.sink.wants_frames(state.id), proof)
        };
        let blocks = batches.into_iter().map(announce).collect();
        self.sink.deliver(GroupCommitResult { blocks, outcomes });
        self.shared_core.signal_commit();
    }

    /// Confirms leadership before a claim is answered. If that fails, reports it to connection `token` instead.
    fn may_answer_claim(&mut self, stream: u32, token: u64) -> bool {
        let is_leader = self.store.link.confirm().is_ok();
        if !is_leader {
            let outcomes = vec![(token, stream, AppendOutcome::Unavailable)];
            self.sink.deliver(GroupCommitResult { blocks: Vec::new(), outcomes });
        }
        is_leader
    }

    fn refuse_claim(&mut self, stream: u32, token: u64) {
        if self.may_answer_claim(stream, token) {
            self.sink.superseded(stream, token);
        }
    }

    /// Returns a publisher's committed mark, loading and caching it if needed.
    fn mark(&mut self, index: usize, publisher: &SharedPublisherId) -> rusqlite::Result<PublisherSequenceMark> {
        let state = &mut self.streams[index];
        if let Some(mark) = state.marks.committed(publisher) {
            return Ok(mark);
        }
        let mark = self.store.read_mark(state.id, publisher)?;
        state.marks.insert(Arc::clone(publisher), mark);
        Ok(mark)
    }

    fn answer_claim(
        &mut self,
        index: usize,
        publisher: SharedPublisherId,
        token: u64,
        run: PublisherProcessIdentity,
        previous: Option<u64>,
    ) {
        if !self.may_answer_claim(self.streams[index].id, token) {
            return self.streams[index].release(&publisher, token);
        }
        let mark = self.mark(index, &publisher);
        let state = &mut self.streams[index];
        if let Some(previous) = previous {
            self.sink.superseded(state.id, previous);
        }
        let mark = match mark {
            Ok(mark) => mark,
            Err(error) => {
                tracing::error!(%error, stream = state.name, "cannot read a publisher's mark");
                self.sink.claim_failed(state.id, token, error.to_string());
                return;
            }
        };
        // Check again whether another instance has written under this publisher id. Only now does the last committed
        // sequence number include all frames that were queued before this connection asked for the id.
        if is_superseded_run(run, mark) {
            state.release(&publisher, token);
            return self.sink.superseded(state.id, token);
        }
        self.sink.claimed(state.id, token, mark);
    }

    /// Applies the checkpoint policy after a transaction and updates the writer's health and the WAL metrics.
    fn maybe_checkpoint(&mut self) {
        self.process.commits.set_blocked(self.store.is_in_doubt());
        if std::mem::take(&mut self.store.recovered) {
            self.checkpointer.request_reopen();
        }
        let (pages, page_bytes) = self.store.wal_pages();
        let action = self.checkpointer.after_commit(pages, page_bytes, &self.store.settings);
        if action == CheckpointAction::FinishInline {
            self.checkpointer.record_inline_checkpoint(self.store.checkpoint(), &self.store.settings);
        }
        let counters = &self.process.metrics.writer;
        counters.wal_bytes.store(pages * page_bytes, Relaxed);
        counters.checkpoints_total.store(self.checkpointer.checkpoint_count(), Relaxed);
        counters.receipts.store(self.store.receipt_count(), Relaxed);
    }
}
