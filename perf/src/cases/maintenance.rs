//! The `moving` case: measures the effect of maintenance (seal, compact, publish) on fan-out latency.
//!
//! One server has two streams, each with its own subscribers, and maintenance is disabled for one. Windows alternate
//! between the streams. Both share the journal and threads, so adjacent windows differ only in maintenance. The server
//! must become idle before each window, so that no work carries over.

use std::cell::RefCell;

use super::fanout::{self, PublishRateAndDurations};
use super::runner::{
    BenchmarkCaseError, BenchmarkCaseRunner, UNMAINTAINED_STREAM, check_server_alive, collect_problems,
    open_subscribers,
};
use super::window_pairs::PairedLatencyHistograms;
use crate::clock;
use crate::latency::LatencyRecorder;
use crate::load::LoadDriver;
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{MaintenanceBenchmark, STREAM};
use crate::server::{CpuUsage, IcebergTableStats, MemoryUsage, MetricsError, MetricsSnapshot, ServerUnderTest};

/// Polling interval in seconds while waiting for the server to become idle.
const POLL_INTERVAL_S: f64 = 0.25;

/// Maximum CPU use, as a fraction of one core, at which the server counts as idle. It leaves a margin because the CPU
/// time of exited child processes is counted in 10 ms ticks.
const IDLE_CPU_FRACTION: f64 = 0.09;

/// Timeout in seconds for the server to become idle.
const TIMEOUT_S: f64 = 30.0;

/// The benchmark's two configurations, without and with background maintenance, each as (metric name prefix, stream
/// name, subscriber group index).
const KINDS: [(&str, &str, usize); 2] = [("still", UNMAINTAINED_STREAM, 0), ("moved", STREAM, 1)];
const MAINTAINED: usize = 1;

/// Measures fan-out latency in pairs of time windows, one with and one without background maintenance. Every other pair
/// runs in reverse order.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &MaintenanceBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let mut server = runner.start_with_lake(peer, true, Some(&case.lake))?;
    if server.peer.table.is_none() {
        return Err(BenchmarkCaseError::Unsupported(format!("{peer} reports no table location")));
    }
    let mut load = runner.load(&server)?;
    for (_, stream, group) in KINDS {
        runner.open_publishers(&mut load, stream, 1)?;
        let opened = open_subscribers(&mut load, stream, case.subscribers, case.sample_every)?;
        debug_assert_eq!(opened, group);
    }
    let lead_s = runner.seconds(case.lead_s);
    let warm = PublishRateAndDurations { measure_s: lead_s, ..timing(runner, case, 0) };
    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    outcome.version.clone_from(&server.peer.version);
    let mut idle_waits = Vec::new();
    for (kind, (_, _, group)) in KINDS.into_iter().enumerate() {
        window(case, &server, &mut load, kind, &PublishRateAndDurations { group, ..warm })?;
        wait_until_idle(case, &server, &mut load)?;
    }
    let mut pairs = PairedLatencyHistograms::default();
    let mut sums = [SummedWindowMeasurements::default(), SummedWindowMeasurements::default()];
    for pair in 0..case.pairs {
        let mut latencies = [LatencyRecorder::default(), LatencyRecorder::default()];
        for kind in if pair % 2 == 0 { [0, 1] } else { [1, 0] } {
            let timing = timing(runner, case, KINDS[kind].2);
            let measured = window(case, &server, &mut load, kind, &timing)?;
            sums[kind].add(&measured);
            latencies[kind] = measured.latency;
            if load.is_broken() {
                break;
            }
            idle_waits.push(wait_until_idle(case, &server, &mut load)?);
        }
        if load.is_broken() {
            break;
        }
        let [unmaintained, maintained] = latencies;
        pairs.push(unmaintained, maintained);
    }

    pairs.report(KINDS.map(|(name, ..)| name), &mut outcome);
    for ((name, ..), sum) in KINDS.iter().zip(&sums) {
        outcome.set(&format!("{name}_cpu_us_per_row"), sum.cpu_ns as f64 / 1e3 / sum.rows as f64);
        outcome.set(&format!("{name}_generator_busy_pct"), sum.generator_busy / f64::from(sum.windows) * 100.0);
        if sum.missing > 0 {
            outcome.problems.push(format!("{} frames of {name} windows did not arrive", sum.missing));
        }
    }
    sums[MAINTAINED].report_maintenance(&mut outcome);
    if sums[0].maintained.commits > 0 || sums[0].maintained.sealed_rows > 0 {
        outcome.problems.push("maintenance ran during baseline windows".into());
    }
    if idle_waits.contains(&None) {
        outcome.problems.push(format!("the server did not become idle within {TIMEOUT_S} s of a window"));
    }
    outcome.set("rest_s", median(idle_waits.into_iter().flatten().collect()).unwrap_or(f64::NAN));
    let memory = server.memory();
    outcome.set("memory_mib", MemoryUsage::mib(memory.resident_bytes));
    outcome.set("peak_mib", MemoryUsage::mib(memory.peak_bytes));
    outcome.set("journal_mib", MemoryUsage::mib(server.disk().journal_bytes));
    collect_problems(&load, &mut outcome.problems);
    check_server_alive(&mut server, &mut outcome);
    Ok(outcome)
}

