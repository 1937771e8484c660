//! Tests with a full or failing disk: the outcomes reported, and the state after recovery.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_faults::{FaultyCall, inject_fault};
use streamcast_sys::SharedStreamState;

use super::support::{SinkEvent, TEST_TIMEOUT, TestJournal, ok, run_admin, settings, spec, texts, wait_for_checkpoint};
use crate::{
    AppendOutcome, Command, CommandOutcome, DeletedStream, ErasedRowPurgeCursor, JOURNAL_FILE, Journal,
    JournalSettings, open_journal,
};

const ALWAYS: usize = usize::MAX;

fn failed(outcomes: &[(u64, AppendOutcome)]) -> bool {
    outcomes.iter().all(|(_, outcome)| matches!(outcome, AppendOutcome::CommitFailed(_)))
}

/// Number of rows that recovery would find after a crash now.
fn rows_after_crash(root: &Path) -> i64 {
    inspect_after_crash(root, |journal| journal.streams()[0].end_offset - 1)
}

/// Runs `inspect` on a recovered copy of the journal. A child process copies the files, because closing them here would
/// release SQLite's POSIX locks.
fn inspect_after_crash<T>(root: &Path, inspect: impl FnOnce(&Journal) -> T) -> T {
    let copy = tempfile::tempdir().expect("create temp dir");
    for name in ["journal.db", "journal.db-wal"] {
        let copied = std::process::Command::new("cp").arg(root.join(name)).arg(copy.path()).status().expect("cp runs");
        assert!(copied.success());
    }
    inspect(&open_journal(copy.path(), settings()).expect("recover the copy"))
}

#[test]
fn full_disk_fails_frames_without_advancing_offsets() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.claim("p", 1);
    rig.claimed();
    rig.append_as("p", 1, 1, &[r#"{"n":1}"#]);
    assert_eq!(rig.outcomes(1), [(1, ok(1, 1))]);
    let full = inject_fault(FaultyCall::Write, &dir.path().join("journal.db-wal"), libc::ENOSPC, ALWAYS);
    rig.append_as("p", 1, 2, &[r#"{"n":2}"#]);
    assert!(failed(&rig.outcomes(1)));
    rig.append_as("p", 1, 3, &[r#"{"n":3}"#]);
    rig.append(1, 2, 0, &["{}"]);
    let behind = rig.outcomes(2);
    assert!(
        matches!(&behind[0].1, AppendOutcome::Gap { expected: 2, .. } | AppendOutcome::CommitFailed(_))
            && failed(&behind[1..]),
        "{behind:?}"
    );
    assert!(rig.process.metrics.writer.failed_commits_total.load(Relaxed) >= 2);
    assert_eq!(rig.shared[0].end_offset.load(Relaxed), 2);
    assert_eq!(rig.shared[0].queued_rows.load(Relaxed), 0);
    drop(full);
    rig.append_as("p", 1, 2, &[r#"{"n":2}"#]);
    assert_eq!(rig.outcomes(1), [(1, ok(2, 1))]);
    let (frames, _) = rig.replay(1, 1, 3, 1 << 20);
    assert_eq!(texts(&frames), [r#"[1,1,{"n":1}]"#, r#"[2,1,{"n":2}]"#]);
    rig.stop();
}

#[test]
fn failed_commit_is_voided_before_the_reply() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}", "{}"]);
    rig.outcomes(1);
    let _fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    rig.append(1, 2, 0, &["{}", "{}", "{}"]);
    assert!(failed(&rig.outcomes(1)));
    assert_eq!(rows_after_crash(dir.path()), 2, "rows of a failed commit reappeared after a crash");
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(3, 1))]);
    assert_eq!(rows_after_crash(dir.path()), 3);
    rig.stop();
}

#[test]
fn failed_admin_commit_is_reported_and_voided() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    let set_validator =
        |source: Option<&str>| rig.apply(Command::SetValidator { stream: 2, source: source.map(str::to_owned) });
    assert_eq!(set_validator(Some("1 > 0")).expect("recorded"), CommandOutcome::ValidatorVersion(1));
    let stream_id = inspect_after_crash(dir.path(), |journal| journal.streams()[0].stream_id.clone());
    let tombstone = DeletedStream { stream_id, stream: 1, name: "a".to_owned(), deleted_us: 1, purged_us: None };
    for times in [1, ALWAYS] {
        let fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, times);
        assert!(set_validator(None).is_err());
        drop(fault);
        // The next commit first voids the failed commit.
        rig.append(1, 1, 0, &["{}"]);
        rig.outcomes(1);
        let validators = inspect_after_crash(dir.path(), |journal| journal.validators().expect("read"));
        assert_eq!(validators[&2], (1, Some("1 > 0".to_owned())));
    }
    let _fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    let rejected = rig.apply(Command::DeleteStream(tombstone));
    assert!(rejected.is_err());
    assert_eq!(rows_after_crash(dir.path()), 2, "the stream and its rows still exist");
    rig.stop();
}

#[test]
fn stream_and_first_validator_are_created_atomically() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let create = || rig.apply(Command::create_stream(&spec("checked"), Some("1 > 0".to_owned())));
    let recorded = |journal: &Journal| (journal.streams().len(), journal.validators().expect("read"));
    let fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, 1);
    assert!(create().is_err());
    drop(fault);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    assert_eq!(inspect_after_crash(dir.path(), recorded), (1, HashMap::new()));
    create().expect("create after the fault is gone");
    let validators = HashMap::from([(2, (1, Some("1 > 0".to_owned())))]);
    assert_eq!(inspect_after_crash(dir.path(), recorded), (2, validators));
    rig.stop();
}

