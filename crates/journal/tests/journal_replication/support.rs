//! An in-memory log, a running journal that records its results, and a dump of the replicated tables.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, mpsc};
use std::time::{Duration, Instant};

use streamcast_journal::{
    AdminJob, AppendOutcome, AppendRequest, Command, CommitLog, CommitLogError, CommitResultListener,
    FrameValidationRequest, FrameValidationResult, GroupCommitResult, HttpInsertPreconditions, IdempotencyKey,
    IdempotentRequestKind, JobSender, Journal, JournalAccess, JournalHandle, JournalRowReader, JournalSettings,
    JournalWriter, LogPosition, LogRecord, WriterAdminHandle, WriterJob, open_journal,
};
use streamcast_proto::{DurableStreamSpec, PublisherProcessIdentity, RowBatch, SequenceNumber, frame_payload};
use streamcast_sys::{ProcessState, SharedStreamState};

/// Generous timeout that only a failing test reaches.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LogBehavior {
    #[default]
    Synchronous,
    Asynchronous,
    Fenced,
    /// Stores bodies, but never answers.
    Silent,
}

#[derive(Default)]
pub(crate) struct LogState {
    pub behavior: LogBehavior,
    pub records: Vec<LogRecord>,
    pub barriers: usize,
    held: Option<Vec<u8>>,
}

impl LogState {
    fn push(&mut self, bodies: Vec<Vec<u8>>) -> LogPosition {
        let slot = self.records.len() as u64 + 1;
        let position = LogPosition { slot, digest: [slot as u8; 32] };
        self.records.push(LogRecord { position, bodies });
        position
    }
}

#[derive(Clone, Default)]
pub(crate) struct MemoryLog(Arc<Mutex<LogState>>);

impl MemoryLog {
    pub(crate) fn state(&self) -> MutexGuard<'_, LogState> {
        self.0.lock().unwrap()
    }

    pub(crate) fn records(&self) -> Vec<LogRecord> {
        self.state().records.clone()
    }
}

pub(crate) fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl CommitLog for MemoryLog {
    fn append(
        &mut self,
        _: u64,
        body: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Result<Option<LogPosition>, CommitLogError> {
        let mut state = self.state();
        match state.behavior {
            LogBehavior::Synchronous => Ok(Some(state.push(vec![body]))),
            LogBehavior::Asynchronous => {
                state.held = Some(body);
                Ok(None)
            }
            LogBehavior::Fenced => Err(CommitLogError::Fenced),
            LogBehavior::Silent => {
                state.push(vec![body]);
                drop(state);
                wait_until(give_up);
                Err(CommitLogError::Abandoned)
            }
        }
    }

    fn committed(&mut self) {
        let mut state = self.state();
        if let Some(body) = state.held.take() {
            state.push(vec![body]);
        }
    }

    fn barrier(&mut self, _: &dyn Fn() -> bool) -> Result<(), CommitLogError> {
        let mut state = self.state();
        state.barriers += 1;
        if state.behavior == LogBehavior::Fenced { Err(CommitLogError::Fenced) } else { Ok(()) }
    }
}

/// The text of each row's frame, by stream id and offset.
pub(crate) type Frames = BTreeMap<(u32, i64), String>;

/// The writer's answer to an append or a claim.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Outcome(AppendOutcome),
    Claimed(u64),
    Refused,
}

struct Listener {
    answers: mpsc::Sender<Answer>,
    frames: Arc<Mutex<Frames>>,
    jobs: Arc<OnceLock<JobSender>>,
}

impl CommitResultListener for Listener {
    fn wants_frames(&self, _: u32) -> bool {
        true
    }

    fn deliver(&mut self, commit: GroupCommitResult) {
        let mut frames = self.frames.lock().unwrap();
        for (stream, block, _, _) in commit.blocks {
            let first = block.end_offset.unwrap() - block.count() as i64;
            for index in 0..block.count() {
                let text = String::from_utf8(frame_payload(block.frame(index)).to_vec()).unwrap();
                assert_eq!(frames.insert((stream, first + index as i64), text), None, "an offset is delivered once");
            }
            block.erased_offsets.iter().for_each(|offset| drop(frames.remove(&(stream, *offset))));
        }
        commit.outcomes.into_iter().for_each(|(_, _, outcome)| drop(self.answers.send(Answer::Outcome(outcome))));
    }

    fn claimed(&mut self, _: u32, _: u64, mark: streamcast_proto::PublisherSequenceMark) {
        drop(self.answers.send(Answer::Claimed(mark.last_seq)));
    }

    fn claim_failed(&mut self, _: u32, _: u64, _: String) {
        drop(self.answers.send(Answer::Refused));
    }

