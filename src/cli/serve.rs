//! `serve`: the broker.

use std::path::{Path, PathBuf};

use streamcast_api::http;
use streamcast_api::http::console;
use streamcast_proto::schema::Schema;
use streamcast_sys::cores;
use streamcast_sys::cores::CoreError;

use super::common::{Overrides, start_logging};
use super::exit::Exit;
use super::place::chosen_file;
use super::tell::{counted, note, tell};
use crate::broker::{self, BrokerError};
use crate::config::{Config, ConfigError, ConfigFile, EXAMPLE, Refusal, Setting, Slow, StreamConfig};

/// Serve streams (what happens without a command too). Ends in order on SIGTERM or SIGINT; a second signal ends at once
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Configuration file, with the streams; options given here take the place of its keys [default: streamcast.toml, if
    /// there is one]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: Overrides,
    /// Check the configuration and the files and directories it names, print the streams it declares, and end. The journal is not
    /// opened: whether a stream there has these columns shows at the start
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
    let file = match chosen_file(args.config).map(|path| ConfigFile::read(&path)).transpose() {
        Ok(file) => file,
        Err(error) => return Exit::config(&error),
    };
    let mut config = file.as_ref().map(ConfigFile::config).cloned().unwrap_or_default();
    args.overrides.apply(&mut config);
    let placed = |refusal: Refusal| {
        let placed = file.as_ref().and_then(|file| file.place(&refusal, &config));
        placed.unwrap_or_else(|| ConfigError::whole(refusal.message))
    };
    if let Err(refusal) = check_settings(&config) {
        return Exit::config(&placed(refusal));
    }
    // A check warns of what a start warns of.
    if let Err(error) = start_logging(config.log) {
        return Exit::Usage.because(error);
    }
    if !args.check {
        let failed = |error: BrokerError| Exit::broker(&error, error.refusal(&config).map(placed).as_ref());
        return broker::run(&config, file.as_ref()).map_or_else(failed, |()| Exit::Done);
    }
    match broker::check(&config).and_then(|()| Ok(core_plan(&config)?)) {
        Ok(cores) => {
            broker::doubts(&config).for_each(|doubt| note(format_args!("warning: {}", placed(doubt))));
            tell(describe(&config, file.as_ref().map(ConfigFile::path), &cores))
        }
        Err(error) => {
            Exit::config(&error.refusal(&config).map_or_else(|| ConfigError::whole(error.to_string()), placed))
        }
    }
}

/// What is wrong with file and options together, or with the files that they name. The data root is not touched.
fn check_settings(config: &Config) -> Result<(), Refusal> {
    config.check_files()?;
    config.check()?;
    if let Some(StreamConfig { name, .. }) = config.streams.iter().find(|stream| console::is_internal(&stream.name)) {
        let message = BrokerError::Reserved { name: name.clone() }.to_string();
        return Err(Refusal { setting: Setting::stream(name, "name"), message });
    }
    if let Some(path) = config.stats.path().filter(|path| http::is_taken(path)) {
        let message = format!("`stats` is {path}, and something else is there already; choose another path");
        return Err(Refusal { setting: Setting::Stats, message });
    }
    Ok(())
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
