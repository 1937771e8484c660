//! RFC 3339 timestamps and dates, and epoch time units.

use std::ops::RangeInclusive;

use super::decimal::split_digits;
use super::error::ValueError;

const SECONDS_PER_DAY: i64 = 86_400;
const MICROS_PER_SECOND: i64 = 1_000_000;

/// 0001-01-01T00:00:00Z and 9999-12-31T23:59:59Z in seconds since the Unix epoch.
const FIRST_SECOND: i64 = -62_135_596_800;
const LAST_SECOND: i64 = 253_402_300_799;

/// Values of a timestamp column in microseconds since the Unix epoch: the years 0001 to 9999 in UTC.
pub const TIMESTAMP_RANGE_MICROS: RangeInclusive<i64> = EpochUnit::Microseconds.range();

/// Values of a date column in days since the Unix epoch: the years 0001 to 9999.
pub const DATE_RANGE_DAYS: RangeInclusive<i32> =
    (FIRST_SECOND / SECONDS_PER_DAY) as i32..=(LAST_SECOND / SECONDS_PER_DAY) as i32;

/// Unit of an integer column that counts time since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EpochUnit {
    /// Format `epoch-s`.
    Seconds,
    /// Format `epoch-ms`.
    Milliseconds,
    /// Format `epoch-us`.
    Microseconds,
    /// Format `epoch-ns`.
    Nanoseconds,
}

impl EpochUnit {
    /// All units, from the coarsest to the finest.
    pub const ALL: [Self; 4] = [Self::Seconds, Self::Milliseconds, Self::Microseconds, Self::Nanoseconds];

    /// Returns the number of units in a second.
    #[must_use]
    pub const fn per_second(self) -> i64 {
        match self {
            Self::Seconds => 1,
            Self::Milliseconds => 1_000,
            Self::Microseconds => 1_000_000,
            Self::Nanoseconds => 1_000_000_000,
        }
    }

    /// Returns the valid values: the years 0001 to 9999, or for nanoseconds every `i64` (1677 to 2262).
    #[must_use]
    pub const fn range(self) -> RangeInclusive<i64> {
        let per_second = self.per_second();
        FIRST_SECOND.saturating_mul(per_second)..=LAST_SECOND.saturating_mul(per_second).saturating_add(per_second - 1)
    }

    /// Returns the JSON Schema `format` that declares the unit, such as `epoch-ms`.
    #[must_use]
    pub const fn format_name(self) -> &'static str {
        match self {
            Self::Seconds => "epoch-s",
            Self::Milliseconds => "epoch-ms",
            Self::Microseconds => "epoch-us",
            Self::Nanoseconds => "epoch-ns",
        }
    }

    /// Returns the unit that a JSON Schema `format` declares.
    #[must_use]
    pub fn from_format_name(format: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| unit.format_name() == format)
    }
}

/// Parses an RFC 3339 `date-time` (section 5.6) to microseconds since the Unix epoch. A space may replace the `T`.
///
/// ```
/// # use streamcast_proto::parse_timestamp;
/// assert_eq!(parse_timestamp(b"1970-01-01T01:00:00.5+01:00"), Ok(500_000));
/// assert!(parse_timestamp(b"1970-01-01T00:00:00.0000001Z").is_err());
/// ```
///
/// # Errors
/// [`ValueError`] if the text is malformed, is outside [`TIMESTAMP_RANGE_MICROS`], or is finer than a microsecond.
pub fn parse_timestamp(text: &[u8]) -> Result<i64, ValueError> {
    let (seconds, micros) = parse_seconds_and_fraction(text, 6)?;
    Ok(seconds * MICROS_PER_SECOND + micros)
}

/// Parses a timestamp like [`parse_timestamp`], but to nanoseconds.
///
/// # Errors
/// [`ValueError`] if the text is malformed, is outside the years 0001 to 9999, or is finer than a nanosecond.
pub fn parse_timestamp_nanos(text: &[u8]) -> Result<i128, ValueError> {
    let (seconds, nanos) = parse_seconds_and_fraction(text, 9)?;
    Ok(i128::from(seconds) * 1_000_000_000 + i128::from(nanos))
}

