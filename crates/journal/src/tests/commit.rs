//! Tests of group commit: transaction grouping, delivery order and publisher fencing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use streamcast_faults::{FaultyCall, inject_fault_after};
use streamcast_proto::{DurableStreamSpec, SequenceNumber};
use streamcast_sys::ShardWriterYieldFlags;

use super::support::{
    SinkEvent, TEST_TIMEOUT, TestJournal, UNSUBSCRIBED_STREAM, block_texts, ok, rows, run_admin, settings, spec,
};
use crate::{AdminJob, AppendOutcome, AppendRequest, JOURNAL_FILE, JournalSettings, WriterJob, open_journal};

/// Submits a large frame, which keeps the writer busy while the following jobs are queued.
fn occupy_writer(rig: &TestJournal) {
    rig.append(1, 999, 0, &vec!["{}"; 20_000]);
}

#[test]
fn rows_get_adjacent_offsets_and_frames_carry_them() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    rig.append(1, 7, 100, &[r#"{"x":1}"#]);
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
    assert_eq!(commit.outcomes, [(7, 1, ok(1, 1))]);
    let (stream, block, rows, last_ts_us) = &commit.blocks[0];
    assert_eq!((*stream, *rows, *last_ts_us, block.end_offset), (1, 1, 100, Some(2)));
    assert_eq!(block_texts(block), [r#"[1,100,{"x":1}]"#]);
    rig.append(2, 8, 200, &[r#"{"y":1}"#, r#"{"y":2}"#]);
    assert_eq!(rig.outcomes(1), [(8, ok(1, 2))]);
    rig.append(1, 7, 300, &[r#"{"x":2}"#, r#"{"x":3}"#]);
    assert_eq!(rig.outcomes(1), [(7, ok(2, 2))]);
    assert_eq!(rig.shared[0].end_offset.load(Relaxed), 4);
    assert_eq!(rig.shared[0].metrics.rows_total.load(Relaxed), 3);
    assert_eq!(rig.shared[0].last_send_us.load(Relaxed), 300);
    assert_eq!(rig.shared[0].queued_rows.load(Relaxed), 0);
    assert_eq!(rig.process.load.queued_bytes.load(Relaxed), 0);
    assert_eq!(rig.process.metrics.writer.commit_us.count(), 3);
    rig.stop();
}

#[test]
fn merged_frames_are_counted_individually() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let mut frames = crate::PublishFrames::default();
    [1, 3].into_iter().for_each(|first_row| frames.push(first_row));
    rig.send(WriterJob::Append(AppendRequest {
        stream: 1,
        generation: rig.shared[0].generation,
        token: 7,
        claim: None,
        first_seq: None,
        rows: rows(&["{}"; 5]),
        frames,
        ts_us: 0,
        insert: None,
    }));
    assert_eq!(rig.outcomes(1), [(7, ok(1, 5))]);
    assert_eq!(rig.process.metrics.writer.frames_total.load(Relaxed), 3);
    rig.stop();
}

#[test]
fn shared_core_reports_writer_activity() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let core = rig.writer.core();
    let is_working = |core: Arc<ShardWriterYieldFlags>| run_admin(&rig, move |_| core.is_writer_busy());
    assert!(is_working(Arc::clone(&core)) && !core.take_commit());
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    // The shared core signals an answer only after the answer was delivered.
    assert!(is_working(Arc::clone(&core)) && core.take_commit());
    let begun = Instant::now();
    while core.is_writer_busy() {
        assert!(begun.elapsed() < TEST_TIMEOUT, "the idle writer is still reported as busy");
        std::thread::sleep(Duration::from_millis(1));
    }
    rig.stop();
}

#[test]
fn frames_without_subscribers_are_counted_but_not_encoded() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let specs: Vec<_> = (1..=UNSUBSCRIBED_STREAM).map(|number| spec(&format!("s{number}"))).collect();
    let rig = TestJournal::start(dir.path(), &specs);
    let mut blocks = Vec::new();
    for stream in [1, UNSUBSCRIBED_STREAM] {
        rig.append(stream, 1, 100, &["{}", r#"{"x":1}"#]);
        let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
        assert_eq!(commit.outcomes, [(1, stream, ok(1, 2))]);
        let (_, block, rows, last_ts_us) = &commit.blocks[0];
        assert_eq!((*rows, *last_ts_us, block.end_offset), (2, 100, Some(3)));
        blocks.push((block.count(), block.frames.len()));
    }
    let counted = |stream: u32| rig.shared[stream as usize - 1].frame_bytes_total.load(Relaxed);
    assert_eq!(blocks, [(2, counted(1) as usize), (0, 0)]);
    assert_eq!(counted(1), counted(UNSUBSCRIBED_STREAM));
    rig.stop();
}

#[test]
fn frames_that_queued_together_share_a_transaction_over_all_streams() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    occupy_writer(&rig);
    assert_eq!(rig.outcomes(1), [(999, ok(1, 20_000))]);
    let held = rig.hold();
    for index in 0..30 {
        rig.append(1 + index % 2, u64::from(index), 10 + i64::from(index), &["{}"]);
    }
    drop(held);
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
    assert_eq!(Vec::from_iter(commit.outcomes.iter().map(|(token, _, _)| *token)), Vec::from_iter(0..30));
    rig.stop();
    let mut journal = open_journal(dir.path(), settings()).expect("reopen");
    let record = journal.declare(&spec("a")).expect("recorded");
    assert_eq!(record.end_offset, 20_016);
}

#[test]
fn transaction_takes_one_sync_for_all_its_streams_and_marks() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    // An open reader prevents a WAL reset, which would add a sync of its own.
    let reader = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    reader.execute_batch("BEGIN; SELECT count(*) FROM batches_1").expect("reads");
    rig.append(2, 1, 0, &["{}"]);
    rig.claim("p", 5);
    rig.claimed();
    let held = rig.hold();
    let second = inject_fault_after(1, FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    rig.append_as("p", 5, 1, &["{}"]);
    rig.append(2, 1, 0, &["{}"]);
    drop(held);
    assert_eq!(rig.outcomes(2), [(5, ok(1, 1)), (1, ok(2, 1))]);
    assert!(!second.is_exhausted());
    drop((second, reader));
    rig.stop();
}

#[test]
fn transaction_stops_at_the_row_limit() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let small_groups = JournalSettings { max_group_rows: 10, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], small_groups);
    occupy_writer(&rig);
    for token in 0..9 {
        rig.append(1, token, 0, &["{}", "{}", "{}"]);
    }
    rig.outcomes(1);
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < 9 {
        let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
        sizes.push(commit.outcomes.len());
    }
    assert!(sizes.iter().all(|frames| *frames <= 4), "four frames of three rows exceed the limit of ten: {sizes:?}");
    rig.stop();
}

#[test]
fn stream_without_group_commit_commits_each_frame() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), DurableStreamSpec { group_commit: false, ..spec("b") }]);
    occupy_writer(&rig);
    for token in 0..40 {
        rig.append(2, token, 0, &["{}", "{}"]);
    }
    rig.outcomes(1);
    for token in 0..40 {
        let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
        assert_eq!(commit.outcomes, [(token, 2, ok(1 + 2 * token as i64, 2))]);
        assert_eq!(commit.blocks.len(), 1);
    }
    rig.stop();
}

