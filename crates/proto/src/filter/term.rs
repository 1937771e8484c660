//! A filter's condition on one field.
//!
//! Each value has one canonical text, except numbers: 1 equals `1`, `1.0` and `true`. For an equality test, a filter
//! value is compiled to the set of texts equal to it, so matching is a byte comparison. Numeric equality is exact: a
//! float text is included only if it equals the filter's number without rounding, or is what a float column stores for
//! that number.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::comparison::{Comparison, ComparisonOperator};
use super::field_path::{FieldPath, quoted, unquoted};
use super::operand::{self, integer_digits};
use crate::json::{JsonValue, long_float, push_f64};
use crate::schema::{BinaryTextEncoding, ColumnDataType, Schema};
use crate::value::{ExactDecimal, split_digits};
use crate::{TIMESTAMP_RANGE_MICROS, parse_decimal, parse_timestamp, write_decimal, write_timestamp};

/// A filter's condition on one field: the value must be in a given set, or satisfy all of the comparisons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FilterTerm {
    pub(super) path: FieldPath,
    /// Canonical JSON texts of the accepted values, sorted.
    pub(super) texts: Vec<Box<[u8]>>,
    /// Whether this filter condition accepts a row in which the field is null or absent.
    pub(super) matches_null: bool,
    /// Range and prefix conditions; empty for an equality test.
    pub(super) comparisons: Box<[Comparison]>,
    format: Option<StringFormat>,
}

/// A column type whose values are strings with several spellings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StringFormat {
    Binary(BinaryTextEncoding),
    Timestamp,
    Decimal { precision: u8, scale: u8 },
}

impl FilterTerm {
    /// Checks the parts of a term's value that do not depend on the column's type.
    pub(super) fn check_shape(value: &JsonValue) -> Result<(), &'static str> {
        match value {
            JsonValue::Object(members) if members.is_empty() => Err("the object of operators is empty"),
            JsonValue::Object(members) => {
                members.iter().try_for_each(|(name, _)| ComparisonOperator::from_name(name).map(drop))
            }
            JsonValue::Array(items) if items.is_empty() => Err("the array of values is empty"),
            JsonValue::Array(items)
                if items.iter().any(|item| matches!(item, JsonValue::Array(_) | JsonValue::Object(_))) =>
            {
                Err("the array must contain only scalars")
            }
            _ => Ok(()),
        }
    }

    /// Compiles the condition `value` on a field of type `kind`; `None` if the stream has no schema.
    pub(super) fn compile(
        path: FieldPath,
        kind: Option<&ColumnDataType>,
        value: &JsonValue,
    ) -> Result<Self, &'static str> {
        let format = match kind {
            Some(kind) if kind.is_nested() => return Err("structs, lists and maps cannot be compared"),
            Some(&ColumnDataType::Binary { encoding, .. }) => Some(StringFormat::Binary(encoding)),
            Some(ColumnDataType::Timestamp) => Some(StringFormat::Timestamp),
            Some(&ColumnDataType::Decimal { precision, scale }) => Some(StringFormat::Decimal { precision, scale }),
            _ => None,
        };
        let (values, comparisons) = match value {
            JsonValue::Object(members) => (&[][..], Comparison::compile_all(members, kind)?),
            JsonValue::Array(items) => (items.as_slice(), Box::default()),
            value => (std::slice::from_ref(value), Box::default()),
        };
        let mut texts = BTreeSet::new();
        for value in values {
            texts.extend(equal_texts(value, kind)?);
        }
        let matches_null = values.contains(&JsonValue::Null);
        Ok(Self { path, texts: texts.into_iter().collect(), matches_null, comparisons, format })
    }

    /// Adapts the term to the rows of a pre-migration log, whose binary columns may have another encoding.
    pub(super) fn adapt_to_earlier_log(&mut self, old_schema: &Schema) {
        match (self.format, self.path.adapt_to_earlier_log(old_schema)) {
            (format, Some(&ColumnDataType::Binary { encoding: old, .. })) => {
                // Without a current schema, the filter's values are taken to be in the old encoding.
                let current = if let Some(StringFormat::Binary(current)) = format { current } else { old };
                self.texts = self.texts.iter().filter_map(|text| transcode(text, current, old)).collect();
            }
            // Rows written before the schema migration had no declared type for this binary column, so their hex
            // strings were not normalized. Make the filter match upper-case hex too.
            (Some(StringFormat::Binary(BinaryTextEncoding::Base16)), None) => {
                let uppercase = self.texts.iter().filter(|text| text.starts_with(b"\""));
                let uppercase: Vec<Box<[u8]>> = uppercase.map(|text| text.to_ascii_uppercase().into()).collect();
                self.texts.extend(uppercase);
            }
            _ => {}
        }
        self.texts.sort_unstable();
    }

    /// Returns whether the term tests equality or membership, so that a hash index can find its matches.
    #[inline]
    pub(super) fn is_equality(&self) -> bool {
        self.comparisons.is_empty()
    }

    /// Returns whether a field's canonical JSON satisfies the term; `None` stands for an absent field.
    #[inline]
    pub(super) fn matches(&self, value: Option<&[u8]>) -> bool {
        match value {
            None | Some(b"null") => self.matches_null,
            Some(value) if !self.is_equality() => self.comparisons.iter().all(|comparison| comparison.matches(value)),
            Some(value) if self.format.is_none() => self.contains(value),
            Some(value) => self.contains(&self.canonical(value)),
        }
    }

    #[inline]
    fn contains(&self, value: &[u8]) -> bool {
        if self.texts.len() <= 8 {
            self.texts.iter().any(|text| **text == *value)
        } else {
            self.texts.binary_search_by(|text| (**text).cmp(value)).is_ok()
        }
    }

    /// Returns the text under which a row's `value` is looked up in `texts`. It differs only for timestamps and
    /// decimals that were stored before the stream had a schema, so live rows cause no allocation.
    pub(super) fn canonical<'v>(&self, value: &'v [u8]) -> Cow<'v, [u8]> {
        let text = unquoted(value);
        let respelled = match self.format {
            Some(StringFormat::Timestamp) if !text.is_some_and(is_canonical_timestamp) => {
                text.and_then(|text| parse_timestamp(text).ok()).map(timestamp_text)
            }
            Some(StringFormat::Decimal { precision, scale })
                if !text.is_some_and(|text| is_canonical_decimal(text, scale)) =>
            {
                decimal_text(text.unwrap_or(value), precision, scale)
            }
            _ => None,
        };
        respelled.map_or(Cow::Borrowed(value), |text| Cow::Owned(text.into()))
    }
}

