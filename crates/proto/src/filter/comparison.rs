//! Range and prefix conditions of a filter: `gt`, `gte`, `lt`, `lte` and `prefix`
//! (docs/reference/protocol.md#filters).

use std::cmp::Ordering;
use std::fmt;

use super::field_path::unquoted;
use super::operand;
use super::range_index::{OrderKey, ValueOrder, instant_key, number_key, text_key};
use crate::json::{JsonValue, is_long_float, unescaped};
use crate::parse_timestamp_nanos;
use crate::schema::ColumnDataType;
use crate::value::ExactDecimal;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ComparisonOperator {
    Gt,
    Gte,
    Lt,
    Lte,
    Prefix,
}

impl ComparisonOperator {
    pub(super) fn from_name(name: &str) -> Result<Self, &'static str> {
        match name {
            "gt" => Ok(Self::Gt),
            "gte" => Ok(Self::Gte),
            "lt" => Ok(Self::Lt),
            "lte" => Ok(Self::Lte),
            "prefix" => Ok(Self::Prefix),
            _ => Err("the operator must be gt, gte, lt, lte or prefix"),
        }
    }
}

/// The right-hand side of a comparison. Its variant determines how a row's value is read.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ComparisonBound {
    /// Compared with JSON numbers: integers and long floats with `exact`, and other floats with the nearest `f64`.
    Number {
        exact: ExactDecimal<Box<[u8]>>,
        nearest_bits: u64,
        /// Order of the nearest `f64` relative to the bound, which decides when a row holds that very float.
        rounding: Ordering,
    },
    /// The bits of an `f32`, compared with the values of a 32-bit float column. Both sides are rounded like a published
    /// value, which also covers the rows from before the stream had a schema.
    Float32(u32),
    /// Compared with the values of a decimal column.
    Decimal(ExactDecimal<Box<[u8]>>),
    /// Nanoseconds since the Unix epoch, compared with RFC 3339 strings.
    Instant(i128),
    /// Compared with strings, by their UTF-8 bytes.
    Text(Box<str>),
}

/// One operator of a filter term with its bound, such as `"gte":10`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Comparison {
    operator: ComparisonOperator,
    bound: ComparisonBound,
}

impl Comparison {
    /// Compiles the members of an operator object for a column of type `kind`, in a normalized order.
    pub(super) fn compile_all(
        members: &[(String, JsonValue)],
        kind: Option<&ColumnDataType>,
    ) -> Result<Box<[Self]>, &'static str> {
        let mut all = Vec::with_capacity(members.len());
        for (name, value) in members {
            let operator = ComparisonOperator::from_name(name)?;
            let bound = match (operator, kind, value) {
                (
                    ComparisonOperator::Prefix,
                    None | Some(ColumnDataType::String | ColumnDataType::Date),
                    JsonValue::String(text),
                ) => ComparisonBound::Text(text.as_str().into()),
                (ComparisonOperator::Prefix, ..) => return Err("prefix needs a string column and a string"),
                _ => ComparisonBound::compile(value, kind)?,
            };
            all.push(Self { operator, bound });
        }
        if all.windows(2).any(|pair| std::mem::discriminant(&pair[0].bound) != std::mem::discriminant(&pair[1].bound)) {
            return Err("the bounds must be all numbers or all strings");
        }
        all.sort_by_key(|comparison| comparison.operator);
        Ok(all.into())
    }

    pub(super) fn order(&self) -> ValueOrder {
        match self.bound {
            ComparisonBound::Number { .. } | ComparisonBound::Decimal(_) => ValueOrder::Number,
            ComparisonBound::Float32(_) => ValueOrder::Float32,
            ComparisonBound::Instant(_) => ValueOrder::Instant,
            ComparisonBound::Text(_) => ValueOrder::Text,
        }
    }

    /// Returns the lowest and the highest key of the values that can satisfy the comparison.
    pub(super) fn key_bounds(&self) -> (OrderKey, OrderKey) {
        let (lowest, highest) = (text_key([], 0), text_key([], u8::MAX));
        let key = |fill| match &self.bound {
            ComparisonBound::Number { nearest_bits, .. } => Some(number_key(f64::from_bits(*nearest_bits))),
            ComparisonBound::Decimal(exact) => exact.to_string().parse().ok().map(number_key),
            ComparisonBound::Float32(bits) => Some(number_key(f32::from_bits(*bits).into())),
            ComparisonBound::Instant(nanos) => Some(instant_key(*nanos)),
            ComparisonBound::Text(text) => Some(text_key(text.bytes(), fill)),
        };
        match self.operator {
            ComparisonOperator::Gt | ComparisonOperator::Gte => (key(0).unwrap_or(lowest), highest),
            ComparisonOperator::Lt | ComparisonOperator::Lte => (lowest, key(0).unwrap_or(highest)),
            ComparisonOperator::Prefix => (key(0).unwrap_or(lowest), key(u8::MAX).unwrap_or(highest)),
        }
    }

    /// Returns whether the canonical JSON `value` satisfies the comparison. Null and values of other types never do.
    pub(super) fn matches(&self, value: &[u8]) -> bool {
        let accepts = match self.operator {
            ComparisonOperator::Gt => Ordering::is_gt,
            ComparisonOperator::Gte => Ordering::is_ge,
            ComparisonOperator::Lt => Ordering::is_lt,
            ComparisonOperator::Lte => Ordering::is_le,
            ComparisonOperator::Prefix => {
                let (ComparisonBound::Text(prefix), Some(text)) = (&self.bound, unquoted(value)) else { return false };
                return unescaped(text).take(prefix.len()).eq(prefix.bytes());
            }
        };
        self.bound.order_of(value).is_some_and(accepts)
    }
}

