//! The filter of a live view, in the forms that the broker, the row reader and SQL need.

use serde_json::Value;
use streamcast_proto::{ColumnDataType, CompiledFilter, ParsedRowFilter, Schema};

use super::error::HistoryError;

/// A `where=` filter that selects the same rows in SQL as on the broker.
pub(super) struct ViewFilter {
    pub(super) predicate: CompiledFilter,
    /// The equivalent SQL condition.
    pub(super) condition: String,
}

impl ViewFilter {
    pub(super) fn new(filter: &Value, schema: Option<&Schema>) -> Result<Self, HistoryError> {
        let parsed = ParsedRowFilter::parse(&filter.to_string()).map_err(HistoryError::invalid)?;
        let predicate = CompiledFilter::compile(&parsed, schema).map_err(HistoryError::invalid)?;
        let mut condition = "true".to_owned();
        for (name, term) in filter.as_object().into_iter().flatten() {
            let kind = schema.and_then(|schema| Some(&schema.columns()[schema.find(name)?].kind));
            let values = term.as_array().map_or(std::slice::from_ref(term), Vec::as_slice);
            let literals: Option<Vec<String>> = values.iter().map(|value| literal(kind?, value)).collect();
            let literals = literals.ok_or_else(|| {
                HistoryError::invalid(format!("a live view cannot filter column {name:?} by {term}; filter it in SQL"))
            })?;
            condition += &format!(" AND {} IN ({})", quote_identifier(name), literals.join(", "));
        }
        Ok(Self { predicate, condition })
    }
}

pub(super) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns `value` as an SQL literal, if SQL and the broker agree on which values of the column equal it.
fn literal(kind: &ColumnDataType, value: &Value) -> Option<String> {
    match kind {
        ColumnDataType::Bool => value.as_bool().map(|value| value.to_string()),
        ColumnDataType::Int32 | ColumnDataType::Int64 => value.as_i64().map(|value| value.to_string()),
        ColumnDataType::Float64 => value.as_f64().map(|value| format!("CAST('{value:e}' AS DOUBLE)")),
        ColumnDataType::String => value.as_str().map(|value| format!("'{}'", value.replace('\'', "''"))),
        _ => None,
    }
}
