//! Inverted index over a stream's filters, to find those that match a row without evaluating them all.
//!
//! A filter is a conjunction of terms, so one failing term rules it out. Each filter is indexed under the values of its
//! most selective term and evaluated only for rows with one of those values. For `{"account":7,"region":"eu"}` that
//! term is `account` once another filter is indexed under the same region. Equality terms are in hash tables, and
//! ranges and prefixes in interval trees.

use std::collections::HashMap;

use super::compile::CompiledFilter;
use super::field_path::FieldPath;
use super::range_index::RangeIndex;
use super::term::FilterTerm;
use crate::row::index::RowFieldIndex;

/// Inverted index from column values to the subscriber filters of one stream.
#[derive(Debug, Default)]
pub struct FilterIndex {
    columns: Vec<FilterIdsByColumnValue>,
    /// Maps a column name to its position in `columns`. On a stream without a schema, each filter may add a new column.
    column_positions: HashMap<Box<str>, usize>,
    ranges: RangeIndex,
    /// Ids of the filters that are indexed under no term, and so may match any row.
    unconditional: Vec<u32>,
    /// Maps a filter's id to the position, among that filter's terms, of the term under which it is indexed.
    indexed_terms: HashMap<u32, usize>,
}

/// Posting lists of one column: for each value, the ids of the filters indexed under it, ascending.
#[derive(Debug)]
struct FilterIdsByColumnValue {
    path: FieldPath,
    by_text: HashMap<Box<[u8]>, Vec<u32>>,
    /// Ids of the filters that accept a null or absent value in this column.
    null: Vec<u32>,
}

impl FilterIndex {
    /// Creates an empty filter index.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a filter to the index under the caller-chosen `filter_id`.
    pub fn insert(&mut self, filter_id: u32, predicate: &CompiledFilter) {
        let chosen = self.most_selective_term(predicate);
        let Some((at, term)) = chosen.filter(|(_, term)| term.is_equality() || self.ranges.insert(filter_id, term))
        else {
            return insert_sorted(&mut self.unconditional, filter_id);
        };
        self.indexed_terms.insert(filter_id, at);
        if !term.is_equality() {
            return;
        }
        let position = *self.column_positions.entry(term.path.name().into()).or_insert_with(|| {
            let column = FilterIdsByColumnValue { path: term.path.clone(), by_text: HashMap::new(), null: Vec::new() };
            self.columns.push(column);
            self.columns.len() - 1
        });
        let column = &mut self.columns[position];
        for text in &term.texts {
            insert_sorted(column.by_text.entry(text.clone()).or_default(), filter_id);
        }
        if term.matches_null {
            insert_sorted(&mut column.null, filter_id);
        }
    }

