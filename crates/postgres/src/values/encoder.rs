//! Encodes the values of a column, and the rows of a batch.

use std::io::Write as _;
use std::sync::LazyLock;

use arrow::array::{Array, ArrayRef, AsArray as _};
use arrow::buffer::NullBuffer;
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType, Date32Type, Decimal128Type, Decimal256Type, FieldRef, Float32Type, Float64Type,
    Int64Type, IntervalMonthDayNanoType, TimeUnit,
};
use arrow::error::ArrowError;
use arrow::json::writer::{EncoderOptions, make_encoder};
use data_encoding::HEXLOWER;
use streamcast_query::postgres::{PgScalar, PgType};

use super::numeric::{write_numeric, write_numeric_text};
use super::time::{EPOCH_DAYS, EPOCH_US, Interval, write_date, write_time, write_timestamp};

static JSON_OPTIONS: LazyLock<EncoderOptions> = LazyLock::new(|| EncoderOptions::default().with_explicit_nulls(true));

const STRICT: CastOptions<'static> =
    CastOptions { safe: false, format_options: arrow::util::display::FormatOptions::new() };

type Encode<'a> = Box<dyn FnMut(usize, &mut Vec<u8>) + 'a>;

pub(crate) struct ValueEncoder<'a> {
    nulls: Option<NullBuffer>,
    encode: Encode<'a>,
}

impl ValueEncoder<'_> {
    pub(crate) fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Appends a value that is not null.
    pub(crate) fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        (self.encode)(row, out);
    }

    /// Appends a value after its length, which is -1 for a null.
    fn encode_with_length(&mut self, row: usize, out: &mut Vec<u8>) {
        if self.is_null(row) {
            out.extend_from_slice(&(-1_i32).to_be_bytes());
        } else {
            with_length(out, 0, |out| self.encode(row, out));
        }
    }
}

/// Appends a length, and then what `write` appends. The length is its size plus `extra_bytes`.
pub(crate) fn with_length(out: &mut Vec<u8>, extra_bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    write(out);
    let length = (out.len() - start - 4 + extra_bytes) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Appends a message of the type `kind` for each row, in the layout that `DataRow` and binary `COPY` share. The first
/// message begins with `header`.
pub(crate) fn write_binary_rows(
    kind: u8,
    mut header: &[u8],
    columns: &mut [ValueEncoder<'_>],
    rows: usize,
    out: &mut Vec<u8>,
) {
    for row in 0..rows {
        out.push(kind);
        with_length(out, 4, |out| {
            out.extend_from_slice(std::mem::take(&mut header));
            out.extend_from_slice(&(columns.len() as i16).to_be_bytes());
            for column in columns.iter_mut() {
                column.encode_with_length(row, out);
            }
        });
    }
}

pub(crate) fn value_encoder<'a>(
    field: &'a FieldRef,
    array: &'a ArrayRef,
    is_binary: bool,
) -> Result<ValueEncoder<'a>, ArrowError> {
    let data_type = PgType::of(array.data_type());
    let encode: Encode<'a> = match array.data_type() {
        DataType::List(item) if data_type.is_array => {
            let lists = array.as_list::<i32>();
            let mut items = value_encoder(item, lists.values(), is_binary)?;
            let item_oid = PgType::from(data_type.scalar).oid();
            Box::new(move |row, out| {
                let rows = lists.offsets()[row] as usize..lists.offsets()[row + 1] as usize;
                if is_binary {
                    write_array(&mut items, rows, item_oid, out)
                } else {
                    write_array_text(&mut items, rows, out)
                }
            })
        }
        _ if data_type.scalar == PgScalar::Jsonb => {
            let mut json = make_encoder(field, array, &JSON_OPTIONS)?;
            Box::new(move |row, out| {
                // The binary form begins with its version.
                out.extend(is_binary.then_some(1));
                json.encode(row, out);
            })
        }
        _ => scalar_encoder(array, data_type.scalar, is_binary)?,
    };
    Ok(ValueEncoder { nulls: array.logical_nulls(), encode })
}

/// Converts `array` to `data_type`, whose values `T` stores, and writes them with `write`.
fn primitive<T: ArrowPrimitiveType>(
    array: &dyn Array,
    data_type: &DataType,
    write: impl Fn(T::Native, &mut Vec<u8>) + 'static,
) -> Result<Encode<'static>, ArrowError> {
    let values = cast_with_options(array, data_type, &STRICT)?.as_primitive::<T>().values().clone();
    Ok(Box::new(move |row, out| write(values[row], out)))
}

/// Writes a time or a duration in microseconds, which are PostgreSQL's precision. Nanoseconds are rounded down.
fn microseconds(
    array: &dyn Array,
    unit: TimeUnit,
    write: impl Fn(i64, &mut Vec<u8>) + 'static,
) -> Result<Encode<'static>, ArrowError> {
    let factor = match unit {
        TimeUnit::Second => 1_000_000,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1,
        TimeUnit::Nanosecond => {
            return primitive::<Int64Type>(array, &DataType::Int64, move |time, out| {
                write(time.div_euclid(1_000), out)
            });
        }
    };
    primitive::<Int64Type>(array, &DataType::Int64, move |time, out| write(time.saturating_mul(factor), out))
}