fn timing(runner: &BenchmarkCaseRunner<'_>, case: &MaintenanceBenchmark, group: usize) -> PublishRateAndDurations {
    let (warm_s, measure_s) = (runner.seconds(case.lead_s), runner.seconds(case.window_s));
    PublishRateAndDurations { rate: case.rate, batch: case.batch, group, warm_s, measure_s, drain_s: case.drain_s }
}

/// Delivery latency, CPU usage and the server's background maintenance work during one benchmark measurement window.
struct MeasurementWindowResult {
    latency: LatencyRecorder,
    usage: CpuUsage,
    generator_busy: f64,
    rows: u64,
    missing: u64,
    maintained: MaintenanceCounters,
}

/// Measures fan-out latency for one time window, after a warm-up. `kind` selects the stream with or the stream without
/// background maintenance.
fn window(
    case: &MaintenanceBenchmark,
    server: &ServerUnderTest,
    load: &mut LoadDriver,
    kind: usize,
    timing: &PublishRateAndDurations,
) -> Result<MeasurementWindowResult, BenchmarkCaseError> {
    let (_, stream, group) = KINDS[kind];
    load.publishing.publish_to(Some(stream));
    let subscribers = case.subscribers as u64;
    // Scrape the server's metrics in windows both with and without maintenance, so that the cost of scraping does not
    // bias the comparison.
    let samples = RefCell::new(Vec::new());
    let usage = || {
        samples.borrow_mut().push(MaintenanceProgress::sample(server));
        server.usage()
    };
    let measured = fanout::run(load, timing, usage, |rows| rows * subscribers)?;
    let mut samples = samples.into_inner().into_iter();
    let (Some(before), Some(after)) = (samples.next(), samples.next()) else {
        return Err(BenchmarkCaseError::Failed("missing metrics sample at the start or end of a window".into()));
    };
    Ok(MeasurementWindowResult {
        latency: load.groups[group].latency.clone(),
        usage: measured.observed.usage,
        generator_busy: measured.observed.generator_busy,
        rows: measured.in_window / subscribers,
        missing: measured.missing,
        maintained: after?.since(&before?),
    })
}

