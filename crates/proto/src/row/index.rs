//! Index of the top-level values in a canonical JSON row, built once and shared by all filters.

use std::cell::{Cell, OnceCell};

use crate::schema::Schema;

/// A row's keys are sorted for binary search once both the number of keys and the number of lookups exceed this limit.
const LINEAR_SEARCH_LIMIT: usize = 32;

/// Bytes of a string that are searched for its end one by one.
const SHORT_STRING_BYTES: usize = 12;

/// Half-open byte range within a row.
type ByteSpan = (u32, u32);

/// An object member as canonical JSON text: the quoted key and the value.
pub(crate) type RawJsonKeyValue<'r> = (&'r [u8], &'r [u8]);

/// Byte ranges of the top-level values in one canonical JSON row.
///
/// Values are looked up by column position if the row has exactly the declared columns, and by key otherwise.
#[derive(Debug, Default)]
pub struct RowFieldIndex {
    values: Vec<ByteSpan>,
    /// Byte ranges of the quoted keys; empty if the row has exactly the declared columns.
    keys: Vec<ByteSpan>,
    searches: Cell<usize>,
    /// Positions of the row's keys, sorted by key text. Built lazily, to allow binary search in rows with many keys.
    sorted: OnceCell<Vec<u32>>,
}

impl RowFieldIndex {
    /// Creates an empty row index. Reuse it across rows to avoid allocations.
    #[must_use]
    pub fn new() -> Self {
        RowFieldIndex::default()
    }

    /// Indexes the values of `row`, which must be canonical JSON.
    ///
    /// A row whose columns differ from `schema`, such as one stored before a migration, is indexed by key.
    #[inline]
    pub fn scan(&mut self, schema: Option<&Schema>, row: &[u8]) {
        if !schema.is_some_and(|schema| self.scan_declared(schema, row)) {
            self.scan_keys(row);
        }
    }

    /// Appends `row` to `out` with exactly the columns of `schema`, in its order. A column that the row lacks is null.
    pub fn project(&mut self, schema: &Schema, row: &[u8], out: &mut Vec<u8>) {
        self.scan(Some(schema), row);
        for (position, column) in schema.columns().iter().enumerate() {
            let prefix = column.key_prefix();
            out.extend_from_slice(prefix);
            out.extend_from_slice(self.value(row, Some(position), &prefix[1..prefix.len() - 1]).unwrap_or(b"null"));
        }
        out.push(b'}');
    }

    /// Records the byte range of each value in `row`, in the schema's column order. Returns false unless the row has
    /// exactly the schema's columns.
    fn scan_declared(&mut self, schema: &Schema, row: &[u8]) -> bool {
        self.keys.clear();
        self.values.clear();
        let mut at = 0;
        for column in schema.columns() {
            match row.get(at..).and_then(|rest| rest.strip_prefix(&*column.key_prefix)) {
                Some(_) => at += column.key_prefix.len(),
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

    /// Iterates over the JSON keys and values of `row`. Returns `None` if this index recorded no keys, because the row
    /// has exactly the schema's columns.
    #[inline]
    pub(crate) fn members<'r>(&self, row: &'r [u8]) -> Option<impl Iterator<Item = RawJsonKeyValue<'r>>> {
        let spans = self.keys.iter().zip(&self.values);
        (self.keys.len() == self.values.len()).then(|| spans.map(|(key, value)| (slice(row, *key), slice(row, *value))))
    }

    /// Returns the JSON text of a column's value, or `None` if absent. `position` is the column's position in the
    /// schema passed to `scan`, and `key` is its name as canonical JSON.
    #[inline]
    #[must_use]
    pub(crate) fn value<'r>(&self, row: &'r [u8], position: Option<usize>, key: &[u8]) -> Option<&'r [u8]> {
        let position = match position {
            Some(position) if self.keys.is_empty() => position,
            _ => self.find(row, key)?,
        };
        self.values.get(position).map(|&span| slice(row, span))
    }

    fn find(&self, row: &[u8], key: &[u8]) -> Option<usize> {
        if self.keys.len() <= LINEAR_SEARCH_LIMIT
            || self.searches.replace(self.searches.get() + 1) < LINEAR_SEARCH_LIMIT
        {
            return self.keys.iter().position(|&span| slice(row, span) == key);
        }
        let text = |position: &u32| slice(row, self.keys[*position as usize]);
        let sorted = self.sorted.get_or_init(|| {
            let mut positions: Vec<u32> = (0..self.keys.len() as u32).collect();
            positions.sort_unstable_by_key(text);
            positions
        });
        sorted.binary_search_by_key(&key, text).ok().map(|at| sorted[at] as usize)
    }
}

/// Returns the JSON text of a top-level value of a canonical row. `key` is its name as canonical JSON.
#[inline]
#[must_use]
pub fn find_member<'r>(row: &'r [u8], key: &[u8]) -> Option<&'r [u8]> {
    members(row).find(|(name, _)| *name == key).map(|(_, value)| value)
}

/// Lazily iterates over the top-level keys and values of a canonical row.
#[inline]
pub(crate) fn members(row: &[u8]) -> impl Iterator<Item = RawJsonKeyValue<'_>> {
    spans(row).map(|(key, value)| (slice(row, key), slice(row, value)))
}

#[inline]
fn spans(row: &[u8]) -> impl Iterator<Item = (ByteSpan, ByteSpan)> {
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
fn slice(row: &[u8], (start, end): ByteSpan) -> &[u8] {
    row.get(start as usize..end as usize).unwrap_or_default()
}

/// Returns the position just past the JSON string that starts at `at`.
#[inline]
pub(crate) fn string_end(row: &[u8], at: usize) -> usize {
    let mut at = at + 1;
    // Most keys and values are too short for a vectorized search to pay.
    let is_special = |byte: &u8| matches!(byte, b'"' | b'\\');
    if let Some(found) = row.get(at..).and_then(|rest| rest.iter().take(SHORT_STRING_BYTES).position(is_special))
        && row[at + found] == b'"'
    {
        return at + found + 1;
    }
    while let Some(found) = row.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        at += found;
        if row[at] == b'"' {
            return at + 1;
        }
        at += 2;
    }
    row.len()
}

/// Returns the position just past the canonical JSON value that starts at `at`.
#[inline]
pub(crate) fn value_end(row: &[u8], at: usize) -> usize {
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
    use crate::filter::compile::CompiledFilter;
    use crate::filter::parse::ParsedRowFilter;

    #[test]
    fn wide_filter_does_not_search_the_row_per_column() {
        let object = |name: &str, count: usize, value: &str| {
            let members: Vec<String> = (0..count).map(|at| format!(r#""{name}{at}":{value}"#)).collect();
            format!("{{{}}}", members.join(","))
        };
        let filter = ParsedRowFilter::parse(&object("absent", 256, "null")).expect("a filter");
        let (row, mut index) = (object("key", LINEAR_SEARCH_LIMIT + 1, "1"), RowFieldIndex::new());
        index.scan(None, row.as_bytes());
        assert!(CompiledFilter::compile(&filter, None).expect("it compiles").matches_indexed(row.as_bytes(), &index));
        assert_eq!(index.searches.get(), 0);
    }
}
