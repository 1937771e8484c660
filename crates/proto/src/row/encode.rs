//! Validates a row and writes its canonical JSON in a single pass (docs/reference/column-types.md#canonical-encoding).
//!
//! Values are written as the table stores them, so a replay produces the same bytes as live delivery. The encoder only
//! reports that a row is invalid; the `explain` module works out the reason.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::convert::Infallible;

use self::RowEncodeError::{Invalid, TooLarge};
use super::node::{BigInteger, JsonNode, JsonValueView};
use crate::json::{JsonValue, push_f64, push_i64, push_plain_string, push_string};
use crate::schema::{BinaryTextEncoding, ColumnDataType, ListOrMapElementType, OrderedColumns, Schema};
use crate::value::{parse_date, parse_decimal, parse_timestamp, write_decimal, write_timestamp};

/// Largest integer accepted by a 64-bit float column: all integers up to 2^53 are exactly representable.
pub(crate) const FLOAT64_MAX_EXACT_INTEGER: u64 = 1 << 53;
/// Largest integer accepted by a 32-bit float column: all integers up to 2^24 are exactly representable.
pub(crate) const FLOAT32_MAX_EXACT_INTEGER: u64 = 1 << 24;
/// Largest magnitude accepted by a 32-bit float column. This value rounds to `f32::MAX`.
pub(crate) const FLOAT32_LIMIT: f64 = 3.402_823_5e38;

/// Objects with at least this many keys are checked for duplicate keys with a hash set.
const HASH_KEYS_THRESHOLD: usize = 16;

/// Rows and structs with up to this many columns are reordered in a stack array, without allocating.
const STACK_SLOTS: usize = 32;

/// Error returned when a row cannot be encoded as canonical JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowEncodeError {
    /// Error: the row does not match the stream's schema (docs/reference/column-types.md#accepted-values).
    Invalid,
    /// Error: the row's canonical JSON exceeds the output size limit.
    TooLarge,
}

/// Position of a value in a row: directly in a top-level column, or inside a struct, map or list. The encoder converts
/// between booleans and numbers only at the top level.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueNestingLevel {
    Top,
    Nested,
}

/// Writer of canonical JSON rows. `escape_free` asserts that no string in the input needs escaping.
#[derive(Debug)]
struct RowEncoder<'w> {
    out: &'w mut Vec<u8>,
    escape_free: bool,
    /// Size limit of the output buffer, in bytes. Encoding a row fails once the buffer exceeds it.
    max_bytes: usize,
    /// Size in bits that the row's list items and map values occupy in Arrow arrays.
    item_bits: u64,
}

/// Validates a row against `schema` and appends its canonical JSON, without a trailing newline.
///
/// `escape_free` asserts that no string in the row needs escaping, which holds if the source text has no backslash.
/// A float is invalid in a decimal column, because its source text is no longer known.
///
/// # Errors
/// [`RowEncodeError::Invalid`] if the row does not match the schema. [`RowEncodeError::TooLarge`] if `out` grows beyond
/// `max_bytes`, or the row's list items and map values would exceed that size in Arrow arrays (a two-byte `{}` can
/// stand for hundreds of columns). After an error, `out` ends with a partial row.
pub fn push_canonical_row<'a, N: JsonNode<'a>>(
    out: &mut Vec<u8>,
    schema: &Schema,
    row: N::Entries,
    escape_free: bool,
    max_bytes: usize,
) -> Result<(), RowEncodeError> {
    RowEncoder { out, escape_free, max_bytes, item_bits: 0 }.columns::<N>(&schema.columns, row, ValueNestingLevel::Top)
}

/// Appends the canonical JSON of any value. Used for the rows of streams without a schema.
pub(crate) fn push_canonical_value<'a, N: JsonNode<'a>>(out: &mut Vec<u8>, value: N, escape_free: bool) {
    RowEncoder { out, escape_free, max_bytes: usize::MAX, item_bits: 0 }.any(value);
}

/// Returns the canonical JSON of `value` in a field of type `kind`, or `None` if the field cannot hold it.
pub(crate) fn canonical_field_value(kind: &ColumnDataType, value: &JsonValue) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut encoder = RowEncoder { out: &mut out, escape_free: false, max_bytes: usize::MAX, item_bits: 0 };
    encoder.value(kind, false, value, ValueNestingLevel::Nested).ok()?;
    Some(out)
}

