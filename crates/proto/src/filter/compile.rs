//! Evaluates `where=` filters directly on canonical row JSON (docs/reference/protocol.md#filters).

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};

use super::column_history::ColumnHistory;
use super::field_path::quoted;
use super::operand::is_huge;
use super::parse::{FilterError, ParsedRowFilter};
use super::term::FilterTerm;
use crate::json::JsonValue;
use crate::row::index;
use crate::row::index::{RawJsonKeyValue, RowFieldIndex};
use crate::schema::{ColumnDataType, Schema};
use crate::stream::event_time::EventTimeWindow;

/// Maximum number of column conditions (terms) in one `where=` filter. It exceeds what fits in the Python server's 8
/// KiB URL limit.
const MAX_TERMS: usize = 2_048;

/// Maximum number of terms on nested fields. Each of them scans a part of the row.
const MAX_PATH_TERMS: usize = 256;

/// A filter with at most this many column conditions is evaluated by looking up each condition's column in the row. A
/// larger filter iterates over the row's keys instead, so that the cost is bounded by the row's size.
const LINEAR_SEARCH_MAX_TERMS: usize = 8;

/// Maximum number of values in a filter that are [slow to format](is_huge).
const MAX_HUGE_NUMBERS: usize = 64;

/// Estimated fixed memory overhead per value or bound in a subscriber's filter, in bytes. The value's text is counted
/// separately, because the broker holds five copies of it.
const VALUE_OVERHEAD_BYTES: usize = 160;

