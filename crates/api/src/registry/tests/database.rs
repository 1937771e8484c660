//! Tests of the registry database: rejected files, receipt retention and disk faults.

use std::sync::Arc;
use std::time::Duration;

use streamcast_faults::FaultyCall;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::super::store::{IdempotencyKeyAndDigest, RETAINED_OPERATIONS, StreamRegistryDatabase};
use super::super::{
    DesiredStreamState, StreamChangeKind, StreamRegistry, StreamRegistryError, read_declaration, rebind_stream,
};
use super::fake_runtime::{FakeRuntime, open, settings};
use super::validation::RegistryFixture;
use crate::registry::record::StreamChangeStatus;

#[test]
fn other_brokers_and_foreign_files_are_rejected() {
    let root = tempfile::tempdir().expect("a directory");
    drop(open(root.path(), &FakeRuntime::default()));
    let mut renamed = settings();
    renamed.broker_id = "secondary".to_owned();
    let error = StreamRegistry::open(root.path(), renamed).err().expect("refused").coded().to_string();
    assert!(error.contains("\"primary\"") && error.contains("\"secondary\""), "{error}");
    let path = root.path().join(super::super::REGISTRY_FILE);
    for (code, contents) in
        [("[registry_not_a_database]", "x".repeat(5_000)), ("[registry_foreign_database]", String::new())]
    {
        std::fs::remove_file(&path).expect("removed");
        std::fs::write(&path, contents).expect("written");
        if code == "[registry_foreign_database]" {
            let other = rusqlite::Connection::open(&path).expect("opened");
            other.execute_batch("CREATE TABLE t (x); PRAGMA application_id = 7").expect("made");
        }
        let error = StreamRegistry::open(root.path(), settings()).err().expect("refused").coded().to_string();
        assert!(error.contains(code), "{error}");
    }
}

#[test]
fn stream_cannot_be_both_configured_and_declared() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    let mut taken = settings();
    taken.static_names.insert("a".to_owned());
    assert!(
        matches!(StreamRegistry::open(fixture.root.path(), taken), Err(StreamRegistryError::DuplicateStream { name }) if name == "a")
    );
}

#[test]
fn declarations_can_be_read_offline() {
    let empty = tempfile::tempdir().expect("a directory");
    assert_eq!(read_declaration(empty.path(), "a").expect("nothing there"), None);
    assert!(!empty.path().join(super::super::REGISTRY_FILE).exists());
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    assert_eq!(
        read_declaration(fixture.root.path(), "a").expect("read").map(|record| record.desired),
        Some(DesiredStreamState::Stopped)
    );
    let path = fixture.root.path().join(super::super::REGISTRY_FILE);
    let connection = rusqlite::Connection::open(path).expect("opened");
    connection.execute("UPDATE streams SET desired = 'retired'", []).expect("retired");
    assert_eq!(
        read_declaration(fixture.root.path(), "a").expect("read").map(|record| record.desired),
        Some(DesiredStreamState::Retired)
    );
    assert_eq!(read_declaration(fixture.root.path(), "b").expect("read"), None);
}

#[test]
fn rebind_updates_only_bound_streams() {
    let empty = tempfile::tempdir().expect("a directory");
    rebind_stream(empty.path(), "a", "new").expect("nothing to do");
    assert!(!empty.path().join(super::super::REGISTRY_FILE).exists());
    let fixture = RegistryFixture::new();
    for name in ["a", "b"] {
        fixture.create(name, "").expect("created");
    }
    let connection = rusqlite::Connection::open(fixture.root.path().join(super::super::REGISTRY_FILE)).expect("opened");
    let bound = |name: &str| {
        let sql = "SELECT stream_id FROM streams WHERE name = ?1";
        connection.query_row(sql, [name], |row| row.get::<_, Option<String>>(0)).expect("read")
    };
    connection.execute("UPDATE streams SET stream_id = 'old' WHERE name = 'a'", []).expect("served once");
    for name in ["a", "b"] {
        rebind_stream(fixture.root.path(), name, "new").expect("bound");
    }
    assert_eq!((bound("a").as_deref(), bound("b")), (Some("new"), None));
}

