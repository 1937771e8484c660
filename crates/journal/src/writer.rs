//! The writer thread: everything queued, one transaction, one sync, then delivery.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use streamcast_proto::Block;
use streamcast_proto::stream::marks::Mark;
use streamcast_proto::stream::offsets::CommitProof;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_proto::wire::run::Run;
use streamcast_sys::SharedCore;
use streamcast_sys::telemetry::{Telemetry, now_us};

use self::collect::Next;
use super::awake::Awake;
use super::checkpoint::{Checkpointer, Condition, Duty, UNSYNCED};
use super::encode;
use super::ends::Ends;
use super::error::JournalError;
use super::evict::{Evictions, Step, pause};
use super::gather::Gathering;
use super::group::{Alone, Bulk, Group, Weight};
use super::insert::Desk;
use super::job::{Append, ClaimRef, CommitSink, GroupCommit, Job};
use super::lock::RootLock;
use super::office::{Errand, Office};
use super::plan::{Batch, Holder, OUT_OF_SERVICE, Plan, StreamState};
use super::reserve::Reserve;
use super::sender::{Command, JobSender};
use super::store::Store;
use super::thread::{WRITER_SLICE_NS, ask_for_slices, pin_to};
use super::waiting::Waiting;

mod collect;

/// Quiet time after which the write-ahead log is moved into the file although it is short.
const IDLE: Duration = Duration::from_millis(200);

/// The running writer. Dropping it stops it without waiting.
pub struct Writer {
    commands: Sender<Command>,
    core: Arc<SharedCore>,
    file: Condition,
    done: Receiver<()>,
    thread: JoinHandle<()>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("queued", &self.commands.len()).finish_non_exhaustive()
    }
}

impl Writer {
    pub(super) fn start(
        lock: RootLock,
        store: Store,
        (records, streams): (Vec<StreamRecord>, Vec<StreamState>),
        sink: Box<dyn CommitSink>,
        telemetry: Arc<Telemetry>,
        core: Option<usize>,
        shared: Arc<SharedCore>,
    ) -> Result<Self, JournalError> {
        let (commands, queue) = unbounded();
        let (finished, done) = bounded(1);
        let mut reserve = Reserve::new(&store.path, store.settings.wal_reserve_bytes);
        reserve.begin()?;
        let ends = Ends::open(lock.root(), &records);
        let checkpointer = Checkpointer::start(&store.path, &store.settings.checkpoint_cores)?;
        let file = checkpointer.condition();
        let index = streams.iter().enumerate().map(|(index, state)| (state.id, index)).collect();
        let backlog = VecDeque::new();
        let (evictions, gathering) = (Evictions::default(), Gathering::default());
        let awake = Awake::start(core.filter(|_| store.settings.keep_awake), Arc::clone(&shared));
        let waiting = Waiting::new(store.settings.has_own_core);
        telemetry.writer.receipts.store(store.receipts(), Relaxed);
        let worker = Worker {
            store,
            checkpointer,
            reserve,
            ends,
            streams,
            index,
            sink,
            telemetry,
            queue,
            backlog,
            alone: Alone::new(),
            bulk: Bulk::new(),
            is_closed: false,
            evictions,
            gathering,
            waiting,
            awake,
            everyone_waits: false,
            shared: Arc::clone(&shared),
        };
        let name = "sc-writer".to_owned();
        let thread = std::thread::Builder::new()
            .name(name.clone())
            .spawn(move || {
                pin_to(core.as_slice());
                ask_for_slices(WRITER_SLICE_NS);
                worker.run();
                // The root is given up only after the database is closed.
                drop(lock);
                let _ = finished.send(());
            })
            .map_err(|source| JournalError::Thread { name, source })?;
        Ok(Self { commands, core: shared, file, done, thread })
    }

    /// A sender for jobs.
    #[must_use]
    pub fn sender(&self) -> JobSender {
        JobSender { queue: self.commands.clone(), core: Arc::clone(&self.core) }
    }

    /// What a shard on the writer's core should know of the writer.
    #[must_use]
    pub fn core(&self) -> Arc<SharedCore> {
        Arc::clone(&self.core)
    }

