//! Test fixture: a running journal whose sink records every event.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use streamcast_proto::{
    DurableStreamSpec, EncodedFrameBatch, PublisherProcessIdentity, ReplayDecision, ReplayStartRequest, RowBatch,
    RowFrameEncoder, SequenceNumber, frame_payload, split_first_frame,
};
use streamcast_sys::{ProcessState, SharedStreamState};

use crate::{
    AdminJob, AppendOutcome, AppendRequest, Command, CommandOutcome, CommitResultListener, EmptyArchive,
    GroupCommitResult, IdempotencyKey, JobSender, Journal, JournalAccess as _, JournalError, JournalSettings,
    JournalWriter, ReaderPool, ReaderPoolHandle, ReplayFilter, ReplayPage, ReplayPageRequest, RowArchive,
    RowErasureOutcome, RowPage, WriterAdminHandle, WriterJob, open_journal,
};

/// Generous timeout that only a failing test reaches.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// One call to the commit sink, as recorded by [`RecordingSink`].
#[derive(Debug)]
pub(super) enum SinkEvent {
    Commit(GroupCommitResult),
    Claimed { token: u64, last_seq: u64, last_offset: Option<i64> },
    ClaimFailed,
    Validate(crate::FrameValidationRequest),
    Superseded { token: u64 },
    SetInterest { stream: u32, shard: usize, on: bool },
}

/// Id of the stream for which the recording sink reports no subscribers.
pub(super) const UNSUBSCRIBED_STREAM: u32 = 7;

pub(super) struct RecordingSink(pub Sender<SinkEvent>);

impl CommitResultListener for RecordingSink {
    fn wants_frames(&self, stream: u32) -> bool {
        stream != UNSUBSCRIBED_STREAM
    }

    fn deliver(&mut self, commit: GroupCommitResult) {
        let _ = self.0.send(SinkEvent::Commit(commit));
    }

    fn claimed(&mut self, _stream: u32, token: u64, mark: streamcast_proto::PublisherSequenceMark) {
        let _ = self.0.send(SinkEvent::Claimed { token, last_seq: mark.last_seq, last_offset: mark.last_offset });
    }

    fn claim_failed(&mut self, _stream: u32, _token: u64, _detail: String) {
        let _ = self.0.send(SinkEvent::ClaimFailed);
    }

    fn superseded(&mut self, _stream: u32, token: u64) {
        let _ = self.0.send(SinkEvent::Superseded { token });
    }

    fn set_interest(&mut self, stream: u32, shard: usize, on: bool) {
        let _ = self.0.send(SinkEvent::SetInterest { stream, shard, on });
    }

    fn validate(&mut self, request: crate::FrameValidationRequest) -> bool {
        self.0.send(SinkEvent::Validate(request)).is_ok()
    }
}

pub(super) fn spec(name: &str) -> DurableStreamSpec {
    DurableStreamSpec {
        name: name.to_owned(),
        schema_canonical: r#"{"type":"object","properties":{},"required":[]}"#.to_owned(),
        sort_by: Vec::new(),
        exactly_once: true,
        group_commit: true,
    }
}

/// Runs `work` as an admin task and returns its result.
pub(super) fn run_admin<T: Send + 'static>(
    rig: &TestJournal,
    work: impl FnOnce(&mut WriterAdminHandle<'_>) -> T + Send + 'static,
) -> T {
    let (answer, answered) = bounded(1);
    rig.send(WriterJob::Admin(AdminJob::task(move |context| answer.send(work(context)).unwrap_or_default())));
    answered.recv_timeout(TEST_TIMEOUT).expect("the writer answers")
}

/// Waits until no background checkpoint is running. The checkpoint thread can be descheduled for any number of commits.
pub(super) fn wait_for_checkpoint(rig: &TestJournal) {
    run_admin(rig, |context| context.writer.checkpointer.wait());
}

/// Settings with a small WAL, so that tests reach its limits quickly.
pub(super) fn settings() -> JournalSettings {
    JournalSettings { wal_reserve_bytes: 1 << 20, ..JournalSettings::default() }
}

/// Builds an unfiltered page request for `offsets`.
pub(super) fn request(
    stream: u32,
    offsets: std::ops::Range<i64>,
    reply: Box<dyn FnOnce(ReplayPage) + Send>,
) -> ReplayPageRequest {
    let (from, until) = (offsets.start, offsets.end);
    ReplayPageRequest {
        stream,
        from,
        until,
        max_bytes: 1 << 20,
        budget: None,
        filter: None,
        requester: None,
        encoder: RowPage::default(),
        reply,
    }
}

pub(super) fn rows<T: AsRef<str>>(rows: &[T]) -> RowBatch {
    let mut batch = RowBatch::default();
    for row in rows {
        batch.body.extend_from_slice(row.as_ref().as_bytes());
        batch.body.push(b'\n');
        batch.ends.push(batch.body.len() as u32);
    }
    batch
}

