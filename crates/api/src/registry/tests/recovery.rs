//! The process may end between any two steps of an operation. After the next start the operation is done, or failed
//! for a reason, and the stream is what its declaration says.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::super::record::Status;
use super::super::{Profile, Registry, StreamRuntime, worker};
use super::fleet::{settings, work};
use super::judged::Rig;

const NEW_SCHEMA: &str = r#"{"type":"object","properties":{"id":{"type":"number"}},"required":["id"]}"#;

/// Sends a change of a stream with the given revision.
type Send = Box<dyn Fn(&Rig, u64)>;

/// A sequence of changes, with what the stream is after each.
fn changes() -> Vec<(Send, &'static str)> {
    let desire = |state: &'static str| -> Send {
        Box::new(move |rig, revision| drop(rig.desire("a", state, revision).expect("accepted")))
    };
    vec![
        (Box::new(|rig, _| drop(rig.create("a", "").expect("accepted"))), "stopped"),
        (desire("serving"), "serving"),
        (desire("stopped"), "stopped"),
        (Box::new(|rig, revision| drop(rig.change("a", r#","max_replay":5"#, revision).expect("accepted"))), "stopped"),
        (
            Box::new(|rig, revision| {
                let id = rig.fleet.state().stored["a"].stream_id.clone();
                let body = format!(r#"{{"stream_id":"{id}","schema":{NEW_SCHEMA},"sort_by":[]}}"#);
                rig.migrate("a", &body, revision).expect("accepted");
            }),
            "stopped",
        ),
        (desire("serving"), "serving"),
        (desire("retired"), "retired"),
    ]
}

#[test]
fn an_operation_ends_well_wherever_the_process_ends() {
    for ends_after in [false, true] {
        for calls in 0..4 {
            let mut rig = Rig::new();
            for (revision, (change, state)) in changes().into_iter().enumerate() {
                change(&rig, revision as u64);
                rig.fleet.state().dies = Some((calls, ends_after));
                let died = catch_unwind(AssertUnwindSafe(|| rig.work())).is_err();
                if died {
                    rig.again();
                } else {
                    rig.fleet.state().dies = None;
                }
                let (_, observed) = rig.settled("a");
                assert_eq!(observed, state, "change {revision}, {calls} calls, after {ends_after}");
                let view = rig.view("a");
                assert!(view.contains(&format!(r#""revision":{},"#, revision + 1)), "{view}");
                assert!(view.contains(r#""pending":null"#), "{view}");
            }
            let state = rig.fleet.state();
            let stored = &state.stored["a"];
            assert_eq!((stored.logs, stored.retired, state.stored.len()), (2, true, 1));
        }
    }
}

#[test]
fn what_cannot_be_brought_back_says_so_and_does_not_stop_the_others() {
    let mut rig = Rig::new();
    for name in ["a", "b"] {
        rig.create(name, "").expect("accepted");
        rig.work();
        rig.desire(name, "serving", 1).expect("accepted");
        rig.work();
    }
    assert_eq!(rig.registry.failed(), 0);
    rig.fleet.state().stored.remove("a");
    rig.again();
    assert_eq!(rig.registry.failed(), 1);
    assert_eq!(rig.settled("a"), ("serving".to_owned(), "error".to_owned()));
    assert!(rig.view("a").ends_with(r#""error":"recovery_failed"}}"#), "{}", rig.view("a"));
    assert_eq!(rig.settled("b"), ("serving".to_owned(), "serving".to_owned()));
    assert!(!rig.fleet.state().stored.contains_key("a"), "what was bound is never made anew");
    assert!(rig.fleet.state().held.is_empty());
}

#[test]
fn a_start_does_not_wait_for_operations_that_need_a_bucket() {
    let mut rig = Rig::new();
    for name in ["failed", "retired", "settled", "waiting"] {
        rig.create(name, "").expect("accepted");
        rig.work();
    }
    rig.fleet.state().failing.push("failed".to_owned());
    for name in ["failed", "retired", "settled"] {
        rig.desire(name, "serving", 1).expect("accepted");
        rig.work();
    }
    rig.fleet.state().failing.clear();
    rig.desire("waiting", "serving", 1).expect("accepted");
    // The data root has it so already.
    rig.desire("retired", "retired", 2).expect("accepted");
    rig.fleet.state().stored.get_mut("retired").expect("there").retired = true;
    rig.fleet.reboot();
    let mut far = settings();
    let profile = Profile { published: Some("s3://bucket/prefix".to_owned()), ..Profile::new("1") };
    far.rules.profiles.insert("local".to_owned(), profile);
    rig.registry = Registry::open(rig.root.path(), far).expect("a registry");
    worker::recover(&rig.registry.0, &(Arc::new(rig.fleet.clone()) as Arc<dyn StreamRuntime>));
    assert_eq!(rig.fleet.state().running.keys().collect::<Vec<_>>(), ["retired", "settled"]);
    assert_eq!(rig.fleet.state().held, ["failed", "waiting"], "their clients are to come back");
    assert!(rig.view("failed").ends_with(r#""error":"transition_failed"}}"#), "{}", rig.view("failed"));
    for name in ["failed", "waiting"] {
        assert_eq!(rig.settled(name), ("serving".to_owned(), "serving".to_owned()));
    }
}

#[test]
fn nor_for_one_whose_tables_are_in_a_bucket_although_its_profile_names_none() {
    let mut rig = Rig::new();
    rig.create("a", "").expect("accepted");
    rig.work();
    rig.desire("a", "serving", 1).expect("accepted");
    rig.fleet.state().far.push("a".to_owned());
    rig.again();
    assert!(rig.fleet.state().running.is_empty());
    assert_eq!(rig.settled("a").1, "serving");
}

#[test]
fn clients_of_a_stream_whose_profile_is_gone_are_to_come_back() {
    let mut rig = Rig::new();
    for name in ["served", "stopped"] {
        rig.create(name, "").expect("accepted");
        rig.work();
    }
    rig.desire("served", "serving", 1).expect("accepted");
    rig.work();
    rig.fleet.reboot();
    let mut other = settings();
    other.rules.profiles.remove("local");
    rig.registry = Registry::open(rig.root.path(), other).expect("a registry");
    worker::recover(&rig.registry.0, &(Arc::new(rig.fleet.clone()) as Arc<dyn StreamRuntime>));
    assert_eq!(rig.fleet.state().held, ["served"]);
}

#[test]
fn no_operation_begins_while_a_call_is_judged() {
    let rig = Rig::new();
    let id = rig.create("a", "").expect("accepted").operation_id;
    let (registry, fleet) = (&rig.registry, &rig.fleet);
    std::thread::scope(|scope| {
        let _judging = registry.0.store();
        scope.spawn(|| work(registry, fleet));
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(registry.0.book().pending[&id].status, Status::Accepted);
    });
    assert_eq!(rig.settled("a").1, "stopped");
}

#[test]
fn the_background_work_is_noted_as_it_was_when_a_stream_was_looked_at() {
    let mut rig = Rig::new();
    rig.create("a", "").expect("accepted");
    rig.work();
    assert!(rig.view("a").contains(r#""children_ready":true"#));
    rig.again();
    assert!(rig.view("a").contains(r#""children_ready":false"#), "looked at before anything was served");
}
