//! The `serve` command: runs the broker, or checks its configuration.

use std::path::{Path, PathBuf};

use streamcast_config::{
    BrokerConfig, ConfigError, ConfigFile, ConfigValueError, EXAMPLE_CONFIG, RelayConfig, SlowSubscriberPolicy,
    StreamConfig,
};
use streamcast_proto::{DiagnosticDisplayExt as _, Schema};
use streamcast_sys::{CpuAssignmentError, allowed_cores, format_core_list, plan_cores};

use crate::broker::{self, ConfigLoader, check_settings};
use crate::cli::data_root::config_path;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::options::{ConfigOverrideCliArgs, start_logging};
use crate::cli::print::{pluralize, print_stderr, print_stdout};

/// Run the broker (the default command)
///
/// Options override the configuration file. SIGTERM or SIGINT shuts down gracefully; a second signal exits immediately.
/// SIGHUP reloads the declared streams, the policy, the keys and the certificates.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&[
    "serve --root data --cores 0-7",
    "serve --config streamcast.toml --check",
    "serve --print-config > streamcast.toml",
]))]
pub(crate) struct ServeCommandArgs {
    /// Configuration file [default: streamcast.toml, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: ConfigOverrideCliArgs,
    /// Check the configuration and the files it names, without opening the journal, and exit
    #[arg(long)]
    check: bool,
    /// Print a commented configuration file with every key, and exit
    #[arg(long)]
    print_config: bool,
}

/// Runs `serve` until the broker shuts down. `relay` is added to the file's `[[relay]]` sections.
pub(crate) fn run(args: ServeCommandArgs, relay: Option<RelayConfig>) -> CliResult {
    if args.print_config {
        return print_stdout(EXAMPLE_CONFIG);
    }
    let file = config_path(args.config.clone())
        .map(|path| ConfigFile::read(&path))
        .transpose()
        .map_err(CliExitCode::config)?;
    let mut config = file.as_ref().map(ConfigFile::config).cloned().unwrap_or_default();
    args.overrides.clone().apply(&mut config);
    config.relays.extend(relay);
    let locate = |error: ConfigValueError| {
        file.as_ref().and_then(|file| file.locate(&error, &config)).unwrap_or_else(|| ConfigError::new(&error))
    };
    check_settings(&config).map_err(locate).map_err(CliExitCode::config)?;
    // Start logging before `--check` too, so that it prints the same warnings as a real start.
    start_logging(config.log)?;
    if !args.check {
        let served = broker::serve(&config, config_loader(args.config, args.overrides), file.is_some());
        return served.map_err(|error| CliExitCode::broker(&error, error.setting_error(&config).map(locate).as_ref()));
    }
    let cores = broker::check_config(&config).and_then(|()| Ok(describe_cores(&config)?)).map_err(|error| {
        CliExitCode::config(error.setting_error(&config).map_or_else(|| ConfigError::new(&error), locate))
    })?;
    if broker::is_upgrade_check() {
        return print_stdout(broker::answer_upgrade_check(&config).map_err(|error| CliExitCode::broker(&error, None))?);
    }
    for warning in broker::config_warnings(&config) {
        print_stderr(format_args!("warning: {}", locate(warning).with_help()));
    }
    print_stdout(describe(&config, file.as_ref().map(ConfigFile::path), &cores))
}

/// Reads the configuration file again for a reload, with the same options. A pipe cannot be read again.
fn config_loader(explicit: Option<PathBuf>, overrides: ConfigOverrideCliArgs) -> ConfigLoader {
    Box::new(move || {
        let path = config_path(explicit.clone()).filter(|path| path.is_file() || !path.exists());
        let Some(path) = path else { return Ok(None) };
        let file = ConfigFile::read(&path)?;
        let mut config = file.config().clone();
        overrides.clone().apply(&mut config);
        check_settings(&config)
            .map_err(|error| file.locate(&error, &config).unwrap_or_else(|| ConfigError::new(&error)))?;
        Ok(Some(config))
    })
}

/// Describes which cores the shards, the writer and background work would use on this host.
fn describe_cores(config: &BrokerConfig) -> Result<String, CpuAssignmentError> {
    let plan = plan_cores(&config.cores, &allowed_cores())?;
    let list = format_core_list;
    let missing =
        if plan.unavailable.is_empty() { String::new() } else { format!("; unavailable: {}", list(&plan.unavailable)) };
    Ok(format!("shards {}, writer {}, background {}{missing}", list(&plan.shards), plan.writer, list(&plan.background)))
}

/// The configuration summary that `--check` prints.
fn describe(config: &BrokerConfig, file: Option<&Path>, cores: &str) -> String {
    let file = file.map_or_else(|| "no file, defaults".to_owned(), |path| path.display().to_string());
    let mut lines = vec![
        format!("{:<12}{file}", "config"),
        format!("{:<12}{}{}", "listen", config.listen, if config.insecure { " (insecure)" } else { "" }),
        format!("{:<12}{}", "access", describe_access(config)),
        format!("{:<12}{}", "root", config.root.display()),
        format!("{:<12}{cores}", "cores"),
        format!("{:<12}{}", "stats", config.stats.path().unwrap_or("off")),
        format!("{:<12}{}", "streams", config.streams.len()),
    ];
    lines.extend(config.streams.iter().map(|stream| format!("  {:<20} {}", stream.name, describe_stream(stream))));
    if config.is_relay() {
        lines.retain(|line| !line.starts_with("root") && !line.starts_with("streams"));
    }
    for RelayConfig { streams, upstream, .. } in &config.relays {
        lines.push(format!("{:<12}{} from {}", "relay", streams.join(", "), upstream.join(", ")));
    }
    lines.join("\n") + "\n"
}

fn describe_access(config: &BrokerConfig) -> String {
    let file = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let credential_files: Vec<String> =
        [file(&config.auth.policy), file(&config.auth.keys)].into_iter().flatten().collect();
    let authentication =
        if credential_files.is_empty() { "no authentication".to_owned() } else { credential_files.join(", ") };
    let tls = file(&config.tls.cert).map_or_else(|| "no TLS".to_owned(), |cert| format!("TLS with {cert}"));
    format!("{authentication}; {tls}")
}

fn describe_stream(stream: &StreamConfig) -> String {
    let kind = match (stream.durable, stream.durable_unspecified) {
        (true, _) => "durable",
        (false, true) => "live-only, unless the data root has the stream",
        (false, false) => "live-only",
    };
    let mut facts = vec![kind.to_owned()];
    match &stream.schema {
        Some(schema) => {
            let columns = Schema::compile(schema, stream.durable).map_or(0, |schema| schema.columns().len());
            facts.push(pluralize(columns as u64, "column"));
        }
        None if stream.durable => facts.push("stored schema, or any JSON object".to_owned()),
        None => facts.push("any JSON object".to_owned()),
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
    if stream.slow == SlowSubscriberPolicy::Replay {
        facts.push("slow subscribers replay".to_owned());
    }
    facts.join(", ")
}