    /// Whether the writer still runs; it ends by itself only by a panic.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !self.thread.is_finished()
    }

    /// Whether a sync of the journal's file has failed. The system may have dropped pages that count as written then, so
    /// what is read from here on may be old; only a process that starts with the write-ahead log knows better.
    #[must_use]
    pub fn has_lost_a_sync(&self) -> bool {
        self.file.is_broken()
    }

    /// Commits and delivers all that is queued, moves the write-ahead log into the file, closes it and gives
    /// the data root up. Jobs sent afterwards are given back or dropped.
    ///
    /// # Errors
    /// When that takes longer than `deadline` or the writer panicked.
    pub fn stop(self, deadline: Duration) -> Result<(), JournalError> {
        // A failed send means the thread is gone; joining tells why.
        let _ = self.commands.send(Command::Stop);
        match self.done.recv_timeout(deadline) {
            Err(RecvTimeoutError::Timeout) => Err(JournalError::StopTimeout { seconds: deadline.as_secs_f64() }),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => {
                self.thread.join().map_err(|_| JournalError::WriterPanicked)
            }
        }
    }

    /// As [`Writer::stop`], for a write-ahead log that was deleted: it waits for as long as a reader keeps that out of the file.
    ///
    /// # Errors
    /// When the writer panicked.
    pub fn stop_and_save_log(self) -> Result<(), JournalError> {
        self.file.has_lost_its_log();
        self.stop(Duration::MAX)
    }
}

struct Worker {
    store: Store,
    checkpointer: Checkpointer,
    reserve: Reserve,
    ends: Ends,
    streams: Vec<StreamState>,
    index: HashMap<u32, usize>,
    sink: Box<dyn CommitSink>,
    telemetry: Arc<Telemetry>,
    queue: Receiver<Command>,
    /// Jobs of the last [`Command::Jobs`] that are still to be taken.
    backlog: VecDeque<Job>,
    alone: Alone,
    bulk: Bulk,
    is_closed: bool,
    evictions: Evictions,
    gathering: Gathering,
    waiting: Waiting,
    awake: Awake,
    /// Whether nothing came while the last transaction was on its way.
    everyone_waits: bool,
    /// The core, with a shard that may be there as well.
    shared: Arc<SharedCore>,
}

/// Whether a run that is back would take another's rows for those whose replies it has lost.
fn is_overtaken(run: Run, mark: Mark) -> bool {
    mark.run != run.id && run.after.is_some_and(|after| after < mark.last_seq)
}

impl Worker {
    fn run(mut self) {
        let mut stopping = false;
        loop {
            let first = if stopping || self.has_aside() { self.next_now() } else { self.wait() };
            if first.is_none() && !self.has_aside() {
                break;
            }
            let group = self.collect(first);
            stopping |= group.stop;
            let begun = Instant::now();
            self.process(group);
            if stopping {
                continue;
            }
            if self.evictions.is_due() {
                self.evict();
            }
            let overdue_bytes = self.telemetry.writer.overdue_bytes.load(Relaxed);
            if overdue_bytes > 0 {
                std::thread::sleep(pause(begun.elapsed(), overdue_bytes));
            }
        }
        // The last connection that closes takes the log away, which has to be the writer's.
        self.checkpointer.close();
        if self.checkpointer.is_nameless() {
            self.store.save_log();
        } else if !self.checkpointer.is_broken() {
            self.checkpointer.finished(self.store.checkpoint(), &self.store.settings);
        }
        if self.checkpointer.is_broken() {
            self.store.keep_log();
        }
    }

