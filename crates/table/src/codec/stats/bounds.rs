//! Lower and upper column bounds for Iceberg manifests (docs/internals/storage-format.md, "Parquet files").

use std::cmp::Ordering;

use arrow::datatypes::{DataType, TimeUnit};
use parquet::file::statistics::Statistics;

/// String bounds are truncated to this many characters, binary bounds to this many bytes.
const MAX_BOUND_LENGTH: usize = 16;

/// The lower or upper bound of a column.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ColumnBoundValue {
    Bool(bool),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// An unscaled decimal.
    Decimal(i128),
    Bytes(Vec<u8>),
}

impl ColumnBoundValue {
    /// Encodes the bound in Iceberg's binary single-value serialization.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::Bool(value) => vec![u8::from(value)],
            Self::Int(value) => value.to_le_bytes().to_vec(),
            Self::Long(value) => value.to_le_bytes().to_vec(),
            Self::Float(value) => value.to_le_bytes().to_vec(),
            Self::Double(value) => value.to_le_bytes().to_vec(),
            Self::Decimal(value) => {
                // Big-endian two's complement in the fewest bytes that keep the sign bit.
                let sign_bits = if value < 0 { value.leading_ones() } else { value.leading_zeros() };
                value.to_be_bytes()[(sign_bits as usize - 1) / 8..].to_vec()
            }
            Self::Bytes(value) => value,
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Int(a), Self::Int(b)) => a.cmp(b),
            (Self::Long(a), Self::Long(b)) => a.cmp(b),
            (Self::Float(a), Self::Float(b)) => a.total_cmp(b),
            (Self::Double(a), Self::Double(b)) => a.total_cmp(b),
            (Self::Decimal(a), Self::Decimal(b)) => a.cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            _ => Ordering::Equal,
        }
    }
}

/// The value type of a column's bounds; `None` for columns that have no bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnBoundType {
    Bool,
    Int,
    Long,
    Float,
    Double,
    Decimal,
    Text,
    Bytes,
    Fixed,
    None,
}

/// Accumulates the minimum and maximum of one column over the row groups of a file.
#[derive(Debug)]
pub(crate) struct ColumnBounds {
    kind: ColumnBoundType,
    min_max: Option<(ColumnBoundValue, ColumnBoundValue)>,
    /// Whether a Parquet row group lacked usable min/max statistics for the column, in which case the Iceberg manifest
    /// gets no bounds for it.
    unknown: bool,
}

impl ColumnBounds {
    pub(crate) fn for_type(data_type: &DataType) -> Self {
        let kind = match data_type {
            DataType::Boolean => ColumnBoundType::Bool,
            DataType::Int32 | DataType::Date32 => ColumnBoundType::Int,
            DataType::Int64 | DataType::Timestamp(TimeUnit::Microsecond, _) => ColumnBoundType::Long,
            DataType::Decimal128(..) => ColumnBoundType::Decimal,
            DataType::Float32 => ColumnBoundType::Float,
            DataType::Float64 => ColumnBoundType::Double,
            DataType::Utf8 => ColumnBoundType::Text,
            DataType::Binary => ColumnBoundType::Bytes,
            DataType::FixedSizeBinary(_) => ColumnBoundType::Fixed,
            _ => ColumnBoundType::None,
        };
        Self { kind, min_max: None, unknown: kind == ColumnBoundType::None }
    }

    /// Extends the bounds by the statistics of a row group that has non-null values.
    pub(crate) fn widen(&mut self, statistics: Option<&Statistics>) {
        match statistics.and_then(|statistics| min_max_of(self.kind, statistics)) {
            None => self.unknown = true,
            Some((lower, upper)) => {
                self.min_max = Some(match self.min_max.take() {
                    None => (lower, upper),
                    Some((before_lower, before_upper)) => (
                        if lower.compare(&before_lower).is_lt() { lower } else { before_lower },
                        if upper.compare(&before_upper).is_gt() { upper } else { before_upper },
                    ),
                });
            }
        }
    }

