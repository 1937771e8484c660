//! Times as people write them.

use streamcast_proto::stream::calendar::Civil;

const SECOND_US: i64 = 1_000_000;
const DAY_S: i64 = 86_400;

/// A span as `--max-age` takes it, in the largest unit that leaves no rest.
pub fn span(us: i64) -> String {
    const UNITS: [(&str, i64); 5] =
        [("d", DAY_S * SECOND_US), ("h", 3_600 * SECOND_US), ("min", 60 * SECOND_US), ("s", SECOND_US), ("ms", 1_000)];
    match UNITS.iter().find(|(_, unit)| us % unit == 0) {
        Some((name, unit)) => format!("{}{name}", us / unit),
        None => format!("{}s", us as f64 / SECOND_US as f64),
    }
}

/// A moment, given in microseconds since 1970, to the second.
pub fn moment(us: i64) -> String {
    let Civil { year, month, day, hour, minute, second } = Civil::of(us);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_in_the_unit_that_fits() {
        for (us, text) in [
            (2_592_000 * SECOND_US, "30d"),
            (43_200 * SECOND_US, "12h"),
            (90 * SECOND_US, "90s"),
            (2_700 * SECOND_US, "45min"),
            (500_000, "500ms"),
            (1_500_001, "1.500001s"),
        ] {
            assert_eq!(span(us), text);
        }
    }

    #[test]
    fn moments_are_days_of_the_calendar() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_797_839_619, "2026-12-21 07:53:39 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
            (-1, "1969-12-31 23:59:59 UTC"),
        ] {
            assert_eq!(moment(seconds * SECOND_US), text);
        }
    }
}
