//! Tests of commands: they survive serialization, and have the same effect with and without a running writer.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rusqlite::Connection;
use streamcast_proto::{EmptyOffsetRange, RowErasureRecord, UniqueKey, json};
use streamcast_sys::SharedStreamState;

use super::registry::{accept, declaration};
use super::support::{TestJournal, run_admin, settings, spec};
use crate::{
    AppendOutcome, Command, DataLossRepairPlan, DeletedStream, ErasedRowPurgeCursor, IdempotencyKey,
    IdempotentRequestKind, JOURNAL_FILE, JournalAccess, JournalError, RegistryContents, RestoredStreamDescriptor,
    open_journal,
};

pub(super) fn restored(name: &str) -> RestoredStreamDescriptor {
    RestoredStreamDescriptor {
        name: name.to_owned(),
        stream_id: format!("uuid of {name}"),
        log: format!("{name}-v2"),
        schema_canonical: spec(name).schema_canonical,
        sort_by: Vec::new(),
        exactly_once: true,
        first_offset: 1,
        floor: Some(5),
        holes: vec![EmptyOffsetRange { first: 3, end: 5, marker: Some(8) }],
        erasures: vec![RowErasureRecord { marker: 8, records: 2, ts_us: 70 }],
        end_offset: 100,
        last_ts_us: Some(77),
        publishers: crate::PublisherState::default(),
    }
}

/// A valid sequence with every kind of command, for a journal whose stream 1 has three rows.
fn every_command() -> Vec<Command> {
    let view = streamcast_proto::ViewDefinition {
        sql: "SELECT * FROM a".to_owned(),
        kind: streamcast_proto::ViewKind::Rows,
        sources: Vec::new(),
        key: Vec::new(),
        time: None,
        lateness_us: 0,
        since: None,
        build: 1,
        is_paused: true,
    };
    let key = IdempotencyKey { operation: IdempotentRequestKind::Erase, key: "k".to_owned(), body_hash: [7; 32] };
    let holes = vec![EmptyOffsetRange { first: 120, end: 200, marker: None }];
    let plan = DataLossRepairPlan { holes, erasures: Vec::new(), end_offset: 200, last_ts_us: Some(95) };
    let deleted = DeletedStream {
        stream_id: "uuid of d".to_owned(),
        stream: 5,
        name: "d".to_owned(),
        deleted_us: 9,
        purged_us: None,
    };
    vec![
        Command::ReserveStream { name: "b".to_owned(), owner: "ann".to_owned(), max_streams: 1, is_only_request: true },
        Command::create_stream(&spec("b"), Some("1 > 0".to_owned())),
        Command::create_stream(&spec("undone"), None),
        Command::UndoCreate { stream: 3 },
        Command::SetExactlyOnce { stream: 2, exactly_once: false },
        Command::SetUniqueKey {
            stream: 2,
            unique: Some(UniqueKey { columns: vec!["id".to_owned()], window_us: 1_000 }),
        },
        Command::SetValidator { stream: 1, source: Some("2 > 1".to_owned()) },
        Command::Erase { stream: 1, offsets: vec![2], idempotency_key: Some(key), now_us: 50, replacements: None },
        Command::PurgeErased { stream: 1, cursor: ErasedRowPurgeCursor::since(4) },
        Command::Scrub { is_first_step: true },
        Command::ResetWal,
        Command::MarkErasuresPurged { stream: 1, markers: 4..=4, now_us: 60 },
        Command::Evict { stream: 1, below: 2 },
        Command::SetCursor { stream: 1, owner: String::new(), name: "c".to_owned(), offset: Some(1) },
        Command::ReleasePublisher { stream: 1, publisher: "p".to_owned() },
        Command::ClearMarks { stream: 1 },
        Command::adopt(restored("c")),
        Command::AdvanceEnd { stream: 4, end: 120, last_ts_us: 90 },
        Command::RepairLoss { stream: 4, plan },
        Command::BeginLog {
            stream: 4,
            log: "c-v3".to_owned(),
            schema_canonical: "{}".to_owned(),
            sort_by: vec!["x".to_owned()],
            floor: Some(200),
        },
        Command::RecordPublished(vec![crate::PublishedEnd { stream: 4, log: "c-v3".to_owned(), end_offset: 200 }]),
        Command::SetStable { streams: vec![4], is_stable: true },
        Command::AnnounceMetadata(vec![crate::MetadataNotice { stream: 4, retention_floor: 150, retired_us: None }]),
        Command::CreateRegistry(RegistryContents::default()),
        Command::RestoreDeclarations(RegistryContents {
            declarations: vec![declaration("restored", None)],
            ..RegistryContents::default()
        }),
        accept("b", "first"),
        accept("d", "second"),
        accept("e", "third"),
        Command::UpdateDeclaration {
            declaration: declaration("b", None).into(),
            operation_status: Some(("first".to_owned(), "succeeded".to_owned())),
        },
        Command::RemoveDeclaration { name: "e".to_owned() },
        Command::SetView { stream: 4, view: Box::new(view) },
        Command::adopt(restored("d")),
        Command::DeleteStream(deleted),
        Command::PurgeDeleted { stream: 5 },
        Command::MarkDeletionPurged { stream_id: "uuid of d".to_owned(), now_us: 10 },
    ]
}

