//! In-memory state of the registry: declarations, pending operations and each stream's observed state.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use super::record::{
    ObservedStreamState, StreamChangeOperation, StreamChangeStatus, StreamRegistryRecord, StreamStatusSnapshot, now_s,
};
use super::runtime::StreamReadWriteAccess;
use super::store::LoadedStreamRegistry;
use super::validate::ValidatedStreamChange;

/// Time for which a failed change to a stream counts towards the `max_pending` limit on pending changes. It stays
/// pending until a retry succeeds, so without this expiry a few failures would block changes to all other streams.
pub(super) const FAILURE_PENDING_PERIOD: Duration = Duration::from_mins(1);

/// In-memory view of all declared streams and their pending operations.
#[derive(Default)]
pub(super) struct InMemoryStreamRegistry {
    pub(super) records: BTreeMap<String, StreamRegistryRecord>,
    pub(super) observed: HashMap<String, StreamStatusSnapshot>,
    /// Pending operations by id.
    pub(super) pending: HashMap<String, StreamChangeOperation>,
    /// Time of each stream's last failed operation, by stream name.
    pub(super) failed_at: HashMap<String, Instant>,
    /// Version of the list of declared streams, incremented by every accepted change to any of them.
    pub(super) collection: u64,
    /// Streams that are being changed outside the control API, once for each change.
    pub(super) external_changes: Vec<String>,
}

impl InMemoryStreamRegistry {
    /// Builds the in-memory stream registry from the stored contents. Every stream's observed state starts as
    /// `Unknown`.
    pub(super) fn new(loaded: LoadedStreamRegistry) -> Self {
        let mut state = Self { collection: loaded.collection, ..Self::default() };
        for operation in loaded.pending {
            state.pending.insert(operation.id.clone(), operation);
        }
        for record in loaded.records {
            let name = record.name.clone();
            state.records.insert(name.clone(), record);
            state.observe(&name, ObservedStreamState::Unknown, None, None, false);
        }
        state
    }

    pub(super) fn observed_state(&self, name: &str) -> ObservedStreamState {
        self.observed.get(name).map_or(ObservedStreamState::Unknown, |observed| observed.state)
    }

    pub(super) fn pending_of(&self, record: &StreamRegistryRecord) -> Option<&StreamChangeOperation> {
        self.pending.get(record.pending.as_deref()?)
    }

    /// Number of streams other than `name` with an operation that is queued, running, or failed within
    /// [`FAILURE_PENDING_PERIOD`].
    pub(super) fn others_pending(&self, name: &str) -> usize {
        let counts = |operation: &&StreamChangeOperation| {
            operation.status != StreamChangeStatus::Failed
                || self.failed_at.get(&operation.name).is_some_and(|at| at.elapsed() < FAILURE_PENDING_PERIOD)
        };
        self.pending.values().filter(|operation| operation.name != name).filter(counts).count()
    }

    /// Applies an accepted control API change to the in-memory stream registry. `children_ready` says whether
    /// background maintenance is running, for the initial status of a new stream.
    pub(super) fn accept(&mut self, accepted: ValidatedStreamChange, children_ready: bool) {
        let ValidatedStreamChange { record, operation, no_op } = accepted;
        let name = record.name.clone();
        let before = self.records.insert(name.clone(), record);
        if let Some(replaced) = before.and_then(|before| before.pending) {
            self.pending.remove(&replaced);
        }
        if no_op {
            return;
        }
        self.pending.insert(operation.id.clone(), operation);
        self.collection += 1;
        // Refresh the stream's status snapshot, so that it reports the new revision number of the stream's declaration.
        match self.observed.get(&name).cloned() {
            // If the stream is in an error state, keep the old revision number in its status. Otherwise clients would
            // attribute the old failure to the change just accepted.
            Some(StreamStatusSnapshot {
                state: ObservedStreamState::TransitionFailed | ObservedStreamState::RecoveryFailed,
                ..
            }) => {}
            Some(previous) => {
                let admission =
                    StreamReadWriteAccess { read: previous.read_admission, write: previous.write_admission };
                self.observe(&name, previous.state, previous.generation, Some(admission), previous.children_ready);
            }
            None => self.observe(&name, ObservedStreamState::Unknown, None, None, children_ready),
        }
    }

    /// Updates a stream's registry record in memory, and the status of its control operation if one is given.
    pub(super) fn update(&mut self, record: StreamRegistryRecord, operation: Option<StreamChangeOperation>) {
        self.records.insert(record.name.clone(), record);
        if let Some(operation) = operation {
            if operation.status == StreamChangeStatus::Failed {
                self.failed_at.insert(operation.name.clone(), Instant::now());
            }
            match operation.status {
                StreamChangeStatus::Succeeded => {
                    self.pending.remove(&operation.id);
                }
                _ => {
                    self.pending.insert(operation.id.clone(), operation);
                }
            }
        }
    }

    /// Replaces a stream's record with the stored one, or removes it if the stream is no longer declared.
    pub(super) fn reload(&mut self, name: &str, stored: Option<StreamRegistryRecord>) {
        let Some(before) = self.records.remove(name) else { return };
        if stored.as_ref().is_none_or(|stored| stored.revision != before.revision) {
            self.collection += 1;
            self.failed_at.remove(name);
            self.pending.retain(|_, operation| operation.name != name);
        }
        match stored {
            Some(record) => drop(self.records.insert(name.to_owned(), record)),
            None => drop(self.observed.remove(name)),
        }
    }

    /// Records the current observed state of a stream.
    pub(super) fn observe(
        &mut self,
        name: &str,
        state: ObservedStreamState,
        generation: Option<u64>,
        admission: Option<StreamReadWriteAccess>,
        children_ready: bool,
    ) {
        let revision = self.records.get(name).map_or(0, |record| record.revision);
        let admission = admission.unwrap_or(StreamReadWriteAccess { read: false, write: false });
        let observed = StreamStatusSnapshot {
            state,
            generation,
            revision,
            at_s: now_s(),
            read_admission: admission.read,
            write_admission: admission.write,
            children_ready,
        };
        self.observed.insert(name.to_owned(), observed);
    }
}