impl RowEncoder<'_> {
    /// Encodes a row or struct. Keys may appear in any order; for a duplicate key the last value wins.
    #[inline]
    fn columns<'a, N: JsonNode<'a>>(
        &mut self,
        columns: &OrderedColumns,
        entries: N::Entries,
        level: ValueNestingLevel,
    ) -> Result<(), RowEncodeError> {
        let count = columns.as_slice().len();
        if count <= STACK_SLOTS {
            self.columns_with_slots::<N>(columns, entries, level, &mut [None; STACK_SLOTS][..count])
        } else {
            self.columns_with_slots::<N>(columns, entries, level, &mut vec![None; count])
        }
    }

    /// Encodes a row or struct, using `slots` as scratch space for one value per column.
    #[inline]
    fn columns_with_slots<'a, N: JsonNode<'a>>(
        &mut self,
        columns: &OrderedColumns,
        entries: N::Entries,
        level: ValueNestingLevel,
        slots: &mut [Option<N>],
    ) -> Result<(), RowEncodeError> {
        let list = columns.as_slice();
        // Most publishers send columns in declaration order, so try the next column before searching.
        let mut expected = 0;
        for (key, value) in entries {
            if list.get(expected).is_none_or(|column| !keys_equal(&column.name, key)) {
                expected = columns.find(key).ok_or(Invalid)?;
            }
            slots[expected] = Some(value);
            expected += 1;
        }
        for (column, slot) in list.iter().zip(slots) {
            self.out.extend_from_slice(&column.key_prefix);
            match slot {
                Some(value) => self.value(&column.kind, column.nullable, *value, level)?,
                None if column.nullable => self.out.extend_from_slice(b"null"),
                None => return Err(Invalid),
            }
        }
        self.out.push(b'}');
        if self.out.len() > self.max_bytes { Err(TooLarge) } else { Ok(()) }
    }

    #[inline]
    fn value<'a, N: JsonNode<'a>>(
        &mut self,
        kind: &ColumnDataType,
        nullable: bool,
        value: N,
        level: ValueNestingLevel,
    ) -> Result<(), RowEncodeError> {
        match (kind, value.view()) {
            (ColumnDataType::Int64, JsonValueView::Int(value)) => push_i64(self.out, value),
            (ColumnDataType::Float64, JsonValueView::Float(value)) => push_f64(self.out, value),
            (ColumnDataType::String, JsonValueView::String(text)) => self.string(text),
            (ColumnDataType::Int32, JsonValueView::Int(value)) => {
                i32::try_from(value).map_err(|_| Invalid)?;
                push_i64(self.out, value);
            }
            (_, JsonValueView::Null) => {
                if !nullable {
                    return Err(Invalid);
                }
                self.out.extend_from_slice(b"null");
            }
            (ColumnDataType::Bool, JsonValueView::Bool(value)) => self.bool(value),
            (ColumnDataType::Float64, JsonValueView::Int(value)) => {
                self.float(value.unsigned_abs() <= FLOAT64_MAX_EXACT_INTEGER, value as f64)?;
            }
            (ColumnDataType::Float32, JsonValueView::Float(value)) => {
                self.float(value.abs() <= FLOAT32_LIMIT, f64::from(value as f32))?;
            }
            (ColumnDataType::Float32, JsonValueView::Int(value)) => {
                self.float(value.unsigned_abs() <= FLOAT32_MAX_EXACT_INTEGER, value as f64)?;
            }
            (ColumnDataType::Binary { encoding, width_bytes }, JsonValueView::String(text)) => {
                let bytes = self.binary(*encoding, text).ok_or(Invalid)?;
                if width_bytes.is_some_and(|width| width as usize != bytes) {
                    return Err(Invalid);
                }
            }
            (ColumnDataType::Timestamp, JsonValueView::String(text)) => {
                let micros = parse_timestamp(text.as_bytes()).map_err(|_| Invalid)?;
                push_quoted(self.out, |out| write_timestamp(out, micros));
            }
            (ColumnDataType::Date, JsonValueView::String(text)) => {
                parse_date(text.as_bytes()).map_err(|_| Invalid)?;
                push_quoted(self.out, |out| out.extend_from_slice(text.as_bytes()));
            }
            (ColumnDataType::EpochTime(unit), JsonValueView::Int(value)) if unit.range().contains(&value) => {
                push_i64(self.out, value);
            }
            (&ColumnDataType::Decimal { precision, scale }, view) => self.decimal::<N>(view, precision, scale)?,
            (ColumnDataType::Struct(fields), JsonValueView::Object(entries)) => {
                self.columns::<N>(fields, entries, ValueNestingLevel::Nested)?;
            }
            (ColumnDataType::Map(values), JsonValueView::Object(entries)) => self.map::<N>(values, entries)?,
            (ColumnDataType::List(items), JsonValueView::Array(list)) => {
                self.out.push(b'[');
                for (index, item) in list.enumerate() {
                    if index > 0 {
                        self.out.push(b',');
                    }
                    self.item(items, item)?;
                }
                self.out.push(b']');
            }
            (kind, view) if level == ValueNestingLevel::Top => self.coerced::<N>(kind, view)?,
            _ => return Err(Invalid),
        }
        Ok(())
    }

    fn item<'a, N: JsonNode<'a>>(&mut self, element: &ListOrMapElementType, value: N) -> Result<(), RowEncodeError> {
        self.item_bits = self.item_bits.saturating_add(element.kind.slot_bits());
        if self.item_bits / 8 > self.max_bytes as u64 {
            return Err(TooLarge);
        }
        self.value(&element.kind, element.nullable, value, ValueNestingLevel::Nested)
    }

    /// Applies the coercions allowed for top-level columns: booleans to numbers, and 0 or 1 to booleans.
    fn coerced<'a, N: JsonNode<'a>>(
        &mut self,
        kind: &ColumnDataType,
        view: JsonValueView<'a, N>,
    ) -> Result<(), RowEncodeError> {
        match (kind, view) {
            (ColumnDataType::Bool, JsonValueView::Int(value @ (0 | 1))) => self.bool(value == 1),
            (ColumnDataType::Int32 | ColumnDataType::Int64, JsonValueView::Bool(value)) => {
                push_i64(self.out, i64::from(value))
            }
            (ColumnDataType::Float32 | ColumnDataType::Float64, JsonValueView::Bool(value)) => {
                push_f64(self.out, f64::from(value))
            }
            _ => return Err(Invalid),
        }
        Ok(())
    }

    /// Appends a binary value in its canonical encoding and returns its decoded length; `None` if `text` is invalid.
    fn binary(&mut self, encoding: BinaryTextEncoding, text: &str) -> Option<usize> {
        if let Some(bytes) = encoding.canonical_decoded_len(text.as_bytes()) {
            push_plain_string(self.out, text);
            return Some(bytes);
        }
        let mut bytes = Vec::new();
        encoding.decode(text, &mut bytes)?;
        push_quoted(self.out, |out| encoding.encode(&bytes, out));
        Some(bytes.len())
    }

    fn decimal<'a, N: JsonNode<'a>>(
        &mut self,
        view: JsonValueView<'a, N>,
        precision: u8,
        scale: u8,
    ) -> Result<(), RowEncodeError> {
        let mut digits = itoa::Buffer::new();
        let text = match view {
            JsonValueView::String(text) | JsonValueView::BigInt(BigInteger::Digits(text)) => text,
            JsonValueView::Int(value) => digits.format(value),
            JsonValueView::BigInt(BigInteger::Unsigned(value)) => digits.format(value),
            _ => return Err(Invalid),
        };
        let unscaled = parse_decimal(text.as_bytes(), precision, scale).map_err(|_| Invalid)?;
        push_quoted(self.out, |out| write_decimal(out, unscaled, scale));
        Ok(())
    }

    fn float(&mut self, in_range: bool, value: f64) -> Result<(), RowEncodeError> {
        if !in_range {
            return Err(Invalid);
        }
        push_f64(self.out, value);
        Ok(())
    }

    fn map<'a, N: JsonNode<'a>>(
        &mut self,
        values: &ListOrMapElementType,
        entries: N::Entries,
    ) -> Result<(), RowEncodeError> {
        self.out.push(b'{');
        for_each_unique_key(entries, |index, key, value| {
            if index > 0 {
                self.out.push(b',');
            }
            self.string(key);
            self.out.push(b':');
            self.item(values, value)
        })?;
        self.out.push(b'}');
        Ok(())
    }

    fn any<'a, N: JsonNode<'a>>(&mut self, value: N) {
        match value.view() {
            JsonValueView::Null => self.out.extend_from_slice(b"null"),
            JsonValueView::Bool(value) => self.bool(value),
            JsonValueView::Int(value) => push_i64(self.out, value),
            JsonValueView::BigInt(BigInteger::Unsigned(value)) => {
                self.out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
            }
            JsonValueView::BigInt(BigInteger::Digits(digits)) => self.out.extend_from_slice(digits.as_bytes()),
            JsonValueView::Float(nearest) => match value.long_float_text() {
                Some(text) => self.out.extend_from_slice(text.as_bytes()),
                None => push_f64(self.out, nearest),
            },
            JsonValueView::String(text) => self.string(text),
            JsonValueView::Array(items) => {
                self.out.push(b'[');
                for (index, item) in items.enumerate() {
                    if index > 0 {
                        self.out.push(b',');
                    }
                    self.any(item);
                }
                self.out.push(b']');
            }
            JsonValueView::Object(entries) => {
                self.out.push(b'{');
                let Ok(()) = for_each_unique_key(entries, |index, key, value| {
                    if index > 0 {
                        self.out.push(b',');
                    }
                    self.string(key);
                    self.out.push(b':');
                    self.any(value);
                    Ok::<_, Infallible>(())
                });
                self.out.push(b'}');
            }
        }
    }

    fn bool(&mut self, value: bool) {
        self.out.extend_from_slice(if value { b"true" } else { b"false" });
    }

    #[inline]
    fn string(&mut self, text: &str) {
        if self.escape_free {
            push_plain_string(self.out, text);
        } else {
            push_string(self.out, text);
        }
    }
}

