//! The demo's `host` stream: this machine's kernel counters as rates, four times a second.

mod row;
mod sample;

use std::time::Instant;

use self::sample::KernelCountersSample;
use super::publisher::DemoRowGenerator;

/// Interval between two rows of the demo's host metrics stream, in microseconds.
const PERIOD_US: i64 = 250_000;

/// Generates the rows of the demo's host metrics stream from successive samples of the kernel's counters.
pub(crate) struct HostMetricsGenerator {
    due_us: i64,
    before: (Instant, KernelCountersSample),
}

impl HostMetricsGenerator {
    /// Creates the generator and takes a first sample of the kernel's counters, against which the first row's rates are
    /// computed.
    pub(crate) fn new(now_us: i64) -> Self {
        Self { due_us: now_us.saturating_add(PERIOD_US), before: (Instant::now(), KernelCountersSample::take()) }
    }
}

impl DemoRowGenerator for HostMetricsGenerator {
    fn due_us(&self) -> i64 {
        self.due_us
    }

    fn write_row(&mut self, out: &mut String) {
        let (at, sample) = (Instant::now(), KernelCountersSample::take());
        let elapsed_s = at.saturating_duration_since(self.before.0).as_secs_f64();
        out.push_str(&row::row(self.due_us, elapsed_s, &self.before.1, &sample).to_string());
        self.before = (at, sample);
        self.due_us = self.due_us.saturating_add(PERIOD_US);
    }

    fn skip_to(&mut self, now_us: i64) {
        self.due_us = self.due_us.max(now_us);
    }
}
