//! Parsing of a subscriber's `where=` filter (docs/reference/protocol.md#filters).

use crate::json::{JsonError, JsonValue, parse, parse_floats_as_text};

/// Error returned when a `where=` filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum FilterError {
    /// Error: the `where=` filter is not valid JSON.
    #[error("where: {0}")]
    #[diagnostic(code(filter_not_json))]
    NotJson(#[from] JsonError),
    /// Error: the `where=` filter is valid JSON but not an object.
    #[error("where must be a JSON object, found {0}")]
    #[diagnostic(
        code(filter_not_object),
        help("Write the filter as an object that maps column names to a value, an array of values or a range.")
    )]
    NotAnObject(&'static str),
    /// The filter exceeds a limit. Holds the limit and a description of the counted items.
    #[error("where exceeds the limit of {0} {1}")]
    #[diagnostic(code(filter_too_large), help("Split the filter among several subscriptions."))]
    TooMany(usize, &'static str),
    /// Error: the `where=` filter has an invalid condition on one column.
    #[error("where column {column}: {reason}")]
    #[diagnostic(
        code(invalid_filter_term),
        help(
            "A term on a scalar column or field is a value, an array of values, or an object such as {{\"gte\":10}}."
        )
    )]
    Column {
        /// Name of the column in the invalid term.
        column: String,
        /// Explanation of why the filter's condition on the column is invalid.
        reason: &'static str,
    },
}

/// A parsed `where=` filter, not yet checked against a schema. Terms are in request order; for a duplicate column the
/// last value wins.
#[derive(Debug, Clone, PartialEq)]
pub struct ParsedRowFilter {
    pub(crate) terms: Vec<(String, JsonValue)>,
    text: String,
    /// The filter as the client wrote it.
    source: Box<str>,
    pub(super) allows_empty_lists: bool,
}

impl ParsedRowFilter {
    /// Parses the value of the `where=` query parameter.
    ///
    /// # Errors
    /// [`FilterError::NotJson`] or [`FilterError::NotAnObject`]. The terms are validated later, by
    /// [`CompiledFilter::compile`](crate::CompiledFilter::compile).
    pub fn parse(text: &str) -> Result<ParsedRowFilter, FilterError> {
        let value = parse(text.as_bytes())?;
        let (source, text) = (text.into(), value.to_text());
        match value {
            JsonValue::Object(terms) => Ok(ParsedRowFilter { terms, text, source, allows_empty_lists: false }),
            other => Err(FilterError::NotAnObject(other.kind())),
        }
    }

    /// Accepts an empty array of values, which matches no row. A watch list can be empty.
    #[must_use]
    pub fn with_empty_lists(self) -> Self {
        Self { allows_empty_lists: true, ..self }
    }

    /// Iterates over the terms that list only strings, as pairs of the column's name and those strings.
    pub fn string_lists(&self) -> impl Iterator<Item = (&str, Vec<&str>)> {
        self.terms.iter().filter_map(|(name, value)| {
            let values = if let JsonValue::Array(items) = value { items } else { std::slice::from_ref(value) };
            let strings = values.iter().map(|it| if let JsonValue::String(text) = it { Some(&**text) } else { None });
            Some((name.as_str(), strings.collect::<Option<_>>()?))
        })
    }

    /// Returns the terms with each float replaced by its source text, as a string. A decimal column needs all digits.
    pub(super) fn terms_with_float_literals(&self) -> Vec<(String, JsonValue)> {
        match parse_floats_as_text(self.source.as_bytes()) {
            Ok(JsonValue::Object(terms)) => terms,
            _ => self.terms.clone(),
        }
    }

    /// Returns the filter as compact JSON, as echoed in the greeting. Key order and number types are preserved.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}