/// Waits until all rows are in the Iceberg table and evicted from the journal, and the server has been idle for
/// `rest_s`. Returns the seconds waited, or `None` on timeout.
fn wait_until_idle(
    case: &MaintenanceBenchmark,
    server: &ServerUnderTest,
    load: &mut LoadDriver,
) -> Result<Option<f64>, BenchmarkCaseError> {
    let began = clock::now_ns();
    let until = began + clock::seconds_ns(TIMEOUT_S);
    let (mut since, mut usage, mut progress) = (began, server.usage(), MaintenanceProgress::sample(server)?);
    loop {
        let sample = clock::now_ns();
        load.run_until(sample + clock::seconds_ns(POLL_INTERVAL_S), |_| false)?;
        let (now, used, found) = (clock::now_ns(), server.usage(), MaintenanceProgress::sample(server)?);
        let share = used.since(usage).process_ns as f64 / (now - sample) as f64;
        if share > IDLE_CPU_FRACTION || found != progress || !found.is_settled() {
            since = now;
        }
        (usage, progress) = (used, found);
        if now - since >= clock::seconds_ns(case.rest_s) {
            return Ok(Some((now - began) as f64 / 1e9));
        }
        if now > until {
            return Ok(None);
        }
    }
}

/// Maintenance progress of a stream at one instant, read from the server's metrics and the Iceberg table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct MaintenanceProgress {
    end: u64,
    published_end: u64,
    evicted_end: u64,
    sealed_rows: u64,
    /// Number of files compacted, before or after they were committed to the table.
    merged_files: u64,
    table: IcebergTableStats,
}

impl MaintenanceProgress {
    fn sample(server: &ServerUnderTest) -> Result<Self, MetricsError> {
        let metrics = MetricsSnapshot::read(server.address)?;
        let of = |name| metrics.stream_value(name, STREAM);
        Ok(Self {
            end: of("streamcast_stream_end_offset")?,
            published_end: of("streamcast_stream_published_end_offset")?,
            evicted_end: of("streamcast_stream_evicted_end_offset")?,
            sealed_rows: of("streamcast_stream_sealed_rows_total")?,
            merged_files: of("streamcast_stream_merged_files_total")?,
            table: server.peer.table.as_deref().and_then(IcebergTableStats::read).unwrap_or_default(),
        })
    }

    fn is_settled(&self) -> bool {
        self.published_end == self.end && self.evicted_end == self.end
    }

    fn since(&self, before: &Self) -> MaintenanceCounters {
        let replaces = self.table.replaced.iter().filter(|number| **number > before.table.commits).count() as u64;
        MaintenanceCounters {
            sealed_rows: self.sealed_rows.saturating_sub(before.sealed_rows),
            merged_files: self.merged_files.saturating_sub(before.merged_files),
            commits: self.table.commits.saturating_sub(before.table.commits),
            replaces,
        }
    }
}

/// Counts of the sealing, compaction and Iceberg commits that the server completed during a measurement window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct MaintenanceCounters {
    sealed_rows: u64,
    merged_files: u64,
    /// Number of Iceberg snapshots that the server committed; `replaces` counts those that were compactions.
    commits: u64,
    replaces: u64,
}

/// Measurements summed over all windows with maintenance, or over all windows without it.
#[derive(Debug, Default)]
struct SummedWindowMeasurements {
    windows: u32,
    /// Number of measurement windows in which the server both sealed rows and committed them to the Iceberg table.
    busy_windows: u32,
    cpu_ns: u64,
    generator_busy: f64,
    rows: u64,
    missing: u64,
    maintained: MaintenanceCounters,
}

impl SummedWindowMeasurements {
    fn add(&mut self, measured: &MeasurementWindowResult) {
        self.windows += 1;
        self.busy_windows += u32::from(
            measured.maintained.sealed_rows > 0 && measured.maintained.commits > measured.maintained.replaces,
        );
        self.cpu_ns += measured.usage.process_ns;
        self.generator_busy += measured.generator_busy;
        self.rows += measured.rows;
        self.missing += measured.missing;
        let (sum, maintained) = (&mut self.maintained, measured.maintained);
        sum.sealed_rows += maintained.sealed_rows;
        sum.merged_files += maintained.merged_files;
        sum.commits += maintained.commits;
        sum.replaces += maintained.replaces;
    }

