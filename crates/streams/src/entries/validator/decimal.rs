//! Presents decimals to validators as numbers. In a row they are strings, which CEL would compare as text.

use streamcast_proto::json::JsonValue;
use streamcast_proto::{Column, ColumnDataType};

/// Replaces each decimal of the canonical `object`, which has `columns` in order, with the nearest double.
pub(super) fn to_numbers(object: &mut JsonValue, columns: &[Column]) {
    if let JsonValue::Object(members) = object {
        members.iter_mut().zip(columns).for_each(|((_, value), column)| convert(value, &column.kind));
    }
}

fn convert(value: &mut JsonValue, kind: &ColumnDataType) {
    match (kind, &mut *value) {
        (ColumnDataType::Decimal { .. }, JsonValue::String(text)) => {
            if let Ok(number) = text.parse() {
                *value = JsonValue::Float(number);
            }
        }
        (ColumnDataType::Struct(fields), _) => to_numbers(value, fields.as_slice()),
        (ColumnDataType::List(item), JsonValue::Array(items)) => {
            items.iter_mut().for_each(|value| convert(value, &item.kind));
        }
        (ColumnDataType::Map(item), JsonValue::Object(members)) => {
            members.iter_mut().for_each(|(_, value)| convert(value, &item.kind));
        }
        _ => {}
    }
}
