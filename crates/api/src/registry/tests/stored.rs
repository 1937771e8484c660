//! The database: what it refuses, and what it forgets.

use std::sync::Arc;
use std::time::Duration;

use streamcast_faults::Call;

use super::super::store::{KEPT_OPERATIONS, ReceiptKey, Store};
use super::super::{Desired, Kind, Registry, RegistryError, Status, declared, rebind};
use super::fleet::{Fleet, open, settings};
use super::judged::Rig;

#[test]
fn a_registry_belongs_to_its_broker_and_to_this_program() {
    let root = tempfile::tempdir().expect("a directory");
    drop(open(root.path(), &Fleet::default()));
    let mut renamed = settings();
    renamed.broker_id = "secondary".to_owned();
    let error = Registry::open(root.path(), renamed).err().expect("refused").to_string();
    assert!(error.contains("\"primary\"") && error.contains("\"secondary\""), "{error}");
    let path = root.path().join(super::super::REGISTRY_FILE);
    for (what, contents) in [("it is no database; put it back", "x".repeat(5_000)), ("another program", String::new())]
    {
        std::fs::remove_file(&path).expect("removed");
        std::fs::write(&path, contents).expect("written");
        if what == "another program" {
            let other = rusqlite::Connection::open(&path).expect("opened");
            other.execute_batch("CREATE TABLE t (x); PRAGMA application_id = 7").expect("made");
        }
        let error = Registry::open(root.path(), settings()).err().expect("refused").to_string();
        assert!(error.contains(what), "{error}");
    }
}

#[test]
fn a_stream_is_in_one_place_only() {
    let rig = Rig::new();
    rig.create("a", "").expect("created");
    let mut taken = settings();
    taken.static_names.insert("a".to_owned());
    assert!(matches!(Registry::open(rig.root.path(), taken), Err(RegistryError::Twice { name }) if name == "a"));
}

#[test]
fn whoever_works_on_the_data_root_can_ask_what_is_declared() {
    let empty = tempfile::tempdir().expect("a directory");
    assert_eq!(declared(empty.path(), "a").expect("nothing there"), None);
    assert!(!empty.path().join(super::super::REGISTRY_FILE).exists());
    let rig = Rig::new();
    rig.create("a", "").expect("created");
    assert_eq!(declared(rig.root.path(), "a").expect("read").map(|record| record.desired), Some(Desired::Stopped));
    let path = rig.root.path().join(super::super::REGISTRY_FILE);
    let connection = rusqlite::Connection::open(path).expect("opened");
    connection.execute("UPDATE streams SET desired = 'retired'", []).expect("retired");
    assert_eq!(declared(rig.root.path(), "a").expect("read").map(|record| record.desired), Some(Desired::Retired));
    assert_eq!(declared(rig.root.path(), "b").expect("read"), None);
}

#[test]
fn a_restored_stream_is_bound_to_the_id_that_it_has_now() {
    let empty = tempfile::tempdir().expect("a directory");
    rebind(empty.path(), "a", "new").expect("nothing to do");
    assert!(!empty.path().join(super::super::REGISTRY_FILE).exists());
    let rig = Rig::new();
    for name in ["a", "b"] {
        rig.create(name, "").expect("created");
    }
    let connection = rusqlite::Connection::open(rig.root.path().join(super::super::REGISTRY_FILE)).expect("opened");
    let bound = |name: &str| {
        let sql = "SELECT stream_id FROM streams WHERE name = ?1";
        connection.query_row(sql, [name], |row| row.get::<_, Option<String>>(0)).expect("read")
    };
    connection.execute("UPDATE streams SET stream_id = 'old' WHERE name = 'a'", []).expect("served once");
    for name in ["a", "b"] {
        rebind(rig.root.path(), name, "new").expect("bound");
    }
    assert_eq!((bound("a").as_deref(), bound("b")), (Some("new"), None));
}

