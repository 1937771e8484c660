//! Top-level structure and validation of scenario files.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::case::{BenchmarkCase, FanoutBenchmark};
use super::lake::MaintenanceConfigOverrides;
use crate::row::{self, ColumnSpecError, GeneratedColumnSpec, RowWriter};

/// Name of the stream that the benchmarks publish to.
pub(crate) const STREAM: &str = "trades";

/// A parsed benchmark scenario file (TOML): the servers to measure, the benchmark cases and the performance targets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BenchmarkScenario {
    /// Short name of the benchmark scenario, also used as the name of its result file.
    pub name: String,
    /// One-line description of the benchmark scenario, shown in reports.
    pub title: String,
    /// Servers to measure, in order. Each is the name of a script in the peers directory.
    #[serde(default)]
    pub peers: Vec<String>,
    /// Number of times each benchmark case is repeated, 1 to 100; reports show medians. If the scenario has performance
    /// targets, a server that no target mentions runs only once.
    #[serde(default = "once")]
    pub repeats: u32,
    /// Settings of the stream under test (`[stream]`).
    #[serde(default)]
    pub stream: BenchmarkStreamSettings,
    /// Columns of the generated rows. Defaults to a trade record of about 120 bytes per frame.
    #[serde(default = "row::trade")]
    pub columns: Vec<GeneratedColumnSpec>,
    /// Benchmark cases to run, in order (the `[[case]]` sections of the scenario file).
    #[serde(rename = "case")]
    pub cases: Vec<BenchmarkCase>,
    /// Performance targets that reports check (`[[target]]`).
    #[serde(default, rename = "target")]
    pub targets: Vec<PerformanceTarget>,
    /// Bar charts to include in `overview.svg` (`[[highlight]]`).
    #[serde(default, rename = "highlight", skip_serializing_if = "Vec::is_empty")]
    pub highlights: Vec<OverviewChart>,
}

fn once() -> u32 {
    1
}

/// Stream settings applied to each server under test (`[stream]` in a scenario file).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BenchmarkStreamSettings {
    /// Whether rows are fsynced before delivery. Default true.
    pub durable: bool,
    /// Whether publishers send sequence numbers for deduplication. Default false.
    pub exactly_once: bool,
    /// Maximum number of rows a replay may go back; unbounded if absent.
    pub max_replay: Option<u64>,
    /// Value for the server's `max_backlog` setting, which limits how far a subscriber may fall behind. The server's
    /// default applies if absent.
    pub max_backlog: Option<u64>,
    /// Value for the server's `max_inbound` setting, which limits the received rows that wait to be committed. The
    /// server's default applies if absent.
    pub max_inbound: Option<u64>,
    /// Value for the server's `max_in_flight` setting, which limits a publisher's unacknowledged frames. The server's
    /// default applies if absent.
    pub max_in_flight: Option<u64>,
    /// Maintenance settings; the server's defaults if absent.
    pub lake: Option<MaintenanceConfigOverrides>,
}

impl Default for BenchmarkStreamSettings {
    fn default() -> Self {
        Self {
            durable: true,
            exactly_once: false,
            max_replay: None,
            max_backlog: None,
            max_inbound: None,
            max_in_flight: None,
            lake: None,
        }
    }
}

/// A bound that a benchmark metric must satisfy (`[[target]]` in a scenario file).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PerformanceTarget {
    /// Name of the benchmark case whose result is checked.
    pub case: String,
    /// Name of the metric to check, such as `p99_ms`.
    pub figure: String,
    /// Server that the performance target applies to; defaults to the scenario's first server.
    pub peer: Option<String>,
    /// Upper bound on the measured value; a multiple of the baseline measurement if `relative_to` is set.
    pub at_most: Option<f64>,
    /// Lower bound, a multiple of the baseline if `relative_to` is set.
    pub at_least: Option<f64>,
    /// Baseline measurement from the same benchmark run. If set, the performance target's bounds `at_most` and
    /// `at_least` are multiples of it.
    pub relative_to: Option<PerformanceBaseline>,
}

impl PerformanceTarget {
    /// Returns the (case, server, metric name) of the baseline measurement, if this performance target is relative to
    /// one.
    #[must_use]
    pub fn reference(&self) -> Option<(&String, &String, &String)> {
        let to = self.relative_to.as_ref()?;
        Some((to.case.as_ref().unwrap_or(&self.case), &to.peer, to.figure.as_ref().unwrap_or(&self.figure)))
    }
}

