//! Produces the error text for an invalid row by applying the validation rules in their specified order
//! (docs/reference/column-types.md#accepted-values).
//!
//! This is the slow reference implementation of the encoder's validation. It runs only on rejected frames, and as the
//! oracle in tests. It iterates over a row's keys rather than the schema's columns and builds a path only for the
//! invalid value, so its cost is roughly linear in the frame size.

use super::encode::{FLOAT32_LIMIT, FLOAT32_MAX_EXACT_INTEGER, FLOAT64_MAX_EXACT_INTEGER};
use crate::json::JsonValue;
use crate::schema::{ColumnDataType, OFFSET_COLUMN, OrderedColumns, Schema, TIMESTAMP_COLUMN};
use crate::value::{ValueError, parse_date, parse_decimal, parse_timestamp};

/// The members of a JSON row, with unique keys.
type RowKeyValuePairs = [(String, JsonValue)];

/// A value in a row that violates a schema rule.
pub(crate) struct SchemaViolation {
    /// Path of the value within the row, such as `book[0].price`.
    path: String,
    /// Explanation of how the value violates the schema.
    reason: String,
}

impl SchemaViolation {
    pub(crate) fn new(reason: impl Into<String>) -> SchemaViolation {
        SchemaViolation { path: String::new(), reason: reason.into() }
    }

    /// Prepends the object key `key` to the violation's path.
    pub(crate) fn in_key(mut self, key: &str) -> SchemaViolation {
        let dot = if self.path.is_empty() || self.path.starts_with('[') { "" } else { "." };
        self.path = format!("{key}{dot}{}", self.path);
        self
    }

    /// Says that the violation concerns the key of a map entry, not its value.
    pub(crate) fn of_key(self) -> SchemaViolation {
        SchemaViolation { reason: format!("has a key that {}", self.reason), ..self }
    }

    /// Prepends the list index `index` to the violation's path.
    pub(crate) fn at_index(self, index: usize) -> SchemaViolation {
        self.in_key(&format!("[{index}]"))
    }

    /// Returns the error text for a violation in row `index` of a frame with `rows` rows.
    pub(crate) fn describe(self, index: usize, rows: usize) -> String {
        let prefix = if rows == 1 { String::new() } else { format!("row {index}: ") };
        format!("{prefix}column {} {}", self.path, self.reason)
    }
}

/// Describes the first schema violation in `rows`, naming the column. Returns `None` if all rows are valid.
#[must_use]
pub(crate) fn explain_invalid_rows(schema: &Schema, rows: &[impl AsRef<RowKeyValuePairs>]) -> Option<String> {
    // The protocol specifies which of several schema violations is reported. So check all rows for bad binary
    // encodings, non-object maps and the reserved timestamp column before running any other check.
    let frame_rules: [fn(&Schema, &RowKeyValuePairs) -> Option<SchemaViolation>; 3] =
        [check_binary_encoding, check_map_is_object, check_no_timestamp];
    let frame_violation = frame_rules.iter().find_map(|rule| first_violation(schema, rows, rule));
    frame_violation.or_else(|| first_violation(schema, rows, &check_row))
}

fn first_violation(
    schema: &Schema,
    rows: &[impl AsRef<RowKeyValuePairs>],
    rule: &dyn Fn(&Schema, &RowKeyValuePairs) -> Option<SchemaViolation>,
) -> Option<String> {
    rows.iter().enumerate().find_map(|(index, row)| Some(rule(schema, row.as_ref())?.describe(index, rows.len())))
}

fn get<'a>(row: &'a RowKeyValuePairs, name: &str) -> Option<&'a JsonValue> {
    row.iter().find(|(key, _)| key == name).map(|(_, value)| value)
}

/// Returns the declared type of the column or field `key`.
fn kind<'c>(columns: &'c OrderedColumns, key: &str) -> Option<&'c ColumnDataType> {
    columns.find(key).map(|position| &columns.as_slice()[position].kind)
}