#[test]
fn corrupt_row_is_named_in_the_error() {
    for (corruption, named) in [
        ("UPDATE streams SET definition = '{'", "\"a\""),
        ("UPDATE streams SET desired = 'x'", "\"a\""),
        ("UPDATE operations SET target = ''", "record of operation"),
        ("DELETE FROM operations", "pending operation is missing"),
    ] {
        let fixture = RegistryFixture::new();
        fixture.create("a", "").expect("created");
        let path = fixture.root.path().join(super::super::REGISTRY_FILE);
        rusqlite::Connection::open(path).and_then(|other| other.execute_batch(corruption)).expect("corrupted");
        let error = StreamRegistry::open(fixture.root.path(), settings()).err().expect("refused").coded().to_string();
        assert!(error.contains(named) && error.contains("[registry_corrupt]"), "{error}");
    }
}

#[test]
fn old_receipts_are_dropped_but_pending_operations_kept() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.create("b", "").expect("created");
    let (record, mut operation) = {
        let state = fixture.registry.0.state();
        let record = state.records["a"].clone();
        let operation = state.pending_of(&record).expect("pending").clone();
        (record, operation)
    };
    let first = operation.id.clone();
    let (mut store, _) = StreamRegistryDatabase::open(fixture.root.path(), "primary").expect("a store");
    let key = |key| IdempotencyKeyAndDigest { principal: "p", key, digest: [0; 32] };
    let mut last = record.clone();
    last.pending = None;
    operation.status = StreamChangeStatus::Succeeded;
    // Advance the sequence so that all earlier operations fall outside the retained window.
    rusqlite::Connection::open(fixture.root.path().join(super::super::REGISTRY_FILE))
        .and_then(|other| other.execute("UPDATE sqlite_sequence SET seq = ?1", [RETAINED_OPERATIONS + 1]))
        .expect("moved");
    operation.id = "new".to_owned();
    store.accept(&last, &operation, key("another"), true).expect("kept");
    assert!(store.operation(&first).expect("read").is_none(), "no longer pending, and old");
    assert_eq!(store.receipt("p", "key-1").expect("read"), None);
    let waiting = fixture.registry.0.state().records["b"].pending.clone().expect("pending");
    assert_eq!(store.operation(&waiting).expect("read").map(|kept| kept.kind), Some(StreamChangeKind::Definition));
}

#[test]
fn failed_commit_does_not_reappear_after_a_restart() {
    let fixture = RegistryFixture::new();
    let root = &fixture.root;
    let is_found_after_a_kill = || {
        let copy = tempfile::tempdir().expect("a directory");
        for name in ["registry.db", "registry.db-wal"] {
            std::fs::copy(root.path().join(name), copy.path().join(name)).expect("copied");
        }
        !StreamRegistryDatabase::open(copy.path(), "primary").expect("a store").1.records.is_empty()
    };
    let wal = root.path().join("registry.db-wal");
    // Writes must fail only from the sync onwards. The number of writes before it is found by trial.
    let was_recovered = (0..100).any(|allowed_writes| {
        let _writes =
            streamcast_faults::inject_fault_after(allowed_writes, FaultyCall::Write, &wal, libc::EIO, usize::MAX);
        let _syncs = streamcast_faults::inject_fault(FaultyCall::Sync, &wal, libc::EIO, usize::MAX);
        fixture.create("a", "").expect_err("injected disk error");
        is_found_after_a_kill()
    });
    assert!(was_recovered);
    super::super::worker::start(fixture.registry.0.clone(), Arc::new(fixture.fake.clone()), || {}).expect("a worker");
    assert!(fixture.registry.close(Duration::from_secs(60)));
    assert!(!is_found_after_a_kill());
}

#[test]
fn open_fails_if_the_wal_cannot_be_synced() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    let root = fixture.root.path();
    let syncs = streamcast_faults::inject_fault(FaultyCall::Sync, &root.join("registry.db-wal"), libc::EIO, usize::MAX);
    assert!(matches!(StreamRegistryDatabase::open(root, "primary"), Err(StreamRegistryError::Unsynced(_))));
    assert!(matches!(rebind_stream(root, "a", "another"), Err(StreamRegistryError::Unsynced(_))));
    drop(syncs);
    assert_eq!(StreamRegistryDatabase::open(root, "primary").expect("a store").1.records.len(), 1);
}