/// Identifies the baseline measurement for a relative performance target, such as "at most twice the p99 latency of
/// Redis".
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PerformanceBaseline {
    /// Name of the server whose measurement is the baseline.
    pub peer: String,
    /// Benchmark case whose measurement is the baseline. Defaults to the case that the performance target checks.
    pub case: Option<String>,
    /// Name of the baseline metric. Defaults to the metric that the performance target checks.
    pub figure: Option<String>,
}

/// A benchmark metric shown in `overview.svg` as a bar chart with one bar per server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverviewChart {
    /// Name of the case to plot.
    pub case: String,
    /// Name of the benchmark metric to plot.
    pub figure: String,
    /// Chart title, including the unit.
    pub title: String,
}

/// Error loading or validating a scenario file.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// Error: the benchmark scenario file could not be read.
    #[error("cannot read scenario {0}: {1}")]
    Read(String, std::io::Error),
    /// Error: the benchmark scenario file is not valid TOML or has missing or unknown keys.
    #[error("scenario {0}: {1}")]
    Parse(String, Box<toml::de::Error>),
    /// Error: the benchmark scenario's definition of the generated columns is invalid.
    #[error("scenario {0}: {1}")]
    Row(String, ColumnSpecError),
    /// Error: a value in the benchmark scenario file is out of range or refers to something undefined.
    #[error("scenario {file}: {what}")]
    Invalid {
        /// Name of the scenario file.
        file: String,
        /// Message that says which value in the scenario file is invalid.
        what: String,
    },
}

impl BenchmarkScenario {
    /// Reads and validates a scenario file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, cannot be parsed or has invalid values.
    pub fn load(path: &Path) -> Result<Self, ScenarioError> {
        let file = path.display().to_string();
        let text = std::fs::read_to_string(path).map_err(|error| ScenarioError::Read(file.clone(), error))?;
        Self::parse(&text, file)
    }

    /// Parses and validates a scenario from text; `file` is the name used in error messages.
    ///
    /// # Errors
    ///
    /// Fails if the text cannot be parsed or has invalid values.
    pub fn parse(text: &str, file: String) -> Result<Self, ScenarioError> {
        let scenario: Self =
            toml::from_str(text).map_err(|error| ScenarioError::Parse(file.clone(), Box::new(error)))?;
        RowWriter::new(&scenario.columns).map_err(|error| ScenarioError::Row(file.clone(), error))?;
        match scenario.validation_error() {
            Some(what) => Err(ScenarioError::Invalid { file, what }),
            None => Ok(scenario),
        }
    }

    fn validation_error(&self) -> Option<String> {
        let plain = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        if !plain(&self.name) {
            return Some("`name` must be letters, digits, `-`, `_` and `.`".into());
        }
        if self.cases.is_empty() {
            return Some("no [[case]] is defined".into());
        }
        if !(1..=100).contains(&self.repeats) {
            return Some("`repeats` must be from 1 to 100".into());
        }
        for (at, case) in self.cases.iter().enumerate() {
            if self.cases[..at].iter().any(|other| other.name() == case.name()) {
                return Some(format!("two cases are named `{}`", case.name()));
            }
            if case.needs_peer() && self.peers.is_empty() {
                return Some(format!("case `{}` needs `peers`", case.name()));
            }
            if let Some(what) = case.validation_error() {
                return Some(format!("case `{}`: {what}", case.name()));
            }
            let is_cycle = |name: &String| {
                self.columns
                    .iter()
                    .any(|column| matches!(column, GeneratedColumnSpec::Cycle { name: has, .. } if has == name))
            };
            if let BenchmarkCase::Fanout(FanoutBenchmark { name, filter: Some(filter), .. }) = case
                && let Some(column) = filter.columns.iter().find(|column| !is_cycle(column))
            {
                return Some(format!("case `{name}`: its filter needs a column `{column}` with fill = \"cycle\""));
            }
        }
        let known = |name: &String| self.cases.iter().any(|case| case.name() == name);
        if let Some(highlight) = self.highlights.iter().find(|highlight| !known(&highlight.case)) {
            return Some(format!("a highlight names the unknown case `{}`", highlight.case));
        }
        self.targets.iter().find_map(|target| {
            let reference = target.relative_to.as_ref().and_then(|reference| reference.case.as_ref());
            let unknown = std::iter::once(&target.case).chain(reference).find(|name| !known(name));
            match (unknown, target.at_most.is_some() || target.at_least.is_some()) {
                (Some(name), _) => Some(format!("a target names the unknown case `{name}`")),
                (None, false) => Some(format!("the target for `{}` has no bound", target.figure)),
                (None, true) => None,
            }
        })
    }

