//! The registry's worker thread, which runs operations one at a time in acceptance order.
//!
//! The process can crash after any step. A pending operation restarts from its beginning at the next start, so every
//! runtime call must be idempotent.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_proto::{DiagnosticDisplayExt as _, is_s3_uri};

use super::error::StreamRegistryError;
use super::handle::StreamRegistryInner;
use super::record::{
    DesiredStreamState, ObservedStreamState, StreamChangeKind, StreamChangeOperation, StreamChangeStatus,
    StreamRegistryRecord,
};
use super::runtime::{OpenStreamParams, StreamLifecycleController, StreamStateChangeError};
use super::validate::revision_etag;

/// Delay before a failed write to the registry is retried.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Startup recovery: runs the pending operations, then brings all other streams to their desired state.
pub(super) fn recover(shared: &Arc<StreamRegistryInner>, runtime: &Arc<dyn StreamLifecycleController>) {
    let runner = StreamChangeExecutor { shared, runtime: &**runtime, booting: true };
    let pending: Vec<_> = shared.queue().waiting.drain(..).collect();
    let mut deferred = HashSet::new();
    for (id, begin) in pending {
        let Some(operation) = runner.needing_bucket(&id) else {
            runner.run(&id);
            continue;
        };
        // This pending change to a stream needs the object store, which may be unreachable. Leave it to the worker
        // thread, so that it cannot block startup and keep all clients out.
        runtime.hold(std::slice::from_ref(&operation.name));
        if operation.status == StreamChangeStatus::Failed {
            runner.observe(&operation.name, ObservedStreamState::TransitionFailed, None);
        }
        shared.queue().waiting.push_back((id, begin));
        deferred.insert(operation.name);
    }
    let records: Vec<StreamRegistryRecord> = shared.state().records.values().cloned().collect();
    for mut record in records {
        if deferred.contains(&record.name)
            || runtime.awaits_takeover(&record.name)
            || shared.state().observed_state(&record.name) != ObservedStreamState::Unknown
        {
            continue;
        }
        runner.recover_stream(&mut record);
    }
    shared.queue().open = true;
}

/// Brings a stream to its desired state after a change outside the control API, and records the state it is in.
pub(super) fn settle(
    shared: &StreamRegistryInner,
    runtime: &dyn StreamLifecycleController,
    mut record: StreamRegistryRecord,
) {
    let runner = StreamChangeExecutor { shared, runtime, booting: false };
    let observed = shared.state().observed.get(&record.name).cloned();
    let (generation, admission) = (observed.and_then(|it| it.generation), runtime.admission(&record.name));
    match (record.desired, generation, admission.map(|it| it.write)) {
        (DesiredStreamState::Serving, Some(_), Some(true)) => {
            runner.observe(&record.name, ObservedStreamState::Serving, generation)
        }
        (DesiredStreamState::Retired, Some(_), Some(false)) => {
            runner.observe(&record.name, ObservedStreamState::Retired, generation)
        }
        _ => {
            runtime.hold(std::slice::from_ref(&record.name));
            runner.recover_stream(&mut record);
        }
    }
}

/// Starts the stream registry's worker thread. The thread first calls `init_thread` and keeps the returned guard until
/// it exits.
pub(super) fn start<Guard>(
    shared: Arc<StreamRegistryInner>,
    runtime: Arc<dyn StreamLifecycleController>,
    init_thread: impl FnOnce() -> Guard + Send + 'static,
) -> Result<(), StreamRegistryError> {
    shared.queue().idle = false;
    let work = shared.clone();
    let started = std::thread::Builder::new().name("registry".to_owned()).spawn(move || {
        let _exit_guard = WorkerExitGuard(&work);
        let _guard = init_thread();
        while let Some(id) = next(&work) {
            StreamChangeExecutor { shared: &work, runtime: &*runtime, booting: false }.run(&id);
        }
    });
    if let Err(error) = started {
        shared.queue().idle = true;
        return Err(StreamRegistryError::Thread(error));
    }
    Ok(())
}

