//! Lock-free histograms for metrics.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Histogram with power-of-two buckets: bucket `i` counts values in `2^(i-1)..2^i`.
#[derive(Default)]
pub struct Log2Histogram {
    /// Counts per bucket, not cumulative.
    pub buckets: [AtomicU64; 32],
    /// Sum of all values recorded in the histogram.
    pub sum: AtomicU64,
    /// The same observations as in `buckets` at a finer resolution: four buckets per power of two.
    pub fine: LogLinearHistogramBuckets,
}

/// Histogram buckets at four per power of two, not cumulative.
///
/// Bucket `4 * e + s` counts values from `2^e * (1 + s / 4)` up to but excluding `2^e * (1 + (s + 1) / 4)`. The first
/// bucket also counts 0, and the last counts all larger values.
pub struct LogLinearHistogramBuckets(pub [AtomicU64; 128]);

impl Default for LogLinearHistogramBuckets {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl LogLinearHistogramBuckets {
    /// Returns the index of the bucket that counts `value`.
    #[must_use]
    #[inline]
    pub(crate) fn index(value: u64) -> usize {
        let value = value.max(1);
        let exponent = value.ilog2();
        let quarter = if exponent >= 2 { value >> (exponent - 2) } else { value << (2 - exponent) } & 3;
        (4 * exponent as usize + quarter as usize).min(127)
    }

    /// Returns the inclusive lower and exclusive upper bound of a bucket.
    #[must_use]
    pub fn bounds(index: usize) -> (f64, f64) {
        let edge = |index: usize| (1u64 << (index / 4)) as f64 * (1.0 + (index % 4) as f64 / 4.0);
        (if index == 0 { 0.0 } else { edge(index) }, edge(index + 1))
    }
}

impl Log2Histogram {
    /// Records one observation.
    #[inline]
    pub fn record(&self, value: u64) {
        let bucket = (64 - value.leading_zeros() as usize).min(self.buckets.len() - 1);
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.fine.0[LogLinearHistogramBuckets::index(value)].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    /// Returns the number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_is_within_the_bounds_of_its_bucket() {
        for value in (0..3_000).chain((12..31).flat_map(|bits| [(1u64 << bits) - 1, 1 << bits, (1 << bits) + 1])) {
            let (low, high) = LogLinearHistogramBuckets::bounds(LogLinearHistogramBuckets::index(value));
            assert!(low <= value as f64 && (value as f64) < high, "{value} is outside {low}..{high}");
            assert!(value < 8 || high <= low * 1.25, "bucket {low}..{high} is too wide");
        }
        assert_eq!(LogLinearHistogramBuckets::index(u64::MAX), 127);
    }
}
