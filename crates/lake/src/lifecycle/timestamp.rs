//! Timestamp formatting for table properties and fencing tokens.

use chrono::{DateTime, SecondsFormat, Utc};

/// Formats Unix microseconds as `YYYY-MM-DDTHH:MM:SS+00:00`. The format is stored in tables and stream metadata, and
/// fencing tokens are ordered by comparing it as text.
pub(crate) fn format_iso8601(ts_us: i64) -> String {
    let limit = if ts_us < 0 { DateTime::<Utc>::MIN_UTC } else { DateTime::<Utc>::MAX_UTC };
    DateTime::from_timestamp_micros(ts_us).unwrap_or(limit).to_rfc3339_opts(SecondsFormat::Secs, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_whole_seconds_in_utc() {
        for (seconds, text) in [
            (-1, "1969-12-31T23:59:59+00:00"),
            (0, "1970-01-01T00:00:00+00:00"),
            (951_782_400, "2000-02-29T00:00:00+00:00"),
            (1_795_979_875, "2026-11-29T19:17:55+00:00"),
            (4_107_542_399, "2100-02-28T23:59:59+00:00"),
        ] {
            assert_eq!(format_iso8601(seconds * 1_000_000 + 7), text);
        }
    }
}
