//! Runs a scenario's benchmark cases on each of its servers and writes the result file.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::cases::{
    BenchmarkCaseError, BenchmarkCaseRunner, BenchmarkRunnerOptions, MetricComparison, TwoServerBenchmarkCase,
};
use crate::host::HostInfo;
use crate::results::{
    BenchmarkCaseResult, BenchmarkRunResult, BenchmarkRunSettings, FORMAT, ResultFileError, STOLEN,
    SkippedBenchmarkCase,
};
use crate::scenario::{BenchmarkCase, BenchmarkScenario, ScenarioError};
use crate::server::{self, AgentClient, AgentError, AgentRequest};

/// Command-line overrides and output location for a run.
#[derive(Debug, Clone)]
pub(crate) struct BenchmarkRunRequest {
    /// Overrides the scenario's list of servers to benchmark.
    pub peers: Option<Vec<String>>,
    /// Names of the cases to run; all if `None`.
    pub cases: Option<Vec<String>>,
    /// Overrides the scenario's repeat count.
    pub repeats: Option<u32>,
    /// Output directory for result files.
    pub out: PathBuf,
    pub options: BenchmarkRunnerOptions,
    /// Command line to record in the result file.
    pub command: String,
}

/// Error that aborts a whole scenario.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BenchmarkRunError {
    #[error(transparent)]
    Scenario(#[from] ScenarioError),
    #[error(transparent)]
    Case(#[from] BenchmarkCaseError),
    #[error(transparent)]
    Result(#[from] ResultFileError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("no case of scenario {0} is named `{1}`")]
    UnknownCase(String, String),
    #[error("nothing of scenario {0} was measured, so no result is written")]
    NothingMeasured(String),
    #[error("only cases of the kinds `publish` and `fanout` can be compared; none is selected in scenario {0}")]
    NotComparable(String),
    #[error("expected two different peers; use `streamcast-uring-other` for a second build")]
    SamePeer,
    #[error("cannot pin to cores {0:?}: {1}")]
    Pin(Vec<usize>, std::io::Error),
}

/// Runs each benchmark case on each server and writes the result file. Returns its path and whether the run was free of
/// problems.
///
/// # Errors
///
/// Fails if nothing could be measured or the file cannot be written.
pub(crate) fn run(
    mut scenario: BenchmarkScenario,
    request: &BenchmarkRunRequest,
) -> Result<(PathBuf, bool), BenchmarkRunError> {
    if let Some(peers) = &request.peers {
        // Remove `floor` and `disk` from the requested server list. They are not servers but the labels of the raw
        // socket-send and fsync benchmarks, which run regardless of the selection.
        scenario
            .choose_peers(peers.iter().filter(|peer| !["floor", "disk"].contains(&peer.as_str())).cloned().collect());
    }
    if let Some(repeats) = request.repeats {
        scenario.repeats = repeats;
    }
    let chosen = chosen_cases(&scenario, request.cases.as_deref())?;
    let (host, generator_host) = pin_and_detect_hosts(&request.options)?;
    std::fs::create_dir_all(&request.out).map_err(|error| ResultFileError::Write(request.out.clone(), error))?;

    let runner = BenchmarkCaseRunner::new(&scenario, &request.options)?;
    let (mut outcomes, mut skipped) = (Vec::new(), Vec::new());
    let mut failed = false;
    for repeat in 1..=scenario.repeats {
        for case in &chosen {
            let peers = peers_for(case, &scenario.peers, request.peers.is_some());
            for peer in peers.into_iter().filter(|peer| repeat == 1 || scenario.is_in_any_target(peer)) {
                match measure_with_steal_time(&runner, case, peer) {
                    Ok(mut outcome) => {
                        outcome.repeat = repeat;
                        if case.needs_peer() && scenario.stream.durable && host.has_data_in_memory() {
                            outcome
                                .problems
                                .push("the data directory is in memory, where fsync does nothing; see --data".into());
                        }
                        failed |= !outcome.problems.is_empty();
                        print_outcome(&outcome);
                        outcomes.push(outcome);
                    }
                    Err(error) => {
                        failed |= !error.is_unavailable();
                        eprintln!("{} on {peer}: {error}", case.name());
                        let (case, peer, why) = (case.name().to_owned(), peer.to_owned(), error.to_string());
                        skipped.push(SkippedBenchmarkCase { case, peer, why });
                    }
                }
            }
        }
    }
    if outcomes.is_empty() {
        return Err(BenchmarkRunError::NothingMeasured(scenario.name));
    }
    let run = BenchmarkRunResult {
        format: FORMAT,
        started_s: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
        command: request.command.clone(),
        settings: request.options.run.clone(),
        host,
        generator_host,
        scenario: scenario.clone(),
        outcomes,
        skipped,
    };
    unknown_figures(&run).for_each(|note| eprintln!("note: {note}"));
    Ok((run.save(&request.out)?, !failed))
}

/// Compares two servers in alternating time slices on the selected `publish` and `fanout` benchmark cases, passing each
/// compared metric to the callback.
///
/// # Errors
///
/// Fails if no selected case is comparable or a measurement fails.
pub(crate) fn compare(
    scenario: &BenchmarkScenario,
    cases: Option<&[String]>,
    peers: [&str; 2],
    repeats: u32,
    options: &BenchmarkRunnerOptions,
    mut print_outcome: impl FnMut(&BenchmarkCase, MetricComparison),
) -> Result<(), BenchmarkRunError> {
    if peers[0] == peers[1] {
        return Err(BenchmarkRunError::SamePeer);
    }
    let chosen = chosen_cases(scenario, cases)?.into_iter();
    let chosen: Vec<_> =
        chosen.filter_map(|case_spec| Some((case_spec, TwoServerBenchmarkCase::of(case_spec)?))).collect();
    if chosen.is_empty() {
        return Err(BenchmarkRunError::NotComparable(scenario.name.clone()));
    }
    pin_and_detect_hosts(options)?;
    let runner = BenchmarkCaseRunner::new(scenario, options)?;
    for (case_spec, case) in chosen {
        case.compare(&runner, peers, repeats)?.into_iter().for_each(|comparison| print_outcome(case_spec, comparison));
    }
    Ok(())
}

/// Checks that the server's CPU cores exist and pins this thread to the load generator's cores. Returns a description
/// of the server's machine and, if the server is remote, of the load generator's.
fn pin_and_detect_hosts(options: &BenchmarkRunnerOptions) -> Result<(HostInfo, Option<HostInfo>), BenchmarkRunError> {
    crate::affinity::raise_open_files();
    crate::affinity::disable_timer_slack();
    let BenchmarkRunSettings { server_cores, generator_cores, .. } = &options.run;
    let pin =
        |cores: &[usize]| crate::affinity::pin(cores).map_err(|error| BenchmarkRunError::Pin(cores.to_vec(), error));
    let here = HostInfo::detect(&options.data);
    let hosts = match &options.agent {
        Some(command) => {
            (AgentClient::run(command)?.send_request(&AgentRequest::Host { cores: server_cores.clone() })?, Some(here))
        }
        None => {
            pin(server_cores)?;
            if server_cores.iter().any(|core| generator_cores.contains(core)) {
                eprintln!("note: the server shares a core with the generator, which affects the results");
            }
            (here, None)
        }
    };
    pin(generator_cores)?;
    Ok(hosts)
}

/// Returns a warning for each metric that a performance target names but its benchmark case did not produce, which
/// usually indicates a typo.
fn unknown_figures(run: &BenchmarkRunResult) -> impl Iterator<Item = String> {
    let asked = run.scenario.targets.iter().flat_map(|target| {
        let reference = target.reference().map(|(case, _, figure)| (case, figure));
        std::iter::once((&target.case, &target.figure)).chain(reference)
    });
    asked.collect::<BTreeSet<_>>().into_iter().filter_map(|(case, figure)| {
        let outcomes = run.outcomes.iter().filter(|outcome| outcome.case == *case);
        let given: BTreeSet<&str> = outcomes.flat_map(|outcome| outcome.figures.keys()).map(String::as_str).collect();
        (!given.is_empty() && !given.contains(figure.as_str())).then(|| {
            format!(
                "unknown figure `{figure}` in a target of case `{case}`; available: {}",
                Vec::from_iter(given).join(", ")
            )
        })
    })
}

/// Runs a benchmark case. If the server is local, also records how much CPU time the hypervisor stole from the cores in
/// use.
fn measure_with_steal_time(
    runner: &BenchmarkCaseRunner<'_>,
    case: &BenchmarkCase,
    peer: &str,
) -> Result<BenchmarkCaseResult, BenchmarkCaseError> {
    if runner.options.agent.is_some() {
        return runner.measure(case, peer);
    }
    let settings = &runner.options.run;
    let cores = [settings.server_cores.as_slice(), &settings.generator_cores].concat();
    let distinct = cores.iter().collect::<BTreeSet<_>>().len();
    let (start, stolen_before_ns) = (Instant::now(), server::stolen_ns(&cores));
    let mut outcome = runner.measure(case, peer)?;
    let stolen_ns = server::stolen_ns(&cores).saturating_sub(stolen_before_ns) as f64;
    outcome.set(STOLEN, 100.0 * stolen_ns / (start.elapsed().as_nanos() as f64 * distinct as f64));
    Ok(outcome)
}

fn chosen_cases<'s>(
    scenario: &'s BenchmarkScenario,
    names: Option<&[String]>,
) -> Result<Vec<&'s BenchmarkCase>, BenchmarkRunError> {
    let Some(names) = names else { return Ok(scenario.cases.iter().collect()) };
    let find = |name: &String| {
        let case = scenario.cases.iter().find(|case| case.name() == name);
        case.ok_or_else(|| BenchmarkRunError::UnknownCase(scenario.name.clone(), name.clone()))
    };
    names.iter().map(find).collect()
}

