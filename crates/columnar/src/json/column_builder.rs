//! Builds Arrow arrays from canonical JSON, one value at a time.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, BooleanBufferBuilder, FixedSizeBinaryArray, ListArray, MapArray,
    NullBufferBuilder, PrimitiveArray, StringArray, StructArray,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Date32Type, Decimal128Type, Field, Float32Type, Float64Type, Int32Type, Int64Type,
    TimestampMicrosecondType,
};
use arrow::error::ArrowError;
use streamcast_proto::{BinaryTextEncoding, Column, ColumnDataType, parse_date, parse_decimal, parse_timestamp};

use super::scanner::{JsonCursor, JsonScanError};

/// Parses the JSON values of one column into an Arrow array.
#[derive(Debug)]
pub(crate) struct ColumnBuilder {
    nullable: bool,
    slot_bits: u64,
    nulls: NullBufferBuilder,
    values: ColumnValueBuffer,
}

#[derive(Debug)]
enum ColumnValueBuffer {
    Bool(BooleanBufferBuilder),
    Int32(Vec<i32>),
    Int64(Vec<i64>),
    Float32(Vec<f32>),
    Float64(Vec<f64>),
    String(ByteStringBuffer),
    Timestamp(Vec<i64>),
    Date(Vec<i32>),
    Decimal { precision: u8, scale: u8, values: Vec<i128> },
    Binary { encoding: BinaryTextEncoding, strings: ByteStringBuffer },
    Fixed { encoding: BinaryTextEncoding, width: usize, bytes: Vec<u8> },
    Struct { key_prefixes: Vec<Box<[u8]>>, fields: Vec<ColumnBuilder> },
    Map { ends: Vec<i32>, keys: ByteStringBuffer, values: Box<ColumnBuilder> },
    List { ends: Vec<i32>, items: Box<ColumnBuilder> },
}

/// Concatenated byte strings with their end offsets, as in an Arrow string or binary array.
#[derive(Debug)]
struct ByteStringBuffer {
    ends: Vec<i32>,
    bytes: Vec<u8>,
}

const OFFSET_OVERFLOW: &str = "column data exceeds 2 GiB";

impl ByteStringBuffer {
    fn new() -> Self {
        Self { ends: vec![0], bytes: Vec::new() }
    }

    /// Records the end of the current byte string and returns its length in bytes.
    #[inline]
    fn end_string(&mut self, cursor: &JsonCursor<'_>) -> Result<u64, JsonScanError> {
        let before = self.ends[self.ends.len() - 1];
        let Ok(end) = i32::try_from(self.bytes.len()) else { return cursor.fail(OFFSET_OVERFLOW) };
        self.ends.push(end);
        Ok((end - before) as u64)
    }

    fn take(&mut self) -> (OffsetBuffer<i32>, Buffer) {
        (offsets(&mut self.ends), Buffer::from_vec(take_keeping_capacity(&mut self.bytes)))
    }
}

/// Moves the end positions of a column's strings or lists into an Arrow offset buffer, and resets `ends` to `[0]`.
fn offsets(ends: &mut Vec<i32>) -> OffsetBuffer<i32> {
    let taken = take_keeping_capacity(ends);
    ends.push(0);
    OffsetBuffer::new(ScalarBuffer::from(taken))
}

/// Like `mem::take`, but leaves a vector with capacity for as many values again, because the next record batch will
/// have a similar size.
pub(crate) fn take_keeping_capacity<T>(values: &mut Vec<T>) -> Vec<T> {
    let empty = Vec::with_capacity(values.len());
    std::mem::replace(values, empty)
}

impl ColumnBuilder {
    pub(crate) fn for_column(column: &Column) -> Self {
        Self::new(&column.kind, column.nullable)
    }

