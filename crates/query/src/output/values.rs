//! The JSON text of result values, which all text formats use.

use std::io::Write as _;
use std::sync::{Arc, LazyLock};

use arrow::array::{Array, AsArray as _, RecordBatch};
use arrow::datatypes::{
    DataType, Decimal128Type, FieldRef, Float32Type, Float64Type, TimeUnit, TimestampMicrosecondType,
    TimestampNanosecondType,
};
use arrow::error::ArrowError;
use arrow::json::writer::{Encoder, EncoderFactory, EncoderOptions, NullableEncoder, make_encoder};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use streamcast_proto::json::push_f64;
use streamcast_proto::{TIMESTAMP_RANGE_MICROS, write_decimal, write_timestamp};

static OPTIONS: LazyLock<EncoderOptions> =
    LazyLock::new(|| EncoderOptions::default().with_explicit_nulls(true).with_encoder_factory(Arc::new(ValueEncoders)));

/// Returns an encoder for each column of `batch`.
pub(super) fn column_encoders(batch: &RecordBatch) -> Result<Vec<NullableEncoder<'_>>, ArrowError> {
    let columns = batch.schema_ref().fields().iter().zip(batch.columns());
    columns.map(|(field, array)| make_encoder(field, array, &OPTIONS)).collect()
}

/// Prints timestamps, decimals and floats as rows do. Arrow would print a decimal as a number, and infinity as null.
#[derive(Debug)]
struct ValueEncoders;

impl EncoderFactory for ValueEncoders {
    fn make_default_encoder<'a>(
        &self,
        _: &'a FieldRef,
        array: &'a dyn Array,
        _: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        let quoted = |format: Option<&'static str>| {
            let options = FormatOptions::new().with_timestamp_format(format).with_timestamp_tz_format(format);
            let formatter = ArrayFormatter::try_new(array, &options)?;
            Ok::<_, ArrowError>(encoder(move |row, out| drop(write!(out, "\"{}\"", formatter.value(row)))))
        };
        let encoder = match array.data_type() {
            DataType::Timestamp(unit @ (TimeUnit::Microsecond | TimeUnit::Nanosecond), zone)
                if let Some(encoder) = utc_timestamps(array, *unit, zone.as_deref()) =>
            {
                encoder
            }
            DataType::Decimal128(_, scale @ 0..) => {
                let values = array.as_primitive::<Decimal128Type>();
                encoder(move |row, out| {
                    out.push(b'"');
                    write_decimal(out, values.value(row), scale.cast_unsigned());
                    out.push(b'"');
                })
            }
            DataType::Timestamp(TimeUnit::Nanosecond, None) => quoted(Some("%Y-%m-%dT%H:%M:%S%.9f"))?,
            DataType::Timestamp(_, None) => quoted(Some("%Y-%m-%dT%H:%M:%S%.6f"))?,
            DataType::Timestamp(TimeUnit::Nanosecond, _) => quoted(Some("%Y-%m-%dT%H:%M:%S%.9fZ"))?,
            DataType::Timestamp(..) => quoted(Some("%Y-%m-%dT%H:%M:%S%.6fZ"))?,
            data_type if data_type.is_decimal() => quoted(None)?,
            DataType::Float64 => {
                let values = array.as_primitive::<Float64Type>();
                encoder(|row, out| push_float(out, values.value(row)))
            }
            DataType::Float32 => {
                encoder(|row, out| push_float(out, array.as_primitive::<Float32Type>().value(row).into()))
            }
            _ => return Ok(None),
        };
        Ok(Some(NullableEncoder::new(encoder, array.nulls().cloned())))
    }
}

/// Returns the rows' own printer for timestamps in UTC or without a zone, if their years have four digits. Arrow's
/// parses its format for every value.
fn utc_timestamps<'a>(array: &'a dyn Array, unit: TimeUnit, zone: Option<&str>) -> Option<Box<dyn Encoder + 'a>> {
    let (values, per_micro) = match unit {
        TimeUnit::Nanosecond => (array.as_primitive::<TimestampNanosecondType>().values(), 1000),
        _ => (array.as_primitive::<TimestampMicrosecondType>().values(), 1),
    };
    let is_ordinary = per_micro > 1 || values.iter().all(|micros| TIMESTAMP_RANGE_MICROS.contains(micros));
    let end: &[u8] = if zone.is_some() { b"Z\"" } else { b"\"" };
    (is_ordinary && matches!(zone, None | Some("UTC" | "+00:00"))).then(|| {
        encoder(move |row, out| {
            out.push(b'"');
            write_timestamp(out, values[row].div_euclid(per_micro));
            out.pop();
            if per_micro > 1 {
                out.extend([100, 10, 1].map(|place| b'0' + (values[row].rem_euclid(1000) / place % 10) as u8));
            }
            out.extend_from_slice(end);
        })
    })
}

fn push_float(out: &mut Vec<u8>, value: f64) {
    match value {
        f64::INFINITY => out.extend_from_slice(b"\"Infinity\""),
        f64::NEG_INFINITY => out.extend_from_slice(b"\"-Infinity\""),
        _ if value.is_nan() => out.extend_from_slice(b"\"NaN\""),
        _ => push_f64(out, value),
    }
}

fn encoder<'a>(encode: impl FnMut(usize, &mut Vec<u8>) + 'a) -> Box<dyn Encoder + 'a> {
    struct ClosureEncoder<F>(F);
    impl<F: FnMut(usize, &mut Vec<u8>)> Encoder for ClosureEncoder<F> {
        fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
            (self.0)(row, out);
        }
    }
    Box::new(ClosureEncoder(encode))
}