    /// Adds the sealing, compaction and commit counts to the benchmark result. Flags the result as unreliable if a
    /// measurement window had no maintenance or nothing was compacted.
    fn report_maintenance(&self, outcome: &mut BenchmarkCaseResult) {
        let maintained = self.maintained;
        outcome.set("sealed_pct", maintained.sealed_rows as f64 / self.rows as f64 * 100.0);
        outcome.set("published_snapshots", maintained.commits.saturating_sub(maintained.replaces) as f64);
        outcome.set("merge_snapshots", maintained.replaces as f64);
        outcome.set("merged_files", maintained.merged_files as f64);
        let idle = self.windows - self.busy_windows;
        if idle > 0 {
            outcome.problems.push(format!("in {idle} of {} windows nothing was sealed and published", self.windows));
        }
        if maintained.replaces == 0 {
            outcome.problems.push("nothing was merged in any window".into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(maintained: MaintenanceCounters) -> MeasurementWindowResult {
        let usage = CpuUsage { process_ns: 5_000, ..CpuUsage::default() };
        MeasurementWindowResult {
            latency: LatencyRecorder::default(),
            usage,
            generator_busy: 0.5,
            rows: 100,
            missing: 0,
            maintained,
        }
    }

    #[test]
    fn windows_without_maintenance_are_reported() {
        let busy = MaintenanceCounters { sealed_rows: 90, merged_files: 6, commits: 3, replaces: 1 };
        let mut sum = SummedWindowMeasurements::default();
        sum.add(&measured(busy));
        sum.add(&measured(busy));
        let mut outcome = BenchmarkCaseResult::new("c", "p");
        sum.report_maintenance(&mut outcome);
        assert_eq!(outcome.problems, Vec::<String>::new());
        let figure = |name: &str| outcome.figures[name] as u64;
        assert_eq!((figure("sealed_pct"), figure("published_snapshots"), figure("merge_snapshots")), (90, 4, 2));

        // A window with only a compaction commit, or with no sealed rows, must be reported.
        for (maintained, message) in [
            (MaintenanceCounters { commits: 1, ..busy }, "in 1 of 3 windows nothing was sealed and published"),
            (MaintenanceCounters { sealed_rows: 0, ..busy }, "in 1 of 3 windows nothing was sealed and published"),
        ] {
            let mut sum = SummedWindowMeasurements::default();
            [busy, busy, maintained].iter().for_each(|maintained| sum.add(&measured(*maintained)));
            let mut outcome = BenchmarkCaseResult::new("c", "p");
            sum.report_maintenance(&mut outcome);
            assert_eq!(outcome.problems, [message]);
        }
        let mut sum = SummedWindowMeasurements::default();
        sum.add(&measured(MaintenanceCounters { replaces: 0, ..busy }));
        let mut outcome = BenchmarkCaseResult::new("c", "p");
        sum.report_maintenance(&mut outcome);
        assert_eq!(outcome.problems, ["nothing was merged in any window"]);
    }

    #[test]
    fn maintenance_work_is_the_difference_of_two_samples() {
        let before = MaintenanceProgress { sealed_rows: 10, merged_files: 2, ..MaintenanceProgress::default() };
        let before = MaintenanceProgress {
            table: IcebergTableStats { commits: 5, replaced: vec![3], ..IcebergTableStats::default() },
            ..before
        };
        let table = IcebergTableStats { commits: 9, replaced: vec![3, 6, 8], ..IcebergTableStats::default() };
        let after = MaintenanceProgress {
            end: 40,
            published_end: 40,
            evicted_end: 30,
            sealed_rows: 30,
            merged_files: 8,
            table,
        };
        let maintained = after.since(&before);
        assert_eq!(maintained, MaintenanceCounters { sealed_rows: 20, merged_files: 6, commits: 4, replaces: 2 });
        assert!(!after.is_settled(), "rows are not evicted yet");
        assert!(MaintenanceProgress { evicted_end: 40, ..after }.is_settled());
    }
}
