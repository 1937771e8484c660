//! Points in time as clients write them: an RFC 3339 timestamp, or a duration before now.

use std::fmt;
use std::str::FromStr;

use crate::{parse_timestamp_nanos, write_timestamp};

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
    /// Microseconds since the Unix epoch. Finer digits are rounded up, which selects the same rows as the exact time.
    At(i64),
    /// Microseconds before now.
    Ago(i64),
}

/// Error for text that is not a [`TimeBound`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an RFC 3339 time such as 2025-03-04T05:06:07Z, or a duration such as 5m")]
pub struct InvalidTimeBound;

impl TimeBound {
    /// Returns the time in microseconds since the Unix epoch, given the current time.
    #[must_use]
    pub fn resolve(self, now_us: i64) -> i64 {
        match self {
            Self::At(time_us) => time_us,
            Self::Ago(age_us) => now_us.saturating_sub(age_us),
        }
    }
}

impl FromStr for TimeBound {
    type Err = InvalidTimeBound;

    /// Parses an RFC 3339 timestamp, `now`, or a number with one of the units `us`, `ms`, `s`, `m`, `h`, `d` and `w`.
    fn from_str(text: &str) -> Result<Self, InvalidTimeBound> {
        if text == "now" {
            return Ok(Self::Ago(0));
        }
        duration_us(text).map(Self::Ago).or_else(|| timestamp_us(text).map(Self::At)).ok_or(InvalidTimeBound)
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
        }
    }
}

fn duration_us(text: &str) -> Option<i64> {
    let (number, unit) = text.split_at(text.find(|character: char| !character.is_ascii_digit() && character != '.')?);
    let (_, unit_us) = UNITS.iter().find(|(name, _)| *name == unit)?;
    // The cast saturates.
    Some((number.parse::<f64>().ok()? * *unit_us as f64).round() as i64)
}

fn timestamp_us(text: &str) -> Option<i64> {
    let mut text = text.as_bytes().to_vec();
    // URL decoding turns the unescaped `+` of an offset such as `+01:00` into a space.
    if let [.., sign @ b' ', _, _, b':', _, _] = text.as_mut_slice() {
        *sign = b'+';
    }
    i64::try_from((parse_timestamp_nanos(&text).ok()? + 999).div_euclid(1_000)).ok()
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
            ("1970-01-01T00:00:00.000001001Z", TimeBound::At(2)),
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
