//! The steps of admin operations that concern a running broker: pausing a stream, serving it again, and deleting it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use streamcast_config::StreamConfig;
use streamcast_journal::{Command, DeletedStream, JournalAccess as _, JournalHandle};
use streamcast_lake::{DataRoot, evict_finished_logs};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::ServedStream;

use super::name_locks::NAME_LOCK_TIMEOUT;
use super::stream_manager::{StreamManager, wait_for_disconnect};
use super::validate::with_stored_schema;
use super::{build, cleanup, lake_setup, lifecycle};
use crate::error::ServiceError;

/// Time that clients get to disconnect from a stream that is paused. Publishers wait for the pause, so it is short.
const PAUSE_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that publishers of a stream being deleted get to receive their pending replies. Frames still in flight
/// afterwards are rejected; the rows are about to be deleted anyway.
const DELETE_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Counts the running admin operations, so that shutdown can refuse new ones and wait for the rest.
#[derive(Default)]
pub(super) struct OperationTracker {
    state: Mutex<OperationCount>,
    ended: Condvar,
}

#[derive(Default)]
struct OperationCount {
    running: usize,
    is_closed: bool,
}

impl OperationTracker {
    fn state(&self) -> MutexGuard<'_, OperationCount> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts one admin operation as running until it is dropped.
pub(crate) struct RunningOperation<'a>(&'a OperationTracker);

impl Drop for RunningOperation<'_> {
    fn drop(&mut self) {
        self.0.state().running -= 1;
        self.0.ended.notify_all();
    }
}

impl StreamManager {
    /// Adds the stream that `build` makes for an index to the served streams and the metrics. It takes the place of
    /// `replica`, whose shared state it must have.
    pub(super) fn add_to_table(
        &self,
        replica: Option<&ServedStream>,
        build: impl FnOnce(u32) -> ServedStream,
    ) -> Option<Arc<ServedStream>> {
        let mut added = None;
        self.table.change(|table| {
            let mut served = build(replica.map_or(table.next_index(), |replica| replica.index));
            let before = served.journal_id.and_then(|id| table.find_by_journal_id(id));
            if let Some(before) = before.filter(|before| before.stream_id == served.stream_id) {
                // A restarted stream inherits the record of which rows were erased, because a slow shard's inbox may
                // still hold such rows from before the restart.
                served.erased = Arc::clone(&before.erased);
            }
            if let Some(replica) = replica {
                // Publishers may be waiting for capacity on the replica.
                served.waiting_shards = Arc::clone(&replica.waiting_shards);
            }
            table.with([Arc::clone(added.insert(Arc::new(served)))])
        });
        if let Some(added) = added.as_ref().filter(|_| replica.is_none()) {
            self.process.add_stream(Arc::clone(&added.shared));
        }
        added
    }

