//! Tests that reach each of the journal's size, queue and time limits.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam_channel::{bounded, unbounded};
use rusqlite::Connection;
use streamcast_proto::{DurableStreamSpec, ReplayDecision, ReplayStartPosition, ReplayStartRequest};
use streamcast_sys::ProcessState;

use super::support::{
    RecordingSink, SinkEvent, TEST_TIMEOUT, TestJournal, ok, request, settings, spec, texts, wait_for_checkpoint,
};
use crate::read::pool::MAX_QUEUED_READS;
use crate::{
    AdminJob, AppendRequest, Command, CommandOutcome, CommitResultListener, GroupCommitResult, JOURNAL_FILE,
    JournalAccess as _, JournalError, JournalSettings, ReplayPage, ReplayPageRequest, WriterJob, open_journal,
};

fn wal_bytes(rig: &TestJournal) -> u64 {
    rig.process.metrics.writer.wal_bytes.load(Relaxed)
}

/// Commits `count` rows of 4 KB, one per transaction.
fn commit_rows(rig: &TestJournal, count: u64) {
    let row = format!(r#"{{"t":"{}"}}"#, "x".repeat(4000));
    for token in 0..count {
        rig.append(1, token, 0, &[&row]);
        rig.outcomes(1);
    }
}

#[test]
fn wal_is_reset_and_keeps_its_file_size() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let frequent_checkpoints = JournalSettings { wal_step_bytes: 1 << 17, wal_checkpoint_bytes: 1 << 19, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], frequent_checkpoints);
    let mut longest = 0;
    for _ in 0..40 {
        commit_rows(&rig, 20);
        // An unfinished replay holds no read transaction between pages.
        assert!(matches!(rig.page(1, 1, 21, 1, None), ReplayPage::Rows { done: false, .. }));
        longest = longest.max(wal_bytes(&rig));
        wait_for_checkpoint(&rig);
    }
    assert!(rig.process.metrics.writer.checkpoints_total.load(Relaxed) >= 3);
    let file = dir.path().join("journal.db-wal").metadata().expect("file exists").len();
    assert!(longest < 4 << 20, "the WAL grew to {longest} bytes for 800 rows of 4 KB");
    assert!(file >= 1 << 20, "the WAL file has {file} bytes");
    rig.stop();
}

#[test]
fn wal_is_preallocated_between_commits() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig =
        TestJournal::start_with(dir.path(), &[spec("a")], JournalSettings { wal_reserve_bytes: 8 << 20, ..settings() });
    commit_rows(&rig, 20);
    let is_long = |_| {
        std::thread::sleep(Duration::from_millis(10));
        dir.path().join("journal.db-wal").metadata().expect("file exists").len() == 8 << 20
    };
    assert!((0..6_000).any(is_long));
    assert_eq!(texts(&rig.replay(1, 1, 21, 1 << 20).0).len(), 20);
    rig.stop();
}

#[test]
fn long_reader_grows_the_wal_without_blocking_commits() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let tight = JournalSettings {
        wal_step_bytes: 1 << 16,
        wal_checkpoint_bytes: 1 << 17,
        wal_limit_bytes: 1 << 18,
        ..settings()
    };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], tight);
    let other = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    other.execute_batch("BEGIN; SELECT count(*) FROM batches_1").expect("reads");
    commit_rows(&rig, 200);
    assert!(wal_bytes(&rig) > 1 << 20, "{}", wal_bytes(&rig));
    other.execute_batch("COMMIT").expect("done");
    commit_rows(&rig, 20);
    assert!(wal_bytes(&rig) < 1 << 19, "{}", wal_bytes(&rig));
    drop(other);
    rig.stop();
}

