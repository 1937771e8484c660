//! Dates, times and intervals, with `DateStyle` ISO and `IntervalStyle` postgres.

use std::io::Write as _;

use chrono::{Datelike as _, NaiveDate};

/// The binary forms count from 2000-01-01.
pub(crate) const EPOCH_DAYS: i32 = 10_957;
pub(crate) const EPOCH_US: i64 = EPOCH_DAYS as i64 * DAY_US;

const DAY_US: i64 = 86_400_000_000;

/// Appends `value` with at least `width` digits.
fn write_padded(value: u64, width: usize, out: &mut Vec<u8>) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(value);
    out.extend(std::iter::repeat_n(b'0', width.saturating_sub(digits.len())));
    out.extend_from_slice(digits.as_bytes());
}

/// Writes the date that is `days` after 1970-01-01, what `write_rest` appends, and the era.
fn write_dated(days: i64, out: &mut Vec<u8>, write_rest: impl FnOnce(&mut Vec<u8>)) {
    let Some(date) = i32::try_from(days).ok().and_then(NaiveDate::from_epoch_days) else {
        return out.extend_from_slice(if days < 0 { b"-infinity" } else { b"infinity" });
    };
    let (is_common_era, year) = date.year_ce();
    write_padded(year.into(), 4, out);
    for part in [date.month(), date.day()] {
        out.push(b'-');
        write_padded(part.into(), 2, out);
    }
    write_rest(out);
    out.extend_from_slice(if is_common_era { b"" } else { b" BC" });
}

pub(crate) fn write_date(days: i32, out: &mut Vec<u8>) {
    write_dated(days.into(), out, |_| {});
}

/// Writes hours, minutes and seconds, and the fraction without its trailing zeros.
pub(crate) fn write_time(microseconds: u64, out: &mut Vec<u8>) {
    let seconds = microseconds / 1_000_000;
    write_padded(seconds / 3600, 2, out);
    for part in [seconds / 60 % 60, seconds % 60] {
        out.push(b':');
        write_padded(part, 2, out);
    }
    if let fraction @ 1.. = microseconds % 1_000_000 {
        out.push(b'.');
        write_padded(fraction, 6, out);
        while out.pop_if(|digit| *digit == b'0').is_some() {}
    }
}

pub(crate) fn write_timestamp(unix_us: i64, is_utc: bool, out: &mut Vec<u8>) {
    write_dated(unix_us.div_euclid(DAY_US), out, |out| {
        out.push(b' ');
        write_time(unix_us.rem_euclid(DAY_US).unsigned_abs(), out);
        out.extend_from_slice(if is_utc { b"+00" } else { b"" });
    });
}

pub(super) struct Interval {
    pub(super) months: i32,
    pub(super) days: i32,
    pub(super) microseconds: i64,
}

impl Interval {
    /// Splits off whole days, as PostgreSQL does with the difference of two timestamps.
    pub(super) fn of_duration(microseconds: i64) -> Self {
        Self { months: 0, days: (microseconds / DAY_US) as i32, microseconds: microseconds % DAY_US }
    }

    pub(super) fn write(&self, is_binary: bool, out: &mut Vec<u8>) {
        if is_binary {
            out.extend_from_slice(&self.microseconds.to_be_bytes());
            out.extend_from_slice(&self.days.to_be_bytes());
            return out.extend_from_slice(&self.months.to_be_bytes());
        }
        let start = out.len();
        // A positive part has a sign only after a negative one.
        let mut plus = "";
        for (count, unit) in [(self.months / 12, "year"), (self.months % 12, "mon"), (self.days, "day")] {
            if count != 0 {
                let _ = write!(
                    out,
                    "{}{count} {unit}{} ",
                    if count > 0 { plus } else { "" },
                    if count == 1 { "" } else { "s" }
                );
                plus = if count < 0 { "+" } else { "" };
            }
        }
        if self.microseconds == 0 && out.len() > start {
            out.pop();
        } else {
            out.extend_from_slice(if self.microseconds < 0 { "-" } else { plus }.as_bytes());
            write_time(self.microseconds.unsigned_abs(), out);
        }
    }
}