/// Appends a JSON string whose contents, written by `write`, need no escaping.
#[inline]
pub(super) fn push_quoted(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(b'"');
    write(out);
    out.push(b'"');
}

/// String equality that avoids a `memcmp` call for keys of up to 16 bytes.
#[inline]
fn keys_equal(a: &str, b: &str) -> bool {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    if a.len() != b.len() {
        return false;
    }
    match a.len() {
        0..4 => a.iter().eq(b),
        4..8 => a.first_chunk::<4>() == b.first_chunk() && a.last_chunk::<4>() == b.last_chunk(),
        8..=16 => a.first_chunk::<8>() == b.first_chunk() && a.last_chunk::<8>() == b.last_chunk(),
        _ => a == b,
    }
}

/// Calls `visit(index, key, value)` once per distinct key, in order of first occurrence and with the key's last value.
fn for_each_unique_key<'a, N, E>(
    entries: impl ExactSizeIterator<Item = (&'a str, N)> + Clone,
    mut visit: impl FnMut(usize, &'a str, N) -> Result<(), E>,
) -> Result<(), E> {
    if !has_duplicates(entries.clone()) {
        return entries.enumerate().try_for_each(|(index, (key, value))| visit(index, key, value));
    }
    let mut positions: HashMap<&str, usize> = HashMap::with_capacity(entries.len());
    let mut list: Vec<(&'a str, N)> = Vec::with_capacity(entries.len());
    for (key, value) in entries {
        match positions.entry(key) {
            Entry::Occupied(entry) => list[*entry.get()].1 = value,
            Entry::Vacant(entry) => {
                entry.insert(list.len());
                list.push((key, value));
            }
        }
    }
    list.into_iter().enumerate().try_for_each(|(index, (key, value))| visit(index, key, value))
}

fn has_duplicates<'a, N>(mut entries: impl ExactSizeIterator<Item = (&'a str, N)> + Clone) -> bool {
    if entries.len() >= HASH_KEYS_THRESHOLD {
        let mut seen = HashSet::with_capacity(entries.len());
        return entries.any(|(key, _)| !seen.insert(key));
    }
    while let Some((key, _)) = entries.next() {
        if entries.clone().any(|(other, _)| other == key) {
            return true;
        }
    }
    false
}
