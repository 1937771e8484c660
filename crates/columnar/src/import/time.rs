//! Exact conversion of timestamps, dates, text and numbers to `date-time` and `epoch-*` columns.

use std::cell::Cell;
use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array};
use arrow::compute::kernels::cast_utils::string_to_datetime;
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use chrono::{DateTime, Offset as _, TimeZone as _, Utc};
use streamcast_proto::{ColumnDataType, EpochUnit, MAX_DECIMAL_PRECISION, TIMESTAMP_RANGE_MICROS, parse_decimal};

use super::convert::{cast_exact, map_texts};
use super::options::{IngestOptions, IngestTimeZone};

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Length of `2025-03-04`.
const DATE_BYTES: usize = 10;

/// Length of `2025-03-04 05:06`.
const MINUTE_BYTES: usize = 16;

/// Converts the values of one time column. Errors are phrases that follow the column's name.
pub struct TimeConverter<'a> {
    unit: EpochUnit,
    is_epoch: bool,
    column: &'a str,
    options: &'a IngestOptions,
    has_warned: Cell<bool>,
}

impl<'a> TimeConverter<'a> {
    /// `kind` is `Timestamp` or `EpochTime`.
    pub fn new(kind: &ColumnDataType, column: &'a str, options: &'a IngestOptions) -> Self {
        let (unit, is_epoch) = match kind {
            ColumnDataType::EpochTime(unit) => (*unit, true),
            _ => (EpochUnit::Microseconds, false),
        };
        Self { unit, is_epoch, column, options, has_warned: Cell::new(false) }
    }

    /// Converts an array to `Int64` values in the column's unit.
    pub(crate) fn convert_array(&self, array: &ArrayRef) -> Result<ArrayRef, String> {
        let (array, unit) = match array.data_type() {
            DataType::Date32 | DataType::Date64 => {
                return self.convert_array(&cast_exact(array, &DataType::Timestamp(TimeUnit::Millisecond, None))?);
            }
            DataType::Timestamp(unit, None) if let Some(IngestTimeZone(zone)) = self.options.time_zone => {
                let convert = |value: i64| {
                    let nanos = from_local(i128::from(value) * nanos_per(epoch_unit(*unit)), zone);
                    self.convert_nanos(
                        nanos.ok_or_else(|| format!("has a time that is skipped or repeated in {zone}"))?,
                    )
                };
                let values = cast_exact(array, &DataType::Int64)?;
                return Ok(Arc::new(values.as_primitive::<Int64Type>().try_unary::<_, Int64Type, _>(convert)?));
            }
            DataType::Timestamp(unit, zone) => {
                if zone.is_none() && array.null_count() < array.len() {
                    self.warn_about_utc();
                }
                (array.clone(), epoch_unit(*unit))
            }
            kind if kind.is_integer() && array.null_count() < array.len() => (array.clone(), self.number_unit()?),
            _ => return Ok(Arc::new(map_texts::<Int64Type>(array, |text| self.convert_text(text))?)),
        };
        let values = cast_exact(&array, &DataType::Int64)?;
        let converted: Int64Array = values
            .as_primitive::<Int64Type>()
            .try_unary(|value| self.convert_nanos(i128::from(value) * nanos_per(unit)))?;
        Ok(Arc::new(converted))
    }

    /// Converts an ISO 8601 timestamp or a number to the column's unit.
    pub fn convert_text(&self, text: &str) -> Result<i64, String> {
        if let Some((nanos, has_zone)) = parse_time(text, self.options.time_zone) {
            if !has_zone && self.options.time_zone.is_none() {
                self.warn_about_utc();
            }
            return self.convert_nanos(nanos);
        }
        if text.parse::<f64>().is_err() {
            return Err(match self.options.time_zone.filter(|_| parse_time(text, None).is_some()) {
                Some(IngestTimeZone(zone)) => format!("has a time that is skipped or repeated in {zone}"),
                None => "is not an ISO 8601 timestamp".to_owned(),
            });
        }
        let scale = nanos_per(self.number_unit()?).ilog10() as u8;
        let nanos = parse_decimal(text.as_bytes(), MAX_DECIMAL_PRECISION, scale);
        self.convert_nanos(nanos.map_err(|_| "is not a whole number of nanoseconds")?)
    }