    pub(crate) fn lower(&self) -> Option<ColumnBoundValue> {
        let (lower, _) = self.min_max.as_ref().filter(|_| !self.unknown)?;
        Some(match (self.kind, lower) {
            (ColumnBoundType::Text, ColumnBoundValue::Bytes(text)) => {
                ColumnBoundValue::Bytes(text_prefix(text)?.to_vec())
            }
            (ColumnBoundType::Bytes, ColumnBoundValue::Bytes(bytes)) => {
                ColumnBoundValue::Bytes(bytes[..bytes.len().min(MAX_BOUND_LENGTH)].to_vec())
            }
            // Iceberg orders -0.0 below 0.0, so a zero lower bound must be negative to cover both.
            (_, ColumnBoundValue::Float(0.0)) => ColumnBoundValue::Float(-0.0),
            (_, ColumnBoundValue::Double(0.0)) => ColumnBoundValue::Double(-0.0),
            _ => lower.clone(),
        })
    }

    pub(crate) fn upper(&self) -> Option<ColumnBoundValue> {
        let (_, upper) = self.min_max.as_ref().filter(|_| !self.unknown)?;
        match (self.kind, upper) {
            (ColumnBoundType::Text, ColumnBoundValue::Bytes(text)) => {
                let prefix = text_prefix(text)?;
                let above = if prefix.len() == text.len() { prefix.to_vec() } else { increment_text(prefix)? };
                Some(ColumnBoundValue::Bytes(above))
            }
            (ColumnBoundType::Bytes, ColumnBoundValue::Bytes(bytes)) if bytes.len() > MAX_BOUND_LENGTH => {
                increment_bytes(&bytes[..MAX_BOUND_LENGTH]).map(ColumnBoundValue::Bytes)
            }
            _ => Some(upper.clone()),
        }
    }
}

fn min_max_of(kind: ColumnBoundType, statistics: &Statistics) -> Option<(ColumnBoundValue, ColumnBoundValue)> {
    match (kind, statistics) {
        (ColumnBoundType::Bool, Statistics::Boolean(values)) => {
            Some((ColumnBoundValue::Bool(*values.min_opt()?), ColumnBoundValue::Bool(*values.max_opt()?)))
        }
        (ColumnBoundType::Int, Statistics::Int32(values)) => {
            Some((ColumnBoundValue::Int(*values.min_opt()?), ColumnBoundValue::Int(*values.max_opt()?)))
        }
        (ColumnBoundType::Long, Statistics::Int64(values)) => {
            Some((ColumnBoundValue::Long(*values.min_opt()?), ColumnBoundValue::Long(*values.max_opt()?)))
        }
        (ColumnBoundType::Long, Statistics::Int32(values)) => Some((
            ColumnBoundValue::Long(i64::from(*values.min_opt()?)),
            ColumnBoundValue::Long(i64::from(*values.max_opt()?)),
        )),
        (ColumnBoundType::Float, Statistics::Float(values)) => {
            Some((ColumnBoundValue::Float(*values.min_opt()?), ColumnBoundValue::Float(*values.max_opt()?)))
        }
        (ColumnBoundType::Double, Statistics::Double(values)) => {
            Some((ColumnBoundValue::Double(*values.min_opt()?), ColumnBoundValue::Double(*values.max_opt()?)))
        }
        (ColumnBoundType::Decimal, Statistics::Int32(values)) => {
            Some((decimal(*values.min_opt()?), decimal(*values.max_opt()?)))
        }
        (ColumnBoundType::Decimal, Statistics::Int64(values)) => {
            Some((decimal(*values.min_opt()?), decimal(*values.max_opt()?)))
        }
        (ColumnBoundType::Decimal, Statistics::FixedLenByteArray(values)) => {
            (values.min_is_exact() && values.max_is_exact() && !statistics.is_min_max_deprecated()).then_some(())?;
            let (min, max) = (values.min_opt()?.data(), values.max_opt()?.data());
            Some((decimal(decimal_from_be_bytes(min)?), decimal(decimal_from_be_bytes(max)?)))
        }
        (ColumnBoundType::Text | ColumnBoundType::Bytes, Statistics::ByteArray(values)) => {
            // Ignore Parquet's deprecated min/max statistics for byte strings: they use signed byte comparison and
            // would give wrong Iceberg bounds.
            (!statistics.is_min_max_deprecated()).then_some(())?;
            Some((bytes(values.min_opt()?.data()), bytes(values.max_opt()?.data())))
        }
        (ColumnBoundType::Fixed, Statistics::FixedLenByteArray(values)) => {
            // Ignore truncated Parquet min/max statistics for a fixed-width column, because its Iceberg bounds must
            // have the full width.
            (values.min_is_exact() && values.max_is_exact() && !statistics.is_min_max_deprecated()).then_some(())?;
            Some((bytes(values.min_opt()?.data()), bytes(values.max_opt()?.data())))
        }
        _ => None,
    }
}

