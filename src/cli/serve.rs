//! `serve`: the broker.

use std::path::{Path, PathBuf};

use streamcast_shards::cores::{self, CoreError};

use super::common::{Overrides, start_logging};
use super::exit::Exit;
use super::place::chosen_file;
use super::tell::{counted, note, tell};
use crate::broker;
use crate::config::{Config, ConfigError, EXAMPLE, Slow, StreamConfig, placed};
use crate::http::{self, console};
use crate::schema::Schema;

/// Serve streams (what happens without a command too). Ends in order on SIGTERM or SIGINT; a second signal ends at once
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file, with the streams; options given here take the place of its keys [default: streamcast.toml, if
    /// there is one]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
    /// Check the configuration and the files it names, print the streams it declares, and end. The data root is not looked at:
    /// whether a stream there has these columns shows at the start
    #[arg(long)]
    check: bool,
    /// Print a commented configuration file with every key, and end
    #[arg(long)]
    print_config: bool,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    if args.print_config {
        return tell(EXAMPLE);
    }
    let (config, file) = match configure(args.config, args.overrides) {
        Ok(found) => found,
        Err(error) => return Exit::config(&error),
    };
    // A check warns of what a start warns of.
    if let Err(error) = start_logging(config.log) {
        return Exit::Usage.because(error);
    }
    if args.check {
        if let Err(error) = broker::check(&config) {
            return Exit::Usage.because(error);
        }
        if let Some(error) = broker::check_without_sockets(&config) {
            note(format_args!("warning: {error}, unless a service manager passes the sockets"));
        }
        return match core_plan(&config) {
            Ok(cores) => tell(describe(&config, file.as_deref(), &cores)),
            Err(error) => Exit::Usage.because(error),
        };
    }
    match broker::run(config) {
        Ok(()) => Exit::Done,
        Err(error) => Exit::broker(&error),
    }
}

/// The configuration of file and options, and the file it came from.
fn configure(file: Option<PathBuf>, overrides: Overrides) -> Result<(Config, Option<PathBuf>), ConfigError> {
    let file = chosen_file(file);
    let mut config = match &file {
        Some(path) => Config::load(path)?,
        None => Config::default(),
    };
    let said = config.clone();
    overrides.apply(&mut config);
    config.check_paths(file.as_deref().map(|file| (file, &said)))?;
    config.check()?;
    if let Some(stream) = config.streams.iter().find(|stream| console::is_internal(&stream.name)) {
        let message = format!("the stream name `{}` is the broker's own; choose another", stream.name);
        return Err(ConfigError::whole(message));
    }
    if let Some(path) = config.stats.path().filter(|path| http::is_taken(path)) {
        let message = format!("`stats` is {path}, and something else is there already; choose another path");
        return Err(placed(file.as_deref().unwrap_or(Path::new("")), &["stats"], ConfigError::whole(message)));
    }
    Ok((config, file))
}

/// Which core would do what on this machine.
fn core_plan(config: &Config) -> Result<String, CoreError> {
    let plan = cores::plan(&config.cores, &cores::allowed_cores())?;
    let list = cores::format_list;
    let missing =
        if plan.unavailable.is_empty() { String::new() } else { format!("; not there: {}", list(&plan.unavailable)) };
    Ok(format!("shards {}, writer {}, background {}{missing}", list(&plan.shards), plan.writer, list(&plan.background)))
}

/// What would be served, for people.
fn describe(config: &Config, file: Option<&Path>, cores: &str) -> String {
    let file = file.map_or_else(|| "no file, defaults".to_owned(), |path| path.display().to_string());
    let mut lines = vec![
        format!("{:<12}{file}", "config"),
        format!("{:<12}{}{}", "listen", config.listen, if config.insecure { " (insecure)" } else { "" }),
        format!("{:<12}{}", "access", access(config)),
        format!("{:<12}{}", "root", config.root.display()),
        format!("{:<12}{cores}", "cores"),
        format!("{:<12}{}", "stats", config.stats.path().unwrap_or("off")),
        format!("{:<12}{}", "streams", config.streams.len()),
    ];
    lines.extend(config.streams.iter().map(|stream| format!("  {:<20} {}", stream.name, facts(stream))));
    lines.join("\n") + "\n"
}

fn access(config: &Config) -> String {
    let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let asked: Vec<String> = [file(&config.auth.policy), file(&config.auth.keys)].into_iter().flatten().collect();
    let who = if asked.is_empty() { "everybody who can connect".to_owned() } else { asked.join(", ") };
    let tls = file(&config.tls.cert).map_or_else(|| "in clear".to_owned(), |cert| format!("TLS with {cert}"));
    format!("{who}; {tls}")
}

fn facts(stream: &StreamConfig) -> String {
    let kind = match (stream.durable, stream.open) {
        (true, _) => "durable",
        (false, true) => "live only, unless the data root has a log of it",
        (false, false) => "live only",
    };
    let mut facts = vec![kind.to_owned()];
    match &stream.schema {
        Some(schema) => {
            let columns = Schema::compile(schema, stream.durable).map_or(0, |schema| schema.columns().len());
            facts.push(counted(columns as u64, "column"));
        }
        None if stream.durable => facts.push("columns as recorded, or any objects".to_owned()),
        None => facts.push("any objects".to_owned()),
    }
    if stream.exactly_once == Some(true) {
        facts.push("exactly once".to_owned());
    }
    if !stream.group_commit {
        facts.push("no group commit".to_owned());
    }
    if !stream.sort_by.is_empty() {
        facts.push(format!("sorted by {}", stream.sort_by.join(", ")));
    }
    if stream.durable {
        let rows = stream.max_replay.map_or_else(|| "unbounded".to_owned(), |rows| format!("at most {rows} rows"));
        facts.push(format!("replay {rows}"));
    }
    if stream.slow == Slow::Replay {
        facts.push("slow subscribers replay".to_owned());
    }
    facts.join(", ")
}
