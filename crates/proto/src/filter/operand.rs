//! Conversions of the values in a filter, shared by equality tests and comparisons.

use crate::json::JsonValue;
use crate::value::ExactDecimal;
use crate::{EpochUnit, parse_date, parse_timestamp_nanos};

/// Numbers of at least this magnitude may overflow an `i128` and take up to 45 µs each to format, so a filter may
/// contain only a limited number of them.
const HUGE_NUMBER_THRESHOLD: f64 = 1e38;

pub(super) fn is_huge(value: &JsonValue) -> bool {
    match value {
        JsonValue::Float(value) | JsonValue::LongFloat { nearest: value, .. } => value.abs() >= HUGE_NUMBER_THRESHOLD,
        JsonValue::BigInt(digits) => digits.parse::<i128>().is_err(),
        _ => false,
    }
}

/// Prints an integral float as an exact decimal integer.
pub(super) fn integer_digits(double: f64) -> String {
    if double.abs() < HUGE_NUMBER_THRESHOLD { (double as i128).to_string() } else { format!("{double:.0}") }
}

/// Rounds a number as a 32-bit float column does. The result is infinite if the number is out of range.
pub(super) fn float32(value: &JsonValue) -> Option<f32> {
    let double = match value {
        JsonValue::Int(integer) => *integer as f64,
        JsonValue::BigInt(digits) => digits.parse().ok()?,
        JsonValue::Float(nearest) | JsonValue::LongFloat { nearest, .. } => *nearest,
        _ => return None,
    };
    Some(double as f32)
}

/// Parses an RFC 3339 timestamp into nanoseconds since the Unix epoch.
pub(super) fn instant_nanos(text: &str) -> Result<i128, &'static str> {
    parse_timestamp_nanos(text.as_bytes()).map_err(|_| "expected an RFC 3339 timestamp with an offset")
}

/// Checks that `value` is a date, and returns its text. Such texts sort like the dates.
pub(super) fn date(value: &JsonValue) -> Result<&str, &'static str> {
    match value {
        JsonValue::String(text) if parse_date(text.as_bytes()).is_ok() => Ok(text),
        _ => Err("expected a date such as 2025-03-04"),
    }
}

/// Returns the length of an epoch unit in nanoseconds.
pub(super) fn unit_nanos(unit: EpochUnit) -> i128 {
    1_000_000_000 / i128::from(unit.per_second())
}

/// Reads a string or a number as a value for a decimal column.
pub(super) fn decimal(value: &JsonValue) -> Result<ExactDecimal<Box<[u8]>>, &'static str> {
    let text = if let JsonValue::String(text) = value { text.clone() } else { value.to_text() };
    ExactDecimal::parse(text.as_bytes()).map(ExactDecimal::to_boxed).ok_or("expected a decimal number")
}
