//! Tests of the stored registry: refusals at startup, disk faults, and changes from outside the control API.

use streamcast_faults::{FaultyCall, inject_fault};
use streamcast_journal::{Command, JOURNAL_FILE};
use streamcast_proto::DiagnosticDisplayExt as _;

use super::fake_runtime::{FakeRuntime, open, run_queued, settings};
use super::shared_journal::journal;
use super::validation::RegistryFixture;
use crate::{ControlApiError, DesiredStreamState, StreamRegistry, StreamRegistryError, read_declaration};

#[test]
fn registry_of_another_broker_is_rejected() {
    let root = tempfile::tempdir().expect("a directory");
    drop(open(root.path(), &FakeRuntime::default()));
    let mut renamed = settings();
    renamed.broker_id = "secondary".to_owned();
    let error = StreamRegistry::open(journal(root.path()), renamed).err().expect("refused").coded().to_string();
    assert!(error.contains("\"primary\"") && error.contains("\"secondary\""), "{error}");
}

#[test]
fn stream_cannot_be_both_configured_and_declared() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    let mut taken = settings();
    taken.static_names.insert("a".to_owned());
    assert!(
        matches!(StreamRegistry::open(journal(fixture.root.path()), taken), Err(StreamRegistryError::DuplicateStream { name }) if name == "a")
    );
}

#[test]
fn corrupt_row_is_named_in_the_error() {
    for (corruption, named) in [
        ("UPDATE declarations SET definition = '{'", "\"a\""),
        ("UPDATE declarations SET desired = 'x'", "\"a\""),
        ("UPDATE operations SET target = ''", "record of operation"),
        ("DELETE FROM operations", "pending operation is missing"),
    ] {
        let fixture = RegistryFixture::new();
        fixture.create("a", "").expect("created");
        let path = fixture.root.path().join(JOURNAL_FILE);
        rusqlite::Connection::open(path).and_then(|other| other.execute_batch(corruption)).expect("corrupted");
        let error =
            StreamRegistry::open(journal(fixture.root.path()), settings()).err().expect("refused").coded().to_string();
        assert!(error.contains(named) && error.contains("[registry_corrupt]"), "{error}");
    }
}

#[test]
fn mutation_whose_commit_fails_is_retryable_and_not_stored() {
    let fixture = RegistryFixture::new();
    let stored = || read_declaration(&*journal(fixture.root.path()), "a").expect("read").map(|record| record.desired);
    let fault = inject_fault(FaultyCall::Sync, &fixture.root.path().join("journal.db-wal"), libc::EIO, 1);
    assert_eq!(fixture.create("a", ""), Err(ControlApiError::BrokerUnavailable));
    drop(fault);
    assert_eq!(stored(), None);
    fixture.create("a", "").expect("created");
    assert_eq!(stored(), Some(DesiredStreamState::Stopped));
}

#[test]
fn external_change_and_control_operation_exclude_each_other() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    assert!(matches!(
        fixture.registry.begin_external_change("a", &fixture.fake),
        Err(StreamRegistryError::OperationPending { .. })
    ));
    run_queued(&fixture.registry, &fixture.fake);
    let change = fixture.registry.begin_external_change("a", &fixture.fake).expect("nothing is pending");
    journal(fixture.root.path()).apply(Command::RemoveDeclaration { name: "a".to_owned() }).expect("removed");
    assert_eq!(fixture.create("a", ""), Err(ControlApiError::TransitionPending));
    drop(change);
    assert!(!fixture.registry.declares("a"));
    let stored = journal(fixture.root.path()).registry().expect("read").expect("a registry");
    assert_eq!((stored.collection, fixture.registry.0.state().collection), (2, 2));
    fixture.create("a", "").expect("declared again");
}