    /// Registers an admin operation, or returns `None` if the broker is shutting down.
    pub(crate) fn begin_operation(&self) -> Option<RunningOperation<'_>> {
        let mut state = self.operations.state();
        state.running += usize::from(!state.is_closed);
        (!state.is_closed).then(|| RunningOperation(&self.operations))
    }

    /// Refuses further admin operations and waits for the running ones. Returns `false` on timeout.
    pub fn end_operations(&self, timeout: Duration) -> bool {
        self.takeovers.close();
        self.lake().cancel_takeovers();
        let mut state = self.operations.state();
        state.is_closed = true;
        let waited = self.operations.ended.wait_timeout_while(state, timeout, |state| state.running > 0);
        waited.unwrap_or_else(PoisonError::into_inner).0.running == 0
    }

    /// Like [`Self::end_operations`], but changes nothing on timeout.
    pub fn end_operations_if_idle(&self, timeout: Duration) -> bool {
        let state = self.operations.state();
        let waited = self.operations.ended.wait_timeout_while(state, timeout, |state| state.running > 0);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        state.is_closed |= state.running == 0;
        state.running == 0
    }

    /// The lifecycle operations for the stream `name`. After using them on a stream that is not served, call
    /// `Self::unregister_unserved`.
    pub fn data_root(&self, name: &str) -> DataRoot<JournalHandle> {
        let root = DataRoot::of_broker(Arc::clone(self.lake()), self.journal());
        // If the journal cannot be read, the operation itself fails.
        lake_setup::with_stream_settings(root, &self.config(), |journal| {
            journal.record(name).into_iter().flatten().collect()
        })
    }

    /// Releases what a lifecycle operation has left of a stream that is not served: its maintenance state, and the
    /// local copies of its finished logs' files. The caller holds the name lock.
    pub(crate) fn unregister_unserved(&self, name: &str) {
        if self.find(name).is_none()
            && let Ok(Some(record)) = self.record(name)
        {
            self.lake().unregister(record.id);
            if let Err(error) = evict_finished_logs(self.root(), self.lake().catalog(), &record) {
                tracing::warn!(stream = name, error = %error.coded(), "cannot evict the files of finished logs");
            }
        }
    }

    /// Stops serving a stream, runs `work`, and serves the stream again, whatever the outcome. Its clients are closed
    /// with 1001, and get a retryable error until then. The caller holds the name lock.
    ///
    /// # Errors
    /// The first error of stopping the stream, of `work`, or of serving the stream again.
    pub(crate) fn while_stopped<T, E: From<ServiceError>>(
        &self,
        name: &str,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        self.then_resume(name, || {
            self.clear_stable_mark(name)?;
            self.hold(&[name.to_owned()]);
            self.end_takeover(name);
            if self.find(name).is_some() {
                self.stop_locked(name, PAUSE_DRAIN_TIMEOUT)?;
            } else if let Some(record) = self.record(name)? {
                lifecycle::current_record(self, record)?;
            }
            work()
        })
    }

    /// Runs `work`, which may stop, create or delete a stream, and then serves the stream if it exists. A stream that
    /// the control API had stopped stays stopped. The caller holds the name lock.
    ///
    /// # Errors
    /// The error of `work`, or else of serving the stream.
    pub(crate) fn then_resume<T, E: From<ServiceError>>(
        &self,
        name: &str,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        let (was_served, was_reserved) = (self.find(name).is_some(), self.table().is_reserved(name));
        let outcome = work();
        self.unregister_unserved(name);
        let resumed = match self.find(name) {
            None if was_served || !self.is_managed(name) => self.start_declared(name),
            None if was_reserved => Ok(()),
            _ => {
                self.release(name);
                Ok(())
            }
        };
        outcome.and_then(|value| Ok(resumed.map(|()| value)?))
    }

    /// Starts serving a stream with the settings that it would get at broker startup, or frees its name if neither the
    /// journal nor the configuration has it. The caller holds the name lock.
    ///
    /// # Errors
    /// Fails if the stream cannot be opened, and marks it as failed.
    pub(super) fn start_declared(&self, name: &str) -> Result<(), ServiceError> {
        self.try_start_declared(name).inspect_err(|error| self.mark_failed(name, error))
    }

    fn try_start_declared(&self, name: &str) -> Result<(), ServiceError> {
        let record = self.record(name)?.map(|record| lifecycle::current_record(self, record)).transpose()?;
        let (config, mut managed) = (self.config(), None);
        if self.is_managed(name) {
            managed = self.managed_settings.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        }
        let unfinished =
            record.as_ref().and_then(|_| self.unfinished().get(name).map(|(_, declared)| declared.clone()));
        let configured = config.streams.iter().find(|it| it.name == name);
        let declared = match (unfinished.as_ref().or(configured).or(managed.as_ref()), &record) {
            (Some(declared), _) => with_stored_schema(self.root(), declared, record.as_ref())?.into_owned(),
            (None, Some(record)) => build::config_from_record(record.clone())?,
            (None, None) => {
                self.release(name);
                return Ok(());
            }
        };
        if let Some(record) = &record {
            self.set_exactly_once(record, declared.exactly_once == Some(true))?;
        }
        self.start_locked(&declared, None).map(drop)
    }

    /// Starts serving a stream of the control API, and keeps its settings for [`Self::start_declared`]. The caller
    /// holds the name lock.
    pub(super) fn start_managed(&self, declared: StreamConfig) -> Result<Arc<ServedStream>, ServiceError> {
        let served = self.start_locked(&declared, None)?;
        let settings = StreamConfig { schema: None, sort_by: Vec::new(), ..declared };
        self.managed_settings.lock().unwrap_or_else(PoisonError::into_inner).insert(settings.name.clone(), settings);
        Ok(served)
    }

    /// Removes everything that a deleted stream has stored outside the journal.
    ///
    /// # Errors
    /// Fails on an I/O error; the call can be repeated.
    pub fn remove_storage(&self, deleted: &DeletedStream) -> Result<(), ServiceError> {
        let busy = || ServiceError::Busy { name: deleted.name.clone() };
        let lock = || self.lock_name_within(&deleted.name, NAME_LOCK_TIMEOUT).ok_or_else(busy);
        cleanup::remove_storage(self.lake(), &self.journal(), deleted, lock)
    }

    /// Closes a stream's connections and commits its deletion, then calls `recorded` and frees the name. The stream
    /// need not be served. The caller holds the name lock, and removes the stream's storage afterwards.
    ///
    /// # Errors
    /// Fails if the journal cannot be written. The stream is then stopped, and its name stays reserved.
    pub fn delete_locked(&self, deleted: &DeletedStream, recorded: impl FnOnce()) -> Result<(), ServiceError> {
        let name = &deleted.name;
        // Reserve the name, so that clients see "unavailable" instead of "unknown stream" until the deletion is
        // committed or the stream is served again.
        self.hold(std::slice::from_ref(name));
        self.end_takeover(name);
        let served = self.find(name);
        if let Some(stream) = &served {
            self.disconnect_clients(stream);
            wait_for_disconnect(stream, DELETE_DRAIN_TIMEOUT);
        }
        let permit = self.admin_permit();
        let outcome = self.journal().apply(Command::DeleteStream(deleted.clone()));
        drop(permit);
        if outcome.is_ok() {
            // Update the statistics and free the name first, because stopping the file maintenance may take seconds.
            served.iter().for_each(|stream| self.unregister(stream));
            self.release(name);
            self.managed_settings.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
            self.unfinished().remove(name);
            recorded();
        }
        served.iter().for_each(|stream| self.wake_http_readers(stream));
        match &served {
            Some(stream) => self.release_resources(stream),
            None => self.lake().unregister(deleted.stream),
        }
        outcome?;
        tracing::info!(stream = name, "stream deleted");
        // The deletion is committed, so this failure is only logged. Creating a stream of the same name retries it.
        if let Err(error) = self.vacate_name(name) {
            tracing::warn!(error = %error.coded(), stream = name, "cannot move the files of a deleted stream to the trash");
        }
        Ok(())
    }
}
