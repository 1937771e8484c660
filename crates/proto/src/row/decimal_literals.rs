//! Recovers the source text of JSON numbers in decimal columns, which the parsers convert to doubles.

use crate::json::JsonValue;
use crate::schema::{ColumnDataType, OrderedColumns};

/// Replaces each float in a decimal column by its source text, as a string.
///
/// `rows` is a row or nested arrays of rows. `literals` is the same document from
/// [`parse_floats_as_text`](crate::json::parse_floats_as_text).
pub(crate) fn restore_decimal_literals(columns: &OrderedColumns, rows: &mut JsonValue, literals: JsonValue) {
    match (rows, literals) {
        (JsonValue::Array(rows), JsonValue::Array(literals)) => {
            rows.iter_mut().zip(literals).for_each(|(row, literals)| restore_decimal_literals(columns, row, literals));
        }
        (JsonValue::Object(members), JsonValue::Object(literals)) => {
            for ((key, value), (_, literal)) in members.iter_mut().zip(literals) {
                if let Some(position) = columns.find(key) {
                    restore_value(&columns.as_slice()[position].kind, value, literal);
                }
            }
        }
        _ => {}
    }
}

fn restore_value(kind: &ColumnDataType, value: &mut JsonValue, literal: JsonValue) {
    match (kind, value, literal) {
        (ColumnDataType::Decimal { .. }, value @ (JsonValue::Float(_) | JsonValue::LongFloat { .. }), literal) => {
            *value = literal
        }
        (ColumnDataType::Struct(fields), value, literal) => restore_decimal_literals(fields, value, literal),
        (ColumnDataType::List(element), JsonValue::Array(items), JsonValue::Array(literals)) => {
            items.iter_mut().zip(literals).for_each(|(item, literal)| restore_value(&element.kind, item, literal));
        }
        (ColumnDataType::Map(element), JsonValue::Object(entries), JsonValue::Object(literals)) => {
            for ((_, value), (_, literal)) in entries.iter_mut().zip(literals) {
                restore_value(&element.kind, value, literal);
            }
        }
        _ => {}
    }
}
