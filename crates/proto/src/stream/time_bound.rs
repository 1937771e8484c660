//! Points in time as clients write them: an RFC 3339 timestamp, or a duration before now.

use std::fmt;
use std::str::FromStr;

use crate::{TIMESTAMP_RANGE_MICROS, parse_timestamp_nanos, write_timestamp};

/// Duration units and their length in microseconds.
const UNITS: [(&str, i64); 8] = [
    ("us", 1),
    ("ms", 1_000),
    ("s", 1_000_000),
    ("m", 60_000_000),
    ("min", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
    ("w", 604_800_000_000),
];

/// A point in time that is compared with the timestamps of rows, as in `since=` and `until=`.
///
/// ```
/// use streamcast_proto::TimeBound;
///
/// let now_us = 1_000_000_000;
/// assert_eq!("5m".parse::<TimeBound>()?.resolve(now_us), 700_000_000);
/// assert_eq!("1970-01-01T01:00:02+01:00".parse::<TimeBound>()?.resolve(now_us), 2_000_000);
/// # Ok::<(), streamcast_proto::InvalidTimeBound>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeBound {
    /// Microseconds since the Unix epoch.
    At(i64),
    /// Nanoseconds since the Unix epoch, for a time between two microseconds.
    AtNanos(i128),
    /// Microseconds before now.
    Ago(i64),
}

/// Error for text that is not a [`TimeBound`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an RFC 3339 time such as 2025-03-04T05:06:07Z, or a duration such as 5m")]
pub struct InvalidTimeBound;

impl TimeBound {
    /// Returns the time in microseconds since the Unix epoch, given the current time. Finer digits are rounded up, which
    /// selects the same broker timestamps as the exact time.
    #[must_use]
    pub fn resolve(self, now_us: i64) -> i64 {
        match self {
            Self::At(time_us) => time_us,
            Self::AtNanos(time_ns) => {
                let time_us = time_ns.saturating_add(999).div_euclid(1_000);
                time_us.clamp(i64::MIN.into(), i64::MAX.into()) as i64
            }
            Self::Ago(age_us) => now_us.saturating_sub(age_us),
        }
    }

    /// Returns the exact time in nanoseconds since the Unix epoch, given the current time in microseconds.
    #[must_use]
    pub fn resolve_ns(self, now_us: i64) -> i128 {
        match self {
            Self::AtNanos(time_ns) => time_ns,
            // A longer duration selects no other rows, and its time could not be written.
            _ => i128::from(self.resolve(now_us).max(*TIMESTAMP_RANGE_MICROS.start())) * 1_000,
        }
    }

    /// Returns the time that is `time_ns` nanoseconds after the Unix epoch.
    #[must_use]
    pub fn from_nanos(time_ns: i128) -> Self {
        match i64::try_from(time_ns / 1_000) {
            Ok(time_us) if time_ns % 1_000 == 0 => Self::At(time_us),
            _ => Self::AtNanos(time_ns),
        }
    }

    /// Replaces a duration by `resolved_us`, the time that it stood for when a read began. Keeps an absolute time.
    #[must_use]
    pub fn pinned(self, resolved_us: i64) -> Self {
        if let Self::Ago(_) = self { Self::At(resolved_us) } else { self }
    }
}

impl FromStr for TimeBound {
    type Err = InvalidTimeBound;

    /// Parses an RFC 3339 timestamp, `now`, or a number with one of the units `us`, `ms`, `s`, `m`, `h`, `d` and `w`.
    fn from_str(text: &str) -> Result<Self, InvalidTimeBound> {
        if text == "now" {
            return Ok(Self::Ago(0));
        }
        duration_us(text).map(Self::Ago).or_else(|| timestamp_ns(text).map(Self::from_nanos)).ok_or(InvalidTimeBound)
    }
}

impl fmt::Display for TimeBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Ago(age_us) => write!(f, "{age_us}us"),
            Self::At(time_us) => {
                let mut text = Vec::new();
                write_timestamp(&mut text, time_us);
                f.write_str(&String::from_utf8_lossy(&text))
            }
            Self::AtNanos(time_ns) => {
                let nanos = time_ns.rem_euclid(1_000);
                let whole = Self::At(Self::AtNanos(time_ns.saturating_sub(nanos)).resolve(0)).to_string();
                write!(f, "{}{nanos:03}Z", whole.trim_end_matches('Z'))
            }
        }
    }
}

fn duration_us(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(text.find(|character: char| !character.is_ascii_digit() && character != '.')?);
    let (_, unit_us) = UNITS.iter().find(|(name, _)| *name == unit)?;
    // The cast saturates.
    Some((number.parse::<f64>().ok()? * *unit_us as f64).round() as i64)
}

fn timestamp_ns(text: &str) -> Option<i128> {
    let mut text = text.as_bytes().to_vec();
    // URL decoding turns the unescaped `+` of an offset such as `+01:00` into a space.
    if let [.., sign @ b' ', _, _, b':', _, _] = text.as_mut_slice() {
        *sign = b'+';
    }
    parse_timestamp_nanos(&text).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_and_durations_are_parsed() {
        for (text, expected) in [
            ("now", TimeBound::Ago(0)),
            ("250ms", TimeBound::Ago(250_000)),
            ("1.5h", TimeBound::Ago(5_400_000_000)),
            ("1970-01-01T00:00:01Z", TimeBound::At(1_000_000)),
            ("1970-01-01T01:00:01+01:00", TimeBound::At(1_000_000)),
            ("1970-01-01T01:00:01 01:00", TimeBound::At(1_000_000)),
            ("1970-01-01T00:00:00.000001001Z", TimeBound::AtNanos(1_001)),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for text in ["", "5", "m", "-5m", "5 m", "5y", "1.2.3s", "1970-01-01", "1970-01-01T00:00:00"] {
            assert_eq!(text.parse::<TimeBound>(), Err(InvalidTimeBound), "{text}");
        }
    }

    proptest! {
        #[test]
        fn accepted_text_survives_printing(
            text in "[0-9.]{0,5}(us|ms|s|m|é)|20[0-9]{2}-0[0-9]-[0-3][0-9]T[0-2][0-9]:00:00(\\.[0-9]{0,9})?(Z|[-+ ]01:30)|.{0,9}",
        ) {
            if let Ok(bound) = text.parse::<TimeBound>() {
                prop_assert_eq!(bound.to_string().parse(), Ok(bound));
            }
        }
    }
}
