//! Percentiles of the values that a histogram recorded between two snapshots.

use std::sync::atomic::Ordering::Relaxed;

use streamcast_sys::{Log2Histogram, LogLinearHistogramBuckets};

/// Snapshot of the counts in a histogram's fine buckets.
pub(super) struct HistogramBucketCounts([u64; 128]);

impl Default for HistogramBucketCounts {
    fn default() -> Self {
        Self([0; 128])
    }
}

/// Takes a snapshot of a histogram's bucket counts.
pub(super) fn counts(histogram: &Log2Histogram) -> HistogramBucketCounts {
    HistogramBucketCounts(std::array::from_fn(|bucket| histogram.fine.0[bucket].load(Relaxed)))
}

/// Returns how many values each histogram bucket gained between two snapshots.
pub(super) fn difference(before: &HistogramBucketCounts, after: &HistogramBucketCounts) -> HistogramBucketCounts {
    HistogramBucketCounts(std::array::from_fn(|bucket| after.0[bucket].saturating_sub(before.0[bucket])))
}

/// Estimates the quantile `q` (0 to 1) by linear interpolation within its bucket, with an error of at most 25 %.
/// Returns `None` if there are no values.
pub(super) fn percentile(counts: &HistogramBucketCounts, q: f64) -> Option<f64> {
    let total: u64 = counts.0.iter().sum();
    if total == 0 {
        return None;
    }
    let rank = q * total as f64;
    let mut below = 0.0;
    for (bucket, &count) in counts.0.iter().enumerate() {
        let count = count as f64;
        if count > 0.0 && below + count >= rank {
            let (low, high) = LogLinearHistogramBuckets::bounds(bucket);
            return Some(low + (high - low) * ((rank - below) / count).clamp(0.0, 1.0));
        }
        below += count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_inside_the_bucket_of_its_rank() {
        let histogram = Log2Histogram::default();
        assert_eq!(percentile(&counts(&histogram), 0.5), None);
        for value in [300, 310, 400, 450, 5_000] {
            histogram.record(value);
        }
        let seen = counts(&histogram);
        let p50 = percentile(&seen, 0.5).expect("a value");
        assert!((384.0..=448.0).contains(&p50), "{p50}");
        let p99 = percentile(&seen, 0.99).expect("a value");
        assert!((4_096.0..=5_120.0).contains(&p99), "{p99}");
        histogram.record(2);
        let only_new = difference(&seen, &counts(&histogram));
        assert_eq!(percentile(&only_new, 0.99).map(|value| value <= 4.0), Some(true));
    }
}