/// Returns whole seconds since the Unix epoch, and the fraction in units of 10^-`fraction_digits` seconds.
#[inline]
fn parse_seconds_and_fraction(text: &[u8], fraction_digits: u8) -> Result<(i64, i64), ValueError> {
    let (head, rest) = text.split_first_chunk::<19>().ok_or(ValueError::TimestampSyntax)?;
    let [_, _, _, _, b'-', _, _, b'-', _, _, b'T' | b't' | b' ', _, _, b':', _, _, b':', _, _] = head else {
        return Err(ValueError::TimestampSyntax);
    };
    let (year, month, day) = (number(&head[..4])?, number(&head[5..7])?, number(&head[8..10])?);
    let (hour, minute, second) = (number(&head[11..13])?, number(&head[14..16])?, number(&head[17..])?);
    let (fraction, zone) = match rest.strip_prefix(b".").map(split_digits) {
        None => (&[][..], rest),
        Some(([], _)) => return Err(ValueError::TimestampSyntax),
        Some(parts) => parts,
    };
    let (sign, zone_hour, zone_minute) = match zone {
        [] => return Err(ValueError::MissingUtcOffset),
        [b'Z' | b'z'] => (1, 0, 0),
        [b'+', _, _, b':', _, _] => (1, number(&zone[1..3])?, number(&zone[4..])?),
        [b'-', _, _, b':', _, _] => (-1, number(&zone[1..3])?, number(&zone[4..])?),
        _ => return Err(ValueError::TimestampSyntax),
    };
    let is_date = (1..=12).contains(&month) && (1..=days_in_month(year, month)).contains(&day);
    if !is_date || hour.max(zone_hour) > 23 || minute.max(zone_minute).max(second) > 59 {
        return Err(ValueError::NoSuchTime);
    }
    let minutes = hour * 60 + minute - sign * (zone_hour * 60 + zone_minute);
    let seconds = days_from_date(year, month, day) * SECONDS_PER_DAY + minutes * 60 + second;
    if !(FIRST_SECOND..=LAST_SECOND).contains(&seconds) {
        return Err(ValueError::TimeOutOfRange);
    }
    let (kept, excess) = fraction.split_at(fraction.len().min(fraction_digits.into()));
    if excess.iter().any(|digit| *digit != b'0') {
        return Err(ValueError::TooManyFractionDigits(fraction_digits));
    }
    Ok((seconds, number(kept)? * 10_i64.pow(u32::from(fraction_digits) - kept.len() as u32)))
}

/// Parses a field of at most nine digits.
#[inline]
fn number(digits: &[u8]) -> Result<i64, ValueError> {
    digits.iter().try_fold(0, |value, digit| match digit {
        b'0'..=b'9' => Ok(value * 10 + i64::from(digit - b'0')),
        _ => Err(ValueError::TimestampSyntax),
    })
}

/// The decimal digits of the numbers below 100.
const DIGIT_PAIRS: [[u8; 2]; 100] = {
    let (mut pairs, mut number) = ([[0; 2]; 100], 0);
    while number < 100 {
        pairs[number as usize] = [b'0' + number / 10, b'0' + number % 10];
        number += 1;
    }
    pairs
};

