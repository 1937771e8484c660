//! Coercion of timestamps, dates and intervals.
//!
//! Values meet in microseconds, which cover the years up to 9999, or in nanoseconds if one of them has those.
//! DataFusion would truncate an interval to the unit of a timestamp, and read every constant in nanoseconds, which end
//! in the year 2262.

use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::compute::kernels::cast_utils::string_to_datetime;
use arrow::datatypes::DataType::{Date32, Duration, Interval, Timestamp};
use arrow::datatypes::TimeUnit::{Microsecond, Nanosecond};
use arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use datafusion::common::{ScalarValue, plan_datafusion_err, plan_err};
use datafusion::error::Result;

use super::coercion::{Operand, Purpose, any};
use super::functions::{check_named_zone, interval_length, without_late_zones};
use crate::scan::UTC;

const NANOS_PER_MICRO: i64 = 1000;

fn is_timestamp(data_type: &DataType) -> bool {
    matches!(data_type, Timestamp(..))
}

fn is_span(data_type: &DataType) -> bool {
    matches!(data_type, Duration(_) | Interval(_))
}

/// Converts operands, of which at least one is temporal, to their common type.
pub(super) fn unify(operands: &mut [Operand<'_>], purpose: Purpose) -> Result<()> {
    if any(operands, is_span) {
        // Arrow compares intervals field by field, so that 25 hours would be less than a day.
        if purpose == Purpose::Comparison || any(operands, |it| matches!(it, Duration(_))) {
            to_durations(operands)?;
        }
        return Ok(());
    }
    if any(operands, |it| *it == Date32) && any(operands, DataType::is_numeric) {
        return plan_err!("a DATE and a number have no common type; write a date as '2025-03-04'");
    }
    // A date would drop the time of day from the text.
    let has_time_of_day = |operand: &Operand<'_>| operand.text().is_some_and(|text| text.contains(':'));
    let needs_timestamps =
        any(operands, is_timestamp) || (any(operands, |it| *it == Date32) && operands.iter().any(has_time_of_day));
    if !needs_timestamps && any(operands, |it| *it == Date32) {
        operands.iter_mut().filter(|operand| operand.text().is_some()).for_each(|operand| operand.cast(&Date32));
    }
    if !needs_timestamps || operands.iter().all(|operand| operand.data_type == operands[0].data_type) {
        return Ok(());
    }
    let zone = any(operands, |it| matches!(it, Timestamp(_, Some(_)))).then(|| Arc::from(UTC));
    for operand in operands.iter_mut() {
        parse_timestamp(operand, zone.clone())?;
    }
    // Text that is not a literal may have nanoseconds.
    let unit = if any(operands, DataType::is_string) { Nanosecond } else { finest_unit(operands) };
    for operand in operands {
        if purpose == Purpose::Comparison
            && unit == Nanosecond
            && let Some(nanos) = saturated_nanos(operand)
        {
            operand.replace(ScalarValue::TimestampNanosecond(Some(nanos), zone.clone()));
        } else if matches!(operand.data_type, Timestamp(..) | Date32) || operand.data_type.is_string() {
            operand.cast(&Timestamp(unit, zone.clone()));
        }
    }
    Ok(())
}

/// Prepares the operands of `+` or `-`.
pub(super) fn coerce_arithmetic(operands: &mut [Operand<'_>]) -> Result<()> {
    if !any(operands, is_span) {
        // A number is a number of days.
        return if any(operands, DataType::is_numeric) { Ok(()) } else { unify(operands, Purpose::Result) };
    }
    let is_whole_days = |operand: &Operand<'_>| matches!(operand.literal(), Some(ScalarValue::IntervalMonthDayNano(Some(span))) if span.nanoseconds == 0);
    let keeps_dates = operands.iter().any(is_whole_days);
    let unit = finest_unit(operands);
    for operand in operands {
        match operand.data_type.clone() {
            Timestamp(_, zone) => operand.cast(&Timestamp(unit, zone)),
            Duration(_) => operand.cast(&Duration(unit)),
            Date32 if !keeps_dates => operand.cast(&Timestamp(unit, None)),
            _ => {}
        }
    }
    Ok(())
}

/// Converts a timestamp in seconds or milliseconds to microseconds.
pub(super) fn refine(operand: &mut Operand<'_>) {
    if let Timestamp(unit, zone) = operand.data_type.clone() {
        operand.cast(&Timestamp(unit.max(Microsecond), zone));
    }
}

/// Makes text that is read as a time fail if Arrow would apply its zone wrongly.
pub(super) fn check_zones(operand: &mut Operand<'_>) -> Result<()> {
    if let Some(text) = operand.text() {
        return check_named_zone(text);
    }
    if operand.data_type.is_string() {
        *operand.expr = without_late_zones(std::mem::take(operand.expr));
    }
    Ok(())
}

/// Replaces a string literal with its timestamp, in microseconds unless it has more digits.
pub(super) fn parse_timestamp(operand: &mut Operand<'_>, zone: Option<Arc<str>>) -> Result<()> {
    check_zones(operand)?;
    let Some(text) = operand.text() else { return Ok(()) };
    let mut complete = text.trim().to_owned();
    // Arrow's parser requires seconds.
    let minute_end = "2025-01-01 00:00".len();
    if let Some((start, rest)) = complete.split_at_checked(minute_end)
        && start.as_bytes()[minute_end - 3] == b':'
        && !rest.starts_with(':')
    {
        complete.insert_str(minute_end, ":00");
    }
    let invalid = || plan_datafusion_err!("'{text}' is not a timestamp such as '2025-03-04 09:30:00'");
    let time = string_to_datetime(&UTC.parse::<Tz>()?, &complete).map_err(|_| invalid())?;
    let value = if i64::from(time.timestamp_subsec_nanos()) % NANOS_PER_MICRO == 0 {
        ScalarValue::TimestampMicrosecond(Some(time.timestamp_micros()), zone)
    } else {
        let out_of_range = || plan_datafusion_err!("'{text}' is out of range for a timestamp with nanoseconds");
        ScalarValue::TimestampNanosecond(Some(time.timestamp_nanos_opt().ok_or_else(out_of_range)?), zone)
    };
    operand.replace(value);
    Ok(())
}

/// Refuses an interval without a unit, which Arrow would read as months.
pub(super) fn check_interval(text: Option<&str>) -> Result<()> {
    match text.filter(|text| text.trim().parse::<f64>().is_ok()) {
        Some(number) => plan_err!("an interval needs a unit, as in INTERVAL '{number} seconds'"),
        None => Ok(()),
    }
}

fn finest_unit(operands: &[Operand<'_>]) -> TimeUnit {
    let has_nanoseconds = |operand: &Operand<'_>| match (&operand.data_type, operand.literal()) {
        (_, Some(ScalarValue::IntervalMonthDayNano(Some(span)))) => span.nanoseconds % NANOS_PER_MICRO != 0,
        (Timestamp(unit, _) | Duration(unit), _) => *unit == Nanosecond,
        _ => false,
    };
    if operands.iter().any(has_nanoseconds) { Nanosecond } else { Microsecond }
}

/// Returns a constant time in nanoseconds. One that is out of their range still compares as earlier or later.
fn saturated_nanos(operand: &Operand<'_>) -> Option<i64> {
    match operand.literal()? {
        ScalarValue::TimestampMicrosecond(Some(micros), _) => Some(micros.saturating_mul(NANOS_PER_MICRO)),
        ScalarValue::Date32(Some(days)) => Some(i64::from(days).saturating_mul(86_400_000_000_000)),
        _ => None,
    }
}

fn to_durations(operands: &mut [Operand<'_>]) -> Result<()> {
    for operand in operands.iter_mut().filter(|operand| operand.text().is_some()) {
        check_interval(operand.text())?;
        operand.cast(&Interval(IntervalUnit::MonthDayNano));
    }
    let is_computed_interval = |it: &Operand<'_>| matches!(it.data_type, Interval(_)) && it.literal().is_none();
    let unit = if operands.iter().any(is_computed_interval) { Nanosecond } else { finest_unit(operands) };
    for operand in operands {
        match operand.data_type {
            Duration(_) => operand.cast(&Duration(unit)),
            Interval(_) => {
                *operand.expr = interval_length(std::mem::take(operand.expr), unit);
                operand.data_type = Duration(unit);
            }
            _ => {}
        }
    }
    Ok(())
}