/// A `where=` filter compiled against a stream's schema, ready to match canonical JSON rows.
///
/// ```
/// use streamcast_proto::{CompiledFilter, ParsedRowFilter};
///
/// let filter = ParsedRowFilter::parse(r#"{"price":{"gte":10,"lt":20},"data.symbol":{"prefix":"BTC"}}"#)?;
/// let filter = CompiledFilter::compile(&filter, None)?;
/// assert!(filter.matches(br#"{"price":10.0,"data":{"symbol":"BTC-USD"}}"#));
/// assert!(!filter.matches(br#"{"price":20,"data":{"symbol":"BTC-USD"}}"#));
/// # Ok::<(), streamcast_proto::FilterError>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompiledFilter {
    /// The terms on top-level columns, followed by those on nested fields.
    terms: Vec<FilterTerm>,
    /// Number of terms on top-level columns.
    column_terms: usize,
    /// Maps a column name to the position of the filter's condition on that column. Built only for filters with more
    /// than [`LINEAR_SEARCH_MAX_TERMS`] conditions on top-level columns.
    by_name: HashMap<Box<[u8]>, usize>,
    /// Number of the terms on top-level columns that do not accept null, and so require their column to be present.
    required_terms: usize,
    /// The event times that a row must have in addition.
    window: Option<EventTimeWindow>,
    key: String,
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
        Self::compile_with_history(filter, schema, &ColumnHistory::default())
    }

    /// Like [`CompiledFilter::compile`], and also accepts the columns of the stream's earlier logs.
    ///
    /// # Errors
    /// As [`CompiledFilter::compile`], or if the filter names a column by both its former and its current name.
    pub fn compile_with_history(
        filter: &ParsedRowFilter,
        schema: Option<&Schema>,
        history: &ColumnHistory,
    ) -> Result<CompiledFilter, FilterError> {
        if filter.terms.iter().map(|(_, value)| count_huge_numbers(value)).sum::<usize>() > MAX_HUGE_NUMBERS {
            return Err(FilterError::TooMany(MAX_HUGE_NUMBERS, "numbers with more than 38 digits"));
        }
        if filter.terms.len() > MAX_TERMS {
            return Err(FilterError::TooMany(MAX_TERMS, "columns"));
        }
        let is_path = |name: &str| name.contains('.') && schema.is_none_or(|schema| schema.find(name).is_none());
        if filter.terms.iter().filter(|(name, _)| is_path(name)).count() > MAX_PATH_TERMS {
            return Err(FilterError::TooMany(MAX_PATH_TERMS, "paths"));
        }
        let invalid = |column: &str, reason| FilterError::Column { column: column.to_owned(), reason };
        let mut fields = Vec::with_capacity(filter.terms.len());
        let mut resolved_names = HashSet::new();
        for (name, value) in &filter.terms {
            let (path, field) = history.resolve(name, schema).ok_or_else(|| invalid(name, "no such column"))?;
            if !resolved_names.insert(path.name().to_owned()) {
                return Err(invalid(name, "the filter also names it in another case"));
            }
            fields.push((path, field));
            if !(filter.allows_empty_lists && *value == JsonValue::Array(Vec::new())) {
                FilterTerm::check_shape(value).map_err(|reason| invalid(name, reason))?;
            }
        }
        let mut terms = Vec::with_capacity(filter.terms.len());
        let literals = LazyCell::new(|| filter.terms_with_float_literals());
        for (at, (path, field)) in fields.into_iter().enumerate() {
            let kind = field.map(|field| field.kind);
            let is_decimal = matches!(kind, Some(ColumnDataType::Decimal { .. }));
            let (name, value) = if is_decimal { &literals[at] } else { &filter.terms[at] };
            terms.push(FilterTerm::compile(path, kind, value).map_err(|reason| invalid(name, reason))?);
        }
        Ok(CompiledFilter::from_terms(terms))
    }

    fn from_terms(mut terms: Vec<FilterTerm>) -> CompiledFilter {
        terms.sort_by_key(|term| (term.path.top_level_key().is_none(), !term.is_equality()));
        let column_terms = terms.partition_point(|term| term.path.top_level_key().is_some());
        let named = if column_terms > LINEAR_SEARCH_MAX_TERMS { terms.as_slice() } else { &[] };
        let names = named.iter().map_while(|term| term.path.top_level_key());
        CompiledFilter {
            by_name: names.enumerate().map(|(at, name)| (name.into(), at)).collect(),
            required_terms: terms[..column_terms].iter().filter(|term| !term.matches_null).count(),
            column_terms,
            window: None,
            key: key(&terms),
            terms,
        }
    }

    /// Returns a filter that matches every row.
    #[must_use]
    pub fn match_all() -> CompiledFilter {
        CompiledFilter::from_terms(Vec::new())
    }

    /// Returns the filter that also requires a row's event time to be in `window`.
    #[must_use]
    pub fn within(self, window: EventTimeWindow) -> CompiledFilter {
        let key = format!("{}{:?}{:?}..{:?}", key(&self.terms), window.column.name(), window.since_ns, window.until_ns);
        CompiledFilter { window: Some(window), key, ..self }
    }

    /// Returns the window that was added by [`CompiledFilter::within`].
    #[must_use]
    pub fn time_window(&self) -> Option<&EventTimeWindow> {
        self.window.as_ref()
    }

    /// Adapts the filter to the rows of a pre-migration log with `old_schema`.
    ///
    /// A migration preserves a column's type, but may change its binary encoding and the case of its name.
    #[must_use]
    pub fn for_earlier_log(&self, old_schema: &Schema) -> CompiledFilter {
        let mut terms = self.terms.clone();
        for term in &mut terms {
            term.adapt_to_earlier_log(old_schema);
        }
        self.window.iter().cloned().fold(CompiledFilter::from_terms(terms), CompiledFilter::within)
    }

    /// Returns a normalized key for deduplicating the filters of one stream. The order of terms, values and operators
    /// does not affect the key, nor does the spelling of numbers, decimals and timestamps.
    #[inline]
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Estimates the memory in bytes that one subscriber needs for this filter.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let names = self.by_name.keys().map(|name| name.len() + size_of::<(Box<[u8]>, usize)>());
        let terms = self.terms.iter().map(|term| {
            (term.texts.len() + term.comparisons.len() + 1) * VALUE_OVERHEAD_BYTES + term.path.nested_memory_bytes()
        });
        names.chain(terms).sum::<usize>() + 5 * self.key.len()
    }

    pub(super) fn terms(&self) -> &[FilterTerm] {
        &self.terms
    }

    /// Returns whether every row matches for which a [`FilterIndex`](crate::FilterIndex) yields this filter.
    #[must_use]
    pub fn is_decided_by_index(&self) -> bool {
        self.window.is_none() && self.terms.len() <= 1 && self.terms.iter().all(FilterTerm::is_equality)
    }

    /// Returns whether a term has an empty list of values, so that no row matches.
    #[must_use]
    pub fn matches_nothing(&self) -> bool {
        self.equality_terms().any(|term| term.texts.is_empty() && !term.matches_null)
    }

    /// Iterates over the terms that a hash index can look up.
    pub(super) fn equality_terms(&self) -> impl Iterator<Item = &FilterTerm> {
        self.terms.iter().filter(|term| term.is_equality())
    }

    /// Returns whether a canonical JSON row matches. Stops scanning the row as soon as the result is known.
    #[inline]
    #[must_use]
    pub fn matches(&self, row: &[u8]) -> bool {
        self.matches_members(index::members(row))
            && self.terms[self.column_terms..].iter().all(|term| term.matches(term.path.find(row)))
            && self.is_in_window(row)
    }

    /// Returns whether a canonical JSON row matches, using a prebuilt row index. `index` must have been scanned from
    /// `row` with the schema that the filter was compiled against.
    #[inline]
    #[must_use]
    pub fn matches_indexed(&self, row: &[u8], index: &RowFieldIndex) -> bool {
        let matches = |term: &FilterTerm| term.matches(term.path.find_indexed(row, index));
        if self.column_terms > LINEAR_SEARCH_MAX_TERMS
            && let Some(members) = index.members(row)
        {
            return self.matches_members(members)
                && self.terms[self.column_terms..].iter().all(matches)
                && self.is_in_window(row);
        }
        self.terms.iter().all(matches) && self.is_in_window(row)
    }

    /// Returns the position of a column of `schema`, and a test of its canonical JSON that every matching row passes.
    #[must_use]
    pub fn column_test(&self, schema: &Schema) -> Option<(usize, impl Fn(&[u8]) -> bool)> {
        let (term, columns) = (self.terms.first()?, schema.columns());
        let key = term.path.top_level_key().filter(|_| !schema.is_any_object())?;
        let position = columns.iter().position(|column| column.key_prefix()[1..].strip_suffix(b":") == Some(key))?;
        Some((position, move |value: &[u8]| term.matches(Some(value))))
    }

    #[inline]
    fn is_in_window(&self, row: &[u8]) -> bool {
        self.window.as_ref().is_none_or(|window| window.contains(row))
    }

    /// Returns whether a row matches the terms on top-level columns, given its key-value pairs. The keys must be
    /// unique.
    fn matches_members<'r>(&self, mut members: impl Iterator<Item = RawJsonKeyValue<'r>>) -> bool {
        let (mut remaining_terms, mut required) = (self.column_terms, self.required_terms);
        while remaining_terms > 0
            && let Some((name, value)) = members.next()
        {
            let Some(term) = self.column_term(name) else { continue };
            if !term.matches(Some(value)) {
                return false;
            }
            remaining_terms -= 1;
            required = required.saturating_sub(usize::from(!term.matches_null));
        }
        required == 0
    }

    #[inline]
    fn column_term(&self, name: &[u8]) -> Option<&FilterTerm> {
        if self.column_terms > LINEAR_SEARCH_MAX_TERMS {
            self.by_name.get(name).map(|at| &self.terms[*at])
        } else {
            self.terms[..self.column_terms].iter().find(|term| term.path.top_level_key() == Some(name))
        }
    }
}

fn count_huge_numbers(value: &JsonValue) -> usize {
    match value {
        JsonValue::Array(items) => items.iter().filter(|item| is_huge(item)).count(),
        JsonValue::Object(members) => members.iter().filter(|(_, bound)| is_huge(bound)).count(),
        value => usize::from(is_huge(value)),
    }
}

/// Builds the normalized key of a filter from its terms.
fn key(terms: &[FilterTerm]) -> String {
    let mut terms: Vec<&FilterTerm> = terms.iter().collect();
    terms.sort_by_key(|term| term.path.name());
    let mut key = String::from("{");
    for term in terms {
        key.push_str(&String::from_utf8_lossy(&quoted(term.path.name())));
        key.push('=');
        if term.matches_null {
            key.push_str("null,");
        }
        for text in &term.texts {
            key.push_str(&String::from_utf8_lossy(text));
            key.push(',');
        }
        for comparison in &term.comparisons {
            key.push_str(&comparison.to_string());
            key.push(',');
        }
        key.push(';');
    }
    key.push('}');
    key
}
