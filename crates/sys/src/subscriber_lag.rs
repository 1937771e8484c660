//! Subscriber lag of one stream, aggregated over the shards without locks.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use crate::stream_state::SharedStreamState;

/// Number of seconds for which a lag sample counts. Shards sample once per second, each at its own time.
const WINDOW_S: u64 = 3;

/// Number of low bits that hold the lag in a packed sample. The high bits hold the second in which it was taken.
const LAG_BITS: u32 = 34;
const MAX_LAG: u64 = (1 << LAG_BITS) - 1;

/// Recent lag samples of a stream, and the offset gaps that do not count as lag.
#[derive(Default)]
pub(crate) struct SubscriberLagState {
    /// Largest lag in the current and the previous refresh interval of the console. A single interval may have no
    /// sample.
    console: [AtomicI64; 2],
    /// Largest packed sample of each recent second, at the index `second % WINDOW_S`. A later second compares greater,
    /// so `fetch_max` also replaces an outdated sample.
    window: [AtomicU64; WINDOW_S as usize],
    gaps: OnceLock<Vec<Range<i64>>>,
}

impl SubscriberLagState {
    fn record(&self, second: u64, lag: u64) {
        self.window[(second % WINDOW_S) as usize].fetch_max(second << LAG_BITS | lag.min(MAX_LAG), Relaxed);
    }

    fn largest(&self, second: u64) -> u64 {
        let samples = self.window.iter().map(|sample| sample.load(Relaxed));
        let recent = samples.filter(|sample| (sample >> LAG_BITS) + WINDOW_S > second);
        recent.map(|sample| sample & MAX_LAG).max().unwrap_or(0)
    }
}

impl SharedStreamState {
    /// Records a shard's periodic sample of its slowest subscriber's lag.
    pub fn note_lag(&self, frames: i64) {
        self.lag.console[0].fetch_max(frames, Relaxed);
        self.lag.record(self.started.1.elapsed().as_secs(), frames.max(0) as u64);
    }

    /// Returns the largest subscriber lag in frames since the last call, and resets it. A lag recorded with
    /// [`Self::note_lag`] is reported by two consecutive calls.
    pub fn take_lag(&self) -> i64 {
        let sampled = self.lag.console[0].swap(0, Relaxed);
        self.metrics.peak_lag_frames.swap(0, Relaxed).max(sampled).max(self.lag.console[1].swap(sampled, Relaxed))
    }

    /// Returns the largest lag recorded with [`Self::note_lag`] in the last three seconds.
    #[must_use]
    pub fn recent_lag(&self) -> u64 {
        self.lag.largest(self.started.1.elapsed().as_secs())
    }

    /// Records the offset ranges that restores have skipped, in order. They do not change while a stream is served, so
    /// later calls are ignored.
    pub fn set_offset_gaps(&self, gaps: Vec<Range<i64>>) {
        _ = self.lag.gaps.set(gaps);
    }

    /// Returns the first offset at or above `offset` that no restore has skipped.
    #[must_use]
    pub fn skip_offset_gaps(&self, offset: i64) -> i64 {
        let gaps = self.lag.gaps.get().into_iter().flatten();
        gaps.fold(offset, |offset, gap| if gap.contains(&offset) { gap.end } else { offset })
    }

    /// Returns the number of offsets in `from..end` that no restore has skipped. Erased rows count.
    #[must_use]
    pub fn rows_between(&self, from: i64, end: i64) -> i64 {
        let gaps = self.lag.gaps.get().into_iter().flatten();
        let skipped: i64 = gaps.map(|gap| (gap.end.min(end) - gap.start.max(from)).max(0)).sum();
        (end - from - skipped).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_sample_is_reported_until_it_leaves_the_window() {
        let state = SubscriberLagState::default();
        for (second, lag) in [(7, 90), (7, 20), (8, 40)] {
            state.record(second, lag);
        }
        assert_eq!([8, 9, 10, 11].map(|second| state.largest(second)), [90, 90, 40, 0]);
        state.record(13, 5);
        assert_eq!(state.largest(13), 5, "a smaller sample replaces an outdated one");
    }

    #[test]
    fn skipped_offsets_are_not_lag() {
        let shared = SharedStreamState::new("s", true, Some(1));
        shared.set_offset_gaps(vec![10..1_000, 1_005..2_000]);
        assert_eq!([1, 10, 500, 1_003, 2_002].map(|from| shared.rows_between(from, 2_002)), [16, 7, 7, 4, 0]);
    }
}
