//! Sets of windows, as a few inclusive ranges of their starts.

use serde::{Deserialize, Serialize};

/// Disjoint, ascending ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowSet(Vec<(i64, i64)>);

impl WindowSet {
    pub(crate) fn of(first: i64, last: i64) -> Self {
        Self(Vec::from_iter((first <= last).then_some((first, last))))
    }

    pub(crate) fn ranges(&self) -> &[(i64, i64)] {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, window: i64) -> bool {
        self.0.iter().any(|(first, last)| (first..=last).contains(&&window))
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        !self.intersection(other).is_empty()
    }

    /// Adds `ranges`. If there are then more than `max_ranges`, the narrowest gaps become part of the set.
    pub(crate) fn add(&mut self, ranges: impl IntoIterator<Item = (i64, i64)>, max_ranges: usize) {
        self.0.extend(ranges);
        self.0.sort_unstable();
        self.close_gaps(|_, width| width <= 1);
        if let Some(excess @ 1..) = self.0.len().checked_sub(max_ranges) {
            let widths = self.0.array_windows().map(|[before, after]| i128::from(after.0) - i128::from(before.1));
            let mut gaps: Vec<(i128, usize)> = widths.zip(0..).collect();
            let widest = *gaps.select_nth_unstable(excess - 1).1;
            self.close_gaps(|index, width| (width, index) <= widest);
        }
    }

    /// `is_closed` takes the position of a gap, and the distance between the windows on both sides of it.
    fn close_gaps(&mut self, is_closed: impl Fn(usize, i128) -> bool) {
        let mut index = 0;
        self.0.dedup_by(|next, kept| {
            index += 1;
            let is_closed = is_closed(index - 1, i128::from(next.0) - i128::from(kept.1));
            kept.1 = if is_closed { kept.1.max(next.1) } else { kept.1 };
            is_closed
        });
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let pairs = self.0.iter().flat_map(|own| other.0.iter().map(|other| (own.0.max(other.0), own.1.min(other.1))));
        Self(pairs.filter(|(first, last)| first <= last).collect())
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        let firsts = [Some(i64::MIN)].into_iter().chain(other.0.iter().map(|range| range.1.checked_add(1)));
        let lasts = other.0.iter().map(|range| range.0.checked_sub(1)).chain([Some(i64::MAX)]);
        self.intersection(&Self(firsts.zip(lasts).filter_map(|(first, last)| first.zip(last)).collect()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<(i64, i64)>> {
        prop::collection::vec((0..60_i64, 0..4_i64).prop_map(|(first, width)| (first, first + width)), 0..12)
    }

    fn members(set: &WindowSet) -> BTreeSet<i64> {
        (-5..70).filter(|window| set.contains(*window)).collect()
    }

    fn set_of(ranges: &[(i64, i64)], max_ranges: usize) -> WindowSet {
        let mut set = WindowSet::default();
        set.add(ranges.iter().copied(), max_ranges);
        set
    }

    proptest! {
        #[test]
        fn operations_agree_with_sets_of_numbers(left in ranges(), right in ranges(), max_ranges in 1..5_usize) {
            let expand = |ranges: &[(i64, i64)]| ranges.iter().flat_map(|(first, last)| *first..=*last).collect();
            let (left_members, right_members): (BTreeSet<i64>, BTreeSet<i64>) = (expand(&left), expand(&right));
            let (exact, other, coarse) = (set_of(&left, 99), set_of(&right, 99), set_of(&left, max_ranges));
            prop_assert_eq!(&members(&exact), &left_members);
            prop_assert_eq!(members(&exact.intersection(&other)), &left_members & &right_members);
            prop_assert_eq!(members(&exact.without(&other)), &left_members - &right_members);
            prop_assert_eq!(coarse.ranges().len(), exact.ranges().len().min(max_ranges));
            prop_assert!(members(&coarse).is_superset(&left_members));
        }
    }
}
