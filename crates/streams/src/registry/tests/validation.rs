//! Tests of each mutation check and of the order in which the checks run.

use streamcast_proto::json::JsonValue;

use super::super::record::ObservedStreamState;
use super::fake_runtime::{FakeRuntime, declaration, json, open, run_queued, settings};
use crate::registry::state::FAILURE_PENDING_PERIOD;
use crate::registry::validate::{StreamChangeValidationInputs, validate_mutation};
use crate::{
    ControlApiError, IdempotentStreamChangeRequest, StoredIdempotentResponse, StreamChangeKind, StreamChangeRequest,
    StreamRegistry,
};

pub(super) struct RegistryFixture {
    pub root: tempfile::TempDir,
    pub fake: FakeRuntime,
    pub registry: StreamRegistry,
    pub keys: std::cell::Cell<u32>,
}

impl RegistryFixture {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let fake = FakeRuntime::default();
        let registry = open(root.path(), &fake);
        Self { root, fake, registry, keys: 0.into() }
    }

    pub(crate) fn restart(&mut self) {
        self.registry = open(self.root.path(), &self.fake);
    }

    pub(crate) fn work(&self) {
        run_queued(&self.registry, &self.fake);
    }

    pub(crate) fn send(
        &self,
        kind: StreamChangeKind,
        name: &str,
        body: &JsonValue,
        tags: (Option<&str>, Option<&str>),
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        self.keys.set(self.keys.get() + 1);
        self.send_as("p", &format!("key-{}", self.keys.get()), kind, name, body, tags)
    }

    pub(crate) fn send_as(
        &self,
        principal: &str,
        key: &str,
        kind: StreamChangeKind,
        name: &str,
        body: &JsonValue,
        (if_match, if_none_match): (Option<&str>, Option<&str>),
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        let method = if kind == StreamChangeKind::Migration { "POST" } else { "PUT" };
        let mutation = StreamChangeRequest { name, kind, body, if_match, if_none_match };
        self.registry.mutate(IdempotentStreamChangeRequest { principal, key, method, mutation }, None)
    }

    pub(crate) fn create(&self, name: &str, more: &str) -> Result<StoredIdempotentResponse, ControlApiError> {
        self.send(StreamChangeKind::Definition, name, &declaration(more), (None, Some("*")))
    }

    pub(crate) fn change(
        &self,
        name: &str,
        more: &str,
        revision: u64,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        self.send(StreamChangeKind::Definition, name, &declaration(more), (Some(&format!("\"{revision}\"")), None))
    }

    pub(crate) fn desire(
        &self,
        name: &str,
        state: &str,
        revision: u64,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        let body = json(&format!(r#"{{"state":"{state}"}}"#));
        self.send(StreamChangeKind::DesiredStreamState, name, &body, (Some(&format!("\"{revision}\"")), None))
    }

    pub(crate) fn migrate(
        &self,
        name: &str,
        body: &str,
        revision: u64,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        self.send(StreamChangeKind::Migration, name, &json(body), (Some(&format!("\"{revision}\"")), None))
    }

    pub(crate) fn view(&self, name: &str) -> String {
        self.registry
            .view(name)
            .map_or_else(|error| error.code().to_owned(), |view| serde_json::to_string(&view).expect("JSON"))
    }

    /// Runs all queued operations and returns the stream's desired and observed state.
    pub(crate) fn settled(&self, name: &str) -> (String, String) {
        self.work();
        let view: serde_json::Value = serde_json::from_str(&self.view(name)).expect("a view");
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        (text(&view["desired"]), text(&view["observed"]["state"]))
    }
}

/// Whether an accepted request changes the declaration.
fn changes(outcome: &Result<StoredIdempotentResponse, ControlApiError>) -> Result<bool, ControlApiError> {
    outcome.as_ref().map(|receipt| !receipt.no_op).map_err(|error| *error)
}

#[test]
fn invalid_and_configured_names_are_rejected() {
    let fixture = RegistryFixture::new();
    assert_eq!(fixture.create("static1", ""), Err(ControlApiError::StaticStream));
    let long = "n".repeat(129);
    for name in ["bad name", ".dot", "", "é", "-x", "a/b", long.as_str(), "registry.db", "journal.db-wal"] {
        assert_eq!(fixture.create(name, ""), Err(ControlApiError::InvalidName), "{name}");
    }
    assert_eq!(changes(&fixture.create(&"n".repeat(128), "")), Ok(true));
    let none = StreamRegistry::disabled(settings());
    let body = declaration("");
    let change = |name| StreamChangeRequest {
        name,
        kind: StreamChangeKind::Definition,
        body: &body,
        if_match: None,
        if_none_match: Some("*"),
    };
    let call = |name| IdempotentStreamChangeRequest { principal: "p", key: "k", method: "PUT", mutation: change(name) };
    assert_eq!(none.mutate(call("a"), None), Err(ControlApiError::ManagementDisabled));
    assert_eq!(none.mutate(call("static1"), None), Err(ControlApiError::StaticStream));
}

#[test]
fn preconditions_come_before_the_body() {
    let fixture = RegistryFixture::new();
    let bad = json("[1]");
    let send = |tags| fixture.send(StreamChangeKind::Definition, "a", &bad, tags);
    assert_eq!(send((None, None)), Err(ControlApiError::PreconditionRequired));
    assert_eq!(send((Some("\"1\""), None)), Err(ControlApiError::PreconditionRequired));
    assert_eq!(send((None, Some("\"*\""))), Err(ControlApiError::PreconditionFailed));
    assert_eq!(send((Some("\"1\""), Some("*"))), Err(ControlApiError::PreconditionFailed));
    assert_eq!(send((None, Some("*"))), Err(ControlApiError::InvalidDeclaration));
    for kind in [StreamChangeKind::DesiredStreamState, StreamChangeKind::Migration] {
        assert_eq!(fixture.send(kind, "a", &bad, (None, None)), Err(ControlApiError::UnknownStream));
    }
    fixture.create("a", "").expect("created");
    assert_eq!(send((None, Some("*"))), Err(ControlApiError::PreconditionRequired));
    for tag in ["\"2\"", "1", "*", "W/\"1\"", "\"1\", \"2\"", ""] {
        assert_eq!(send((Some(tag), None)), Err(ControlApiError::PreconditionFailed), "{tag}");
    }
    assert_eq!(send((Some("\"1\""), Some("*"))), Err(ControlApiError::PreconditionFailed));
    // The check for a pending operation also precedes validation of the body.
    assert_eq!(send((Some("\"1\""), None)), Err(ControlApiError::TransitionPending));
    fixture.work();
    assert_eq!(send((Some("\"1\""), None)), Err(ControlApiError::InvalidDeclaration));
}

#[test]
fn redeclaration_needs_a_stopped_stream_and_the_same_schema() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.work();
    assert_eq!(changes(&fixture.change("a", r#","exactly_once":true,"limits":{"max_backlog":5}"#, 1)), Ok(true));
    fixture.work();
    assert_eq!(changes(&fixture.change("a", r#","exactly_once":true,"limits":{"max_backlog":5}"#, 2)), Ok(false));
    assert_eq!(fixture.change("a", r#","sort_by":["id"]"#, 2), Err(ControlApiError::MigrationRequired));
    let other = r#"{"schema":{"type":"object","properties":{"id":{"type":"number"}},"required":["id"]},"storage_profile":"local"}"#;
    let sent = fixture.send(StreamChangeKind::Definition, "a", &json(other), (Some("\"2\""), None));
    assert_eq!(sent, Err(ControlApiError::MigrationRequired));
    // The profile can change as long as the stream has never been served.
    let moved = json(&declaration("").to_text().replace("local", "other"));
    let send = |revision: &str| fixture.send(StreamChangeKind::Definition, "a", &moved, (Some(revision), None));
    assert_eq!(changes(&send("\"2\"")), Ok(true));
    fixture.work();
    assert!(fixture.view("a").contains(r#""profile_revision":"7""#));
    fixture.desire("a", "serving", 3).expect("accepted");
    assert_eq!(fixture.settled("a"), ("serving".to_owned(), "serving".to_owned()));
    assert_eq!(changes(&send("\"4\"")), Ok(false), "an unchanged declaration is accepted while serving");
    assert_eq!(fixture.change("a", "", 4), Err(ControlApiError::MustBeStopped));
    fixture.desire("a", "stopped", 4).expect("accepted");
    fixture.work();
    assert_eq!(fixture.change("a", "", 5), Err(ControlApiError::ImmutableStorage));
}

#[test]
fn desired_state_is_validated_and_retirement_is_final() {
    let fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.work();
    for bad in ["{}", r#"{"state":"running"}"#, r#"{"state":"serving","x":1}"#, "[]", r#"{"state":null}"#, r#"{"x":1}"#]
    {
        let sent = fixture.send(StreamChangeKind::DesiredStreamState, "a", &json(bad), (Some("\"1\""), None));
        assert_eq!(sent, Err(ControlApiError::InvalidDesired), "{bad}");
    }
    assert_eq!(fixture.desire("a", "retired", 1), Err(ControlApiError::UnboundStream));
    assert_eq!(changes(&fixture.desire("a", "stopped", 1)), Ok(false));
    fixture.desire("a", "serving", 1).expect("accepted");
    assert_eq!(fixture.settled("a"), ("serving".to_owned(), "serving".to_owned()));
    fixture.desire("a", "retired", 2).expect("accepted");
    assert_eq!(fixture.settled("a"), ("retired".to_owned(), "retired".to_owned()));
    assert!(fixture.view("a").contains(r#""read_admission":true,"write_admission":false"#));
    for word in ["serving", "stopped"] {
        assert_eq!(fixture.desire("a", word, 3), Err(ControlApiError::RetiredStream));
    }
    assert_eq!(changes(&fixture.desire("a", "retired", 3)), Ok(false));
}

const NEW_SCHEMA: &str =
    r#"{"type":"object","properties":{"id":{"type":"integer"},"x":{"type":["string","null"]}},"required":["id"]}"#;

#[test]
fn migration_needs_the_right_id_and_a_stopped_stream() {
    let fixture = RegistryFixture::new();
    let body = |id: &str, schema: &str| format!(r#"{{"stream_id":"{id}","schema":{schema},"sort_by":["id"]}}"#);
    fixture.create("a", "").expect("created");
    fixture.work();
    assert_eq!(
        fixture.migrate("a", &body("id-1", NEW_SCHEMA), 1),
        Err(ControlApiError::IdentityMismatch),
        "never served"
    );
    fixture.desire("a", "serving", 1).expect("accepted");
    fixture.work();
    assert_eq!(fixture.migrate("a", &body("id-1", NEW_SCHEMA), 2), Err(ControlApiError::MustBeStopped));
    fixture.desire("a", "stopped", 2).expect("accepted");
    fixture.work();
    for bad in
        ["{}", "[]", r#"{"stream_id":"id-1","schema":{},"sort_by":[],"x":1}"#, r#"{"stream_id":"id-1","schema":{}}"#]
    {
        assert_eq!(fixture.migrate("a", bad, 3), Err(ControlApiError::InvalidMigration), "{bad}");
    }
    assert_eq!(fixture.migrate("a", &body("id-2", NEW_SCHEMA), 3), Err(ControlApiError::IdentityMismatch));
    let unsorted = body("id-1", NEW_SCHEMA).replace(r#"["id"]"#, r#"["zz"]"#);
    assert_eq!(fixture.migrate("a", &unsorted, 3), Err(ControlApiError::InvalidDeclaration));
    assert_eq!(
        fixture.migrate("a", &body("id-1", r#"{"type":"object"}"#), 3),
        Err(ControlApiError::InvalidDeclaration)
    );
    let before = fixture.fake.state().stored["a"].clone();
    assert_eq!(changes(&fixture.migrate("a", &body("id-1", NEW_SCHEMA), 3)), Ok(true));
    assert_eq!(fixture.settled("a"), ("stopped".to_owned(), "stopped".to_owned()));
    let after = fixture.fake.state().stored["a"].clone();
    assert_eq!((after.stream_id, after.logs, after.schema.as_str()), (before.stream_id, 2, NEW_SCHEMA));
    assert!(fixture.view("a").contains(&format!(r#""definition":{{"schema":{NEW_SCHEMA},"sort_by":["id"]"#)));
    // A migration is never a no-op.
    assert_eq!(changes(&fixture.migrate("a", &body("id-1", NEW_SCHEMA), 4)), Ok(true));
}

#[test]
fn guarded_stream_cannot_be_created_migrated_or_retired() {
    let fixture = RegistryFixture::new();
    assert_eq!(fixture.create("guarded", ""), Err(ControlApiError::HistoryPrefixProtected));
    let open_existing = json(&declaration("").to_text().replace("create_if_absent", "open_existing"));
    let sent = fixture.send(StreamChangeKind::Definition, "guarded", &open_existing, (None, Some("*")));
    assert_eq!(changes(&sent), Ok(true));
    fixture.work();
    assert_eq!(fixture.change("guarded", "", 1), Err(ControlApiError::HistoryPrefixProtected));
    assert_eq!(fixture.desire("guarded", "retired", 1), Err(ControlApiError::HistoryPrefixProtected));
    assert_eq!(fixture.migrate("guarded", "{}", 1), Err(ControlApiError::HistoryPrefixProtected));
    fixture.desire("guarded", "serving", 1).expect("accepted");
    assert_eq!(fixture.settled("guarded"), ("serving".to_owned(), "error".to_owned()), "stream does not exist");
}

#[test]
fn failed_operation_accepts_only_a_retry() {
    let mut fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.work();
    fixture.fake.state().failing.push("a".to_owned());
    let first = fixture.desire("a", "serving", 1).expect("accepted");
    assert_eq!(fixture.settled("a"), ("serving".to_owned(), "error".to_owned()));
    let operation =
        serde_json::to_string(&fixture.registry.operation(&first.operation_id).expect("an operation")).expect("JSON");
    assert!(operation.ends_with(r#""status":"failed","error":"transition_failed"}"#), "{operation}");
    assert!(fixture.view("a").contains(&format!(r#""pending":"{}""#, first.operation_id)));
    assert!(fixture.view("a").ends_with(r#""children_ready":true,"error":"transition_failed"}}"#));
    assert_eq!(fixture.desire("a", "stopped", 2), Err(ControlApiError::TransitionPending));
    assert_eq!(fixture.change("a", "", 2), Err(ControlApiError::TransitionPending));
    let second = fixture.desire("a", "serving", 2).expect("accepted");
    assert_ne!(first.operation_id, second.operation_id);
    assert_eq!(fixture.desire("a", "serving", 3), Err(ControlApiError::TransitionPending), "not before it has failed");
    fixture.fake.state().failing.clear();
    assert_eq!(fixture.settled("a"), ("serving".to_owned(), "serving".to_owned()));
    // A restart retries a failed operation once.
    fixture.fake.state().failing.push("a".to_owned());
    fixture.desire("a", "stopped", 3).expect("accepted");
    assert_eq!(fixture.settled("a").1, "error");
    fixture.fake.state().failing.clear();
    fixture.restart();
    assert_eq!(fixture.settled("a"), ("stopped".to_owned(), "stopped".to_owned()));
}

#[test]
fn pending_operations_are_limited() {
    let fixture = RegistryFixture::new();
    for name in ["a", "b", "c"] {
        fixture.create(name, "").expect("created");
    }
    assert_eq!(fixture.create("d", ""), Err(ControlApiError::OperationQueueFull));
    fixture.work();
    assert_eq!(changes(&fixture.create("d", "")), Ok(true));
}

#[test]
fn failed_operations_count_as_pending_only_for_a_while() {
    let fixture = RegistryFixture::new();
    for name in ["a", "b", "c"] {
        fixture.create(name, "").expect("created");
        fixture.work();
        fixture.fake.state().failing.push(name.to_owned());
        fixture.desire(name, "serving", 1).expect("accepted");
        assert_eq!(fixture.settled(name).1, "error");
    }
    assert_eq!(fixture.create("d", ""), Err(ControlApiError::OperationQueueFull));
    fixture.registry.0.state().failed_at.values_mut().for_each(|at| *at -= FAILURE_PENDING_PERIOD);
    assert_eq!(
        fixture.desire("a", "stopped", 2),
        Err(ControlApiError::TransitionPending),
        "the failed operation must still be retried"
    );
    // A retried operation counts as pending again.
    fixture.desire("a", "serving", 2).expect("accepted");
    let created = ["d", "e", "f"].map(|name| changes(&fixture.create(name, "")));
    assert_eq!(created, [Ok(true), Ok(true), Err(ControlApiError::OperationQueueFull)]);
}

#[test]
fn failed_operation_can_finish_after_a_profile_change() {
    for redeclares in [false, true] {
        let mut fixture = RegistryFixture::new();
        fixture.create("a", "").expect("created");
        fixture.work();
        fixture.fake.state().failing.push("a".to_owned());
        fixture.desire("a", "serving", 1).expect("accepted");
        assert_eq!(fixture.settled("a").1, "error");
        fixture.fake.state().failing.clear();
        let mut changed = settings();
        changed.rules.profiles.insert("local".to_owned(), crate::StorageProfile::new("2"));
        fixture.registry =
            StreamRegistry::open(super::shared_journal::journal(fixture.root.path()), changed).expect("a registry");
        let sent = if redeclares { fixture.change("a", "", 2) } else { fixture.desire("a", "serving", 2) };
        assert_eq!(changes(&sent), Ok(true));
        assert_eq!(fixture.settled("a"), ("serving".to_owned(), "serving".to_owned()));
    }
}

#[test]
fn changed_profile_revision_is_reported() {
    let mut fixture = RegistryFixture::new();
    fixture.create("a", "").expect("created");
    fixture.work();
    let mut changed = settings();
    changed.rules.profiles.insert("local".to_owned(), crate::StorageProfile::new("2"));
    fixture.registry =
        StreamRegistry::open(super::shared_journal::journal(fixture.root.path()), changed).expect("a registry");
    assert_eq!(fixture.registry.view("a").map(drop), Err(ControlApiError::ProfileRevisionChanged));
    assert_eq!(fixture.registry.list(10, None, |_| true).map(drop), Err(ControlApiError::ProfileRevisionChanged));
}

#[test]
fn shutdown_during_validation_is_reported() {
    let fixture = RegistryFixture::new();
    let body = declaration("");
    let validate = |closing| {
        let change = StreamChangeRequest {
            name: "a",
            kind: StreamChangeKind::Definition,
            body: &body,
            if_match: None,
            if_none_match: Some("*"),
        };
        let context = StreamChangeValidationInputs {
            rules: &fixture.registry.0.settings.rules,
            has_history_guard: false,
            record: None,
            pending: None,
            state: ObservedStreamState::Unknown,
            others_pending: 0,
            max_pending: 1,
            closing,
        };
        validate_mutation(change, context, "id".to_owned()).map(drop)
    };
    assert_eq!((validate(true), validate(false)), (Err(ControlApiError::BrokerStopping), Ok(())));
}