/// Returns the canonical texts that equal `value` in a column of type `kind`. There is none for null, or for a value
/// that the column cannot hold, such as a timestamp with nanoseconds.
fn equal_texts(value: &JsonValue, kind: Option<&ColumnDataType>) -> Result<Vec<Box<[u8]>>, &'static str> {
    let whole_units = |text: &str, unit_nanos: i128| {
        let nanos = operand::instant_nanos(text)?;
        Ok::<_, &'static str>(i64::try_from(nanos / unit_nanos).ok().filter(|_| nanos % unit_nanos == 0))
    };
    Ok(match (kind, value) {
        (_, JsonValue::Null) | (Some(ColumnDataType::Decimal { .. }), JsonValue::Bool(_)) => Vec::new(),
        (Some(&ColumnDataType::Decimal { precision, scale }), _) => {
            Vec::from_iter(decimal_text(operand::decimal(value)?.to_string().as_bytes(), precision, scale))
        }
        (Some(ColumnDataType::Timestamp), JsonValue::String(text)) => {
            let micros = whole_units(text, 1_000)?.filter(|micros| TIMESTAMP_RANGE_MICROS.contains(micros));
            Vec::from_iter(micros.map(timestamp_text))
        }
        (Some(ColumnDataType::Date), JsonValue::String(_)) => vec![quoted(operand::date(value)?)],
        (Some(ColumnDataType::EpochTime(unit)), JsonValue::String(text)) => {
            let units = whole_units(text, operand::unit_nanos(*unit))?;
            units.map_or_else(Vec::new, |units| number_texts(&JsonValue::Int(units)))
        }
        (Some(ColumnDataType::Binary { encoding, .. }), JsonValue::String(text)) => {
            let mut bytes = Vec::new();
            encoding.decode(text, &mut bytes).ok_or("invalid encoding for a binary column")?;
            vec![quote_with(|out| encoding.encode(&bytes, out))]
        }
        (_, JsonValue::String(text)) => vec![quoted(text)],
        // The unrounded texts match the rows from before the stream had a schema.
        (Some(ColumnDataType::Float32), _)
            if let Some(stored) = operand::float32(value).filter(|it| it.is_finite()) =>
        {
            [number_texts(&JsonValue::Float(stored.into())), number_texts(value)].concat()
        }
        (Some(ColumnDataType::Float64), JsonValue::LongFloat { nearest, text }) => {
            [number_texts(&JsonValue::Float(*nearest)), vec![text.as_bytes().into()]].concat()
        }
        (Some(_), JsonValue::LongFloat { nearest, .. }) => number_texts(&JsonValue::Float(*nearest)),
        _ => number_texts(value),
    })
}