fn check_binary_encoding(schema: &Schema, row: &RowKeyValuePairs) -> Option<SchemaViolation> {
    check_declared_values(&schema.columns, row, &|kind, value| match (kind, value) {
        (ColumnDataType::Binary { encoding, .. }, JsonValue::String(text)) => {
            match encoding.decode(text, &mut Vec::new()) {
                Some(()) => None,
                None => Some(SchemaViolation::new(format!("is not valid {}", encoding.name()))),
            }
        }
        _ => None,
    })
}

fn check_map_is_object(schema: &Schema, row: &RowKeyValuePairs) -> Option<SchemaViolation> {
    check_declared_values(&schema.columns, row, &|kind, value| match (kind, value) {
        (ColumnDataType::Map(_), JsonValue::Object(_) | JsonValue::Null) => None,
        (ColumnDataType::Map(_), other) => {
            Some(SchemaViolation::new(format!("must be an object, found {}", other.kind())))
        }
        _ => None,
    })
}

fn check_no_timestamp(_schema: &Schema, row: &RowKeyValuePairs) -> Option<SchemaViolation> {
    get(row, TIMESTAMP_COLUMN).map(|_| SchemaViolation::new("is reserved for the broker").in_key(TIMESTAMP_COLUMN))
}

type ValueValidationRule<'r> = &'r dyn Fn(&ColumnDataType, &JsonValue) -> Option<SchemaViolation>;

/// Applies `rule` recursively to every value that has a declared type, and returns the first violation.
fn check_declared_values(
    columns: &OrderedColumns,
    row: &RowKeyValuePairs,
    rule: ValueValidationRule<'_>,
) -> Option<SchemaViolation> {
    row.iter().find_map(|(key, value)| {
        check_recursively(kind(columns, key)?, value, rule).map(|violation| violation.in_key(key))
    })
}

fn check_recursively(
    kind: &ColumnDataType,
    value: &JsonValue,
    rule: ValueValidationRule<'_>,
) -> Option<SchemaViolation> {
    if let Some(violation) = rule(kind, value) {
        return Some(violation);
    }
    match (kind, value) {
        (ColumnDataType::Struct(fields), JsonValue::Object(entries)) => check_declared_values(fields, entries, rule),
        (ColumnDataType::Map(values), JsonValue::Object(entries)) => {
            check_entries(entries, |value| check_recursively(&values.kind, value, rule))
        }
        (ColumnDataType::List(items), JsonValue::Array(list)) => {
            check_items(list, |item| check_recursively(&items.kind, item, rule))
        }
        _ => None,
    }
}

fn check_entries(
    entries: &RowKeyValuePairs,
    rule: impl Fn(&JsonValue) -> Option<SchemaViolation>,
) -> Option<SchemaViolation> {
    entries.iter().find_map(|(key, value)| rule(value).map(|violation| violation.in_key(key)))
}

fn check_items(list: &[JsonValue], rule: impl Fn(&JsonValue) -> Option<SchemaViolation>) -> Option<SchemaViolation> {
    list.iter().enumerate().find_map(|(index, item)| rule(item).map(|violation| violation.at_index(index)))
}

fn check_row(schema: &Schema, row: &RowKeyValuePairs) -> Option<SchemaViolation> {
    if get(row, OFFSET_COLUMN).is_some() {
        return Some(SchemaViolation::new("is reserved for the broker").in_key(OFFSET_COLUMN));
    }
    if let Some((name, _)) = row.iter().find(|(name, _)| schema.find(name).is_none()) {
        return Some(SchemaViolation::new("is not declared").in_key(name));
    }
    let nested_column = |(key, value): &(String, JsonValue)| match kind(&schema.columns, key)? {
        kind if kind.is_nested() && *value != JsonValue::Null => {
            check_nested(kind, value).map(|violation| violation.in_key(key))
        }
        _ => None,
    };
    if let Some(violation) = row.iter().find_map(nested_column) {
        return Some(violation);
    }
    let missing = missing(&schema.columns, row);
    if !missing.is_empty() {
        return Some(SchemaViolation::new("must not be null or absent").in_key(&missing.join(", ")));
    }
    row.iter().find_map(|(key, value)| match kind(&schema.columns, key)? {
        kind if kind.is_nested() => None,
        kind => check_top_level(kind, value).map(|violation| violation.in_key(key)),
    })
}

