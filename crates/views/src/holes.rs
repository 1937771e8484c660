//! The offsets of a snapshot that hold rows.

use std::ops::Range;

use streamcast_query::StreamSnapshot;

/// The holes of a stream at one moment.
#[derive(Default)]
pub(crate) struct Holes {
    /// Each hole, ascending, with the number of offsets in the holes before it.
    ranges: Vec<(Range<i64>, u64)>,
}

impl Holes {
    pub(crate) fn of(snapshot: &StreamSnapshot) -> Self {
        let mut ranges = snapshot.erased.clone();
        ranges.sort_unstable_by_key(|range| range.start);
        let mut total = 0;
        let with_total = |range: Range<i64>| {
            let before = total;
            total += range.end.abs_diff(range.start);
            (range, before)
        };
        Self { ranges: ranges.into_iter().map(with_total).collect() }
    }

    fn count_below(&self, offset: i64) -> u64 {
        let before = &self.ranges[..self.ranges.partition_point(|(range, _)| range.start < offset)];
        before.last().map_or(0, |(range, before)| before + range.end.min(offset).abs_diff(range.start))
    }

    /// Number of `offsets` that are in holes.
    pub(crate) fn count(&self, offsets: &Range<i64>) -> u64 {
        self.count_below(offsets.end).saturating_sub(self.count_below(offsets.start))
    }

    /// Returns the `offsets` that are in no hole.
    pub(crate) fn rows(&self, offsets: Range<i64>) -> impl Iterator<Item = i64> {
        let later = self.ranges[self.ranges.partition_point(|(range, _)| range.end <= offsets.start)..].iter();
        let starts = [offsets.start].into_iter().chain(later.clone().map(|(range, _)| range.end));
        let ends = later.map(|(range, _)| range.start).chain([offsets.end]);
        starts.zip(ends).flat_map(|(start, end)| start..end).take_while(move |offset| *offset < offsets.end)
    }
}

/// Returns `snapshot` with only the rows in the ascending `ranges`, and without the files that have none of them.
pub(crate) fn restrict(mut snapshot: StreamSnapshot, ranges: &[Range<i64>]) -> StreamSnapshot {
    let (first, last) = (ranges.first().map_or(0, |it| it.start), ranges.last().map_or(0, |it| it.end));
    let start = first.max(snapshot.offsets.start);
    snapshot.offsets = start..last.min(snapshot.offsets.end).max(start);
    snapshot.erased.extend(ranges.array_windows().map(|[before, after]| before.end..after.start));
    for log in &mut snapshot.logs {
        log.files.retain(|file| ranges.iter().any(|range| range.start < file.end && file.start < range.end));
    }
    snapshot
}
