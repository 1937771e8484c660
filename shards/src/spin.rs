//! Decides when a shard with `busy_poll` spins.
//!
//! On a core that it shares with the writer, a spinning shard delays the writer, the kernel's I/O threads and the
//! background threads by whole scheduler slices. There it spins only while none of them needs the core.

use std::time::{Duration, Instant};

/// Time for which a shard sleeps as usual after another thread has needed its core.
const BACKOFF: Duration = Duration::from_secs(1);

/// Time that other threads may take from a spinning shard within one `WINDOW`.
const MAX_LOST: Duration = Duration::from_millis(1);
const WINDOW: Duration = Duration::from_millis(100);

/// A pause between two polls from which the shard checks whether it was preempted.
const MIN_PAUSE: Duration = Duration::from_micros(30);

/// Interval at which a spinning shard offers its core to other threads.
const YIELD_INTERVAL: Duration = Duration::from_micros(50);

/// The spinning of a shard on a shared core.
pub(crate) struct SharedCoreSpin {
    backoff_until: Instant,
    window_start: Instant,
    lost: Duration,
    preemptions: i64,
    yielded_at: Instant,
}

impl SharedCoreSpin {
    pub(crate) fn new(now: Instant) -> Self {
        Self { backoff_until: now, window_start: now, lost: Duration::ZERO, preemptions: 0, yielded_at: now }
    }

    pub(crate) fn is_allowed(&self, now: Instant) -> bool {
        now >= self.backoff_until
    }

    pub(crate) fn back_off(&mut self, now: Instant) {
        self.backoff_until = now + BACKOFF;
    }

    /// Runs between two polls, at `now`. The previous call or the start of the spin was at `before`.
    pub(crate) fn step(&mut self, before: Instant, now: Instant) {
        // A pause without a context switch is an interrupt or the hypervisor's.
        if now - before >= MIN_PAUSE && std::mem::replace(&mut self.preemptions, preemptions()) != self.preemptions {
            self.record_loss(now - before, now);
        }
        if now - self.yielded_at >= YIELD_INTERVAL {
            self.yielded_at = now;
            std::thread::yield_now();
        }
    }

    fn record_loss(&mut self, lost: Duration, now: Instant) {
        if now - self.window_start >= WINDOW {
            (self.window_start, self.lost) = (now, Duration::ZERO);
        }
        self.lost += lost;
        if self.lost >= MAX_LOST {
            self.back_off(now);
        }
    }
}

/// Returns the number of this thread's involuntary context switches.
fn preemptions() -> i64 {
    // SAFETY: `rusage` contains only integers, so all-zero is a valid value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is writable. A failed call leaves it unchanged.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nivcsw
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_preemptions_stop_the_spinning() {
        let (start, lost) = (Instant::now(), Duration::from_micros(400));
        let mut spin = SharedCoreSpin::new(start);
        let allowed = [100, 200, 300, 310, 320].map(|ms| {
            spin.record_loss(lost, start + Duration::from_millis(ms));
            spin.is_allowed(start + Duration::from_millis(ms))
        });
        assert_eq!(allowed, [true, true, true, true, false]);
        assert!(spin.is_allowed(start + Duration::from_millis(1320)));
    }
}