    fn new(kind: &ColumnDataType, nullable: bool) -> Self {
        let values = match kind {
            ColumnDataType::Bool => ColumnValueBuffer::Bool(BooleanBufferBuilder::new(0)),
            ColumnDataType::Int32 => ColumnValueBuffer::Int32(Vec::new()),
            ColumnDataType::Int64 | ColumnDataType::EpochTime(_) => ColumnValueBuffer::Int64(Vec::new()),
            ColumnDataType::Timestamp => ColumnValueBuffer::Timestamp(Vec::new()),
            ColumnDataType::Date => ColumnValueBuffer::Date(Vec::new()),
            &ColumnDataType::Decimal { precision, scale } => {
                ColumnValueBuffer::Decimal { precision, scale, values: Vec::new() }
            }
            ColumnDataType::Float32 => ColumnValueBuffer::Float32(Vec::new()),
            ColumnDataType::Float64 => ColumnValueBuffer::Float64(Vec::new()),
            ColumnDataType::String => ColumnValueBuffer::String(ByteStringBuffer::new()),
            ColumnDataType::Binary { encoding, width_bytes: None | Some(0) } => {
                ColumnValueBuffer::Binary { encoding: *encoding, strings: ByteStringBuffer::new() }
            }
            ColumnDataType::Binary { encoding, width_bytes: Some(width) } => {
                ColumnValueBuffer::Fixed { encoding: *encoding, width: *width as usize, bytes: Vec::new() }
            }
            ColumnDataType::Struct(fields) => ColumnValueBuffer::Struct {
                key_prefixes: fields.as_slice().iter().map(|field| field.key_prefix().into()).collect(),
                fields: fields.as_slice().iter().map(Self::for_column).collect(),
            },
            ColumnDataType::Map(element) => ColumnValueBuffer::Map {
                ends: vec![0],
                keys: ByteStringBuffer::new(),
                values: Box::new(Self::new(&element.kind, element.nullable)),
            },
            ColumnDataType::List(element) => {
                ColumnValueBuffer::List { ends: vec![0], items: Box::new(Self::new(&element.kind, element.nullable)) }
            }
        };
        Self { nullable, slot_bits: kind.slot_bits(), nulls: NullBufferBuilder::new(0), values }
    }

    /// Parses the JSON value at the cursor and appends it. Adds the value's variable-size Arrow footprint to `bits`.
    ///
    /// After an error the builder is inconsistent and must be discarded.
    #[inline]
    pub(crate) fn parse_value(&mut self, cursor: &mut JsonCursor<'_>, bits: &mut u64) -> Result<(), JsonScanError> {
        if cursor.peek() == Some(b'n') {
            return self.parse_null(cursor);
        }
        match &mut self.values {
            ColumnValueBuffer::Int64(values) => values.push(cursor.int()?),
            ColumnValueBuffer::Float64(values) => values.push(cursor.float()?),
            ColumnValueBuffer::String(strings) => {
                cursor.string(&mut strings.bytes)?;
                *bits += 8 * strings.end_string(cursor)?;
            }
            ColumnValueBuffer::Int32(values) => {
                let Ok(value) = i32::try_from(cursor.int()?) else {
                    return cursor.fail("integer overflows 32 bits");
                };
                values.push(value);
            }
            ColumnValueBuffer::Float32(values) => values.push(parse_f32(cursor)?),
            ColumnValueBuffer::Bool(values) => values.append(cursor.bool()?),
            ColumnValueBuffer::Timestamp(values) => match parse_timestamp(cursor.plain_string()?) {
                Ok(micros) => values.push(micros),
                Err(_) => return cursor.fail("invalid timestamp"),
            },
            ColumnValueBuffer::Date(values) => match parse_date(cursor.plain_string()?) {
                Ok(days) => values.push(days),
                Err(_) => return cursor.fail("invalid date"),
            },
            ColumnValueBuffer::Decimal { precision, scale, values } => {
                match parse_decimal(cursor.plain_string()?, *precision, *scale) {
                    Ok(unscaled) => values.push(unscaled),
                    Err(_) => return cursor.fail("invalid decimal"),
                }
            }
            ColumnValueBuffer::Binary { encoding, strings } => {
                parse_binary(*encoding, cursor, &mut strings.bytes)?;
                *bits += 8 * strings.end_string(cursor)?;
            }
            ColumnValueBuffer::Fixed { encoding, width, bytes } => {
                let before = bytes.len();
                parse_binary(*encoding, cursor, bytes)?;
                if bytes.len() - before != *width {
                    return cursor.fail("binary value has the wrong length");
                }
            }
            ColumnValueBuffer::Struct { key_prefixes, fields } => {
                for (key_prefix, field) in key_prefixes.iter().zip(fields) {
                    cursor.expect_bytes(key_prefix, "expected the next field")?;
                    field.parse_value(cursor, bits)?;
                }
                cursor.expect_bytes(b"}", "expected the end of an object")?;
            }
            ColumnValueBuffer::Map { ends, keys, values } => {
                let before = keys.ends.len();
                cursor.expect_bytes(b"{", "expected an object")?;
                if !cursor.eat_byte(b'}') {
                    loop {
                        cursor.string(&mut keys.bytes)?;
                        *bits += 8 * keys.end_string(cursor)?;
                        cursor.expect_bytes(b":", "expected a colon")?;
                        values.parse_value(cursor, bits)?;
                        *bits += values.slot_bits + 34;
                        if !cursor.eat_byte(b',') {
                            break;
                        }
                    }
                    cursor.expect_bytes(b"}", "expected the end of an object")?;
                }
                end_list(ends, keys.ends.len() - before, cursor)?;
            }
            ColumnValueBuffer::List { ends, items } => {
                let mut count = 0;
                cursor.expect_bytes(b"[", "expected an array")?;
                if !cursor.eat_byte(b']') {
                    loop {
                        items.parse_value(cursor, bits)?;
                        *bits += items.slot_bits;
                        count += 1;
                        if !cursor.eat_byte(b',') {
                            break;
                        }
                    }
                    cursor.expect_bytes(b"]", "expected the end of an array")?;
                }
                end_list(ends, count, cursor)?;
            }
        }
        self.nulls.append_non_null();
        Ok(())
    }