impl fmt::Display for Comparison {
    /// Prints the comparison for a filter's key: the same text for every spelling of the bound.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ", self.operator)?;
        match &self.bound {
            ComparisonBound::Number { exact, .. } | ComparisonBound::Decimal(exact) => write!(f, "{exact}"),
            ComparisonBound::Float32(bits) => write!(f, "{:e}", f32::from_bits(*bits)),
            ComparisonBound::Instant(nanos) => write!(f, "{nanos}"),
            ComparisonBound::Text(text) => write!(f, "{text:?}"),
        }
    }
}

impl ComparisonBound {
    fn compile(value: &JsonValue, kind: Option<&ColumnDataType>) -> Result<Self, &'static str> {
        use ColumnDataType as Type;
        match (kind, value) {
            (Some(Type::Bool | Type::Binary { .. }), _) => Err("boolean and binary columns have no ranges"),
            (Some(Type::Decimal { .. }), _) => operand::decimal(value).map(Self::Decimal),
            (Some(Type::Timestamp), JsonValue::String(text)) => operand::instant_nanos(text).map(Self::Instant),
            (Some(Type::Timestamp), _) => Err("expected an RFC 3339 timestamp with an offset"),
            (Some(Type::Date), _) => Ok(Self::Text(operand::date(value)?.into())),
            (Some(Type::EpochTime(unit)), JsonValue::String(text)) => {
                let (nanos, shift) = (operand::instant_nanos(text)?, operand::unit_nanos(*unit).ilog10());
                Self::number(&format!("{nanos}e-{shift}"))
            }
            (None | Some(Type::String), JsonValue::String(text)) => Ok(Self::Text(text.as_str().into())),
            (Some(Type::String), _) => Err("the bound must be a string"),
            // Adding zero gives both zeros the same bits.
            (Some(Type::Float32), _) if let Some(bound) = operand::float32(value) => {
                Ok(Self::Float32((bound + 0.0).to_bits()))
            }
            (None, JsonValue::LongFloat { text, .. }) => Self::number(text),
            (_, JsonValue::LongFloat { nearest, .. }) => Self::compile(&JsonValue::Float(*nearest), kind),
            (_, JsonValue::Float(value)) if value.fract() == 0.0 => Self::number(&operand::integer_digits(*value)),
            // No integer lies between a float with a fraction and its shortest decimal text.
            (_, JsonValue::Int(_) | JsonValue::BigInt(_) | JsonValue::Float(_)) => Self::number(&value.to_text()),
            (Some(_), _) => Err("the bound must be a number"),
            (None, _) => Err("the bound must be a number or a string"),
        }
    }

    fn number(text: &str) -> Result<Self, &'static str> {
        let parsed = ExactDecimal::parse(text.as_bytes()).zip(text.parse::<f64>().ok());
        let (exact, nearest) = parsed.ok_or("the bound must be a number")?;
        let rounded = if nearest.fract() == 0.0 { operand::integer_digits(nearest) } else { format!("{nearest:e}") };
        let rounded = ExactDecimal::parse(rounded.as_bytes());
        let rounding = rounded.map_or(Ordering::Equal, |rounded| rounded.compare(&exact));
        Ok(Self::Number { exact: exact.to_boxed(), nearest_bits: nearest.to_bits(), rounding })
    }

    /// Orders the canonical JSON `value` relative to the bound. Returns `None` for a value of another type.
    fn order_of(&self, value: &[u8]) -> Option<Ordering> {
        match self {
            Self::Number { exact, nearest_bits, rounding } if value.iter().any(|byte| matches!(byte, b'.' | b'e')) => {
                let float: f64 = str::from_utf8(value).ok()?.parse().ok()?;
                match float.partial_cmp(&f64::from_bits(*nearest_bits))? {
                    Ordering::Equal if is_long_float(value) => Some(ExactDecimal::parse(value)?.compare(exact)),
                    order => Some(order.then(*rounding)),
                }
            }
            Self::Float32(bits) => {
                let float: f64 = str::from_utf8(value).ok()?.parse().ok()?;
                (float as f32).partial_cmp(&f32::from_bits(*bits))
            }
            Self::Number { exact, .. } => Some(ExactDecimal::parse(value)?.compare(exact)),
            // A row that was stored before the stream had a schema may hold a JSON number.
            Self::Decimal(bound) => Some(ExactDecimal::parse(unquoted(value).unwrap_or(value))?.compare(bound)),
            Self::Instant(bound) => Some(parse_timestamp_nanos(unquoted(value)?).ok()?.cmp(bound)),
            Self::Text(bound) => Some(unescaped(unquoted(value)?).cmp(bound.bytes())),
        }
    }
}
