//! Hash index over a fixed set of rows, so that many filters can select from the rows without scanning them all.
//!
//! A filter is a conjunction of terms, so one failing term rules a row out. A column is indexed by value hash when an
//! equality term first needs it. Results are cached for identical filters, within a memory budget.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::compile::CompiledFilter;
use super::conflation_key::ConflationKey;
use super::term::FilterTerm;
use crate::row::index::RowFieldIndex;

/// Maximum number of indexed columns. Filters that use only other columns are evaluated on every row.
const MAX_COLUMNS: usize = 4;

/// Maximum name length of an indexed column, in bytes. The index stores a copy of the name.
const MAX_NAME_BYTES: usize = 128;

/// Hash index of one column: `(hash of the column's value, row number)` pairs, sorted for binary search.
type ValueHashPostingList = Vec<(u32, u32)>;

/// Memory budget of the result cache, in bytes per indexed row.
const CACHE_BYTES_PER_ROW: usize = 8;

/// Estimated fixed overhead of one cached filter result in bytes, excluding its key and row numbers.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 96;

/// Lazily built hash index over the column values of a fixed set of canonical JSON rows.
#[derive(Debug, Default)]
pub struct RowsByColumnValueIndex {
    /// The columns indexed so far, as pairs of the column name or path and its hash index.
    columns: Vec<(Box<str>, ValueHashPostingList)>,
    /// Cache of filter results (matching row numbers), keyed by the subscriber's conflation columns and normalized
    /// filter ([`CompiledFilter::key`]).
    cached_results: HashMap<Vec<u8>, Arc<[u32]>>,
    cached_bytes: usize,
}

/// Result of an index lookup: a superset of the rows that a filter selects.
#[derive(Debug, PartialEq, Eq)]
pub struct FilterCandidateRows {
    /// Zero-based positions of the rows that may match the filter, ascending.
    pub row_numbers: Arc<[u32]>,
    /// Whether all rows in `row_numbers` are known to match the filter. If false, the caller must evaluate the filter
    /// on each row.
    pub is_exact: bool,
}

impl RowsByColumnValueIndex {
    /// Upper bound on the index's memory use, in bytes per row.
    pub const MAX_BYTES_PER_ROW: usize = MAX_COLUMNS * size_of::<(u32, u32)>() + CACHE_BYTES_PER_ROW;

    /// Returns the candidate rows for `predicate`. With a `conflation_key`, rows superseded by a later matching row
    /// with the same key may be omitted.
    ///
    /// `row` maps a row number below `count` to the row's JSON. Both must describe the same rows on every call.
    pub fn select<'r>(
        &mut self,
        predicate: &CompiledFilter,
        conflation_key: Option<&ConflationKey>,
        count: u32,
        row: impl Fn(u32) -> &'r [u8],
    ) -> FilterCandidateRows {
        let names = conflation_key.into_iter().flat_map(ConflationKey::names);
        // Join the parts of the cache key with newlines. Canonical JSON never contains one, so distinct keys cannot
        // collide.
        let cache_key = names.chain([predicate.key().as_bytes().into()]).collect::<Vec<_>>().join(&b'\n');
        if let Some(numbers) = self.cached_results.get(&cache_key) {
            return FilterCandidateRows { row_numbers: Arc::clone(numbers), is_exact: true };
        }
        let mut numbers = self.candidates(predicate, count, &row).unwrap_or_else(|| (0..count).collect());
        let bytes = |numbers: &[u32]| size_of_val(numbers) + cache_key.len() + CACHE_ENTRY_OVERHEAD_BYTES;
        if self.cached_bytes + bytes(&numbers) > count as usize * CACHE_BYTES_PER_ROW {
            return FilterCandidateRows { row_numbers: numbers.into(), is_exact: false };
        }
        let (mut seen, mut index) = (HashSet::new(), RowFieldIndex::new());
        let mut is_latest = |row| {
            conflation_key.is_none_or(|columns| {
                let mut key = Vec::new();
                index.scan(None, row);
                columns.push(row, &index, &mut key);
                seen.insert(key)
            })
        };
        numbers.reverse();
        numbers.retain(|number| {
            let row = row(*number);
            predicate.matches(row) && is_latest(row)
        });
        numbers.reverse();
        self.cached_bytes += bytes(&numbers);
        let numbers = self.cached_results.entry(cache_key).or_insert(numbers.into());
        FilterCandidateRows { row_numbers: Arc::clone(numbers), is_exact: true }
    }

    /// Returns the numbers of the rows that may match `predicate`, using its most selective condition on an indexed
    /// column. If over an eighth of the rows remain, tries to index one more of the filter's columns.
    fn candidates<'r>(
        &mut self,
        predicate: &CompiledFilter,
        count: u32,
        row: impl Fn(u32) -> &'r [u8],
    ) -> Option<Vec<u32>> {
        // Do not use the index for a filter condition that lists more values than there are rows, because scanning the
        // rows is cheaper.
        let terms = || {
            predicate
                .equality_terms()
                .filter(|term| term.texts.len() <= count as usize && term.path.name().len() <= MAX_NAME_BYTES)
        };
        let found = self.smallest_candidate_set(terms());
        let is_enough =
            self.columns.len() == MAX_COLUMNS || found.as_ref().is_some_and(|found| found.len() <= count as usize / 8);
        let Some(term) = terms().find(|term| !is_enough && self.postings(term).is_none()) else {
            return found;
        };
        let hash = |row| crc32fast::hash(&term.canonical(term.path.find(row).unwrap_or(NULL_TEXT)));
        let mut postings: ValueHashPostingList = (0..count).map(|number| (hash(row(number)), number)).collect();
        postings.sort_unstable();
        self.columns.push((term.path.name().into(), postings));
        self.smallest_candidate_set(terms())
    }

    /// Looks up each filter term in its column's hash index and returns the shortest list of row numbers found. Returns
    /// `None` if no term's column is indexed.
    fn smallest_candidate_set<'t>(&self, terms: impl Iterator<Item = &'t FilterTerm>) -> Option<Vec<u32>> {
        let found = terms.filter_map(|term| Some(posting_ranges(self.postings(term)?, term)));
        let smallest = found.min_by_key(|ranges| ranges.iter().map(|run| run.len()).sum::<usize>())?;
        let mut numbers: Vec<u32> = smallest.into_iter().flatten().map(|(_, number)| *number).collect();
        numbers.sort();
        // Remove duplicate row numbers, which occur when two of the filter's values have the same hash.
        numbers.dedup();
        Some(numbers)
    }

    fn postings(&self, term: &FilterTerm) -> Option<&ValueHashPostingList> {
        self.columns.iter().find(|(known, _)| **known == *term.path.name()).map(|(_, postings)| postings)
    }
}