/// Appends microseconds since the Unix epoch as `2025-03-04T05:06:07.123456Z`, without quotes.
///
/// Within [`TIMESTAMP_RANGE_MICROS`] these texts sort like the instants. A year that does not have four digits is
/// written with a sign, as in ISO 8601.
pub fn write_timestamp(out: &mut Vec<u8>, micros: i64) {
    let (seconds, fraction) = (micros.div_euclid(MICROS_PER_SECOND), micros.rem_euclid(MICROS_PER_SECOND));
    let (year, month, day) = date_from_days(seconds.div_euclid(SECONDS_PER_DAY));
    let (time, fraction) = (seconds.rem_euclid(SECONDS_PER_DAY) as u32, fraction as u32);
    let mut text = *b"0000-00-00T00:00:00.000000Z";
    let mut put = |at: usize, value: u32| text[at..at + 2].copy_from_slice(&DIGIT_PAIRS[value as usize % 100]);
    put(0, year.unsigned_abs() as u32 / 100);
    put(2, year.unsigned_abs() as u32);
    put(5, month as u32);
    put(8, day as u32);
    put(11, time / 3600);
    put(14, time / 60 % 60);
    put(17, time % 60);
    put(20, fraction / 10_000);
    put(22, fraction / 100);
    put(24, fraction);
    if !(0..=9999).contains(&year) {
        out.extend_from_slice(format!("{}{:02}", if year < 0 { '-' } else { '+' }, year.abs() / 10_000).as_bytes());
    }
    out.extend_from_slice(&text);
}

/// Parses an RFC 3339 `full-date` (section 5.6) to days since the Unix epoch. Each date has only this one spelling.
///
/// ```
/// # use streamcast_proto::parse_date;
/// assert_eq!(parse_date(b"1970-02-01"), Ok(31));
/// assert!(parse_date(b"2025-02-29").is_err());
/// ```
///
/// # Errors
/// [`ValueError`] if the text is malformed, names no day, or is outside [`DATE_RANGE_DAYS`].
pub fn parse_date(text: &[u8]) -> Result<i32, ValueError> {
    let [_, _, _, _, b'-', _, _, b'-', _, _] = text else { return Err(ValueError::DateSyntax) };
    let (Ok(year), Ok(month), Ok(day)) = (number(&text[..4]), number(&text[5..7]), number(&text[8..])) else {
        return Err(ValueError::DateSyntax);
    };
    if !(1..=12).contains(&month) || !(1..=days_in_month(year, month)).contains(&day) {
        return Err(ValueError::NoSuchTime);
    }
    if year == 0 {
        return Err(ValueError::TimeOutOfRange);
    }
    Ok(days_from_date(year, month, day) as i32)
}

/// Appends days since the Unix epoch as `2025-03-04`, without quotes. The year is written as by [`write_timestamp`].
pub fn write_date(out: &mut Vec<u8>, days: i32) {
    write_timestamp(out, i64::from(days).saturating_mul(SECONDS_PER_DAY * MICROS_PER_SECOND));
    out.truncate(out.len() - "T00:00:00.000000Z".len());
}

