//! Tests of the registry's tables, and of the import of `registry.db`.

use std::fs;
use std::path::Path;

use rusqlite::Connection;
use streamcast_faults::{FaultyCall, inject_fault};

use super::command::restored;
use super::support::{settings, spec};
use crate::admin::registry::{RETAINED_OPERATIONS, TABLES};
use crate::{
    Command, DeclarationRow, DeletedStream, Journal, JournalAccess as _, JournalError, OperationRow, RegistryContents,
    keep_wal_on_close, open_journal,
};

const OLD_FILES: [&str; 2] = ["registry.db", "registry.db-wal"];

pub(super) fn declaration(name: &str, pending: Option<&str>) -> DeclarationRow {
    DeclarationRow {
        name: name.to_owned(),
        definition: "{}".to_owned(),
        desired: "stopped".to_owned(),
        revision: 1,
        stream_id: None,
        pending: pending.map(str::to_owned),
        profile_revision: "1".to_owned(),
    }
}

/// Declares `name` with the pending operation `id`, which is also its idempotency key.
pub(super) fn accept(name: &str, id: &str) -> Command {
    let operation = OperationRow {
        id: id.to_owned(),
        name: name.to_owned(),
        kind: "definition".to_owned(),
        revision: 1,
        target: "{}".to_owned(),
        status: "accepted".to_owned(),
        no_op: false,
        principal: "p".to_owned(),
        key: id.to_owned(),
        digest: [1; 32],
    };
    Command::AcceptOperation { declaration: declaration(name, Some(id)).into(), operation: operation.into() }
}

fn with_registry(root: &Path) -> Journal {
    let mut journal = open_journal(root, settings()).expect("open");
    journal.apply(Command::CreateRegistry(RegistryContents::default())).expect("created");
    journal
}

/// Writes the registry that an earlier version leaves after a crash, with all its contents in the WAL.
fn write_old_registry(root: &Path) {
    let file = Connection::open(root.join("registry.db")).expect("open");
    keep_wal_on_close(&file, true).expect("configured");
    let tables = TABLES.replace("registry", "broker").replace("declarations", "streams");
    file.execute_batch(&format!(
        "PRAGMA journal_mode = WAL; {tables} PRAGMA application_id = 0x73637572; PRAGMA user_version = 1;
         INSERT INTO broker VALUES (1, 'primary', 7);
         INSERT INTO streams VALUES ('a', '{{}}', 'stopped', 1, NULL, 'new', '1');
         INSERT INTO operations VALUES (8, 'old', 'a', 'definition', 1, '{{}}', 'succeeded', 0, 'p', 'k8', zeroblob(32)),
                                       (9, 'new', 'a', 'desired', 1, '{{}}', 'accepted', 0, 'p', 'k9', zeroblob(32))"
    ))
    .expect("written");
}

fn assert_imported(root: &Path) {
    let journal = open_journal(root, settings()).expect("open");
    let found = journal.registry().expect("read").expect("a registry");
    assert_eq!((found.broker_id.as_str(), found.collection), ("primary", 7));
    assert_eq!(found.declarations, [declaration("a", Some("new"))]);
    assert_eq!(found.operations.iter().map(|pending| &pending.id).collect::<Vec<_>>(), ["new"]);
    assert_eq!(journal.operation_by_key("p", "k8").expect("read").expect("a receipt").id, "old");
    let mut files = fs::read_dir(root).expect("list").map(|entry| entry.expect("an entry").file_name());
    assert!(files.all(|name| !name.to_string_lossy().starts_with("registry")));
}

#[test]
fn import_is_completed_after_a_failure_at_any_step() {
    let root = tempfile::tempdir().expect("temp dir");
    drop(open_journal(root.path(), settings()).expect("open"));
    write_old_registry(root.path());
    let saved = OLD_FILES.map(|name| (root.path().join(name), fs::read(root.path().join(name)).expect("read")));
    let fault = inject_fault(FaultyCall::Write, &root.path().join("journal.db-wal"), libc::EIO, usize::MAX);
    open_journal(root.path(), settings()).expect_err("the import cannot be committed");
    drop(fault);
    assert_imported(root.path());
    // A crash after the commit leaves both files, or only the WAL.
    for left in [&saved[..], &saved[1..]] {
        left.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("written"));
        assert_imported(root.path());
    }
}

