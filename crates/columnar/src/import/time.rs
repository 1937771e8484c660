//! Exact conversion of timestamps, dates, text and numbers to `date-time` and `epoch-*` columns.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::timezone::Tz;
use arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array};
use arrow::datatypes::{DataType, Int64Type, TimeUnit};
use chrono::{DateTime, NaiveDate, NaiveDateTime, Offset as _, TimeZone as _};
use streamcast_proto::{ColumnDataType, EpochUnit, MAX_DECIMAL_PRECISION, TIMESTAMP_RANGE_MICROS, parse_decimal};

use super::convert::{cast_exact, map_texts, signed_digits};
use super::number_cell::PlainNumber;
use super::options::{IngestOptions, IngestTimeZone};
use super::spelling::Spelling;
use super::time_text::{TextZone, TimeText};

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Any time until the year 2286 falls into these Unix seconds if it is read in too fine a unit.
const TOO_EARLY_SECONDS: Range<i64> = 0..10_000_000;

/// The years 2300 to 9998. The year 9999 often stands for "never".
const TOO_LATE_SECONDS: Range<i64> = 10_413_792_000..253_370_764_800;

/// A time as whole Unix seconds, and the nanoseconds after them.
#[derive(Clone, Copy)]
struct UnixTime {
    seconds: i64,
    nanos: u32,
}

impl UnixTime {
    fn from_count(count: i64, unit: EpochUnit) -> Self {
        let nanos = count.rem_euclid(unit.per_second()) * nanos_per(unit);
        Self { seconds: count.div_euclid(unit.per_second()), nanos: nanos as u32 }
    }

    fn from_utc(time: NaiveDateTime) -> Self {
        Self { seconds: time.and_utc().timestamp(), nanos: time.and_utc().timestamp_subsec_nanos() }
    }

    /// Converts a local time to UTC, unless daylight saving time skips or repeats it. Arrow would guess then.
    fn local_to_utc(self, zone: Tz) -> Result<Self, String> {
        let local = DateTime::from_timestamp_secs(self.seconds).ok_or("has a time that is out of range")?;
        let offset = zone.offset_from_local_datetime(&local.naive_utc()).single();
        let offset = offset.ok_or_else(|| format!("has a time that is skipped or repeated in {zone}"))?;
        Ok(Self { seconds: self.seconds - i64::from(offset.fix().local_minus_utc()), ..self })
    }

    /// Whether a number in `unit` that gives this time is unlikely to be in another unit, or a date such as 20250304.
    fn is_plausible(self, unit: EpochUnit) -> bool {
        let is_date = |digits: i64| {
            (19_000_000..21_000_000).contains(&digits)
                && NaiveDate::from_ymd_opt(digits as i32 / 10_000, digits as u32 / 100 % 100, digits as u32 % 100)
                    .is_some()
        };
        let is_zero = self.seconds == 0 && self.nanos == 0;
        let is_too_early = TOO_EARLY_SECONDS.contains(&self.seconds) && !is_zero;
        // 202503030930 is in 1976 as milliseconds, and longer stamps are in 1970 in finer units. Real times from those
        // years are on the half hour.
        let is_stamp = match unit {
            EpochUnit::Seconds => is_date(self.seconds),
            _ if self.seconds % 1800 == 0 && self.nanos == 0 => false,
            EpochUnit::Milliseconds => is_date(self.seconds / 10),
            EpochUnit::Microseconds | EpochUnit::Nanoseconds => is_date(self.seconds),
        };
        !(is_too_early || TOO_LATE_SECONDS.contains(&self.seconds) || is_stamp)
    }
}

/// Whether `count` in `unit` is a time that a file is likely to mean.
pub fn is_plausible_epoch(count: i64, unit: EpochUnit) -> bool {
    UnixTime::from_count(count, unit).is_plausible(unit)
}

/// Converts the values of one time column. Errors are phrases that follow the column's name.
pub struct TimeConverter<'a> {
    unit: EpochUnit,
    is_epoch: bool,
    column: &'a str,
    spelling: Spelling,
    options: &'a IngestOptions,
    has_warned: Cell<bool>,
}

impl<'a> TimeConverter<'a> {
    /// `kind` is `Timestamp` or `EpochTime`.
    pub fn new(kind: &ColumnDataType, column: &'a str, spelling: Spelling, options: &'a IngestOptions) -> Self {
        let (unit, is_epoch) = match kind {
            ColumnDataType::EpochTime(unit) => (*unit, true),
            _ => (EpochUnit::Microseconds, false),
        };
        Self { unit, is_epoch, column, spelling, options, has_warned: Cell::new(false) }
    }

