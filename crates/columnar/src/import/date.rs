//! Exact conversion of dates, timestamps and text to `date` columns.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::{DataType, Date32Type, Int64Type};
use streamcast_proto::{DATE_RANGE_DAYS, ValueError, parse_date};

use super::convert::{cast_exact, map_texts};
use super::time::epoch_unit;

const SECONDS_PER_DAY: i64 = 86_400;

/// Converts an array to `Date32`. Errors are phrases that follow the column's name.
///
/// A timestamp is accepted only at midnight and without a zone, which is how pandas holds dates.
pub(super) fn to_dates(array: &ArrayRef) -> Result<ArrayRef, String> {
    let invalid = |error: ValueError| format!("is not a date: {error}");
    let units_per_day = match array.data_type() {
        DataType::Date32 => 1,
        DataType::Date64 => SECONDS_PER_DAY * 1000,
        DataType::Timestamp(unit, None) => SECONDS_PER_DAY * epoch_unit(*unit).per_second(),
        _ => return Ok(Arc::new(map_texts::<Date32Type>(array, |text| parse_date(text.as_bytes()).map_err(invalid))?)),
    };
    let to_days = |count: i64| match i32::try_from(count / units_per_day) {
        _ if count % units_per_day != 0 => Err("is a date, but the value has a time of day".to_owned()),
        Ok(days) if DATE_RANGE_DAYS.contains(&days) => Ok(days),
        _ => Err(invalid(ValueError::TimeOutOfRange)),
    };
    let counts = cast_exact(array, &DataType::Int64)?;
    Ok(Arc::new(counts.as_primitive::<Int64Type>().try_unary::<_, Date32Type, _>(to_days)?))
}
