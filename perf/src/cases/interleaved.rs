//! The `compare` command: measures two servers in alternating time slices.
//!
//! A shared machine's speed can drift by tens of percent between consecutive runs, but changes little between adjacent
//! slices.

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner, collect_problems};
use super::{fanout, publish};
use crate::clock;
use crate::latency::LatencyRecorder;
use crate::load::{LoadDriver, PublishPacing};
use crate::results::median;
use crate::scenario::{BenchmarkCase, FanoutBenchmark, PublishBenchmark};
use crate::server::{PausedProcesses, ServerUnderTest};

/// Length of a publish time slice in seconds. It equals a typical CPU quota period (100 ms), so that throttling affects
/// all slices equally.
const SLICE_S: f64 = 0.1;

/// Seconds for which fan-out is measured on one server before the comparison switches to the other. An unmeasured
/// warm-up of `SLICE_S` comes first to fill the server's queues.
const FANOUT_SLICE_S: f64 = 4.0 * SLICE_S;

/// One benchmark metric, compared between a baseline server and a second server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MetricComparison {
    /// Name of the benchmark metric, as used in result files.
    pub figure: &'static str,
    /// Median value over the benchmark repeats, for the baseline server and for the second server.
    pub values: [f64; 2],
    /// Median over the benchmark repeats of the second server's value divided by the baseline server's.
    pub ratio: f64,
    /// Smallest ratio between the two servers' values in any benchmark repeat.
    pub min_ratio: f64,
    /// Largest ratio between the two servers' values in any benchmark repeat.
    pub max_ratio: f64,
}