/// Returns the required columns that are null or absent in `row`, in declaration order.
fn missing<'a>(columns: &'a OrderedColumns, row: &RowKeyValuePairs) -> Vec<&'a str> {
    // Fast path for wide schemas: a row's keys are unique, so no required column is missing if the row has as many
    // non-null required keys as the schema has required columns.
    let is_required = |key: &str| columns.find(key).is_some_and(|position| !columns.as_slice()[position].nullable);
    if row.iter().filter(|(key, value)| *value != JsonValue::Null && is_required(key)).count() == columns.required_count
    {
        return Vec::new();
    }
    let mut filled = vec![false; columns.as_slice().len()];
    for (key, value) in row {
        if let Some(position) = columns.find(key) {
            filled[position] = *value != JsonValue::Null;
        }
    }
    let unfilled = columns.as_slice().iter().zip(filled).filter(|(column, filled)| !column.nullable && !filled);
    unfilled.map(|(column, _)| column.name.as_str()).collect()
}

/// Checks the value of a top-level scalar column, allowing coercion between booleans and numbers.
fn check_top_level(kind: &ColumnDataType, value: &JsonValue) -> Option<SchemaViolation> {
    match (kind, value) {
        (_, JsonValue::Null) => None,
        (ColumnDataType::Bool, JsonValue::Int(0 | 1)) => None,
        (
            ColumnDataType::Int32 | ColumnDataType::Int64 | ColumnDataType::Float32 | ColumnDataType::Float64,
            JsonValue::Bool(_),
        ) => None,
        _ => check_type(kind, value),
    }
}

/// Checks the type and range of a non-null value, without coercion.
fn check_type(kind: &ColumnDataType, value: &JsonValue) -> Option<SchemaViolation> {
    let invalid = |type_name: &str, error: ValueError| {
        SchemaViolation::new(format!("is not a valid {type_name}: {error}, found {}", value.to_text()))
    };
    let is_valid = match (kind, value) {
        (ColumnDataType::Timestamp, JsonValue::String(text)) => {
            return parse_timestamp(text.as_bytes()).err().map(|error| invalid("timestamp", error));
        }
        (ColumnDataType::Date, JsonValue::String(text)) => {
            return parse_date(text.as_bytes()).err().map(|error| invalid("date", error));
        }
        (ColumnDataType::EpochTime(unit), JsonValue::Int(count)) => {
            return (!unit.range().contains(count)).then(|| invalid(unit.format_name(), ValueError::TimeOutOfRange));
        }
        (
            &ColumnDataType::Decimal { precision, scale },
            JsonValue::String(_) | JsonValue::Int(_) | JsonValue::BigInt(_),
        ) => {
            let text = if let JsonValue::String(text) = value { text } else { &value.to_text() };
            let error = parse_decimal(text.as_bytes(), precision, scale).err()?;
            return Some(invalid(&format!("decimal({precision},{scale})"), error));
        }
        (ColumnDataType::Bool, JsonValue::Bool(_)) | (ColumnDataType::Int64, JsonValue::Int(_)) => true,
        (ColumnDataType::Int32, JsonValue::Int(value)) => i32::try_from(*value).is_ok(),
        (ColumnDataType::Float64, JsonValue::Float(_)) => true,
        (ColumnDataType::Float64, JsonValue::Int(value)) => value.unsigned_abs() <= FLOAT64_MAX_EXACT_INTEGER,
        (ColumnDataType::Float32, JsonValue::Float(value)) => value.abs() <= FLOAT32_LIMIT,
        (ColumnDataType::Float32, JsonValue::Int(value)) => value.unsigned_abs() <= FLOAT32_MAX_EXACT_INTEGER,
        (ColumnDataType::String, JsonValue::String(_)) => true,
        (ColumnDataType::Binary { encoding, width_bytes }, JsonValue::String(text)) => {
            let mut bytes = Vec::new();
            encoding.decode(text, &mut bytes).is_some()
                && width_bytes.is_none_or(|width| u32::try_from(bytes.len()) == Ok(width))
        }
        (ColumnDataType::Struct(_) | ColumnDataType::Map(_), JsonValue::Object(_))
        | (ColumnDataType::List(_), JsonValue::Array(_)) => true,
        _ => false,
    };
    if is_valid {
        return None;
    }
    let expected = match kind {
        ColumnDataType::Bool => "a boolean".to_owned(),
        ColumnDataType::Int32 => "a 32-bit integer".to_owned(),
        ColumnDataType::Int64 => "a 64-bit integer".to_owned(),
        ColumnDataType::Float32 => "a 32-bit float or an integer up to 2^24".to_owned(),
        ColumnDataType::Float64 => "a number with a fraction or exponent, or an integer up to 2^53".to_owned(),
        ColumnDataType::String => "a string".to_owned(),
        ColumnDataType::Timestamp => "an RFC 3339 timestamp string".to_owned(),
        ColumnDataType::Date => "a date string such as \"2025-03-04\"".to_owned(),
        ColumnDataType::Decimal { .. } => "a decimal string or number".to_owned(),
        ColumnDataType::EpochTime(unit) => format!("a 64-bit integer ({})", unit.format_name()),
        ColumnDataType::Binary { encoding, width_bytes: None } => format!("{} text", encoding.name()),
        ColumnDataType::Binary { encoding, width_bytes: Some(width) } => {
            format!("{} text of {width} bytes", encoding.name())
        }
        ColumnDataType::Struct(_) | ColumnDataType::Map(_) => "an object".to_owned(),
        ColumnDataType::List(_) => "an array".to_owned(),
    };
    let got = match value {
        JsonValue::String(_) if matches!(kind, ColumnDataType::Binary { .. }) => "a value of a different length",
        JsonValue::Int(_) | JsonValue::BigInt(_) if !matches!(kind, ColumnDataType::Bool) && is_number(kind) => {
            "an integer out of range"
        }
        JsonValue::Float(_) if matches!(kind, ColumnDataType::Float32) => "a number out of range",
        other => other.kind(),
    };
    Some(SchemaViolation::new(format!("must be {expected}, found {got}")))
}