    /// Appends `text` verbatim to a string column and adds its size to `bits`.
    pub(crate) fn push_text(&mut self, text: &[u8], bits: &mut u64) -> Result<(), JsonScanError> {
        let cursor = JsonCursor::new(text);
        let ColumnValueBuffer::String(strings) = &mut self.values else {
            return cursor.fail("expected a string column");
        };
        strings.bytes.extend_from_slice(text);
        *bits += 8 * strings.end_string(&cursor)?;
        self.nulls.append_non_null();
        Ok(())
    }

    #[cold]
    fn parse_null(&mut self, cursor: &mut JsonCursor<'_>) -> Result<(), JsonScanError> {
        if !self.nullable {
            return cursor.fail("expected a non-null value");
        }
        cursor.expect_bytes(b"null", "expected null")?;
        self.push_null();
        Ok(())
    }

    /// Appends a null; for a struct column, also to each of its fields.
    fn push_null(&mut self) {
        match &mut self.values {
            ColumnValueBuffer::Bool(values) => values.append(false),
            ColumnValueBuffer::Int32(values) | ColumnValueBuffer::Date(values) => values.push(0),
            ColumnValueBuffer::Int64(values) | ColumnValueBuffer::Timestamp(values) => values.push(0),
            ColumnValueBuffer::Decimal { values, .. } => values.push(0),
            ColumnValueBuffer::Float32(values) => values.push(0.0),
            ColumnValueBuffer::Float64(values) => values.push(0.0),
            ColumnValueBuffer::String(ByteStringBuffer { ends, .. })
            | ColumnValueBuffer::Binary { strings: ByteStringBuffer { ends, .. }, .. }
            | ColumnValueBuffer::Map { ends, .. }
            | ColumnValueBuffer::List { ends, .. } => ends.push(ends[ends.len() - 1]),
            ColumnValueBuffer::Fixed { width, bytes, .. } => bytes.resize(bytes.len() + *width, 0),
            ColumnValueBuffer::Struct { fields, .. } => {
                // A null struct appends a null even to its non-nullable fields; Arrow ignores child values under a null
                // struct.
                fields.iter_mut().for_each(Self::push_null);
            }
        }
        self.nulls.append_null();
    }
}