#[test]
fn frames_for_a_detached_stream_release_their_queue_credit() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a"), spec("b")]);
    run_admin(&rig, |context| context.detach(2));
    rig.append(2, 1, 0, &["{}"]);
    rig.append(1, 2, 0, &["{}"]);
    let outcomes = rig.outcomes(2);
    assert!(outcomes.contains(&(2, ok(1, 1))) && !outcomes.contains(&(1, ok(1, 1))), "{outcomes:?}");
    assert_eq!(rig.process.load.queued_bytes.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn jobs_from_an_earlier_generation_are_rejected() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut rig = TestJournal::start(dir.path(), &[spec("a")]);
    let new_state = Arc::new(SharedStreamState::new("a", true, None));
    let shared = Arc::clone(&new_state);
    run_admin(&rig, |context| {
        context.detach(1);
        context.attach(1, true, |_| shared).expect("re-attach stream")
    });
    rig.append(1, 1, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    rig.claim("p", 2);
    assert!(matches!(rig.event(), SinkEvent::ClaimFailed));
    rig.shared[0] = new_state;
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(1, 1))]);
    assert_eq!(rig.process.load.queued_bytes.load(Relaxed), 0);
    rig.stop();
}

#[test]
fn nothing_is_committed_while_a_commit_is_in_doubt() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    let fault = inject_fault(FaultyCall::Sync, &dir.path().join("journal.db-wal"), libc::EIO, ALWAYS);
    for token in 2..6 {
        rig.append(1, token, 0, &["{}", "{}"]);
        let answers = rig.outcomes(1);
        let [(_, AppendOutcome::CommitFailed(detail))] = &answers[..] else { panic!("{answers:?}") };
        assert_eq!(detail.contains("an earlier failed commit is not rolled back yet"), token > 2, "{detail}");
    }
    assert_eq!(rig.replay(1, 1, 2, 1 << 20).1, 1, "committed rows are still served");
    drop(fault);
    rig.append(1, 6, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(6, ok(2, 1))]);
    assert_eq!(rows_after_crash(dir.path()), 2);
    rig.stop();
}

#[test]
fn idle_writer_retries_voiding_a_failed_commit() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let wal = dir.path().join("journal.db-wal");
    let fault = inject_fault(FaultyCall::Sync, &wal, libc::EIO, ALWAYS);
    rig.append(1, 1, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    let (answered, begun) = (fault.remaining(), std::time::Instant::now());
    while answered - fault.remaining() < 4 {
        assert!(begun.elapsed() < TEST_TIMEOUT, "voiding is not retried");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    drop(fault);
    rig.stop();
}

#[test]
fn failed_main_file_sync_keeps_the_wal() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let frequent_checkpoints = JournalSettings { wal_step_bytes: 1 << 16, wal_checkpoint_bytes: 1 << 18, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], frequent_checkpoints);
    let fault = inject_fault(FaultyCall::Sync, &dir.path().join(JOURNAL_FILE), libc::EIO, 1);
    let row = format!(r#"{{"t":"{}"}}"#, "x".repeat(1000));
    // After the failed sync, reads may return stale pages, so commits must stop.
    let mut stored = 0;
    loop {
        rig.append(1, stored, 0, &[&row, &row, &row]);
        let outcomes = rig.outcomes(1);
        if failed(&outcomes) {
            break;
        }
        assert_eq!(outcomes, [(stored, ok(1 + 3 * stored as i64, 3))]);
        stored += 1;
        assert!(stored < 10_000, "the failed sync was not detected");
    }
    assert!(rig.writer.has_sync_failed());
    drop(fault);
    rig.append(1, 0, 0, &[&row]);
    assert!(failed(&rig.outcomes(1)), "commits stay disabled after the disk recovers");
    for command in [
        Command::SetExactlyOnce { stream: 1, exactly_once: true },
        Command::Erase { stream: 1, offsets: vec![1], idempotency_key: None, now_us: 0, replacements: None },
        Command::PurgeErased { stream: 1, cursor: ErasedRowPurgeCursor::default() },
        Command::Scrub { is_first_step: true },
    ] {
        let text = rig.apply(command).expect_err("commands fail too").to_string();
        assert!(text.contains("could not be synced"), "{text}");
    }
    rig.stop();
    assert!(dir.path().join("journal.db-wal").metadata().expect("WAL is kept").len() > stored * 3000);
    let journal = open_journal(dir.path(), settings()).expect("reopen");
    assert_eq!(journal.streams()[0].end_offset, 1 + 3 * stored as i64);
}