#[test]
fn timestamps_never_decrease_within_a_stream() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    occupy_writer(&rig);
    for (token, ts_us) in [(1, 500), (2, 400), (3, 600)] {
        rig.append(1, token, ts_us, &["{}"]);
    }
    rig.outcomes(4);
    rig.stop();
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 4, 100, &["{}"]);
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
    assert_eq!(
        block_texts(&commit.blocks[0].1),
        ["[20004,601,{}]"],
        "the last batch before a restart may be an insert"
    );
    let (frames, _) = rig.replay(1, 20_001, 20_005, 1 << 20);
    assert_eq!(
        super::support::texts(&frames),
        ["[20001,500,{}]", "[20002,500,{}]", "[20003,600,{}]", "[20004,601,{}]"]
    );
    rig.stop();
}

#[test]
fn interest_change_follows_delivery_and_splits_no_transaction() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 100, 0, &["{}"]);
    let held = rig.hold();
    for index in 0..20 {
        rig.append(1, index, 0, &["{}"]);
        rig.send(WriterJob::SetInterest { stream: 1, shard: index as usize, on: true });
    }
    drop(held);
    assert!(matches!(rig.event(), SinkEvent::Commit(commit) if commit.outcomes.len() == 1));
    (0..20).for_each(|index| {
        assert!(matches!(rig.event(), SinkEvent::SetInterest { stream: 1, shard, on: true } if shard == index))
    });
    assert!(matches!(rig.event(), SinkEvent::Commit(commit) if commit.outcomes.len() == 20));
    rig.stop();
}

#[test]
fn each_admin_job_admits_one_ungrouped_frame() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), DurableStreamSpec { group_commit: false, ..spec("b") }]);
    let held = rig.hold();
    (0..100).for_each(|token| rig.append(2, token, 0, &["{}"]));
    (0..5).for_each(|_| rig.send(WriterJob::Admin(AdminJob::task(|_| ()))));
    rig.append(1, 100, 0, &["{}"]);
    drop(held);
    let tokens = rig.events.iter().filter_map(|event| match event {
        SinkEvent::Commit(commit) => Some(commit.outcomes[0].0),
        _ => None,
    });
    assert_eq!(tokens.take_while(|token| *token != 100).count(), 5);
    rig.stop();
}

