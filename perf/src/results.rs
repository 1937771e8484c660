//! The JSON result file format.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::host::HostInfo;
use crate::latency::LatencyDistribution;
use crate::scenario::{BenchmarkCase, BenchmarkScenario};

/// Version of the result file format.
pub(crate) const FORMAT: u32 = 1;

/// Name of the CPU steal metric: the percentage of a benchmark case's duration, setup included, for which the
/// hypervisor withheld the cores of the server and the load generator.
pub(crate) const STOLEN: &str = "stolen_pct";

/// Minimum fraction of the offered deliveries that must arrive within the window for a rate to count as sustained.
pub(crate) const MIN_DELIVERED_FRACTION: f64 = 0.97;

/// Contents of a result file: one run of one scenario.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BenchmarkRunResult {
    /// Version of the result file format.
    pub format: u32,
    /// Unix time in seconds at which the result was written.
    pub started_s: u64,
    /// Command line that produced the result.
    pub command: String,
    /// CPU core assignment and load generator options of the benchmark run.
    pub settings: BenchmarkRunSettings,
    /// Machine that ran the server.
    pub host: HostInfo,
    /// Machine that ran the generator, if different from the server's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generator_host: Option<HostInfo>,
    /// The scenario as it was run, including command-line overrides.
    pub scenario: BenchmarkScenario,
    /// One result per benchmark case, server and repeat.
    pub outcomes: Vec<BenchmarkCaseResult>,
    /// Cases that could not be measured, with the reasons.
    pub skipped: Vec<SkippedBenchmarkCase>,
}

/// CPU pinning and load generator options that a benchmark run used, as recorded in its result file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BenchmarkRunSettings {
    /// Cores that the server is pinned to.
    pub server_cores: Vec<usize>,
    /// Cores that the generator is pinned to.
    pub generator_cores: Vec<usize>,
    /// Whether the generator busy-polled its sockets instead of blocking.
    pub spin: bool,
    /// Maximum bytes per socket read.
    pub read_bytes: usize,
    /// Multiplier applied to the scenario's durations.
    pub time_scale: f64,
}

/// A benchmark case that produced no result for a server, because it is unsupported or failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SkippedBenchmarkCase {
    /// Name of the skipped case.
    pub case: String,
    /// Name of the server for which the benchmark case was skipped.
    pub peer: String,
    /// Error message explaining why the case was skipped.
    pub why: String,
}

/// Measurements from one repeat of one benchmark case on one server.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct BenchmarkCaseResult {
    /// Name of the measured case.
    pub case: String,
    /// Name of the benchmarked server, such as `redis`.
    pub peer: String,
    /// Version of the benchmarked server, as reported by its setup script.
    pub version: String,
    /// Repeat number, starting at 1.
    pub repeat: u32,
    /// Measured values by name. The name's suffix is the unit, as in `p99_ms`.
    pub figures: BTreeMap<String, f64>,
    /// Latency distributions, used for plots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub distributions: Vec<LatencyDistribution>,
    /// For a search for the highest sustained rate (a `ladder` case), the measurement at each rate tried, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RateStepMeasurement>,
    /// Problems that make the measurements unreliable, such as lost or reordered messages, dropped connections or
    /// rejected requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// Measurements at one offered delivery rate, during the search for the highest rate that a server sustains.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RateStepMeasurement {
    /// Deliveries per second that the publish rate should produce.
    pub offered_per_s: f64,
    /// Messages per second that the subscribers received during the measurement window.
    pub delivered_per_s: f64,
    /// Median latency in milliseconds.
    pub p50_ms: f64,
    /// 99th percentile latency in milliseconds.
    pub p99_ms: f64,
    /// 99.9th percentile latency in milliseconds; absent in older result files.
    pub p999_ms: Option<f64>,
    /// Maximum latency in milliseconds.
    pub max_ms: f64,
    /// Server CPU time per delivery, in nanoseconds.
    pub cpu_ns_per_frame: f64,
    /// Server CPU usage in percent of one core.
    pub server_busy_pct: f64,
    /// Percentage of the measurement window in which the load generator's event loop was busy.
    pub generator_busy_pct: f64,
    /// Whether the server sustained the offered delivery rate: all rows arrived at that rate and within the p99 latency
    /// limit.
    pub sustained: bool,
    /// Reason why the server did not sustain the offered delivery rate, such as a p99 latency above the limit.
    pub why: Option<String>,
}

