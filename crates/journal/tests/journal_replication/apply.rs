//! Applying bodies and checkpoints: the stored format, invalid input, and erased rows.

use std::path::Path;

use streamcast_journal::{
    Command, ErasedRowPurgeCursor, JournalAccess, JournalError, LogPosition, LogRecord, PublishedEnd, export_checkpoint,
};

use crate::support::{Answer, MemoryLog, Node, contains_text, dump, erase, open, open_member, replay, spec, stored};

/// Returns a log that has every kind of entry.
fn sample_log(root: &Path) -> Vec<LogRecord> {
    let log = MemoryLog::default();
    let mut leader = Node::lead(root, &log);
    leader.claim(1, 1);
    let job = leader.numbered(1, 1, 1, 3);
    leader.ask(job);
    leader.handle.apply(erase(1, vec![1, 3], Some(1))).unwrap();
    let end = PublishedEnd { stream: 1, log: "first".into(), end_offset: 3 };
    leader.handle.apply(Command::RecordPublished(vec![end])).unwrap();
    leader.stop();
    log.records()
}

fn body(sequence: u64, entries: &[(u8, &[i64], &str)]) -> LogRecord {
    let mut bytes = [&[1][..], &sequence.to_le_bytes(), &0_i64.to_le_bytes()].concat();
    for (tag, numbers, text) in entries {
        bytes.push(*tag);
        bytes.extend(((numbers.len() * 8 + text.len()) as u32).to_le_bytes());
        bytes.extend(numbers.iter().flat_map(|number| number.to_le_bytes()).chain(text.bytes()));
    }
    LogRecord { position: LogPosition { slot: sequence, digest: [0; 32] }, bodies: vec![bytes] }
}

const CREATE: &str = r#"{"create_stream":{"spec":{"name":"t","schema_canonical":"{}","sort_by":[],"exactly_once":true,
    "group_commit":true},"validator":null,"stream_id":"79c6ab49-7ea5-482d-8bb0-9eef7a4b4b14","created_us":1}}"#;

#[test]
fn bodies_of_version_1_stay_readable() {
    let root = tempfile::tempdir().unwrap();
    let mut journal = open_member(root.path());
    let hash_and_key = "h".repeat(32) + "key";
    let records = [
        body(1, &[(7, &[], CREATE)]),
        body(2, &[(1, &[1, 1, 2, 2, 10, 1, 11], "{}\n{}\n{}\n"), (2, &[1, 3, 3, 9], "1"), (3, &[1, 4, 0], "[]")]),
        body(3, &[(5, &[1, 4, 12, 1, 2, 3], ""), (4, &[1, 2, 4, 1, 12], &hash_and_key), (6, &[1, 4], "t")]),
    ];
    assert_eq!(journal.apply_log(&records).unwrap().created, ["t"]);
    assert_eq!(replay(&journal, 1, 1).into_values().collect::<Vec<_>>(), ["[1,10,{}]", "[3,11,{}]"]);
    assert_eq!(journal.published_ends().unwrap(), [PublishedEnd { stream: 1, log: "t".into(), end_offset: 4 }]);
    journal.set_commit_log(Box::new(MemoryLog::default()));
    let mut leader = Node::start(journal);
    assert_eq!((leader.claim(1, 1), leader.append(1, 1)), (Answer::Claimed(3), stored(5, 1)));
    leader.stop();
}