/// Returns the names of the servers to run a benchmark case on. The machine baselines need no server and use the names
/// `floor` (socket sends) and `disk` (fsync).
fn peers_for<'s>(case: &'s BenchmarkCase, peers: &'s [String], asked_for: bool) -> Vec<&'s str> {
    match case {
        BenchmarkCase::Floor(_) => vec!["floor"],
        BenchmarkCase::Fsync(_) => vec!["disk"],
        _ => {
            let own = case.peers(peers).iter().map(String::as_str);
            own.filter(|peer| !asked_for || peers.iter().any(|asked| asked == peer)).collect()
        }
    }
}

/// Prints a benchmark result to standard error: its metrics, the measurement at each rate of a rate search, and any
/// problems.
fn print_outcome(outcome: &BenchmarkCaseResult) {
    let figures: Vec<String> =
        outcome.figures.iter().map(|(name, value)| format!("{name}={}", crate::report::number(*value))).collect();
    eprintln!("{} on {}: {}", outcome.case, outcome.peer, figures.join(" "));
    for step in &outcome.steps {
        eprintln!(
            "  {:>11.0}/s offered, {:>11.0}/s delivered, p50 {:.2} p99 {:.2} p99.9 {:.2} max {:.1} ms, {:.0} ns/frame, server {:.0} %, generator {:.0} %{}",
            step.offered_per_s,
            step.delivered_per_s,
            step.p50_ms,
            step.p99_ms,
            step.p999_ms.unwrap_or(f64::NAN),
            step.max_ms,
            step.cpu_ns_per_frame,
            step.server_busy_pct,
            step.generator_busy_pct,
            step.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default(),
        );
    }
    for problem in &outcome.problems {
        eprintln!("  problem: {problem}");
    }
}
