//! What is known of all streams, in memory: the declarations, their pending operations, and the last look at each.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use super::judge::Accepted;
use super::record::{Observed, Operation, Record, State, Status, now_s};
use super::runtime::Admission;
use super::store::Loaded;

/// How long an operation that has failed counts towards `max_pending`. It stays pending until it succeeds, which may be never:
/// if it counted all that time, a few wrong declarations would keep every other stream from being changed.
pub(super) const FAILURE_COUNTS: Duration = Duration::from_mins(1);

/// The streams and what is pending of them.
#[derive(Default)]
pub(super) struct Book {
    pub(super) records: BTreeMap<String, Record>,
    pub(super) observed: HashMap<String, Observed>,
    /// Pending operations by id.
    pub(super) pending: HashMap<String, Operation>,
    /// When an operation of a stream has last failed, by the stream's name.
    pub(super) failed_at: HashMap<String, Instant>,
    /// The number of the last accepted change of any stream.
    pub(super) collection: u64,
}

impl Book {
    /// The book of a registry that was just opened: nothing has been looked at.
    pub(super) fn new(loaded: Loaded) -> Self {
        let mut book = Self { collection: loaded.collection, ..Self::default() };
        for operation in loaded.pending {
            book.pending.insert(operation.id.clone(), operation);
        }
        for record in loaded.records {
            let name = record.name.clone();
            book.records.insert(name.clone(), record);
            book.observe(&name, State::Unknown, None, None, false);
        }
        book
    }

    pub(super) fn state(&self, name: &str) -> State {
        self.observed.get(name).map_or(State::Unknown, |observed| observed.state)
    }

    pub(super) fn pending_of(&self, record: &Record) -> Option<&Operation> {
        self.pending.get(record.pending.as_deref()?)
    }

    /// Streams other than `name` with an operation that waits, runs, or has failed within [`FAILURE_COUNTS`].
    pub(super) fn others_pending(&self, name: &str) -> usize {
        let counts = |operation: &&Operation| {
            operation.status != Status::Failed
                || self.failed_at.get(&operation.name).is_some_and(|at| at.elapsed() < FAILURE_COUNTS)
        };
        self.pending.values().filter(|operation| operation.name != name).filter(counts).count()
    }

    /// Takes an accepted change over. `children_ready` is what a stream that is new shows.
    pub(super) fn accept(&mut self, accepted: Accepted, children_ready: bool) {
        let Accepted { record, operation, no_op } = accepted;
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
        // Looked at again, because the revision is another one.
        match self.observed.get(&name).cloned() {
            // A failure keeps its revision, or it could not be told from a failure of this operation.
            Some(Observed { state: State::TransitionFailed | State::RecoveryFailed, .. }) => {}
            Some(seen) => {
                let admission = Admission { read: seen.read_admission, write: seen.write_admission };
                self.observe(&name, seen.state, seen.generation, Some(admission), seen.children_ready);
            }
            None => self.observe(&name, State::Unknown, None, None, children_ready),
        }
    }

    /// Takes over what has become of a stream, and of its operation.
    pub(super) fn update(&mut self, record: Record, operation: Option<Operation>) {
        self.records.insert(record.name.clone(), record);
        if let Some(operation) = operation {
            if operation.status == Status::Failed {
                self.failed_at.insert(operation.name.clone(), Instant::now());
            }
            match operation.status {
                Status::Succeeded => {
                    self.pending.remove(&operation.id);
                }
                _ => {
                    self.pending.insert(operation.id.clone(), operation);
                }
            }
        }
    }

    /// Notes what a stream is seen to be now.
    pub(super) fn observe(
        &mut self,
        name: &str,
        state: State,
        generation: Option<u64>,
        admission: Option<Admission>,
        children_ready: bool,
    ) {
        let revision = self.records.get(name).map_or(0, |record| record.revision);
        let admission = admission.unwrap_or(Admission { read: false, write: false });
        let observed = Observed {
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