#[test]
fn invalid_bodies_are_errors_and_change_nothing() {
    let root = tempfile::tempdir().unwrap();
    let mut journal = open(root.path());
    let create = [body(1, &[(7, &[], CREATE)])];
    assert!(matches!(journal.apply_log(&create), Err(JournalError::NotInGroup)));
    journal.join_group("group").unwrap();
    journal.apply_log(&create).unwrap();
    let row: (u8, &[i64], &str) = (1, &[1, 1, 1, 1, 10], "{}\n");
    let (before, mut newer) = (dump(&journal), body(2, &[row]));
    newer.bodies[0][0] = 2;
    for (record, expected) in [
        (newer, "unknown version 2"),
        (body(2, &[row, (99, &[], "")]), "unknown tag 99"),
        (body(3, &[row]), "sequence number 3, expected 2"),
        (body(2, &[row, row]), "offset 1, expected 2"),
        (body(2, &[(1, row.1, "{}\n{}\n")]), "malformed entry"),
        (body(2, &[(7, &[], r#""reset_wal""#)]), "malformed entry"),
        (body(2, &[(7, &[], CREATE), row]), "number of entries"),
        (body(2, &[(7, &[], CREATE)]), "no effect"),
    ] {
        let error = journal.apply_log(&[record]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(dump(&journal), before);
    }
}

#[test]
fn mutated_bodies_never_panic() {
    let directory = tempfile::tempdir().unwrap();
    let (records, file) = (sample_log(&directory.path().join("leader")), directory.path().join("checkpoint"));
    let mut journal = open_member(&directory.path().join("follower"));
    for record in &records {
        export_checkpoint(journal.path(), &file, |_| 0).unwrap();
        let intact = &record.bodies[0];
        for (at, byte) in intact.iter().enumerate() {
            let replaced = |byte: u8| [&intact[..at], &[byte], &intact[at + 1..]].concat();
            let variants = [intact[..at].to_vec(), replaced(byte ^ [0x01, 0x80, 0x7f][at % 3])];
            for bytes in variants {
                if journal.apply_log(&[LogRecord { position: record.position, bodies: vec![bytes] }]).is_ok() {
                    journal.import_checkpoint(&file).unwrap();
                }
            }
        }
        assert_eq!(journal.apply_log(std::slice::from_ref(record)).unwrap().bodies, 1);
    }
}

#[test]
fn erased_rows_are_in_no_checkpoint_and_are_purged_by_followers() {
    let (directory, log) = (tempfile::tempdir().unwrap(), MemoryLog::default());
    let path = |name: &str| directory.path().join(name);
    let mut leader = Node::lead(&path("leader"), &log);
    leader.append(1, 200);
    leader.handle.apply(erase(1, vec![2, 199, 200], None)).unwrap();
    for with_rows in [false, true] {
        let published_end = if with_rows { 2 } else { 201 };
        let summary = export_checkpoint(leader.handle.path(), &path("checkpoint"), |_| published_end).unwrap();
        assert_eq!((summary.state.sequence, summary.streams[0].end_offset), (3, 202));
        assert_eq!(["row-1.", "row-2."].map(|text| contains_text(&path("checkpoint"), text)), [with_rows, false]);
        let file = rusqlite::Connection::open(path("checkpoint")).unwrap();
        assert_eq!(file.pragma_query_value(None, "freelist_count", |row| row.get::<_, i64>(0)).unwrap(), 0);
    }

    let mut follower = Node::start(open_member(&path("follower")));
    follower.handle.apply_log(&log.records()).unwrap();
    let mut outrun = open_member(&path("outrun"));
    outrun.apply_log(&log.records()).unwrap();
    assert!(contains_text(&path("follower"), "row-2.") && contains_text(&path("outrun"), "row-2."));
    leader.handle.apply(Command::PurgeErased { stream: 1, cursor: ErasedRowPurgeCursor::default() }).unwrap();
    leader.handle.apply(Command::MarkErasuresPurged { stream: 1, markers: 201..=201, now_us: 1 }).unwrap();
    follower.handle.apply_log(&log.records()).unwrap();
    outrun.import_checkpoint(&path("checkpoint")).unwrap();
    for name in ["follower", "outrun"] {
        assert_eq!(["row-1.", "row-2."].map(|text| contains_text(&path(name), text)), [true, false], "{name}");
    }
    leader.stop();
    follower.stop();
}

#[test]
fn existing_journal_joins_a_group_through_a_checkpoint() {
    let (directory, log) = (tempfile::tempdir().unwrap(), MemoryLog::default());
    let path = |name: &str| directory.path().join(name);
    let mut journal = open(&path("leader"));
    journal.declare(&spec("first")).unwrap();
    let mut standalone = Node::start(journal);
    standalone.append(1, 4);
    standalone.stop();
    let mut journal = open(&path("leader"));
    assert!(matches!(
        export_checkpoint(journal.path(), &path("checkpoint"), |it| it.end_offset),
        Err(JournalError::NotInGroup)
    ));
    journal.join_group("group").unwrap();
    let summary = export_checkpoint(journal.path(), &path("checkpoint"), |it| it.end_offset).unwrap();
    journal.set_commit_log(Box::new(log.clone()));
    let mut leader = Node::start(journal);
    assert_eq!(leader.append(1, 1), stored(5, 1));

    let mut joined = open(&path("joined"));
    for invalid in ["", "not a database, but longer than nothing"] {
        std::fs::write(path("invalid"), invalid).unwrap();
        joined.import_checkpoint(&path("invalid")).unwrap_err();
    }
    assert_eq!(joined.import_checkpoint(&path("checkpoint")).unwrap(), summary.state);
    joined.apply_log(&log.records()).unwrap();
    assert_eq!(replay(&joined, 1, 1), leader.frames());
    leader.stop();
}