fn is_number(kind: &ColumnDataType) -> bool {
    use ColumnDataType::{EpochTime, Float32, Float64, Int32, Int64};
    matches!(kind, Int32 | Int64 | Float32 | Float64 | EpochTime(_))
}

/// Recursively checks a non-null value of, or within, a struct, map or list column.
fn check_nested(kind: &ColumnDataType, value: &JsonValue) -> Option<SchemaViolation> {
    if let Some(violation) = check_type(kind, value) {
        return Some(violation);
    }
    match (kind, value) {
        (ColumnDataType::Struct(fields), JsonValue::Object(entries)) => {
            if let Some((name, _)) = entries.iter().find(|(name, _)| fields.find(name).is_none()) {
                return Some(SchemaViolation::new("is not declared").in_key(name));
            }
            if let Some(name) = missing(fields, entries).first() {
                return Some(SchemaViolation::new("must not be null or absent").in_key(name));
            }
            entries.iter().find_map(|(key, value)| match value {
                JsonValue::Null => None,
                value => check_nested(self::kind(fields, key)?, value).map(|violation| violation.in_key(key)),
            })
        }
        (ColumnDataType::Map(values), JsonValue::Object(entries)) => {
            check_entries(entries, |value| check_element(&values.kind, values.nullable, value))
        }
        (ColumnDataType::List(items), JsonValue::Array(list)) => {
            check_items(list, |item| check_element(&items.kind, items.nullable, item))
        }
        _ => None,
    }
}

fn check_element(kind: &ColumnDataType, nullable: bool, value: &JsonValue) -> Option<SchemaViolation> {
    match value {
        JsonValue::Null if nullable => None,
        JsonValue::Null => Some(SchemaViolation::new("must not be null")),
        value => check_nested(kind, value),
    }
}