/// A row that lacks a column is indexed as if that column held JSON `null`.
const NULL_TEXT: &[u8] = b"null";

/// Looks up each value that a filter condition accepts in a column's hash index, and returns one slice of `(hash, row
/// number)` entries per value.
fn posting_ranges<'l>(postings: &'l ValueHashPostingList, term: &FilterTerm) -> Vec<&'l [(u32, u32)]> {
    let texts = term.texts.iter().map(|text| &**text).chain(term.matches_null.then_some(NULL_TEXT));
    let run = |hash| &postings[postings.partition_point(|it| it.0 < hash)..postings.partition_point(|it| it.0 <= hash)];
    texts.map(crc32fast::hash).map(run).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::filter::parse::ParsedRowFilter;

    /// Generates JSON objects with a subset of six columns, holding the given values.
    fn objects(values: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::btree_map(0..6, select(values), 0..6).prop_map(|members| {
            let members: Vec<_> = members.iter().map(|(column, value)| format!("\"c{column}\":{value}")).collect();
            format!("{{{}}}", members.join(","))
        })
    }

    fn compile(filter: &str) -> CompiledFilter {
        CompiledFilter::compile(&ParsedRowFilter::parse(filter).expect("a filter"), None).expect("compiled")
    }

    proptest! {
        #[test]
        fn candidates_include_every_matching_row(
            rows in prop::collection::vec(objects(&["null", "1", "1.0", "true", "\"1\"", "\"null\"", "{\"c0\":1}"]), 0..80),
            filters in prop::collection::vec(objects(&["null", "1", "\"1\"", "\"null\"", "[null,1]", "[2,\"1\"]", "{\"gte\":1}"]), 1..8),
        ) {
            let mut index = RowsByColumnValueIndex::default();
            for predicate in filters.iter().chain(&filters).map(|filter| compile(filter)) {
                let (count, row) = (rows.len() as u32, |number: u32| rows[number as usize].as_bytes());
                let FilterCandidateRows { row_numbers: numbers, is_exact } = index.select(&predicate, None, count, row);
                let matches = |number: &u32| predicate.matches(row(*number));
                let found: Vec<u32> = numbers.iter().copied().filter(|number| is_exact || matches(number)).collect();
                prop_assert_eq!(found, (0..count).filter(matches).collect::<Vec<_>>());
                prop_assert!(index.cached_bytes <= rows.len() * CACHE_BYTES_PER_ROW);
                prop_assert!(index.columns.len() <= MAX_COLUMNS);
            }
        }
    }

    #[test]
    fn index_and_cache_limit_row_reads() {
        let rows: Vec<_> = (0..100).map(|number| format!("{{\"side\":{},\"id\":{number}}}", number % 2)).collect();
        let (mut index, reads) = (RowsByColumnValueIndex::default(), std::cell::Cell::new(0));
        let row = |number: u32| {
            reads.set(reads.get() + 1);
            rows[number as usize].as_bytes()
        };
        for (filter, number, expected_reads) in [
            // The first lookup indexes only `side`, which leaves half of the rows as candidates.
            (r#"{"side":1,"id":[5,2]}"#, 5, 150),
            (r#"{"side":1,"id":[7,2]}"#, 7, 102),
            (r#"{"id":[2,7],"side":1}"#, 7, 0),
            (r#"{"other":null,"id":9}"#, 9, 1),
        ] {
            assert_eq!(
                index.select(&compile(filter), None, 100, row),
                FilterCandidateRows { row_numbers: [number].into(), is_exact: true }
            );
            assert_eq!(reads.take(), expected_reads, "{filter}");
        }
    }

    #[test]
    fn conflation_keeps_last_matching_row_per_key() {
        let rows: Vec<_> =
            (0..200).map(|id| format!("{{\"a\":{},\"b\":{},\"is\":{}}}", id % 2, id % 3, id < 100)).collect();
        let mut index = RowsByColumnValueIndex::default();
        let mut select = |filter: &str, names: &[&str]| {
            let by =
                ConflationKey::new(&names.iter().map(ToString::to_string).collect::<Vec<_>>(), None).expect("columns");
            index
                .select(&compile(filter), Some(&by), 200, |number| rows[number as usize].as_bytes())
                .row_numbers
                .to_vec()
        };
        assert_eq!(select("{}", &["a"]), [198, 199]);
        assert_eq!(select("{}", &["b"]), [197, 198, 199]);
        assert_eq!(select(r#"{"is":true}"#, &["a", "b"]), [94, 95, 96, 97, 98, 99]);
        assert_eq!(select("{}", &["absent"]), [199]);
    }
}
