//! Decides when the background tasks of each stream run, so that the cost of maintenance follows the volume of rows and
//! not the number of streams.
//!
//! One task scans the streams' shared state and wakes the seals that are due. Seals of partly filled files have a budget
//! per flush interval. All other tasks run at their intervals after a seal or a request, and rarely otherwise.

use std::collections::HashMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::context::SharedMaintenanceResources;
use super::pipeline::sealing;
use super::stream_state::StreamMaintenanceState;
use super::tasks::SEAL_TASK;

/// Number of streams up to which optional work is done for all of them at the configured intervals. With more streams,
/// the total amount of that work stays constant.
pub(crate) const MAX_STREAMS_AT_FULL_RATE: usize = 64;

/// Longest interval between two scans, and so the longest delay until a new stream's `seal_every` takes effect.
const MAX_SCAN_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the interval of a task whose stream has no activity, if `streams` are registered.
pub(crate) fn idle_interval(every: Duration, streams: usize) -> Duration {
    every.mul_f64((streams as f64 / MAX_STREAMS_AT_FULL_RATE as f64).max(1.0))
}

/// Scans the streams until the task is dropped.
pub(crate) async fn run(context: Arc<SharedMaintenanceResources>) {
    let _panic_guard = context.process.get().map(|process| process.panic_monitor.guard("the seal scheduler"));
    let mut scheduler = SealScheduler::default();
    loop {
        let interval = scheduler.scan(&context, SystemTime::now());
        tokio::time::sleep(interval).await;
    }
}

/// Wakes the seal tasks of streams that have a full file, or that are due for a flush.
#[derive(Default)]
pub(crate) struct SealScheduler {
    /// One group per combination of `flush_every` and `max_flush_streams` in use.
    groups: Vec<FlushGroup>,
    /// Number of scans so far.
    scans: u64,
}

/// Streams that share a flush budget. They are flushed at wall-clock multiples of the interval.
struct FlushGroup {
    every: Duration,
    max_streams: usize,
    /// The last multiple of the interval that has passed. The one before the group was created counts as done.
    slot: u128,
    /// Streams with unsealed rows. `Some` only during a scan in which a flush is due.
    waiting: Option<Vec<Arc<StreamMaintenanceState>>>,
}

impl SealScheduler {
    /// Checks all streams, using only their shared state. Returns the time until the next scan.
    pub(crate) fn scan(&mut self, context: &SharedMaintenanceResources, now: SystemTime) -> Duration {
        let slot = |every: Duration| now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() / every.as_nanos();
        self.scans += 1;
        for group in &mut self.groups {
            let before = std::mem::replace(&mut group.slot, slot(group.every));
            group.waiting = (before != group.slot).then(Vec::new);
        }
        let mut interval = MAX_SCAN_INTERVAL;
        for stream in context.streams.read().unwrap_or_else(PoisonError::into_inner).values() {
            let (settings, shared) = (&stream.settings, &stream.shared);
            interval = interval.min(settings.seal_every);
            if context.needs_space_of(stream) {
                stream.record_activity();
            }
            if !stream.has_unsealed() {
                continue;
            }
            // Start the lag metric here, because the tasks that maintain it run rarely until the rows are sealed.
            if shared.lake.unpublished_since_us.load(Relaxed) == 0 {
                shared.lake.unpublished_since_us.store(shared.last_send_us.load(Relaxed), Relaxed);
            }
            if !settings.maintain {
                continue;
            }
            if sealing::has_full_file(stream) {
                wake_seal(context, stream);
            }
            let Some(every) = settings.flush_every.filter(|every| !every.is_zero()) else { continue };
            let max_streams = settings.max_flush_streams;
            match self.groups.iter_mut().find(|group| (group.every, group.max_streams) == (every, max_streams)) {
                Some(group) => group.waiting.iter_mut().for_each(|waiting| waiting.push(Arc::clone(stream))),
                None => self.groups.push(FlushGroup { every, max_streams, slot: slot(every), waiting: None }),
            }
        }
        for group in &mut self.groups {
            let mut waiting = group.waiting.take().unwrap_or_default();
            // Take turns instead of choosing the oldest rows: streams whose seals fail would use up every budget.
            waiting.sort_by_cached_key(|stream| {
                (stream.last_flush_scan.load(Relaxed), stream.shared.lake.unpublished_since_us.load(Relaxed))
            });
            for stream in waiting.iter().take(group.max_streams) {
                stream.last_flush_scan.store(self.scans, Relaxed);
                stream.flush_due.store(true, SeqCst);
                wake_seal(context, stream);
            }
        }
        interval
    }
}

fn wake_seal(context: &SharedMaintenanceResources, stream: &StreamMaintenanceState) {
    // Count the seal as pending from now on: its task does not start if all threads of its failure domain hang.
    context.pending_passes.begin(stream.id, SEAL_TASK);
    stream.seal_wakeup.notify_one();
}

/// The maintenance passes that are due or running, by journal id and task name. A pass that stays here for long may be
/// blocked on a hung directory.
#[derive(Default)]
pub(crate) struct PendingPasses(Mutex<HashMap<(u32, &'static str), Instant>>);

impl PendingPasses {
    fn lock(&self) -> MutexGuard<'_, HashMap<(u32, &'static str), Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, stream: u32, task: &'static str) {
        self.lock().entry((stream, task)).or_insert_with(Instant::now);
    }

    pub(crate) fn end(&self, stream: u32, task: &'static str) {
        self.lock().remove(&(stream, task));
    }

    pub(crate) fn remove_stream(&self, stream: u32) {
        self.lock().retain(|(id, _), _| *id != stream);
    }

    /// Returns the streams of the `limit` oldest passes that have been pending for `age`, and resets the age of those
    /// passes.
    pub(crate) fn take_overdue(&self, age: Duration, limit: usize) -> Vec<u32> {
        let (mut passes, now) = (self.lock(), Instant::now());
        let mut overdue: Vec<_> = passes.iter_mut().filter(|(_, since)| now - **since >= age).collect();
        overdue.sort_unstable_by_key(|(_, since)| **since);
        let mut streams = Vec::new();
        for ((stream, _), since) in overdue.into_iter().take(limit) {
            *since = now;
            if !streams.contains(stream) {
                streams.push(*stream);
            }
        }
        streams
    }
}