#[test]
fn large_batch_is_spread_over_rows_of_bounded_size() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let small = JournalSettings { max_batch_bytes: 1000, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], small);
    let long = format!(r#"{{"t":"{}"}}"#, "x".repeat(2000));
    let mut frame = vec![r#"{"t":1}"#; 500];
    frame[250] = &long;
    rig.append(1, 1, 0, &frame);
    assert_eq!(rig.outcomes(1), [(1, ok(1, 500))]);
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    let (rows, sum, over): (i64, i64, i64) = file
        .query_row("SELECT count(*), sum(count), sum(length(body) > 1000 AND count > 1) FROM batches_1", [], |row| {
            Ok((row.get(0)?, row.get(1)?, row.get(2)?))
        })
        .expect("reads");
    assert!(rows >= 5 && sum == 500 && over == 0, "{rows} rows, {sum} in sum, {over} too long");
}

#[test]
fn step_of_a_deletion_is_bounded_by_bytes() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 0, 0, &vec![format!(r#"{{"s":"{}"}}"#, "x".repeat(600 << 10)); 10]);
    rig.outcomes(1);
    super::support::run_admin(&rig, |context| context.detach(1));
    let step = || rig.writer.handle().step(Command::PurgeDeleted { stream: 1 }).expect("a step");
    let steps = std::iter::repeat_with(step).take_while(|outcome| *outcome != CommandOutcome::Done).count();
    assert_eq!(steps, 5);
    rig.stop();
}

#[test]
fn ungrouped_frames_do_not_block_other_streams() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let ungrouped = |name| DurableStreamSpec { group_commit: false, ..spec(name) };
    let rig = TestJournal::start(dir.path(), &[spec("a"), ungrouped("b"), ungrouped("c")]);
    let (release, held) = bounded::<()>(0);
    rig.send(WriterJob::Admin(AdminJob::task(move |_| held.recv().unwrap_or_default())));
    for token in 0..100 {
        rig.append(2, token, 0, &["{}"]);
    }
    rig.append(3, 300, 0, &["{}"]);
    rig.append(1, 500, 0, &["{}"]);
    drop(release);
    let order: Vec<u64> = rig.outcomes(102).into_iter().map(|(token, _)| token).collect();
    assert_eq!(order, [500, 0, 300].into_iter().chain(1..100).collect::<Vec<_>>());
    rig.stop();
}

#[test]
fn claim_waits_only_for_ungrouped_frames_of_its_publisher() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[DurableStreamSpec { group_commit: false, ..spec("a") }]);
    let others = |count| (0..count).for_each(|_| rig.append(1, 0, 0, &["{}"]));
    let held = rig.hold();
    rig.claim("p", 1);
    others(40);
    rig.append_as("p", 1, 1, &["{}"]);
    others(59);
    rig.send(WriterJob::Release { stream: 1, publisher: "p".into(), token: 1 });
    rig.claim("p", 2);
    rig.claim("q", 3);
    drop(held);
    let (mut frames, mut claims) = (0, Vec::new());
    while frames < 100 {
        match rig.event() {
            SinkEvent::Commit(_) => frames += 1,
            SinkEvent::Claimed { token, last_seq, .. } => claims.push((token, last_seq, frames)),
            _ => panic!("unexpected sink event"),
        }
    }
    assert_eq!(claims, [(1, 0, 16), (3, 0, 16), (2, 1, 48)]);
    rig.stop();
}

#[test]
fn overtaking_claims_do_not_reorder_ungrouped_frames() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig =
        TestJournal::start(dir.path(), &["a", "b"].map(|name| DurableStreamSpec { group_commit: false, ..spec(name) }));
    let held = rig.hold();
    (0..20).for_each(|token| rig.append(1 + token as u32 % 2, token, 0, &["{}"]));
    (0..20).for_each(|token| rig.claim(&token.to_string(), token));
    drop(held);
    assert!(rig.outcomes(20).into_iter().map(|(token, _)| token).eq(0..20));
    rig.stop();
}

#[test]
fn admin_job_waits_for_draining_streams_and_stop_for_all() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig =
        TestJournal::start(dir.path(), &["a", "b"].map(|name| DurableStreamSpec { group_commit: false, ..spec(name) }));
    let shared = [0, 1].map(|stream| Arc::clone(&rig.shared[stream]));
    let rows = move || shared.each_ref().map(|shared| shared.metrics.rows_total.load(Relaxed));
    let (release, held) = bounded::<()>(0);
    rig.send(WriterJob::Admin(AdminJob::task(move |_| held.recv().unwrap_or_default())));
    (0..200).for_each(|token| rig.append(1 + token as u32 % 2, token, 0, &["{}"]));
    rig.send(WriterJob::Drain { stream: Some(1) });
    let ((sender, receiver), rows_then) = (bounded(1), rows.clone());
    rig.send(WriterJob::Admin(AdminJob::task(move |_| sender.send(rows_then()).unwrap_or_default())));
    drop(release);
    assert_eq!(receiver.recv(), Ok([100, 1]));
    let order: Vec<u64> = rig.outcomes(116).into_iter().map(|(token, _)| token).collect();
    assert_eq!(order, (0..200).step_by(2).chain((1..32).step_by(2)).collect::<Vec<_>>());
    rig.stop();
    assert_eq!(rows(), [100, 100]);
}

#[test]
fn cancelled_page_request_is_skipped() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let present = Arc::new(());
    for (requester, pages) in [(Weak::new(), 0), (Arc::downgrade(&present), 1)] {
        let (sender, answer) = bounded(1);
        let reply = Box::new(move |page| sender.send(page).unwrap_or_default());
        rig.reader.page(ReplayPageRequest { requester: Some(requester), ..request(1, 1..1, reply) });
        answer.recv_timeout(TEST_TIMEOUT).expect("cancelled requests are answered too");
        assert_eq!(rig.process.metrics.writer.replay_pages_total.load(Relaxed), pages);
    }
    rig.stop();
}

