//! Hides the rows that are erased, expired or newer than the query's snapshot.

use std::ops::Range;

/// The rows of a stream that a query sees.
#[derive(Debug)]
pub(super) struct RowVisibility {
    offsets: Range<i64>,
    /// Disjoint and ascending.
    erased: Vec<Range<i64>>,
    /// Highest visible stamp.
    pub(super) max_ts_us: Option<i64>,
}

impl RowVisibility {
    pub(super) fn new(offsets: Range<i64>, mut erased: Vec<Range<i64>>, max_ts_us: Option<i64>) -> Self {
        erased.retain(|range| !range.is_empty());
        erased.sort_unstable_by_key(|range| range.start);
        erased.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self { offsets, erased, max_ts_us }
    }

    /// Returns the part of `offsets` that is neither expired nor too new.
    pub(super) fn clamp(&self, offsets: &Range<i64>) -> Range<i64> {
        offsets.start.max(self.offsets.start)..offsets.end.min(self.offsets.end)
    }

    /// Whether every offset in `offsets` is visible.
    pub(super) fn includes_offsets(&self, offsets: &Range<i64>) -> bool {
        let next = self.erased.partition_point(|range| range.end <= offsets.start);
        self.clamp(offsets) == *offsets && self.erased.get(next).is_none_or(|range| range.start >= offsets.end)
    }

    /// Returns the number of visible offsets in `offsets`.
    pub(super) fn count(&self, offsets: &Range<i64>) -> usize {
        let Range { start, end } = self.clamp(offsets);
        let erased = self.erased[self.erased.partition_point(|range| range.end <= start)..].iter();
        let hidden =
            erased.take_while(|range| range.start < end).map(|range| range.end.min(end) - range.start.max(start));
        if start < end { (end - start - hidden.sum::<i64>()) as usize } else { 0 }
    }

    pub(super) fn includes_offset(&self, offset: i64) -> bool {
        self.includes_offsets(&(offset..offset.saturating_add(1)))
    }

    pub(super) fn includes_stamp(&self, ts_us: i64) -> bool {
        self.max_ts_us.is_none_or(|max| ts_us <= max)
    }
}
