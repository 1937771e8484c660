//! Compares a view's stored rows with freshly computed ones, as multisets.
//!
//! Equal rows cancel as they meet, so the memory depends on the differences and on how far the two sides are out of
//! step. Settling the differences early is always correct: it only replaces rows that would have cancelled later.

use std::collections::{HashMap, VecDeque};

use futures_util::TryStreamExt as _;
use streamcast_proto::RowBatch;
use streamcast_query::{ResultRows, ResultStream};

use crate::interruption::Result;
use crate::ties::Ties;

/// Memory of one unmatched row besides its text.
const ENTRY_BYTES: usize = 112;

/// A row that has no equal on the other side yet.
#[derive(Clone, Copy)]
struct Unmatched {
    /// The offset of a stored row; `None` for a fresh one.
    offset: Option<i64>,
    /// The row's position on its side.
    number: i64,
}

pub(crate) struct Comparison {
    /// `None` after the last batch.
    batches: Option<ResultStream>,
    batch: ResultRows,
    /// Position of the next stored row in `batch`.
    next: usize,
    /// The copies of each row, which are all on one side.
    unmatched: HashMap<Box<[u8]>, VecDeque<Unmatched>>,
    bytes: usize,
    stored_count: i64,
    fresh_count: i64,
    /// The position of the last matched stored row, less that of its fresh equal.
    lead: i64,
    unmatched_fresh: usize,
    /// Set if the order of rows with the same key and event time matters.
    pub(crate) ties: Option<Ties>,
}