    fn superseded(&mut self, _: u32, _: u64) {
        drop(self.answers.send(Answer::Refused));
    }

    fn set_interest(&mut self, _: u32, _: usize, _: bool) {}

    fn validate(&mut self, request: FrameValidationRequest) -> bool {
        let (stream, version, verdicts) = (request.stream, request.validator.version, vec![None; request.frames.len()]);
        self.jobs.wait().send(WriterJob::Validated(FrameValidationResult { stream, version, verdicts })).is_ok()
    }
}

pub(crate) fn spec(name: &str) -> DurableStreamSpec {
    DurableStreamSpec {
        name: name.to_owned(),
        schema_canonical: r#"{"type":"object","properties":{},"required":[]}"#.to_owned(),
        sort_by: Vec::new(),
        exactly_once: true,
        group_commit: true,
    }
}

/// Opens a journal with a small WAL that splits batches after a few rows.
pub(crate) fn open(root: &Path) -> Journal {
    let settings = JournalSettings { wal_reserve_bytes: 256 << 10, max_batch_bytes: 64, ..JournalSettings::default() };
    open_journal(root, settings).expect("the journal opens")
}

pub(crate) fn open_member(root: &Path) -> Journal {
    let mut journal = open(root);
    journal.join_group("group").unwrap();
    journal
}

pub(crate) fn key(operation: IdempotentRequestKind, key: u8) -> IdempotencyKey {
    IdempotencyKey { operation, key: format!("key-{key}"), body_hash: [key; 32] }
}

pub(crate) fn erase(stream: u32, offsets: Vec<i64>, key_number: Option<u8>) -> Command {
    let idempotency_key = key_number.map(|number| key(IdempotentRequestKind::Erase, number));
    Command::Erase { stream, offsets, idempotency_key, now_us: streamcast_sys::now_us(), replacements: None }
}

/// A journal with a running writer.
pub(crate) struct Node {
    pub writer: JournalWriter,
    pub handle: JournalHandle,
    answers: mpsc::Receiver<Answer>,
    frames: Arc<Mutex<Frames>>,
    generations: BTreeMap<u32, u64>,
    rows: i64,
}

impl Node {
    pub(crate) fn start(journal: Journal) -> Self {
        let ((sender, answers), frames, jobs) = (mpsc::channel(), Arc::default(), Arc::new(OnceLock::new()));
        let listener = Listener { answers: sender, frames: Arc::clone(&frames), jobs: Arc::clone(&jobs) };
        let writer = journal.start(Box::new(listener), Arc::new(ProcessState::new(1)), None).unwrap();
        jobs.set(writer.sender()).unwrap();
        Self { handle: writer.handle(), writer, answers, frames, generations: BTreeMap::new(), rows: 0 }
    }

    /// Starts a leader whose stream 1 was declared through `log` before the writer started.
    pub(crate) fn lead(root: &Path, log: &MemoryLog) -> Self {
        let mut journal = open_member(root);
        journal.set_commit_log(Box::new(log.clone()));
        journal.declare(&spec("first")).unwrap();
        Self::start(journal)
    }

    pub(crate) fn stop(self) {
        self.writer.stop(TEST_TIMEOUT).unwrap();
    }

    pub(crate) fn send(&self, job: WriterJob) {
        self.writer.sender().send(job).unwrap();
    }

