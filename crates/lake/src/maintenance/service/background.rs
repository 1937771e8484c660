//! Starts, stops and monitors the background tasks of the registered streams.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use streamcast_journal::JobSender;
use streamcast_sys::ProcessState;
use tokio::task::JoinHandle;

use super::TableMaintenanceService;
use crate::boxed::boxed;
use crate::maintenance::consistency::{claims, fencing};
use crate::maintenance::shutdown::{self, TASK_GRACE, UnflushedStream};
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::maintenance::{scheduler, tasks};

/// Time that a running maintenance step gets to finish when its stream is unregistered.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl TableMaintenanceService {
    /// Starts the background tasks of all registered streams. `jobs` is used to ask the writer to evict sealed rows.
    pub fn start(&self, jobs: JobSender, process: Arc<ProcessState>) {
        // If maintenance is started twice, keep the process state and the channel to the journal writer from the first
        // call.
        let _ = self.context.process.set(process);
        let _ = self.context.jobs.set(jobs);
        self.context.housekeeping();
        for stream in self.context.all_streams() {
            self.start_tasks(&stream);
        }
        self.runtime().spawn(boxed(fencing::watch_ownership(Arc::clone(&self.context), self.stop.subscribe())));
        let (scan, mut stop) = (scheduler::run(Arc::clone(&self.context)), self.stop.subscribe());
        self.runtime().spawn(boxed(async move {
            tokio::select! {
                () = scan => {}
                () = stop.wait_for(|stop| *stop).map(drop) => {}
            }
        }));
    }

    pub(super) fn start_tasks(&self, stream: &Arc<StreamMaintenanceState>) {
        if !stream.has_tasks() {
            return;
        }
        if stream.metadata_dirty.is_set() {
            // Wake the purge task, so the metadata sync deferred at startup runs immediately.
            stream.purge_wakeup.notify_one();
        }
        let stop = self.stop.subscribe();
        let started = if stream.settings.maintain {
            tasks::start(&self.context, stream, &stop)
        } else {
            vec![tasks::start_purging(&self.context, stream, &stop)]
        };
        if stream.shared.lake.published_end() < stream.shared.lake.sealed_end() {
            stream.record_activity();
        }
        self.tasks().entry(stream.id).or_default().extend(started);
    }

    fn tasks(&self) -> MutexGuard<'_, HashMap<u32, Vec<JoinHandle<()>>>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops a stream's maintenance after its current step, without flushing.
    pub fn unregister(&self, stream: u32) {
        self.unregister_by(stream, Instant::now() + STEP_TIMEOUT);
    }

    /// Stops a stream's maintenance without waiting for its current step, which is blocked on a hung directory. The
    /// stream cannot be registered again until that step has ended.
    pub fn abandon(&self, stream: u32) {
        self.signal_stop(stream);
        self.tasks().get(&stream).into_iter().flatten().for_each(JoinHandle::abort);
        self.context.cursors.close(stream);
    }

    /// Removes a stream from the registered ones and wakes its tasks, so that they exit.
    fn signal_stop(&self, stream: u32) -> Option<Arc<StreamMaintenanceState>> {
        let state = self.context.streams.write().unwrap_or_else(PoisonError::into_inner).remove(&stream)?;
        state.stopped.store(true, SeqCst);
        state.unregistered.notify_waiters();
        let flush = state.awaited_flush_task.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.tasks().entry(stream).or_default().extend(flush);
        self.context.pending_passes.remove_stream(stream);
        Some(state)
    }

    /// Unregisters a stream and aborts its tasks at `deadline`. Returns `false` if one is blocked in a system call.
    pub(super) fn unregister_by(&self, stream: u32, deadline: Instant) -> bool {
        let state = self.signal_stop(stream);
        let mut running = self.tasks().remove(&stream).unwrap_or_default();
        if !running.is_empty() {
            // Tasks without a registered stream were aborted earlier, and are not waited for a second time.
            let (deadline, abort_timeout) =
                if state.is_some() { (deadline, STEP_TIMEOUT) } else { (Instant::now(), TASK_GRACE) };
            running = self.block_on(shutdown::join_or_abort(running, deadline, abort_timeout));
        }
        if let Some(state) = state.as_ref().filter(|state| state.stream_table_lock.try_lock().is_err()) {
            // Wait for a request to the REST catalog, which may be writing into the stream's tables.
            drop(
                self.block_on(async { tokio::time::timeout_at(deadline.into(), state.stream_table_lock.lock()).await }),
            );
        }
        if let Some(state) = state.filter(|state| state.rewrite_lock.try_lock().is_err()) {
            // Wait for a running erasure search, which is not joined with the stream's tasks. It releases
            // `rewrite_lock` as soon as it sees that the stream is unregistered.
            drop(self.block_on(async { tokio::time::timeout_at(deadline.into(), state.rewrite_lock.lock()).await }));
        }
        self.context.cursors.close(stream);
        running.is_empty() || {
            self.tasks().entry(stream).or_default().extend(running);
            false
        }
    }

    /// Returns the names of up to `limit` streams with a maintenance pass that has been due or running for `age`. The
    /// same pass is reported again once `age` has passed again.
    #[must_use]
    pub fn take_overdue_streams(&self, age: Duration, limit: usize) -> Vec<String> {
        let overdue = self.context.pending_passes.take_overdue(age, limit);
        overdue.into_iter().filter_map(|id| Some(self.context.stream(id)?.name.clone())).collect()
    }

    /// Makes all tasks end after their current step. Flushes and releases nothing, and does not wait.
    pub fn halt(&self) {
        for stream in self.context.all_streams() {
            stream.stopped.store(true, Relaxed);
        }
        self.stop.send_replace(true);
    }

    /// Aborts all tasks, for a broker whose streams another one continues. Flushes and releases nothing; the next start
    /// cleans up as after a crash. Unless `awaits_steps` is set, not even steps that block a thread get time to end.
    pub fn suspend(&self, awaits_steps: bool) {
        self.halt();
        let tasks: Vec<_> = std::mem::take(&mut *self.tasks()).into_values().flatten().collect();
        tasks.iter().for_each(JoinHandle::abort);
        self.awaits_steps.store(awaits_steps, Relaxed);
        self.context.close_readers();
    }

    /// Stops all tasks, then seals, publishes and purges until `deadline`, and releases the published streams. The
    /// writer must accept no more rows and still be running. Returns the streams that could not be fully published.
    ///
    /// The streams named in `failed` are not released, because their directories may hang.
    pub fn stop(&self, deadline: Instant, failed: &[String]) -> Vec<UnflushedStream> {
        self.halt();
        let tasks = std::mem::take(&mut *self.tasks());
        let unfinished = shutdown::finish_with_watchdog(&self.context, tasks, deadline);
        let failed: HashSet<_> = unfinished.iter().map(|left| &left.stream).chain(failed).collect();
        claims::release_streams(&self.context, |record| !failed.contains(&record.name), Some(deadline));
        self.context.close_readers();
        unfinished
    }
}
