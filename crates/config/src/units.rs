//! Sizes and durations with units, such as `256MiB` and `30d`, for the configuration file and command-line options.

use std::ops::RangeInclusive;
use std::time::Duration;

use streamcast_proto::RetentionUpdate;

/// Duration units and their length in seconds.
const DURATION_UNITS: [(&str, f64); 7] =
    [("ms", 1e-3), ("s", 1.0), ("min", 60.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0), ("w", 604_800.0)];

/// Size units and their length in bytes, largest first.
const SIZE_UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
    ("B", 1),
];

/// Valid retention periods, in seconds. The upper bound fits in an `i64` of microseconds.
const MAX_AGE_RANGE_S: RangeInclusive<f64> = 1e-6..=1e10;

/// Valid retention size limits, in bytes.
const MAX_BYTES_RANGE: RangeInclusive<u64> = 1..=1 << 50;

/// A retention limit, or `None` for the word `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit<T>(pub Option<T>);

/// Splits `1.5 GiB` into the number and the unit.
fn split_unit(text: &str) -> (&str, &str) {
    let digits = text.find(|character: char| !character.is_ascii_digit() && character != '.').unwrap_or(text.len());
    (&text[..digits], text[digits..].trim())
}

/// Parses a duration such as `30d`, `1.5h` or `250ms` into seconds. The unit is required.
pub(super) fn parse_seconds(text: &str) -> Option<f64> {
    let (number, unit) = split_unit(text);
    let (_, seconds) = DURATION_UNITS.iter().find(|(name, _)| *name == unit)?;
    Some(number.parse::<f64>().ok()? * seconds)
}

/// Parses a size such as `256MiB`, `1.5GB` or `4096` into bytes, rounded to the nearest. Units ignore case.
pub(super) fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = split_unit(text);
    if unit.is_empty() {
        return number.parse().ok();
    }
    let (_, bytes) = SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    // The cast saturates, and every caller has an upper bound.
    Some((number.parse::<f64>().ok()? * *bytes as f64).round() as u64)
}

/// Formats a size with the largest unit that divides it exactly.
pub fn format_size(bytes: u64) -> String {
    let (name, unit) =
        SIZE_UNITS.iter().find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit)).unwrap_or(&("B", 1));
    format!("{}{name}", bytes / unit)
}

/// Parses a retention period such as `30d`, `12h`, `90s` or `1.5h`, or the word `none`.
///
/// # Errors
/// Returns a message for clap if the unit is missing or the duration is out of range.
pub fn parse_max_age(text: &str) -> Result<Limit<Duration>, String> {
    match parse_seconds(text) {
        Some(seconds) if MAX_AGE_RANGE_S.contains(&seconds) => Ok(Limit(Some(Duration::from_secs_f64(seconds)))),
        _ if text == "none" => Ok(Limit(None)),
        _ => Err("expected a positive duration with a unit, such as 30d, 12h, 45m or 90s, or `none`".to_owned()),
    }
}

/// Parses a retention size limit such as `500MiB`, `20GB` or a number of bytes, or the word `none`.
///
/// # Errors
/// Returns a message for clap if the unit is unknown or the size is out of range.
pub fn parse_max_bytes(text: &str) -> Result<Limit<u64>, String> {
    match parse_size(text) {
        Some(bytes) if MAX_BYTES_RANGE.contains(&bytes) => Ok(Limit(Some(bytes))),
        _ if text == "none" => Ok(Limit(None)),
        _ => Err("expected a positive size of at most 1024TiB, such as 500MiB or 20GB, or `none`".to_owned()),
    }
}

/// Parses a duration such as `10m` into microseconds.
///
/// # Errors
/// Returns a message for clap if the unit is missing.
pub fn parse_duration_us(text: &str) -> Result<i64, String> {
    let seconds = parse_seconds(text).ok_or("expected a duration with a unit, such as 90s, 10m or 1h")?;
    // The cast saturates.
    Ok((seconds * 1e6).round() as i64)
}

pub(super) fn saturating_micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

/// Builds a retention update from parsed limits. An absent limit keeps its stored value.
pub fn retention_update(max_age: Option<Limit<Duration>>, max_bytes: Option<Limit<u64>>) -> RetentionUpdate {
    RetentionUpdate {
        max_age_us: max_age.map(|Limit(age)| age.map(saturating_micros)),
        max_bytes: max_bytes.map(|Limit(bytes)| bytes),
        age_by_event_time: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_age_needs_a_unit() {
        for (text, seconds) in
            [("30d", 2_592_000.0), ("12h", 43_200.0), ("0.5s", 0.5), ("500ms", 0.5), ("2w", 1_209_600.0)]
        {
            assert_eq!(parse_max_age(text), Ok(Limit(Some(Duration::from_secs_f64(seconds)))), "{text}");
        }
        assert_eq!(parse_max_age("none"), Ok(Limit(None)));
        for text in ["", "30", "d", "-1s", "0s", "1y", "1e3s", "99999999w", "1.2.3s"] {
            assert!(parse_max_age(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_have_binary_or_decimal_units() {
        for (text, bytes) in [("7", 7), ("256MiB", 256 << 20), ("1.5 gib", 3 << 29), ("20GB", 20_000_000_000)] {
            assert_eq!(parse_max_bytes(text), Ok(Limit(Some(bytes))), "{text}");
        }
        assert_eq!(parse_max_bytes("none"), Ok(Limit(None)));
        for text in ["", "0", "0.1B", "1.5", "MiB", "-1MiB", "1M", "1e3B", "2000TiB", "99999999999999999999TB"] {
            assert!(parse_max_bytes(text).is_err(), "{text}");
        }
        assert_eq!([0, 1_025, 3_000, 3 << 29].map(format_size), ["0B", "1025B", "3kB", "1536MiB"]);
    }

    proptest::proptest! {
        #[test]
        fn accepted_max_age_fits_i64_microseconds(text in "[-é]?[0-9.]{0,22}(e9)? ?(ms|min|[smhdwé])?") {
            if let Ok(Limit(Some(age))) = parse_max_age(&text) {
                assert!(i64::try_from(age.as_micros()).is_ok());
            }
        }
    }
}
