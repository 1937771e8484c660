//! Evaluates `where=` filters directly on canonical row JSON (docs/reference/protocol.md#filters).
//!
//! Each value has one canonical text, except numbers: 1 equals `1`, `1.0` and `true`. A filter value is compiled to the
//! set of texts equal to it, so matching is a byte comparison. Numeric equality is exact: a float text is included only
//! if it equals the filter's number without rounding.

use std::collections::{BTreeSet, HashMap};

use super::parse::{FilterError, ParsedRowFilter};
use crate::json::{JsonValue, push_f64, push_string};
use crate::row::index;
use crate::row::index::{RawJsonKeyValue, RowFieldIndex};
use crate::schema::{BinaryTextEncoding, Column, ColumnDataType, Schema};

/// Maximum number of column conditions (terms) in one `where=` filter. It exceeds what fits in the Python server's 8
/// KiB URL limit.
const MAX_TERMS: usize = 2_048;

/// A filter with at most this many column conditions is evaluated by looking up each condition's column in the row. A
/// larger filter iterates over the row's keys instead, so that the cost is bounded by the row's size.
const LINEAR_SEARCH_MAX_TERMS: usize = 8;

/// Numbers in a filter that have at least this magnitude may overflow an `i128` and take up to 45 µs each to format, so
/// a filter may contain only a limited number of them.
const HUGE_NUMBER_THRESHOLD: f64 = 1e38;
const MAX_HUGE_NUMBERS: usize = 64;

/// Estimated fixed memory overhead per value listed in a subscriber's filter, in bytes. The value's text is counted
/// separately, because the broker holds five copies of it.
const VALUE_OVERHEAD_BYTES: usize = 160;

/// A `where=` filter compiled against a stream's schema, ready to match canonical JSON rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompiledFilter {
    terms: Vec<FilterTerm>,
    /// Maps a column name to the position of the filter's condition on that column. Built only for filters with more
    /// than [`LINEAR_SEARCH_MAX_TERMS`] conditions.
    by_name: HashMap<Box<[u8]>, usize>,
    /// Number of the filter's column conditions that do not accept null, and so require their column to be present.
    required_terms: usize,
    key: String,
}

/// A filter's condition on one column: the value must be in a given set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FilterTerm {
    /// Column name as a canonical JSON string, with quotes.
    pub(crate) name: Box<[u8]>,
    /// Position of the filtered column in the stream's schema; `None` if the stream has no schema.
    pub(crate) position: Option<usize>,
    /// Canonical JSON texts of the accepted values, sorted.
    pub(crate) texts: Vec<Box<[u8]>>,
    /// Whether this filter condition accepts a row in which the column is null or absent.
    pub(crate) matches_null: bool,
}

impl FilterTerm {
    /// If this filter condition is on a binary column of `old_schema`, rewrites its values to the canonical encoding
    /// (such as lower-case hex), so that they compare equal to the stored rows.
    fn canonicalize_binary_values(&mut self, old_schema: &Schema) {
        let is_same_column = |column: &&Column| quoted(&column.name) == self.name;
        if let Some(&Column { kind: ColumnDataType::Binary { encoding, .. }, .. }) =
            old_schema.columns().iter().find(is_same_column)
        {
            self.texts = self.texts.iter().filter_map(|text| transcode(text, encoding, encoding)).collect();
            self.texts.sort_unstable();
        }
    }
}

/// Encodes `text` as a canonical JSON string.
fn quoted(text: &str) -> Box<[u8]> {
    let mut quoted = Vec::new();
    push_string(&mut quoted, text);
    quoted.into()
}

impl CompiledFilter {
    /// A filter that needs at most this much [memory](Self::memory_bytes) is never rejected for lack of memory; it is
    /// comparable to a connection's other overhead.
    pub const ALWAYS_ADMITTED_BYTES: usize = 48 << 10;

