//! Finding the rows that a filter matches among many, for many filters: the reverse of a [`Dispatch`](super::Dispatch).
//!
//! All terms of a filter have to hold, so one of them is enough to rule a row out. The rows are listed by the hashes of their values,
//! for a column when a filter first needs that. What came of a filter is kept for the next who has it, while there is room.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::index::{self, RowIndex};
use super::key_columns::KeyColumns;
use super::predicate::{Predicate, Term};

/// Columns by which rows are listed, at most. Filters that ask only about others are asked about every row.
const MAX_COLUMNS: usize = 4;

/// The longest name of such a column, in bytes: it is kept with the list.
const MAX_NAME_BYTES: usize = 128;

/// The hash of a value, and the number of the row that has it; ascending.
type Listed = Vec<(u32, u32)>;

/// Room for answers that are kept for others with the same filter, in bytes for each row.
const ANSWER_BYTES: usize = 8;

/// About what an answer takes besides its numbers and its key, in bytes.
const ENTRY_BYTES: usize = 96;

/// Some canonical rows by their values.
#[derive(Debug, Default)]
pub struct Sieve {
    /// The names are canonical JSON.
    columns: Vec<(Box<[u8]>, Listed)>,
    /// The rows that filters match, by the columns that they conflate by and [`Predicate::key`].
    answers: HashMap<Vec<u8>, Arc<[u32]>>,
    answer_bytes: usize,
}

/// The numbers of some rows, ascending. Every row that is wanted is among them.
#[derive(Debug, PartialEq, Eq)]
pub struct Sifted {
    /// The numbers, from 0.
    pub numbers: Arc<[u32]>,
    /// Whether the filter matches all of them; if not, that is for it to say.
    pub is_exact: bool,
}

impl Sieve {
    /// The most memory that it takes for a row, in bytes.
    pub const ROW_BYTES: usize = MAX_COLUMNS * size_of::<(u32, u32)>() + ANSWER_BYTES;

    /// The rows for `predicate`. With `latest_by`, those may be left out that another one with the same values in these columns follows.
    /// `count` and what `row` gives for a number are the same at every call.
    pub fn sift<'r>(
        &mut self,
        predicate: &Predicate,
        latest_by: Option<&KeyColumns>,
        count: u32,
        row: impl Fn(u32) -> &'r [u8],
    ) -> Sifted {
        let names = latest_by.into_iter().flat_map(KeyColumns::names);
        // No canonical text has a line break.
        let question = names.chain([predicate.key().as_bytes()]).collect::<Vec<_>>().join(&b'\n');
        if let Some(numbers) = self.answers.get(&question) {
            return Sifted { numbers: Arc::clone(numbers), is_exact: true };
        }
        let mut numbers = self.candidates(predicate, count, &row).unwrap_or_else(|| (0..count).collect());
        let bytes = |numbers: &[u32]| size_of_val(numbers) + question.len() + ENTRY_BYTES;
        if self.answer_bytes + bytes(&numbers) > count as usize * ANSWER_BYTES {
            return Sifted { numbers: numbers.into(), is_exact: false };
        }
        let (mut seen, mut index) = (HashSet::new(), RowIndex::new());
        let mut is_latest = |row| {
            latest_by.is_none_or(|columns| {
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
        self.answer_bytes += bytes(&numbers);
        let numbers = self.answers.entry(question).or_insert(numbers.into());
        Sifted { numbers: Arc::clone(numbers), is_exact: true }
    }

    /// Those that one of its terms leaves. Where that is many, the rows are listed by one more of its columns.
    fn candidates<'r>(&mut self, predicate: &Predicate, count: u32, row: impl Fn(u32) -> &'r [u8]) -> Option<Vec<u32>> {
        // Otherwise asking about every row is less work.
        let terms = || {
            predicate
                .terms()
                .iter()
                .filter(|term| term.texts.len() <= count as usize && term.name.len() <= MAX_NAME_BYTES)
        };
        let found = self.fewest(terms());
        let is_enough =
            self.columns.len() == MAX_COLUMNS || found.as_ref().is_some_and(|found| found.len() <= count as usize / 8);
        let Some(Term { name, .. }) = terms().find(|term| !is_enough && self.listed(&term.name).is_none()) else {
            return found;
        };
        let mut listed: Listed = (0..count).map(|number| (crc32fast::hash(value(row(number), name)), number)).collect();
        listed.sort_unstable();
        self.columns.push((name.clone(), listed));
        self.fewest(terms())
    }

    /// The rows under the values of the term that has the fewest, if they are listed by the column of any.
    fn fewest<'t>(&self, terms: impl Iterator<Item = &'t Term>) -> Option<Vec<u32>> {
        let found = terms.filter_map(|term| Some(runs(self.listed(&term.name)?, term)));
        let fewest = found.min_by_key(|runs| runs.iter().map(|run| run.len()).sum::<usize>())?;
        let mut numbers: Vec<u32> = fewest.into_iter().flatten().map(|(_, number)| *number).collect();
        numbers.sort();
        // Two texts may have one hash.
        numbers.dedup();
        Some(numbers)
    }

    fn listed(&self, name: &[u8]) -> Option<&Listed> {
        self.columns.iter().find(|(known, _)| **known == *name).map(|(_, listed)| listed)
    }
}

