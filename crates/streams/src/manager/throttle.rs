//! Throttles admin operations (create, stop, delete) under write load. Each one occupies the writer and the disk
//! several times and delays rows, so operations run one at a time and are followed by a pause while the writer is busy.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use streamcast_sys::ProcessState;

/// Under write load, each admin operation is followed by a pause of this multiple of its duration, which limits admin
/// operations to a quarter of the time.
const PAUSE_FACTOR: u32 = 3;

/// Longest pause between admin operations. A long operation has mostly waited for clients, which does not load the
/// writer.
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// Maximum time that one admin operation blocks the next. One that takes longer is waiting for an object store or for
/// file maintenance.
const MAX_EXCLUSIVE_TIME: Duration = Duration::from_millis(200);

/// Commit rate from which the writer counts as busy.
const BUSY_COMMITS_PER_S: f64 = 100.0;

/// Throttle that decides when the next stream create, stop or delete operation may begin, so that these do not delay
/// writes.
pub(crate) struct AdminOperationThrottle {
    process: Arc<ProcessState>,
    state: Mutex<AdminThrottleTimestamps>,
    finished: Condvar,
}

struct AdminThrottleTimestamps {
    paused_until: Instant,
    /// Start time of the most recent admin operation that is still running.
    running_since: Option<Instant>,
}

/// Permit to run one admin operation. Dropping it starts the pause that the throttle imposes before the next one.
pub struct AdminOperationPermit<'a> {
    throttle: &'a AdminOperationThrottle,
    began: Instant,
    commits: u64,
}

impl AdminOperationThrottle {
    pub(crate) fn new(process: Arc<ProcessState>) -> Self {
        let state = Mutex::new(AdminThrottleTimestamps { paused_until: Instant::now(), running_since: None });
        Self { process, state, finished: Condvar::new() }
    }

    /// Blocks until the previous admin operation and the throttling pause after it are over, then returns a permit for
    /// the next.
    pub(crate) fn begin(&self) -> AdminOperationPermit<'_> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let now = Instant::now();
            let free = state.running_since.map_or(now, |began| began + MAX_EXCLUSIVE_TIME).max(state.paused_until);
            if free <= now {
                state.running_since = Some(now);
                return AdminOperationPermit { throttle: self, began: now, commits: self.commits() };
            }
            state = self.finished.wait_timeout(state, free - now).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn commits(&self) -> u64 {
        self.process.load.commits_total.load(Relaxed)
    }
}

impl Drop for AdminOperationPermit<'_> {
    fn drop(&mut self) {
        let commits = self.throttle.commits().saturating_sub(self.commits);
        let mut state = self.throttle.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.paused_until = state.paused_until.max(Instant::now() + pause_after(self.began.elapsed(), commits));
        state.running_since = state.running_since.filter(|began| *began != self.began);
        self.throttle.finished.notify_all();
    }
}

/// The throttling pause after an admin operation that lasted `took`, during which the writer committed `commits`
/// transactions. Zero unless the writer was busy.
fn pause_after(took: Duration, commits: u64) -> Duration {
    let is_busy = commits as f64 >= BUSY_COMMITS_PER_S * took.as_secs_f64() && commits > 1;
    if is_busy { (took * PAUSE_FACTOR).min(MAX_PAUSE) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_only_under_write_load() {
        for (took_ms, commits, pause_ms) in [(10, 0, 0), (10, 1, 0), (10, 2, 30), (10, 9, 30), (50, 4, 0), (50, 5, 150)]
        {
            assert_eq!(
                pause_after(Duration::from_millis(took_ms), commits),
                Duration::from_millis(pause_ms),
                "{took_ms} {commits}"
            );
        }
        assert_eq!(pause_after(Duration::from_secs(10), 10_000), MAX_PAUSE);
    }

    #[test]
    fn next_operation_waits_for_the_pause() {
        let process = Arc::new(ProcessState::new(1));
        let throttle = AdminOperationThrottle::new(Arc::clone(&process));
        let permit = throttle.begin();
        std::thread::sleep(Duration::from_millis(10));
        process.load.commits_total.fetch_add(1_000_000, Relaxed);
        let began = permit.began;
        drop(permit);
        let next = throttle.begin();
        assert!(next.began - began >= Duration::from_millis(40), "operation plus a pause of three times its duration");
        drop(next);
        let paused_until = throttle.state.lock().unwrap().paused_until;
        assert!(paused_until <= Instant::now(), "nothing was committed during the second one");
    }

    #[test]
    fn hung_operation_does_not_block_others() {
        let throttle = AdminOperationThrottle::new(Arc::new(ProcessState::new(1)));
        let hangs = throttle.begin();
        let next = throttle.begin();
        assert!(next.began - hangs.began >= MAX_EXCLUSIVE_TIME);
        drop(hangs);
        assert_eq!(
            throttle.state.lock().unwrap().running_since,
            Some(next.began),
            "the newer operation is still tracked"
        );
    }
}