    /// Compiles a filter against a stream's schema; `None` for a stream without a schema.
    ///
    /// # Errors
    /// [`FilterError::TooMany`] if a limit is exceeded, otherwise [`FilterError::Column`] for the first invalid term
    /// (docs/reference/protocol.md#filters).
    pub fn compile(filter: &ParsedRowFilter, schema: Option<&Schema>) -> Result<CompiledFilter, FilterError> {
        let values = filter.terms.iter().flat_map(|(_, value)| members(value));
        if values.filter(|value| is_huge(value)).count() > MAX_HUGE_NUMBERS {
            return Err(FilterError::TooMany(MAX_HUGE_NUMBERS, "numbers with more than 38 digits"));
        }
        if filter.terms.len() > MAX_TERMS {
            return Err(FilterError::TooMany(MAX_TERMS, "columns"));
        }
        for (column, value) in &filter.terms {
            check_shape(value, schema.is_none_or(|schema| schema.find(column).is_some()))
                .map_err(|reason| FilterError::Column { column: column.clone(), reason })?;
        }
        let mut terms = Vec::with_capacity(filter.terms.len());
        for (column, value) in &filter.terms {
            let position = schema.and_then(|schema| schema.find(column));
            let kind = schema.zip(position).map(|(schema, position)| &schema.columns()[position].kind);
            let term = FilterTerm::compile(column, position, kind, value)
                .map_err(|reason| FilterError::Column { column: column.clone(), reason })?;
            terms.push(term);
        }
        Ok(CompiledFilter::from_terms(terms))
    }

    fn from_terms(terms: Vec<FilterTerm>) -> CompiledFilter {
        let named = if terms.len() > LINEAR_SEARCH_MAX_TERMS { terms.as_slice() } else { &[] };
        CompiledFilter {
            by_name: named.iter().enumerate().map(|(at, term)| (term.name.clone(), at)).collect(),
            required_terms: terms.iter().filter(|term| !term.matches_null).count(),
            key: key(&terms),
            terms,
        }
    }

    /// Returns a filter that matches every row.
    #[must_use]
    pub fn match_all() -> CompiledFilter {
        CompiledFilter::from_terms(Vec::new())
    }

    /// Adapts a filter compiled with `current_schema` to the rows of a pre-migration log with `old_schema`.
    ///
    /// A migration preserves a column's type, but may change its binary encoding and the case of its name.
    #[must_use]
    pub fn for_earlier_log(&self, current_schema: &Schema, old_schema: &Schema) -> CompiledFilter {
        let mut terms = self.terms.clone();
        for term in &mut terms {
            let Some(column) = term.position.map(|position| &current_schema.columns()[position]) else {
                term.canonicalize_binary_values(old_schema);
                continue;
            };
            let is_same_column = |old: &Column| old.name.eq_ignore_ascii_case(&column.name);
            term.position =
                old_schema.columns().iter().position(is_same_column).filter(|_| !old_schema.is_any_object());
            if let Some(position) = term.position {
                term.name = quoted(&old_schema.columns()[position].name);
            }
            let ColumnDataType::Binary { encoding, .. } = column.kind else { continue };
            match term.position.map(|position| &old_schema.columns()[position].kind) {
                Some(ColumnDataType::Binary { encoding: old, .. }) => {
                    term.texts = term.texts.iter().filter_map(|text| transcode(text, encoding, *old)).collect();
                }
                // Rows written before the schema migration had no declared type for this binary column, so their hex
                // strings were not normalized. Make the filter match upper-case hex too.
                None if encoding == BinaryTextEncoding::Base16 => {
                    let uppercase = term.texts.iter().filter(|text| text.starts_with(b"\""));
                    let uppercase: Vec<Box<[u8]>> = uppercase.map(|text| text.to_ascii_uppercase().into()).collect();
                    term.texts.extend(uppercase);
                }
                _ => {}
            }
            term.texts.sort_unstable();
        }
        CompiledFilter::from_terms(terms)
    }

