//! A disk that is full or fails: what is answered, and what is in the log afterwards.

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_faults::{Call, arm};
use streamcast_sys::telemetry::StreamCounters;

use super::support::{Event, PATIENCE, Rig, errand, ok, settings, spec, texts, wait_for_pass};
use crate::{Deleted, JOURNAL_FILE, Journal, JournalSettings, Outcome, PurgeAt, StreamRecord, open};

const ALWAYS: usize = usize::MAX;

fn failed(outcomes: &[(u64, Outcome)]) -> bool {
    outcomes.iter().all(|(_, outcome)| matches!(outcome, Outcome::CommitFailed(_)))
}

/// The rows that a start would find if the process were gone now.
fn after_crash(root: &Path) -> i64 {
    found_after_crash(root, |journal| journal.streams()[0].end_offset - 1)
}

/// What a start would find if the process were gone now. (The files are copied by another process: closing them in this one
/// would drop SQLite's locks.)
fn found_after_crash<T>(root: &Path, look: impl FnOnce(&Journal) -> T) -> T {
    let copy = tempfile::tempdir().expect("a directory");
    for name in ["journal.db", "journal.db-wal"] {
        let copied = Command::new("cp").arg(root.join(name)).arg(copy.path()).status().expect("cp runs");
        assert!(copied.success());
    }
    look(&open(copy.path(), settings()).expect("it recovers"))
}

#[test]
fn a_full_disk_fails_frames_and_moves_nothing_until_there_is_room_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    rig.claim("p", 1);
    rig.claimed();
    rig.append_as("p", 1, 1, &[r#"{"n":1}"#]);
    assert_eq!(rig.outcomes(1), [(1, ok(1, 1))]);
    let full = arm(Call::Write, &dir.path().join("journal.db-wal"), libc::ENOSPC, ALWAYS);
    rig.append_as("p", 1, 2, &[r#"{"n":2}"#]);
    assert!(failed(&rig.outcomes(1)));
    rig.append_as("p", 1, 3, &[r#"{"n":3}"#]);
    rig.append(1, 2, 0, &["{}"]);
    let behind = rig.outcomes(2);
    assert!(
        matches!(&behind[0].1, Outcome::Gap { expected: 2, .. } | Outcome::CommitFailed(_)) && failed(&behind[1..]),
        "{behind:?}"
    );
    assert!(rig.telemetry.writer.failed_commits_total.load(Relaxed) >= 2);
    assert_eq!(rig.counters[0].end_offset.load(Relaxed), 2);
    assert_eq!(rig.counters[0].queued_rows.load(Relaxed), 0);
    drop(full);
    rig.append_as("p", 1, 2, &[r#"{"n":2}"#]);
    assert_eq!(rig.outcomes(1), [(1, ok(2, 1))]);
    let (frames, _) = rig.replay(1, 1, 3, 1 << 20);
    assert_eq!(texts(&frames), [r#"[1,1,{"n":1}]"#, r#"[2,1,{"n":2}]"#]);
    rig.stop();
}

#[test]
fn a_commit_whose_sync_failed_is_void_before_it_is_answered() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}", "{}"]);
    rig.outcomes(1);
    let _fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    rig.append(1, 2, 0, &["{}", "{}", "{}"]);
    assert!(failed(&rig.outcomes(1)));
    assert_eq!(after_crash(dir.path()), 2, "rows that were answered commit_failed come back after a crash");
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(3, 1))]);
    assert_eq!(after_crash(dir.path()), 3);
    rig.stop();
}

#[test]
fn an_errand_whose_sync_failed_says_so_and_is_void() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    assert_eq!(errand(&rig, |office| office.set_validator(1, Some("1 > 0"))).expect("recorded"), 1);
    let stream_id = found_after_crash(dir.path(), |journal| journal.streams()[0].stream_id.clone());
    let gone = Deleted { stream_id, stream: 1, name: "a".to_owned(), deleted_us: 1, purged_us: None };
    for times in [1, ALWAYS] {
        let fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, times);
        assert!(errand(&rig, |office| office.set_validator(1, None)).is_err());
        drop(fault);
        // Whatever is committed next comes after it is void.
        rig.append(1, 1, 0, &["{}"]);
        rig.outcomes(1);
        let validators = found_after_crash(dir.path(), |journal| journal.validators().expect("read"));
        assert_eq!(validators[&1], (1, Some("1 > 0".to_owned())));
    }
    let _fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    let refused = errand(&rig, move |office| office.delete(&gone));
    assert!(refused.is_err());
    assert_eq!(after_crash(dir.path()), 2, "the stream is there, with its rows");
    rig.stop();
}

#[test]
fn a_stream_and_its_first_validator_are_recorded_together_or_not_at_all() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let create = || {
        errand(&rig, |office| {
            let counters = |record: &StreamRecord| Arc::new(StreamCounters::new(&record.name, true, None));
            office.attach(&spec("checked"), Some("1 > 0"), counters)
        })
    };
    let recorded = |journal: &Journal| (journal.streams().len(), journal.validators().expect("read"));
    let fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    assert!(create().is_err());
    drop(fault);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    assert_eq!(found_after_crash(dir.path(), recorded), (1, HashMap::new()));
    let record = create().expect("there is room again");
    let validators = HashMap::from([(record.id, (1, Some("1 > 0".to_owned())))]);
    assert_eq!(found_after_crash(dir.path(), recorded), (2, validators));
    rig.stop();
}

#[test]
fn frames_for_a_stream_that_has_gone_leave_nothing_queued() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a"), spec("b")]);
    errand(&rig, |office| office.detach(2));
    rig.append(2, 1, 0, &["{}"]);
    rig.append(1, 2, 0, &["{}"]);
    let outcomes = rig.outcomes(2);
    assert!(outcomes.contains(&(2, ok(1, 1))) && !outcomes.contains(&(1, ok(1, 1))), "{outcomes:?}");
    assert_eq!(rig.telemetry.writer.queued_bytes.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn what_was_meant_for_a_stream_before_it_stopped_is_refused_when_it_serves_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut rig = Rig::start(dir.path(), &[spec("a")]);
    let again = Arc::new(StreamCounters::new("a", true, None));
    let counters = Arc::clone(&again);
    errand(&rig, |office| {
        office.detach(1);
        office.attach(&spec("a"), None, |_| counters).expect("it is recorded")
    });
    rig.append(1, 1, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    rig.claim("p", 2);
    assert!(matches!(rig.event(), Event::ClaimFailed));
    rig.counters[0] = again;
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(1, 1))]);
    assert_eq!(rig.telemetry.writer.queued_bytes.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn nothing_is_committed_while_a_failed_commit_cannot_be_made_void() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    let fault = arm(Call::Sync, &dir.path().join("journal.db-wal"), libc::EIO, ALWAYS);
    for token in 2..6 {
        rig.append(1, token, 0, &["{}", "{}"]);
        let answers = rig.outcomes(1);
        let [(_, Outcome::CommitFailed(detail))] = &answers[..] else { panic!("{answers:?}") };
        assert_eq!(detail.contains("an earlier commit failed and is not yet undone"), token > 2, "{detail}");
    }
    assert_eq!(rig.replay(1, 1, 2, 1 << 20).1, 1, "what is committed is still served");
    drop(fault);
    rig.append(1, 6, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(6, ok(2, 1))]);
    assert_eq!(after_crash(dir.path()), 2);
    rig.stop();
}

