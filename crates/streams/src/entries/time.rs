//! Timestamp format of the batch API.

use chrono::{DateTime, SecondsFormat, Utc};

/// Formats microseconds since the Unix epoch as `2026-10-30T12:00:00.123Z`. Negative values are clamped to the epoch.
#[must_use]
pub fn rfc3339_millis(ts_us: i64) -> String {
    let time = DateTime::from_timestamp_micros(ts_us.max(0)).unwrap_or(DateTime::<Utc>::MAX_UTC);
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_dates_across_leap_years() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399, "2000-02-28T23:59:59.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (951_868_800, "2000-03-01T00:00:00.000Z"),
            (1_795_979_200, "2026-11-29T19:06:40.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(rfc3339_millis(seconds * 1_000_000), text);
        }
        assert_eq!(rfc3339_millis(1_793_361_600_123_999), "2026-10-30T12:00:00.123Z");
        assert_eq!(rfc3339_millis(-1), "1970-01-01T00:00:00.000Z");
    }
}
