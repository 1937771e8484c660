//! Exact conversion of dates, timestamps and text to `date` columns.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::datatypes::{DataType, Date32Type, Int64Type};
use chrono::NaiveTime;
use streamcast_proto::{DATE_RANGE_DAYS, ValueError};

use super::convert::{cast_exact, map_texts};
use super::options::IngestOptions;
use super::spelling::Spelling;
use super::time::epoch_unit;
use super::time_text::{TextZone, TimeText};

const SECONDS_PER_DAY: i64 = 86_400;

const HAS_CLOCK: &str = "is a date, but the value has a time of day";

/// Converts an array to `Date32`. Errors are phrases that follow the column's name.
///
/// A timestamp is accepted only at midnight and without a zone, which is how pandas holds dates.
pub(super) fn to_dates(array: &ArrayRef, spelling: Spelling, options: &IngestOptions) -> Result<ArrayRef, String> {
    let units_per_day = match array.data_type() {
        DataType::Date32 => 1,
        DataType::Date64 => SECONDS_PER_DAY * 1000,
        DataType::Timestamp(unit, None) => SECONDS_PER_DAY * epoch_unit(*unit).per_second(),
        _ => return Ok(Arc::new(map_texts::<Date32Type>(array, |text| text_to_date(text, spelling, options))?)),
    };
    let to_days = |count: i64| match i32::try_from(count / units_per_day) {
        _ if count % units_per_day != 0 => Err(HAS_CLOCK.to_owned()),
        Ok(days) if DATE_RANGE_DAYS.contains(&days) => Ok(days),
        _ => Err(out_of_range()),
    };
    let counts = cast_exact(array, &DataType::Int64)?;
    Ok(Arc::new(counts.as_primitive::<Int64Type>().try_unary::<_, Date32Type, _>(to_days)?))
}

/// Converts a date, or a timestamp at midnight without a zone, to days since the Unix epoch.
///
/// # Errors
/// A phrase that follows the column's name.
pub fn text_to_date(text: &str, spelling: Spelling, options: &IngestOptions) -> Result<i32, String> {
    let parsed = TimeText::parse(text, &options.time_formats);
    let parsed = parsed.ok_or("is not a date in a known format; see --time-format and --null")?;
    let time = spelling.read_time(&parsed, options)?;
    if time.time() != NaiveTime::MIN || !matches!(parsed.zone, TextZone::Absent) {
        return Err(HAS_CLOCK.to_owned());
    }
    let days = time.date().to_epoch_days();
    if DATE_RANGE_DAYS.contains(&days) { Ok(days) } else { Err(out_of_range()) }
}

fn out_of_range() -> String {
    format!("is not a date: {}", ValueError::TimeOutOfRange)
}
