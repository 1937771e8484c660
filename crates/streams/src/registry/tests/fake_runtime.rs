//! An in-memory [`StreamLifecycleController`] whose streams outlive the registry. Its calls can be made to fail, or to
//! simulate a crash before or after their effect.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use streamcast_proto::json;
use streamcast_proto::json::JsonValue;

use crate::registry::runtime::{
    OpenStreamParams, StartedStreamIdentity, StreamLifecycleController, StreamReadWriteAccess, StreamStateChangeError,
};
use crate::{FullHistoryRequirement, StorageProfile, StreamDefinition, StreamRegistry, StreamRegistrySettings};

/// The simulated on-disk state of one stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FakeStoredStream {
    pub stream_id: String,
    pub schema: String,
    pub logs: u32,
    pub retired: bool,
}

#[derive(Default)]
pub(crate) struct FakeRuntimeState {
    pub stored: BTreeMap<String, FakeStoredStream>,
    pub running: BTreeMap<String, u64>,
    pub held: Vec<String>,
    /// Log of all transition calls, in order.
    pub calls: Vec<String>,
    /// Transition calls made for a name that was not held.
    pub unheld: Vec<String>,
    /// Names whose transition calls fail.
    pub failing: Vec<String>,
    /// Names whose tables are in a bucket.
    pub in_bucket: Vec<String>,
    /// Number of calls before a simulated crash, and whether the crashing call takes effect first.
    pub crash_after: Option<(usize, bool)>,
    generation: u64,
    created: u64,
}

/// In-memory stand-in for the broker. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct FakeRuntime(Arc<Mutex<FakeRuntimeState>>);

impl FakeRuntime {
    pub(crate) fn state(&self) -> MutexGuard<'_, FakeRuntimeState> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Simulates a process restart: stored streams remain, but none is running.
    pub(crate) fn reboot(&self) {
        let mut state = self.state();
        state.running.clear();
        state.held.clear();
        state.generation = 0;
        state.crash_after = None;
    }

    /// Runs one transition call, applying the configured failure or crash.
    fn call<T>(
        &self,
        method: &str,
        name: &str,
        work: impl FnOnce(&mut FakeRuntimeState) -> Result<T, StreamStateChangeError>,
    ) -> Result<T, StreamStateChangeError> {
        let mut state = self.state();
        let crash = match &mut state.crash_after {
            Some((0, after)) => Some(*after),
            Some((left, _)) => {
                *left -= 1;
                None
            }
            None => None,
        };
        if crash == Some(false) {
            drop(state);
            std::panic::resume_unwind(Box::new("simulated crash"));
        }
        state.calls.push(format!("{method} {name}"));
        if !state.held.iter().any(|held| held == name) {
            state.unheld.push(format!("{method} {name}"));
        }
        let outcome = match state.failing.iter().any(|failing| failing == name) {
            true => {
                // A stream is no longer served even if its stop fails.
                state.running.retain(|running, _| method != "stop" || running != name);
                Err(StreamStateChangeError(format!("{method} {name} was made to fail")))
            }
            false => work(&mut state),
        };
        drop(state);
        if crash == Some(true) {
            std::panic::resume_unwind(Box::new("simulated crash"));
        }
        outcome
    }
}

fn same_stream(state: &FakeRuntimeState, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
    let stored =
        state.stored.get(&stream.name).ok_or_else(|| StreamStateChangeError("stream does not exist".to_owned()))?;
    match &stream.stream_id {
        Some(bound) if *bound != stored.stream_id => Err(StreamStateChangeError("stream id mismatch".to_owned())),
        _ => Ok(()),
    }
}

impl StreamLifecycleController for FakeRuntime {
    fn hold(&self, names: &[String]) {
        self.state().held.extend_from_slice(names);
    }

    fn release(&self, name: &str) {
        self.state().held.retain(|held| held != name);
    }