impl BenchmarkCaseResult {
    /// Creates an empty result for a benchmark case on the server named `peer`, with the repeat number set to 1.
    #[must_use]
    pub fn new(case: &str, peer: &str) -> Self {
        Self { case: case.to_owned(), peer: peer.to_owned(), repeat: 1, ..Self::default() }
    }

    /// Records a named benchmark metric. NaN and infinite values are ignored.
    pub fn set(&mut self, name: &str, value: f64) {
        if value.is_finite() {
            self.figures.insert(name.to_owned(), value);
        }
    }

    /// Returns warnings for results that were limited by the generator or the machine instead of the server.
    #[must_use]
    pub fn bottleneck_warnings(&self) -> Vec<String> {
        const BUSY_PCT: f64 = 95.0;
        let mut bottleneck_warnings = Vec::new();
        if self.figures.get("connect_generator_busy_pct").is_some_and(|busy| *busy > BUSY_PCT) {
            bottleneck_warnings.push("the connection rate was limited by the generator".to_owned());
        }
        if self.steps.is_empty() && self.figures.get("generator_busy_pct").is_some_and(|busy| *busy > BUSY_PCT) {
            bottleneck_warnings.push("generator utilization was above 95 %".to_owned());
        }
        let sustained = self.steps.iter().filter(|step| step.sustained);
        let Some(best) = sustained.max_by(|a, b| a.offered_per_s.total_cmp(&b.offered_per_s)) else {
            return bottleneck_warnings;
        };
        let failed: Vec<&RateStepMeasurement> =
            self.steps.iter().filter(|step| step.offered_per_s > best.offered_per_s).collect();
        if best.generator_busy_pct > BUSY_PCT
            || (!failed.is_empty() && failed.iter().all(|step| step.generator_busy_pct > BUSY_PCT))
        {
            bottleneck_warnings.push("the delivery rate was limited by the generator".to_owned());
        } else if !failed.is_empty()
            && failed.iter().all(|step| step.server_busy_pct.max(step.generator_busy_pct) < 50.0)
        {
            bottleneck_warnings.push(
                "server and generator were mostly idle in the failed steps, which indicates an external stall"
                    .to_owned(),
            );
        }
        bottleneck_warnings
    }

    /// Stores the latency distribution and records the metrics `{prefix}p50_ms`, `p99_ms`, `p999_ms` and `max_ms`.
    pub fn set_distribution(&mut self, prefix: &str, distribution: LatencyDistribution) {
        if distribution.count > 0 {
            for (name, us) in [
                ("p50_ms", distribution.p50_us),
                ("p99_ms", distribution.p99_us),
                ("p999_ms", distribution.p999_us),
                ("max_ms", distribution.max_us),
            ] {
                self.set(&format!("{prefix}{name}"), us / 1e3);
            }
        }
        self.distributions.push(distribution);
    }
}

/// Error reading or writing a result file.
#[derive(Debug, thiserror::Error)]
pub enum ResultFileError {
    /// Error: the benchmark result file or its directory could not be written.
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, std::io::Error),
    /// Error: the benchmark result file or its directory could not be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// Error: the file could not be parsed as a JSON benchmark result.
    #[error("{0} is not a result file: {1}")]
    Parse(PathBuf, serde_json::Error),
    /// Error: the benchmark result file has an unsupported format version.
    #[error("{0} has format {1}; this program reads {FORMAT}")]
    Format(PathBuf, u32),
    /// Error: the benchmark results directory contains no `.json` files.
    #[error("{0} contains no result files")]
    Empty(PathBuf),
}

