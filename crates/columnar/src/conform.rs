//! Casts Arrow arrays from other writers to the types and field names of a [`TableLayout`] without changing values.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray as _, FixedSizeBinaryArray, ListArray, MapArray, RecordBatch, StructArray, make_array,
    new_null_array,
};
use arrow::buffer::{BooleanBuffer, OffsetBuffer};
use arrow::compute::{CastOptions, cast_with_options, filter};
use arrow::datatypes::{DataType, Field, Fields, Float64Type, TimeUnit};
use arrow::error::ArrowError;
use arrow::util::display::FormatOptions;

use super::layout::{TableLayout, find_field};

/// Casts a batch to `layout`, matching columns by name. Missing nullable columns are filled with nulls.
pub fn batch(batch: &RecordBatch, layout: &TableLayout) -> Result<RecordBatch, String> {
    let schema = layout.arrow();
    let columns = schema.fields().iter().enumerate().map(|(at, field)| {
        match find_field(batch.schema_ref().fields(), field.name(), at) {
            Some(index) => array(batch.column(index), field),
            None => missing_column(field, batch.num_rows()),
        }
    });
    RecordBatch::try_new(schema.clone(), columns.collect::<Result<_, _>>()?).map_err(|error| error.to_string())
}

fn missing_column(field: &Field, rows: usize) -> Result<ArrayRef, String> {
    if field.is_nullable() {
        Ok(new_null_array(field.data_type(), rows))
    } else {
        Err(format!("column {:?} is missing", field.name()))
    }
}

/// A conversion that is applied to each scalar array, at any depth, before it is cast to its field's type.
pub(crate) type ScalarConversion<'a> = Option<&'a dyn Fn(&ArrayRef, &Field) -> Result<ArrayRef, String>>;

/// Casts an array to the type of `field`, recursing into nested types.
pub fn array(array: &ArrayRef, field: &Field) -> Result<ArrayRef, String> {
    array_with(array, field, None)
}

/// Like [`array()`], with a conversion of the scalar arrays.
pub fn array_with(array: &ArrayRef, field: &Field, convert: ScalarConversion<'_>) -> Result<ArrayRef, String> {
    let from = array.data_type();
    let is_scalar =
        !from.is_nested() && !matches!(from, DataType::Null | DataType::Dictionary(..) | DataType::RunEndEncoded(..));
    match convert {
        Some(convert) if is_scalar => return self::array(&convert(array, field)?, field),
        None if from == field.data_type() => return Ok(array.clone()),
        _ => {}
    }
    let recurse = |array: &ArrayRef, field: &Field| array_with(array, field, convert);
    let column_error = |error: ArrowError| format!("column {:?}: {error}", field.name());
    let is_bytes = |kind: &DataType| {
        matches!(kind, DataType::Binary | DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_))
    };
    match (array.data_type(), field.data_type()) {
        (DataType::Dictionary(_, values), _) => recurse(&cast(array, values).map_err(column_error)?, field),
        (DataType::RunEndEncoded(_, values), _) => {
            recurse(&cast(array, values.data_type()).map_err(column_error)?, field)
        }
        (DataType::Null, to) => Ok(new_null_array(to, array.len())),
        (DataType::Struct(_), DataType::Struct(fields)) => conform_struct(array.as_struct(), fields, field, convert),
        (DataType::List(_), DataType::List(item)) => {
            let list = array.as_list::<i32>();
            let (offsets, items) = visible_items(list).map_err(column_error)?;
            let items = recurse(&items, item)?;
            let list = ListArray::try_new(item.clone(), offsets, items, list.nulls().cloned());
            Ok(Arc::new(list.map_err(column_error)?))
        }
        (DataType::Map(_, _), DataType::Map(entries, _)) => {
            let map = array.as_map();
            let DataType::Struct(parts) = entries.data_type() else { return Err(cast_unsupported(array, field)) };
            let (offsets, keys) = trim_items(map.offsets(), map.keys());
            let (_, values) = trim_items(map.offsets(), map.values());
            let keys = recurse(&keys, &parts[0])?;
            let values = recurse(&values, &parts[1])?;
            let both = StructArray::try_new(parts.clone(), vec![keys, values], None).map_err(column_error)?;
            let map = MapArray::try_new(entries.clone(), offsets, both, map.nulls().cloned(), false);
            Ok(Arc::new(map.map_err(column_error)?))
        }
        (
            DataType::LargeList(inner)
            | DataType::FixedSizeList(inner, _)
            | DataType::ListView(inner)
            | DataType::LargeListView(inner),
            DataType::List(_),
        ) => {
            // Cast to a generic Arrow list type first, to force the list to be rebuilt. An array that already had the
            // table column's exact type would be returned unchanged, including any hidden items under null lists.
            let any = Field::new("", inner.data_type().clone(), true);
            recurse(&cast(array, &DataType::List(any.into())).map_err(column_error)?, field)
        }
        (DataType::Binary | DataType::LargeBinary | DataType::BinaryView, DataType::FixedSizeBinary(width)) => {
            to_fixed_size(&cast(array, &DataType::Binary).map_err(column_error)?, *width, field)
        }
        // Refuse to cast strings and numbers to a binary column: Arrow would copy their raw bytes instead of decoding
        // base16 or base64.
        (from, to) if is_bytes(to) && !is_bytes(from) => Err(cast_unsupported(array, field)),
        (from, to) if from.is_nested() || to.is_nested() => Err(cast_unsupported(array, field)),
        (_, to) => cast(array, to).map_err(column_error),
    }
}