    /// Replaces the list of servers to benchmark. Performance targets keep applying to their original server, even if
    /// it is no longer in the list.
    pub fn choose_peers(&mut self, peers: Vec<String>) {
        for target in &mut self.targets {
            target.peer = target.peer.take().or_else(|| self.peers.first().cloned());
        }
        self.peers = peers;
    }

    /// Whether any performance target checks the server `peer` or uses it as a baseline. Always true if the scenario
    /// has no targets.
    #[must_use]
    pub fn is_in_any_target(&self, peer: &str) -> bool {
        let names = |target: &PerformanceTarget| {
            let about = target.peer.as_ref().or(self.peers.first());
            let to = target.relative_to.as_ref().map(|to| &to.peer);
            about.into_iter().chain(to).any(|name| name == peer)
        };
        self.targets.is_empty() || self.targets.iter().any(names)
    }

    /// Builds the JSON stream declaration for the scripts that configure the servers under test. `lake` overrides the
    /// stream's maintenance settings.
    #[must_use]
    pub fn stream_file(&self, schema: &Value, lake: Option<&MaintenanceConfigOverrides>) -> Value {
        let limits: serde_json::Map<String, Value> = [
            ("max_backlog", self.stream.max_backlog),
            ("max_inbound", self.stream.max_inbound),
            ("max_in_flight", self.stream.max_in_flight),
        ]
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), json!(value?))))
        .collect();
        json!({ "streams": [{
            "name": STREAM,
            "schema": schema,
            "durable": self.stream.durable,
            "exactly_once": self.stream.exactly_once,
            "max_replay": self.stream.max_replay,
            "limits": limits,
            "lake": lake.or(self.stream.lake.as_ref()),
        }]})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<BenchmarkScenario, String> {
        BenchmarkScenario::parse(text, "x.toml".into()).map_err(|error| error.to_string())
    }

    const HEAD: &str = "name = \"x\"\ntitle = \"X\"\npeers = [\"a\"]\n";

    #[test]
    fn all_bundled_scenarios_parse() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut names = Vec::new();
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let scenario = BenchmarkScenario::load(&path).unwrap();
            assert_eq!(path.file_stem().unwrap().to_str(), Some(scenario.name.as_str()), "named after its file");
            names.push(scenario.name);
        }
        assert!(names.len() >= 8, "{names:?}");
    }

    #[test]
    fn only_peers_in_targets_are_repeated() {
        let case = "[[case]]\nkind = \"fanout\"\nname = \"f\"\nsubscribers = 1\nrate = 10.0\n";
        let target = "[[target]]\ncase = \"f\"\nfigure = \"p50_ms\"\nat_most = 1.0\nrelative_to = { peer = \"b\" }\n";
        let judged =
            |text: &str| ["a", "b", "c"].map(|peer| parse(&format!("{HEAD}{text}")).unwrap().is_in_any_target(peer));
        assert_eq!(judged(case), [true; 3]);
        assert_eq!(judged(&format!("{case}{target}")), [true, true, false]);
    }

    #[test]
    fn invalid_scenarios_are_rejected() {
        let fanout = "[[case]]\nkind = \"fanout\"\nname = \"f\"\nsubscribers = 1\nrate = 10.0\n";
        assert!(parse(&format!("{HEAD}{fanout}")).is_ok());
        for (text, message) in [
            (format!("{HEAD}bogus = 1\n{fanout}"), "unknown field `bogus`"),
            (format!("{HEAD}{fanout}bogus = 1\n"), "bogus"),
            (HEAD.to_owned(), "missing field `case`"),
            (format!("{HEAD}{fanout}{fanout}"), "two cases are named `f`"),
            (format!("{HEAD}{}", fanout.replace("10.0", "0.0")), "`rate`"),
            (format!("{HEAD}{fanout}[[target]]\ncase = \"g\"\nfigure = \"x\"\nat_most = 1.0\n"), "unknown case `g`"),
            (format!("{HEAD}{fanout}[[target]]\ncase = \"f\"\nfigure = \"x\"\n"), "no bound"),
            (format!("{HEAD}{fanout}filter = {{ columns = [\"id\"], of = 2 }}\n"), "needs a column `id` with"),
            (format!("name = \"x\"\ntitle = \"\"\n{fanout}"), "needs `peers`"),
            (format!("{HEAD}[[columns]]\nfill = \"price\"\nname = \"p\"\n{fanout}"), "exactly one column"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains(message), "{error} does not contain {message}");
        }
    }
}
