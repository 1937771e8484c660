//! Command-line parsing and dispatch.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::agent::{self, AgentConfig};
use crate::cases::{BenchmarkRunnerOptions, MetricComparison, SocketBenchmarkSenderArgs, run_sender};
use crate::host::HostInfo;
use crate::report;
use crate::results::{BenchmarkRunResult, BenchmarkRunSettings};
use crate::run::{self, BenchmarkRunError, BenchmarkRunRequest};
use crate::scenario::{BenchmarkCase, BenchmarkScenario};
use clap::{Args, Parser, Subcommand};

/// Open-loop load generator for streamcast and comparable servers.
#[derive(Parser)]
#[command(version, after_help = EXIT_STATUS)]
struct CliArguments {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run scenarios and write one result file per scenario.
    Run {
        /// Scenario files.
        #[arg(required = true)]
        scenarios: Vec<PathBuf>,
        #[command(flatten)]
        arguments: RunCommandArgs,
    },
    /// Compare two peers in alternating sub-second time slices, which cancels most machine noise.
    Compare {
        /// Scenario file with `publish` or `fanout` cases.
        scenario: PathBuf,
        /// Baseline peer.
        base: String,
        /// Peer to compare against the baseline.
        peer: String,
        /// Run only this case; may be repeated.
        #[arg(long)]
        case: Option<Vec<String>>,
        /// Number of repeats per case, each with freshly started servers.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=100))]
        repeats: u32,
        #[command(flatten)]
        machine: BenchmarkSetupArguments,
    },
    /// Measure the baseline cost of socket sends and fdatasync on this machine.
    Floor {
        #[command(flatten)]
        arguments: RunCommandArgs,
    },
    /// Render result files as tables and plots.
    Report {
        /// Directory of result files.
        #[arg(default_value = "perf/results")]
        results: PathBuf,
        /// Write the tables to this Markdown file instead of standard output.
        #[arg(long)]
        markdown: Option<PathBuf>,
        /// Insert the tables into this file, between `<!-- measured: begin -->` and `<!-- measured: end -->`.
        #[arg(long)]
        into: Option<PathBuf>,
        /// Write an HTML report with plots to this file.
        #[arg(long)]
        html: Option<PathBuf>,
        /// Write one SVG per scenario and `overview.svg` to this directory, and link the former from the tables.
        #[arg(long, value_name = "DIRECTORY")]
        pictures: Option<PathBuf>,
    },
    /// Print the hardware and kernel settings that result files record.
    Host,
    /// Start and monitor servers on this machine for `run --agent` on another machine.
    Agent {
        /// IPv4 address that the servers listen on, without authentication.
        #[arg(long, value_parser = parse_listen_address)]
        address: Ipv4Addr,
        #[command(flatten)]
        directories: ScriptAndDataDirArgs,
    },
    /// Sender process of `floor` cases (internal).
    #[command(hide = true)]
    FloorSender(SocketBenchmarkSenderArgs),
}

#[derive(Args)]
struct RunCommandArgs {
    /// Comma-separated peers to run instead of the scenario's. A case with its own peer list runs the peers that are in
    /// both lists.
    #[arg(long, value_delimiter = ',')]
    peer: Option<Vec<String>>,
    /// Run only this case; may be repeated.
    #[arg(long)]
    case: Option<Vec<String>>,
    /// Number of repeats; overrides the scenario's `repeats`.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeats: Option<u32>,
    /// Output directory for result files.
    #[arg(long, default_value = "perf/results/local")]
    out: PathBuf,
    #[command(flatten)]
    machine: BenchmarkSetupArguments,
    /// Run the servers on another machine. The value is a shell command that starts the agent there, such as `ssh rig
    /// 'cd streamcast-uring && target/release/streamcast-perf agent --address 10.0.0.2'`.
    #[arg(long, value_name = "COMMAND")]
    agent: Option<String>,
}

