//! Counts test results in log files and prints one line per suite.

use std::fmt;
use std::fs;
use std::time::Duration;

use crate::job::{Result, TaskError, log_path};

const EXCERPT_HEADLINES: usize = 20;
const EXCERPT_TAIL_LINES: usize = 60;
const EXCERPT_LINE_CHARS: usize = 300;

/// Numbers of passed, failed and skipped tests.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct TestCounts {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) skipped: u64,
}

impl TestCounts {
    /// Reads the summary lines of libtest and nextest, and the per-test lines that tests/conftest.py writes.
    fn parse(log: &str) -> Self {
        let mut counts = Self::default();
        for line in log.lines() {
            // Match only unindented libtest summaries. nextest reprints a failed test's libtest output indented, which
            // would count that test twice.
            if line.starts_with("test result:") || line.trim_start().starts_with("Summary [") {
                let words: Vec<&str> = line.split([' ', ',', ';']).collect();
                for pair in words.windows(2) {
                    counts.add(pair[1], pair[0].parse().unwrap_or(0));
                }
            } else if let Some((outcome @ ("PASSED" | "FAILED" | "SKIPPED"), _)) = line.split_once(' ') {
                counts.add(&outcome.to_lowercase(), 1);
            }
        }
        counts
    }

    fn add(&mut self, outcome: &str, count: u64) {
        match outcome {
            "passed" => self.passed += count,
            "failed" => self.failed += count,
            "skipped" | "ignored" => self.skipped += count,
            _ => {}
        }
    }
}

impl fmt::Display for TestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

/// The running total of a test run.
#[derive(Default)]
pub(crate) struct TestRunReport {
    pub(crate) total: TestCounts,
}

impl TestRunReport {
    /// Prints the result of a suite and adds it to the total. A suite whose log has no counts is one test.
    ///
    /// Returns an error only if the run was interrupted.
    pub(crate) fn record(&mut self, name: &str, elapsed: Duration, result: Result) -> Result {
        let log = read_log(name);
        let mut counts = TestCounts::parse(&log);
        match &result {
            Err(TaskError::Interrupted) => return result,
            Err(TaskError::Skipped(reason)) => {
                self.total.skipped += 1;
                println!("skip {name:<14} {reason}");
                return Ok(());
            }
            Err(TaskError::Failed(_)) => counts.failed = counts.failed.max(1),
            Ok(()) if counts == TestCounts::default() => counts.passed = 1,
            Ok(()) => {}
        }
        self.total.passed += counts.passed;
        self.total.failed += counts.failed;
        self.total.skipped += counts.skipped;

        let seconds = elapsed.as_secs();
        if counts.failed == 0 {
            println!("ok   {name:<14} {seconds:>4} s  {counts}");
            print_excerpt(log.lines().filter(|line| line.starts_with("SKIPPED ")).take(EXCERPT_HEADLINES));
            return Ok(());
        }
        println!("FAIL {name:<14} {seconds:>4} s  {counts} ({})", log_path(name).display());
        print_excerpt(log.lines().filter(|line| is_failure_headline(line)).take(EXCERPT_HEADLINES));
        let details: Vec<&str> = log.lines().filter(|line| !is_success(line)).collect();
        print_excerpt(details[details.len().saturating_sub(EXCERPT_TAIL_LINES)..].iter().copied());
        if let Err(error) = result {
            print_excerpt(error.to_string().lines());
        }
        Ok(())
    }
}

/// The log of a suite without ANSI colour sequences; empty if there is none.
pub(crate) fn read_log(name: &str) -> String {
    let bytes = fs::read(log_path(name)).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |plain, part| plain + part.split_once('m').map_or(part, |(_, rest)| rest))
}

fn is_failure_headline(line: &str) -> bool {
    let line = line.trim_start();
    ["FAIL", "error", "assertion ", "E   "].iter().any(|prefix| line.starts_with(prefix))
        || line.contains("panicked at")
}

fn is_success(line: &str) -> bool {
    line.starts_with("PASSED ") || line.trim_start().starts_with("PASS [") || line.ends_with("... ok")
}

fn print_excerpt<'a>(lines: impl Iterator<Item = &'a str>) {
    for line in lines {
        println!("     | {line:.EXCERPT_LINE_CHARS$}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_libtest_and_nextest_summaries() {
        let log = "    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 9 filtered out\n     \
                   Summary [  1.5s] 10 tests run: 9 passed (2 slow), 1 failed, 3 skipped\n\
                   test result: ok. 4 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out\n";
        assert_eq!(TestCounts::parse(log), TestCounts { passed: 13, failed: 1, skipped: 4 });
    }

    #[test]
    fn counts_pytest_lines_but_not_their_indented_output() {
        let log = "PASSED 0.1s a.py::x\nFAILED 2.0s a.py::y\n    PASSED in captured output\nSKIPPED 0.0s a.py::z\n";
        assert_eq!(TestCounts::parse(log), TestCounts { passed: 1, failed: 1, skipped: 1 });
    }
}