fn cast_unsupported(array: &ArrayRef, field: &Field) -> String {
    format!("column {:?} cannot be cast from {} to {}", field.name(), array.data_type(), field.data_type())
}

/// Drops the list items that `offsets` does not reference; a sliced list array still holds the items of the whole
/// array.
fn trim_items(offsets: &OffsetBuffer<i32>, items: &ArrayRef) -> (OffsetBuffer<i32>, ArrayRef) {
    let (first, last) = (offsets[0], offsets[offsets.len() - 1]);
    if first == 0 && last as usize == items.len() {
        return (offsets.clone(), items.clone());
    }
    let rebased: Vec<i32> = offsets.iter().map(|end| end - first).collect();
    (OffsetBuffer::new(rebased.into()), items.slice(first as usize, (last - first) as usize))
}

/// Returns the offsets and items of the non-null lists only. A null fixed-size list still has items, with arbitrary
/// values.
fn visible_items(list: &ListArray) -> Result<(OffsetBuffer<i32>, ArrayRef), ArrowError> {
    let (offsets, items) = trim_items(list.offsets(), list.values());
    let lengths = || offsets.lengths().enumerate().map(|(at, length)| (length, list.is_valid(at)));
    if list.null_count() == 0 || lengths().all(|(length, is_valid)| is_valid || length == 0) {
        return Ok((offsets, items));
    }
    let visible: BooleanBuffer =
        lengths().flat_map(|(length, is_valid)| std::iter::repeat_n(is_valid, length)).collect();
    let offsets = OffsetBuffer::from_lengths(lengths().map(|(length, is_valid)| if is_valid { length } else { 0 }));
    Ok((offsets, filter(&items, &visible.into())?))
}

