//! Progress line and final summary of `publish`.

use std::time::Instant;

use indicatif::ProgressBar;
use streamcast_client::RejectedLine;

use crate::cli::print::{pluralize, print_stderr};
use crate::cli::progress::progress_bar;
use crate::logging::printable;

/// Number of rejected rows that are printed individually; later ones are only counted.
const MAX_REPORTED_REJECTIONS: u64 = 20;

/// Row counters of a `publish` run, shown on stderr.
pub(super) struct PublishProgress {
    quiet: bool,
    bar: ProgressBar,
    started: Instant,
    /// Whether the `publish` command has connected to the broker at least once.
    pub connected: bool,
    /// Whether the stream is durable rather than live-only.
    pub durable: bool,
    /// Rows that the broker acknowledged in this run.
    pub stored: u64,
    /// Acknowledged rows that the broker recognised as duplicates.
    pub duplicates: u64,
    /// Rows skipped because the broker had stored them before this run or before a reconnect.
    pub skipped: u64,
    /// Number of input rows that were rejected during this `publish` run.
    pub rejected: u64,
    /// Unacknowledged rows that were resent and may be stored twice.
    pub resent: u64,
}

impl PublishProgress {
    /// Creates the progress display of `publish` and starts its timer. With `quiet`, only errors and rejected or
    /// skipped rows are printed.
    pub(super) fn new(quiet: bool) -> Self {
        Self {
            quiet,
            bar: progress_bar("{msg}", quiet),
            started: Instant::now(),
            connected: false,
            durable: true,
            stored: 0,
            duplicates: 0,
            skipped: 0,
            rejected: 0,
            resent: 0,
        }
    }

    /// Redraws the progress line, if stderr is a terminal and a redraw is due.
    pub(super) fn refresh(&self) {
        if !self.bar.is_hidden() {
            self.bar.set_message(self.counts());
        }
    }

    /// Prints a message on its own line, unless `--quiet` was given.
    pub(super) fn note(&self, text: &str) {
        if !self.quiet {
            self.always_note(text);
        }
    }

    /// Counts a rejected input row, and prints its line number and reason unless [`MAX_REPORTED_REJECTIONS`] rows were
    /// already printed.
    pub(super) fn reject(&mut self, rejected: &RejectedLine) {
        self.rejected += 1;
        if self.rejected <= MAX_REPORTED_REJECTIONS {
            self.always_note(&format!("line {}: rejected: {}", rejected.line.number, rejected.detail));
        } else if self.rejected == MAX_REPORTED_REJECTIONS + 1 {
            self.always_note("further rejected rows are only counted");
        }
    }

    /// Clears the progress line of `publish` and prints the final row counts, unless it never connected to the broker.
    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
        if !self.quiet && self.connected {
            print_stderr(self.counts());
        }
    }

    /// Prints a message on its own line, even with `--quiet`.
    pub(super) fn always_note(&self, text: &str) {
        self.bar.suspend(|| print_stderr(printable(text)));
    }

    fn counts(&self) -> String {
        let seconds = self.started.elapsed().as_secs_f64();
        let rate = self.stored as f64 / seconds.max(1e-3);
        let done = if self.durable { "stored" } else { "relayed (live-only stream)" };
        let mut text = format!("{} {done} in {seconds:.1} s, {rate:.0} rows/s", pluralize(self.stored, "row"));
        for (count, label) in [
            (self.skipped, "skipped as already stored"),
            (self.duplicates, "of them duplicates"),
            (self.rejected, "rejected"),
            (self.resent, "resent and possibly stored twice"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {label}"));
            }
        }
        text
    }
}