#[test]
fn stop_commits_and_answers_queued_jobs() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    occupy_writer(&rig);
    for token in 0..500 {
        rig.append(1, token, 0, &["{}"]);
    }
    let events = rig.events.clone();
    rig.stop();
    let answered: usize = events
        .try_iter()
        .map(|event| if let SinkEvent::Commit(commit) = event { commit.outcomes.len() } else { 0 })
        .sum();
    assert_eq!(answered, 501);
    let log = dir.path().join("journal.db-wal").metadata().expect("file exists");
    assert_eq!(log.len(), 0, "a clean stop leaves an empty write-ahead log");
    let journal = open_journal(dir.path(), settings()).expect("reopen");
    assert_eq!(journal.streams()[0].end_offset, 20_501);
}

#[test]
fn sequence_numbers_are_checked_in_queue_order() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.claim("p", 5);
    assert_eq!(rig.claimed(), (0, None));
    occupy_writer(&rig);
    rig.append_as("p", 5, 1, &["{}"]);
    rig.append_as("p", 5, 2, &["{}", "{}"]);
    rig.append_as("p", 5, 1, &["{}"]);
    rig.append_as("p", 5, 2, &["{}", "{}", "{}"]);
    rig.append_as("p", 5, 6, &["{}"]);
    let base = 20_000;
    let expected = [
        (999, ok(1, 20_000)),
        (5, ok(base + 1, 1)),
        (5, ok(base + 2, 2)),
        (5, AppendOutcome::Ok { prior: vec![Some(base + 1)], first: 0, count: 0, dropped: Vec::new() }),
        (
            5,
            AppendOutcome::Ok {
                prior: vec![Some(base + 2), Some(base + 3)],
                first: base + 4,
                count: 1,
                dropped: Vec::new(),
            },
        ),
        (5, AppendOutcome::Gap { expected: 5, got: SequenceNumber::Small(6) }),
    ];
    assert_eq!(rig.outcomes(6), expected);
    assert_eq!(
        rig.process.metrics.writer.frames_total.load(std::sync::atomic::Ordering::Relaxed),
        4,
        "the duplicate and the gap are not counted"
    );
    rig.stop();
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.claim("p", 6);
    assert_eq!(rig.claimed(), (4, Some(base + 4)));
    rig.append_as("p", 6, 3, &["{}", "{}", "{}"]);
    let resumed =
        AppendOutcome::Ok { prior: vec![None, Some(base + 4)], first: base + 5, count: 1, dropped: Vec::new() };
    assert_eq!(rig.outcomes(1), [(6, resumed)]);
    rig.stop();
}

#[test]
fn newest_claim_wins_and_its_mark_covers_queued_frames() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.claim("p", 1);
    rig.claimed();
    occupy_writer(&rig);
    rig.append_as("p", 1, 1, &["{}", "{}"]);
    rig.claim("p", 2);
    rig.append_as("p", 1, 3, &["{}"]);
    rig.send(WriterJob::Release { stream: 1, publisher: "p".into(), token: 1 });
    rig.append_as("p", 2, 3, &["{}"]);
    let mut seen = Vec::new();
    for _ in 0..16 {
        match rig.events.recv_timeout(TEST_TIMEOUT).expect("expected a commit") {
            SinkEvent::Commit(commit) => {
                seen.extend(commit.outcomes.into_iter().map(|(token, _, outcome)| format!("{token} {outcome:?}")))
            }
            SinkEvent::Superseded { token } => seen.push(format!("superseded {token}")),
            SinkEvent::Claimed { token, last_seq, .. } => {
                seen.push(format!("claimed {token} at least {}", last_seq.min(2)))
            }
            other => panic!("{other:?}"),
        }
        if seen.len() == 6 {
            break;
        }
    }
    let at = |prefix: &str| {
        seen.iter().position(|line| line.starts_with(prefix)).unwrap_or_else(|| panic!("{prefix} in {seen:?}"))
    };
    assert!(at("1 Ok") < at("superseded 1") && at("superseded 1") < at("claimed 2 at least 2"), "{seen:?}");
    assert!(seen.contains(&"1 Fenced".to_owned()), "{seen:?}");
    assert!(at("2 Ok") > at("1 Fenced"), "{seen:?}");
    assert_eq!(rig.shared[0].queued_rows.load(Relaxed), 0);
    rig.stop();
}