#[test]
fn a_failed_commit_that_cannot_be_made_void_is_tried_again_though_nothing_comes() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let log = dir.path().join("journal.db-wal");
    let fault = arm(Call::Sync, &log, libc::EIO, ALWAYS);
    rig.append(1, 1, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    let (answered, begun) = (fault.left(), std::time::Instant::now());
    while answered - fault.left() < 4 {
        assert!(begun.elapsed() < PATIENCE, "it is not tried again");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    drop(fault);
    rig.stop();
}

#[test]
fn a_failed_sync_of_the_file_keeps_the_log_for_the_next_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let eager = JournalSettings { wal_step_bytes: 1 << 16, wal_checkpoint_bytes: 1 << 18, ..settings() };
    let rig = Rig::start_with(dir.path(), &[spec("a")], eager);
    let fault = arm(Call::Sync, &dir.path().join(JOURNAL_FILE), libc::EIO, 1);
    let row = format!(r#"{{"t":"{}"}}"#, "x".repeat(1000));
    // What is read may be old from then on, and a commit would be made of it.
    let mut stored = 0;
    loop {
        rig.append(1, stored, 0, &[&row, &row, &row]);
        let outcomes = rig.outcomes(1);
        if failed(&outcomes) {
            break;
        }
        assert_eq!(outcomes, [(stored, ok(1 + 3 * stored as i64, 3))]);
        stored += 1;
        assert!(stored < 10_000, "nobody has noticed");
    }
    assert!(rig.writer.has_lost_a_sync());
    drop(fault);
    rig.append(1, 0, 0, &[&row]);
    assert!(failed(&rig.outcomes(1)), "the disk is well, and nobody knows what it has");
    let refused = errand(&rig, |office| {
        let (chosen, erased) = (office.choose_exactly_once(1, true).err(), office.erase(1, &[1], None, 0).err());
        [chosen, erased, office.purge_step(1, PurgeAt::default()).err(), office.scrub_step(true).err()]
    });
    for error in refused {
        let text = error.expect("nothing else is committed, either").to_string();
        assert!(text.contains("could not be synced"), "{text}");
    }
    rig.stop();
    assert!(dir.path().join("journal.db-wal").metadata().expect("the log is kept").len() > stored * 3000);
    let journal = open(dir.path(), settings()).expect("opens again");
    assert_eq!(journal.streams()[0].end_offset, 1 + 3 * stored as i64);
}

#[test]
fn a_log_that_a_reader_keeps_is_written_once_more_before_anything_goes_behind_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut journal = open(dir.path(), settings()).expect("opens");
    let reader = rusqlite::Connection::open(journal.path()).expect("opens");
    reader.execute_batch("BEGIN; SELECT count(*) FROM streams").expect("reads");
    journal.declare(&spec("a")).expect("recorded");
    drop(journal);
    let log = dir.path().join("journal.db-wal");
    let fault = arm(Call::Write, &log, libc::ENOSPC, 1);
    assert_eq!(open(dir.path(), settings()).expect("can be read nevertheless").streams().len(), 1);
    assert!(fault.has_struck());
    drop(fault);
    let _fault = arm(Call::Sync, &log, libc::EIO, ALWAYS);
    let refused = open(dir.path(), settings()).expect_err("nothing is built on it").to_string();
    assert!(refused.contains("sync the write-ahead log"), "{refused}");
}