/// Lossless cast: fails instead of producing a null or a different number. Only `f64` to `f32` may round.
pub fn cast(array: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    let strict = |array: &ArrayRef, to: &DataType| {
        cast_with_options(array, to, &CastOptions { safe: false, ..CastOptions::default() })
    };
    let from = array.data_type();
    if let (DataType::Timestamp(unit, zone), DataType::Utf8) = (from, to) {
        return format_timestamps(array, *unit, zone.as_deref());
    }
    if matches!(from, DataType::Timestamp(..) | DataType::Duration(_)) && to.is_floating() {
        return cast(&strict(array, &DataType::Int64)?, to);
    }
    if from.is_decimal() && (to.is_floating() || *to == DataType::Utf8) {
        // Cast decimals through their text form, so that a decimal loaded from a file gives the same value as the same
        // number published as JSON.
        return strict(&strict(&widen_precision(array)?, &DataType::Utf8)?, to);
    }
    let converted = strict(array, to)?;
    // Fail if casting a duration to a string gave "<invalid>", which Arrow writes instead of returning an error when
    // the value overflows `i64` milliseconds.
    if matches!(from, DataType::Duration(_))
        && converted.as_string_opt::<i32>().is_some_and(|texts| texts.iter().any(|text| text == Some("<invalid>")))
    {
        return Err(ArrowError::CastError("duration is too long to format as a string".to_owned()));
    }
    let is_rounded = from.is_decimal() && to.is_integer() || from.is_numeric() && *to == DataType::Boolean;
    if is_rounded && strict(&converted, from)?.to_data() != array.to_data() {
        return Err(ArrowError::CastError(format!("value has no exact representation as {to}")));
    }
    if (from.is_floating() && to.is_integer()) || (from.is_integer() && to.is_floating()) {
        let back = strict(&converted, from)?;
        let (before, after) = (strict(array, &DataType::Float64)?, strict(&back, &DataType::Float64)?);
        let pairs = before.as_primitive::<Float64Type>().iter().zip(after.as_primitive::<Float64Type>());
        let integers = from
            .is_integer()
            .then(|| Ok::<_, ArrowError>(strict(array, &DataType::Int64)? == strict(&back, &DataType::Int64)?));
        if !pairs.into_iter().all(|(before, after)| before == after) || !integers.transpose()?.unwrap_or(true) {
            return Err(ArrowError::CastError(format!("value has no exact representation as {to}")));
        }
    }
    Ok(converted)
}

/// Raises a decimal array's declared precision before formatting. Some writers exceed the declared precision, and Arrow
/// would drop the extra digits.
fn widen_precision(array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    let unbounded = match array.data_type() {
        DataType::Decimal32(_, scale) => DataType::Decimal32(u8::MAX, *scale),
        DataType::Decimal64(_, scale) => DataType::Decimal64(u8::MAX, *scale),
        DataType::Decimal128(_, scale) => DataType::Decimal128(u8::MAX, *scale),
        DataType::Decimal256(_, scale) => DataType::Decimal256(u8::MAX, *scale),
        other => other.clone(),
    };
    Ok(make_array(array.to_data().into_builder().data_type(unbounded).build()?))
}

/// Formats timestamps like pyarrow: `2026-01-01 00:00:00.000000`, plus `Z` or an offset if they have a time zone.
/// Timestamps in a named zone are printed in UTC.
fn format_timestamps(array: &ArrayRef, unit: TimeUnit, zone: Option<&str>) -> Result<ArrayRef, ArrowError> {
    let is_utc = zone.is_some_and(|zone| zone.starts_with(char::is_alphabetic));
    let fraction = match unit {
        TimeUnit::Second => "",
        TimeUnit::Millisecond => "%.3f",
        TimeUnit::Microsecond => "%.6f",
        TimeUnit::Nanosecond => "%.9f",
    };
    let end = if is_utc { "Z" } else { "%z" };
    let (plain, zoned) = (format!("%Y-%m-%d %H:%M:%S{fraction}"), format!("%Y-%m-%d %H:%M:%S{fraction}{end}"));
    let formats = FormatOptions::new().with_timestamp_format(Some(&plain)).with_timestamp_tz_format(Some(&zoned));
    let options = CastOptions { safe: false, format_options: formats };
    if is_utc {
        // Relabel the timestamps' time zone as +00:00, because this Arrow build has no time zone database. The instants
        // stay the same.
        let utc = DataType::Timestamp(unit, Some("+00:00".into()));
        let array = make_array(array.to_data().into_builder().data_type(utc).build()?);
        return cast_with_options(&array, &DataType::Utf8, &options);
    }
    cast_with_options(array, &DataType::Utf8, &options)
}

