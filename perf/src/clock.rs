//! Time helpers based on `CLOCK_MONOTONIC`, the clock used for all latency measurements.

/// Returns `CLOCK_MONOTONIC` in nanoseconds. Values are comparable between processes on one machine.
#[must_use]
pub(crate) fn now_ns() -> u64 {
    let mut at = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `at` is a valid timespec for the call to fill; the clock exists on every Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut at) };
    at.tv_sec as u64 * 1_000_000_000 + at.tv_nsec as u64
}

/// Converts seconds to nanoseconds; negative values become 0.
#[must_use]
pub(crate) fn seconds_ns(seconds: f64) -> u64 {
    (seconds * 1e9).round().max(0.0) as u64
}

/// Sleeps until the absolute time `at_ns` on the [`now_ns`] clock.
pub(crate) fn sleep_until(at_ns: u64) {
    let at = libc::timespec { tv_sec: (at_ns / 1_000_000_000) as i64, tv_nsec: (at_ns % 1_000_000_000) as i64 };
    // SAFETY: `at` is a valid timespec; the remainder pointer may be null. An interrupted sleep only ends early.
    unsafe { libc::clock_nanosleep(libc::CLOCK_MONOTONIC, libc::TIMER_ABSTIME, &raw const at, std::ptr::null_mut()) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_until_does_not_return_early() {
        let at = now_ns() + 2_000_000;
        sleep_until(at);
        assert!(now_ns() >= at);
        sleep_until(0);
    }

    #[test]
    fn seconds_round_to_nanoseconds() {
        assert_eq!(seconds_ns(1.5), 1_500_000_000);
        assert_eq!(seconds_ns(-1.0), 0);
    }
}