/// A running journal with its writer, reader pool and recorded sink events.
pub(super) struct TestJournal {
    pub writer: JournalWriter,
    pub jobs: JobSender,
    pub events: Receiver<SinkEvent>,
    pub process: Arc<ProcessState>,
    pub shared: Vec<Arc<SharedStreamState>>,
    pub readers: ReaderPool,
    pub reader: ReaderPoolHandle,
}

impl TestJournal {
    /// Starts a journal at `root` with `specs` as streams 1, 2 and so on.
    pub(crate) fn start(root: &Path, specs: &[DurableStreamSpec]) -> Self {
        Self::start_with(root, specs, settings())
    }

    pub(crate) fn start_with(root: &Path, specs: &[DurableStreamSpec], settings: JournalSettings) -> Self {
        Self::start_with_archive(root, specs, settings, Arc::new(EmptyArchive))
    }

    /// Starts a journal whose readers fall back to `archive` for evicted rows.
    pub(crate) fn start_with_archive(
        root: &Path,
        specs: &[DurableStreamSpec],
        settings: JournalSettings,
        archive: Arc<dyn RowArchive>,
    ) -> Self {
        let mut journal = open_journal(root, settings).expect("the journal opens");
        let mut shared = Vec::new();
        for spec in specs {
            let record = journal.declare(spec).expect("the stream is declared");
            let counter = Arc::new(SharedStreamState::new(&record.name, true, Some(record.end_offset)));
            journal.attach_state(record.id, Arc::clone(&counter));
            shared.push(counter);
        }
        Self::run(journal, shared, &archive)
    }

    fn run(journal: Journal, shared: Vec<Arc<SharedStreamState>>, archive: &Arc<dyn RowArchive>) -> Self {
        let process = Arc::new(ProcessState::new(1));
        let (sender, events) = unbounded();
        let path = journal.path().to_owned();
        let writer =
            journal.start(Box::new(RecordingSink(sender)), Arc::clone(&process), None).expect("the writer starts");
        let readers = ReaderPool::start(&path, archive, 1, || (), Arc::clone(&process)).expect("the readers start");
        let (jobs, reader) = (writer.sender(), readers.handle());
        Self { writer, jobs, events, process, shared, readers, reader }
    }

    /// Runs all steps of `command` on the writer.
    pub(crate) fn apply(&self, command: Command) -> Result<CommandOutcome, JournalError> {
        self.writer.handle().apply(command)
    }

