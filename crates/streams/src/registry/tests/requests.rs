//! Tests of idempotency receipts, listings, and requests during startup and shutdown.

use std::sync::Arc;
use std::time::Duration;

use streamcast_sys::PanicMonitor;

use super::fake_runtime::{declaration, json};
use super::validation::RegistryFixture;
use crate::registry::runtime::StreamLifecycleController;
use crate::{ControlApiError, StreamChangeKind, StreamListCursor};

#[test]
fn retry_gets_the_stored_receipt() {
    let mut fixture = RegistryFixture::new();
    let body = declaration("");
    let send = |fixture: &RegistryFixture, principal: &str, body: &_, tags| {
        fixture.send_as(principal, "key", StreamChangeKind::Definition, "a", body, tags)
    };
    let first = send(&fixture, "p", &body, (None, Some("*"))).expect("accepted");
    fixture.work();
    fixture.change("a", r#","max_replay":9"#, 1).expect("accepted");
    fixture.work();
    assert_eq!(send(&fixture, "p", &body, (None, Some("*"))), Ok(first.clone()));
    fixture.restart();
    assert_eq!(send(&fixture, "p", &body, (None, Some("*"))), Ok(first));
    // A different body, key order, precondition or principal is not a retry.
    let mismatch = Err(ControlApiError::IdempotencyMismatch);
    assert_eq!(send(&fixture, "p", &declaration(r#","max_replay":7"#), (None, Some("*"))), mismatch);
    let reordered = json(&body.to_text().replace(
        r#""storage_profile":"local","initialization":"create_if_absent""#,
        r#""initialization":"create_if_absent","storage_profile":"local""#,
    ));
    assert_eq!(send(&fixture, "p", &reordered, (None, Some("*"))), mismatch);
    assert_eq!(send(&fixture, "p", &body, (Some("\"1\""), None)), mismatch);
    assert_eq!(send(&fixture, "q", &body, (Some("\"9\""), None)), Err(ControlApiError::PreconditionFailed));
    assert_eq!(
        fixture.send_as("p", "key", StreamChangeKind::DesiredStreamState, "a", &body, (None, Some("*"))),
        mismatch
    );
    assert_eq!(
        fixture.send_as("p", "key", StreamChangeKind::Definition, "b", &body, (None, Some("*"))),
        mismatch,
        "another stream"
    );
    // A rejected request stores no receipt.
    assert!(send(&fixture, "q", &declaration(r#","max_replay":9"#), (Some("\"2\""), None)).is_ok());
}

#[test]
fn listing_paginates_until_the_collection_changes() {
    let fixture = RegistryFixture::new();
    for name in ["b", "a", "C", "a-1", "z"] {
        fixture.create(name, "").expect("created");
        fixture.work();
    }
    let mut pages = Vec::new();
    let mut cursor = None;
    loop {
        let page =
            serde_json::to_string(&fixture.registry.list(2, cursor.as_ref(), |name| name != "b").expect("a page"))
                .expect("JSON");
        let page: serde_json::Value = serde_json::from_str(&page).expect("json");
        let names = page["streams"].as_array().expect("streams").iter();
        pages
            .push(names.map(|view| view["name"].as_str().unwrap_or_default().to_owned()).collect::<Vec<_>>().join(" "));
        assert_eq!(page["revision"], 5);
        match page["next_cursor"].as_str() {
            Some(next) => cursor = Some(StreamListCursor::parse(next).expect("a cursor")),
            None => break,
        }
    }
    assert_eq!(pages, ["C a", "a-1 z"]);
    fixture.create("later", "").expect("created");
    assert_eq!(fixture.registry.list(2, cursor.as_ref(), |_| true).map(drop), Err(ControlApiError::CollectionChanged));
}

#[test]
fn view_has_all_members_in_order() {
    let fixture = RegistryFixture::new();
    let body = json(
        r#"{"schema":{"type":"object","title":1.0,"required":["id"],"properties":{"id":{"type":"integer","description":"d"},"v":{"type":["null","number"]}}},"storage_profile":"other","sort_by":["v","id"],"max_replay":null,"limits":{"max_backlog":7,"max_message_bytes":1000}}"#,
    );
    let receipt = fixture.send(StreamChangeKind::Definition, "a", &body, (None, Some("*"))).expect("accepted");
    let view = fixture.view("a");
    let (before, observed) = view.split_once(r#","observed":"#).expect("an observed part");
    assert_eq!(
        before,
        format!(
            r#"{{"name":"a","definition":{{"schema":{{"type":"object","title":1.0,"required":["id"],"properties":{{"id":{{"type":"integer","description":"d"}},"v":{{"type":["null","number"]}}}}}},"sort_by":["v","id"],"storage_profile":"other","initialization":"open_existing","exactly_once":false,"replay_published":true,"group_commit":true,"max_replay":null,"limits":{{"max_backlog":7,"max_inbound":65536,"max_in_flight":64,"max_message_bytes":1000}}}},"desired":"stopped","revision":1,"stream_id":null,"pending":"{}","profile_revision":"7","profile":{{"revision":"7","replicate":false,"maintenance":true,"replay_scope":"retained_current_log"}}"#,
            receipt.operation_id
        )
    );
    let observed: serde_json::Value = serde_json::from_str(observed.strip_suffix('}').expect("the end")).expect("json");
    let keys: Vec<&str> = observed.as_object().expect("an object").keys().map(String::as_str).collect();
    assert_eq!(
        keys,
        ["state", "boot_id", "generation", "revision", "at", "read_admission", "write_admission", "children_ready"]
    );
    assert_eq!((observed["state"].as_str(), observed["generation"].is_null()), (Some("unknown"), true));
}

#[test]
fn concurrent_mutations_are_limited_to_max_pending() {
    let fixture = RegistryFixture::new();
    let (calls, limit) = (&fixture.registry.0.in_flight, fixture.registry.0.settings.max_pending);
    let others: Vec<_> =
        (0..limit).map_while(|_| crate::registry::handle::InFlightRequestGuard::new(calls, limit)).collect();
    assert_eq!((others.len(), fixture.create("a", "")), (limit, Err(ControlApiError::ControlBusy)));
    drop(others);
    fixture.create("a", "").expect("created");
}

#[test]
fn requests_are_accepted_between_recovery_and_close() {
    let root = tempfile::tempdir().expect("a directory");
    let registry =
        crate::StreamRegistry::open(super::shared_journal::journal(root.path()), super::fake_runtime::settings())
            .expect("a registry");
    assert_eq!(registry.check_open(), Err(ControlApiError::BrokerUnavailable));
    let fake = super::fake_runtime::FakeRuntime::default();
    let runtime: Arc<dyn StreamLifecycleController> = Arc::new(fake.clone());
    registry.recover(runtime, || {}).expect("a worker");
    assert_eq!(registry.check_open(), Ok(()));
    let fixture = RegistryFixture { registry, ..RegistryFixture::new() };
    fixture.create("a", "").expect("created");
    // This test runs a real worker thread, so poll for completion.
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while !fixture.view("a").contains(r#""pending":null"#) {
        assert!(std::time::Instant::now() < until, "{}", fixture.view("a"));
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(fixture.registry.close(Duration::from_secs(60)));
    assert_eq!(fixture.registry.check_open(), Err(ControlApiError::BrokerUnavailable));
    assert_eq!(fixture.create("b", ""), Err(ControlApiError::ControlEnded));
}

#[test]
fn worker_panic_is_reported() {
    let root = tempfile::tempdir().expect("a directory");
    let registry =
        crate::StreamRegistry::open(super::shared_journal::journal(root.path()), super::fake_runtime::settings())
            .expect("a registry");
    let (fake, vitals) = (super::fake_runtime::FakeRuntime::default(), PanicMonitor::default());
    let vital = vitals.guard("the registry");
    registry.recover(Arc::new(fake.clone()), move || vital).expect("a worker");
    fake.state().crash_after = Some((0, false));
    let fixture = RegistryFixture { registry, ..RegistryFixture::new() };
    fixture.create("a", "").expect("created");
    assert_eq!(vitals.wait_for_panic(), "the registry");
}

#[test]
fn name_is_held_only_during_a_transition() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.work();
    assert!(fixture.fake.state().held.is_empty());
    fixture.desire("a", "serving", 1).expect("accepted");
    fixture.work();
    assert!(fixture.fake.state().held.is_empty());
    assert_eq!(fixture.fake.state().calls, ["stop a", "stop a", "start a"]);
    assert_eq!(fixture.fake.state().unheld, Vec::<String>::new());
}