#[test]
fn a_damaged_row_is_named() {
    for (damage, named) in [
        ("UPDATE streams SET definition = '{'", "\"a\""),
        ("UPDATE streams SET desired = 'x'", "\"a\""),
        ("UPDATE operations SET target = ''", "the operation"),
        ("DELETE FROM operations", "not there"),
    ] {
        let rig = Rig::new();
        rig.create("a", "").expect("created");
        let path = rig.root.path().join(super::super::REGISTRY_FILE);
        rusqlite::Connection::open(path).and_then(|other| other.execute_batch(damage)).expect("damaged");
        let error = Registry::open(rig.root.path(), settings()).err().expect("refused").to_string();
        assert!(error.contains(named) && error.contains("damaged"), "{error}");
    }
}

#[test]
fn old_receipts_are_forgotten_and_pending_operations_are_not() {
    let rig = Rig::new();
    rig.create("a", "").expect("created");
    rig.create("b", "").expect("created");
    let (record, mut operation) = {
        let book = rig.registry.0.book();
        let record = book.records["a"].clone();
        let operation = book.pending_of(&record).expect("pending").clone();
        (record, operation)
    };
    let first = operation.id.clone();
    let (mut store, _) = Store::open(rig.root.path(), "primary").expect("a store");
    let key = |key| ReceiptKey { principal: "p", key, digest: [0; 32] };
    let mut last = record.clone();
    last.pending = None;
    operation.status = Status::Succeeded;
    // Everything before this one is as far back as is kept.
    rusqlite::Connection::open(rig.root.path().join(super::super::REGISTRY_FILE))
        .and_then(|other| other.execute("UPDATE sqlite_sequence SET seq = ?1", [KEPT_OPERATIONS + 1]))
        .expect("moved");
    operation.id = "new".to_owned();
    store.accept(&last, &operation, key("another"), true).expect("kept");
    assert!(store.operation(&first).expect("read").is_none(), "no longer pending, and old");
    assert_eq!(store.receipt("p", "key-1").expect("read"), None);
    let waiting = rig.registry.0.book().records["b"].pending.clone().expect("pending");
    assert_eq!(store.operation(&waiting).expect("read").map(|kept| kept.kind), Some(Kind::Definition));
}

#[test]
fn a_change_that_was_refused_is_not_there_after_a_restart() {
    let rig = Rig::new();
    let root = &rig.root;
    let is_found_after_a_kill = || {
        let copy = tempfile::tempdir().expect("a directory");
        for name in ["registry.db", "registry.db-wal"] {
            std::fs::copy(root.path().join(name), copy.path().join(name)).expect("copied");
        }
        !Store::open(copy.path(), "primary").expect("a store").1.records.is_empty()
    };
    let wal = root.path().join("registry.db-wal");
    // Writes fail from the sync on: attempts tell how many come before.
    let has_stayed = (0..100).any(|spared| {
        let _writes = streamcast_faults::arm_after(spared, Call::Write, &wal, libc::EIO, usize::MAX);
        let _syncs = streamcast_faults::arm(Call::Sync, &wal, libc::EIO, usize::MAX);
        rig.create("a", "").expect_err("the disk refuses");
        is_found_after_a_kill()
    });
    assert!(has_stayed);
    super::super::worker::start(rig.registry.0.clone(), Arc::new(rig.fleet.clone()), || {}).expect("a worker");
    assert!(rig.registry.close(Duration::from_secs(60)));
    assert!(!is_found_after_a_kill());
}

#[test]
fn nothing_is_built_on_a_log_that_cannot_be_synced() {
    let rig = Rig::new();
    rig.create("a", "").expect("created");
    let root = rig.root.path();
    let syncs = streamcast_faults::arm(Call::Sync, &root.join("registry.db-wal"), libc::EIO, usize::MAX);
    assert!(matches!(Store::open(root, "primary"), Err(RegistryError::Unsynced(_))));
    assert!(matches!(rebind(root, "a", "another"), Err(RegistryError::Unsynced(_))));
    drop(syncs);
    assert_eq!(Store::open(root, "primary").expect("a store").1.records.len(), 1);
}