/// Test helper that runs all queued control API operations on the current thread instead of the worker thread.
#[cfg(test)]
pub(super) fn run_queued(shared: &StreamRegistryInner, runtime: &dyn StreamLifecycleController) {
    loop {
        let Some((id, _)) = shared.queue().waiting.pop_front() else { return };
        StreamChangeExecutor { shared, runtime, booting: false }.run(&id);
    }
}

/// Drop guard that marks the stream registry's worker thread as stopped when it exits, including by a panic.
struct WorkerExitGuard<'a>(&'a StreamRegistryInner);

impl Drop for WorkerExitGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.queue();
        queue.idle = true;
        queue.closing = true;
        self.0.queued.notify_all();
    }
}

/// Blocks until an operation is due and returns its id, retrying deferred writes meanwhile. Returns `None` at shutdown.
fn next(shared: &StreamRegistryInner) -> Option<String> {
    let mut queue = shared.queue();
    loop {
        if !queue.unpersisted.is_empty() {
            let mut unpersisted = std::mem::take(&mut queue.unpersisted);
            drop(queue);
            // Retry the registry writes that failed during startup, stopping at the first one that fails again.
            while unpersisted.pop_if(|operation| persist_deferred(shared, operation)).is_some() {}
            queue = shared.queue();
            queue.unpersisted = unpersisted;
        }
        if queue.closing {
            return None;
        }
        let retry_after = (!queue.unpersisted.is_empty()).then_some(WRITE_RETRY_INTERVAL);
        let left = queue.waiting.front().map(|(_, begin)| begin.saturating_duration_since(Instant::now()));
        queue = match left.into_iter().chain(retry_after).min() {
            Some(Duration::ZERO) => return queue.waiting.pop_front().map(|(id, _)| id),
            Some(left) => shared.queued.wait_timeout(queue, left).unwrap_or_else(|poisoned| poisoned.into_inner()).0,
            None => shared.queued.wait(queue).unwrap_or_else(|poisoned| poisoned.into_inner()),
        };
    }
}

/// Retries writing the result of a control API operation to the registry, after that write failed during
/// startup. Returns false if it fails again.
fn persist_deferred(shared: &StreamRegistryInner, operation: &StreamChangeOperation) -> bool {
    let Some(mut store) = shared.store() else { return true };
    let record = shared.state().records.get(&operation.name).cloned();
    record.is_none_or(|record| store.update(&record, Some(operation)).is_ok())
}

/// Carries out control operations by calling the broker's [`StreamLifecycleController`].
struct StreamChangeExecutor<'a> {
    shared: &'a StreamRegistryInner,
    runtime: &'a dyn StreamLifecycleController,
    /// True during startup recovery, when maintenance may not be running yet.
    booting: bool,
}