/// Puts quotes around the text that `write` appends, which must need no escaping.
fn quote_with(write: impl FnOnce(&mut Vec<u8>)) -> Box<[u8]> {
    let mut quoted = vec![b'"'];
    write(&mut quoted);
    quoted.push(b'"');
    quoted.into()
}

fn timestamp_text(micros: i64) -> Box<[u8]> {
    quote_with(|out| write_timestamp(out, micros))
}

fn decimal_text(text: &[u8], precision: u8, scale: u8) -> Option<Box<[u8]>> {
    let unscaled = parse_decimal(text, precision, scale).ok()?;
    Some(quote_with(|out| write_decimal(out, unscaled, scale)))
}

/// Returns whether `text` has the layout of `2025-03-04T05:06:07.123456Z`.
fn is_canonical_timestamp(text: &[u8]) -> bool {
    text.len() == 27 && text[10] == b'T' && text[26] == b'Z'
}

/// Returns whether `text` has exactly `scale` fraction digits, and no redundant sign or leading zero.
fn is_canonical_decimal(text: &[u8], scale: u8) -> bool {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    let (whole, rest) = split_digits(unsigned);
    let has_scale = match rest {
        [] => scale == 0,
        [b'.', fraction @ ..] => {
            scale > 0 && fraction.len() == usize::from(scale) && fraction.iter().all(u8::is_ascii_digit)
        }
        _ => false,
    };
    let is_negative_zero = unsigned.len() < text.len() && unsigned.iter().all(|byte| matches!(byte, b'0' | b'.'));
    has_scale && matches!(whole, [b'0'] | [b'1'..=b'9', ..]) && !is_negative_zero
}

/// Converts a quoted binary value from one text encoding to another. Returns `None` if `text` does not decode.
fn transcode(text: &[u8], from: BinaryTextEncoding, to: BinaryTextEncoding) -> Option<Box<[u8]>> {
    let mut bytes = Vec::new();
    from.decode(str::from_utf8(unquoted(text)?).ok()?, &mut bytes)?;
    Some(quote_with(|out| to.encode(&bytes, out)))
}

/// Returns all canonical JSON texts that are numerically equal to a number or boolean; empty for other types.
fn number_texts(value: &JsonValue) -> Vec<Box<[u8]>> {
    let (integer, double) = match value {
        JsonValue::Bool(value) => (Some(i64::from(*value).to_string()), Some(f64::from(*value))),
        JsonValue::Int(value) => (Some(value.to_string()), exact_double(&value.to_string())),
        JsonValue::BigInt(digits) => (Some(digits.clone()), exact_double(digits)),
        JsonValue::Float(value) if value.fract() == 0.0 => (Some(integer_digits(*value)), Some(*value)),
        JsonValue::Float(value) => (None, Some(*value)),
        JsonValue::LongFloat { text, .. } => {
            let Some(digits) = ExactDecimal::parse(text.as_bytes()).and_then(|exact| exact.to_integer_text()) else {
                return vec![text.as_bytes().into()];
            };
            let double = exact_double(&digits);
            (Some(digits), double)
        }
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
    texts.extend(integer.as_deref().and_then(long_float_text));
    texts.extend(integer.map(|digits| digits.into_bytes().into_boxed_slice()));
    if let Some(double) = double {
        let mut text = Vec::new();
        push_f64(&mut text, double);
        texts.push(text.into());
    }
    texts
}

/// Returns the canonical text of a decimal integer that was published with a fraction, if a double would round it.
fn long_float_text(digits: &str) -> Option<Box<[u8]>> {
    let exact = long_float(digits.as_bytes(), digits.parse().ok()?)?;
    Some(exact.to_float_text().into_bytes().into())
}

/// Converts a decimal integer to a float, if the float represents it exactly.
fn exact_double(digits: &str) -> Option<f64> {
    let double = digits.parse::<f64>().ok().filter(|double| double.is_finite())?;
    if integer_digits(double) == digits { Some(double) } else { None }
}
