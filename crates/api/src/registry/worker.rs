//! Operations are done one at a time, in the order they were accepted, on a thread of their own.
//!
//! Every step can be the last one before the process dies. What is pending is done again from its beginning after the
//! next start, and all that the broker is asked for may be asked again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_proto::stream::place::is_in_bucket;

use super::error::RegistryError;
use super::judge::etag;
use super::owner::Inner;
use super::record::{Desired, Kind, Operation, Record, State, Status};
use super::runtime::{RuntimeError, Serve, StreamRuntime};

/// How long after a failed write of the registry it is tried again.
const WRITE_AGAIN: Duration = Duration::from_millis(500);

/// Brings every stream to what it shall be: first what was pending, then the rest.
pub(super) fn recover(inner: &Arc<Inner>, runtime: &Arc<dyn StreamRuntime>) {
    let step = Step { inner, runtime: &**runtime, booting: true };
    let pending: Vec<_> = inner.queue().waiting.drain(..).collect();
    let mut later = HashSet::new();
    for (id, begin) in pending {
        let Some(operation) = step.needing_bucket(&id) else {
            step.operation(&id);
            continue;
        };
        // The bucket may be silent, and nobody is let in before this has ended. The worker does it.
        runtime.hold(std::slice::from_ref(&operation.name));
        if operation.status == Status::Failed {
            step.observe(&operation.name, State::TransitionFailed, None);
        }
        inner.queue().waiting.push_back((id, begin));
        later.insert(operation.name);
    }
    let records: Vec<Record> = inner.book().records.values().cloned().collect();
    for mut record in records {
        if later.contains(&record.name) || inner.book().state(&record.name) != State::Unknown {
            continue;
        }
        if let Err(error) = step.reconcile(&mut record) {
            tracing::error!(stream = record.name, %error, "a stream could not be brought back");
            step.observe(&record.name, State::RecoveryFailed, None);
        }
        step.settle(&record);
    }
    inner.queue().open = true;
}

/// Starts the thread, which calls `settle` first and holds what that returns.
pub(super) fn start<Held>(
    inner: Arc<Inner>,
    runtime: Arc<dyn StreamRuntime>,
    settle: impl FnOnce() -> Held + Send + 'static,
) -> Result<(), RegistryError> {
    inner.queue().idle = false;
    let work = inner.clone();
    let started = std::thread::Builder::new().name("registry".to_owned()).spawn(move || {
        let _ended = Ended(&work);
        let _held = settle();
        while let Some(id) = next(&work) {
            Step { inner: &work, runtime: &*runtime, booting: false }.operation(&id);
        }
    });
    if let Err(error) = started {
        inner.queue().idle = true;
        return Err(RegistryError::Thread(error));
    }
    Ok(())
}

/// Does what waits, on the caller's thread.
#[cfg(test)]
pub(super) fn work_off(inner: &Inner, runtime: &dyn StreamRuntime) {
    loop {
        let Some((id, _)) = inner.queue().waiting.pop_front() else { return };
        Step { inner, runtime, booting: false }.operation(&id);
    }
}

/// Says that the worker has ended, even by a panic.
struct Ended<'a>(&'a Inner);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.queue();
        queue.idle = true;
        queue.closing = true;
        self.0.queued.notify_all();
    }
}

/// The next operation; `None` when the broker ends.
fn next(inner: &Inner) -> Option<String> {
    let mut queue = inner.queue();
    loop {
        if std::mem::take(&mut queue.unsure) {
            drop(queue);
            let is_sure = inner.store().is_none_or(|mut store| store.void());
            queue = inner.queue();
            queue.unsure |= !is_sure;
        }
        if !queue.unkept.is_empty() {
            let mut unkept = std::mem::take(&mut queue.unkept);
            drop(queue);
            // The disk is asked no further than to its first refusal.
            while unkept.pop_if(|operation| keep_late(inner, operation)).is_some() {}
            queue = inner.queue();
            queue.unkept = unkept;
        }
        if queue.closing {
            return None;
        }
        let again = (queue.unsure || !queue.unkept.is_empty()).then_some(WRITE_AGAIN);
        let left = queue.waiting.front().map(|(_, begin)| begin.saturating_duration_since(Instant::now()));
        queue = match left.into_iter().chain(again).min() {
            Some(Duration::ZERO) => return queue.waiting.pop_front().map(|(id, _)| id),
            Some(left) => inner.queued.wait_timeout(queue, left).unwrap_or_else(|poisoned| poisoned.into_inner()).0,
            None => inner.queued.wait(queue).unwrap_or_else(|poisoned| poisoned.into_inner()),
        };
    }
}