    /// Chooses the column condition under which the filter `predicate` is indexed: the one whose values are shared with
    /// the fewest other filters on average. Ties go to the condition with fewer values.
    fn most_selective_term<'p>(&self, predicate: &'p CompiledFilter) -> Option<(usize, &'p FilterTerm)> {
        let mut terms = predicate.terms().iter().enumerate();
        if terms.len() == 1 {
            return terms.next();
        }
        let selectivity = |term: &FilterTerm| {
            if !term.is_equality() {
                // A range may match far more rows than a value, so it counts as more widely shared than it is.
                let sharing = self.ranges.sharing(term);
                return (if sharing < 16 { 16 + sharing } else { usize::MAX }, usize::MAX);
            }
            let values = term.texts.len() + usize::from(term.matches_null);
            let indexed = self.column_positions.get(term.path.name()).map(|position| &self.columns[*position]).map_or(
                0,
                |column| {
                    let by_text = term.texts.iter().filter_map(|text| column.by_text.get(text)).map(Vec::len);
                    by_text.sum::<usize>() + if term.matches_null { column.null.len() } else { 0 }
                },
            );
            (indexed / values.max(1), values)
        };
        terms.min_by_key(|(_, term)| selectivity(term))
    }

    /// Removes a filter. `filter_id` and `predicate` must be those passed to [`FilterIndex::insert`].
    pub fn remove(&mut self, filter_id: u32, predicate: &CompiledFilter) {
        let Some(at) = self.indexed_terms.remove(&filter_id) else {
            return remove_sorted(&mut self.unconditional, filter_id);
        };
        let Some(term) = predicate.terms().get(at) else { return };
        if !term.is_equality() {
            return self.ranges.remove(filter_id, term);
        }
        let Some(&position) = self.column_positions.get(term.path.name()) else { return };
        let column = &mut self.columns[position];
        remove_sorted(&mut column.null, filter_id);
        for text in &term.texts {
            let Some(filter_ids) = column.by_text.get_mut(text) else { continue };
            remove_sorted(filter_ids, filter_id);
            if filter_ids.is_empty() {
                column.by_text.remove(text);
            }
        }
        // Shrink the hash map when it is mostly empty, so that the memory of removed filters is released.
        if column.by_text.capacity() > 8 * column.by_text.len() + 64 {
            column.by_text.shrink_to(2 * column.by_text.len());
        }
        if column.by_text.is_empty() && column.null.is_empty() {
            self.column_positions.remove(self.columns.swap_remove(position).path.name());
            if let Some(moved) =
                self.columns.get(position).and_then(|column| self.column_positions.get_mut(column.path.name()))
            {
                *moved = position;
            }
        }
    }

    /// Returns the number of lookups that [`FilterIndex::candidates`] makes for a row.
    #[must_use]
    pub fn column_count(&self) -> usize {
        self.columns.len() + self.ranges.column_count()
    }

    /// Calls `candidate` once with the id of each filter that may match `row`. Every matching filter is included;
    /// confirm a candidate with [`CompiledFilter::matches_indexed`].
    #[inline]
    pub fn candidates(&self, row: &[u8], index: &RowFieldIndex, mut candidate: impl FnMut(u32)) {
        self.unconditional.iter().copied().for_each(&mut candidate);
        self.ranges.candidates(row, index, &mut candidate);
        for column in &self.columns {
            let indexed = match column.path.find_indexed(row, index) {
                None | Some(b"null") => Some(&column.null),
                Some(value) => column.by_text.get(value),
            };
            indexed.into_iter().flatten().copied().for_each(&mut candidate);
        }
    }
}

fn insert_sorted(filter_ids: &mut Vec<u32>, filter_id: u32) {
    filter_ids.insert(filter_ids.partition_point(|other| *other < filter_id), filter_id);
}

