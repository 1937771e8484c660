//! The streams that a new leader has yet to take over. Those for which a request waits go first.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamcast_sys::ChangeSignal;

/// Time after a promotion in which only requested streams are taken over, because all clients reconnect then.
const BACKGROUND_DELAY: Duration = Duration::from_millis(500);

/// Interval between attempts to take over a stream.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum time for which a request waits for a takeover.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of threads that take only requested streams, so that a request does not wait for other streams' buckets.
const RESERVED_WORKERS: usize = 8;

/// Maximum number of threads that take over streams. They mostly wait for a bucket.
const MAX_WORKERS: usize = 32;

/// The queue of a promoted follower's streams. It is empty on any other broker.
#[derive(Default)]
pub struct TakeoverQueue {
    pending: Mutex<BTreeMap<String, QueuedStream>>,
    /// Whether `pending` has entries, so that requests need no lock afterwards.
    is_active: AtomicBool,
    is_closed: AtomicBool,
    has_work: Condvar,
    progressed: Condvar,
    /// The counterpart of `progressed` for async code.
    progress_signal: ChangeSignal,
}

struct QueuedStream {
    due: Instant,
    is_requested: bool,
    is_running: bool,
    has_failed: bool,
}

impl TakeoverQueue {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, QueuedStream>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn fill(&self, names: &[String]) {
        let due = Instant::now() + BACKGROUND_DELAY;
        let queued = || QueuedStream { due, is_requested: false, is_running: false, has_failed: false };
        *self.lock() = names.iter().map(|name| (name.clone(), queued())).collect();
        self.is_active.store(!names.is_empty(), Release);
    }

    /// Number of threads that should call [`Self::next`].
    pub(super) fn worker_count(&self) -> usize {
        (2 * self.lock().len()).min(MAX_WORKERS)
    }

    /// Whether any stream has yet to be taken over.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Acquire)
    }

    /// Whether the stream `name` has yet to be taken over.
    pub fn contains(&self, name: &str) -> bool {
        self.is_active() && self.lock().contains_key(name)
    }

    /// Blocks until a stream is due for the thread with the index `worker`. Returns `None` if that is no longer needed.
    pub(super) fn next(&self, worker: usize) -> Option<String> {
        let is_reserved = worker % 2 == 1 && worker < 2 * RESERVED_WORKERS;
        let mut pending = self.lock();
        while worker < 2 * pending.len() && !self.is_closed.load(Acquire) {
            let now = Instant::now();
            let waiting = pending.iter_mut().filter(|(_, it)| !it.is_running && (it.is_requested || !is_reserved));
            let wait = match waiting.min_by_key(|(_, it)| (it.due.max(now), !it.is_requested, it.due)) {
                Some((name, stream)) if stream.due <= now => {
                    stream.is_running = true;
                    return Some(name.clone());
                }
                Some((_, stream)) => stream.due - now,
                None => RETRY_INTERVAL,
            };
            pending = self.has_work.wait_timeout(pending, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
        None
    }

    /// Queues a stream again after a failed attempt. Returns whether that was the first.
    pub(super) fn retry(&self, name: &str) -> bool {
        let due = Instant::now() + RETRY_INTERVAL;
        let failed = QueuedStream { due, is_requested: false, is_running: false, has_failed: true };
        let previous = self.lock().get_mut(name).map(|stream| std::mem::replace(stream, failed));
        self.notify_waiters();
        previous.is_some_and(|previous| !previous.has_failed)
    }

    pub(super) fn remove(&self, name: &str) {
        let mut pending = self.lock();
        pending.remove(name);
        self.is_active.store(!pending.is_empty(), Release);
        drop(pending);
        self.notify_waiters();
    }

    /// Ends the workers and all waits, at a shutdown. The streams stay listed, so that nothing reads them without their
    /// tables.
    pub(super) fn close(&self) {
        let mut pending = self.lock();
        self.is_closed.store(true, Release);
        pending.values_mut().for_each(|stream| stream.has_failed = true);
        drop(pending);
        self.has_work.notify_all();
        self.notify_waiters();
    }

    fn notify_waiters(&self) {
        self.progressed.notify_all();
        self.progress_signal.notify();
    }

    /// Moves the stream `name` to the front. For `None`, starts the background work at once.
    pub(crate) fn request(&self, name: Option<&str>) {
        let now = Instant::now();
        let mut pending = self.lock();
        match name.map(|name| pending.get_mut(name)) {
            Some(Some(stream)) if !stream.is_requested && !stream.has_failed => {
                stream.is_requested = true;
                stream.due = now;
            }
            Some(_) => return,
            None => pending.values_mut().filter(|it| !it.has_failed).for_each(|it| it.due = it.due.min(now)),
        }
        self.has_work.notify_all();
    }

    /// Waits a few seconds at most for the first attempt to take over the stream `name`, or with `None` every stream.
    pub async fn wait(&self, name: Option<&str>) {
        if self.is_active() {
            self.request(name);
            let tried = self.progress_signal.wait_for(|| was_tried(&self.lock(), name).then_some(()));
            let _timed_out = tokio::time::timeout(WAIT_TIMEOUT, tried).await;
        }
    }

    /// Like [`Self::wait`], but blocks. Returns `false` on timeout.
    pub fn wait_blocking(&self, name: Option<&str>) -> bool {
        self.wait_within(name, WAIT_TIMEOUT)
    }

    /// Like [`Self::wait_blocking`], with another timeout.
    pub fn wait_within(&self, name: Option<&str>, timeout: Duration) -> bool {
        if !self.is_active() {
            return true;
        }
        self.request(name);
        let waited = self.progressed.wait_timeout_while(self.lock(), timeout, |pending| !was_tried(pending, name));
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

fn was_tried(pending: &BTreeMap<String, QueuedStream>, name: Option<&str>) -> bool {
    match name {
        Some(name) => pending.get(name).is_none_or(|stream| stream.has_failed),
        None => pending.values().all(|stream| stream.has_failed),
    }
}
