//! The `ingest` benchmark: measures throughput and peak memory of bulk-loading a file into a stream while no server is
//! running.

use std::fs;
use std::path::PathBuf;

use super::runner::{BenchmarkCaseError, BenchmarkCaseRunner};
use crate::results::{BenchmarkCaseResult, median};
use crate::scenario::{IngestBenchmark, STREAM};
use crate::server::{MemoryUsage, OfflineCommand, TempDataRoot};

/// Timeout in seconds for generating or loading the input file.
const TIMEOUT_S: f64 = 900.0;

/// Name of the script that generates input files for the bulk-load benchmark. It is kept with the server setup scripts.
const SOURCE_SCRIPT: &str = "source";

/// Runs an `ingest` benchmark case: bulk-loads the input file into a new data root in each round. The loader may also
/// use the load generator's cores, which are otherwise idle.
pub(super) fn measure(
    runner: &BenchmarkCaseRunner<'_>,
    case: &IngestBenchmark,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    let source = source(runner, case)?;
    let run = &runner.options.run;
    let mut cores: Vec<usize> = run.server_cores.iter().chain(&run.generator_cores).copied().collect();
    cores.sort_unstable();
    cores.dedup();
    let mut outcome = BenchmarkCaseResult::new(&case.name, peer);
    let (mut times, mut costs, mut peak) = (Vec::new(), Vec::new(), 0);
    for _ in 0..case.rounds {
        let root = TempDataRoot::empty(runner.root(peer), &runner.streams(None))?;
        let scripts = &runner.options.scripts;
        let command = OfflineCommand { scripts, name: peer, root: root.path(), cores: &cores, timeout_s: TIMEOUT_S };
        command.run("create", &[])?;
        let used = command.run("ingest", &[("source", &source)])?;
        times.push(used.seconds);
        costs.push(used.cpu_ns as f64 / case.rows as f64);
        peak = peak.max(used.peak_bytes);
        outcome.version = used.version;
    }
    let seconds = median(times).unwrap_or(f64::NAN);
    outcome.set("seconds", seconds);
    outcome.set("rows_per_s", case.rows as f64 / seconds);
    outcome.set("cpu_ns_per_row", median(costs).unwrap_or(f64::NAN));
    outcome.set("peak_mib", MemoryUsage::mib(peak));
    Ok(outcome)
}

/// Returns the path of the bulk-load input file, generating it on first use. The file is reused across servers and
/// benchmark runs.
fn source(runner: &BenchmarkCaseRunner<'_>, case: &IngestBenchmark) -> Result<PathBuf, BenchmarkCaseError> {
    let path = runner.options.data.join(format!("{STREAM}-{}.{}", case.rows, case.format.as_str()));
    let path = std::path::absolute(path)
        .map_err(|error| BenchmarkCaseError::Io("cannot resolve the input file path", error))?;
    if path.exists() {
        return Ok(path);
    }
    let root = TempDataRoot::empty(runner.root(SOURCE_SCRIPT), &runner.streams(None))?;
    let (scripts, cores) = (&runner.options.scripts, &runner.options.run.generator_cores);
    let command = OfflineCommand { scripts, name: SOURCE_SCRIPT, root: root.path(), cores, timeout_s: TIMEOUT_S };
    let made = root.path().join(case.format.as_str());
    let rows = case.rows.to_string();
    command.run("make", &[("rows", rows.as_ref()), ("format", case.format.as_str().as_ref()), ("out", &made)])?;
    fs::rename(&made, &path).map_err(|error| BenchmarkCaseError::Io("cannot move the input file into place", error))?;
    Ok(path)
}
