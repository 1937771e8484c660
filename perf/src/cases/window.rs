//! Measures server CPU usage and generator utilization over a time window.

use crate::clock;
use crate::load::{LoadDriver, LoadDriverError};
use crate::results::BenchmarkCaseResult;
use crate::server::CpuUsage;

/// Duration, server CPU usage and generator utilization (0 to 1) of a measurement window.
#[derive(Debug, Clone, Copy)]
pub(super) struct MeasuredCpuUsage {
    pub seconds: f64,
    pub usage: CpuUsage,
    pub generator_busy: f64,
}

impl MeasuredCpuUsage {
    /// Server CPU time per event, in nanoseconds.
    pub(crate) fn cpu_ns_per(&self, events: u64) -> f64 {
        self.usage.process_ns as f64 / events as f64
    }

    /// Busy time of the server's cores per event, in nanoseconds. Returns NaN if that is well below the server's own
    /// CPU time, which happens when the kernel's idle accounting is inexact.
    pub(crate) fn cores_ns_per(&self, events: u64) -> f64 {
        let is_possible = self.usage.cores_ns as f64 >= 0.9 * self.usage.process_ns as f64;
        if is_possible { self.usage.cores_ns as f64 / events as f64 } else { f64::NAN }
    }

    /// Records the context switches per row and, for streamcast-uring, the CPU time of writer and shards per row.
    pub(crate) fn report_threads(&self, rows: u64, outcome: &mut BenchmarkCaseResult) {
        let threads = self.usage.threads;
        outcome.set("switches_per_row", threads.context_switches as f64 / rows as f64);
        if threads.shards_ns > 0 {
            outcome.set("writer_us_per_row", threads.writer_ns as f64 / 1e3 / rows as f64);
            outcome.set("shards_us_per_row", threads.shards_ns as f64 / 1e3 / rows as f64);
        }
    }

    /// Server CPU usage as a fraction of one core.
    pub(crate) fn server_busy(&self) -> f64 {
        self.usage.process_ns as f64 / 1e9 / self.seconds
    }
}

/// Runs the load generator's event loop until `end_ns` and measures CPU usage from `start_ns` on. Ends early when
/// `stop` returns true.
pub(super) fn observe(
    load: &mut LoadDriver,
    usage: impl Fn() -> CpuUsage,
    (start_ns, end_ns): (u64, u64),
    stop: impl Fn(&LoadDriver) -> bool,
) -> Result<MeasuredCpuUsage, LoadDriverError> {
    load.run_until(start_ns, &stop)?;
    let (before, idle, began) = (usage(), load.idle_ns, clock::now_ns());
    load.run_until(end_ns, &stop)?;
    let (after, ended) = (usage(), clock::now_ns());
    let length = ended.saturating_sub(began).max(1) as f64;
    Ok(MeasuredCpuUsage {
        seconds: length / 1e9,
        usage: after.since(before),
        generator_busy: 1.0 - ((load.idle_ns - idle) as f64 / length).min(1.0),
    })
}