#[test]
fn leftover_wal_is_rewritten_on_open() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    let reader = rusqlite::Connection::open(journal.path()).expect("open");
    reader.execute_batch("BEGIN; SELECT count(*) FROM streams").expect("reads");
    journal.declare(&spec("a")).expect("recorded");
    drop(journal);
    let wal = dir.path().join("journal.db-wal");
    let fault = inject_fault(FaultyCall::Write, &wal, libc::ENOSPC, 1);
    assert_eq!(open_journal(dir.path(), settings()).expect("open despite the failed rewrite").streams().len(), 1);
    assert!(fault.is_exhausted());
    drop(fault);
    let _fault = inject_fault(FaultyCall::Sync, &wal, libc::EIO, ALWAYS);
    let rejected = open_journal(dir.path(), settings()).expect_err("a failed sync fails the open").to_string();
    assert!(rejected.contains("sync the WAL"), "{rejected}");
}

#[test]
fn writeback_error_counts_as_a_failed_sync() {
    let row = format!(r#"{{"t":"{}"}}"#, "x".repeat(100_000));
    // `ENOMEM` when starting writeback is not a disk error: the pages stay dirty for the later sync.
    let cases = [
        (FaultyCall::WaitWriteback, libc::EIO, true),
        (FaultyCall::WaitWriteback, libc::EINVAL, true),
        (FaultyCall::StartWriteback, libc::ENOMEM, false),
    ];
    for (call, errno, lost) in cases {
        let dir = tempfile::tempdir().expect("create temp dir");
        let frequent_checkpoints =
            JournalSettings { wal_step_bytes: 1 << 19, wal_checkpoint_bytes: 1 << 21, ..settings() };
        let rig = TestJournal::start_with(dir.path(), &[spec("a")], frequent_checkpoints);
        let fault = inject_fault(call, &dir.path().join(JOURNAL_FILE), errno, 1);
        let mut stored = 0_u64;
        while stored < 200 {
            rig.append(1, stored, 0, &[&row]);
            if failed(&rig.outcomes(1)) {
                break;
            }
            stored += 1;
            if stored.is_multiple_of(50) {
                wait_for_checkpoint(&rig);
            }
        }
        assert!(fault.is_exhausted(), "writeback was never started");
        assert_eq!((rig.writer.has_sync_failed(), stored < 200), (lost, lost), "{call:?} {errno}");
        drop(fault);
        rig.stop();
        let journal = open_journal(dir.path(), settings()).expect("reopen");
        assert_eq!(journal.streams()[0].end_offset, 1 + stored as i64);
    }
}

#[test]
fn claim_fails_if_the_mark_is_unreadable() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    other.execute_batch("ALTER TABLE marks RENAME TO gone").expect("renamed");
    rig.claim("p", 1);
    assert!(matches!(rig.events.recv_timeout(TEST_TIMEOUT), Ok(SinkEvent::ClaimFailed)));
    other.execute_batch("ALTER TABLE gone RENAME TO marks").expect("renamed");
    rig.claim("p", 2);
    assert!(matches!(rig.event(), SinkEvent::Superseded { token: 1 }));
    assert_eq!(rig.claimed(), (0, None));
    drop(other);
    rig.stop();
}

#[test]
fn journal_that_another_program_locks_fails_frames_and_recovers() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let short_timeout = JournalSettings { busy_timeout_ms: 10, ..settings() };
    let rig = TestJournal::start_with(dir.path(), &[spec("a")], short_timeout);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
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
fn rows_from_another_writer_are_not_acknowledged() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let other = rusqlite::Connection::open(dir.path().join(JOURNAL_FILE)).expect("open");
    let insert = "INSERT INTO batches_1 (first_offset, count, ts_us, body) VALUES (1, 1, 0, '{}')";
    other.execute_batch(insert).expect("written");
    rig.append(1, 1, 0, &[r#"{"n":1}"#]);
    assert!(failed(&rig.outcomes(1)));
    drop(other);
    rig.stop();
}

#[test]
fn journal_opens_on_a_full_disk() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.append(1, 1, 0, &["{}"]);
    rig.outcomes(1);
    rig.stop();
    std::fs::write(dir.path().join("journal.db-wal"), "").expect("written");
    let full = inject_fault(FaultyCall::Write, &dir.path().join("journal.db-wal"), libc::ENOSPC, ALWAYS);
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    assert_eq!(texts(&rig.replay(1, 1, 2, 1 << 20).0), ["[1,0,{}]"]);
    rig.append(1, 2, 0, &["{}"]);
    assert!(failed(&rig.outcomes(1)));
    drop(full);
    rig.append(1, 3, 0, &["{}"]);
    assert_eq!(rig.outcomes(1), [(3, ok(2, 1))]);
    rig.stop();
}