fn remove_sorted(filter_ids: &mut Vec<u32>, filter_id: u32) {
    if let Ok(at) = filter_ids.binary_search(&filter_id) {
        filter_ids.remove(at);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::filter::parse::ParsedRowFilter;
    use crate::schema::Schema;

    fn schema() -> Schema {
        let document = json!({"type": "object", "properties": {
            "a": {"type": ["integer", "null"]}, "b": {"type": "string"}, "c": {"type": "boolean"},
        }, "required": ["b", "c"]});
        Schema::compile(&document, true).expect("a schema")
    }

    #[test]
    fn shared_term_does_not_make_every_filter_a_candidate() {
        let schema = schema();
        for form in [
            r#"{"a":N,"b":"eu"}"#,
            r#"{"b":"eu","a":[N,-N]}"#,
            r#"{"a":null,"c":true,"b":"N"}"#,
            r#"{"b":{"prefix":"e"},"a":N}"#,
        ] {
            let (mut filter_index, mut index) = (FilterIndex::new(), RowFieldIndex::new());
            for filter_id in 2..1_000 {
                let filter = ParsedRowFilter::parse(&form.replace('N', &filter_id.to_string())).expect("a filter");
                filter_index.insert(filter_id, &CompiledFilter::compile(&filter, Some(&schema)).expect("it compiles"));
            }
            for row in [&br#"{"a":7,"b":"eu","c":true}"#[..], br#"{"a":null,"b":"7","c":true}"#] {
                index.scan(Some(&schema), row);
                let mut candidates = 0;
                filter_index.candidates(row, &index, |_| candidates += 1);
                assert!(candidates <= 3, "{candidates} of {form}");
            }
        }
    }

    #[test]
    fn removing_a_large_filter_releases_capacity() {
        let compile = |text: String| {
            CompiledFilter::compile(&ParsedRowFilter::parse(&text).expect("a filter"), None).expect("it compiles")
        };
        let (short, long) =
            (compile(json!({"a": -1}).to_string()), compile(json!({"a": Vec::from_iter(0..10_000)}).to_string()));
        let mut filter_index = FilterIndex::new();
        filter_index.insert(0, &short);
        filter_index.insert(1, &long);
        filter_index.remove(1, &long);
        assert!(filter_index.columns[0].by_text.capacity() < 100);
    }

    proptest! {
        #[test]
        fn candidates_include_every_match_once(
            filters in prop::collection::vec(
                prop_oneof![
                    Just("{}".to_owned()),
                    (0..4).prop_map(|a| format!(r#"{{"a":{{"gt":{a}}}}}"#)),
                    (0..4, 0..3).prop_map(|(a, b)| format!(r#"{{"a":{{"lte":{a}}},"b":"{b}"}}"#)),
                    (-2..4, -2..4).prop_map(|(low, high)| format!(r#"{{"a":{{"gte":{low},"lt":{high}}}}}"#)),
                    "[0-3]{0,2}".prop_map(|b| format!(r#"{{"b":{{"prefix":"{b}"}}}}"#)),
                    (0..4).prop_map(|a| format!(r#"{{"a":{a}}}"#)),
                    (0..4, 0..3).prop_map(|(a, b)| format!(r#"{{"a":[{a},null],"b":"{b}"}}"#)),
                    (0..3, any::<bool>()).prop_map(|(b, c)| format!(r#"{{"b":["{b}","9"],"c":{c}}}"#)),
                    any::<bool>().prop_map(|c| format!(r#"{{"c":{c}}}"#)),
                ],
                0..12,
            ),
            removed in prop::collection::vec(0_u32..12, 0..4),
            rows in prop::collection::vec((0_u8..5, 0_u8..4, any::<bool>()), 1..8),
            declared in any::<bool>(),
        ) {
            let schema = schema();
            let schema = declared.then_some(&schema);
            let mut filter_index = FilterIndex::new();
            let mut predicates = Vec::new();
            for (filter_id, text) in filters.iter().enumerate() {
                let predicate = CompiledFilter::compile(&ParsedRowFilter::parse(text).expect("a filter"), schema).expect("it compiles");
                filter_index.insert(filter_id as u32, &predicate);
                predicates.push((filter_id as u32, predicate));
            }
            for (filter_id, predicate) in predicates.extract_if(.., |(filter_id, _)| removed.contains(filter_id)) {
                filter_index.remove(filter_id, &predicate);
            }
            let mut index = RowFieldIndex::new();
            for (a, b, c) in rows {
                let a = if a == 4 { "null".to_owned() } else { a.to_string() };
                let row = format!(r#"{{"a":{a},"b":"{b}","c":{c}}}"#);
                index.scan(schema, row.as_bytes());
                let mut found = Vec::new();
                filter_index.candidates(row.as_bytes(), &index, |filter_id| found.push(filter_id));
                let candidates = found.len();
                found.sort_unstable();
                found.dedup();
                prop_assert_eq!(found.len(), candidates, "duplicate candidate");
                let matching: Vec<u32> = predicates
                    .iter()
                    .filter(|(_, predicate)| predicate.matches_indexed(row.as_bytes(), &index))
                    .map(|(filter_id, _)| *filter_id)
                    .collect();
                prop_assert!(matching.iter().all(|filter_id| found.contains(filter_id)));
                prop_assert!(!removed.iter().any(|filter_id| found.contains(filter_id)));
            }
            for (filter_id, predicate) in &predicates {
                filter_index.remove(*filter_id, predicate);
            }
            prop_assert!(filter_index.columns.is_empty() && filter_index.column_positions.is_empty());
            prop_assert!(filter_index.unconditional.is_empty() && filter_index.indexed_terms.is_empty());
        }
    }
}