    /// Returns a normalized key for deduplicating the filters of one stream. Term order, value order and number
    /// spelling do not affect the key.
    #[inline]
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Estimates the memory in bytes that one subscriber needs for this filter.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let names = self.by_name.keys().map(|name| name.len() + size_of::<(Box<[u8]>, usize)>());
        let texts = self.terms.iter().map(|term| (term.texts.len() + 1) * VALUE_OVERHEAD_BYTES);
        names.chain(texts).sum::<usize>() + 5 * self.key.len()
    }

    pub(crate) fn terms(&self) -> &[FilterTerm] {
        &self.terms
    }

    /// Returns whether a canonical JSON row matches. Stops scanning the row as soon as the result is known.
    #[inline]
    #[must_use]
    pub fn matches(&self, row: &[u8]) -> bool {
        self.matches_members(index::members(row))
    }

    /// Returns whether a canonical JSON row matches, using a prebuilt row index. `index` must have been scanned from
    /// `row` with the schema that the filter was compiled against.
    #[inline]
    #[must_use]
    pub fn matches_indexed(&self, row: &[u8], index: &RowFieldIndex) -> bool {
        if self.terms.len() > LINEAR_SEARCH_MAX_TERMS
            && let Some(members) = index.members(row)
        {
            return self.matches_members(members);
        }
        self.terms.iter().all(|term| term.matches(index.value(row, term.position, &term.name)))
    }

    /// Returns whether a row matches the filter, given the row's key-value pairs. The keys must be unique.
    fn matches_members<'r>(&self, mut members: impl Iterator<Item = RawJsonKeyValue<'r>>) -> bool {
        let (mut remaining_terms, mut required) = (self.terms.len(), self.required_terms);
        while remaining_terms > 0
            && let Some((name, value)) = members.next()
        {
            let Some(term) = self.term(name) else { continue };
            if !term.matches(Some(value)) {
                return false;
            }
            remaining_terms -= 1;
            required = required.saturating_sub(usize::from(!term.matches_null));
        }
        required == 0
    }

    #[inline]
    fn term(&self, name: &[u8]) -> Option<&FilterTerm> {
        if self.terms.len() > LINEAR_SEARCH_MAX_TERMS {
            self.by_name.get(name).map(|at| &self.terms[*at])
        } else {
            self.terms.iter().find(|term| *term.name == *name)
        }
    }
}

/// Encodes `bytes` as a canonical JSON string.
fn quoted_bytes(bytes: &[u8], encoding: BinaryTextEncoding) -> Box<[u8]> {
    let mut quoted = vec![b'"'];
    encoding.encode(bytes, &mut quoted);
    quoted.push(b'"');
    quoted.into()
}

/// Converts a quoted binary value from one text encoding to another. Returns `None` if `text` does not decode.
fn transcode(text: &[u8], from: BinaryTextEncoding, to: BinaryTextEncoding) -> Option<Box<[u8]>> {
    let mut bytes = Vec::new();
    from.decode(str::from_utf8(text.strip_prefix(b"\"")?.strip_suffix(b"\"")?).ok()?, &mut bytes)?;
    Some(quoted_bytes(&bytes, to))
}

/// Returns the values that a filter accepts for one column: the items of an array, or else the single value.
fn members(value: &JsonValue) -> &[JsonValue] {
    if let JsonValue::Array(items) = value { items } else { std::slice::from_ref(value) }
}

fn is_huge(value: &JsonValue) -> bool {
    match value {
        JsonValue::Float(value) => value.abs() >= HUGE_NUMBER_THRESHOLD,
        JsonValue::BigInt(digits) => digits.parse::<i128>().is_err(),
        _ => false,
    }
}

fn check_shape(value: &JsonValue, declared: bool) -> Result<(), &'static str> {
    if !declared {
        return Err("no such column");
    }
    match value {
        JsonValue::Object(_) => Err("expected a scalar or an array of scalars"),
        JsonValue::Array(items) if items.is_empty() => Err("the array of values is empty"),
        JsonValue::Array(items)
            if items.iter().any(|item| matches!(item, JsonValue::Array(_) | JsonValue::Object(_))) =>
        {
            Err("the array must contain only scalars")
        }
        _ => Ok(()),
    }
}

