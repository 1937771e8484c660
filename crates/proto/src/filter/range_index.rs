//! Interval index over range and prefix terms.
//!
//! Bounds and values are reduced to keys of a fixed size. The reduction keeps their order but may make them equal, so a
//! lookup returns a superset of the matching filters.

use std::ops::Range;

use iset::IntervalMap;

use super::field_path::{FieldPath, unquoted};
use super::term::FilterTerm;
use crate::json::unescaped;
use crate::parse_timestamp_nanos;
use crate::row::index::RowFieldIndex;

/// Number of leading bytes by which texts are ordered.
const KEY_BYTES: usize = 63;

/// The last byte is 0, except in the exclusive end of an interval.
pub(super) type OrderKey = [u8; KEY_BYTES + 1];

/// The way in which a term reads and orders values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueOrder {
    Number,
    Float32,
    Instant,
    Text,
}

/// Returns the key of `bytes`, padded with `fill`.
pub(super) fn text_key(bytes: impl IntoIterator<Item = u8>, fill: u8) -> OrderKey {
    let mut key = [fill; KEY_BYTES + 1];
    key.iter_mut().zip(bytes).for_each(|(slot, byte)| *slot = byte);
    key[KEY_BYTES] = 0;
    key
}

pub(super) fn number_key(number: f64) -> OrderKey {
    // Adding zero gives both zeros the same bits.
    let bits = (number + 0.0).to_bits();
    text_key((if number < 0.0 { !bits } else { bits | 1 << 63 }).to_be_bytes(), 0)
}

pub(super) fn instant_key(nanos: i128) -> OrderKey {
    text_key((nanos ^ i128::MIN).to_be_bytes(), 0)
}

impl ValueOrder {
    /// Returns the key of a row's value; `None` if the value has another type.
    fn key(self, value: &[u8]) -> Option<OrderKey> {
        let number = || str::from_utf8(unquoted(value).unwrap_or(value)).ok()?.parse::<f64>().ok();
        Some(match self {
            Self::Number => number_key(number()?),
            Self::Float32 => number_key((number()? as f32).into()),
            Self::Instant => instant_key(parse_timestamp_nanos(unquoted(value)?).ok()?),
            Self::Text => text_key(unescaped(unquoted(value)?), 0),
        })
    }
}

/// Returns the keys that a term with comparisons can match. Contradictory bounds give a single key.
fn interval(term: &FilterTerm) -> Range<OrderKey> {
    let (mut start, mut end) = (text_key([], 0), text_key([], u8::MAX));
    for (lowest, highest) in term.comparisons.iter().map(|comparison| comparison.key_bounds()) {
        (start, end) = (start.max(lowest), end.min(highest));
    }
    end = end.max(start);
    end[KEY_BYTES] = 1;
    start..end
}

#[derive(Debug)]
struct IndexedColumn {
    path: FieldPath,
    order: ValueOrder,
    filters: IntervalMap<OrderKey, u32>,
}

/// The filters that are indexed under a term with comparisons.
#[derive(Debug, Default)]
pub(super) struct RangeIndex(Vec<IndexedColumn>);

impl RangeIndex {
    /// A filter on a further column is not indexed. That is possible only without a schema, or with a wide one.
    const MAX_COLUMNS: usize = 64;

    fn position(&self, term: &FilterTerm) -> Option<usize> {
        let order = term.comparisons[0].order();
        self.0.iter().position(|column| column.order == order && column.path.name() == term.path.name())
    }

    /// Returns whether the filter was added.
    pub(super) fn insert(&mut self, filter_id: u32, term: &FilterTerm) -> bool {
        let position = self.position(term).unwrap_or(self.0.len());
        if position == Self::MAX_COLUMNS {
            return false;
        }
        if position == self.0.len() {
            let order = term.comparisons[0].order();
            self.0.push(IndexedColumn { path: term.path.clone(), order, filters: IntervalMap::new() });
        }
        self.0[position].filters.force_insert(interval(term), filter_id);
        true
    }

    pub(super) fn remove(&mut self, filter_id: u32, term: &FilterTerm) {
        let Some(position) = self.position(term) else { return };
        self.0[position].filters.remove_where(interval(term), |other| *other == filter_id);
        if self.0[position].filters.is_empty() {
            self.0.swap_remove(position);
        }
    }

    /// Counts the filters whose intervals overlap that of `term`, up to a small limit.
    pub(super) fn sharing(&self, term: &FilterTerm) -> usize {
        self.position(term).map_or(0, |at| self.0[at].filters.values(interval(term)).take(16).count())
    }

    pub(super) fn column_count(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(super) fn candidates(&self, row: &[u8], index: &RowFieldIndex, mut candidate: impl FnMut(u32)) {
        for column in &self.0 {
            if let Some(key) = column.path.find_indexed(row, index).and_then(|value| column.order.key(value)) {
                column.filters.values_overlap(key).copied().for_each(&mut candidate);
            }
        }
    }
}
