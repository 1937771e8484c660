//! Human-readable durations and timestamps.

use chrono::DateTime;
use streamcast_config::format_size;
use streamcast_proto::RetentionPolicy;

const SECOND_US: i64 = 1_000_000;
const DAY_S: i64 = 86_400;

/// Formats microseconds in the syntax of `--max-age`, using the largest unit that divides them exactly.
pub(crate) fn format_duration(us: i64) -> String {
    const UNITS: [(&str, i64); 5] =
        [("d", DAY_S * SECOND_US), ("h", 3_600 * SECOND_US), ("min", 60 * SECOND_US), ("s", SECOND_US), ("ms", 1_000)];
    match UNITS.iter().find(|(_, unit)| us % unit == 0) {
        Some((name, unit)) => format!("{}{name}", us / unit),
        None => format!("{}s", us as f64 / SECOND_US as f64),
    }
}

/// Formats a retention policy as `for 30d`, `up to 2GiB`, both, or `forever`.
pub(crate) fn format_retention(policy: RetentionPolicy) -> String {
    let basis = if policy.age_by_event_time { " by event time" } else { "" };
    match (policy.max_age_us.map(|age_us| format_duration(age_us) + basis), policy.max_bytes.map(format_size)) {
        (None, None) => "forever".to_owned(),
        (Some(age), None) => format!("for {age}"),
        (None, Some(size)) => format!("up to {size}"),
        (Some(age), Some(size)) => format!("for {age}, up to {size}"),
    }
}

/// Formats microseconds since the Unix epoch as a UTC date and time, to the second.
pub(crate) fn format_timestamp(us: i64) -> String {
    DateTime::from_timestamp(us.div_euclid(SECOND_US), 0).map_or_else(|| format!("{us} us"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_largest_exact_unit() {
        for (us, text) in [
            (2_592_000 * SECOND_US, "30d"),
            (43_200 * SECOND_US, "12h"),
            (90 * SECOND_US, "90s"),
            (2_700 * SECOND_US, "45min"),
            (500_000, "500ms"),
            (1_500_001, "1.500001s"),
        ] {
            assert_eq!(format_duration(us), text);
        }
    }

    #[test]
    fn timestamps_are_formatted_in_utc() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_797_839_619, "2026-12-21 07:53:39 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
            (-1, "1969-12-31 23:59:59 UTC"),
        ] {
            assert_eq!(format_timestamp(seconds * SECOND_US), text);
        }
    }
}
