//! Finding the filters that a row matches among many, by looking its values up instead of asking every filter.
//!
//! All terms of a filter have to hold, so one of them is enough to rule it out: each filter is listed under the
//! texts of one term, and only those listed under the row's own value are asked for the rest. That is the term it has least in
//! common with others: of `{"account":7,"region":"eu"}` the account, once somebody else is listed under the region.

use std::collections::HashMap;

use super::index::RowIndex;
use super::predicate::{Predicate, Term};

/// Filters of one stream by what they compare with.
#[derive(Debug, Default)]
pub struct Dispatch {
    columns: Vec<Column>,
    /// Their places by their names. Where none are declared, every filter may bring another.
    places: HashMap<Box<[u8]>, usize>,
    /// Filters without a term: every row matches.
    always: Vec<u32>,
    /// The place among its terms of the one that a filter is listed under.
    terms: HashMap<u32, usize>,
}

/// The filters that are listed under a term about one column. All lists of numbers ascend.
#[derive(Debug)]
struct Column {
    name: Box<[u8]>,
    place: Option<usize>,
    by_text: HashMap<Box<[u8]>, Vec<u32>>,
    /// Filters that a null, or an absent column, matches.
    null: Vec<u32>,
}

impl Dispatch {
    /// No filter.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a filter under a number of the caller's.
    pub fn insert(&mut self, number: u32, predicate: &Predicate) {
        let Some(at) = self.rarest(predicate) else { return enlist(&mut self.always, number) };
        self.terms.insert(number, at);
        let term = &predicate.terms()[at];
        let place = *self.places.entry(term.name.clone()).or_insert_with(|| {
            let column =
                Column { name: term.name.clone(), place: term.place, by_text: HashMap::new(), null: Vec::new() };
            self.columns.push(column);
            self.columns.len() - 1
        });
        let column = &mut self.columns[place];
        for text in &term.texts {
            enlist(column.by_text.entry(text.clone()).or_default(), number);
        }
        if term.null {
            enlist(&mut column.null, number);
        }
    }

    /// The place of the term under whose values the fewest filters are listed on average, and of those the narrowest.
    fn rarest(&self, predicate: &Predicate) -> Option<usize> {
        let terms = predicate.terms();
        if terms.len() == 1 {
            return Some(0);
        }
        let company = |term: &Term| {
            let values = term.texts.len() + usize::from(term.null);
            let listed = self.places.get(&term.name).map(|place| &self.columns[*place]).map_or(0, |column| {
                let by_text = term.texts.iter().filter_map(|text| column.by_text.get(text)).map(Vec::len);
                by_text.sum::<usize>() + if term.null { column.null.len() } else { 0 }
            });
            (listed / values.max(1), values)
        };
        (0..terms.len()).min_by_key(|at| company(&terms[*at]))
    }

    /// Takes a filter out again, with the number it was added under.
    pub fn remove(&mut self, number: u32, predicate: &Predicate) {
        let Some(at) = self.terms.remove(&number) else { return delist(&mut self.always, number) };
        let term = &predicate.terms()[at];
        let Some(&place) = self.places.get(&term.name) else { return };
        let column = &mut self.columns[place];
        delist(&mut column.null, number);
        for text in &term.texts {
            let Some(numbers) = column.by_text.get_mut(text) else { continue };
            delist(numbers, number);
            if numbers.is_empty() {
                column.by_text.remove(text);
            }
        }
        // One that stays does not keep the room of thousands that have gone.
        if column.by_text.capacity() > 8 * column.by_text.len() + 64 {
            column.by_text.shrink_to(2 * column.by_text.len());
        }
        if column.by_text.is_empty() && column.null.is_empty() {
            self.places.remove(&self.columns.swap_remove(place).name);
            if let Some(moved) = self.columns.get(place).and_then(|column| self.places.get_mut(&column.name)) {
                *moved = place;
            }
        }
    }

    /// Calls `candidate` with the number of every filter that the row may match. All that it does match are among
    /// them, each once; whether a candidate matches is [`Predicate::matches_indexed`]'s to say.
    #[inline]
    pub fn candidates(&self, row: &[u8], index: &RowIndex, mut candidate: impl FnMut(u32)) {
        self.always.iter().copied().for_each(&mut candidate);
        for column in &self.columns {
            let listed = match index.value(row, column.place, &column.name) {
                None | Some(b"null") => Some(&column.null),
                Some(value) => column.by_text.get(value),
            };
            listed.into_iter().flatten().copied().for_each(&mut candidate);
        }
    }
}

fn enlist(numbers: &mut Vec<u32>, number: u32) {
    numbers.insert(numbers.partition_point(|other| *other < number), number);
}

