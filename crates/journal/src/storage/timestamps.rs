//! Run-length text encoding of the timestamps of a batch whose rows arrived in several frames.
//!
//! Runs are separated by spaces. The first run has an absolute timestamp in microseconds, and each later run has `+`
//! and the delta to the previous run. A run of several rows ends in `x` and the row count. For example,
//! `1795979200460601x3 +12 +907x2` describes six rows.

use std::fmt::Write as _;

/// Consecutive rows that share one timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimestampRun {
    /// Number of consecutive rows that share the timestamp.
    pub rows: u32,
    /// Timestamp of the rows, in microseconds.
    pub ts_us: i64,
}

/// Appends `rows` rows with timestamp `ts_us` to a run-length encoded list, extending the last run if its timestamp is
/// the same.
pub(crate) fn push_run(runs: &mut Vec<TimestampRun>, rows: u32, ts_us: i64) {
    match runs.last_mut() {
        Some(last) if last.ts_us == ts_us => last.rows += rows,
        _ => runs.push(TimestampRun { rows, ts_us }),
    }
}

/// Formats run-length encoded row timestamps as the text stored with a batch. The timestamps must not decrease.
#[must_use]
pub(crate) fn format(runs: &[TimestampRun]) -> String {
    let mut text = String::with_capacity(16 + runs.len() * 6);
    let mut previous = None;
    for run in runs {
        // Writing to a `String` cannot fail.
        let _ = match previous {
            None => write!(text, "{}", run.ts_us),
            Some(previous) => write!(text, " +{}", run.ts_us - previous),
        };
        if run.rows != 1 {
            let _ = write!(text, "x{}", run.rows);
        }
        previous = Some(run.ts_us);
    }
    text
}

/// Decodes timestamp runs; `None` if `text` is malformed or does not describe exactly `rows` rows.
#[must_use]
pub(crate) fn parse(text: &str, rows: u32) -> Option<Vec<TimestampRun>> {
    let mut runs = Vec::new();
    let mut total_rows = 0_u32;
    let mut previous = None;
    for word in text.split(' ') {
        let (stamp, count) = match word.split_once('x') {
            Some((stamp, count)) => (stamp, count.parse::<u32>().ok().filter(|count| *count > 0)?),
            None => (word, 1),
        };
        let ts_us = match previous {
            None => stamp.parse::<i64>().ok()?,
            Some(previous) => stamp
                .strip_prefix('+')?
                .parse::<u64>()
                .ok()
                .and_then(|step| i64::checked_add_unsigned(previous, step))?,
        };
        total_rows = total_rows.checked_add(count)?;
        runs.push(TimestampRun { rows: count, ts_us });
        previous = Some(ts_us);
    }
    (total_rows == rows).then_some(runs)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn runs_are_delta_encoded() {
        let runs = [(3, 1_795_979_200_460_601), (1, 1_795_979_200_460_613), (2, 1_795_979_200_461_520)];
        let runs: Vec<TimestampRun> = runs.into_iter().map(|(rows, ts_us)| TimestampRun { rows, ts_us }).collect();
        assert_eq!(format(&runs), "1795979200460601x3 +12 +907x2");
        assert_eq!(parse("1795979200460601x3 +12 +907x2", 6), Some(runs));
    }

    #[test]
    fn malformed_text_or_wrong_row_count_is_rejected() {
        for (text, rows) in
            [("", 0), ("5", 2), ("5x2", 1), ("5 6", 2), ("5 +", 2), ("5 +-1", 2), ("5x0", 0), ("x", 1), ("5  +1", 2)]
        {
            assert_eq!(parse(text, rows), None, "{text:?}");
        }
        assert_eq!(parse("9223372036854775807 +1", 2), None);
        assert_eq!(parse("1x4294967295 +1", 0), None);
    }

    proptest! {
        #[test]
        fn format_and_parse_round_trip(
            first in 0..i64::MAX / 2,
            steps in prop::collection::vec((1_u32..5, 0_i64..10_000), 1..50),
        ) {
            let mut runs = Vec::new();
            let mut ts_us = first;
            let mut rows = 0;
            for (count, step) in steps {
                ts_us += step;
                rows += count;
                push_run(&mut runs, count, ts_us);
            }
            prop_assert_eq!(parse(&format(&runs), rows), Some(runs));
        }
    }
}
