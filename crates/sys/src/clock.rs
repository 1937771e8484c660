//! The wall clock for row timestamps and expiry, protected against temporary steps of the system clock.
//!
//! Timestamps never decrease within a stream and expiry is irreversible, so a single reading that is far ahead does
//! lasting damage. The process therefore keeps a *trusted offset* between the system clock and `CLOCK_BOOTTIME`, which
//! cannot be set. While the system clock is more than [`MAX_STEP_US`] ahead of that, [`now_us`] extrapolates from
//! `CLOCK_BOOTTIME`. A step that lasts for [`STEP_CONFIRMATION_US`] becomes the new trusted offset.
//!
//! A clock that is behind is followed at once, since that destroys nothing. The clock at startup is always trusted: a
//! wrong one cannot be distinguished from a long downtime.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

/// Largest step of the system clock that is trusted immediately.
const MAX_STEP_US: i64 = 60_000_000;

/// Time for which a larger step must last before it is trusted.
const STEP_CONFIRMATION_US: i64 = 15 * 60_000_000;

/// Value of [`TRUSTED_OFFSET_US`] before the first call of [`observe_clock`].
const UNOBSERVED: i64 = i64::MAX;

/// Copy of the detector's trusted offset, so that [`now_us`] takes no lock.
static TRUSTED_OFFSET_US: AtomicI64 = AtomicI64::new(UNOBSERVED);
static DETECTOR: Mutex<Option<ClockStepDetector>> = Mutex::new(None);

/// Returns the time in microseconds since the Unix epoch, the unit of row timestamps.
///
/// This is the system clock, unless [`observe_clock`] is in use and that clock has recently stepped far ahead.
#[must_use]
#[inline]
pub fn now_us() -> i64 {
    without_step(system_us())
}

/// Returns the number of seconds by which the system clock is ahead of [`now_us`].
#[must_use]
pub fn clock_ahead_s() -> u64 {
    let system_us = system_us();
    system_us.abs_diff(without_step(system_us)) / 1_000_000
}

/// Samples the system clock and logs its steps. A server calls this at startup and then about once per second.
pub fn observe_clock() {
    let mut detector = DETECTOR.lock().unwrap_or_else(PoisonError::into_inner);
    let (system_us, boot_us) = (system_us(), boot_us());
    let offset_us = system_us.saturating_sub(boot_us);
    let detector = detector.get_or_insert(ClockStepDetector { trusted_offset_us: offset_us, step: None });
    let step_s = offset_us.saturating_sub(detector.trusted_offset_us) / 1_000_000;
    match detector.observe(offset_us, boot_us) {
        Some(ClockEvent::Stepped) if step_s > 0 => tracing::warn!(
            step_s,
            help = "Correct the clock. If it is right, restart the broker or wait 15 minutes.",
            "the system clock stepped forward; timestamps and retention ignore the step"
        ),
        Some(ClockEvent::Stepped) => tracing::warn!(step_s, "the system clock stepped backward"),
        Some(ClockEvent::Reverted) => tracing::info!("the step of the system clock was reverted"),
        Some(ClockEvent::Confirmed) => tracing::warn!(step_s, "the step of the system clock has lasted; accepting it"),
        None => {}
    }
    TRUSTED_OFFSET_US.store(detector.trusted_offset_us, Relaxed);
}

/// `system_us` must be read before the call, so that a pause of the thread cannot look like a forward step.
fn without_step(system_us: i64) -> i64 {
    let offset_us = TRUSTED_OFFSET_US.load(Relaxed);
    if offset_us == UNOBSERVED {
        return system_us;
    }
    let expected_us = boot_us().saturating_add(offset_us);
    if system_us.saturating_sub(expected_us) > MAX_STEP_US { expected_us } else { system_us }
}

fn system_us() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64)
}

/// Reads `CLOCK_BOOTTIME`, which unlike `Instant` advances while the host is suspended.
fn boot_us() -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes. The call cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    time.tv_sec * 1_000_000 + time.tv_nsec / 1_000
}

#[derive(Debug, PartialEq, Eq)]
enum ClockEvent {
    Stepped,
    Reverted,
    Confirmed,
}

/// Decides which offset between the system clock and `CLOCK_BOOTTIME` is trusted.
struct ClockStepDetector {
    trusted_offset_us: i64,
    step: Option<UnconfirmedStep>,
}

struct UnconfirmedStep {
    offset_us: i64,
    since_boot_us: i64,
}

impl ClockStepDetector {
    fn observe(&mut self, offset_us: i64, boot_us: i64) -> Option<ClockEvent> {
        let is_near = |other_us: i64| offset_us.abs_diff(other_us) <= MAX_STEP_US.unsigned_abs();
        let event = match &self.step {
            step if is_near(self.trusted_offset_us) => step.as_ref().map(|_| ClockEvent::Reverted),
            Some(step) if is_near(step.offset_us) => {
                if boot_us - step.since_boot_us < STEP_CONFIRMATION_US {
                    return None;
                }
                Some(ClockEvent::Confirmed)
            }
            _ => {
                self.step = Some(UnconfirmedStep { offset_us, since_boot_us: boot_us });
                return Some(ClockEvent::Stepped);
            }
        };
        *self = Self { trusted_offset_us: offset_us, step: None };
        event
    }
}

/// Returns the CPU time that the calling thread has used. Makes a system call.
#[must_use]
pub fn thread_cpu_time() -> std::time::Duration {
    read_cpu_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Returns the time of a thread's CPU clock, or zero if that thread has exited.
pub(crate) fn read_cpu_clock(clock: libc::clockid_t) -> std::time::Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes. It stays zero if the call fails.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    std::time::Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::ClockEvent::{Confirmed, Reverted, Stepped};
    use super::*;

    const DAY_S: i64 = 86_400;

    /// Checks samples of the form (seconds since boot, offset in seconds, event, trusted offset in seconds).
    fn check<const N: usize>(samples: [(i64, i64, Option<ClockEvent>, i64); N]) {
        let mut detector = ClockStepDetector { trusted_offset_us: 0, step: None };
        for (boot_s, offset_s, event, trusted_s) in samples {
            let found = detector.observe(offset_s * 1_000_000, boot_s * 1_000_000);
            assert_eq!((found, detector.trusted_offset_us / 1_000_000), (event, trusted_s), "at {boot_s} s");
        }
    }

    #[test]
    fn small_steps_are_trusted_immediately() {
        check([(1, 60, None, 60), (2, 100, None, 100), (3, 40, None, 40)]);
    }

    #[test]
    fn temporary_step_in_either_direction_is_never_trusted() {
        for step_s in [61, DAY_S, -DAY_S] {
            check([(1, step_s, Some(Stepped), 0), (900, step_s, None, 0), (901, 0, Some(Reverted), 0)]);
        }
    }

    #[test]
    fn lasting_step_is_trusted() {
        check([(1, DAY_S, Some(Stepped), 0), (901, DAY_S + 1, Some(Confirmed), DAY_S + 1), (902, DAY_S, None, DAY_S)]);
    }

    #[test]
    fn each_step_has_its_own_confirmation_period() {
        check([
            (1, DAY_S, Some(Stepped), 0),
            (2, 0, Some(Reverted), 0),
            (1000, DAY_S, Some(Stepped), 0),
            (2000, 2 * DAY_S, Some(Stepped), 0),
            (2899, 2 * DAY_S, None, 0),
        ]);
    }
}
