//! The offsets of a stream's backfills, which subscribers who asked only for new rows skip.

use std::ops::Range;

use arc_swap::ArcSwap;

/// Disjoint offset ranges in ascending order. Shards read them without a lock.
#[derive(Debug, Default)]
pub struct BackfillRanges(ArcSwap<Vec<Range<i64>>>);

impl BackfillRanges {
    /// Adds a range, unless it starts below the end of the last one. There must be only one writer.
    pub fn add(&self, range: Range<i64>) {
        let ranges = self.0.load();
        if ranges.last().is_none_or(|last| last.end <= range.start) {
            self.0.store([&ranges[..], &[range]].concat().into());
        }
    }

    /// Returns the range that contains `offset`, or else the first one above it.
    #[must_use]
    pub fn at_or_above(&self, offset: i64) -> Option<Range<i64>> {
        let ranges = self.0.load();
        ranges.get(ranges.partition_point(|range| range.end <= offset)).cloned()
    }

    /// Returns all ranges.
    #[must_use]
    pub fn all(&self) -> Vec<Range<i64>> {
        self.0.load().to_vec()
    }

    /// Returns the number of their offsets from `offset` on.
    #[must_use]
    pub fn count_from(&self, offset: i64) -> u64 {
        let ranges = self.0.load();
        let later = &ranges[ranges.partition_point(|range| range.end <= offset)..];
        later.iter().map(|range| range.end.abs_diff(range.start.max(offset))).sum()
    }

    /// Whether the row at `offset` belongs to a backfill.
    #[must_use]
    pub fn contains(&self, offset: i64) -> bool {
        self.at_or_above(offset).is_some_and(|range| range.start <= offset)
    }
}