fn conform_struct(
    array: &StructArray,
    fields: &Fields,
    field: &Field,
    convert: ScalarConversion<'_>,
) -> Result<ArrayRef, String> {
    let mut names = array.column_names().into_iter().enumerate();
    if let Some((_, unknown)) = names.find(|(at, name)| find_field(fields, name, *at).is_none()) {
        return Err(format!("column {:?} has no field {unknown:?}", field.name()));
    }
    if array.column_names().into_iter().collect::<HashSet<_>>().len() < array.num_columns() {
        return Err(format!("column {:?} has duplicate field names", field.name()));
    }
    let columns = fields.iter().enumerate().map(|(at, field)| match find_field(array.fields(), field.name(), at) {
        Some(index) => array_with(array.column(index), field, convert),
        None => missing_column(field, array.len()),
    });
    let columns = columns.collect::<Result<_, _>>()?;
    let array = StructArray::try_new_with_length(fields.clone(), columns, array.nulls().cloned(), array.len());
    Ok(Arc::new(array.map_err(|error| format!("column {:?}: {error}", field.name()))?))
}

fn to_fixed_size(array: &ArrayRef, width: i32, field: &Field) -> Result<ArrayRef, String> {
    let values = array.as_binary::<i32>();
    let column_error = |error: ArrowError| format!("column {:?}: {error}", field.name());
    let array = FixedSizeBinaryArray::try_from_sparse_iter_with_size(values.iter(), width).map_err(column_error)?;
    Ok(Arc::new(array))
}

#[cfg(test)]
mod tests {
    use arrow::array::{StringArray, TimestampMicrosecondArray, TimestampSecondArray};

    use super::*;

    #[test]
    fn only_binary_casts_to_binary_and_null_casts_to_any_type() {
        let bytes = Field::new("b", DataType::Binary, true);
        let timestamp: ArrayRef = Arc::new(TimestampMicrosecondArray::from(vec![1_700_000_000_123_456]));
        assert!(array(&(Arc::new(StringArray::from(vec!["dead"])) as ArrayRef), &bytes).is_err());
        assert!(
            array(&timestamp, &bytes).is_err() && array(&timestamp, &Field::new("f", DataType::Float32, true)).is_err()
        );
        let list = Field::new_list("l", bytes.clone(), true);
        for field in [bytes, list] {
            assert_eq!(array(&new_null_array(&DataType::Null, 3), &field).expect("nulls").null_count(), 3);
        }
    }

    #[test]
    fn timestamps_are_formatted_like_pyarrow() {
        let text = Field::new("at", DataType::Utf8, true);
        let us = 1_767_225_600_123_456;
        let micros = |zone: Option<&str>| -> ArrayRef {
            let array = TimestampMicrosecondArray::from(vec![Some(us), None]);
            Arc::new(match zone {
                Some(zone) => array.with_timezone(zone),
                None => array,
            })
        };
        let seconds: ArrayRef = Arc::new(TimestampSecondArray::from(vec![Some(us / 1_000_000), None]));
        for (given, expected) in [
            (micros(None), "2026-01-01 00:00:00.123456"),
            (micros(Some("UTC")), "2026-01-01 00:00:00.123456Z"),
            (micros(Some("+01:00")), "2026-01-01 01:00:00.123456+0100"),
            (seconds, "2026-01-01 00:00:00"),
        ] {
            let converted = array(&given, &text).expect("text");
            assert_eq!(converted.as_ref(), &StringArray::from(vec![Some(expected), None]) as &dyn Array);
        }
    }
}
