//! Model-based test: random requests are compared with a model of the documented control API.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::{Config, FileFailurePersistence};

use super::fake_runtime::{declaration, json};
use super::validation::RegistryFixture;
use crate::{ControlApiError as E, StoredIdempotentResponse, StreamChangeKind};

/// One random action on a registry with three streams.
#[derive(Debug, Clone)]
enum ModelStep {
    /// Declares a stream with the given `max_replay` and precondition.
    Declare { name: usize, max_replay: u8, tag: PreconditionChoice },
    /// Sets a stream's desired state.
    Desire { name: usize, state: &'static str, tag: PreconditionChoice },
    /// Migrates a stream to one of three schemas.
    Migrate { name: usize, schema: u8, right_id: bool, tag: PreconditionChoice },
    /// Repeats the last accepted request with the same idempotency key.
    Retry,
    /// Runs all queued operations.
    Work,
    /// Turns failure injection for a stream on or off.
    Fail { name: usize, fails: bool },
    /// Simulates a broker restart.
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum PreconditionChoice {
    None,
    Star,
    Right,
    Wrong,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

fn tag() -> impl Strategy<Value = PreconditionChoice> {
    prop_oneof![1 => Just(PreconditionChoice::None), 3 => Just(PreconditionChoice::Star), 8 => Just(PreconditionChoice::Right), 1 => Just(PreconditionChoice::Wrong)]
}

fn step() -> impl Strategy<Value = ModelStep> {
    let name = 0..NAMES.len();
    let state = prop_oneof![5 => Just("serving"), 4 => Just("stopped"), 1 => Just("retired"), 1 => Just("running")];
    prop_oneof![
        5 => (name.clone(), 0..3u8, tag()).prop_map(|(name, max_replay, tag)| ModelStep::Declare { name, max_replay, tag }),
        9 => (name.clone(), state, tag()).prop_map(|(name, state, tag)| ModelStep::Desire { name, state, tag }),
        4 => (name.clone(), 0..3u8, prop::bool::weighted(0.9), tag())
            .prop_map(|(name, schema, right_id, tag)| ModelStep::Migrate { name, schema, right_id, tag }),
        2 => Just(ModelStep::Retry),
        8 => Just(ModelStep::Work),
        1 => (name, any::<bool>()).prop_map(|(name, fails)| ModelStep::Fail { name, fails }),
        1 => Just(ModelStep::Restart),
    ]
}

/// Returns steps that serve and then stop `streams` streams. Only such streams can be migrated, and random steps rarely
/// produce them.
fn setup_steps(streams: usize) -> Vec<ModelStep> {
    let mut steps: Vec<ModelStep> =
        (0..streams).map(|name| ModelStep::Declare { name, max_replay: 0, tag: PreconditionChoice::Star }).collect();
    for state in ["serving", "stopped"] {
        steps.push(ModelStep::Work);
        steps.extend((0..streams).map(|name| ModelStep::Desire { name, state, tag: PreconditionChoice::Right }));
    }
    steps.push(ModelStep::Work);
    steps
}

/// The model's state of one declared stream.
#[derive(Debug, Clone, Default)]
struct ModelStream {
    revision: u64,
    max_replay: u8,
    schema: u8,
    desired: &'static str,
    /// Observed state, which changes when queued operations run.
    observed: &'static str,
    bound: bool,
    /// Kind and body of the pending operation, and whether it has failed.
    pending: Option<(StreamChangeKind, String, bool)>,
    fails: bool,
}

fn schema(number: u8) -> String {
    format!(
        r#"{{"type":"object","properties":{{"id":{{"type":"integer"}},"c{number}":{{"type":["null","string"]}}}},"required":["id"]}}"#
    )
}

struct RegistryModel {
    streams: BTreeMap<&'static str, ModelStream>,
    collection: u64,
    failing: [bool; 3],
}

impl RegistryModel {
    /// Returns whether a request should be a no-op, or its error. Applies any other request to the model.
    fn expected_outcome(
        &mut self,
        name: &'static str,
        kind: StreamChangeKind,
        body: &str,
        tag: PreconditionChoice,
        change: ModelMutation,
    ) -> Result<bool, E> {
        let others = self.streams.iter().filter(|(other, stream)| **other != name && stream.pending.is_some()).count();
        let Some(stream) = self.streams.get(name) else {
            return match (kind, tag) {
                (StreamChangeKind::DesiredStreamState | StreamChangeKind::Migration, _) => Err(E::UnknownStream),
                (_, PreconditionChoice::None | PreconditionChoice::Right | PreconditionChoice::Wrong) => {
                    Err(E::PreconditionRequired)
                }
                _ if others >= 3 => Err(E::OperationQueueFull),
                _ => {
                    let ModelMutation::Declare(max_replay) = change else { return Err(E::InternalError) };
                    let stream = ModelStream {
                        revision: 1,
                        max_replay,
                        desired: "stopped",
                        observed: "unknown",
                        pending: Some((kind, body.to_owned(), false)),
                        ..ModelStream::default()
                    };
                    self.streams.insert(name, stream);
                    self.collection += 1;
                    Ok(false)
                }
            };
        };
        match tag {
            PreconditionChoice::None | PreconditionChoice::Star => return Err(E::PreconditionRequired),
            PreconditionChoice::Wrong => return Err(E::PreconditionFailed),
            PreconditionChoice::Right => {}
        }
        if let Some((pending_kind, pending_body, failed)) = &stream.pending
            && (!failed || *pending_kind != kind || pending_body != body)
        {
            return Err(E::TransitionPending);
        }
        let mut next = stream.clone();
        match change {
            ModelMutation::Declare(max_replay) => {
                // Redeclarations always use schema 0, so they conflict with a migrated stream.
                if max_replay != stream.max_replay || stream.schema != 0 {
                    if stream.observed != "stopped" {
                        return Err(E::MustBeStopped);
                    }
                    if stream.schema != 0 {
                        return Err(E::MigrationRequired);
                    }
                }
                next.max_replay = max_replay;
            }
            ModelMutation::Desire(state) => {
                if state == "running" {
                    return Err(E::InvalidDesired);
                }
                if stream.desired == "retired" && state != "retired" {
                    return Err(E::RetiredStream);
                }
                if state == "retired" && !stream.bound {
                    return Err(E::UnboundStream);
                }
                next.desired = state;
            }
            ModelMutation::Migrate { right_id, .. } => {
                if !right_id || !stream.bound {
                    return Err(E::IdentityMismatch);
                }
                if !matches!(stream.observed, "stopped" | "error") || stream.desired != "stopped" {
                    return Err(E::MustBeStopped);
                }
            }
        }
        if others >= 3 {
            return Err(E::OperationQueueFull);
        }
        let same = next.desired == stream.desired && next.max_replay == stream.max_replay;
        if kind != StreamChangeKind::Migration && same && stream.observed == stream.desired {
            return Ok(true);
        }
        next.revision += 1;
        next.pending = Some((kind, body.to_owned(), false));
        self.streams.insert(name, next);
        self.collection += 1;
        Ok(false)
    }

    /// Runs the pending operations in the model. Failed ones are retried only when `booting`.
    fn work(&mut self, booting: bool) {
        for (index, name) in NAMES.into_iter().enumerate() {
            let Some(stream) = self.streams.get_mut(name) else { continue };
            stream.fails = self.failing[index];
            let due = match &stream.pending {
                Some((_, _, failed)) => !failed || booting,
                None => false,
            };
            if due {
                let Some((kind, body, _)) = stream.pending.take() else { continue };
                // Every operation first stops the stream, which fails under failure injection.
                if stream.fails {
                    stream.observed = "error";
                    stream.pending = Some((kind, body, true));
                    continue;
                }
                if kind == StreamChangeKind::Migration {
                    stream.schema = (0..3).find(|number| body.contains(&schema(*number))).unwrap_or(0);
                }
                stream.observed = stream.desired;
                stream.bound |= stream.desired != "stopped";
            } else if booting {
                stream.observed = if stream.fails { "error" } else { stream.desired };
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum ModelMutation {
    Declare(u8),
    Desire(&'static str),
    Migrate { right_id: bool },
}

/// An accepted request, saved so that it can be retried.
struct AcceptedRequest {
    key: String,
    kind: StreamChangeKind,
    name: &'static str,
    body: String,
    if_match: Option<String>,
    if_none_match: Option<&'static str>,
    receipt: StoredIdempotentResponse,
}

fn run(steps: &[ModelStep]) {
    let mut fixture = RegistryFixture::new();
    let mut model = RegistryModel { streams: BTreeMap::new(), collection: 0, failing: [false; 3] };
    let mut ids: BTreeMap<&str, String> = BTreeMap::new();
    let mut last: Option<AcceptedRequest> = None;
    for (number, step) in steps.iter().enumerate() {
        let (name, kind, body, tag, change) = match step {
            ModelStep::Declare { name, max_replay, tag } => {
                let text = declaration(&format!(r#","max_replay":{max_replay}"#)).to_text();
                let plain = r#"{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}"#;
                let text = text.replace(plain, &schema(0));
                (NAMES[*name], StreamChangeKind::Definition, text, *tag, ModelMutation::Declare(*max_replay))
            }
            ModelStep::Desire { name, state, tag } => (
                NAMES[*name],
                StreamChangeKind::DesiredStreamState,
                format!(r#"{{"state":"{state}"}}"#),
                *tag,
                ModelMutation::Desire(state),
            ),
            ModelStep::Migrate { name, schema: number, right_id, tag } => {
                let id = ids.get(NAMES[*name]).filter(|_| *right_id).cloned().unwrap_or_else(|| "x".to_owned());
                let text = format!(r#"{{"stream_id":"{id}","schema":{},"sort_by":[]}}"#, schema(*number));
                (NAMES[*name], StreamChangeKind::Migration, text, *tag, ModelMutation::Migrate { right_id: *right_id })
            }
            ModelStep::Retry => {
                if let Some(sent) = &last {
                    let tags = (sent.if_match.as_deref(), sent.if_none_match);
                    let again = fixture.send_as("p", &sent.key, sent.kind, sent.name, &json(&sent.body), tags);
                    assert_eq!(again.as_ref(), Ok(&sent.receipt), "step {number}");
                }
                continue;
            }
            ModelStep::Work => {
                fixture.work();
                model.work(false);
                check(&fixture, &model, &mut ids, number);
                continue;
            }
            ModelStep::Fail { name, fails } => {
                model.failing[*name] = *fails;
                let mut state = fixture.fake.state();
                state.failing.retain(|failing| failing != NAMES[*name]);
                if *fails {
                    state.failing.push(NAMES[*name].to_owned());
                }
                continue;
            }
            ModelStep::Restart => {
                fixture.restart();
                model.work(true);
                check(&fixture, &model, &mut ids, number);
                continue;
            }
        };
        let revision = model.streams.get(name).map_or(0, |stream| stream.revision);
        let (if_match, none) = match tag {
            PreconditionChoice::None => (None, None),
            PreconditionChoice::Star => (None, Some("*")),
            PreconditionChoice::Right => (Some(format!("\"{revision}\"")), None),
            PreconditionChoice::Wrong => (Some(format!("\"{}\"", revision + 1)), None),
        };
        let expected = model.expected_outcome(name, kind, &body, tag, change);
        let key = format!("step-{number}");
        let sent = fixture.send_as("p", &key, kind, name, &json(&body), (if_match.as_deref(), none));
        let outcome = sent.as_ref().map(|receipt| receipt.no_op).map_err(|error| *error);
        assert_eq!(outcome, expected, "step {number}: {step:?} answered {sent:?}; {:?}", model.streams.get(name));
        if let Ok(receipt) = sent {
            let revision = model.streams[name].revision;
            assert_eq!(receipt.revision, revision, "step {number}");
            last = Some(AcceptedRequest { key, kind, name, body, if_match, if_none_match: none, receipt });
        }
    }
}

fn check(fixture: &RegistryFixture, model: &RegistryModel, ids: &mut BTreeMap<&'static str, String>, number: usize) {
    assert_eq!(fixture.registry.0.state().records.len(), model.streams.len());
    let listed = serde_json::to_string(&fixture.registry.list(10, None, |_| true).expect("a list")).expect("JSON");
    assert!(listed.starts_with(&format!(r#"{{"revision":{},"#, model.collection)), "step {number}: {listed}");
    for (name, stream) in &model.streams {
        let view: serde_json::Value = serde_json::from_str(&fixture.view(name)).expect("a view");
        let found = (&view["desired"], &view["observed"]["state"], &view["revision"], view["pending"].is_null());
        let expected = (
            &serde_json::json!(stream.desired),
            &serde_json::json!(stream.observed),
            &serde_json::json!(stream.revision),
            stream.pending.is_none(),
        );
        assert_eq!(found, expected, "step {number}, {name}");
        assert_eq!(view["definition"]["max_replay"], stream.max_replay, "step {number}, {name}");
        let running = fixture.fake.state().running.contains_key(*name);
        assert_eq!(running, matches!(stream.observed, "serving" | "retired"), "step {number}, {name}");
        assert_eq!(view["stream_id"].is_string(), stream.bound, "step {number}, {name}");
        if let Some(id) = view["stream_id"].as_str() {
            // A stream's id never changes once it is bound.
            assert_eq!(ids.entry(name).or_insert_with(|| id.to_owned()), id, "step {number}, {name}");
        }
    }
}

proptest! {
    #![proptest_config(Config {
        cases: 16,
        failure_persistence: Some(Box::new(FileFailurePersistence::Off)),
        ..Config::default()
    })]

    #[test]
    fn random_requests_match_the_model(streams in 0..=NAMES.len(), steps in prop::collection::vec(step(), 1..60)) {
        run(&[setup_steps(streams), steps].concat());
    }
}