fn scalar_encoder(array: &ArrayRef, scalar: PgScalar, is_binary: bool) -> Result<Encode<'static>, ArrowError> {
    let standard = PgType::from(scalar).arrow();
    match (scalar, array.data_type().clone()) {
        (PgScalar::Bool, _) => {
            let values = array.as_boolean().values().clone();
            let forms = if is_binary { [0, 1] } else { *b"ft" };
            Ok(Box::new(move |row, out| out.push(forms[usize::from(values.value(row))])))
        }
        (PgScalar::Int2 | PgScalar::Int4 | PgScalar::Int8, _) => {
            let skipped = size_of::<i64>() - PgType::from(scalar).length() as usize;
            primitive::<Int64Type>(array, &DataType::Int64, move |value, out| match is_binary {
                true if skipped == 0 => out.extend_from_slice(&value.to_be_bytes()),
                true => out.extend_from_slice(&value.to_be_bytes()[skipped..]),
                false => out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes()),
            })
        }
        (PgScalar::Float4, _) => primitive::<Float32Type>(array, &standard, move |value, out| match is_binary {
            true => out.extend_from_slice(&value.to_be_bytes()),
            false => write_float(zmij::Buffer::new().format(value), out),
        }),
        (PgScalar::Float8, _) => primitive::<Float64Type>(array, &standard, move |value, out| match is_binary {
            true => out.extend_from_slice(&value.to_be_bytes()),
            false => write_float(zmij::Buffer::new().format(value), out),
        }),
        (_, decimal @ (DataType::Decimal128(_, scale) | DataType::Decimal256(_, scale))) => {
            let write = if is_binary { write_numeric } else { write_numeric_text };
            match decimal {
                DataType::Decimal128(..) => primitive::<Decimal128Type>(array, &decimal, move |value, out| {
                    write(itoa::Buffer::new().format(value), scale, out);
                }),
                _ => primitive::<Decimal256Type>(array, &decimal, move |value, out| {
                    write(&value.to_string(), scale, out)
                }),
            }
        }
        (PgScalar::Date, _) => primitive::<Date32Type>(array, &standard, move |days, out| match is_binary {
            true => out.extend_from_slice(&days.saturating_sub(EPOCH_DAYS).to_be_bytes()),
            false => write_date(days, out),
        }),
        (_, DataType::Time32(unit) | DataType::Time64(unit)) => {
            microseconds(array, unit, move |time, out| match is_binary {
                true => out.extend_from_slice(&time.to_be_bytes()),
                false => write_time(time.unsigned_abs(), out),
            })
        }
        (_, DataType::Timestamp(unit, zone)) => microseconds(array, unit, move |time, out| match is_binary {
            true => out.extend_from_slice(&time.saturating_sub(EPOCH_US).to_be_bytes()),
            false => write_timestamp(time, zone.is_some(), out),
        }),
        (_, DataType::Duration(unit)) => {
            microseconds(array, unit, move |span, out| Interval::of_duration(span).write(is_binary, out))
        }
        (PgScalar::Interval, _) => primitive::<IntervalMonthDayNanoType>(array, &standard, move |span, out| {
            Interval { months: span.months, days: span.days, microseconds: span.nanoseconds / 1_000 }
                .write(is_binary, out);
        }),
        (PgScalar::Bytea, _) => {
            let values = cast_with_options(array, &DataType::LargeBinary, &STRICT)?.as_binary::<i64>().clone();
            Ok(Box::new(move |row, out| match is_binary {
                true => out.extend_from_slice(values.value(row)),
                false => drop(write!(out, "\\x{}", HEXLOWER.encode_display(values.value(row)))),
            }))
        }
        _ => {
            let values = cast_with_options(array, &DataType::Utf8, &STRICT)?.as_string::<i32>().clone();
            Ok(Box::new(move |row, out| out.extend_from_slice(values.value(row).as_bytes())))
        }
    }
}

/// Takes the shortest text of a float, as Rust writes it.
fn write_float(text: &str, out: &mut Vec<u8>) {
    let text = match text {
        "inf" => "Infinity",
        "-inf" => "-Infinity",
        _ => text.strip_suffix(".0").unwrap_or(text),
    };
    out.extend_from_slice(text.as_bytes());
}

fn write_array(items: &mut ValueEncoder<'_>, rows: std::ops::Range<usize>, item_oid: u32, out: &mut Vec<u8>) {
    let has_nulls = rows.clone().any(|row| items.is_null(row));
    // The number of dimensions, the flags and the type, and then the length and the first index of each dimension.
    let header = [u32::from(!rows.is_empty()), u32::from(has_nulls), item_oid, rows.len() as u32, 1];
    out.extend(header[..if rows.is_empty() { 3 } else { 5 }].iter().flat_map(|word| word.to_be_bytes()));
    rows.for_each(|row| items.encode_with_length(row, out));
}

fn write_array_text(items: &mut ValueEncoder<'_>, rows: std::ops::Range<usize>, out: &mut Vec<u8>) {
    let mut text = Vec::new();
    out.push(b'{');
    for row in rows.clone() {
        out.extend((row > rows.start).then_some(b','));
        if items.is_null(row) {
            out.extend_from_slice(b"NULL");
            continue;
        }
        text.clear();
        items.encode(row, &mut text);
        let is_special = |byte: &u8| b"{},\"\\\x0b".contains(byte) || byte.is_ascii_whitespace();
        let quote =
            (text.is_empty() || text.eq_ignore_ascii_case(b"null") || text.iter().any(is_special)).then_some(b'"');
        out.extend(quote);
        for &byte in &text {
            out.extend(matches!(byte, b'"' | b'\\').then_some(b'\\'));
            out.push(byte);
        }
        out.extend(quote);
    }
    out.push(b'}');
}