    pub(crate) fn erase(
        &self,
        stream: u32,
        offsets: &[i64],
        key: Option<&IdempotencyKey>,
        now_us: i64,
    ) -> Result<RowErasureOutcome, JournalError> {
        let (offsets, idempotency_key) = (offsets.to_vec(), key.cloned());
        match self.apply(Command::Erase { stream, offsets, idempotency_key, now_us, replacements: None })? {
            CommandOutcome::Erasure(outcome) => Ok(outcome),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn stop(self) {
        drop(self.readers);
        self.writer.stop(TEST_TIMEOUT).expect("the writer stops");
    }

    /// Generation that the stream had when the journal started.
    pub(crate) fn generation(&self, stream: u32) -> u64 {
        self.shared.get(stream as usize - 1).map_or(0, |shared| shared.generation)
    }

    /// Blocks the writer until the returned sender is dropped.
    pub(crate) fn hold(&self) -> std::sync::mpsc::Sender<()> {
        let (release, wait) = std::sync::mpsc::channel();
        self.send(WriterJob::Admin(AdminJob::task(move |_| wait.recv().unwrap_or_default())));
        release
    }

    pub(crate) fn send(&self, job: WriterJob) {
        if let WriterJob::Append(append) = &job {
            self.process.load.queued_bytes.fetch_add(append.rows.body.len() as i64, Relaxed);
            if let Some(shared) = self.shared.get(append.stream as usize - 1) {
                shared.queued_rows.fetch_add(append.rows.ends.len() as i64, Relaxed);
            }
        }
        self.jobs.send(job).expect("the writer runs");
    }

    pub(crate) fn append<T: AsRef<str>>(&self, stream: u32, token: u64, ts_us: i64, frame: &[T]) {
        self.send(WriterJob::Append(AppendRequest {
            stream,
            generation: self.generation(stream),
            token,
            claim: None,
            first_seq: None,
            rows: rows(frame),
            frames: Default::default(),
            ts_us,
            insert: None,
        }));
    }

    pub(crate) fn append_as<T: AsRef<str>>(&self, publisher: &str, token: u64, seq: u64, frame: &[T]) {
        self.send(WriterJob::Append(AppendRequest {
            stream: 1,
            generation: self.generation(1),
            token,
            claim: Some(publisher.into()),
            first_seq: Some(SequenceNumber::Small(seq)),
            rows: rows(frame),
            frames: Default::default(),
            ts_us: 1,
            insert: None,
        }));
    }

    pub(crate) fn claim(&self, publisher: &str, token: u64) {
        self.send(WriterJob::Claim {
            stream: 1,
            generation: self.generation(1),
            publisher: publisher.into(),
            token,
            is_disconnected: false,
            read_at: std::time::Instant::now(),
            run: PublisherProcessIdentity::default(),
            principal: None,
            max_owned_ids: None,
        });
    }

    pub(crate) fn event(&self) -> SinkEvent {
        self.events.recv_timeout(TEST_TIMEOUT).expect("the writer answers")
    }

    /// Waits for the next `count` outcomes and returns them with their connection tokens.
    pub(crate) fn outcomes(&self, count: usize) -> Vec<(u64, AppendOutcome)> {
        let mut outcomes = Vec::new();
        while outcomes.len() < count {
            if let SinkEvent::Commit(commit) = self.event() {
                outcomes.extend(commit.outcomes.into_iter().map(|(token, _, outcome)| (token, outcome)));
            }
        }
        outcomes
    }

    /// Waits for the next successful claim and returns its mark.
    pub(crate) fn claimed(&self) -> (u64, Option<i64>) {
        loop {
            if let SinkEvent::Claimed { last_seq, last_offset, .. } = self.event() {
                return (last_seq, last_offset);
            }
        }
    }

    pub(crate) fn resolve(&self, stream: u32, request: ReplayStartRequest) -> ReplayDecision {
        let (reply, answer) = bounded(1);
        let reply = Box::new(move |resolution| reply.send(resolution).unwrap_or_default());
        let _requester = self.reader.resolve(stream, request, reply);
        answer.recv_timeout(TEST_TIMEOUT).expect("the reader answers")
    }

    /// Submits a page request without waiting for the reply.
    pub(crate) fn request_page(&self, stream: u32) -> crossbeam_channel::Receiver<ReplayPage> {
        let (answer, answered) = bounded(1);
        let reply = Box::new(move |page| answer.send(page).unwrap_or_default());
        self.reader.page(request(stream, 1..100, reply));
        answered
    }

    pub(crate) fn page(
        &self,
        stream: u32,
        from: i64,
        until: i64,
        max_bytes: usize,
        filter: Option<ReplayFilter>,
    ) -> ReplayPage {
        let (reply, answer) = bounded(1);
        let reply = Box::new(move |page| reply.send(page).unwrap_or_default());
        self.reader.page(ReplayPageRequest { max_bytes, filter, ..request(stream, from..until, reply) });
        answer.recv_timeout(TEST_TIMEOUT).expect("the reader answers")
    }

    /// Replays `[from, until)` and returns the frames and the number of pages.
    pub(crate) fn replay(&self, stream: u32, from: i64, until: i64, max_bytes: usize) -> (Vec<u8>, usize) {
        let (mut all, mut next, mut pages) = (Vec::new(), from, 0);
        loop {
            match self.page(stream, next, until, max_bytes, None) {
                ReplayPage::Rows { data, next: after, done, rows } => {
                    assert!(done || after > next, "a page makes progress");
                    assert!(rows <= 1 || data.bytes() <= max_bytes, "a page of {rows} rows exceeds the size limit");
                    all.append(&mut frames_of(&data));
                    next = after;
                    pages += 1;
                    if done {
                        return (all, pages);
                    }
                }
                ReplayPage::Failed(detail) => panic!("the page failed: {detail}"),
            }
        }
    }
}

/// Encodes a page as WebSocket frames, for comparison with the live frames.
pub(super) fn frames_of(page: &RowPage) -> Vec<u8> {
    let (mut frames, mut framer) = (Vec::new(), RowFrameEncoder::default());
    page.iter().for_each(|row| framer.push(&mut frames, Some(row.offset), row.ts_us, row.json));
    frames
}

/// Splits `bytes` into WebSocket frames and returns their payloads.
pub(super) fn texts(mut bytes: &[u8]) -> Vec<String> {
    let mut texts = Vec::new();
    while !bytes.is_empty() {
        let (frame, rest) = split_first_frame(bytes).expect("a whole frame");
        texts.push(String::from_utf8(frame_payload(frame).to_vec()).expect("text"));
        bytes = rest;
    }
    texts
}

pub(super) fn block_texts(block: &EncodedFrameBatch) -> Vec<String> {
    (0..block.count())
        .map(|index| String::from_utf8(frame_payload(block.frame(index)).to_vec()).expect("text"))
        .collect()
}

pub(super) fn ok(first: i64, count: u32) -> AppendOutcome {
    AppendOutcome::Ok { prior: Vec::new(), first, count, dropped: Vec::new() }
}