impl ColumnBuilder {
    /// Returns the buffered values as an array of `field`'s type and resets the builder.
    ///
    /// # Errors
    /// If a string is not valid UTF-8 or `field` has a different type.
    pub(crate) fn finish(&mut self, field: &Field) -> Result<ArrayRef, ArrowError> {
        let nulls = self.nulls.finish();
        Ok(match &mut self.values {
            ColumnValueBuffer::Bool(values) => Arc::new(BooleanArray::new(values.finish(), nulls)),
            ColumnValueBuffer::Int32(values) => primitive::<Int32Type>(values, nulls),
            ColumnValueBuffer::Date(values) => primitive::<Date32Type>(values, nulls),
            ColumnValueBuffer::Int64(values) => primitive::<Int64Type>(values, nulls),
            ColumnValueBuffer::Float32(values) => primitive::<Float32Type>(values, nulls),
            ColumnValueBuffer::Float64(values) => primitive::<Float64Type>(values, nulls),
            ColumnValueBuffer::Timestamp(values) => parameterized::<TimestampMicrosecondType>(values, nulls, field)?,
            ColumnValueBuffer::Decimal { values, .. } => parameterized::<Decimal128Type>(values, nulls, field)?,
            ColumnValueBuffer::String(strings) => {
                let (offsets, bytes) = strings.take();
                Arc::new(StringArray::try_new(offsets, bytes, nulls)?)
            }
            ColumnValueBuffer::Binary { strings, .. } => {
                let (offsets, bytes) = strings.take();
                Arc::new(BinaryArray::try_new(offsets, bytes, nulls)?)
            }
            ColumnValueBuffer::Fixed { width, bytes, .. } => {
                let bytes = Buffer::from_vec(take_keeping_capacity(bytes));
                Arc::new(FixedSizeBinaryArray::try_new(*width as i32, bytes, nulls)?)
            }
            ColumnValueBuffer::Struct { fields, .. } => {
                let DataType::Struct(types) = field.data_type() else { return Err(type_mismatch(field)) };
                let arrays = fields.iter_mut().zip(types).map(|(builder, field)| builder.finish(field));
                Arc::new(StructArray::try_new(types.clone(), arrays.collect::<Result<_, _>>()?, nulls)?)
            }
            ColumnValueBuffer::Map { ends, keys, values } => {
                let DataType::Map(entries, _) = field.data_type() else { return Err(type_mismatch(field)) };
                let DataType::Struct(parts) = entries.data_type() else { return Err(type_mismatch(field)) };
                let (key_offsets, bytes) = keys.take();
                let keys: ArrayRef = Arc::new(StringArray::try_new(key_offsets, bytes, None)?);
                let entries_array = StructArray::try_new(parts.clone(), vec![keys, values.finish(&parts[1])?], None)?;
                Arc::new(MapArray::try_new(entries.clone(), offsets(ends), entries_array, nulls, false)?)
            }
            ColumnValueBuffer::List { ends, items } => {
                let DataType::List(item) = field.data_type() else { return Err(type_mismatch(field)) };
                Arc::new(ListArray::try_new(item.clone(), offsets(ends), items.finish(item)?, nulls)?)
            }
        })
    }
}

fn type_mismatch(field: &Field) -> ArrowError {
    ArrowError::SchemaError(format!("column {:?} was not built as {}", field.name(), field.data_type()))
}

fn primitive<T: ArrowPrimitiveType>(values: &mut Vec<T::Native>, nulls: Option<NullBuffer>) -> ArrayRef {
    Arc::new(PrimitiveArray::<T>::new(ScalarBuffer::from(take_keeping_capacity(values)), nulls))
}

/// Builds an array whose type has parameters (a time zone, or precision and scale), which are taken from `field`.
fn parameterized<T: ArrowPrimitiveType>(
    values: &mut Vec<T::Native>,
    nulls: Option<NullBuffer>,
    field: &Field,
) -> Result<ArrayRef, ArrowError> {
    if !PrimitiveArray::<T>::is_compatible(field.data_type()) {
        return Err(type_mismatch(field));
    }
    let array = PrimitiveArray::<T>::new(ScalarBuffer::from(take_keeping_capacity(values)), nulls);
    Ok(Arc::new(array.with_data_type(field.data_type().clone())))
}

/// Appends the end offset of a list or map with `count` items.
fn end_list(ends: &mut Vec<i32>, count: usize, cursor: &JsonCursor<'_>) -> Result<(), JsonScanError> {
    let end = i32::try_from(count).ok().and_then(|count| ends[ends.len() - 1].checked_add(count));
    let Some(end) = end else { return cursor.fail(OFFSET_OVERFLOW) };
    ends.push(end);
    Ok(())
}

/// Parses an `f32`, which canonical JSON prints as the `f64` it widens to.
fn parse_f32(cursor: &mut JsonCursor<'_>) -> Result<f32, JsonScanError> {
    let value = cursor.float()?;
    if f64::from(value as f32).to_bits() != value.to_bits() {
        return cursor.fail("number is not a 32-bit float");
    }
    Ok(value as f32)
}

fn parse_binary(
    encoding: BinaryTextEncoding,
    cursor: &mut JsonCursor<'_>,
    out: &mut Vec<u8>,
) -> Result<(), JsonScanError> {
    let text = cursor.plain_string()?;
    let decoded = std::str::from_utf8(text).ok().and_then(|text| encoding.decode(text, out));
    match decoded {
        Some(()) => Ok(()),
        None => cursor.fail("invalid base16 or base64"),
    }
}