impl StreamChangeExecutor<'_> {
    /// Returns a pending operation and the record of its stream.
    fn pending(&self, id: &str) -> Option<(StreamChangeOperation, StreamRegistryRecord)> {
        let state = self.shared.state();
        let operation = state.pending.get(id)?;
        Some((operation.clone(), state.records.get(&operation.name)?.clone()))
    }

    /// Returns the pending control operation `id` if running it could block on the object store.
    fn needing_bucket(&self, id: &str) -> Option<StreamChangeOperation> {
        let (operation, record) = self.pending(id)?;
        let published = self.shared.profile(&record).ok()?.published.as_deref();
        let uses_bucket = published.map_or_else(|| self.runtime.has_bucket(&record.name), is_s3_uri);
        let is_retired_locally = record.desired == DesiredStreamState::Retired && self.runtime.is_retired(&record.name);
        (self.runtime.awaits_takeover(&record.name) || (uses_bucket && !is_retired_locally)).then_some(operation)
    }

    fn run(&self, id: &str) {
        // Lock the registry, because a concurrent request may be replacing this stream's failed operation.
        let store_lock = self.shared.store();
        let Some((mut operation, mut record)) = self.pending(id) else { return };
        // Mark the operation as `Running` in memory only. Persisting that is unnecessary: after a crash, started and
        // queued operations are both run from the beginning.
        operation.status = StreamChangeStatus::Running;
        self.shared.state().update(record.clone(), Some(operation.clone()));
        drop(store_lock);
        self.runtime.finish_takeover(&record.name);
        self.runtime.hold(std::slice::from_ref(&record.name));
        // Note whether the stream is fully stopped. If this operation is a new declaration that replaced a failed stop
        // request, it must complete that stop first.
        let was_stopped = self.shared.state().observed_state(&record.name) == ObservedStreamState::Stopped;
        let outcome = match operation.kind {
            StreamChangeKind::Migration => self.migrate(&mut record, &operation),
            StreamChangeKind::DesiredStreamState if record.desired == DesiredStreamState::Stopped => {
                self.stop(&mut record)
            }
            StreamChangeKind::Definition if record.desired == DesiredStreamState::Stopped && !was_stopped => {
                self.stop(&mut record)
            }
            StreamChangeKind::Definition | StreamChangeKind::DesiredStreamState => self.reconcile(&mut record),
        };
        match outcome {
            Ok(()) => {
                operation.status = StreamChangeStatus::Succeeded;
                record.pending = None;
            }
            Err(error) => {
                tracing::error!(stream = record.name, operation = operation.id, %error, "control operation failed");
                operation.status = StreamChangeStatus::Failed;
                if let Err(error) = self.runtime.stop(&record.name) {
                    tracing::warn!(stream = record.name, %error, "stream did not stop cleanly");
                }
                self.observe(&record.name, ObservedStreamState::TransitionFailed, None);
            }
        }
        self.update_hold(&record);
        self.persist(&record, Some(&operation));
    }

    /// Brings a stream without a pending operation to its desired state.
    fn recover_stream(&self, record: &mut StreamRegistryRecord) {
        if let Err(error) = self.reconcile(record) {
            tracing::error!(stream = record.name, %error, "stream recovery failed");
            self.observe(&record.name, ObservedStreamState::RecoveryFailed, None);
        }
        self.update_hold(record);
    }

    /// Sets the WebSocket close code for clients of a stream that is not running: 1001 (reconnect later) if only its
    /// storage profile is missing, otherwise 4404 (unknown stream, do not reconnect).
    fn update_hold(&self, record: &StreamRegistryRecord) {
        if record.desired != DesiredStreamState::Stopped && self.shared.profile(record).is_err() {
            self.runtime.hold(std::slice::from_ref(&record.name));
        } else {
            self.runtime.release_unless_served(&record.name);
        }
    }

    fn stop(&self, record: &mut StreamRegistryRecord) -> Result<(), StreamStateChangeError> {
        if record.stream_id.is_some() && self.runtime.admission(&record.name).is_none() {
            self.observe(&record.name, ObservedStreamState::Stopping, None);
            // Only log a failure to write the last rows to the Iceberg table. A stream must be stoppable while its
            // bucket is unreachable, since only a stopped stream can be redeclared.
            if let Err(error) = self.stream_spec(record).and_then(|stream| self.runtime.finish_stop(&stream)) {
                tracing::warn!(stream = record.name, %error, "cannot publish the last rows of a stopped stream; they are published when it is \
                     served again");
            }
        }
        self.reconcile(record)
    }

    fn migrate(
        &self,
        record: &mut StreamRegistryRecord,
        operation: &StreamChangeOperation,
    ) -> Result<(), StreamStateChangeError> {
        self.ensure_stopped(record)?;
        self.observe(&record.name, ObservedStreamState::Migrating, None);
        let target =
            record.migrated(&operation.target, &self.shared.settings.rules).map_err(StreamStateChangeError::new)?;
        self.runtime.migrate(&self.stream_spec(record)?, &target)?;
        record.definition = target;
        self.observe(&record.name, ObservedStreamState::Stopped, None);
        Ok(())
    }

    fn reconcile(&self, record: &mut StreamRegistryRecord) -> Result<(), StreamStateChangeError> {
        self.ensure_stopped(record)?;
        match record.desired {
            DesiredStreamState::Stopped => {
                // A stream with a recorded UUID has been started before. Verify that it still exists on disk even
                // though it stays stopped, so that its loss is reported; it is never recreated.
                match self.stream_spec(record) {
                    stream if record.stream_id.is_some() => self.runtime.verify(&stream?)?,
                    Err(error) => tracing::warn!(stream = record.name, %error, "declared stream is unavailable"),
                    Ok(_) => {}
                }
                self.observe(&record.name, ObservedStreamState::Stopped, None);
                return Ok(());
            }
            DesiredStreamState::Serving => self.observe(&record.name, ObservedStreamState::Starting, None),
            DesiredStreamState::Retired => {
                self.observe(&record.name, ObservedStreamState::Retiring, None);
                // At startup, do not retire a stream again if local storage already records it as retired, since that
                // would wait for the object store. Any outstanding upload happens later.
                if !(self.booting && self.runtime.is_retired(&record.name)) {
                    self.runtime.retire(&self.stream_spec(record)?)?;
                }
            }
        }
        let started = self.runtime.start(&self.stream_spec(record)?)?;
        if record.stream_id.as_ref() != Some(&started.stream_id) {
            record.stream_id = Some(started.stream_id);
            if !self.persist(record, None) {
                return Err(StreamStateChangeError("the broker is shutting down".to_owned()));
            }
        }
        self.shared.queue().maintenance_started = true;
        let state = if record.desired == DesiredStreamState::Serving {
            ObservedStreamState::Serving
        } else {
            ObservedStreamState::Retired
        };
        self.observe(&record.name, state, Some(started.generation));
        Ok(())
    }

    fn ensure_stopped(&self, record: &StreamRegistryRecord) -> Result<(), StreamStateChangeError> {
        if self.runtime.admission(&record.name).is_some() {
            self.observe(&record.name, ObservedStreamState::Stopping, None);
        }
        self.runtime.stop(&record.name)
    }

    fn stream_spec(&self, record: &StreamRegistryRecord) -> Result<OpenStreamParams, StreamStateChangeError> {
        let profile = self.shared.profile(record).map_err(|_| {
            let error = StreamRegistryError::ProfileMissing {
                profile: record.definition.storage_profile.clone(),
                revision: record.profile_revision.clone(),
                etag: revision_etag(record.revision),
            };
            StreamStateChangeError(format!("{}; help: {}", error.coded(), error.help_text().unwrap_or_default()))
        })?;
        Ok(OpenStreamParams {
            name: record.name.clone(),
            definition: record.definition.clone(),
            profile: profile.clone(),
            stream_id: record.stream_id.clone(),
            create: record.stream_id.is_none()
                && record.definition.initialization == super::definition::StreamCreationPolicy::CreateIfAbsent,
            retired: record.desired == DesiredStreamState::Retired,
            guard: self.shared.settings.history_guards.get(&record.name).cloned(),
        })
    }

    fn observe(&self, name: &str, state: ObservedStreamState, generation: Option<u64>) {
        let maintenance_started = !self.booting || self.shared.queue().maintenance_started;
        let children_ready = maintenance_started && self.runtime.maintenance_ready();
        let admission = generation.and_then(|_| self.runtime.admission(name));
        self.shared.state().observe(name, state, generation, admission, children_ready);
    }

    /// Writes a stream's record and its operation's status to the registry, retrying until that succeeds.
    /// Returns false if the broker shuts down first.
    fn persist(&self, record: &StreamRegistryRecord, operation: Option<&StreamChangeOperation>) -> bool {
        let mut is_logged = false;
        loop {
            // `store()` cannot return `None` here: only a disabled registry has no store, and it runs no operations.
            let Some(mut store) = self.shared.store() else { return false };
            match store.update(record, operation) {
                Ok(()) => {
                    self.shared.state().update(record.clone(), operation.cloned());
                    return true;
                }
                // Do not block startup on a failing write to the registry. The worker thread retries the write
                // later; if it never succeeds, the operation is repeated at the next start.
                Err(error) if self.booting => {
                    tracing::error!(error = %error.coded(), "cannot store operation progress, will retry after startup");
                    drop(store);
                    self.shared.queue().unpersisted.extend(operation.cloned());
                    self.shared.state().update(record.clone(), operation.cloned());
                    return true;
                }
                Err(error) => {
                    drop(store);
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::error!(error = %error.coded(), "cannot store operation progress, retrying");
                    }
                    let queue = self.shared.queue();
                    if queue.closing {
                        return false;
                    }
                    let waited = self.shared.queued.wait_timeout(queue, WRITE_RETRY_INTERVAL);
                    drop(waited);
                }
            }
        }
    }
}
