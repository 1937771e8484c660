//! The command line of the load generator.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use streamcast_perf::agent::{self, Place};
use streamcast_perf::cells::{Comparison, Options, Resampled, SenderArguments, run_sender};
use streamcast_perf::host::Host;
use streamcast_perf::report;
use streamcast_perf::results::{Run, RunSettings};
use streamcast_perf::run::{self, Nearness, RunError, RunRequest};
use streamcast_perf::scenario::{Scenario, Work};

/// Open-loop load generator for streamcast servers and their peers.
#[derive(Parser)]
#[command(version, after_help = EXIT_STATUS)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure scenarios and write one result file each.
    Run {
        /// Scenario files.
        #[arg(required = true)]
        scenarios: Vec<PathBuf>,
        #[command(flatten)]
        how: How,
    },
    /// Compare two peers in turns of less than a second: that tells a few percent apart on a noisy machine.
    Compare {
        /// A scenario file with cases of the kind `publish` or `fanout`.
        scenario: PathBuf,
        /// The peer to compare with.
        base: String,
        /// The peer that is compared with it.
        peer: String,
        /// A case to measure instead of all; may be given again.
        #[arg(long)]
        case: Option<Vec<String>>,
        /// How often each case is measured, with fresh servers.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=100))]
        repeats: u32,
        #[command(flatten)]
        rig: Rig,
    },
    /// Measure what plain sends to sockets and fdatasync cost on this machine.
    Floor {
        #[command(flatten)]
        how: How,
    },
    /// Turn result files into tables and plots.
    Report {
        /// Folder of result files.
        #[arg(default_value = "perf/results")]
        results: PathBuf,
        /// Write the tables to this Markdown file instead of the terminal.
        #[arg(long)]
        markdown: Option<PathBuf>,
        /// Put the tables between the marks `<!-- measured: begin -->` and `<!-- measured: end -->` of this file.
        #[arg(long)]
        into: Option<PathBuf>,
        /// Write a page with plots to this file.
        #[arg(long)]
        html: Option<PathBuf>,
        /// Write plots to this folder as pictures, which the tables then show: one a scenario, and `overview.svg`.
        #[arg(long, value_name = "FOLDER")]
        pictures: Option<PathBuf>,
    },
    /// Print the hardware and settings that go into result files.
    Host,
    /// Start and watch servers on this machine for a `run --agent` on another one, which runs this command.
    Agent {
        /// The IPv4 address of this machine that servers listen on, open to everybody who reaches it.
        #[arg(long, value_parser = own_address)]
        address: Ipv4Addr,
        #[command(flatten)]
        folders: Folders,
    },
    /// The sending side of `floor`.
    #[command(hide = true)]
    FloorSender(SenderArguments),
}

#[derive(Args)]
struct How {
    /// Peers to measure instead of the scenario's, separated by commas. A case with peers of its own is measured with those
    /// of them that are named here.
    #[arg(long, value_delimiter = ',')]
    peer: Option<Vec<String>>,
    /// A case to measure instead of all; may be given again.
    #[arg(long)]
    case: Option<Vec<String>>,
    /// How often each scenario is run, instead of what it says.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeats: Option<u32>,
    /// Folder for result files.
    #[arg(long, default_value = "perf/results/local")]
    out: PathBuf,
    #[command(flatten)]
    rig: Rig,
    /// Have the servers on another machine: a shell command that runs `streamcast-perf agent` there, such as
    /// `ssh rig 'cd streamcast-uring && target/release/streamcast-perf agent --address 10.0.0.2'`.
    #[arg(long, value_name = "COMMAND", conflicts_with = "near")]
    agent: Option<String>,
    /// Measure only while a cache line goes from the server's cores to this program's and back in no more than so many
    /// nanoseconds, and again what ended farther apart. For virtual machines, whose processors the host moves about: all
    /// peers are then measured on the same machine.
    #[arg(long, value_name = "NS")]
    near: Option<f64>,
    /// Seconds to wait for that, each case and peer; what is measured then is in doubt.
    #[arg(long, value_name = "SECONDS", default_value_t = 300.0, requires = "near")]
    patience: f64,
}

#[derive(Args)]
struct Rig {
    #[command(flatten)]
    folders: Folders,
    /// Cores of the server, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "0")]
    server_cores: Vec<usize>,
    /// Cores of this program, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    generator_cores: Vec<usize>,
    /// Sleep until a socket is ready instead of looking all the time. The server then pays for the waking.
    #[arg(long)]
    sleep: bool,
    /// Bytes one read may bring.
    #[arg(long, default_value_t = 256 << 10)]
    read_bytes: usize,
    /// Factor on all times of the scenario, for quick looks.
    #[arg(long, default_value_t = 1.0, value_parser = time_scale)]
    time_scale: f64,
}

impl Rig {
    /// Makes the folder for data ready.
    fn prepare(self, agent: Option<String>) -> std::io::Result<Options> {
        let Self { folders, server_cores, generator_cores, sleep, read_bytes, time_scale } = self;
        std::fs::create_dir_all(&folders.data)?;
        streamcast_perf::server::clear_leftovers(&folders.data);
        let run = RunSettings { server_cores, generator_cores, spin: !sleep, read_bytes, time_scale };
        Ok(Options { scripts: folders.peers, data: folders.data, agent, run })
    }
}

#[derive(Args)]
struct Folders {
    /// Folder of peer scripts.
    #[arg(long, default_value = "perf/peers", env = "STREAMCAST_PERF_PEERS")]
    peers: PathBuf,
    /// Folder for the servers' data, on the filesystem that is to be measured.
    #[arg(long, default_value = "target/perf/data")]
    data: PathBuf,
}

