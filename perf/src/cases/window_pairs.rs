//! Latency statistics for A/B benchmarks, which alternate baseline measurement windows with windows under extra load.

use crate::latency::LatencyRecorder;
use crate::results::{BenchmarkCaseResult, median};

/// Latency quantiles that are compared between baseline and loaded measurement windows, as (metric name prefix,
/// quantile).
const QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("p999", 0.999)];

/// Latency histograms of adjacent measurement windows, as (baseline, under extra load) pairs.
#[derive(Default)]
pub(super) struct PairedLatencyHistograms(Vec<(LatencyRecorder, LatencyRecorder)>);

impl PairedLatencyHistograms {
    /// Adds the latency histograms of two adjacent measurement windows. `base` is the baseline, regardless of which was
    /// measured first.
    pub(crate) fn push(&mut self, base: LatencyRecorder, other: LatencyRecorder) {
        self.0.push((base, other));
    }

    /// Records in the benchmark result how extra load changed latency: the latency without and with it (metric names
    /// prefixed with `names`), their overall ratios, and the median and interquartile range of the ratios per pair of
    /// measurement windows. Returns the two merged histograms.
    pub(crate) fn report(&self, names: [&str; 2], outcome: &mut BenchmarkCaseResult) -> [LatencyRecorder; 2] {
        let sums = self.sums();
        for (name, sum) in names.iter().zip(&sums) {
            outcome.set_distribution(&format!("{name}_"), sum.distribution(name));
        }
        for (figure, quantile) in QUANTILES {
            let ratio = |base: &LatencyRecorder, other: &LatencyRecorder| {
                other.quantile_us(quantile) / base.quantile_us(quantile)
            };
            outcome.set(&format!("all_{figure}_ratio"), ratio(&sums[0], &sums[1]));
            let ratios: Vec<f64> = self.0.iter().map(|(base, other)| ratio(base, other)).collect();
            let (low, high) = interquartile_range(&ratios);
            outcome.set(&format!("{figure}_ratio"), median(ratios).unwrap_or(f64::NAN));
            outcome.set(&format!("{figure}_ratio_low"), low);
            outcome.set(&format!("{figure}_ratio_high"), high);
        }
        let late = sums[1].fraction_above(sums[0].quantile_us(0.99));
        outcome.set("later_than_p99_pct", late * 100.0);
        sums
    }

    /// Merges the latency histograms of all baseline windows into one, and those of all windows under extra load into
    /// another.
    fn sums(&self) -> [LatencyRecorder; 2] {
        let mut sums = [LatencyRecorder::default(), LatencyRecorder::default()];
        for (base, other) in &self.0 {
            sums[0].merge(base);
            sums[1].merge(other);
        }
        sums
    }
}

/// Returns the lower and upper quartile of `values`.
fn interquartile_range(values: &[f64]) -> (f64, f64) {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = |index: usize| sorted.get(index).copied().unwrap_or(f64::NAN);
    let quarter = sorted.len() / 4;
    (at(quarter), at(sorted.len().saturating_sub(quarter + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interquartile_range_excludes_the_outer_quarters() {
        assert_eq!(interquartile_range(&[9.0, 1.0, 5.0, 7.0, 3.0]), (3.0, 7.0));
        assert_eq!(interquartile_range(&[4.0, 3.0, 2.0, 1.0, 8.0, 7.0, 6.0, 5.0]), (3.0, 6.0));
        assert_eq!(interquartile_range(&[2.0, 1.0, 3.0]), (1.0, 3.0));
        assert!(interquartile_range(&[]).0.is_nan());
    }

    #[test]
    fn one_stall_dominates_the_pooled_ratio_but_not_the_median() {
        let of = |us: u64| {
            let mut recorder = LatencyRecorder::default();
            recorder.open(0..1);
            (0..100).for_each(|_| recorder.record(0, us * 1_000));
            recorder
        };
        let mut pairs = PairedLatencyHistograms::default();
        for (base, other) in [(100, 110), (200, 220), (100, 90_000)] {
            pairs.push(of(base), of(other));
        }
        let mut outcome = BenchmarkCaseResult::new("c", "p");
        let [base, other] = pairs.report(["still", "moved"], &mut outcome);
        assert_eq!((base.count(), other.count()), (300, 300));
        assert!((outcome.figures["p99_ratio"] - 1.1).abs() < 0.01, "{:?}", outcome.figures);
        // The pooled ratio, unlike the median, is dominated by the one slow window.
        assert!(outcome.figures["all_p99_ratio"] > 400.0, "{:?}", outcome.figures);
        assert!((outcome.figures["later_than_p99_pct"] - 66.7).abs() < 0.1, "{:?}", outcome.figures);
        assert!(outcome.figures["moved_p99_ms"] > 80.0);
        assert!(outcome.figures["still_p99_ms"] < 0.3);
    }
}
