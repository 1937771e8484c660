//! Latency histograms for a measurement window, and the summary stored in result files.

use std::ops::Range;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Upper bound of the latency histogram (120 s). Longer latencies and lost messages are recorded as this value.
const MAX_LATENCY_NS: u64 = 120_000_000_000;

/// Quantiles stored in result files for the latency plots.
const PLOTTED_QUANTILES: [f64; 16] =
    [0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.98, 0.99, 0.995, 0.998, 0.999, 0.9995, 0.9999, 0.99999, 1.0];

/// HDR histogram of the latencies of events scheduled within a time window, regardless of when they complete.
#[derive(Debug, Clone)]
pub(crate) struct LatencyRecorder {
    window: Range<u64>,
    histogram: Histogram<u64>,
}

impl Default for LatencyRecorder {
    fn default() -> Self {
        // panics: never; the histogram bounds are valid constants.
        let histogram =
            Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).unwrap_or_else(|_| unreachable!("fixed bounds"));
        Self { window: 0..0, histogram }
    }
}

impl LatencyRecorder {
    /// Clears the latency histogram. From now on, it records only events whose scheduled time is in the range `window`.
    pub(crate) fn open(&mut self, window: Range<u64>) {
        self.window = window;
        self.histogram.reset();
    }

    /// Records an event scheduled for `due_ns` and completed at `now_ns`, if `due_ns` is in the window.
    pub(crate) fn record(&mut self, due_ns: u64, now_ns: u64) {
        if self.window.contains(&due_ns) {
            let took_ns = now_ns.saturating_sub(due_ns).max(1);
            self.histogram.saturating_record(took_ns);
        }
    }

    /// Records `count` events that never completed, each with the maximum latency.
    pub(crate) fn record_lost(&mut self, count: u64) {
        // Skip a count of zero, because recording it would still raise the histogram's maximum latency.
        if count > 0 {
            self.histogram.saturating_record_n(MAX_LATENCY_NS, count);
        }
    }

    /// Adds the samples of another recorder to this one.
    pub(crate) fn merge(&mut self, other: &Self) {
        // Ignore the result: merging cannot fail, because both histograms have the same bounds.
        let _ = self.histogram.add(&other.histogram);
    }

    /// Number of recorded samples.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Iterates over the non-empty histogram buckets in ascending order, as latency in nanoseconds and sample count.
    pub(crate) fn values(&self) -> impl Iterator<Item = (u64, u64)> {
        self.histogram.iter_recorded().map(|step| (step.value_iterated_to(), step.count_at_value()))
    }

    /// Fraction of samples above `us` microseconds; NaN if the histogram is empty.
    #[must_use]
    pub(crate) fn fraction_above(&self, us: f64) -> f64 {
        let limit_ns = (us * 1e3).round() as u64;
        let above: u64 = self.values().filter(|(value, _)| *value > limit_ns).map(|(_, count)| count).sum();
        above as f64 / self.count() as f64
    }

    /// Latency at `quantile` (0 to 1), in microseconds.
    #[must_use]
    pub(crate) fn quantile_us(&self, quantile: f64) -> f64 {
        self.histogram.value_at_quantile(quantile) as f64 / 1e3
    }

    /// Summarizes the histogram for a result file.
    #[must_use]
    pub(crate) fn distribution(&self, name: &str) -> LatencyDistribution {
        let at = |quantile| self.quantile_us(quantile);
        LatencyDistribution {
            name: name.to_owned(),
            count: self.count(),
            mean_us: self.histogram.mean() / 1e3,
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: self.histogram.max() as f64 / 1e3,
            curve: PLOTTED_QUANTILES.iter().map(|&quantile| (quantile, at(quantile))).collect(),
        }
    }
}

/// Summary of a latency histogram, as stored in a result file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LatencyDistribution {
    /// Name of the measured latency, such as `latency` or `ack`.
    pub name: String,
    /// Number of latency samples in the histogram.
    pub count: u64,
    /// Mean latency in microseconds.
    pub mean_us: f64,
    /// Median latency in microseconds.
    pub p50_us: f64,
    /// 90th percentile latency in microseconds.
    pub p90_us: f64,
    /// 99th percentile latency in microseconds.
    pub p99_us: f64,
    /// 99.9th percentile latency in microseconds.
    pub p999_us: f64,
    /// Maximum latency in microseconds.
    pub max_us: f64,
    /// Points of the latency curve, as quantile and latency in microseconds.
    pub curve: Vec<(f64, f64)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_membership_uses_the_scheduled_time() {
        let mut recorder = LatencyRecorder::default();
        recorder.open(1_000..2_000);
        recorder.record(999, 1_500);
        recorder.record(1_000, 1_500);
        recorder.record(1_999, 900_000);
        recorder.record(2_000, 2_001);
        assert_eq!(recorder.count(), 2);
        assert!((recorder.distribution("x").max_us - 898.001).abs() < 1.0);
        recorder.open(0..1);
        assert_eq!(recorder.count(), 0);
    }

    #[test]
    fn quantiles_of_a_known_distribution() {
        let mut recorder = LatencyRecorder::default();
        recorder.open(0..1);
        for us in 1..=10_000 {
            recorder.record(0, us * 1_000);
        }
        let found = recorder.distribution("x");
        for (got, wanted) in [(found.p50_us, 5e3), (found.p99_us, 9.9e3), (found.p999_us, 9.99e3), (found.max_us, 1e4)]
        {
            assert!((got / wanted - 1.0).abs() < 2e-3, "{got} is not {wanted}");
        }
        assert_eq!(found.count, 10_000);
        assert_eq!(found.curve.last(), Some(&(1.0, found.max_us)));
    }

    #[test]
    fn fraction_above_complements_the_quantile() {
        let mut recorder = LatencyRecorder::default();
        assert!(recorder.fraction_above(0.0).is_nan());
        recorder.open(0..1);
        for us in 1..=10_000 {
            recorder.record(0, us * 1_000);
        }
        for quantile in [0.5, 0.99, 0.999] {
            let above = recorder.fraction_above(recorder.quantile_us(quantile));
            assert!((above - (1.0 - quantile)).abs() < 1e-3, "{above} at {quantile}");
        }
        assert_eq!(recorder.values().map(|(_, count)| count).sum::<u64>(), recorder.count());
        assert!(recorder.values().is_sorted());
    }

    #[test]
    fn lost_events_count_as_maximum_latency() {
        let mut recorder = LatencyRecorder::default();
        recorder.open(0..1);
        for _ in 0..98 {
            recorder.record(0, 1_000);
        }
        recorder.record_lost(0);
        assert!(recorder.distribution("none lost").max_us < 2.0);
        recorder.record_lost(2);
        assert!(recorder.quantile_us(0.99) > 1e8);
        assert!(recorder.quantile_us(0.5) < 2.0);
        let mut sum = LatencyRecorder::default();
        sum.merge(&recorder);
        assert_eq!(sum.count(), 100);
    }
}