    /// The next thing to do; uses the first quiet moments to extend the log and have it moved.
    fn wait(&mut self) -> Option<Next> {
        loop {
            if let Some(next) = self.next_now() {
                return Some(next);
            }
            self.reserve.resume();
            if self.reserve.step() {
                continue;
            }
            self.shared.rests();
            let lull = self.evictions.lull();
            let command = match self.waiting.receive(&self.queue, Instant::now() + lull.unwrap_or(IDLE), &self.shared) {
                Ok(command) => command,
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) if lull.is_some() => {
                    self.evict();
                    continue;
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.checkpointer.when_idle();
                    self.store.idle_until(&self.queue)?
                }
            };
            self.shared.works();
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    fn process(&mut self, group: Group) {
        let mut shared = Plan::default();
        let mut weights = Vec::with_capacity(group.jobs.len());
        let mut alone = Vec::new();
        let mut claims = Vec::new();
        for job in group.jobs {
            match job {
                Job::Append(append) => {
                    // An insert that was carried out in an earlier service is still answered from its receipt.
                    let is_due = |index: &usize| append.insert.is_some() || self.streams[*index].is_in(append.service);
                    let Some(index) = self.index.get(&append.stream).copied().filter(is_due) else {
                        // The stream's own counters went with it. This one is everybody's.
                        self.telemetry.writer.queued_bytes.fetch_sub(append.rows.body.len() as i64, Relaxed);
                        shared.refuse(append.token, append.stream, OUT_OF_SERVICE.to_owned());
                        continue;
                    };
                    let weight = Weight::new(index, &append, self.streams[index].is_in(append.service));
                    // Whether the claim holds is a matter of the frame's place in the queue.
                    let admitted = self.streams[index].admit(&append);
                    if self.streams[index].group_commit || self.streams[index].is_hurried {
                        weights.push(weight);
                        self.plan(&mut shared, index, append, admitted);
                    } else {
                        alone.push((append, weight, admitted));
                    }
                }
                Job::Claim { stream, service, publisher, token, has_left, read_at, run } => {
                    let index = self.index.get(&stream).copied();
                    let Some(index) = index.filter(|index| self.streams[*index].is_in(service)) else {
                        self.sink.claim_failed(stream, token, OUT_OF_SERVICE.to_owned());
                        continue;
                    };
                    // Until it is answered it would hold the name, and keep out the run whose rows these are.
                    if run.after.is_some() && self.mark(index, &publisher).is_ok_and(|mark| is_overtaken(run, mark)) {
                        self.sink.superseded(stream, token);
                        continue;
                    }
                    let held = &mut self.streams[index].claims;
                    // One that is back and finds another run there has missed its 4409.
                    let is_ousted = |it: &Holder| run.after.is_some() && it.run != run.id;
                    if held.get(&publisher).is_some_and(|it| is_ousted(it) || has_left || it.since > Some(read_at)) {
                        self.sink.superseded(stream, token);
                        continue;
                    }
                    // One that has left keeps the name from nobody, however late it was read.
                    let holder = Holder { token, since: (!has_left).then_some(read_at), run: run.id };
                    let older = held.insert(Arc::clone(&publisher), holder).map(|older| older.token);
                    claims.push((index, publisher, token, run, older.filter(|older| *older != token)));
                }
                Job::Release { stream, publisher, token } => {
                    let Some(index) = self.index.get(&stream).copied() else { continue };
                    self.streams[index].release(&publisher, token);
                }
                Job::Evict { stream, below } => {
                    self.evictions.ask(stream, below);
                }
                Job::Note(..) | Job::Hurry(_) | Job::Errand(_) => debug_assert!(false, "no group has them"),
            }
        }
        self.carry_out(shared, &weights);
        for (append, weight, admitted) in alone {
            let mut plan = Plan::default();
            self.plan(&mut plan, weight.stream, append, admitted);
            self.carry_out(plan, &[weight]);
        }
        for (index, publisher, token, run, older) in claims {
            self.answer_claim(index, publisher, token, run, older);
        }
        if let Some(errand) = group.errand {
            self.run_errand(errand);
        }
    }

    fn run_errand(&mut self, errand: Errand) {
        let (mut moved, mut answer) = (Vec::new(), None);
        self.store.lend(|connection, path, commit_failed, receipts| {
            let (streams, index, checkpointer) = (&mut self.streams, &mut self.index, &mut self.checkpointer);
            answer = errand.run(&mut Office {
                connection,
                path,
                streams,
                index,
                checkpointer,
                reserve: &mut self.reserve,
                ends: &mut self.ends,
                is_closed: &mut self.is_closed,
                commit_failed,
                receipts,
                moved: &mut moved,
            });
        });
        if !moved.is_empty() {
            let blocks = moved.into_iter().map(|(stream, block, ts_us)| (stream, Arc::new(block), 0, ts_us));
            let blocks = blocks.collect();
            self.sink.deliver(GroupCommit { blocks, outcomes: Vec::new() });
        }
        if let Some(answer) = answer {
            answer();
        }
        self.tend_log();
    }

    fn plan(&mut self, plan: &mut Plan, index: usize, mut append: Append, admitted: Option<u64>) {
        let state = &mut self.streams[index];
        if let Some(insert) = append.insert.take() {
            let (store, stream, now_us) = (&self.store, state.id, now_us());
            let find = |keyed: &_| store.find_receipt(stream, keyed, now_us);
            let has_room = insert.keyed.is_none() || store.has_room_for_receipt(plan.receipts.len(), now_us);
            plan.insert(index, state, (append, *insert), Desk { now_us, has_room, find });
        } else if let Some(run) = admitted {
            let (store, stream) = (&self.store, state.id);
            plan.add(index, state, append, run, |publisher| store.read_mark(stream, publisher));
        } else {
            plan.lose(append.token, append.stream);
        }
    }

    /// Commits one transaction and delivers what came of it: counters, blocks, answers, in this order.
    fn carry_out(&mut self, plan: Plan, weights: &[Weight]) {
        if plan.is_empty() {
            // Only duplicates and gaps, judged by what is on disk: nothing to write.
            self.gathering.dropped();
            self.take_off(weights);
            self.answer(plan, None);
            return;
        }
        let started = Instant::now();
        let frames = weights.iter().map(|weight| weight.frames).sum();
        self.awake.begun(started, self.everyone_waits || self.gathering.is_one_each(frames));
        let committed = if self.checkpointer.is_broken() {
            Err(UNSYNCED.to_owned())
        } else {
            self.store.commit(&plan, &self.streams, now_us())
        };
        let elapsed = started.elapsed();
        self.everyone_waits = self.backlog.is_empty() && self.queue.is_empty() && !self.has_aside();
        self.take_off(weights);
        let counters = &self.telemetry.writer;
        match committed {
            Ok(proof) => {
                counters.commits_total.fetch_add(1, Relaxed);
                counters.frames_total.fetch_add(plan.stored_frames() as u64, Relaxed);
                counters.commit_us.record(elapsed.as_micros() as u64);
                // Beforehand: a shard on this core may take it as soon as it has the answers.
                self.shared.awaits(self.gathering.will_await());
                self.deliver(plan, &proof);
                self.gathering.answered(elapsed, started + elapsed);
            }
            Err(detail) => {
                self.gathering.dropped();
                counters.failed_commits_total.fetch_add(1, Relaxed);
                self.answer(plan, Some(&detail));
            }
        }
        self.tend_log();
    }

    /// Frames leave the count of what is queued once their outcome is known.
    fn take_off(&self, weights: &[Weight]) {
        for weight in weights {
            self.telemetry.writer.queued_bytes.fetch_sub(weight.bytes as i64, Relaxed);
            if let Some(counters) = &self.streams[weight.stream].counters {
                counters.queued_rows.fetch_sub(weight.rows as i64, Relaxed);
            }
        }
    }

    /// Answers frames of a transaction that failed with `failure`, or that had nothing to write.
    fn answer(&mut self, plan: Plan, failure: Option<&str>) {
        let outcomes = match failure {
            Some(detail) => plan.abandon(&mut self.streams, detail),
            None => plan.without_writing(),
        };
        if !outcomes.is_empty() {
            self.sink.deliver(GroupCommit { blocks: Vec::new(), outcomes });
        }
    }

    /// Advances the ends, encodes the rows and hands them over.
    fn deliver(&mut self, plan: Plan, proof: &CommitProof) {
        let (batches, outcomes) = plan.settle(&mut self.streams, proof);
        for state in batches.iter().map(|batch| &self.streams[batch.stream]) {
            self.ends.note(state.id, state.tag, state.end.durable());
        }
        let rows: u64 = batches.iter().map(|batch| u64::from(batch.count())).sum();
        self.telemetry.writer.rows_total.fetch_add(rows, Relaxed);
        self.telemetry.writer.group_rows.record(rows);
        let bytes = batches.iter().map(|batch| batch.rows.body.len() as u64).sum();
        self.evictions.committed(batches.len(), bytes);
        let blocks = batches.into_iter().map(|batch| self.encode(&batch, proof)).collect();
        self.sink.deliver(GroupCommit { blocks, outcomes });
        self.shared.answered(bytes);
    }

    fn encode(&self, batch: &Batch, proof: &CommitProof) -> (u32, Arc<Block>, u32, i64) {
        let state = &self.streams[batch.stream];
        let encode = if self.sink.wants_frames(state.id) { encode::block } else { encode::unsent };
        let (block, frame_bytes) = encode(batch.first.settle(proof), &batch.rows, &batch.runs);
        let (count, last_ts_us) = (batch.count(), batch.last_ts_us());
        if let Some(counters) = &state.counters {
            counters.end_offset.store(state.end.durable(), Release);
            counters.rows_total.fetch_add(u64::from(count), Relaxed);
            counters.frame_bytes_total.fetch_add(frame_bytes, Relaxed);
            counters.last_send_us.store(last_ts_us, Relaxed);
            counters.last_send_after_us.store(counters.started.1.elapsed().as_micros() as i64, Relaxed);
        }
        (state.id, Arc::new(block), count, last_ts_us)
    }

    /// The settled mark of a publisher.
    fn mark(&mut self, index: usize, publisher: &ClaimRef) -> rusqlite::Result<Mark> {
        let state = &mut self.streams[index];
        if let Some(mark) = state.marks.settled(publisher) {
            return Ok(mark);
        }
        let mark = self.store.read_mark(state.id, publisher)?;
        state.marks.admit(Arc::clone(publisher), mark);
        Ok(mark)
    }

    fn answer_claim(&mut self, index: usize, publisher: ClaimRef, token: u64, run: Run, older: Option<u64>) {
        let mark = self.mark(index, &publisher);
        let state = &mut self.streams[index];
        if let Some(older) = older {
            self.sink.superseded(state.id, older);
        }
        let mark = match mark {
            Ok(mark) => mark,
            Err(error) => {
                tracing::error!(%error, stream = state.name, "a publisher's mark cannot be read");
                self.sink.claim_failed(state.id, token, error.to_string());
                return;
            }
        };
        // Only here does the mark cover all that was queued.
        if is_overtaken(run, mark) {
            state.release(&publisher, token);
            return self.sink.superseded(state.id, token);
        }
        self.sink.claimed(state.id, token, mark.last_seq, mark.last_offset);
    }

    /// Deletes a few of the batches that are not needed any more.
    fn evict(&mut self) {
        let Some((stream, below)) = self.evictions.next() else { return };
        // A stream that was detached meanwhile keeps its rows until somebody asks again, and so do all after a failed sync.
        let index = self.index.get(&stream).copied().filter(|_| !self.checkpointer.is_broken());
        let Some(index) = index else { return self.evictions.stepped(Step::default()) };
        let counters = &self.telemetry.writer;
        let step = match self.store.evict(&self.streams[index], below, self.evictions.budget()) {
            Ok(step) => {
                counters.evicted_batches_total.fetch_add(step.batches, Relaxed);
                counters.evicted_bytes_total.fetch_add(step.bytes, Relaxed);
                if step.more {
                    self.evictions.ask(stream, below);
                }
                if let (Some(cut), Some(counters)) = (step.cut, &self.streams[index].counters) {
                    counters.lake.evicted(cut);
                }
                if step.batches > 0 {
                    self.tend_log();
                }
                step
            }
            Err(error) => {
                tracing::warn!(%error, stream = self.streams[index].name, "rows that were moved cannot be deleted yet");
                self.tend_log();
                Step::default()
            }
        };
        self.evictions.stepped(step);
    }

    /// Keeps the write-ahead log short.
    fn tend_log(&mut self) {
        if std::mem::take(&mut self.store.made_good) {
            self.checkpointer.made_good();
        }
        let (pages, page_bytes) = self.store.wal_pages();
        let duty = self.checkpointer.after_commit(pages, page_bytes, &self.store.settings);
        if duty == Duty::Finish {
            self.checkpointer.finished(self.store.checkpoint(), &self.store.settings);
        }
        let counters = &self.telemetry.writer;
        counters.wal_bytes.store(pages * page_bytes, Relaxed);
        counters.checkpoints_total.store(self.checkpointer.passes(), Relaxed);
        counters.receipts.store(self.store.receipts(), Relaxed);
    }
}