#[test]
fn unusable_old_registry_is_refused_and_kept() {
    let damages: [fn(&Path); 4] = [
        |root| fs::remove_file(root.join("registry.db")).expect("removed"),
        |root| fs::write(root.join("registry.db"), "").expect("emptied"),
        |root| {
            let file = Connection::open(root.join("registry.db")).expect("open");
            keep_wal_on_close(&file, true).expect("configured");
            file.pragma_update(None, "user_version", 2).expect("written");
        },
        |root| {
            let other = tempfile::tempdir().expect("temp dir");
            drop(with_registry(other.path()));
            fs::copy(other.path().join("journal.db"), root.join("journal.db")).expect("copied");
        },
    ];
    for damage in damages {
        let root = tempfile::tempdir().expect("temp dir");
        write_old_registry(root.path());
        damage(root.path());
        let contents = || OLD_FILES.map(|name| fs::read(root.path().join(name)).ok());
        let before = contents();
        let refused = open_journal(root.path(), settings());
        assert!(matches!(refused, Err(JournalError::RegistryImport { .. })), "{refused:?}");
        assert!(contents() == before);
    }
}

#[test]
fn deleting_a_stream_removes_its_declaration_and_operations() {
    let root = tempfile::tempdir().expect("temp dir");
    let mut journal = with_registry(root.path());
    let record = journal.declare(&spec("a")).expect("created");
    let deleted = DeletedStream {
        stream_id: record.stream_id,
        stream: record.id,
        name: record.name,
        deleted_us: 1,
        purged_us: None,
    };
    let late = Command::UpdateDeclaration { declaration: declaration("a", None).into(), operation_status: None };
    for command in [accept("a", "of a"), accept("b", "of b"), Command::DeleteStream(deleted), late] {
        journal.apply(command).expect("applied");
    }
    let found = journal.registry().expect("read").expect("a registry");
    assert_eq!((found.declarations, found.collection), (vec![declaration("b", Some("of b"))], 3));
    assert_eq!(["of a", "of b"].map(|id| journal.operation(id).expect("read").is_some()), [false, true]);
}

#[test]
fn restore_rebinds_only_a_bound_declaration() {
    let root = tempfile::tempdir().expect("temp dir");
    let mut journal = with_registry(root.path());
    let bound = DeclarationRow { stream_id: Some("earlier".to_owned()), ..declaration("a", None) };
    let bind = Command::UpdateDeclaration { declaration: bound.into(), operation_status: None };
    for command in
        [accept("a", "1"), accept("b", "2"), bind, Command::adopt(restored("a")), Command::adopt(restored("b"))]
    {
        journal.apply(command).expect("applied");
    }
    let bound = ["a", "b"].map(|name| journal.declaration(name).expect("read").expect("declared").stream_id);
    assert_eq!(bound, [Some("uuid of a".to_owned()), None]);
}

#[test]
fn old_operations_are_dropped_unless_pending() {
    let root = tempfile::tempdir().expect("temp dir");
    let mut journal = with_registry(root.path());
    journal.apply(accept("a", "replaced")).expect("accepted");
    journal.apply(accept("b", "pending")).expect("accepted");
    // Advance the sequence so that all earlier operations fall outside the retained window.
    let sql = "UPDATE sqlite_sequence SET seq = ?1 WHERE name = 'operations'";
    journal.connection.execute(sql, [RETAINED_OPERATIONS + 1]).expect("advanced");
    journal.apply(accept("a", "new")).expect("accepted");
    assert_eq!(
        ["replaced", "pending", "new"].map(|id| journal.operation(id).expect("read").is_some()),
        [false, true, true]
    );
}