/// What a row without a column is listed under.
const NULL: &[u8] = b"null";

fn value<'r>(row: &'r [u8], name: &[u8]) -> &'r [u8] {
    index::members(row).find(|(key, _)| *key == name).map_or(NULL, |(_, value)| value)
}

/// What is listed under each value of `term`.
fn runs<'l>(listed: &'l Listed, term: &Term) -> Vec<&'l [(u32, u32)]> {
    let texts = term.texts.iter().map(|text| &**text).chain(term.null.then_some(NULL));
    let run = |hash| &listed[listed.partition_point(|it| it.0 < hash)..listed.partition_point(|it| it.0 <= hash)];
    texts.map(crc32fast::hash).map(run).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::schema::Filter;

    /// Objects of some of six columns with these values.
    fn objects(values: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::btree_map(0..6, select(values), 0..6).prop_map(|members| {
            let members: Vec<_> = members.iter().map(|(column, value)| format!("\"c{column}\":{value}")).collect();
            format!("{{{}}}", members.join(","))
        })
    }

    fn compile(filter: &str) -> Predicate {
        Predicate::compile(&Filter::parse(filter).expect("a filter"), None).expect("compiled")
    }

    proptest! {
        #[test]
        fn no_row_that_matches_is_ruled_out(
            rows in prop::collection::vec(objects(&["null", "1", "1.0", "true", "\"1\"", "\"null\"", "{\"c0\":1}"]), 0..80),
            filters in prop::collection::vec(objects(&["null", "1", "\"1\"", "\"null\"", "[null,1]", "[2,\"1\"]"]), 1..8),
        ) {
            let mut sieve = Sieve::default();
            for predicate in filters.iter().chain(&filters).map(|filter| compile(filter)) {
                let (count, row) = (rows.len() as u32, |number: u32| rows[number as usize].as_bytes());
                let Sifted { numbers, is_exact } = sieve.sift(&predicate, None, count, row);
                let matches = |number: &u32| predicate.matches(row(*number));
                let found: Vec<u32> = numbers.iter().copied().filter(|number| is_exact || matches(number)).collect();
                prop_assert_eq!(found, (0..count).filter(matches).collect::<Vec<_>>());
                prop_assert!(sieve.answer_bytes <= rows.len() * ANSWER_BYTES);
                prop_assert!(sieve.columns.len() <= MAX_COLUMNS);
            }
        }
    }

    #[test]
    fn a_filter_is_asked_about_few_rows_and_only_once() {
        let rows: Vec<_> = (0..100).map(|number| format!("{{\"side\":{},\"id\":{number}}}", number % 2)).collect();
        let (mut sieve, looks) = (Sieve::default(), std::cell::Cell::new(0));
        let row = |number: u32| {
            looks.set(looks.get() + 1);
            rows[number as usize].as_bytes()
        };
        for (filter, number, most_looks) in [
            // Listed by the side, which leaves half of them.
            (r#"{"side":1,"id":[5,2]}"#, 5, 150),
            (r#"{"side":1,"id":[7,2]}"#, 7, 102),
            (r#"{"id":[2,7],"side":1}"#, 7, 0),
            (r#"{"other":null,"id":9}"#, 9, 1),
        ] {
            assert_eq!(
                sieve.sift(&compile(filter), None, 100, row),
                Sifted { numbers: [number].into(), is_exact: true }
            );
            assert_eq!(looks.take(), most_looks, "{filter}");
        }
    }

    #[test]
    fn of_the_rows_that_match_the_last_of_each_key_is_left() {
        let rows: Vec<_> =
            (0..200).map(|id| format!("{{\"a\":{},\"b\":{},\"is\":{}}}", id % 2, id % 3, id < 100)).collect();
        let mut sieve = Sieve::default();
        let mut sift = |filter: &str, names: &[&str]| {
            let by =
                KeyColumns::new(&names.iter().map(ToString::to_string).collect::<Vec<_>>(), None).expect("columns");
            sieve.sift(&compile(filter), Some(&by), 200, |number| rows[number as usize].as_bytes()).numbers.to_vec()
        };
        assert_eq!(sift("{}", &["a"]), [198, 199]);
        assert_eq!(sift("{}", &["b"]), [197, 198, 199]);
        assert_eq!(sift(r#"{"is":true}"#, &["a", "b"]), [94, 95, 96, 97, 98, 99]);
        assert_eq!(sift("{}", &["absent"]), [199]);
    }
}
