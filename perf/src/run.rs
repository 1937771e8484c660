//! Running a scenario from first case to result file.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::cells::{Bench, CellError, Comparable, Comparison, Options};
use crate::distance;
use crate::host::Host;
use crate::meanwhile::Meanwhile;
use crate::results::{CORE_ROUND_TRIP, FORMAT, Outcome, ResultError, Run, RunSettings, STOLEN, Skipped};
use crate::scenario::{Scenario, ScenarioError, Work};
use crate::server::{self, Agent, AgentError, Question};

/// What to run and where results go.
#[derive(Debug, Clone)]
pub struct RunRequest {
    /// Peers instead of the scenario's.
    pub peers: Option<Vec<String>>,
    /// Cases instead of all.
    pub cases: Option<Vec<String>>,
    /// Repeats instead of the scenario's.
    pub repeats: Option<u32>,
    /// Folder for result files.
    pub out: PathBuf,
    /// How near the cores must be to each other.
    pub nearness: Nearness,
    pub options: Options,
    /// The command line, for the record.
    pub command: String,
}

/// When a figure counts on a machine whose cores are moved about.
#[derive(Debug, Clone, Copy)]
pub struct Nearness {
    /// Nanoseconds in which a cache line may go from the server's first core to any other core in use and back.
    pub within_ns: f64,
    /// Seconds to wait for that, each case and peer.
    pub patience_s: f64,
}