#[test]
fn what_the_disk_did_not_take_on_the_way_counts_as_a_failed_sync() {
    let row = format!(r#"{{"t":"{}"}}"#, "x".repeat(100_000));
    // An error of the kernel's own is none of the disk's: the sync still has everything to do.
    let cases = [(Call::Wait, libc::EIO, true), (Call::Wait, libc::EINVAL, true), (Call::Send, libc::ENOMEM, false)];
    for (call, errno, lost) in cases {
        let dir = tempfile::tempdir().expect("a directory");
        let eager = JournalSettings { wal_step_bytes: 1 << 19, wal_checkpoint_bytes: 1 << 21, ..settings() };
        let rig = Rig::start_with(dir.path(), &[spec("a")], eager);
        let fault = arm(call, &dir.path().join(JOURNAL_FILE), errno, 1);
        let mut stored = 0_u64;
        while stored < 200 {
            rig.append(1, stored, 0, &[&row]);
            if failed(&rig.outcomes(1)) {
                break;
            }
            stored += 1;
            if stored.is_multiple_of(50) {
                wait_for_pass(&rig);
            }
        }
        assert!(fault.has_struck(), "nothing was sent on its way");
        assert_eq!((rig.writer.has_lost_a_sync(), stored < 200), (lost, lost), "{call:?} {errno}");
        drop(fault);
        rig.stop();
        let journal = open(dir.path(), settings()).expect("opens again");
        assert_eq!(journal.streams()[0].end_offset, 1 + stored as i64);
    }
}

#[test]
fn a_claim_whose_mark_cannot_be_read_says_so() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    other.execute_batch("ALTER TABLE marks RENAME TO gone").expect("renamed");
    rig.claim("p", 1);
    assert!(matches!(rig.events.recv_timeout(PATIENCE), Ok(Event::ClaimFailed)));
    other.execute_batch("ALTER TABLE gone RENAME TO marks").expect("renamed");
    rig.claim("p", 2);
    assert!(matches!(rig.event(), Event::Superseded { token: 1 }));
    assert_eq!(rig.claimed(), (0, None));
    drop(other);
    rig.stop();
}

#[test]
fn a_journal_that_another_program_locks_fails_frames_and_recovers() {
    let dir = tempfile::tempdir().expect("a directory");
    let hasty = JournalSettings { busy_timeout_ms: 10, ..settings() };
    let rig = Rig::start_with(dir.path(), &[spec("a")], hasty);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("opens");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    rig.append(1, 1, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    other.execute_batch("ROLLBACK").expect("unlocked");
    rig.append(1, 2, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(2, ok(1, 1))]);
    drop(other);
    rig.stop();
}

#[test]
fn rows_that_another_has_written_are_not_taken_for_ones_own() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("opened");
    let insert = "INSERT INTO batches_1 (first_offset, count, ts_us, body) VALUES (1, 1, 0, '{}')";
    other.execute_batch(insert).expect("written");
    rig.append(1, 1, 0, &[r#"{"n":1}"#]);
    assert!(failed(&rig.outcomes(1)));
    drop(other);
    rig.stop();
}

#[test]
fn a_journal_opens_on_a_disk_without_room() {
    let dir = tempfile::tempdir().expect("a directory");
    let rig = Rig::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    rig.stop();
    std::fs::write(dir.path().join("journal.db-wal"), "").expect("written");
    let full = arm(Call::Write, &dir.path().join("journal.db-wal"), libc::ENOSPC, ALWAYS);
    let rig = Rig::start(dir.path(), &[spec("a")]);
    assert_eq!(texts(&rig.replay(1, 1, 2, 1 << 20).0), ["[1,0,{}]"]);
    rig.append(1, 2, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    drop(full);
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(2, 1))]);
    rig.stop();
}
