//! Cooperative throttle for background work that shares a core with a shard or the writer.
//!
//! Niceness limits a background thread's share of the core, but not how long it runs at a time: the kernel ends a time
//! slice only at a timer tick, up to 10 ms later. Background code therefore calls [`throttle`] between small pieces of
//! work, which sleeps briefly after every 100 µs. The sleeps have a fixed length, so the throttle cannot starve a
//! thread.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Working time of a throttled thread between two sleeps.
const WORK_QUANTUM: Duration = Duration::from_micros(100);

/// Priority of a thread's background work, which sets how much [`throttle`] slows it down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ThrottlePriority {
    /// Default throttling: the background thread sleeps 20 µs after each 100 µs of work. For work that a client or a
    /// shutdown is waiting for.
    #[default]
    Normal,
    /// Strong throttling: the background thread sleeps 100 µs after each 100 µs of work. For work that can be deferred.
    Low,
    /// No throttling: the background thread never sleeps. For work that has fallen so far behind that it delays
    /// publishers.
    Unthrottled,
}

impl ThrottlePriority {
    const fn sleep_time(self) -> Option<Duration> {
        match self {
            Self::Normal => Some(Duration::from_micros(20)),
            Self::Low => Some(WORK_QUANTUM),
            Self::Unthrottled => None,
        }
    }
}

thread_local! {
    /// Start of the thread's current work quantum; `None` unless the throttle is enabled on this thread.
    static QUANTUM_START: Cell<Option<Instant>> = const { Cell::new(None) };
    static PRIORITY: Cell<ThrottlePriority> = const { Cell::new(ThrottlePriority::Normal) };
}

/// Enables [`throttle`] on the calling thread. Threads that it spawns do not inherit this.
pub fn enable_throttle() {
    // The default timer slack of 50 µs would be longer than the shortest sleep.
    // SAFETY: the call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
    QUANTUM_START.set(Some(Instant::now()));
}

/// Runs `work` at the given throttle priority, and restores the previous one afterwards, also on a panic.
pub fn with_priority<T>(priority: ThrottlePriority, work: impl FnOnce() -> T) -> T {
    struct ThrottlePriorityGuard(ThrottlePriority);
    impl Drop for ThrottlePriorityGuard {
        fn drop(&mut self) {
            PRIORITY.set(self.0);
        }
    }
    let _restore = ThrottlePriorityGuard(PRIORITY.replace(priority));
    work()
}

/// Sleeps briefly if the calling thread has used up its work quantum. Call it between small pieces of background work.
///
/// Does nothing unless [`enable_throttle`] was called on this thread.
///
/// # Examples
///
/// ```
/// use streamcast_sys::{ThrottlePriority, enable_throttle, throttle, with_priority};
///
/// enable_throttle();
/// let sum = with_priority(ThrottlePriority::Low, || (0..1_000_u64).inspect(|_| throttle()).sum::<u64>());
/// assert_eq!(sum, 499_500);
/// ```
#[inline]
pub fn throttle() {
    if let Some(start) = QUANTUM_START.get()
        && let Some(sleep_time) = PRIORITY.get().sleep_time()
        && start.elapsed() >= WORK_QUANTUM
    {
        // Sleep instead of calling `sched_yield`, which would not give the core to a thread that has recently exceeded
        // its fair share, such as the kernel worker that completes an fsync.
        std::thread::sleep(sleep_time);
        QUANTUM_START.set(Some(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls the throttle after a full work quantum on a new thread. Returns how long it slept, if it did.
    fn sleep_after_quantum(is_enabled: bool, priority: ThrottlePriority) -> Option<Duration> {
        let run = move || {
            if is_enabled {
                enable_throttle();
            }
            let before = QUANTUM_START.get();
            std::thread::sleep(WORK_QUANTUM);
            let called_at = Instant::now();
            with_priority(priority, throttle);
            assert_eq!(PRIORITY.get(), ThrottlePriority::Normal, "the priority is restored");
            (QUANTUM_START.get() != before).then(|| called_at.elapsed())
        };
        std::thread::spawn(run).join().expect("no panic")
    }

    #[test]
    fn only_enabled_threads_sleep_and_only_below_unthrottled() {
        assert!(sleep_after_quantum(true, ThrottlePriority::Normal) >= Some(Duration::from_micros(20)));
        assert!(sleep_after_quantum(true, ThrottlePriority::Low) >= Some(WORK_QUANTUM));
        assert_eq!(sleep_after_quantum(true, ThrottlePriority::Unthrottled), None);
        assert_eq!(sleep_after_quantum(false, ThrottlePriority::Low), None);
    }

    #[test]
    fn short_work_is_not_interrupted() {
        let start = Instant::now() + Duration::from_secs(3600);
        QUANTUM_START.set(Some(start));
        with_priority(ThrottlePriority::Low, throttle);
        assert_eq!(QUANTUM_START.take(), Some(start));
    }

    #[test]
    fn priority_is_restored_after_a_panic() {
        assert!(
            std::panic::catch_unwind(|| with_priority(ThrottlePriority::Unthrottled, || panic!("on purpose"))).is_err()
        );
        assert_eq!(PRIORITY.get(), ThrottlePriority::Normal);
    }
}
