//! Where the top-level values of a canonical row are, found once and used by every predicate.

use std::cell::{Cell, OnceCell};

use super::columns::Schema;

/// In a row with more keys than this, so many searches go through all of them; sorting them pays for the next.
const FEW: usize = 32;

/// A span of bytes in a row.
type Span = (u32, u32);

/// The canonical texts of a key, with its quotes, and of its value.
pub(super) type Member<'r> = (&'r [u8], &'r [u8]);

/// The spans of the top-level values of one canonical row.
///
/// With declared columns every value is found by its column's place; otherwise by its key's canonical text.
#[derive(Debug, Default)]
pub struct RowIndex {
    values: Vec<Span>,
    /// The keys' spans with their quotes; empty if the row has exactly the declared columns.
    keys: Vec<Span>,
    searches: Cell<usize>,
    /// Their places, in the order of their texts.
    sorted: OnceCell<Vec<u32>>,
}

impl RowIndex {
    /// An empty index; reuse it for many rows.
    #[must_use]
    pub fn new() -> Self {
        RowIndex::default()
    }

    /// Finds the values of `row`, which this server's encoder wrote.
    ///
    /// A row that has other columns than `schema`, such as one stored before a migration, is found by its keys.
    pub fn scan(&mut self, schema: Option<&Schema>, row: &[u8]) {
        if !schema.is_some_and(|schema| self.scan_declared(schema, row)) {
            self.scan_keys(row);
        }
    }

    /// Whether the row consisted of exactly the declared columns.
    fn scan_declared(&mut self, schema: &Schema, row: &[u8]) -> bool {
        self.keys.clear();
        self.values.clear();
        let mut at = 0;
        for column in schema.columns() {
            match row.get(at..).and_then(|rest| rest.strip_prefix(&*column.lead)) {
                Some(_) => at += column.lead.len(),
                None => return false,
            }
            let end = value_end(row, at);
            self.values.push((at as u32, end as u32));
            at = end;
        }
        row.get(at..) == Some(b"}")
    }

    fn scan_keys(&mut self, row: &[u8]) {
        self.keys.clear();
        self.values.clear();
        (self.searches, self.sorted) = Default::default();
        for (key, value) in spans(row) {
            self.keys.push(key);
            self.values.push(value);
        }
    }

    /// The keys of the row with their values, unless it has exactly the declared columns.
    #[inline]
    pub(super) fn members<'r>(&self, row: &'r [u8]) -> Option<impl Iterator<Item = Member<'r>>> {
        let spans = self.keys.iter().zip(&self.values);
        (self.keys.len() == self.values.len()).then(|| spans.map(|(key, value)| (slice(row, *key), slice(row, *value))))
    }

    /// The text of the value of a column: `place` is its place in the schema the row was scanned with, `key` its
    /// name as canonical JSON. `None` if the row does not have it.
    #[inline]
    #[must_use]
    pub(super) fn value<'r>(&self, row: &'r [u8], place: Option<usize>, key: &[u8]) -> Option<&'r [u8]> {
        let place = match place {
            Some(place) if self.keys.is_empty() => place,
            _ => self.find(row, key)?,
        };
        self.values.get(place).map(|&span| slice(row, span))
    }

    fn find(&self, row: &[u8], key: &[u8]) -> Option<usize> {
        if self.keys.len() <= FEW || self.searches.replace(self.searches.get() + 1) < FEW {
            return self.keys.iter().position(|&span| slice(row, span) == key);
        }
        let text = |place: &u32| slice(row, self.keys[*place as usize]);
        let sorted = self.sorted.get_or_init(|| {
            let mut places: Vec<u32> = (0..self.keys.len() as u32).collect();
            places.sort_unstable_by_key(text);
            places
        });
        sorted.binary_search_by_key(&key, text).ok().map(|at| sorted[at] as usize)
    }
}

/// The top-level keys of a canonical row with their values, each found when it is asked for.
#[inline]
pub(super) fn members(row: &[u8]) -> impl Iterator<Item = Member<'_>> {
    spans(row).map(|(key, value)| (slice(row, key), slice(row, value)))
}

#[inline]
fn spans(row: &[u8]) -> impl Iterator<Item = (Span, Span)> {
    let mut at = 1;
    std::iter::from_fn(move || {
        if row.get(at) != Some(&b'"') {
            return None;
        }
        let (key_start, key_end) = (at, string_end(row, at));
        let value_start = (key_end + 1).min(row.len());
        let end = value_end(row, value_start);
        at = end + 1;
        Some(((key_start as u32, key_end as u32), (value_start as u32, end as u32)))
    })
}

#[inline]
fn slice(row: &[u8], (start, end): Span) -> &[u8] {
    row.get(start as usize..end as usize).unwrap_or_default()
}

/// The index behind the string that starts at `at`.
#[inline]
pub(super) fn string_end(row: &[u8], at: usize) -> usize {
    let mut at = at + 1;
    while let Some(found) = row.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        at += found;
        if row[at] == b'"' {
            return at + 1;
        }
        at += 2;
    }
    row.len()
}

/// The index behind the canonical value that starts at `at`.
#[inline]
pub(super) fn value_end(row: &[u8], at: usize) -> usize {
    match row.get(at) {
        Some(b'"') => string_end(row, at),
        Some(b'[' | b'{') => nested_end(row, at),
        _ => {
            let rest = row.get(at..).unwrap_or_default();
            at + rest.iter().position(|byte| matches!(byte, b',' | b'}' | b']')).unwrap_or(rest.len())
        }
    }
}

fn nested_end(row: &[u8], at: usize) -> usize {
    let mut depth = 0usize;
    let mut at = at;
    while let Some(byte) = row.get(at) {
        match byte {
            b'"' => {
                at = string_end(row, at);
                continue;
            }
            b'[' | b'{' => depth += 1,
            b']' | b'}' => {
                depth -= 1;
                if depth == 0 {
                    return at + 1;
                }
            }
            _ => {}
        }
        at += 1;
    }
    row.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Filter, Predicate};

    #[test]
    fn a_row_is_not_searched_for_each_of_many_columns_that_it_lacks() {
        let object = |name: &str, count: usize, value: &str| {
            let members: Vec<String> = (0..count).map(|at| format!(r#""{name}{at}":{value}"#)).collect();
            format!("{{{}}}", members.join(","))
        };
        let filter = Filter::parse(&object("absent", 256, "null")).expect("a filter");
        let (row, mut index) = (object("key", FEW + 1, "1"), RowIndex::new());
        index.scan(None, row.as_bytes());
        assert!(Predicate::compile(&filter, None).expect("it compiles").matches_indexed(row.as_bytes(), &index));
        assert_eq!(index.searches.get(), 0);
    }
}
