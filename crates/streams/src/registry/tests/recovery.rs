//! Crash recovery tests: after a crash at any step, the next start completes the operation or marks it failed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::super::record::StreamChangeStatus;
use super::fake_runtime::{run_queued, settings};
use super::validation::RegistryFixture;
use crate::registry::runtime::StreamLifecycleController;
use crate::registry::worker;
use crate::{StorageProfile, StreamRegistry};

const NEW_SCHEMA: &str = r#"{"type":"object","properties":{"id":{"type":"number"}},"required":["id"]}"#;

/// Sends one mutation for a stream that has the given revision.
type SendMutation = Box<dyn Fn(&RegistryFixture, u64)>;

/// Returns a sequence of mutations, each with the stream state expected after it.
fn changes() -> Vec<(SendMutation, &'static str)> {
    let desire = |state: &'static str| -> SendMutation {
        Box::new(move |fixture, revision| drop(fixture.desire("a", state, revision).expect("accepted")))
    };
    vec![
        (Box::new(|fixture, _| drop(fixture.create("a", "").expect("accepted"))), "stopped"),
        (desire("serving"), "serving"),
        (desire("stopped"), "stopped"),
        (
            Box::new(|fixture, revision| drop(fixture.change("a", r#","max_replay":5"#, revision).expect("accepted"))),
            "stopped",
        ),
        (
            Box::new(|fixture, revision| {
                let id = fixture.fake.state().stored["a"].stream_id.clone();
                let body = format!(r#"{{"stream_id":"{id}","schema":{NEW_SCHEMA},"sort_by":[]}}"#);
                fixture.migrate("a", &body, revision).expect("accepted");
            }),
            "stopped",
        ),
        (desire("serving"), "serving"),
        (desire("retired"), "retired"),
    ]
}

#[test]
fn operations_complete_after_a_crash_at_any_step() {
    for crash_after_call in [false, true] {
        for calls in 0..4 {
            let mut fixture = RegistryFixture::new();
            for (revision, (change, state)) in changes().into_iter().enumerate() {
                change(&fixture, revision as u64);
                fixture.fake.state().crash_after = Some((calls, crash_after_call));
                let crashed = catch_unwind(AssertUnwindSafe(|| fixture.work())).is_err();
                if crashed {
                    fixture.restart();
                } else {
                    fixture.fake.state().crash_after = None;
                }
                let (_, observed) = fixture.settled("a");
                assert_eq!(observed, state, "change {revision}, {calls} calls, after {crash_after_call}");
                let view = fixture.view("a");
                assert!(view.contains(&format!(r#""revision":{},"#, revision + 1)), "{view}");
                assert!(view.contains(r#""pending":null"#), "{view}");
            }
            let state = fixture.fake.state();
            let stored = &state.stored["a"];
            assert_eq!((stored.logs, stored.retired, state.stored.len()), (2, true, 1));
        }
    }
}

#[test]
fn failed_recovery_is_reported_and_isolated() {
    let mut fixture = RegistryFixture::new();
    for name in ["a", "b"] {
        fixture.create(name, "").expect("accepted");
        fixture.work();
        fixture.desire(name, "serving", 1).expect("accepted");
        fixture.work();
    }
    assert_eq!(fixture.registry.failed_names().len(), 0);
    fixture.fake.state().stored.remove("a");
    fixture.restart();
    assert_eq!(fixture.registry.failed_names().len(), 1);
    assert_eq!(fixture.settled("a"), ("serving".to_owned(), "error".to_owned()));
    assert!(fixture.view("a").ends_with(r#""error":"recovery_failed"}}"#), "{}", fixture.view("a"));
    assert_eq!(fixture.settled("b"), ("serving".to_owned(), "serving".to_owned()));
    assert!(!fixture.fake.state().stored.contains_key("a"), "a bound stream is never recreated");
    assert!(fixture.fake.state().held.is_empty());
}

#[test]
fn startup_defers_operations_that_need_a_bucket() {
    let mut fixture = RegistryFixture::new();
    for name in ["failed", "retired", "settled", "waiting"] {
        fixture.create(name, "").expect("accepted");
        fixture.work();
    }
    fixture.fake.state().failing.push("failed".to_owned());
    for name in ["failed", "retired", "settled"] {
        fixture.desire(name, "serving", 1).expect("accepted");
        fixture.work();
    }
    fixture.fake.state().failing.clear();
    fixture.desire("waiting", "serving", 1).expect("accepted");
    // The stream is already retired in the data root.
    fixture.desire("retired", "retired", 2).expect("accepted");
    fixture.fake.state().stored.get_mut("retired").expect("there").retired = true;
    fixture.fake.reboot();
    let mut bucket_settings = settings();
    let profile = StorageProfile { published: Some("s3://bucket/prefix".to_owned()), ..StorageProfile::new("1") };
    bucket_settings.rules.profiles.insert("local".to_owned(), profile);
    fixture.registry =
        StreamRegistry::open(super::shared_journal::journal(fixture.root.path()), bucket_settings).expect("a registry");
    worker::recover(&fixture.registry.0, &(Arc::new(fixture.fake.clone()) as Arc<dyn StreamLifecycleController>));
    assert_eq!(fixture.fake.state().running.keys().collect::<Vec<_>>(), ["retired", "settled"]);
    assert_eq!(fixture.fake.state().held, ["failed", "waiting"], "deferred streams stay held");
    assert!(fixture.view("failed").ends_with(r#""error":"transition_failed"}}"#), "{}", fixture.view("failed"));
    for name in ["failed", "waiting"] {
        assert_eq!(fixture.settled(name), ("serving".to_owned(), "serving".to_owned()));
    }
}

#[test]
fn startup_defers_adopted_streams_with_tables_in_a_bucket() {
    let mut fixture = RegistryFixture::new();
    fixture.create("a", "").expect("accepted");
    fixture.work();
    fixture.desire("a", "serving", 1).expect("accepted");
    fixture.fake.state().in_bucket.push("a".to_owned());
    fixture.restart();
    assert!(fixture.fake.state().running.is_empty());
    assert_eq!(fixture.settled("a").1, "serving");
}

#[test]
fn name_stays_held_while_its_profile_is_missing() {
    let mut fixture = RegistryFixture::new();
    for name in ["served", "stopped"] {
        fixture.create(name, "").expect("accepted");
        fixture.work();
    }
    fixture.desire("served", "serving", 1).expect("accepted");
    fixture.work();
    fixture.fake.reboot();
    let mut other = settings();
    other.rules.profiles.remove("local");
    fixture.registry =
        StreamRegistry::open(super::shared_journal::journal(fixture.root.path()), other).expect("a registry");
    worker::recover(&fixture.registry.0, &(Arc::new(fixture.fake.clone()) as Arc<dyn StreamLifecycleController>));
    assert_eq!(fixture.fake.state().held, ["served"]);
}

#[test]
fn operations_do_not_start_during_validation() {
    let fixture = RegistryFixture::new();
    let id = fixture.create("a", "").expect("accepted").operation_id;
    let (registry, fake) = (&fixture.registry, &fixture.fake);
    std::thread::scope(|scope| {
        let _store_lock = registry.0.store();
        scope.spawn(|| run_queued(registry, fake));
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(registry.0.state().pending[&id].status, StreamChangeStatus::Accepted);
    });
    assert_eq!(fixture.settled("a").1, "stopped");
}

#[test]
fn children_ready_reflects_the_time_of_observation() {
    let mut fixture = RegistryFixture::new();
    fixture.create("a", "").expect("accepted");
    fixture.work();
    assert!(fixture.view("a").contains(r#""children_ready":true"#));
    fixture.restart();
    assert!(fixture.view("a").contains(r#""children_ready":false"#), "observed before maintenance started");
}
