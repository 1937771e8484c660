//! A write-ahead log that is gone or damaged after a crash: nobody goes on as if nothing had happened.

use std::fs;
use std::path::Path;
use std::process::Command;

use streamcast_proto::stream::holes::Hole;

use super::support::{Rig, errand, ok, settings, spec, texts};
use crate::{ENDS_FILE, JOURNAL_FILE, JournalError, Lost, Mended, open, open_as_it_is};

const LOG: &str = "journal.db-wal";

/// What a crash leaves of the streams `a` and `b` with a row each in the file, and with what `then` commits in the log alone.
fn crashed(then: impl FnOnce(&Rig)) -> tempfile::TempDir {
    let (live, left) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let copy = |name: &str| {
        // By another process: closing the files in this one would drop SQLite's locks.
        assert!(Command::new("cp").arg(live.path().join(name)).arg(left.path()).status().expect("cp runs").success());
    };
    let specs = [spec("a"), spec("b")];
    let rig = Rig::start(live.path(), &specs);
    (1..=2).for_each(|stream| rig.append(stream, 1, 7, &["{}"]));
    rig.outcomes(2);
    rig.stop();
    copy(JOURNAL_FILE);
    let rig = Rig::start(live.path(), &specs);
    // A reader of the file alone keeps the log from being moved into it.
    let reader = rusqlite::Connection::open(live.path().join(JOURNAL_FILE)).expect("opens");
    reader.execute_batch("BEGIN; SELECT * FROM streams").expect("reads");
    then(&rig);
    [LOG, ENDS_FILE].into_iter().for_each(copy);
    drop(reader);
    rig.stop();
    left
}

fn three_commits(rig: &Rig) {
    for text in ["second", "third", "fourth"] {
        rig.append(1, 1, 7, &[format!(r#"{{"t":"{text}"}}"#)]);
        rig.outcomes(1);
    }
}

fn refused(root: &Path) -> Vec<(String, i64, i64)> {
    match open(root, settings()) {
        Err(JournalError::Lost { lost, .. }) => {
            lost.into_iter().map(|Lost { name, first, end, .. }| (name, first, end)).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_log_that_is_gone_is_missed_until_it_is_back() {
    let root = crashed(three_commits);
    let (log, aside) = (root.path().join(LOG), root.path().join("aside"));
    fs::rename(&log, &aside).expect("moved");
    assert_eq!(refused(root.path()), [("a".to_owned(), 2, 5)]);
    let told = open(root.path(), settings()).expect_err("again").to_string();
    assert!(told.contains("offsets 2 to 4 of stream \"a\"") && told.contains("accept-loss"), "{told}");
    fs::rename(&aside, &log).expect("moved back");
    assert_eq!(open(root.path(), settings()).expect("whole").streams()[0].end_offset, 5);
}

#[test]
fn a_damaged_log_is_left_as_it_was_found() {
    let root = crashed(three_commits);
    let mut log = fs::read(root.path().join(LOG)).expect("read");
    let at = memchr::memmem::find(&log, b"third").expect("it is there");
    log[at] ^= 1;
    fs::write(root.path().join(LOG), &log).expect("written");
    let file = fs::read(root.path().join(JOURNAL_FILE)).expect("read");
    assert_eq!(refused(root.path()), [("a".to_owned(), 3, 5)]);
    assert!(fs::read(root.path().join(LOG)).expect("kept") == log);
    assert!(fs::read(root.path().join(JOURNAL_FILE)).expect("read") == file);
}

#[test]
fn an_erasure_that_is_lost_is_missed() {
    let root = crashed(|rig| {
        errand(rig, |office| office.erase(2, &[1], None, 5)).expect("erased");
    });
    fs::remove_file(root.path().join(LOG)).expect("removed");
    assert_eq!(refused(root.path()), [("b".to_owned(), 2, 3)]);
}

#[test]
fn offsets_that_were_given_up_are_passed_over() {
    let root = crashed(three_commits);
    fs::remove_file(root.path().join(LOG)).expect("removed");
    let mut journal = open_as_it_is(root.path(), settings()).expect("opens");
    journal.check_whole().expect("the file is whole");
    journal
        .mend(
            1,
            &Mended { holes: vec![Hole { first: 2, end: 100, marker: None }], end_offset: 100, ..Mended::default() },
        )
        .expect("recorded");
    assert_eq!(journal.lost().expect("read"), []);
    drop(journal);
    let rig = Rig::start(root.path(), &[spec("a"), spec("b")]);
    rig.append(1, 1, 8, &["{}"]);
    assert_eq!(rig.outcomes(1), [(1, ok(100, 1))]);
    assert_eq!(texts(&rig.replay(1, 1, 101, 1 << 20).0), ["[1,7,{}]", "[100,8,{}]"]);
    rig.stop();
}

#[test]
fn a_file_that_is_damaged_besides_is_not_gone_on_with() {
    let root = crashed(three_commits);
    fs::remove_file(root.path().join(LOG)).expect("removed");
    let mut file = fs::read(root.path().join(JOURNAL_FILE)).expect("read");
    // The header counts free pages that there are not.
    file[39] = 9;
    fs::write(root.path().join(JOURNAL_FILE), file).expect("written");
    let checked = open_as_it_is(root.path(), settings()).expect("opens").check_whole();
    assert!(matches!(checked, Err(JournalError::Damaged { .. })), "{checked:?}");
}