/// A benchmark case that the `compare` command can run on two servers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TwoServerBenchmarkCase<'c> {
    Publish(&'c PublishBenchmark),
    Fanout(&'c FanoutBenchmark),
}

/// A benchmark metric's name and the function that computes it from one server's accumulated measurements.
type MetricExtractor = (&'static str, fn(&ServerBenchmarkTotals) -> f64);

/// One server's measurements, summed over all its time slices in a two-server comparison.
#[derive(Default)]
struct ServerBenchmarkTotals {
    /// Number of rows that the server acknowledged; `took_ns` is the time this took, including the wait for the last
    /// acknowledgement.
    rows: u64,
    took_ns: u64,
    /// Number of frames delivered to subscribers; `cpu_ns` is the CPU time that the server spent on them.
    frames: u64,
    cpu_ns: u64,
    latency: LatencyRecorder,
}

impl<'c> TwoServerBenchmarkCase<'c> {
    /// Converts a scenario's benchmark case for use in a two-server comparison. Returns `None` unless it is a `publish`
    /// or `fanout` benchmark.
    #[must_use]
    pub(crate) fn of(case_spec: &'c BenchmarkCase) -> Option<Self> {
        match case_spec {
            BenchmarkCase::Publish(case) => Some(Self::Publish(case)),
            BenchmarkCase::Fanout(case) => Some(Self::Fanout(case)),
            _ => None,
        }
    }

    /// Runs the benchmark case on two servers and compares their metrics, restarting both for each repeat.
    ///
    /// # Errors
    ///
    /// Fails if a server does not start, or does not acknowledge and deliver every row.
    pub(crate) fn compare(
        self,
        runner: &BenchmarkCaseRunner<'_>,
        peers: [&str; 2],
        repeats: u32,
    ) -> Result<Vec<MetricComparison>, BenchmarkCaseError> {
        let (warm_s, measure_s, slice_s) = match self {
            Self::Publish(case) => (case.warm_s, case.measure_s, SLICE_S),
            Self::Fanout(case) => (case.warm_s, case.measure_s, FANOUT_SLICE_S),
        };
        let slices = |seconds: f64| (runner.seconds(seconds) / 2.0 / slice_s).ceil() as u64;
        let mut pairs = Vec::new();
        for repeat in 0..repeats as usize {
            // Alternate which of the two servers runs first, to avoid order bias.
            let first = repeat % 2;
            let mut sides = [self.start(runner, peers[first])?, self.start(runner, peers[1 - first])?];
            self.run_slices(runner, &mut sides, slices(warm_s))?;
            let mut pair = self.run_slices(runner, &mut sides, slices(measure_s))?;
            pair.rotate_left(first);
            pairs.push(pair);
        }
        Ok(self.figures().iter().map(|figure| compare_figure(*figure, &pairs)).collect())
    }

    fn figures(self) -> &'static [MetricExtractor] {
        match self {
            Self::Publish(_) => &[("rows_per_s", |sums| sums.rows as f64 * 1e9 / sums.took_ns as f64)],
            Self::Fanout(_) => &[
                ("p50_ms", |sums| sums.latency.quantile_us(0.5) / 1e3),
                ("p99_ms", |sums| sums.latency.quantile_us(0.99) / 1e3),
                ("cpu_us_per_frame", |sums| sums.cpu_ns as f64 / 1e3 / sums.frames as f64),
            ],
        }
    }

    fn start(self, runner: &BenchmarkCaseRunner<'_>, peer: &str) -> Result<PausedServer, BenchmarkCaseError> {
        let (server, load) = match self {
            Self::Publish(case) => publish::connect(runner, case, peer)?,
            Self::Fanout(case) => fanout::connect(runner, case, peer)?,
        };
        let paused = PausedProcesses::new(server.processes())
            .map_err(|error| BenchmarkCaseError::Io("cannot pause the server", error))?;
        Ok(PausedServer { paused, load, server })
    }

    /// Benchmarks the two servers alternately, `slices` short intervals each, and returns each server's summed
    /// measurements.
    fn run_slices(
        self,
        runner: &BenchmarkCaseRunner<'_>,
        sides: &mut [PausedServer; 2],
        slices: u64,
    ) -> Result<[ServerBenchmarkTotals; 2], BenchmarkCaseError> {
        let mut pair = <[ServerBenchmarkTotals; 2]>::default();
        for _ in 0..slices {
            for (PausedServer { paused, load, server }, sums) in sides.iter_mut().zip(&mut pair) {
                let problems = paused.resume_during(|| self.run_slice(runner, server, load, sums))?;
                if !problems.is_empty() {
                    return Err(BenchmarkCaseError::Failed(format!("{}: {}", server.name(), problems.join("; "))));
                }
            }
        }
        Ok(pair)
    }

    /// Benchmarks one server for one time slice and adds the measurements to `sums`. Returns a message for each problem
    /// that makes them unreliable.
    fn run_slice(
        self,
        runner: &BenchmarkCaseRunner<'_>,
        server: &ServerUnderTest,
        load: &mut LoadDriver,
        sums: &mut ServerBenchmarkTotals,
    ) -> Result<Vec<String>, BenchmarkCaseError> {
        let mut problems = Vec::new();
        match self {
            Self::Publish(case) => {
                let (before, begun) = (load.publishing.acked_rows, clock::now_ns());
                load.set_pace(PublishPacing::Window(case.window))?;
                load.run_until(begun + clock::seconds_ns(SLICE_S), LoadDriver::is_broken)?;
                publish::drain(load, &mut problems)?;
                sums.took_ns += clock::now_ns() - begun;
                sums.rows += load.publishing.acked_rows - before;
            }
            Self::Fanout(case) => {
                let measured = fanout::run_case(runner, case, server, load, (SLICE_S, FANOUT_SLICE_S))?;
                sums.frames += measured.in_window;
                sums.cpu_ns += measured.observed.usage.process_ns;
                sums.latency.merge(&load.groups[0].latency);
                measured.collect_problems(&mut problems);
                collect_problems(load, &mut problems);
            }
        }
        Ok(problems)
    }
}

/// A server under test, suspended with SIGSTOP while the other server is measured, and the load generator's connections
/// to it. Fields drop in order, so the server is resumed before it is sent SIGTERM.
struct PausedServer {
    paused: PausedProcesses,
    load: LoadDriver,
    server: ServerUnderTest,
}

fn compare_figure((figure, of): MetricExtractor, pairs: &[[ServerBenchmarkTotals; 2]]) -> MetricComparison {
    let of_side = |side: usize| median(pairs.iter().map(|pair| of(&pair[side])).collect()).unwrap_or(f64::NAN);
    let ratios: Vec<f64> = pairs.iter().map(|[base, peer]| of(peer) / of(base)).collect();
    let min_ratio = ratios.iter().copied().fold(f64::NAN, f64::min);
    let max_ratio = ratios.iter().copied().fold(f64::NAN, f64::max);
    MetricComparison {
        figure,
        values: [0, 1].map(of_side),
        ratio: median(ratios).unwrap_or(f64::NAN),
        min_ratio,
        max_ratio,
    }
}
