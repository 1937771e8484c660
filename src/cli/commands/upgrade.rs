//! The `upgrade` command: makes a running broker execute a new binary, and waits until that serves.

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamcast_journal::DataRootLock;

use crate::broker::{UpgradeError, UpgradeOutcome, UpgradeRequest, UpgradeStatus};
use crate::cli::admin::{AdminCallError, BrokerConnection};
use crate::cli::data_root::DataRootArgs;
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::options::parse_seconds;
use crate::cli::print::{pluralize, print_stdout};

/// Interval at which the broker is asked for the result.
const STATUS_POLL: Duration = Duration::from_millis(20);

/// Replace a running broker's binary without closing plain connections
///
/// The broker checks the binary and executes it with the same arguments. TLS connections, compressed ones and
/// publishers in shared memory are closed with 1012. Run it on the broker's host, as root or as the broker's user.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["upgrade --root data", "upgrade --binary /opt/new/streamcast-uring --spread 5"]))]
pub(crate) struct UpgradeCommandArgs {
    /// The new binary [default: the one that runs this command]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Time over which connections are closed, up to 60 [default: 2 ms each, at most 10]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    spread: Option<Duration>,
    #[command(flatten)]
    data_root: DataRootArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// Runs `upgrade` and prints what happened to the connections.
pub(crate) fn run(UpgradeCommandArgs { binary, spread, data_root, json }: UpgradeCommandArgs) -> CliResult {
    let root = data_root.root()?;
    let binary = binary.map_or_else(std::env::current_exe, std::path::absolute);
    let binary = binary.map_err(|error| UpgradeError::InvalidRequest(error.to_string())).or_exit(CliExitCode::Usage)?;
    let id = format!("{:016x}", fastrand::u64(..));
    let start = UpgradeRequest::Start {
        id: id.clone(),
        binary: binary.to_string_lossy().into_owned().into(),
        spread_ms: spread.map(|spread| spread.as_millis() as u64),
    };
    match call(&root, &start)?.ok_or(CliError::BrokerNotRunning(root.clone())).or_exit(CliExitCode::Broker)? {
        // The broker may have stopped its HTTP server before the answer was sent.
        Err(error) if !error.is_outcome_unknown() => return Err(error.report()),
        _ => {}
    }
    let outcome = wait_for_outcome(&root, &id)?;
    let UpgradeOutcome { version, resumed, closed, dropped, pause_ms, error, is_rejoining, .. } = &outcome;
    if let Some(error) = error {
        let state = if *is_rejoining { "keeps trying to rejoin its group" } else { "still serves" };
        return Err(failed(format!("{error}; version {version} {state}")));
    }
    match json {
        true => print_stdout(serde_json::json!(outcome)),
        false => print_stdout(format!(
            "upgraded to {version}: {} kept, {} closed, paused for {pause_ms} ms",
            pluralize(*resumed as u64, "connection"),
            closed + dropped
        )),
    }
}

/// Sends a request to the admin socket of `root`. Returns `None` if no broker listens there.
fn call(root: &Path, request: &UpgradeRequest) -> CliResult<Option<Result<UpgradeStatus, AdminCallError>>> {
    let broker = BrokerConnection::to_data_root(root).or_exit(CliExitCode::File)?;
    Ok(broker.map(|broker| broker.call_raw("upgrade", &serde_json::json!(request), &|_| {})))
}

/// Waits for as long as the broker's process lives: a start has no time limit, because it may migrate the data root.
fn wait_for_outcome(root: &Path, id: &str) -> CliResult<UpgradeOutcome> {
    loop {
        match call(root, &UpgradeRequest::Status {})? {
            Some(Ok(UpgradeStatus { last: Some(outcome), .. })) if outcome.id == id => return Ok(outcome),
            Some(Ok(status)) if status.running.as_deref() != Some(id) => {
                return Err(failed("the broker has restarted".to_owned()));
            }
            Some(Err(error @ AdminCallError::Operation(_))) => return Err(error.report()),
            _ if !DataRootLock::is_held(root) => return Err(failed("the broker has exited".to_owned())),
            _ => std::thread::sleep(STATUS_POLL),
        }
    }
}

fn failed(reason: String) -> CliExitCode {
    CliExitCode::Failed.report(&UpgradeError::Failed(reason))
}
