//! Open-loop send schedule: send times do not depend on the server's responses.

use std::num::NonZeroU64;

/// Send times at a constant rate. A frame that is sent late keeps its scheduled time, so the delay counts as latency.
#[derive(Debug, Clone)]
pub(crate) struct RateSchedule {
    start_ns: u64,
    /// Publish rate in frames per second, multiplied by 10^9 (fixed point).
    nano_rate: NonZeroU64,
    next: u64,
    end_ns: u64,
}

impl RateSchedule {
    /// Creates a schedule of `rate` frames per second starting at `start_ns`. Returns `None` unless `rate` is between
    /// 0.001 and 10^9.
    #[must_use]
    pub(crate) fn new(start_ns: u64, rate: f64) -> Option<Self> {
        if !(1e-3..=1e9).contains(&rate) {
            return None;
        }
        Some(Self { start_ns, nano_rate: NonZeroU64::new((rate * 1e9) as u64)?, next: 0, end_ns: u64::MAX })
    }

    /// Ends the schedule: no frame is scheduled at or after `end_ns`.
    pub(crate) fn end_at(&mut self, end_ns: u64) {
        self.end_ns = end_ns;
    }

    /// Scheduled time of the next frame on the [`crate::clock::now_ns`] clock, or `None` if the schedule has ended.
    #[must_use]
    pub(crate) fn next_due_ns(&self) -> Option<u64> {
        let due = self.due_ns(self.next);
        (due < self.end_ns).then_some(due)
    }

    /// If the next frame is due, advances the schedule and returns the frame's scheduled time and index.
    pub(crate) fn take_due(&mut self, now_ns: u64) -> Option<(u64, u64)> {
        let due = self.next_due_ns().filter(|&due| due <= now_ns)?;
        let index = self.next;
        self.next += 1;
        Some((due, index))
    }

    /// Number of scheduled send times that have been consumed so far.
    #[cfg(test)]
    pub(crate) fn taken(&self) -> u64 {
        self.next
    }

    /// Computes a frame's scheduled time from its index, so that rounding errors do not accumulate.
    fn due_ns(&self, index: u64) -> u64 {
        let offset = u128::from(index) * 1_000_000_000_000_000_000 / u128::from(self.nano_rate.get());
        self.start_ns.saturating_add(u64::try_from(offset).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_fall_due_at_the_rate_without_drift() {
        let mut schedule = RateSchedule::new(1_000, 3.0).unwrap();
        assert_eq!(schedule.take_due(999), None);
        assert_eq!(schedule.take_due(1_000), Some((1_000, 0)));
        assert_eq!(schedule.take_due(1_000), None);
        assert_eq!(schedule.next_due_ns(), Some(1_000 + 333_333_333));
        for _ in 1..3_000_000 {
            schedule.take_due(u64::MAX);
        }
        assert_eq!(schedule.next_due_ns(), Some(1_000 + 1_000_000 * 1_000_000_000));
        assert_eq!(schedule.taken(), 3_000_000);
    }

    #[test]
    fn late_frames_keep_their_due_times() {
        let mut schedule = RateSchedule::new(0, 1000.0).unwrap();
        let late: Vec<_> = std::iter::from_fn(|| schedule.take_due(3_500_000)).collect();
        assert_eq!(late, [(0, 0), (1_000_000, 1), (2_000_000, 2), (3_000_000, 3)]);
    }

    #[test]
    fn nothing_is_due_after_the_end() {
        let mut schedule = RateSchedule::new(0, 1000.0).unwrap();
        schedule.end_at(2_000_000);
        assert_eq!(std::iter::from_fn(|| schedule.take_due(u64::MAX)).count(), 2);
        assert_eq!(schedule.next_due_ns(), None);
    }

    #[test]
    fn out_of_range_rates_are_rejected() {
        for rate in [0.0, -1.0, 1e-4, 2e9, f64::NAN, f64::INFINITY] {
            assert!(RateSchedule::new(0, rate).is_none(), "{rate}");
        }
    }
}