    fn number_unit(&self) -> Result<EpochUnit, String> {
        let unit = self.options.epoch_unit.or(self.is_epoch.then_some(self.unit));
        unit.ok_or_else(|| "is a date-time, but the file has a number; name its unit with --epoch-unit".to_owned())
    }

    fn convert_nanos(&self, nanos: i128) -> Result<i64, String> {
        let value = nanos / nanos_per(self.unit);
        if value * nanos_per(self.unit) != nanos {
            return Err(format!("has the unit {}, and the time is more precise", unit_name(self.unit)));
        }
        // The range also catches most numbers in a finer unit than declared.
        let is_in_range = i64::try_from(nanos / 1000).is_ok_and(|micros| TIMESTAMP_RANGE_MICROS.contains(&micros));
        let value = i64::try_from(value).ok().filter(|_| is_in_range);
        value.ok_or_else(|| format!("has the unit {}, and the time is out of range", unit_name(self.unit)))
    }

    fn warn_about_utc(&self) {
        if !self.has_warned.replace(true) {
            self.options.warnings.add(self.column, "has times without a zone, which were read as UTC (see --timezone)");
        }
    }
}

/// Parses an ISO 8601 date or timestamp to Unix nanoseconds, and returns whether the text names its zone. Text that
/// does not is local time in `zone`, or else in UTC. Refuses leap seconds and digits beyond nanoseconds.
pub fn parse_time(text: &str, zone: Option<IngestTimeZone>) -> Option<(i128, bool)> {
    if text.len() == MINUTE_BYTES && text.as_bytes()[MINUTE_BYTES - 3] == b':' {
        return parse_time(&format!("{text}:00"), zone);
    }
    let clock = text.get(DATE_BYTES + 1..).unwrap_or_default();
    let suffix = clock.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ':' || letter == '.');
    let fraction = clock[..clock.len() - suffix.len()].split_once('.').map_or("", |(_, digits)| digits);
    let zone = match suffix {
        "" => zone.map(|IngestTimeZone(zone)| zone),
        name if name.contains('/') => Some(name.trim_start().parse().ok()?),
        _ => None,
    };
    let time = string_to_datetime(&Utc, if zone.is_some() { &text[..text.len() - suffix.len()] } else { text }).ok()?;
    let subsecond = i128::from(time.timestamp_subsec_nanos());
    let nanos = i128::from(time.timestamp()) * NANOS_PER_SECOND + subsecond;
    let nanos = zone.map_or(Some(nanos), |zone| from_local(nanos, zone))?;
    (fraction.trim_end_matches('0').len() <= 9 && subsecond < NANOS_PER_SECOND).then_some((nanos, !suffix.is_empty()))
}

/// Converts a local time to UTC, unless daylight saving time skips or repeats it. Arrow would guess then.
fn from_local(nanos: i128, zone: Tz) -> Option<i128> {
    let local = DateTime::from_timestamp_secs(nanos.div_euclid(NANOS_PER_SECOND).try_into().ok()?)?;
    let offset = zone.offset_from_local_datetime(&local.naive_utc()).single()?;
    Some(nanos - i128::from(offset.fix().local_minus_utc()) * NANOS_PER_SECOND)
}

/// Whether text that [`parse_time`] accepts has a time of day.
pub fn has_time_of_day(text: &str) -> bool {
    text.len() > DATE_BYTES
}

fn nanos_per(unit: EpochUnit) -> i128 {
    NANOS_PER_SECOND / i128::from(unit.per_second())
}

pub(super) fn epoch_unit(unit: TimeUnit) -> EpochUnit {
    match unit {
        TimeUnit::Second => EpochUnit::Seconds,
        TimeUnit::Millisecond => EpochUnit::Milliseconds,
        TimeUnit::Microsecond => EpochUnit::Microseconds,
        TimeUnit::Nanosecond => EpochUnit::Nanoseconds,
    }
}

pub(super) fn unit_name(unit: EpochUnit) -> &'static str {
    match unit {
        EpochUnit::Seconds => "seconds",
        EpochUnit::Milliseconds => "milliseconds",
        EpochUnit::Microseconds => "microseconds",
        EpochUnit::Nanoseconds => "nanoseconds",
    }
}