    fn start(&self, stream: &OpenStreamParams) -> Result<StartedStreamIdentity, StreamStateChangeError> {
        self.call("start", &stream.name, |state| {
            if stream.create && !state.stored.contains_key(&stream.name) {
                state.created += 1;
                let stored = FakeStoredStream {
                    stream_id: format!("id-{}", state.created),
                    schema: stream.definition.schema.to_text(),
                    logs: 1,
                    retired: false,
                };
                state.stored.insert(stream.name.clone(), stored);
            }
            same_stream(state, stream)?;
            let stored = state.stored[&stream.name].clone();
            if stored.schema != stream.definition.schema.to_text() || stored.retired != stream.retired {
                return Err(StreamStateChangeError("declaration mismatch".to_owned()));
            }
            if let Some(FullHistoryRequirement { stream_id, .. }) = &stream.guard
                && *stream_id != stored.stream_id
            {
                return Err(StreamStateChangeError("history guard mismatch".to_owned()));
            }
            state.generation += 1;
            let generation = state.generation;
            state.running.insert(stream.name.clone(), generation);
            state.held.retain(|held| *held != stream.name);
            Ok(StartedStreamIdentity { stream_id: stored.stream_id, generation })
        })
    }

    fn stop(&self, name: &str) -> Result<(), StreamStateChangeError> {
        self.call("stop", name, |state| {
            state.running.remove(name);
            Ok(())
        })
    }

    fn verify(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        self.call("verify", &stream.name, |state| same_stream(state, stream))
    }

    fn retire(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        self.call("retire", &stream.name, |state| {
            same_stream(state, stream)?;
            if let Some(stored) = state.stored.get_mut(&stream.name) {
                stored.retired = true;
            }
            Ok(())
        })
    }

    fn migrate(&self, stream: &OpenStreamParams, target: &StreamDefinition) -> Result<(), StreamStateChangeError> {
        self.call("migrate", &stream.name, |state| {
            same_stream(state, stream)?;
            let schema = target.schema.to_text();
            match state.stored.get_mut(&stream.name) {
                Some(stored) if stored.schema != schema => {
                    stored.schema = schema;
                    stored.logs += 1;
                }
                _ => {}
            }
            Ok(())
        })
    }

    fn is_retired(&self, name: &str) -> bool {
        self.state().stored.get(name).is_some_and(|stored| stored.retired)
    }

    fn has_bucket(&self, name: &str) -> bool {
        self.state().in_bucket.iter().any(|in_bucket| in_bucket == name)
    }

    fn admission(&self, name: &str) -> Option<StreamReadWriteAccess> {
        let state = self.state();
        let retired = state.stored.get(name).is_some_and(|stored| stored.retired);
        state.running.get(name).map(|_| StreamReadWriteAccess { read: true, write: !retired })
    }

    fn maintenance_ready(&self) -> bool {
        true
    }
}

/// Returns test settings with two profiles, one configured stream and one history guard.
pub(crate) fn settings() -> StreamRegistrySettings {
    let mut settings = StreamRegistrySettings::new(1 << 20);
    settings.broker_id = "primary".to_owned();
    settings.max_pending = 3;
    for (name, revision) in [("local", "1"), ("other", "7")] {
        settings.rules.profiles.insert(name.to_owned(), StorageProfile::new(revision));
    }
    settings.static_names.insert("static1".to_owned());
    let guard =
        FullHistoryRequirement { stream_id: "id-1".to_owned(), known_offset: 1, known_row: json(r#"{"id":1}"#) };
    settings.history_guards.insert("guarded".to_owned(), guard);
    settings
}

/// Opens and recovers a registry in `root` without starting its worker thread.
pub(crate) fn open(root: &std::path::Path, fake: &FakeRuntime) -> StreamRegistry {
    fake.reboot();
    let registry = StreamRegistry::open(super::shared_journal::journal(root), settings()).expect("a registry");
    let runtime: Arc<dyn StreamLifecycleController> = Arc::new(fake.clone());
    super::super::worker::recover(&registry.0, &runtime);
    registry
}

/// Runs all queued operations on the current thread.
pub(crate) fn run_queued(registry: &StreamRegistry, fake: &FakeRuntime) {
    let runtime: Arc<dyn StreamLifecycleController> = Arc::new(fake.clone());
    super::super::worker::run_queued(&registry.0, &*runtime);
}

pub(crate) fn json(text: &str) -> JsonValue {
    json::parse(text.as_bytes()).expect("json")
}

/// Returns a valid declaration with the JSON text `more` appended to its members.
pub(crate) fn declaration(more: &str) -> JsonValue {
    json(&format!(
        r#"{{"schema":{{"type":"object","properties":{{"id":{{"type":"integer"}}}},"required":["id"]}},"storage_profile":"local","initialization":"create_if_absent"{more}}}"#
    ))
}