fn delist(numbers: &mut Vec<u32>, number: u32) {
    if let Ok(at) = numbers.binary_search(&number) {
        numbers.remove(at);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::schema::{Filter, Schema};

    fn schema() -> Schema {
        let document = json!({"type": "object", "properties": {
            "a": {"type": ["integer", "null"]}, "b": {"type": "string"}, "c": {"type": "boolean"},
        }, "required": ["b", "c"]});
        Schema::compile(&document, true).expect("a schema")
    }

    #[test]
    fn a_term_that_all_filters_share_does_not_have_them_all_asked() {
        let schema = schema();
        for form in [r#"{"a":N,"b":"eu"}"#, r#"{"b":"eu","a":[N,-N]}"#, r#"{"a":null,"c":true,"b":"N"}"#] {
            let (mut dispatch, mut index) = (Dispatch::new(), RowIndex::new());
            for number in 2..1_000 {
                let filter = Filter::parse(&form.replace('N', &number.to_string())).expect("a filter");
                dispatch.insert(number, &Predicate::compile(&filter, Some(&schema)).expect("it compiles"));
            }
            for row in [&br#"{"a":7,"b":"eu","c":true}"#[..], br#"{"a":null,"b":"7","c":true}"#] {
                index.scan(Some(&schema), row);
                let mut asked = 0;
                dispatch.candidates(row, &index, |_| asked += 1);
                assert!(asked <= 3, "{asked} of {form}");
            }
        }
    }

    #[test]
    fn a_long_list_that_has_gone_leaves_no_room_behind() {
        let compile =
            |text: String| Predicate::compile(&Filter::parse(&text).expect("a filter"), None).expect("it compiles");
        let (short, long) =
            (compile(json!({"a": -1}).to_string()), compile(json!({"a": Vec::from_iter(0..10_000)}).to_string()));
        let mut dispatch = Dispatch::new();
        dispatch.insert(0, &short);
        dispatch.insert(1, &long);
        dispatch.remove(1, &long);
        assert!(dispatch.columns[0].by_text.capacity() < 100);
    }

    proptest! {
        #[test]
        fn the_candidates_hold_every_match_once(
            filters in prop::collection::vec(
                prop_oneof![
                    Just("{}".to_owned()),
                    (0..4).prop_map(|a| format!(r#"{{"a":{a}}}"#)),
                    (0..4, 0..3).prop_map(|(a, b)| format!(r#"{{"a":[{a},null],"b":"{b}"}}"#)),
                    (0..3, any::<bool>()).prop_map(|(b, c)| format!(r#"{{"b":["{b}","9"],"c":{c}}}"#)),
                    any::<bool>().prop_map(|c| format!(r#"{{"c":{c}}}"#)),
                ],
                0..12,
            ),
            gone in prop::collection::vec(0_u32..12, 0..4),
            rows in prop::collection::vec((0_u8..5, 0_u8..4, any::<bool>()), 1..8),
            declared in any::<bool>(),
        ) {
            let schema = schema();
            let schema = declared.then_some(&schema);
            let mut dispatch = Dispatch::new();
            let mut predicates = Vec::new();
            for (number, text) in filters.iter().enumerate() {
                let predicate = Predicate::compile(&Filter::parse(text).expect("a filter"), schema).expect("it compiles");
                dispatch.insert(number as u32, &predicate);
                predicates.push((number as u32, predicate));
            }
            for (number, predicate) in predicates.extract_if(.., |(number, _)| gone.contains(number)) {
                dispatch.remove(number, &predicate);
            }
            let mut index = RowIndex::new();
            for (a, b, c) in rows {
                let a = if a == 4 { "null".to_owned() } else { a.to_string() };
                let row = format!(r#"{{"a":{a},"b":"{b}","c":{c}}}"#);
                index.scan(schema, row.as_bytes());
                let mut found = Vec::new();
                dispatch.candidates(row.as_bytes(), &index, |number| found.push(number));
                let asked = found.len();
                found.sort_unstable();
                found.dedup();
                prop_assert_eq!(found.len(), asked, "a filter was named twice");
                let matching: Vec<u32> = predicates
                    .iter()
                    .filter(|(_, predicate)| predicate.matches_indexed(row.as_bytes(), &index))
                    .map(|(number, _)| *number)
                    .collect();
                prop_assert!(matching.iter().all(|number| found.contains(number)));
                prop_assert!(!gone.iter().any(|number| found.contains(number)));
            }
            for (number, predicate) in &predicates {
                dispatch.remove(*number, predicate);
            }
            prop_assert!(dispatch.columns.is_empty() && dispatch.places.is_empty());
            prop_assert!(dispatch.always.is_empty() && dispatch.terms.is_empty());
        }
    }
}
