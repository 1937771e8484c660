//! Tests of idempotent inserts: each key commits once, across transactions, restarts and failures.

use std::sync::atomic::Ordering::Relaxed;

use rusqlite::Connection;
use streamcast_faults::{FaultyCall, inject_fault};

use super::support::{SinkEvent, TestJournal, ok, rows, run_admin, settings, spec};
use crate::{
    AppendOutcome, AppendRequest, Command, HttpInsertPreconditions, IdempotencyKey, IdempotentRequestKind,
    JOURNAL_FILE, WriterJob, open_journal,
};

fn insert(rig: &TestJournal, token: u64, key: Option<(&str, u8)>, count: usize, validator_version: u64) {
    rig.send(WriterJob::Append(request(rig, token, key, count, validator_version)));
}

fn request(
    rig: &TestJournal,
    token: u64,
    key: Option<(&str, u8)>,
    count: usize,
    validator_version: u64,
) -> AppendRequest {
    let idempotency_key = key.map(|(key, body)| IdempotencyKey {
        operation: IdempotentRequestKind::Insert,
        key: key.to_owned(),
        body_hash: [body; 32],
    });
    AppendRequest {
        stream: 1,
        generation: rig.generation(1),
        token,
        claim: None,
        first_seq: None,
        rows: rows(&vec!["{}"; count]),
        frames: Default::default(),
        ts_us: 0,
        insert: Some(Box::new(HttpInsertPreconditions { idempotency_key, validator_version, view: None })),
    }
}

/// Returns the first offset, row count and duplicate flag of an `Inserted` outcome.
fn inserted(outcome: &AppendOutcome) -> (i64, u32, bool) {
    match outcome {
        AppendOutcome::Inserted { first, count, duplicate, .. } => (*first, *count, *duplicate),
        other => panic!("{other:?}"),
    }
}

#[test]
fn retries_return_the_original_result() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    // A large frame keeps the writer busy while the inserts are queued.
    rig.append(1, 999, 0, &vec!["{}"; 20_000]);
    insert(&rig, 1, Some(("k", 1)), 3, 0);
    insert(&rig, 2, Some(("k", 1)), 3, 0);
    insert(&rig, 3, Some(("k", 2)), 3, 0);
    insert(&rig, 4, None, 2, 0);
    insert(&rig, 5, None, 2, 7);
    let outcomes = rig.outcomes(6);
    assert_eq!(outcomes[0], (999, ok(1, 20_000)));
    assert_eq!(inserted(&outcomes[1].1), (20_001, 3, false));
    assert_eq!(inserted(&outcomes[2].1), (20_001, 3, true));
    assert_eq!(outcomes[3].1, AppendOutcome::KeyReused);
    assert_eq!(inserted(&outcomes[4].1), (20_004, 2, false));
    assert_eq!(outcomes[5].1, AppendOutcome::StaleValidator);
    insert(&rig, 6, Some(("k", 1)), 3, 0);
    let SinkEvent::Commit(commit) = rig.event() else { panic!("expected a commit") };
    assert!(commit.blocks.is_empty(), "a retry writes nothing");
    assert_eq!(commit.outcomes[0].2, { outcomes[2].1.clone() });
    rig.stop();
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 7, Some(("k", 1)), 3, 0);
    insert(&rig, 8, Some(("k", 9)), 3, 0);
    let after = rig.outcomes(2);
    assert_eq!((&after[0].1, &after[1].1), (&outcomes[2].1, &AppendOutcome::KeyReused));
    rig.stop();
}

#[test]
fn keys_are_scoped_to_their_stream() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b"), spec("c")]);
    // Each stream gets as many rows as its id, which distinguishes the receipts.
    let insert_in_one_transaction = |streams: &[u32]| {
        // Block the writer so that all inserts share one transaction.
        let hold = rig.hold();
        for &stream in streams {
            let append = request(&rig, 0, Some(("k", 1)), stream as usize, 0);
            rig.send(WriterJob::Append(AppendRequest { stream, generation: rig.generation(stream), ..append }));
        }
        drop(hold);
        rig.outcomes(streams.len()).iter().map(|(_, outcome)| inserted(outcome)).collect::<Vec<_>>()
    };
    assert_eq!(insert_in_one_transaction(&[1, 2, 2, 1]), [(1, 1, false), (1, 2, false), (1, 2, true), (1, 1, true)]);
    assert_eq!(insert_in_one_transaction(&[3]), [(1, 3, false)]);
    assert_eq!(insert_in_one_transaction(&[1, 2, 3]), [(1, 1, true), (1, 2, true), (1, 3, true)]);
    rig.stop();
}

#[test]
fn failed_transaction_releases_its_keys() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("old", 1)), 1, 0);
    rig.outcomes(1);
    // Block the writer so that all inserts share one transaction.
    let hold = rig.hold();
    insert(&rig, 2, Some(("new", 1)), 1, 0);
    insert(&rig, 3, Some(("new", 2)), 1, 0);
    insert(&rig, 4, Some(("old", 2)), 1, 0);
    let fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    drop(hold);
    let outcomes = rig.outcomes(3);
    drop(fault);
    assert!(matches!(outcomes[0].1, AppendOutcome::CommitFailed(_)), "{outcomes:?}");
    assert!(
        matches!(outcomes[1].1, AppendOutcome::CommitFailed(_)),
        "a failed insert does not own its key: {outcomes:?}"
    );
    assert_eq!(outcomes[2].1, AppendOutcome::KeyReused);
    insert(&rig, 5, Some(("new", 2)), 1, 0);
    assert!(!inserted(&rig.outcomes(1)[0].1).2);
    rig.stop();
}

