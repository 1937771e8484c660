//! Tests of declaring streams and of opening invalid journals.

use rusqlite::Connection;
use streamcast_proto::{DurableStreamSpec, JournalStreamMetadata};

use super::support::{TestJournal, settings, spec};
use crate::{Command, JOURNAL_FILE, JournalAccess as _, JournalError, open_journal};

#[test]
fn stream_keeps_its_id_and_uuid() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    let first = journal.declare(&spec("a")).expect("created");
    let second = journal.declare(&spec("b")).expect("created");
    assert_eq!((first.id, second.id, first.first_offset, first.end_offset), (1, 2, 1, 1));
    assert_ne!(first.stream_id, second.stream_id);
    assert_eq!(uuid::Uuid::parse_str(&first.stream_id).expect("a UUID").get_version_num(), 4);
    drop(journal);
    let mut journal = open_journal(dir.path(), settings()).expect("reopen");
    assert_eq!(journal.streams(), [first.clone(), second]);
    assert_eq!(journal.declare(&DurableStreamSpec { group_commit: false, ..spec("a") }).expect("open"), first);
}

#[test]
fn mismatched_declaration_is_rejected_with_the_field_name() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    journal.declare(&spec("a")).expect("created");
    let others = [
        ("schema", DurableStreamSpec { schema_canonical: "{}".to_owned(), ..spec("a") }),
        ("sort_by", DurableStreamSpec { sort_by: vec!["x".to_owned()], ..spec("a") }),
        ("exactly_once", DurableStreamSpec { exactly_once: false, ..spec("a") }),
    ];
    for (what, other) in others {
        let error = journal.declare(&other).expect_err("declaration mismatch");
        assert!(matches!(&error, JournalError::DeclarationMismatch { field: found, .. } if *found == what), "{error}");
        assert!(error.to_string().contains(&format!("stream \"a\" is declared with {what} ")), "{error}");
    }
    assert!(matches!(journal.declare(&spec("a/b")), Err(JournalError::InvalidName(_))));
    assert!(matches!(journal.declare(&spec("")), Err(JournalError::InvalidName(_))));
    assert_eq!(journal.streams().len(), 1);
}

#[test]
fn exactly_once_setting_is_persisted() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut journal = open_journal(dir.path(), settings()).expect("open");
    let record = journal.declare(&spec("a")).expect("created");
    journal.apply(Command::SetExactlyOnce { stream: record.id, exactly_once: false }).expect("set exactly_once");
    assert!(matches!(
        journal.apply(Command::SetExactlyOnce { stream: 9, exactly_once: false }),
        Err(JournalError::UnknownStream { stream: 9 })
    ));
    drop(journal);
    let mut journal = open_journal(dir.path(), settings()).expect("reopen");
    let plain = JournalStreamMetadata { exactly_once: false, ..record };
    assert_eq!(journal.record("a"), Some(&plain));
    assert_eq!(journal.declare(&DurableStreamSpec { exactly_once: false, ..spec("a") }).expect("open"), plain);
    assert_eq!(journal.record("b"), None);
}

#[test]
fn only_one_process_serves_a_root() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    assert!(matches!(open_journal(dir.path(), settings()), Err(JournalError::InUse { .. })));
    rig.stop();
    open_journal(dir.path(), settings()).expect("free again");
}

/// Writes batches of three and two rows, runs the SQL `corruption` on the file, and reopens the journal.
fn reopen_after(corruption: &str) -> Result<(), JournalError> {
    let dir = tempfile::tempdir().expect("create temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    rig.claim("p", 1);
    rig.append(1, 1, 10, &["{}", "{}", "{}"]);
    rig.outcomes(1);
    rig.append_as("p", 1, 1, &["{}", "{}"]);
    rig.outcomes(1);
    rig.stop();
    Connection::open(dir.path().join(JOURNAL_FILE))
        .and_then(|file| file.execute_batch(corruption))
        .expect("corrupt the file");
    open_journal(dir.path(), settings()).map(|_| ())
}

#[test]
fn inconsistent_last_batch_is_rejected_with_stream_and_offset() {
    reopen_after("").expect("intact journal opens");
    reopen_after("UPDATE batches_1 SET body = CAST(x'7bfd0a7b7d0a' AS TEXT) WHERE first_offset = 4")
        .expect("a checksum mismatch fails reads of that stream, not the open");
    let cases = [
        ("UPDATE batches_1 SET body = '{}' || char(10) WHERE first_offset = 4", "offset 4 has 1 rows, expected 2"),
        ("UPDATE batches_1 SET body = '{}' || char(10) || '{}' WHERE first_offset = 4", "offset 4 has 0 rows"),
        ("UPDATE batches_1 SET stamps = '1 +1' WHERE first_offset = 4", "timestamps of the batch at offset 4"),
        ("UPDATE batches_1 SET count = 5 WHERE first_offset = 1", "batches around offset 4 overlap"),
        ("DELETE FROM batches_1 WHERE first_offset = 4", "mark is at offset 5, but the end offset is 4"),
        ("UPDATE streams SET end_offset = 5", "conflicts with the recorded end offset 5"),
    ];
    for (corruption, expected) in cases {
        let error = reopen_after(corruption).expect_err(corruption).to_string();
        assert!(error.contains("stream \"a\": ") && error.contains(expected), "{corruption}: {error}");
    }
}

#[test]
fn foreign_or_newer_databases_are_rejected() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let path = dir.path().join(JOURNAL_FILE);
    Connection::open(&path).and_then(|file| file.execute_batch("CREATE TABLE x (y)")).expect("written");
    assert!(matches!(open_journal(dir.path(), settings()), Err(JournalError::NotAJournal { .. })));
    std::fs::remove_file(&path).expect("removed");
    drop(open_journal(dir.path(), settings()).expect("open"));
    Connection::open(&path).and_then(|file| file.pragma_update(None, "user_version", 99)).expect("written");
    let error = open_journal(dir.path(), settings()).expect_err("newer").to_string();
    assert!(error.contains("format 99") && error.contains("up to "), "{error}");
    std::fs::write(&path, "not a database, but longer than a header of one hundred bytes".repeat(9)).expect("written");
    assert!(matches!(open_journal(dir.path(), settings()), Err(JournalError::Sql { .. })));
}