#[test]
fn cancelled_resolve_request_is_skipped() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let (turn, turns) = bounded::<()>(0);
    rig.reader.page(request(1, 1..1, Box::new(move |_| turns.iter().for_each(drop))));
    turn.send(()).expect("the reader is busy");
    let (sender, answer) = bounded(1);
    let reply = Box::new(move |resolution| sender.send(resolution).unwrap_or_default());
    let request = ReplayStartRequest { offset: ReplayStartPosition::At(1), frontier: 1, max_replay: None };
    drop(rig.reader.resolve(1, request, reply));
    drop(turn);
    assert!(matches!(answer.recv_timeout(TEST_TIMEOUT), Ok(ReplayDecision::Failed(_))));
    rig.stop();
}

#[test]
fn full_read_queue_rejects_requests() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let (started, starts) = bounded(1);
    let (release, held) = bounded::<()>(1);
    let ask = |reply| rig.reader.page(request(1, 1..1, reply));
    ask(Box::new(move |_| {
        started.send(()).expect("the test waits");
        held.recv().unwrap_or_default();
    }));
    starts.recv_timeout(TEST_TIMEOUT).expect("the reader is busy");
    let (sender, pages) = unbounded();
    for _ in 0..=MAX_QUEUED_READS {
        let sender = sender.clone();
        ask(Box::new(move |page| sender.send(page).unwrap_or_default()));
    }
    let rejected: Vec<ReplayPage> = pages.try_iter().collect();
    assert_eq!(rejected, [ReplayPage::Failed("too many queued replay requests".to_owned())]);
    assert_eq!(rig.process.load.replay_waiting_requests.load(Relaxed), MAX_QUEUED_READS);
    drop(release);
    for _ in 0..MAX_QUEUED_READS {
        assert!(matches!(pages.recv_timeout(TEST_TIMEOUT), Ok(ReplayPage::Rows { done: true, .. })));
    }
    let reader = rig.reader.clone();
    rig.stop();
    let (sender, closed) = bounded(1);
    let reply = Box::new(move |page| sender.send(page).unwrap_or_default());
    reader.page(request(1, 1..1, reply));
    assert_eq!(closed.recv_timeout(TEST_TIMEOUT), Ok(ReplayPage::Failed("the journal is closed".to_owned())));
}

/// Commit sink that calls a closure on every delivery.
struct CallbackSink<F: FnMut() + Send>(F);

impl<F: FnMut() + Send> CommitResultListener for CallbackSink<F> {
    fn wants_frames(&self, _: u32) -> bool {
        true
    }
    fn deliver(&mut self, _: GroupCommitResult) {
        (self.0)();
    }
    fn claimed(&mut self, _: u32, _: u64, _: streamcast_proto::PublisherSequenceMark) {}
    fn claim_failed(&mut self, _: u32, _: u64, _: String) {}
    fn superseded(&mut self, _: u32, _: u64) {}
    fn set_interest(&mut self, _: u32, _: usize, _: bool) {}
}

fn append(stream: u32) -> WriterJob {
    let rows = super::support::rows(&["{}"]);
    WriterJob::Append(AppendRequest {
        stream,
        generation: 1,
        token: 1,
        claim: None,
        first_seq: None,
        rows,
        frames: Default::default(),
        ts_us: 0,
        insert: None,
    })
}

#[test]
fn stop_times_out() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    journal.declare(&spec("a")).expect("created");
    let (release, held) = bounded::<()>(1);
    let sink = CallbackSink(move || held.recv().unwrap_or_default());
    let writer = journal.start(Box::new(sink), ProcessState::new(1).into(), None).expect("starts");
    let jobs = writer.sender();
    jobs.send(append(1)).expect("writer is running");
    let late = writer.stop(Duration::from_millis(20));
    assert!(matches!(late, Err(JournalError::StopTimeout { .. })), "{late:?}");
    drop(release);
}

#[test]
fn panicked_writer_is_reported_and_rejects_jobs() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    journal.declare(&spec("a")).expect("created");
    let writer = journal
        .start(Box::new(CallbackSink(|| panic!("intentional panic"))), ProcessState::new(1).into(), None)
        .expect("starts");
    let jobs = writer.sender();
    jobs.send(append(1)).expect("writer is running");
    assert!(matches!(writer.stop(TEST_TIMEOUT), Err(JournalError::WriterPanicked)));
    let rejected = jobs.send(WriterJob::SetInterest { stream: 1, shard: 2, on: true });
    assert!(matches!(rejected, Err(WriterJob::SetInterest { stream: 1, shard: 2, on: true })));
}

#[test]
fn rows_for_an_unknown_stream_are_rejected() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let journal = open_journal(dir.path(), settings()).expect("open");
    let (sender, events) = unbounded();
    let writer = journal.start(Box::new(RecordingSink(sender)), ProcessState::new(1).into(), None).expect("starts");
    writer.sender().send(append(7)).expect("writer is running");
    let Ok(SinkEvent::Commit(commit)) = events.recv_timeout(TEST_TIMEOUT) else { panic!("expected a commit") };
    assert_eq!(commit.outcomes.len(), 1);
    assert!(commit.blocks.is_empty());
    writer.stop(TEST_TIMEOUT).expect("stops");
}