/// Keeps the end of an operation that the start could not, with its stream as that is by now. False if the disk refuses.
fn keep_late(inner: &Inner, operation: &Operation) -> bool {
    let Some(mut store) = inner.store() else { return true };
    let record = inner.book().records.get(&operation.name).cloned();
    record.is_none_or(|record| store.update(&record, Some(operation)).is_ok())
}

/// One thing at a time.
struct Step<'a> {
    inner: &'a Inner,
    runtime: &'a dyn StreamRuntime,
    /// Whether the broker is being started: the background work on tables comes later then.
    booting: bool,
}

impl Step<'_> {
    /// A pending operation and its stream.
    fn pending(&self, id: &str) -> Option<(Operation, Record)> {
        let book = self.inner.book();
        let operation = book.pending.get(id)?;
        Some((operation.clone(), book.records.get(&operation.name)?.clone()))
    }

    /// A pending operation, if it may have to wait for a bucket.
    fn needing_bucket(&self, id: &str) -> Option<Operation> {
        let (operation, record) = self.pending(id)?;
        let published = self.inner.profile(&record).ok()?.published.as_deref();
        let is_far = published.map_or_else(|| self.runtime.has_bucket(&record.name), is_in_bucket);
        let is_done_here = record.desired == Desired::Retired && self.runtime.is_retired(&record.name);
        (is_far && !is_done_here).then_some(operation)
    }

    fn operation(&self, id: &str) {
        // Not while a call is judged, which may be replacing one that has failed.
        let judging = self.inner.store();
        let Some((mut operation, mut record)) = self.pending(id) else { return };
        // Nothing on the disk tells an operation that has begun from one that has not: both are done after a crash.
        operation.status = Status::Running;
        self.inner.book().update(record.clone(), Some(operation.clone()));
        drop(judging);
        self.runtime.hold(std::slice::from_ref(&record.name));
        // A declaration may have taken the place of a stop that has failed.
        let was_stopped = self.inner.book().state(&record.name) == State::Stopped;
        let outcome = match operation.kind {
            Kind::Migration => self.migrate(&mut record, &operation),
            Kind::Desired if record.desired == Desired::Stopped => self.stop(&mut record),
            Kind::Definition if record.desired == Desired::Stopped && !was_stopped => self.stop(&mut record),
            Kind::Definition | Kind::Desired => self.reconcile(&mut record),
        };
        match outcome {
            Ok(()) => {
                operation.status = Status::Succeeded;
                record.pending = None;
            }
            Err(error) => {
                tracing::error!(stream = record.name, operation = operation.id, %error, "an operation failed");
                operation.status = Status::Failed;
                if let Err(error) = self.runtime.stop(&record.name) {
                    tracing::warn!(stream = record.name, %error, "a stream did not stop in order");
                }
                self.observe(&record.name, State::TransitionFailed, None);
            }
        }
        self.settle(&record);
        self.keep(&record, Some(&operation));
    }

    /// A stream that is not served is unknown to clients from here on, which ends them for good. Not so one that only waits for its
    /// profile to be put back, or to be declared under the new one.
    fn settle(&self, record: &Record) {
        if record.desired != Desired::Stopped && self.inner.profile(record).is_err() {
            self.runtime.hold(std::slice::from_ref(&record.name));
        } else {
            self.runtime.release_unless_served(&record.name);
        }
    }

    fn stop(&self, record: &mut Record) -> Result<(), RuntimeError> {
        if record.stream_id.is_some() && self.runtime.admission(&record.name).is_none() {
            self.observe(&record.name, State::Stopping, None);
            // It does not fail for this: only a stream that is stopped can be declared anew, whatever has become of its bucket.
            if let Err(error) = self.serve(record).and_then(|stream| self.runtime.finish_stop(&stream)) {
                tracing::warn!(stream = record.name, %error, "the last rows of a stopped stream are published when it is served again");
            }
        }
        self.reconcile(record)
    }

    fn migrate(&self, record: &mut Record, operation: &Operation) -> Result<(), RuntimeError> {
        self.offline(record)?;
        self.observe(&record.name, State::Migrating, None);
        let target = record.migrated(&operation.target, &self.inner.settings.rules).map_err(RuntimeError::new)?;
        self.runtime.migrate(&self.serve(record)?, &target)?;
        record.definition = target;
        self.observe(&record.name, State::Stopped, None);
        Ok(())
    }

    fn reconcile(&self, record: &mut Record) -> Result<(), RuntimeError> {
        self.offline(record)?;
        match record.desired {
            Desired::Stopped => {
                // A bound stream must be there even while it is stopped: what is lost is never made anew.
                match self.serve(record) {
                    stream if record.stream_id.is_some() => self.runtime.verify(&stream?)?,
                    Err(error) => tracing::warn!(stream = record.name, %error, "a stream cannot be shown or served"),
                    Ok(_) => {}
                }
                self.observe(&record.name, State::Stopped, None);
                return Ok(());
            }
            Desired::Serving => self.observe(&record.name, State::Starting, None),
            Desired::Retired => {
                self.observe(&record.name, State::Retiring, None);
                // Nobody waits for a bucket when the broker starts. What it lacks is completed later.
                if !(self.booting && self.runtime.is_retired(&record.name)) {
                    self.runtime.retire(&self.serve(record)?)?;
                }
            }
        }
        let started = self.runtime.start(&self.serve(record)?)?;
        if record.stream_id.as_ref() != Some(&started.stream_id) {
            record.stream_id = Some(started.stream_id);
            if !self.keep(record, None) {
                return Err(RuntimeError("the broker ends".to_owned()));
            }
        }
        self.inner.queue().maintained = true;
        let state = if record.desired == Desired::Serving { State::Serving } else { State::Retired };
        self.observe(&record.name, state, Some(started.generation));
        Ok(())
    }

    fn offline(&self, record: &Record) -> Result<(), RuntimeError> {
        if self.runtime.admission(&record.name).is_some() {
            self.observe(&record.name, State::Stopping, None);
        }
        self.runtime.stop(&record.name)
    }

    fn serve(&self, record: &Record) -> Result<Serve, RuntimeError> {
        let profile = self.inner.profile(record).map_err(|_| {
            RuntimeError(format!(
                "it was declared under the profile {:?} with revision {:?}, which the configuration does not have; put that into \
                 [registry.profiles]. If the revision is meant to be another, PUT its definition again with If-Match: {}, \
                 or repeat a migration that has failed (docs/operations.md)",
                record.definition.storage_profile, record.profile_revision, etag(record.revision)
            ))
        })?;
        Ok(Serve {
            name: record.name.clone(),
            definition: record.definition.clone(),
            profile: profile.clone(),
            stream_id: record.stream_id.clone(),
            create: record.stream_id.is_none()
                && record.definition.initialization == super::definition::Initialization::CreateIfAbsent,
            retired: record.desired == Desired::Retired,
            guard: self.inner.settings.history_guards.get(&record.name).cloned(),
        })
    }

    fn observe(&self, name: &str, state: State, generation: Option<u64>) {
        let maintained = !self.booting || self.inner.queue().maintained;
        let children_ready = maintained && self.runtime.maintenance_ready();
        let admission = generation.and_then(|_| self.runtime.admission(name));
        self.inner.book().observe(name, state, generation, admission, children_ready);
    }

    /// Keeps a step, and tries again until it is kept. False when the broker ends before.
    fn keep(&self, record: &Record, operation: Option<&Operation>) -> bool {
        let mut is_told = false;
        loop {
            // There is a worker only where there is a store.
            let Some(mut store) = self.inner.store() else { return false };
            match store.update(record, operation) {
                Ok(()) => {
                    self.inner.book().update(record.clone(), operation.cloned());
                    return true;
                }
                // Whoever is served must not wait for a disk. The worker keeps it, or the next start repeats it.
                Err(error) if self.booting => {
                    tracing::error!(%error, "a step of an operation cannot be kept yet");
                    drop(store);
                    self.inner.queue().unkept.extend(operation.cloned());
                    self.inner.book().update(record.clone(), operation.cloned());
                    return true;
                }
                Err(error) => {
                    drop(store);
                    if !std::mem::replace(&mut is_told, true) {
                        tracing::error!(%error, "a step of an operation cannot be kept; trying again until it is");
                    }
                    let queue = self.inner.queue();
                    if queue.closing {
                        return false;
                    }
                    let waited = self.inner.queued.wait_timeout(queue, WRITE_AGAIN);
                    drop(waited);
                }
            }
        }
    }
}