impl Comparison {
    pub(crate) fn new(stored: ResultStream) -> Self {
        Self {
            batches: Some(stored),
            batch: ResultRows::default(),
            next: 0,
            unmatched: HashMap::new(),
            bytes: 0,
            stored_count: 0,
            fresh_count: 0,
            lead: 0,
            unmatched_fresh: 0,
            ties: None,
        }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has_unmatched_fresh(&self) -> bool {
        self.unmatched_fresh > 0
    }

    /// Whether the equal of the last fresh row is expected among the stored rows that are still unread.
    pub(crate) fn is_stored_behind(&self) -> bool {
        self.stored_count < self.fresh_count + self.lead
    }

    pub(crate) fn add_fresh(&mut self, row: &[u8]) {
        self.fresh_count += 1;
        self.ties.iter_mut().for_each(|ties| ties.add_fresh(row, self.fresh_count));
        self.add(row, Unmatched { offset: None, number: self.fresh_count });
    }

    /// Adds the next stored row if `is_wanted` accepts its window, which is 0 without windows. Returns its offset.
    pub(crate) async fn read_stored_if(&mut self, is_wanted: impl Fn(i64) -> bool) -> Result<Option<i64>> {
        while self.next == self.batch.offsets.len() {
            let Some(batches) = &mut self.batches else { return Ok(None) };
            match batches.try_next().await? {
                Some(batch) => (self.batch, self.next) = (batch, 0),
                None => self.batches = None,
            }
        }
        if !is_wanted(self.batch.windows.get(self.next).copied().unwrap_or(0)) {
            return Ok(None);
        }
        let batch = std::mem::take(&mut self.batch);
        let offset = Some(batch.offsets[self.next]);
        self.stored_count += 1;
        self.add(batch.rows.row(self.next), Unmatched { offset, number: self.stored_count });
        (self.batch, self.next) = (batch, self.next + 1);
        Ok(offset)
    }

    fn add(&mut self, row: &[u8], added: Unmatched) {
        let is_stored = added.offset.is_some();
        let Some(copies) = self.unmatched.get_mut(row) else {
            self.unmatched.insert(row.into(), VecDeque::from([added]));
            return self.count_unmatched(row, is_stored);
        };
        let Some(other) = copies.pop_front_if(|other| other.offset.is_some() != is_stored) else {
            copies.push_back(added);
            return self.count_unmatched(row, is_stored);
        };
        if copies.is_empty() {
            self.unmatched.remove(row);
        }
        self.bytes -= row.len() + ENTRY_BYTES;
        self.unmatched_fresh -= usize::from(is_stored);
        let (stored, fresh) = if is_stored { (added, other) } else { (other, added) };
        self.lead = stored.number - fresh.number;
        if let Some((ties, offset)) = self.ties.as_mut().zip(stored.offset) {
            ties.add_match(row, fresh.number, offset);
        }
    }

    fn count_unmatched(&mut self, row: &[u8], is_stored: bool) {
        self.bytes += row.len() + ENTRY_BYTES;
        self.unmatched_fresh += usize::from(!is_stored);
    }

    /// Removes the differences, and returns the offsets of the stored rows to erase and the rows to append, both in
    /// their order. With `keeps_fresh`, the unmatched fresh rows stay.
    pub(crate) fn take(&mut self, keeps_fresh: bool) -> (Vec<i64>, RowBatch) {
        let (mut erased, mut fresh) = (Vec::new(), Vec::new());
        let taken: Vec<_> = self.unmatched.extract_if(|_, copies| !keeps_fresh || copies[0].offset.is_some()).collect();
        for (row, copy) in taken.iter().flat_map(|(row, copies)| copies.iter().map(move |copy| (row, copy))) {
            self.bytes -= row.len() + ENTRY_BYTES;
            match copy.offset {
                Some(offset) => erased.push(offset),
                None => fresh.push((copy.number, row)),
            }
        }
        self.unmatched_fresh -= fresh.len();
        let followers = self.ties.as_mut().map(Ties::take_followers).unwrap_or_default();
        for (number, offset, row) in &followers {
            erased.push(*offset);
            fresh.push((*number, row));
        }
        erased.sort_unstable();
        fresh.sort_unstable();
        let mut rows = RowBatch::default();
        fresh.into_iter().for_each(|(_, row)| rows.push(row));
        (erased, rows)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, stream};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn amendments_turn_the_stored_rows_into_the_fresh_ones(
            stored in prop::collection::vec(0..6_u8, 0..40),
            fresh in prop::collection::vec(0..6_u8, 0..40),
            settle_every in 1..60_usize,
        ) {
            let batches = (0..).zip(&stored).map(|(offset, row)| {
                let mut batch = ResultRows { offsets: vec![offset], ..ResultRows::default() };
                batch.rows.push(&[*row]);
                Ok(batch)
            });
            let mut comparison = Comparison::new(stream::iter(Vec::from_iter(batches)).boxed());
            let read = |comparison: &mut Comparison| comparison.read_stored_if(|_| true).now_or_never().unwrap().unwrap();
            let mut amendments = Vec::new();
            for (count, row) in (1..).zip(&fresh) {
                comparison.add_fresh(&[*row]);
                while comparison.is_stored_behind() && read(&mut comparison).is_some() {}
                amendments.extend((count % settle_every == 0).then(|| comparison.take(count % 2 == 0)));
            }
            while read(&mut comparison).is_some() {}
            amendments.push(comparison.take(false));
            prop_assert_eq!(comparison.size_bytes(), 0);

            let erased: Vec<i64> = amendments.iter().flat_map(|(erased, _)| erased).copied().collect();
            let appended: Vec<u8> = amendments.iter().flat_map(|(_, rows)| rows.iter().map(|row| row[0])).collect();
            if settle_every > fresh.len() {
                prop_assert!(erased.iter().all(|offset| !appended.contains(&stored[*offset as usize])));
            }
            let kept = (0..).zip(&stored).filter(|(offset, _)| !erased.contains(offset)).map(|(_, row)| *row);
            let (mut result, mut expected) = (Vec::from_iter(kept.chain(appended)), fresh);
            result.sort_unstable();
            expected.sort_unstable();
            prop_assert_eq!(result, expected);
        }
    }
}
