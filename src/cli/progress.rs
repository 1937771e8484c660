//! Progress line and final summary of `publish`.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use streamcast_client::RejectedLine;

use super::print::{pluralize, print_stderr, write_stderr};

/// Minimum interval between two redraws of the progress line.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// Number of rejected rows that are printed individually; later ones are only counted.
const MAX_REPORTED_REJECTIONS: u64 = 20;

/// Row counters of a `publish` run, shown on stderr.
pub(crate) struct PublishProgress {
    quiet: bool,
    terminal: bool,
    started: Instant,
    shown: Option<Instant>,
    line_open: bool,
    /// Whether the run has connected to the broker at least once.
    pub connected: bool,
    /// Whether the stream is durable rather than live-only.
    pub durable: bool,
    /// Rows that the broker acknowledged in this run.
    pub stored: u64,
    /// Acknowledged rows that the broker recognised as duplicates.
    pub duplicates: u64,
    /// Rows skipped because the broker had stored them before this run or before a reconnect.
    pub skipped: u64,
    /// Rows that were rejected.
    pub rejected: u64,
    /// Unacknowledged rows that were resent and may be stored twice.
    pub resent: u64,
}

impl PublishProgress {
    /// Starts the clock. With `quiet`, only errors and rejected or skipped rows are printed.
    pub(crate) fn new(quiet: bool) -> Self {
        let terminal = std::io::stderr().is_terminal();
        Self {
            quiet,
            terminal,
            started: Instant::now(),
            shown: None,
            line_open: false,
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
    pub(crate) fn refresh(&mut self) {
        if self.quiet || !self.terminal || self.shown.is_some_and(|shown| shown.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        self.shown = Some(Instant::now());
        self.line_open = true;
        write_stderr(format_args!("\r\x1b[K{}", self.counts()));
    }

    /// Prints a message on its own line, unless `--quiet` was given.
    pub(crate) fn note(&mut self, text: &str) {
        if !self.quiet {
            self.always_note(text);
        }
    }

    /// Counts a rejected row, and prints the first [`MAX_REPORTED_REJECTIONS`].
    pub(crate) fn reject(&mut self, refused: &RejectedLine) {
        self.rejected += 1;
        if self.rejected <= MAX_REPORTED_REJECTIONS {
            self.always_note(&format!("line {}: refused: {}", refused.line.number, refused.detail));
        } else if self.rejected == MAX_REPORTED_REJECTIONS + 1 {
            self.always_note("more rows are refused; they are only counted from here on");
        }
    }

    /// Prints the final counts, unless the run never connected.
    pub(crate) fn finish(&mut self) {
        if !self.quiet && self.connected {
            let counts = self.counts();
            self.always_note(&counts);
        }
    }

    /// Prints a message on its own line, even with `--quiet`.
    pub(crate) fn always_note(&mut self, text: &str) {
        if std::mem::take(&mut self.line_open) {
            write_stderr("\r\x1b[K");
        }
        print_stderr(text);
    }

    fn counts(&self) -> String {
        let seconds = self.started.elapsed().as_secs_f64();
        let rate = self.stored as f64 / seconds.max(1e-3);
        let done = if self.durable { "stored" } else { "passed on, and not stored," };
        let mut text = format!("{} {done} in {seconds:.1} s, {rate:.0} rows/s", pluralize(self.stored, "row"));
        for (count, what) in [
            (self.skipped, "known before"),
            (self.duplicates, "of them stored before"),
            (self.rejected, "refused"),
            (self.resent, "sent again, perhaps stored twice"),
        ] {
            if count > 0 {
                text.push_str(&format!(", {count} {what}"));
            }
        }
        text
    }
}