fn decimal(unscaled: impl Into<i128>) -> ColumnBoundValue {
    ColumnBoundValue::Decimal(unscaled.into())
}

/// Decodes an unscaled decimal from 1 to 16 bytes of big-endian two's complement.
pub(super) fn decimal_from_be_bytes(bytes: &[u8]) -> Option<i128> {
    let (first, rest) = bytes.split_first().filter(|_| bytes.len() <= size_of::<i128>())?;
    Some(rest.iter().fold(first.cast_signed().into(), |value: i128, byte| value << 8 | i128::from(*byte)))
}

fn bytes(value: &[u8]) -> ColumnBoundValue {
    ColumnBoundValue::Bytes(value.to_vec())
}

/// Returns the first [`MAX_BOUND_LENGTH`] characters of `text`, ignoring a trailing partial UTF-8 sequence.
fn text_prefix(text: &[u8]) -> Option<&[u8]> {
    let text = match std::str::from_utf8(text) {
        Ok(text) => text,
        Err(error) => std::str::from_utf8(&text[..error.valid_up_to()]).ok()?,
    };
    let end = text.char_indices().nth(MAX_BOUND_LENGTH).map_or(text.len(), |(at, _)| at);
    Some(&text.as_bytes()[..end])
}

/// Returns a string greater than every string that starts with `prefix`, by incrementing the last character that can be
/// incremented. `None` if all characters are `char::MAX`.
fn increment_text(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut chars: Vec<char> = std::str::from_utf8(prefix).ok()?.chars().collect();
    while let Some(last) = chars.pop() {
        let raised = (u32::from(last) + 1..=u32::from(char::MAX)).find_map(char::from_u32);
        if let Some(raised) = raised {
            chars.push(raised);
            return Some(chars.into_iter().collect::<String>().into_bytes());
        }
    }
    None
}

/// Returns a byte string greater than every one that starts with `prefix`. `None` if all bytes are 0xff.
fn increment_bytes(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut above = prefix[..=last].to_vec();
    above[last] += 1;
    Some(above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_upper_bounds_are_incremented() {
        let table = [
            ("abcdefghijklmnop", Some("abcdefghijklmnop")),
            ("abcdefghijklmnopq", Some("abcdefghijklmnoq")),
            ("aaaaaaaaaaaaaaa\u{10ffff}z", Some("aaaaaaaaaaaaaab")),
            ("aaaaaaaaaaaaaaa\u{d7ff}z", Some("aaaaaaaaaaaaaaa\u{e000}")),
        ];
        for (text, expected) in table {
            let min_max =
                Some((ColumnBoundValue::Bytes(Vec::new()), ColumnBoundValue::Bytes(text.as_bytes().to_vec())));
            let bounds = ColumnBounds { kind: ColumnBoundType::Text, min_max, unknown: false };
            assert_eq!(
                bounds.upper(),
                expected.map(|text| ColumnBoundValue::Bytes(text.as_bytes().to_vec())),
                "{text}"
            );
        }
        assert_eq!(increment_text("\u{10ffff}".repeat(16).as_bytes()), None);
        assert_eq!(increment_bytes(&[1, 0xff, 0xff]), Some(vec![2]));
        assert_eq!(increment_bytes(&[0xff; 16]), None);
    }
}
