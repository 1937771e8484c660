//! The `steady` case: publishes at a fixed rate for a long time and samples disk usage, memory and table lag.

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, check_server_alive, collect_problems};
use crate::clock;
use crate::load::{LoadDriver, PublishPacing};
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{STREAM, SteadyStateBenchmark};
use crate::schedule::RateSchedule;
use crate::server::{DiskUsage, IcebergTableStats, MemoryUsage, ServerUnderTest};

/// Seconds to wait for outstanding acknowledgements after the last row has been published.
const DRAIN_S: f64 = 10.0;

/// One sample of the server's disk usage, memory and table lag.
#[derive(Debug, Clone, Copy)]
struct ResourceUsageSample {
    disk: DiskUsage,
    /// Number of data files in the table's current snapshot.
    live_files: u64,
    resident_bytes: u64,
    /// Table lag: seconds since the oldest row missing from the table was scheduled.
    lag_s: f64,
}

/// Runs the `steady` benchmark: publishes at a constant rate and samples the server's disk usage, memory and Iceberg
/// table lag every `look_every_s` seconds.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &SteadyStateBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut server = runner.start_with_lake(peer, false, case.lake.as_ref())?;
    let mut load = runner.load(&server)?;
    runner.open_publishers(&mut load, STREAM, 1)?;
    let begin = clock::now_ns() + 20_000_000;
    let end = begin + clock::seconds_ns(runner.seconds(case.measure_s));
    let mut schedule = RateSchedule::new(begin, case.rate)
        .ok_or_else(|| BenchmarkCaseError::Failed(format!("invalid rate: {}", case.rate)))?;
    schedule.end_at(end);
    load.publishing.batch = case.batch;
    load.open_window(begin..end);
    let before = server.usage();
    load.set_pace(PublishPacing::Rate(schedule))?;
    let mut samples = Vec::new();
    let mut next = begin;
    while next < end && !load.is_broken() {
        next = end.min(next + clock::seconds_ns(case.look_every_s));
        load.run_until(next, LoadDriver::is_broken)?;
        samples.push(sample(&server, case, begin, next));
    }
    let (used, seconds) = (server.usage().since(before), (clock::now_ns() - begin) as f64 / 1e9);
    load.run_until(clock::now_ns() + clock::seconds_ns(DRAIN_S), |load| {
        load.publishing.in_flight() == 0 || load.is_broken()
    })?;
    load.publishing.pace = PublishPacing::Stopped;

    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    outcome.set("rows_per_s", load.publishing.acked_rows_in_window as f64 / seconds);
    outcome.set("seconds", seconds);
    outcome.set("server_busy_pct", used.process_ns as f64 / 1e9 / seconds * 100.0);
    outcome.set_distribution("ack_", load.publishing.acks.distribution("ack"));
    outcome.set("peak_mib", MemoryUsage::mib(server.memory().peak_bytes));
    report(&samples, &mut outcome);
    let unacknowledged = load.publishing.next_index - load.publishing.acked_rows;
    if unacknowledged > 0 {
        outcome.problems.push(format!("{unacknowledged} rows were not acknowledged"));
    }
    if server.peer.table.is_none() {
        outcome.problems.push("the peer reports no table location".into());
    }
    collect_problems(&load, &mut outcome.problems);
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

fn sample(server: &ServerUnderTest, case: &SteadyStateBenchmark, begin_ns: u64, now_ns: u64) -> ResourceUsageSample {
    let table = server.peer.table.as_deref().and_then(IcebergTableStats::read).unwrap_or_default();
    let due_s = (table.rows / u64::from(case.batch)) as f64 / case.rate;
    ResourceUsageSample {
        live_files: table.files,
        disk: server.disk(),
        resident_bytes: server.memory().resident_bytes,
        lag_s: ((now_ns - begin_ns) as f64 / 1e9 - due_s).max(0.0),
    }
}

fn report(samples: &[ResourceUsageSample], outcome: &mut BenchmarkCaseResult) {
    let max_of = |of: fn(&ResourceUsageSample) -> u64| samples.iter().map(of).max().unwrap_or(0);
    outcome.set("trail_max_s", samples.iter().map(|sample| sample.lag_s).fold(0.0, f64::max));
    outcome.set("trail_p50_s", median(samples.iter().map(|sample| sample.lag_s).collect()).unwrap_or(f64::NAN));
    outcome.set("journal_max_mib", MemoryUsage::mib(max_of(|sample| sample.disk.journal_bytes)));
    outcome.set("live_files_max", max_of(|sample| sample.live_files) as f64);
    outcome.set("waiting_files_max", max_of(|sample| sample.disk.data_files.saturating_sub(sample.live_files)) as f64);
    outcome.set("data_files_max", max_of(|sample| sample.disk.data_files) as f64);
    outcome.set("metadata_files_max", max_of(|sample| sample.disk.metadata_files) as f64);
    outcome.set("metadata_max_mib", MemoryUsage::mib(max_of(|sample| sample.disk.metadata_bytes)));
    outcome.set("data_mib", samples.last().map_or(f64::NAN, |sample| MemoryUsage::mib(sample.disk.data_bytes)));
    let growth = [
        late_growth(samples, |sample| sample.disk.journal_bytes),
        late_growth(samples, |sample| sample.resident_bytes),
    ];
    outcome.set("late_growth", growth.into_iter().fold(0.0, f64::max));
}

/// Returns how much a resource such as memory kept growing during the run: its maximum in the second half of the
/// samples divided by its maximum in the first half. 1 means no growth.
fn late_growth(samples: &[ResourceUsageSample], of: fn(&ResourceUsageSample) -> u64) -> f64 {
    let (first, second) = samples.split_at(samples.len() / 2);
    let max_of = |samples: &[ResourceUsageSample]| samples.iter().map(of).max().unwrap_or(0) as f64;
    max_of(second) / max_of(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_growth_compares_the_second_half_with_the_first() {
        let at = |journal_bytes| ResourceUsageSample {
            disk: DiskUsage { journal_bytes, data_files: journal_bytes, ..DiskUsage::default() },
            live_files: 8,
            resident_bytes: 9,
            lag_s: 0.5,
        };
        let samples = [at(10), at(40), at(20), at(60)];
        assert!((late_growth(&samples, |sample| sample.disk.journal_bytes) - 1.5).abs() < 1e-9);
        let mut outcome = BenchmarkCaseResult::new("c", "p");
        report(&samples, &mut outcome);
        assert!((outcome.figures["late_growth"] - 1.5).abs() < 1e-9);
        assert!((outcome.figures["trail_max_s"] - 0.5).abs() < 1e-9);
        assert!((outcome.figures["live_files_max"] - 8.0).abs() < 1e-9);
        assert!((outcome.figures["waiting_files_max"] - 52.0).abs() < 1e-9);
    }
}
