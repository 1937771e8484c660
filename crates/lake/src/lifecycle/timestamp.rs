//! Timestamp formatting for table properties and fencing tokens.

use streamcast_proto::Civil;

/// Formats Unix microseconds as ISO 8601 in UTC, truncated to seconds.
pub(crate) fn format_iso8601(ts_us: i64) -> String {
    let Civil { year, month, day, hour, minute, second } = Civil::of(ts_us);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}+00:00")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_whole_seconds_in_utc() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00+00:00"),
            (951_782_400, "2000-02-29T00:00:00+00:00"),
            (1_795_979_875, "2026-11-29T19:17:55+00:00"),
            (4_107_542_399, "2100-02-28T23:59:59+00:00"),
        ] {
            assert_eq!(format_iso8601(seconds * 1_000_000 + 7), text);
        }
    }
}