#[derive(Args)]
struct BenchmarkSetupArguments {
    #[command(flatten)]
    directories: ScriptAndDataDirArgs,
    /// Comma-separated cores to pin the server to.
    #[arg(long, value_delimiter = ',', default_value = "0")]
    server_cores: Vec<usize>,
    /// Comma-separated cores to pin the generator to.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    generator_cores: Vec<usize>,
    /// Block in epoll instead of busy-polling. This adds the cost of the wake-ups to the server's CPU time.
    #[arg(long)]
    sleep: bool,
    /// Maximum bytes per socket read.
    #[arg(long, default_value_t = 256 << 10)]
    read_bytes: usize,
    /// Multiplier for the scenario's durations; use a value below 1 for a quick run.
    #[arg(long, default_value_t = 1.0, value_parser = time_scale)]
    time_scale: f64,
}

impl BenchmarkSetupArguments {
    /// Creates the data directory, removes stale data roots from it and builds the runner options.
    fn prepare(self, agent: Option<String>) -> std::io::Result<BenchmarkRunnerOptions> {
        let Self { directories, server_cores, generator_cores, sleep, read_bytes, time_scale } = self;
        std::fs::create_dir_all(&directories.data)?;
        crate::server::remove_stale_roots(&directories.data);
        let run = BenchmarkRunSettings { server_cores, generator_cores, spin: !sleep, read_bytes, time_scale };
        Ok(BenchmarkRunnerOptions { scripts: directories.peers, data: directories.data, agent, run })
    }
}

#[derive(Args)]
struct ScriptAndDataDirArgs {
    /// Directory of peer scripts.
    #[arg(long, default_value = "perf/peers", env = "STREAMCAST_PERF_PEERS")]
    peers: PathBuf,
    /// Directory for the servers' data; must be on the filesystem under test.
    #[arg(long, default_value = "target/perf/data")]
    data: PathBuf,
}

const EXIT_STATUS: &str = "Exit status: 0 success; 2 a case reported a problem (lost messages, dropped \
connections, a failed peer), listed in the report; 1 error or nothing measured. See perf/README.md.";

const FLOOR: &str = include_str!("../scenarios/floor.toml");

fn time_scale(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| (0.001..=1_000.0).contains(factor)).ok_or("expected a number from 0.001 to 1000")
}

fn parse_listen_address(text: &str) -> Result<Ipv4Addr, &'static str> {
    let address = text.parse().ok().filter(|address: &Ipv4Addr| !address.is_unspecified());
    address.ok_or("expected the IPv4 address at which the generator reaches this machine")
}

