//! Tests that a WAL lost or corrupted after a crash is detected.

use std::fs;
use std::path::Path;

use streamcast_proto::{DiagnosticDisplayExt as _, EmptyOffsetRange};

use super::support::{TestJournal, ok, settings, spec, texts};
use crate::{
    Command, DataLossRepairPlan, HIGH_WATERMARK_FILE, JOURNAL_FILE, JournalAccess as _, JournalError,
    LostAcknowledgedOffsetRange, open_journal, open_journal_for_repair,
};

const WAL_FILE: &str = "journal.db-wal";

/// Returns a crash image in which streams `a` and `b` have one row each in the main file, and the commits of `then` are
/// only in the WAL.
fn crashed(then: impl FnOnce(&TestJournal)) -> tempfile::TempDir {
    let (live, left) = (tempfile::tempdir().expect("create temp dir"), tempfile::tempdir().expect("create temp dir"));
    let copy = |name: &str| {
        // Copy in a child process, because closing the files here would release SQLite's POSIX locks.
        assert!(
            std::process::Command::new("cp")
                .arg(live.path().join(name))
                .arg(left.path())
                .status()
                .expect("cp runs")
                .success()
        );
    };
    let specs = [spec("a"), spec("b")];
    let rig = TestJournal::start(live.path(), &specs);
    (1..=2).for_each(|stream| rig.append(stream, 1, 7, &["{}"]));
    rig.outcomes(2);
    rig.stop();
    copy(JOURNAL_FILE);
    let rig = TestJournal::start(live.path(), &specs);
    // A reader on the old snapshot prevents checkpoints.
    let reader = rusqlite::Connection::open(live.path().join(JOURNAL_FILE)).expect("open");
    reader.execute_batch("BEGIN; SELECT * FROM streams").expect("reads");
    then(&rig);
    [WAL_FILE, HIGH_WATERMARK_FILE].into_iter().for_each(copy);
    drop(reader);
    rig.stop();
    left
}

fn three_commits(rig: &TestJournal) {
    for text in ["second", "third", "fourth"] {
        rig.append(1, 1, 7, &[format!(r#"{{"t":"{text}"}}"#)]);
        rig.outcomes(1);
    }
}

fn lost_ranges(root: &Path) -> Vec<(String, i64, i64)> {
    match open_journal(root, settings()) {
        Err(JournalError::RowsLost { lost, .. }) => {
            lost.into_iter().map(|LostAcknowledgedOffsetRange { name, first, end, .. }| (name, first, end)).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn missing_wal_is_detected_until_restored() {
    let root = crashed(three_commits);
    let (wal, moved_wal) = (root.path().join(WAL_FILE), root.path().join("aside"));
    fs::rename(&wal, &moved_wal).expect("rename");
    assert_eq!(lost_ranges(root.path()), [("a".to_owned(), 2, 5)]);
    let message = open_journal(root.path(), settings()).expect_err("rows are still lost").with_help().to_string();
    assert!(message.contains("offsets 2 to 4 of stream \"a\"") && message.contains("accept-loss"), "{message}");
    fs::rename(&moved_wal, &wal).expect("moved back");
    assert_eq!(open_journal(root.path(), settings()).expect("open with the restored WAL").streams()[0].end_offset, 5);
}

#[test]
fn corrupt_wal_is_detected_and_left_unchanged() {
    let root = crashed(three_commits);
    let mut wal = fs::read(root.path().join(WAL_FILE)).expect("read");
    let at = memchr::memmem::find(&wal, b"third").expect("file exists");
    wal[at] ^= 1;
    fs::write(root.path().join(WAL_FILE), &wal).expect("written");
    let file = fs::read(root.path().join(JOURNAL_FILE)).expect("read");
    assert_eq!(lost_ranges(root.path()), [("a".to_owned(), 3, 5)]);
    assert!(fs::read(root.path().join(WAL_FILE)).expect("read WAL") == wal);
    assert!(fs::read(root.path().join(JOURNAL_FILE)).expect("read") == file);
}

#[test]
fn lost_erasure_is_detected() {
    let root = crashed(|rig| {
        rig.erase(2, &[1], None, 5).expect("erased");
    });
    fs::remove_file(root.path().join(WAL_FILE)).expect("removed");
    assert_eq!(lost_ranges(root.path()), [("b".to_owned(), 2, 3)]);
}

#[test]
fn repair_skips_the_lost_offsets() {
    let root = crashed(three_commits);
    fs::remove_file(root.path().join(WAL_FILE)).expect("removed");
    let mut journal = open_journal_for_repair(root.path(), settings()).expect("open");
    journal.check_integrity().expect("integrity check");
    journal
        .apply(Command::RepairLoss {
            stream: 1,
            plan: DataLossRepairPlan {
                holes: vec![EmptyOffsetRange { first: 2, end: 100, marker: None }],
                end_offset: 100,
                ..DataLossRepairPlan::default()
            },
        })
        .expect("recorded");
    assert_eq!(journal.lost_offsets().expect("read"), []);
    drop(journal);
    let rig = TestJournal::start(root.path(), &[spec("a"), spec("b")]);
    rig.append(1, 1, 8, &["{}"]);
    assert_eq!(rig.outcomes(1), [(1, ok(100, 1))]);
    assert_eq!(texts(&rig.replay(1, 1, 101, 1 << 20).0), ["[1,7,{}]", "[100,8,{}]"]);
    rig.stop();
}

#[test]
fn corrupt_main_file_fails_the_integrity_check() {
    let root = crashed(three_commits);
    fs::remove_file(root.path().join(WAL_FILE)).expect("removed");
    let mut file = fs::read(root.path().join(JOURNAL_FILE)).expect("read");
    // Corrupt the free page count in the database header.
    file[39] = 9;
    fs::write(root.path().join(JOURNAL_FILE), file).expect("written");
    let checked = open_journal_for_repair(root.path(), settings()).expect("open").check_integrity();
    assert!(matches!(checked, Err(JournalError::Corrupt { .. })), "{checked:?}");
}