/// Every row of every table, as text.
fn contents(root: &Path) -> Vec<String> {
    let file = Connection::open(root.join(JOURNAL_FILE)).expect("open");
    let mut tables = file.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name").expect("query");
    let mut lines = Vec::new();
    for table in tables.query_map([], |row| row.get::<_, String>(0)).expect("tables") {
        let table = table.expect("a name");
        let mut statement = file.prepare(&format!("SELECT * FROM {table}")).expect("query");
        let rows = statement.query_map([], |row| Ok(format!("{table} {row:?}"))).expect("rows");
        lines.extend(rows.map(|row| row.expect("a row")));
    }
    lines
}

#[test]
fn every_variant_survives_serialization() {
    let mut covered = BTreeSet::new();
    for command in every_command() {
        let text = serde_json::to_string(&command).expect("serialize");
        assert_eq!(json::deserialize::<Command>(&text).expect("deserialize"), command);
        covered.extend(text.split('"').nth(1).map(str::to_owned));
    }
    // The error for an unknown variant lists all variants, so a new one cannot be left out of these tests.
    let error = json::deserialize::<Command>(r#""none""#).expect_err("unknown variant").to_string();
    assert_eq!(error.split('`').skip(3).step_by(2).map(str::to_owned).collect::<BTreeSet<_>>(), covered);
}

#[test]
fn same_commands_give_equal_journals_with_and_without_a_writer() {
    let (online, offline) = (tempfile::tempdir().expect("temp dir"), tempfile::tempdir().expect("temp dir"));
    let rig = TestJournal::start(online.path(), &[spec("a")]);
    for rows in [&["{}"][..], &[r#"{"x":1}"#, "{}"]] {
        rig.append(1, 1, 7, rows);
        rig.outcomes(1);
    }
    rig.stop();
    std::fs::copy(online.path().join(JOURNAL_FILE), offline.path().join(JOURNAL_FILE)).expect("copy");
    let before = contents(offline.path());

    let rig = TestJournal::start(online.path(), &[spec("a")]);
    let (mut handle, mut journal) = (rig.writer.handle(), open_journal(offline.path(), settings()).expect("open"));
    let reads = |journal: &dyn JournalAccess| {
        let of = |record| (journal.rows_end(record).expect("end"), journal.last_ts_us(record.id).expect("time"));
        let streams = journal.streams().expect("streams");
        let holes: Vec<_> = streams.iter().map(|record| journal.holes(record.id).expect("holes")).collect();
        (streams.iter().map(of).collect::<Vec<_>>(), holes, journal.recorded().expect("state").deleted, streams.clone())
    };
    for command in every_command() {
        journal.apply(command.clone()).expect("applied without a writer");
        handle.apply(command.clone()).expect("applied on the writer");
        assert_eq!(reads(&handle), reads(&journal), "after {command:?}");
    }
    rig.stop();
    drop(journal);
    assert_eq!(contents(online.path()), contents(offline.path()));
    assert_ne!(contents(offline.path()), before);
    assert!(matches!(handle.record("a"), Err(JournalError::Unavailable)));
}

#[test]
fn end_of_a_served_stream_changes_only_after_it_is_detached() {
    let dir = tempfile::tempdir().expect("temp dir");
    let rig = TestJournal::start(dir.path(), &[spec("a")]);
    let changes = [Command::adopt(restored("a")), Command::AdvanceEnd { stream: 1, end: 150, last_ts_us: 80 }];
    for command in changes.clone() {
        assert!(matches!(rig.apply(command), Err(JournalError::StreamServed { .. })));
    }
    run_admin(&rig, |writer| writer.detach(1));
    for command in changes {
        rig.apply(command).expect("applied");
    }
    let shared: Arc<SharedStreamState> = Arc::clone(&rig.shared[0]);
    run_admin(&rig, |writer| writer.attach(1, true, |_| shared)).expect("attached");
    rig.append(1, 1, 0, &["{}"]);
    assert_eq!(
        rig.outcomes(1),
        [(1, AppendOutcome::Ok { prior: Vec::new(), first: 150, count: 1, dropped: Vec::new() })]
    );
    rig.stop();
}
