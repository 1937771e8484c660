//! Prints Arrow arrays as canonical JSON, identical to the bytes sent to live subscribers
//! (docs/reference/column-types.md, "Canonical encoding").

use arrow::array::{
    Array, ArrayRef, AsArray as _, BinaryArray, BooleanArray, Date32Array, Decimal128Array, FixedSizeBinaryArray,
    Float32Array, Float64Array, Int32Array, Int64Array, StringArray, TimestampMicrosecondArray,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::{
    Date32Type, Decimal128Type, Float32Type, Float64Type, Int32Type, Int64Type, TimestampMicrosecondType,
};
use streamcast_proto::json::{push_f64, push_i64, push_string};
use streamcast_proto::{BinaryTextEncoding, Column, ColumnDataType, write_date, write_decimal, write_timestamp};

/// Prints the values of one Arrow column as canonical JSON.
#[derive(Debug)]
pub struct ColumnJsonPrinter {
    nulls: Option<NullBuffer>,
    values: DowncastArrowArray,
}

#[derive(Debug)]
enum DowncastArrowArray {
    Bool(BooleanArray),
    Int32(Int32Array),
    Int64(Int64Array),
    Float32(Float32Array),
    Float64(Float64Array),
    String(StringArray),
    Timestamp(TimestampMicrosecondArray),
    Date(Date32Array),
    Decimal { values: Decimal128Array, scale: u8 },
    Binary(BinaryArray, BinaryTextEncoding),
    Fixed(FixedSizeBinaryArray, BinaryTextEncoding),
    Struct(Vec<(Box<[u8]>, ColumnJsonPrinter)>),
    Map { offsets: OffsetBuffer<i32>, keys: StringArray, values: Box<ColumnJsonPrinter> },
    List { offsets: OffsetBuffer<i32>, items: Box<ColumnJsonPrinter> },
}

impl ColumnJsonPrinter {
    /// Creates a printer for `array`, which must have the layout's Arrow type for `column`.
    ///
    /// # Errors
    /// If the array has a different type.
    pub fn for_column(column: &Column, array: &ArrayRef) -> Result<Self, String> {
        Self::new(&column.kind, column.nullable, array)
            .ok_or_else(|| format!("column {:?} has unexpected type {}", column.name, array.data_type()))
    }

    fn new(kind: &ColumnDataType, nullable: bool, array: &ArrayRef) -> Option<Self> {
        let values = match kind {
            ColumnDataType::Bool => DowncastArrowArray::Bool(array.as_boolean_opt()?.clone()),
            ColumnDataType::Int32 => DowncastArrowArray::Int32(array.as_primitive_opt::<Int32Type>()?.clone()),
            ColumnDataType::Timestamp => {
                DowncastArrowArray::Timestamp(array.as_primitive_opt::<TimestampMicrosecondType>()?.clone())
            }
            ColumnDataType::Date => DowncastArrowArray::Date(array.as_primitive_opt::<Date32Type>()?.clone()),
            &ColumnDataType::Decimal { scale, .. } => {
                let values = array.as_primitive_opt::<Decimal128Type>()?.clone();
                (values.scale() == scale.cast_signed()).then_some(DowncastArrowArray::Decimal { values, scale })?
            }
            ColumnDataType::Int64 | ColumnDataType::EpochTime(_) => {
                DowncastArrowArray::Int64(array.as_primitive_opt::<Int64Type>()?.clone())
            }
            ColumnDataType::Float32 => DowncastArrowArray::Float32(array.as_primitive_opt::<Float32Type>()?.clone()),
            ColumnDataType::Float64 => DowncastArrowArray::Float64(array.as_primitive_opt::<Float64Type>()?.clone()),
            ColumnDataType::String => DowncastArrowArray::String(array.as_string_opt::<i32>()?.clone()),
            ColumnDataType::Binary { encoding, width_bytes: None | Some(0) } => {
                DowncastArrowArray::Binary(array.as_binary_opt::<i32>()?.clone(), *encoding)
            }
            ColumnDataType::Binary { encoding, .. } => {
                DowncastArrowArray::Fixed(array.as_fixed_size_binary_opt()?.clone(), *encoding)
            }
            ColumnDataType::Struct(fields) => {
                let arrays = array.as_struct_opt()?.columns();
                let printers = fields.as_slice().iter().zip(arrays).map(|(field, array)| {
                    Some((field.key_prefix().into(), Self::new(&field.kind, field.nullable, array)?))
                });
                DowncastArrowArray::Struct(printers.collect::<Option<_>>()?)
            }
            ColumnDataType::Map(element) => {
                let map = array.as_map_opt()?;
                DowncastArrowArray::Map {
                    offsets: map.offsets().clone(),
                    keys: map.keys().as_string_opt::<i32>()?.clone(),
                    values: Box::new(Self::new(&element.kind, element.nullable, map.values())?),
                }
            }
            ColumnDataType::List(element) => {
                let list = array.as_list_opt::<i32>()?;
                DowncastArrowArray::List {
                    offsets: list.offsets().clone(),
                    items: Box::new(Self::new(&element.kind, element.nullable, list.values())?),
                }
            }
        };
        // Ignore the null bitmap of a non-nullable field: it only has nulls under a null parent, whose children are
        // never printed.
        let nulls = array.nulls().filter(|nulls| nullable && nulls.null_count() > 0).cloned();
        Some(Self { nulls, values })
    }

    /// Appends the JSON value of row `row` to `out`.
    #[inline]
    pub fn push(&self, row: usize, out: &mut Vec<u8>) {
        if self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) {
            out.extend_from_slice(b"null");
            return;
        }
        match &self.values {
            DowncastArrowArray::Int64(values) => push_i64(out, values.value(row)),
            DowncastArrowArray::Float64(values) => push_finite(out, values.value(row)),
            DowncastArrowArray::String(values) => push_string(out, values.value(row)),
            DowncastArrowArray::Int32(values) => push_i64(out, i64::from(values.value(row))),
            DowncastArrowArray::Float32(values) => push_finite(out, f64::from(values.value(row))),
            DowncastArrowArray::Bool(values) => {
                out.extend_from_slice(if values.value(row) { b"true" } else { b"false" });
            }
            DowncastArrowArray::Timestamp(values) => push_quoted(out, |out| write_timestamp(out, values.value(row))),
            DowncastArrowArray::Date(values) => push_quoted(out, |out| write_date(out, values.value(row))),
            DowncastArrowArray::Decimal { values, scale } => {
                push_quoted(out, |out| write_decimal(out, values.value(row), *scale));
            }
            DowncastArrowArray::Binary(values, encoding) => push_bytes(out, values.value(row), *encoding),
            DowncastArrowArray::Fixed(values, encoding) => push_bytes(out, values.value(row), *encoding),
            DowncastArrowArray::Struct(fields) => {
                for (key_prefix, printer) in fields {
                    out.extend_from_slice(key_prefix);
                    printer.push(row, out);
                }
                out.push(b'}');
            }
            DowncastArrowArray::Map { offsets, keys, values } => {
                out.push(b'{');
                let (start, end) = (offsets[row] as usize, offsets[row + 1] as usize);
                for index in start..end {
                    if index > start {
                        out.push(b',');
                    }
                    push_string(out, keys.value(index));
                    out.push(b':');
                    values.push(index, out);
                }
                out.push(b'}');
            }
            DowncastArrowArray::List { offsets, items } => {
                out.push(b'[');
                let (start, end) = (offsets[row] as usize, offsets[row + 1] as usize);
                for index in start..end {
                    if index > start {
                        out.push(b',');
                    }
                    items.push(index, out);
                }
                out.push(b']');
            }
        }
    }
}

/// Prints NaN and infinity, which only files of other writers can contain, as `null`.
#[inline]
fn push_finite(out: &mut Vec<u8>, value: f64) {
    if value.is_finite() {
        push_f64(out, value);
    } else {
        out.extend_from_slice(b"null");
    }
}

fn push_bytes(out: &mut Vec<u8>, bytes: &[u8], encoding: BinaryTextEncoding) {
    push_quoted(out, |out| encoding.encode(bytes, out));
}

/// Appends a JSON string whose contents, written by `write`, need no escaping.
#[inline]
fn push_quoted(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(b'"');
    write(out);
    out.push(b'"');
}