/// Why a run failed as a whole.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Scenario(#[from] ScenarioError),
    #[error(transparent)]
    Cell(#[from] CellError),
    #[error(transparent)]
    Result(#[from] ResultError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("no case of scenario {0} is named `{1}`")]
    NoCase(String, String),
    #[error("nothing of scenario {0} was measured, so no result is written")]
    Nothing(String),
    #[error("only cases of the kinds `publish` and `fanout` can be compared, and none of scenario {0} is chosen")]
    NotComparable(String),
    #[error("name two different peers; `streamcast-uring-other` is a second build of this server")]
    SamePeer,
    #[error("cannot pin to cores {0:?}: {1}")]
    Pin(Vec<usize>, std::io::Error),
}

/// Measures every case on every peer and writes the result file; returns its path and whether all went well.
///
/// # Errors
/// When nothing can be measured or the file cannot be written.
pub fn run(mut scenario: Scenario, request: &RunRequest) -> Result<(PathBuf, bool), RunError> {
    if let Some(peers) = &request.peers {
        // Who has no script of its own is measured in any case.
        scenario
            .choose_peers(peers.iter().filter(|peer| !["floor", "disk"].contains(&peer.as_str())).cloned().collect());
    }
    if let Some(repeats) = request.repeats {
        scenario.repeats = repeats;
    }
    let chosen = chosen_cases(&scenario, request.cases.as_deref())?;
    let (host, generator_host) = take_places(&request.options)?;
    std::fs::create_dir_all(&request.out).map_err(|error| ResultError::Write(request.out.clone(), error))?;

    let bench = Bench::new(&scenario, &request.options)?;
    let (mut outcomes, mut skipped) = (Vec::new(), Vec::new());
    let mut failed = false;
    for repeat in 1..=scenario.repeats {
        for case in &chosen {
            let peers = peers_of(case, &scenario.peers, request.peers.is_some());
            for peer in peers.into_iter().filter(|peer| repeat == 1 || scenario.is_judged(peer)) {
                match measure_near(&bench, case, peer, request.nearness) {
                    Ok(mut outcome) => {
                        outcome.repeat = repeat;
                        if case.needs_peer() && scenario.stream.durable && host.has_data_in_memory() {
                            outcome
                                .problems
                                .push("its data was in memory, where a sync does nothing; see --data".into());
                        }
                        failed |= !outcome.problems.is_empty();
                        tell(&outcome);
                        outcomes.push(outcome);
                    }
                    Err(error) => {
                        failed |= !error.is_unavailable();
                        eprintln!("{} on {peer}: {error}", case.name());
                        let (case, peer, why) = (case.name().to_owned(), peer.to_owned(), error.to_string());
                        skipped.push(Skipped { case, peer, why });
                    }
                }
            }
        }
    }
    if outcomes.is_empty() {
        return Err(RunError::Nothing(scenario.name));
    }
    let run = Run {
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

/// Has two peers take turns at the cases of a scenario that allow it, or at those of them that are named, and tells each figure.
///
/// # Errors
/// When there is no such case, or one cannot be measured.
pub fn compare(
    scenario: &Scenario,
    cases: Option<&[String]>,
    peers: [&str; 2],
    repeats: u32,
    options: &Options,
    mut tell: impl FnMut(&Work, Comparison),
) -> Result<(), RunError> {
    if peers[0] == peers[1] {
        return Err(RunError::SamePeer);
    }
    let chosen = chosen_cases(scenario, cases)?.into_iter();
    let chosen: Vec<_> = chosen.filter_map(|work| Some((work, Comparable::of(work)?))).collect();
    if chosen.is_empty() {
        return Err(RunError::NotComparable(scenario.name.clone()));
    }
    take_places(options)?;
    let bench = Bench::new(scenario, options)?;
    for (work, case) in chosen {
        case.compare(&bench, peers, repeats)?.into_iter().for_each(|comparison| tell(work, comparison));
    }
    Ok(())
}

/// Sees that the server's cores are there, and goes to the generator's. Returns the server's machine, and this one if it is another.
fn take_places(options: &Options) -> Result<(Host, Option<Host>), RunError> {
    crate::affinity::raise_open_files();
    crate::affinity::exact_timers();
    let RunSettings { server_cores, generator_cores, .. } = &options.run;
    let pin = |cores: &[usize]| crate::affinity::pin(cores).map_err(|error| RunError::Pin(cores.to_vec(), error));
    let here = Host::look(&options.data);
    let hosts = match &options.agent {
        Some(command) => (Agent::run(command)?.ask(&Question::Host { cores: server_cores.clone() })?, Some(here)),
        None => {
            pin(server_cores)?;
            if server_cores.iter().any(|core| generator_cores.contains(core)) {
                eprintln!("note: the server shares a core with this program, and the figures are of both");
            }
            (here, None)
        }
    };
    pin(generator_cores)?;
    Ok(hosts)
}

/// What targets ask of a case that was measured without giving it: a name may be misspelt.
fn unknown_figures(run: &Run) -> impl Iterator<Item = String> {
    let asked = run.scenario.targets.iter().flat_map(|target| {
        let reference = target.reference().map(|(case, _, figure)| (case, figure));
        std::iter::once((&target.case, &target.figure)).chain(reference)
    });
    asked.collect::<BTreeSet<_>>().into_iter().filter_map(|(case, figure)| {
        let outcomes = run.outcomes.iter().filter(|outcome| outcome.case == *case);
        let given: BTreeSet<&str> = outcomes.flat_map(|outcome| outcome.figures.keys()).map(String::as_str).collect();
        (!given.is_empty() && !given.contains(figure.as_str())).then(|| {
            format!("a target asks for `{figure}` of case `{case}`, which gave: {}", Vec::from_iter(given).join(", "))
        })
    })
}

/// Measures a case, and does so again while the cores were too far from each other before or after it.
fn measure_near(bench: &Bench<'_>, case: &Work, peer: &str, near: Nearness) -> Result<Outcome, CellError> {
    if bench.options.agent.is_some() {
        return bench.measure(case, peer);
    }
    let settings = &bench.options.run;
    let cores = [settings.server_cores.as_slice(), &settings.generator_cores].concat();
    let distinct = cores.iter().collect::<BTreeSet<_>>().len();
    let began = Instant::now();
    let patient = || began.elapsed().as_secs_f64() < near.patience_s;
    loop {
        let mut before = distance::farthest_ns(&cores);
        while before > Some(near.within_ns) && patient() {
            std::thread::sleep(Duration::from_secs(1));
            before = distance::farthest_ns(&cores);
        }
        let ends = settings.server_cores.first().zip(settings.generator_cores.first());
        let watch = ends.map(|(&one, &other)| Meanwhile::watch(one, other));
        let (from, stolen_before_ns) = (Instant::now(), server::stolen_ns(&cores));
        let mut outcome = bench.measure(case, peer)?;
        let stolen_ns = server::stolen_ns(&cores).saturating_sub(stolen_before_ns) as f64;
        outcome.set(STOLEN, 100.0 * stolen_ns / (from.elapsed().as_nanos() as f64 * distinct as f64));
        let looks = [before, watch.and_then(|watch| distance::mostly_ns(watch.end())), distance::farthest_ns(&cores)];
        let Some(apart) = looks.into_iter().flatten().max_by(f64::total_cmp) else { return Ok(outcome) };
        outcome.set(CORE_ROUND_TRIP, apart);
        if apart > near.within_ns {
            if patient() {
                eprintln!("  {} on {peer}: again, the cores were {apart:.0} ns apart", case.name());
                continue;
            }
            outcome.problems.push(format!("the cores were {apart:.0} ns apart"));
        }
        return Ok(outcome);
    }
}

fn chosen_cases<'s>(scenario: &'s Scenario, names: Option<&[String]>) -> Result<Vec<&'s Work>, RunError> {
    let Some(names) = names else { return Ok(scenario.cases.iter().collect()) };
    let find = |name: &String| {
        let case = scenario.cases.iter().find(|case| case.name() == name);
        case.ok_or_else(|| RunError::NoCase(scenario.name.clone(), name.clone()))
    };
    names.iter().map(find).collect()
}

/// The peers of a case, of those that were asked for if any were; the machine itself goes by a name of its own.
fn peers_of<'s>(case: &'s Work, peers: &'s [String], asked_for: bool) -> Vec<&'s str> {
    match case {
        Work::Floor(_) => vec!["floor"],
        Work::Fsync(_) => vec!["disk"],
        _ => {
            let own = case.peers(peers).iter().map(String::as_str);
            own.filter(|peer| !asked_for || peers.iter().any(|asked| asked == peer)).collect()
        }
    }
}

/// One line of progress an outcome.
fn tell(outcome: &Outcome) {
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
        eprintln!("  doubt: {problem}");
    }
}
