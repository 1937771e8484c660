//! Inserts with receipts: one commit for each key, through transactions, restarts and failures.

use std::sync::atomic::Ordering::Relaxed;

use rusqlite::Connection;
use streamcast_faults::{Call, arm};

use super::support::{Event, Rig, errand, ok, rows, settings, spec};
use crate::{Append, Insert, JOURNAL_FILE, Job, Keyed, Operation, Outcome, open};

fn insert(rig: &Rig, token: u64, key: Option<(&str, u8)>, count: usize, validator_version: u64) {
    rig.send(Job::Append(request(rig, token, key, count, validator_version)));
}

fn request(rig: &Rig, token: u64, key: Option<(&str, u8)>, count: usize, validator_version: u64) -> Append {
    let keyed =
        key.map(|(key, body)| Keyed { operation: Operation::Insert, key: key.to_owned(), body_hash: [body; 32] });
    Append {
        stream: 1,
        service: rig.service(1),
        token,
        claim: None,
        first_seq: None,
        rows: rows(&vec!["{}"; count]),
        frames: 1,
        ts_us: 0,
        insert: Some(Box::new(Insert { keyed, validator_version })),
    }
}

/// First offset, rows and whether it was done before.
fn done(outcome: &Outcome) -> (i64, u32, bool) {
    match outcome {
        Outcome::Inserted { first, count, duplicate, .. } => (*first, *count, *duplicate),
        other => panic!("{other:?}"),
    }
}

#[test]
fn retries_in_one_transaction_and_in_later_ones_get_the_first_answer() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    // Keeps the writer busy until the others are queued.
    rig.append(1, 999, 0, &vec!["{}"; 20_000]);
    insert(&rig, 1, Some(("k", 1)), 3, 0);
    insert(&rig, 2, Some(("k", 1)), 3, 0);
    insert(&rig, 3, Some(("k", 2)), 3, 0);
    insert(&rig, 4, None, 2, 0);
    insert(&rig, 5, None, 2, 7);
    let outcomes = rig.outcomes(6);
    assert_eq!(outcomes[0], (999, ok(1, 20_000)));
    assert_eq!(done(&outcomes[1].1), (20_001, 3, false));
    assert_eq!(done(&outcomes[2].1), (20_001, 3, true));
    assert_eq!(outcomes[3].1, Outcome::KeyReused);
    assert_eq!(done(&outcomes[4].1), (20_004, 2, false));
    assert_eq!(outcomes[5].1, Outcome::Stale);
    insert(&rig, 6, Some(("k", 1)), 3, 0);
    let Event::Commit(commit) = rig.event() else { panic!("an answer") };
    assert!(commit.blocks.is_empty(), "a retry writes nothing");
    assert_eq!(commit.outcomes[0].2, { outcomes[2].1.clone() });
    rig.stop();
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 7, Some(("k", 1)), 3, 0);
    insert(&rig, 8, Some(("k", 9)), 3, 0);
    let after = rig.outcomes(2);
    assert_eq!((&after[0].1, &after[1].1), (&outcomes[2].1, &Outcome::KeyReused));
    rig.stop();
}

#[test]
fn a_key_counts_for_its_own_stream_only() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a"), spec("b"), spec("c")]);
    // Each stream gets as many rows as its number, which tells the receipts apart.
    let together = |streams: &[u32]| {
        // Keeps the writer until all are queued, for one transaction.
        let go = rig.hold();
        for &stream in streams {
            let append = request(&rig, 0, Some(("k", 1)), stream as usize, 0);
            rig.send(Job::Append(Append { stream, service: rig.service(stream), ..append }));
        }
        drop(go);
        rig.outcomes(streams.len()).iter().map(|(_, outcome)| done(outcome)).collect::<Vec<_>>()
    };
    assert_eq!(together(&[1, 2, 2, 1]), [(1, 1, false), (1, 2, false), (1, 2, true), (1, 1, true)]);
    assert_eq!(together(&[3]), [(1, 3, false)]);
    assert_eq!(together(&[1, 2, 3]), [(1, 1, true), (1, 2, true), (1, 3, true)]);
    rig.stop();
}

#[test]
fn a_key_belongs_to_nobody_when_its_transaction_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("old", 1)), 1, 0);
    rig.outcomes(1);
    // Keeps the writer until all are queued, for one transaction.
    let go = rig.hold();
    insert(&rig, 2, Some(("new", 1)), 1, 0);
    insert(&rig, 3, Some(("new", 2)), 1, 0);
    insert(&rig, 4, Some(("old", 2)), 1, 0);
    let fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    drop(go);
    let outcomes = rig.outcomes(3);
    drop(fault);
    assert!(matches!(outcomes[0].1, Outcome::CommitFailed(_)), "{outcomes:?}");
    assert!(matches!(outcomes[1].1, Outcome::CommitFailed(_)), "nobody has the key: {outcomes:?}");
    assert_eq!(outcomes[2].1, Outcome::KeyReused);
    insert(&rig, 5, Some(("new", 2)), 1, 0);
    assert!(!done(&rig.outcomes(1)[0].1).2);
    rig.stop();
}