    /// Converts an array to `Int64` values in the column's unit.
    pub(crate) fn convert_array(&self, array: &ArrayRef) -> Result<ArrayRef, String> {
        match array.data_type() {
            DataType::Date32 | DataType::Date64 => {
                self.convert_array(&cast_exact(array, &DataType::Timestamp(TimeUnit::Millisecond, None))?)
            }
            DataType::Timestamp(unit, zone) => map_counts(array, |count| {
                let time = UnixTime::from_count(count, epoch_unit(*unit));
                self.count(if zone.is_some() { time } else { self.localize(time)? })
            }),
            kind if kind.is_integer() && array.null_count() < array.len() => {
                let unit = self.number_unit()?;
                map_counts(array, |count| self.convert_number(UnixTime::from_count(count, unit), unit))
            }
            _ => Ok(Arc::new(map_texts::<Int64Type>(array, |text| self.convert_text(text))?)),
        }
    }

    /// Converts a date, a timestamp or a number to the column's unit.
    pub fn convert_text(&self, text: &str) -> Result<i64, String> {
        let formats = &self.options.time_formats;
        let integer = PlainNumber::parse(text).filter(|number| number.scale == 0);
        // These lengths are those of 20250304 and 20250304093000.
        let may_be_date = self.options.epoch_unit.is_none() && !self.options.any_epoch && matches!(text.len(), 8 | 14);
        if (integer.is_none() || may_be_date || !formats.is_empty())
            && let Some(parsed) = TimeText::parse(text, formats)
        {
            let time = UnixTime::from_utc(self.spelling.read_time(&parsed, self.options)?);
            return self.count(match parsed.zone {
                TextZone::Absent => self.localize(time)?,
                TextZone::Utc => time,
                TextZone::Named(zone) => time.local_to_utc(zone)?,
            });
        }
        if let Some(count) = integer.and_then(signed_digits) {
            let unit = self.number_unit()?;
            return self.convert_number(UnixTime::from_count(count, unit), unit);
        }
        let mut literal = String::new();
        let number = self.spelling.read_number(text, &mut literal);
        number.map_err(|_| "is not a time in a known format; see --time-format and --null")?;
        let unit = self.number_unit()?;
        let nanos = parse_decimal(literal.as_bytes(), MAX_DECIMAL_PRECISION, nanos_per(unit).ilog10() as u8);
        let nanos = nanos.map_err(|_| "is not a whole number of nanoseconds")?;
        let seconds = nanos.div_euclid(NANOS_PER_SECOND.into()).try_into().unwrap_or(i64::MAX);
        self.convert_number(UnixTime { seconds, nanos: nanos.rem_euclid(NANOS_PER_SECOND.into()) as u32 }, unit)
    }

    fn number_unit(&self) -> Result<EpochUnit, String> {
        let unit = self.options.epoch_unit.or(self.is_epoch.then_some(self.unit));
        unit.ok_or_else(|| {
            "is a date-time, but the file has a number; name its unit with --epoch-unit, or pass --time-format"
                .to_owned()
        })
    }

    /// Converts a time that the file has as a number in `unit`.
    fn convert_number(&self, time: UnixTime, unit: EpochUnit) -> Result<i64, String> {
        if self.options.any_epoch || time.is_plausible(unit) {
            return self.count(time);
        }
        let date = DateTime::from_timestamp_secs(time.seconds).unwrap_or_default().date_naive();
        Err(format!(
            "would be on {date} if the number is in {}; name its unit with --epoch-unit, or pass --time-format or --any-epoch",
            unit_name(unit)
        ))
    }

    /// Converts a time that has no zone to UTC.
    fn localize(&self, time: UnixTime) -> Result<UnixTime, String> {
        let Some(IngestTimeZone(zone)) = self.options.time_zone else {
            self.warn_about_utc();
            return Ok(time);
        };
        time.local_to_utc(zone)
    }

    /// Returns `time` in the column's unit.
    fn count(&self, time: UnixTime) -> Result<i64, String> {
        let tick = nanos_per(self.unit) as u32;
        if !time.nanos.is_multiple_of(tick) {
            return Err(format!("has the unit {}, and the time is more precise", unit_name(self.unit)));
        }
        // The range also catches most numbers in a finer unit than declared.
        let is_in_range = TIMESTAMP_RANGE_MICROS.contains(&time.seconds.saturating_mul(1_000_000));
        let count = i128::from(time.seconds) * i128::from(self.unit.per_second()) + i128::from(time.nanos / tick);
        match i64::try_from(count) {
            Ok(count) if is_in_range => Ok(count),
            _ => Err(format!("has the unit {}, and the time is out of range; see --epoch-unit", unit_name(self.unit))),
        }
    }

    fn warn_about_utc(&self) {
        if !self.has_warned.replace(true) {
            self.options.warnings.add(self.column, "has times without a zone, which were read as UTC (see --timezone)");
        }
    }
}

/// Converts the values of an array of integers or timestamps.
fn map_counts(array: &ArrayRef, convert: impl Fn(i64) -> Result<i64, String>) -> Result<ArrayRef, String> {
    let converted: Int64Array = cast_exact(array, &DataType::Int64)?.as_primitive::<Int64Type>().try_unary(convert)?;
    Ok(Arc::new(converted))
}

fn nanos_per(unit: EpochUnit) -> i64 {
    NANOS_PER_SECOND / unit.per_second()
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