fn days_in_month(year: i64, month: i64) -> i64 {
    match month {
        2 => 28 + i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

// The two conversions count years from March, which puts the leap day at the end of a year.

/// Days from 0000-03-01 to the Unix epoch.
const EPOCH_DAY: i64 = 719_468;

/// Returns the days from 0000-03-01 to March 1 of `year`, in the proleptic Gregorian calendar.
#[inline]
fn march_first(year: i64) -> i64 {
    year * 365 + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400)
}

/// Returns the days from March 1 to the first day of the month that is `months` later.
#[inline]
fn days_after_march_first(months: i64) -> i64 {
    (153 * months + 2) / 5
}

/// Returns the days since the Unix epoch.
#[inline]
fn days_from_date(year: i64, month: i64, day: i64) -> i64 {
    march_first(year - i64::from(month < 3)) + days_after_march_first((month + 9) % 12) + day - 1 - EPOCH_DAY
}

/// Returns the year, month and day of a day since the Unix epoch.
#[inline]
fn date_from_days(days: i64) -> (i64, i64, i64) {
    let days = days + EPOCH_DAY;
    // 400 years have 146,097 days. The estimate is the year or the one after it.
    let estimate = ((days + 2) * 400).div_euclid(146_097);
    let year = estimate - i64::from(march_first(estimate) > days);
    let day_of_year = days - march_first(year);
    let months = (5 * day_of_year + 2) / 153;
    (year + i64::from(months >= 10), (months + 2) % 12 + 1, day_of_year - days_after_march_first(months) + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text_of(micros: i64) -> String {
        let mut out = Vec::new();
        write_timestamp(&mut out, micros);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn timestamps_are_normalized_to_utc() {
        for (text, expected) in [
            ("2025-03-04T06:06:07.123456+01:00", "2025-03-04T05:06:07.123456Z"),
            ("2024-02-29 23:30:00-00:45", "2024-03-01T00:15:00.000000Z"),
            ("1969-12-31t23:59:59.999999000000z", "1969-12-31T23:59:59.999999Z"),
        ] {
            assert_eq!(parse_timestamp(text.as_bytes()).map(text_of).as_deref(), Ok(expected));
        }
        assert_eq!(parse_timestamp_nanos(b"2001-09-09T01:46:40.000000001Z"), Ok(1_000_000_000_000_000_001));
        assert_eq!(text_of(*TIMESTAMP_RANGE_MICROS.start()), "0001-01-01T00:00:00.000000Z");
        assert_eq!(text_of(*TIMESTAMP_RANGE_MICROS.end()), "9999-12-31T23:59:59.999999Z");
        assert_eq!(text_of(i64::MAX), "+294247-01-10T04:00:54.775807Z");
        assert_eq!(EpochUnit::Nanoseconds.range(), i64::MIN..=i64::MAX);
    }

    #[test]
    fn invalid_timestamps_are_refused_with_the_reason() {
        for (text, expected) in [
            ("2025-03-04", ValueError::TimestampSyntax),
            ("2025-03-04T05:06:07.Z", ValueError::TimestampSyntax),
            ("2025-03-04T05:06:07+0100", ValueError::TimestampSyntax),
            ("2025-03-04T05:06:07.5", ValueError::MissingUtcOffset),
            ("1900-02-29T00:00:00Z", ValueError::NoSuchTime),
            ("2016-12-31T23:59:60Z", ValueError::NoSuchTime),
            ("2025-03-04T24:00:00Z", ValueError::NoSuchTime),
            ("0001-01-01T00:00:00+00:01", ValueError::TimeOutOfRange),
            ("9999-12-31T23:59:59-00:01", ValueError::TimeOutOfRange),
            ("2025-03-04T05:06:07.1234567Z", ValueError::TooManyFractionDigits(6)),
        ] {
            assert_eq!(parse_timestamp(text.as_bytes()), Err(expected), "{text}");
        }
    }

    #[test]
    fn dates_have_one_spelling() {
        for (text, days) in
            [("0001-01-01", *DATE_RANGE_DAYS.start()), ("1969-12-31", -1), ("9999-12-31", *DATE_RANGE_DAYS.end())]
        {
            let mut written = Vec::new();
            write_date(&mut written, days);
            assert_eq!(written, text.as_bytes());
            assert_eq!(parse_date(&written), Ok(days));
        }
        for (text, expected) in [
            ("2025-3-4", ValueError::DateSyntax),
            ("2025-03-04T00:00:00Z", ValueError::DateSyntax),
            ("2025-02-29", ValueError::NoSuchTime),
            ("2025-00-01", ValueError::NoSuchTime),
            ("0000-12-31", ValueError::TimeOutOfRange),
        ] {
            assert_eq!(parse_date(text.as_bytes()), Err(expected), "{text}");
        }
    }

    #[test]
    fn every_day_of_a_leap_cycle_converts_both_ways() {
        let months = (1970..=2370).flat_map(|year| (1..=12).map(move |month| (year, month)));
        let dates =
            months.flat_map(|(year, month)| (1..=days_in_month(year, month)).map(move |day| (year, month, day)));
        for (date, days) in dates.zip(0..) {
            assert_eq!((date_from_days(days), days_from_date(date.0, date.1, date.2)), (date, days));
        }
    }

    proptest! {
        #[test]
        fn values_round_trip(micros in TIMESTAMP_RANGE_MICROS, at in 0..27_usize, byte: u8) {
            let mut text = text_of(micros).into_bytes();
            prop_assert_eq!(parse_timestamp(&text), Ok(micros));
            text[at] = byte;
            prop_assert!(parse_timestamp(&text).ok().is_none_or(|micros| TIMESTAMP_RANGE_MICROS.contains(&micros)));
        }
    }
}