/// Parses the command line, runs the command and returns the exit status.
///
/// The status is 0 on success, 2 if a case reported a problem, and 1 if nothing was measured or the command failed.
pub fn run_cli() -> ExitCode {
    let arguments = match CliArguments::try_parse() {
        Ok(arguments) => arguments,
        // clap exits with 2 on a usage error, but this tool reserves 2 for results with problems.
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        }
    };
    match execute(arguments.command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(2),
        Err(error) => {
            eprintln!("streamcast-perf: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a subcommand. Returns `false` if a case failed or reported a problem.
fn execute(command: CliCommand) -> Result<bool, Box<dyn std::error::Error>> {
    match command {
        CliCommand::Run { scenarios, arguments } => {
            let scenarios: Vec<BenchmarkScenario> =
                scenarios.iter().map(|path| BenchmarkScenario::load(path)).collect::<Result<_, _>>()?;
            run_all(scenarios, arguments)
        }
        CliCommand::Compare { scenario, base, peer, case, repeats, machine } => {
            let print = |case: &BenchmarkCase, MetricComparison { figure, values, ratio, min_ratio, max_ratio }| {
                let [of_base, of_peer] = values.map(report::number);
                let what = format!("{}: {}", case.name(), report::label(case, figure));
                println!(
                    "{what}: {base} {of_base}, {peer} {of_peer}; {ratio:.3} times ({min_ratio:.3} to {max_ratio:.3})"
                );
            };
            let scenario = BenchmarkScenario::load(&scenario)?;
            run::compare(&scenario, case.as_deref(), [&base, &peer], repeats, &machine.prepare(None)?, print)?;
            Ok(true)
        }
        CliCommand::Floor { arguments } => run_all(vec![BenchmarkScenario::parse(FLOOR, "floor".into())?], arguments),
        CliCommand::Report { results, markdown, into, html, pictures } => {
            let runs = BenchmarkRunResult::load_directory(&results)?;
            let images =
                pictures.as_deref().map(|directory| write_images(&runs, directory)).transpose()?.unwrap_or_default();
            // Image links are relative to the output document, or to the working directory when printing.
            let document = into.as_deref().or(markdown.as_deref()).and_then(Path::parent).unwrap_or(Path::new(""));
            let tables = report::document(&runs, |run| {
                let picture = images
                    .iter()
                    .find(|path| path.file_stem().is_some_and(|stem| stem == run.scenario.name.as_str()))?;
                Some(picture.strip_prefix(document).unwrap_or(picture).display().to_string())
            });
            if let Some(path) = &html {
                std::fs::write(path, report::page(&runs))?;
            }
            if let Some(path) = &into {
                let before = std::fs::read_to_string(path)?;
                let after = report::replace_between_markers(&before, &tables);
                std::fs::write(
                    path,
                    after.ok_or_else(|| {
                        format!(
                            "{} has no `<!-- measured: begin -->` and `<!-- measured: end -->` markers",
                            path.display()
                        )
                    })?,
                )?;
            }
            match &markdown {
                Some(path) => std::fs::write(path, &tables)?,
                None if html.is_none() && into.is_none() => print!("{tables}"),
                None => {}
            }
            Ok(true)
        }
        CliCommand::Host => {
            println!("{}", serde_json::to_string_pretty(&HostInfo::detect(&std::env::current_dir()?))?);
            Ok(true)
        }
        CliCommand::Agent { address, directories } => {
            let config = AgentConfig { address: address.into(), scripts: directories.peers, data: directories.data };
            agent::serve(&config, std::io::stdin().lock(), std::io::stdout().lock())?;
            Ok(true)
        }
        CliCommand::FloorSender(arguments) => {
            // Ignore the error: the sender process of the socket-send benchmark normally ends with a socket error, when
            // the load generator disconnects.
            let _ = run_sender(&arguments);
            Ok(true)
        }
    }
}

/// Writes an SVG for each scenario that has plots, and `overview.svg`. Returns the paths written.
fn write_images(runs: &[BenchmarkRunResult], directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    std::fs::create_dir_all(directory)?;
    let sheets = runs.iter().map(|run| (run.scenario.name.as_str(), report::scenario_image(run)));
    let mut images = Vec::new();
    for (name, picture) in sheets.chain([("overview", report::overview(runs))]) {
        let Some(picture) = picture else { continue };
        let path = directory.join(format!("{name}.svg"));
        std::fs::write(&path, picture)?;
        images.push(path);
    }
    Ok(images)
}

fn run_all(scenarios: Vec<BenchmarkScenario>, arguments: RunCommandArgs) -> Result<bool, Box<dyn std::error::Error>> {
    let request = BenchmarkRunRequest {
        peers: arguments.peer,
        cases: arguments.case,
        repeats: arguments.repeats,
        out: arguments.out,
        options: arguments.machine.prepare(arguments.agent)?,
        command: std::env::args().collect::<Vec<_>>().join(" "),
    };
    let (mut all_valid, mut is_any_measured) = (true, false);
    for scenario in scenarios {
        eprintln!("# {}: {}", scenario.name, scenario.title);
        match run::run(scenario, &request) {
            Ok((path, is_valid)) => {
                eprintln!("wrote {}", path.display());
                (all_valid, is_any_measured) = (all_valid && is_valid, true);
            }
            // None of the selected servers could run this scenario. Continue, because they may be able to run the
            // remaining ones.
            Err(error @ BenchmarkRunError::NothingMeasured(_)) => {
                eprintln!("{error}");
                all_valid = false;
            }
            Err(error) => return Err(error.into()),
        }
    }
    if is_any_measured { Ok(all_valid) } else { Err("nothing was measured".into()) }
}