#[test]
fn insert_from_an_earlier_generation_leaves_the_queue_gauge_unchanged() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let late = AppendRequest { generation: rig.generation(1).wrapping_sub(1), ..request(&rig, 1, None, 9, 0) };
    rig.jobs.send(WriterJob::Append(late)).expect("the writer runs");
    assert!(matches!(rig.outcomes(1)[0].1, AppendOutcome::CommitFailed(_)));
    assert_eq!(rig.shared[0].queued_rows.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn receipts_of_a_transaction_that_failed_are_not_counted() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("kept", 1)), 1, 0);
    rig.outcomes(1);
    let fail_once = || inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    let fault = fail_once();
    insert(&rig, 2, Some(("lost", 1)), 1, 0);
    assert!(matches!(rig.outcomes(1)[0].1, AppendOutcome::CommitFailed(_)));
    drop(fault);
    let _fault = fail_once();
    let key = IdempotencyKey { operation: IdempotentRequestKind::Erase, key: "lost".to_owned(), body_hash: [0; 32] };
    assert!(rig.erase(1, &[1], Some(&key), 0).is_err());
    assert_eq!(rig.process.metrics.writer.receipts.load(Relaxed), 1);
    rig.stop();
}

#[test]
fn receipt_count_includes_erasures_and_drops_on_purge() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("k", 1)), 1, 0);
    let key = IdempotencyKey { operation: IdempotentRequestKind::Erase, key: "k".to_owned(), body_hash: [0; 32] };
    rig.erase(1, &[1], Some(&key), 0).expect("erased");
    assert_eq!(rig.process.metrics.writer.receipts.load(Relaxed), 2);
    rig.apply(Command::PurgeDeleted { stream: 1 }).expect("purged");
    assert_eq!(rig.process.metrics.writer.receipts.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn receipt_is_kept_for_seven_days_while_others_are_written() {
    const WEEK_US: i64 = 7 * 86_400_000_000;
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("k", 1)), 3, 0);
    let AppendOutcome::Inserted { ts_us, .. } = rig.outcomes(1)[0].1 else { panic!("inserted") };
    // Erasures take the time as an argument, and writing any receipt expires old receipts of both kinds.
    let idempotency_key = |operation, key: &str| IdempotencyKey { operation, key: key.to_owned(), body_hash: [1; 32] };
    let (inserted, erased) =
        (idempotency_key(IdempotentRequestKind::Insert, "k"), idempotency_key(IdempotentRequestKind::Erase, "k"));
    let last_us = ts_us + WEEK_US - 1;
    rig.erase(1, &[1], Some(&erased), ts_us).expect("erased");
    rig.erase(1, &[2], Some(&idempotency_key(IdempotentRequestKind::Erase, "later")), last_us).expect("erased");
    let kept = run_admin(&rig, move |context| {
        [(&inserted, last_us), (&erased, last_us), (&erased, last_us + 1)].map(|(idempotency_key, now_us)| {
            context.receipt(1, idempotency_key, now_us).expect("read").map(|found| found.first_offset)
        })
    });
    assert_eq!(kept, [Some(1), Some(4), None]);
    rig.stop();
}

#[test]
fn expired_receipt_is_ignored() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    for key in ["x", "y", "z"] {
        insert(&rig, 1, Some((key, 1)), 1, 0);
        rig.outcomes(1);
    }
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    file.execute("UPDATE receipts SET kept_until_us = 1 WHERE key <> 'z'", []).expect("expire receipts");
    drop(file);
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("x", 2)), 1, 0);
    assert_eq!(inserted(&rig.outcomes(1)[0].1), (4, 1, false));
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    let mut statement = file.prepare("SELECT key, first_offset FROM receipts ORDER BY key").expect("prepared");
    let left: Vec<(String, i64)> = statement
        .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
        .expect("read")
        .map(|row| row.expect("a row"))
        .collect();
    assert_eq!(left, [("x".to_owned(), 4), ("z".to_owned(), 3)], "the expired receipt of y was deleted");
}

#[test]
fn insert_timestamps_never_decrease() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let late = i64::MAX / 2;
    insert(&rig, 1, None, 1, 0);
    rig.append(1, 2, late, &["{}"]);
    rig.outcomes(2);
    insert(&rig, 3, None, 1, 0);
    let AppendOutcome::Inserted { ts_us, .. } = rig.outcomes(1)[0].1 else { panic!("inserted") };
    assert_eq!(ts_us, late + 1, "the clock is behind the last timestamp");
    rig.stop();
    let record = open_journal(dir.path(), settings()).expect("open").streams().remove(0);
    assert_eq!(record.end_offset, 4);
}