#[test]
fn an_insert_of_an_earlier_service_takes_nothing_off_the_queue_of_this_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let late = Append { service: rig.service(1).wrapping_sub(1), ..request(&rig, 1, None, 9, 0) };
    rig.jobs.send(Job::Append(late)).expect("the writer runs");
    assert!(matches!(rig.outcomes(1)[0].1, Outcome::CommitFailed(_)));
    assert_eq!(rig.counters[0].queued_rows.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn receipts_of_a_transaction_that_failed_are_not_counted() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("kept", 1)), 1, 0);
    rig.outcomes(1);
    let fail_once = || arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    let fault = fail_once();
    insert(&rig, 2, Some(("lost", 1)), 1, 0);
    assert!(matches!(rig.outcomes(1)[0].1, Outcome::CommitFailed(_)));
    drop(fault);
    let _fault = fail_once();
    let counted = errand(&rig, |office| {
        let keyed = Keyed { operation: Operation::Erase, key: "lost".to_owned(), body_hash: [0; 32] };
        (office.erase(1, &[1], Some(&keyed), 0).is_err(), office.receipts.get())
    });
    assert_eq!(counted, (true, 1));
    rig.stop();
}

#[test]
fn receipts_of_erasures_are_counted_and_those_of_a_purged_stream_no_more() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("k", 1)), 1, 0);
    let counts = errand(&rig, |office| {
        let keyed = Keyed { operation: Operation::Erase, key: "k".to_owned(), body_hash: [0; 32] };
        office.erase(1, &[1], Some(&keyed), 0).expect("erased");
        let before = office.receipts.get();
        office.purge_deleted(1).expect("a step");
        (before, office.receipts.get())
    });
    assert_eq!(counts, (2, 0));
    rig.stop();
}

#[test]
fn a_receipt_is_kept_for_seven_days_while_others_are_written() {
    const WEEK_US: i64 = 7 * 86_400_000_000;
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("k", 1)), 3, 0);
    let Outcome::Inserted { ts_us, .. } = rig.outcomes(1)[0].1 else { panic!("inserted") };
    // Erasures are told what time it is, and whoever writes a receipt forgets old ones of any kind.
    let kept = errand(&rig, move |office| {
        let keyed = |operation, key: &str| Keyed { operation, key: key.to_owned(), body_hash: [1; 32] };
        let (inserted, erased) = (keyed(Operation::Insert, "k"), keyed(Operation::Erase, "k"));
        let last_us = ts_us + WEEK_US - 1;
        office.erase(1, &[1], Some(&erased), ts_us).expect("erased");
        office.erase(1, &[2], Some(&keyed(Operation::Erase, "later")), last_us).expect("erased");
        [(&inserted, last_us), (&erased, last_us), (&erased, last_us + 1)]
            .map(|(keyed, now_us)| office.receipt(1, keyed, now_us).expect("read").map(|found| found.first_offset))
    });
    assert_eq!(kept, [Some(1), Some(4), None]);
    rig.stop();
}

#[test]
fn a_receipt_that_is_out_of_date_is_none() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    for key in ["x", "y", "z"] {
        insert(&rig, 1, Some((key, 1)), 1, 0);
        rig.outcomes(1);
    }
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    file.execute("UPDATE receipts SET kept_until_us = 1 WHERE key <> 'z'", []).expect("aged");
    drop(file);
    let rig = Rig::start(dir.path(), &[spec("a")]);
    insert(&rig, 1, Some(("x", 2)), 1, 0);
    assert_eq!(done(&rig.outcomes(1)[0].1), (4, 1, false));
    rig.stop();
    let file = Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    let mut statement = file.prepare("SELECT key, first_offset FROM receipts ORDER BY key").expect("prepared");
    let left: Vec<(String, i64)> = statement
        .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))
        .expect("read")
        .map(|row| row.expect("a row"))
        .collect();
    assert_eq!(left, [("x".to_owned(), 4), ("z".to_owned(), 3)], "the old one of y was forgotten on the way");
}

#[test]
fn stamps_of_inserts_are_those_of_their_commits_and_never_fall() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let late = i64::MAX / 2;
    insert(&rig, 1, None, 1, 0);
    rig.append(1, 2, late, &["{}"]);
    rig.outcomes(2);
    insert(&rig, 3, None, 1, 0);
    let Outcome::Inserted { ts_us, .. } = rig.outcomes(1)[0].1 else { panic!("inserted") };
    assert_eq!(ts_us, late, "the clock is behind the last stamp");
    rig.stop();
    let record = open(dir.path(), settings()).expect("opens").streams().remove(0);
    assert_eq!(record.end_offset, 4);
}