    pub(crate) fn on_writer<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut WriterAdminHandle<'_>) -> T + Send + 'static,
    ) -> T {
        let (reply, result) = mpsc::channel();
        self.send(WriterJob::Admin(AdminJob::task(move |writer| drop(reply.send(work(writer))))));
        result.recv_timeout(TEST_TIMEOUT).unwrap()
    }

    pub(crate) fn attach(&mut self, stream: u32) {
        let shared = Arc::new(SharedStreamState::new("stream", true, Some(1)));
        self.generations.insert(stream, shared.generation);
        self.on_writer(move |writer| writer.attach(stream, true, |_| shared)).unwrap();
    }

    /// Builds an append of `count` rows that differ from all earlier ones.
    pub(crate) fn request(&mut self, stream: u32, count: usize) -> AppendRequest {
        let mut rows = RowBatch::default();
        for _ in 0..count {
            self.rows += 1;
            rows.body.extend(format!("{{\"text\":\"row-{}.\"}}\n", self.rows).bytes());
            rows.ends.push(rows.body.len() as u32);
        }
        let (generation, frames) = (self.generation(stream), Default::default());
        let (claim, first_seq, insert) = (None, None, None);
        AppendRequest { stream, generation, token: 0, claim, first_seq, rows, frames, ts_us: self.rows, insert }
    }

    fn generation(&self, stream: u32) -> u64 {
        self.generations.get(&stream).copied().unwrap_or(0)
    }

    pub(crate) fn ask(&self, job: WriterJob) -> Answer {
        self.send(job);
        self.answer()
    }

    pub(crate) fn answer(&self) -> Answer {
        self.answers.recv_timeout(TEST_TIMEOUT).expect("the writer answers")
    }

    pub(crate) fn append(&mut self, stream: u32, count: usize) -> Answer {
        let request = self.request(stream, count);
        self.ask(WriterJob::Append(request))
    }

    /// Claims the id of `publisher`, whose number is also its connection's token.
    pub(crate) fn claim(&self, stream: u32, publisher: u64) -> Answer {
        self.ask(WriterJob::Claim {
            stream,
            generation: self.generation(stream),
            publisher: publisher.to_string().into(),
            token: publisher,
            is_disconnected: false,
            read_at: Instant::now(),
            run: PublisherProcessIdentity { id: u64::MAX - publisher, after: None },
            principal: Some(format!("owner of {publisher}").into()),
            max_owned_ids: None,
        })
    }

    pub(crate) fn numbered(&mut self, stream: u32, publisher: u64, seq: u64, count: usize) -> WriterJob {
        let (claim, first_seq) = (Some(publisher.to_string().into()), Some(SequenceNumber::Small(seq)));
        WriterJob::Append(AppendRequest { token: publisher, claim, first_seq, ..self.request(stream, count) })
    }

    pub(crate) fn keyed(&mut self, stream: u32, key_number: u8) -> WriterJob {
        let validator_version = self.on_writer(move |writer| writer.validator(stream)).unwrap().version;
        let idempotency_key = Some(key(IdempotentRequestKind::Insert, key_number));
        let insert = Some(Box::new(HttpInsertPreconditions { idempotency_key, validator_version, view: None }));
        WriterJob::Append(AppendRequest { insert, ..self.request(stream, 2) })
    }

    /// The frames delivered so far, without the erased ones.
    pub(crate) fn frames(&self) -> Frames {
        self.frames.lock().unwrap().clone()
    }
}

pub(crate) fn stored(first: i64, count: u32) -> Answer {
    Answer::Outcome(AppendOutcome::Ok { prior: Vec::new(), first, count, dropped: Vec::new() })
}

/// Reads a stream's rows from offset `from` on, in the form of frames.
pub(crate) fn replay(journal: &Journal, stream: u32, from: i64) -> Frames {
    let mut frames = Frames::new();
    let visit = |offset, ts_us, row: &[u8]| {
        frames.insert((stream, offset), format!("[{offset},{ts_us},{}]", String::from_utf8_lossy(row))).is_none()
    };
    JournalRowReader::open(journal.path()).unwrap().rows(stream, from, i64::MAX, visit).unwrap();
    frames
}

/// Lists the replicated contents of a journal, one line per row. Independent of the checkpoint code.
pub(crate) fn dump(journal: &Journal) -> Vec<String> {
    let describe = |record: &streamcast_proto::JournalStreamMetadata| {
        format!("{record:?} {:?}", journal.last_ts_us(record.id).unwrap())
    };
    let mut lines: Vec<String> = journal.streams().iter().map(describe).collect();
    let connection = streamcast_journal::open_sqlite_database(journal.path()).unwrap();
    let sql = "SELECT name FROM sqlite_schema
               WHERE type = 'table' AND name NOT IN ('streams', 'voided') AND name NOT GLOB 'batches_*'";
    let tables: Vec<String> =
        connection.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    for table in tables {
        let is_purged_locally = ["marks", "mark_history", "receipts", "skipped", "erasures"].contains(&&*table);
        let filter = if is_purged_locally { "WHERE stream IN (SELECT id FROM streams)" } else { "" };
        let mut statement = connection.prepare(&format!("SELECT * FROM {table} {filter}")).unwrap();
        let columns = statement.column_count();
        let line = |row: &rusqlite::Row<'_>| {
            let values: Vec<rusqlite::types::Value> = (0..columns).map(|column| row.get(column).unwrap()).collect();
            Ok(format!("{table} {values:?}"))
        };
        lines.extend(statement.query_map([], line).unwrap().map(Result::unwrap));
    }
    lines.sort();
    lines
}

/// Whether any file below `path` contains `text`. Reads in a child process, to keep SQLite's POSIX locks.
pub(crate) fn contains_text(path: &Path, text: &str) -> bool {
    std::process::Command::new("grep").args(["-rqaF", text]).arg(path).status().unwrap().success()
}