const EXIT_STATUS: &str = "Exit status: 0 measured without doubt; 2 some figure is in doubt (messages lost, connections \
dropped, a peer failed), which the report tells; 1 nothing measured. perf/README.md tells how things are measured.";

const FLOOR: &str = include_str!("../scenarios/floor.toml");

fn time_scale(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| (0.001..=1_000.0).contains(factor)).ok_or("write a number from 0.001 to 1000")
}

fn own_address(text: &str) -> Result<Ipv4Addr, &'static str> {
    let address = text.parse().ok().filter(|address: &Ipv4Addr| !address.is_unspecified());
    address.ok_or("write the IPv4 address at which the generator reaches this machine")
}

fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        // Its own status for mistakes is the one that stands for doubt here.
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

/// True if everything was measured without doubt.
fn execute(command: Command) -> Result<bool, Box<dyn std::error::Error>> {
    match command {
        Command::Run { scenarios, how } => {
            let scenarios: Vec<Scenario> =
                scenarios.iter().map(|path| Scenario::load(path)).collect::<Result<_, _>>()?;
            run_all(scenarios, how)
        }
        Command::Compare { scenario, base, peer, case, repeats, rig } => {
            let tell = |case: &Work, Comparison { figure, values, ratio: Resampled { value, low, high } }| {
                let [of_base, of_peer] = values.map(report::number);
                let what = format!("{}: {}", case.name(), report::label(case, figure));
                println!("{what}: {base} {of_base}, {peer} {of_peer}; {value:.3} times ({low:.3} to {high:.3})");
            };
            let scenario = Scenario::load(&scenario)?;
            run::compare(&scenario, case.as_deref(), [&base, &peer], repeats, &rig.prepare(None)?, tell)?;
            Ok(true)
        }
        Command::Floor { how } => run_all(vec![Scenario::parse(FLOOR, "floor".into())?], how),
        Command::Report { results, markdown, into, html, pictures } => {
            let runs = Run::load_folder(&results)?;
            let drawn = pictures.as_deref().map(|folder| draw(&runs, folder)).transpose()?.unwrap_or_default();
            // Beside the document, as links are written; from here, if it is for the terminal.
            let document = into.as_deref().or(markdown.as_deref()).and_then(Path::parent).unwrap_or(Path::new(""));
            let tables = report::document(&runs, |run| {
                let picture = drawn
                    .iter()
                    .find(|path| path.file_stem().is_some_and(|stem| stem == run.scenario.name.as_str()))?;
                Some(picture.strip_prefix(document).unwrap_or(picture).display().to_string())
            });
            if let Some(path) = &html {
                std::fs::write(path, report::page(&runs))?;
            }
            if let Some(path) = &into {
                let before = std::fs::read_to_string(path)?;
                let after = report::put_between_marks(&before, &tables);
                std::fs::write(path, after.ok_or_else(|| format!("{} has no marks", path.display()))?)?;
            }
            match &markdown {
                Some(path) => std::fs::write(path, &tables)?,
                None if html.is_none() && into.is_none() => print!("{tables}"),
                None => {}
            }
            Ok(true)
        }
        Command::Host => {
            println!("{}", serde_json::to_string_pretty(&Host::look(&std::env::current_dir()?))?);
            Ok(true)
        }
        Command::Agent { address, folders } => {
            let place = Place { address: address.into(), scripts: folders.peers, data: folders.data };
            agent::serve(&place, std::io::stdin().lock(), std::io::stdout().lock())?;
            Ok(true)
        }
        Command::FloorSender(arguments) => {
            // Its sockets break when the measurement is over.
            let _ = run_sender(&arguments);
            Ok(true)
        }
    }
}

/// Writes one picture a scenario that has plots, and one of all highlights; returns their paths.
fn draw(runs: &[Run], folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    std::fs::create_dir_all(folder)?;
    let sheets = runs.iter().map(|run| (run.scenario.name.as_str(), report::sheet(run)));
    let mut drawn = Vec::new();
    for (name, picture) in sheets.chain([("overview", report::overview(runs))]) {
        let Some(picture) = picture else { continue };
        let path = folder.join(format!("{name}.svg"));
        std::fs::write(&path, picture)?;
        drawn.push(path);
    }
    Ok(drawn)
}

fn run_all(scenarios: Vec<Scenario>, how: How) -> Result<bool, Box<dyn std::error::Error>> {
    let request = RunRequest {
        peers: how.peer,
        cases: how.case,
        repeats: how.repeats,
        out: how.out,
        nearness: Nearness { within_ns: how.near.unwrap_or(f64::INFINITY), patience_s: how.patience },
        options: how.rig.prepare(how.agent)?,
        command: std::env::args().collect::<Vec<_>>().join(" "),
    };
    let (mut well, mut is_any_measured) = (true, false);
    for scenario in scenarios {
        eprintln!("# {}: {}", scenario.name, scenario.title);
        match run::run(scenario, &request) {
            Ok((path, sound)) => {
                eprintln!("wrote {}", path.display());
                (well, is_any_measured) = (well && sound, true);
            }
            // The chosen peers may have a part in the others.
            Err(error @ RunError::Nothing(_)) => {
                eprintln!("{error}");
                well = false;
            }
            Err(error) => return Err(error.into()),
        }
    }
    if is_any_measured { Ok(well) } else { Err("nothing was measured".into()) }
}