impl BenchmarkRunResult {
    /// Writes the result to `<directory>/<scenario name>.json` and returns that path.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn save(&self, directory: &Path) -> Result<PathBuf, ResultFileError> {
        let path = directory.join(format!("{}.json", self.scenario.name));
        let fail = |error| ResultFileError::Write(path.clone(), error);
        std::fs::create_dir_all(directory).map_err(fail)?;
        let text = serde_json::to_string_pretty(self).map_err(|error| fail(error.into()))?;
        std::fs::write(&path, text + "\n").map_err(fail)?;
        Ok(path)
    }

    /// Reads a result file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, is invalid or has another format version.
    pub fn load(path: &Path) -> Result<Self, ResultFileError> {
        let text = std::fs::read_to_string(path).map_err(|error| ResultFileError::Read(path.to_owned(), error))?;
        let run: Self = serde_json::from_str(&text).map_err(|error| ResultFileError::Parse(path.to_owned(), error))?;
        if run.format == FORMAT { Ok(run) } else { Err(ResultFileError::Format(path.to_owned(), run.format)) }
    }

    /// Reads all `.json` files in `directory`, sorted by name.
    ///
    /// # Errors
    ///
    /// Fails if there are none or one cannot be loaded.
    pub fn load_directory(directory: &Path) -> Result<Vec<Self>, ResultFileError> {
        let entries =
            std::fs::read_dir(directory).map_err(|error| ResultFileError::Read(directory.to_owned(), error))?;
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
        paths.sort();
        if paths.is_empty() {
            return Err(ResultFileError::Empty(directory.to_owned()));
        }
        paths.iter().map(|path| Self::load(path)).collect()
    }

    /// Returns the median of a benchmark metric over all repeats of a case on one server.
    #[must_use]
    pub fn figure(&self, case: &str, peer: &str, figure: &str) -> Option<f64> {
        let of = |outcome: &&BenchmarkCaseResult| outcome.case == case && outcome.peer == peer;
        median(self.outcomes.iter().filter(of).filter_map(|outcome| outcome.figures.get(figure).copied()).collect())
    }

    /// Returns the problems that make a benchmark result unreliable. For the socket-send baseline (a `floor` case),
    /// this includes falling short of the configured rate.
    pub fn problems_of<'r>(&self, outcome: &'r BenchmarkCaseResult) -> impl Iterator<Item = &'r str> {
        let is_behind = |case: &BenchmarkCase| match (case, outcome.figures.get("deliveries_per_s")) {
            (BenchmarkCase::Floor(floor), Some(delivered)) if floor.name == outcome.case => {
                *delivered
                    < MIN_DELIVERED_FRACTION * floor.rate * floor.subscribers as f64 * f64::from(floor.frames_per_send)
            }
            _ => false,
        };
        let behind = self
            .scenario
            .cases
            .iter()
            .any(is_behind)
            .then_some("the send baseline did not sustain the configured rate");
        outcome.problems.iter().map(String::as_str).chain(behind)
    }

    /// Whether any repeat of a benchmark case on the server `peer` was skipped or had a problem that makes it
    /// unreliable.
    #[must_use]
    pub fn is_in_doubt(&self, case: &str, peer: &str) -> bool {
        let mut outcomes = self.outcomes.iter().filter(|outcome| outcome.case == case && outcome.peer == peer);
        outcomes.any(|outcome| self.problems_of(outcome).next().is_some())
            || self.skipped.iter().any(|skipped| skipped.case == case && skipped.peer == peer)
    }

    /// Returns the ratio of the metric `figure` to the metric `to` for each benchmark repeat that measured both. Each
    /// metric is identified by (case, server, metric name).
    #[must_use]
    pub fn ratios(&self, figure: (&str, &str, &str), to: (&str, &str, &str)) -> Vec<f64> {
        let of = |(case, peer, figure): (&str, &str, &str), repeat: u32| {
            let mut outcomes = self.outcomes.iter().filter(|outcome| outcome.repeat == repeat);
            outcomes.find(|outcome| outcome.case == case && outcome.peer == peer)?.figures.get(figure).copied()
        };
        let repeats = 1..=self.outcomes.iter().map(|outcome| outcome.repeat).max().unwrap_or(0);
        repeats.filter_map(|repeat| Some(of(figure, repeat)? / of(to, repeat)?)).collect()
    }
}

/// Returns the median, or `None` if `values` is empty.
#[must_use]
pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        count if count % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0]), Some(2.5));
    }

    #[test]
    fn nan_figures_are_ignored() {
        let mut outcome = BenchmarkCaseResult::new("c", "p");
        outcome.set("x", f64::NAN);
        outcome.set("y", 1.0);
        assert_eq!(outcome.figures.len(), 1);
    }
}