impl FilterTerm {
    fn compile(
        column: &str,
        position: Option<usize>,
        kind: Option<&ColumnDataType>,
        value: &JsonValue,
    ) -> Result<FilterTerm, &'static str> {
        if kind.is_some_and(ColumnDataType::is_nested) {
            return Err("structs, lists and maps cannot be compared");
        }
        let mut texts = BTreeSet::new();
        let mut matches_null = false;
        for value in members(value) {
            match (kind, value) {
                (_, JsonValue::Null) => matches_null = true,
                (Some(ColumnDataType::Binary { encoding, .. }), JsonValue::String(text)) => {
                    let mut bytes = Vec::new();
                    encoding.decode(text, &mut bytes).ok_or("invalid encoding for a binary column")?;
                    texts.insert(quoted_bytes(&bytes, *encoding));
                }
                (_, JsonValue::String(text)) => {
                    texts.insert(quoted(text));
                }
                (_, value) => texts.extend(number_texts(value)),
            }
        }
        Ok(FilterTerm { name: quoted(column), position, texts: texts.into_iter().collect(), matches_null })
    }

    #[inline]
    fn matches(&self, value: Option<&[u8]>) -> bool {
        match value {
            None | Some(b"null") => self.matches_null,
            Some(value) if self.texts.len() <= 8 => self.texts.iter().any(|text| **text == *value),
            Some(value) => self.texts.binary_search_by(|text| (**text).cmp(value)).is_ok(),
        }
    }
}

/// Returns all canonical JSON texts that are numerically equal to a number or boolean; empty for other types.
fn number_texts(value: &JsonValue) -> Vec<Box<[u8]>> {
    let (integer, double) = match value {
        JsonValue::Bool(value) => (Some(i64::from(*value).to_string()), Some(f64::from(*value))),
        JsonValue::Int(value) => (Some(value.to_string()), exact_double(&value.to_string())),
        JsonValue::BigInt(digits) => (Some(digits.clone()), exact_double(digits)),
        JsonValue::Float(value) if value.fract() == 0.0 => (Some(integer_digits(*value)), Some(*value)),
        JsonValue::Float(value) => (None, Some(*value)),
        _ => return Vec::new(),
    };
    let mut texts = Vec::new();
    match integer.as_deref() {
        Some("0" | "-0") => {
            return ["0", "0.0", "-0.0", "false"].map(|text| text.as_bytes().into()).to_vec();
        }
        Some("1") => texts.push("true".as_bytes().into()),
        _ => {}
    }
    texts.extend(integer.map(|digits| digits.into_bytes().into_boxed_slice()));
    if let Some(double) = double {
        let mut text = Vec::new();
        push_f64(&mut text, double);
        texts.push(text.into());
    }
    texts
}

/// Prints an integral float as an exact decimal integer.
fn integer_digits(double: f64) -> String {
    if double.abs() < HUGE_NUMBER_THRESHOLD { (double as i128).to_string() } else { format!("{double:.0}") }
}

/// Converts a decimal integer to a float, if the float represents it exactly.
fn exact_double(digits: &str) -> Option<f64> {
    let double = digits.parse::<f64>().ok().filter(|double| double.is_finite())?;
    if integer_digits(double) == digits { Some(double) } else { None }
}

/// Builds the normalized key of a filter from its terms.
#[inline]
fn key(terms: &[FilterTerm]) -> String {
    let mut terms: Vec<&FilterTerm> = terms.iter().collect();
    terms.sort_by(|one, other| one.name.cmp(&other.name));
    let mut key = String::from("{");
    for term in terms {
        key.push_str(&String::from_utf8_lossy(&term.name));
        key.push('=');
        if term.matches_null {
            key.push_str("null,");
        }
        for text in &term.texts {
            key.push_str(&String::from_utf8_lossy(text));
            key.push(',');
        }
        key.push(';');
    }
    key.push('}');
    key
}
