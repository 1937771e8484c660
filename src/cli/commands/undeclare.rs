//! The `undeclare` command: removes a control API declaration, which the API itself cannot delete.

use streamcast_api::undeclare_stream;

use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::offline::{OfflineArgs, ensure_not_guarded, open_offline_root};
use crate::cli::print::print_stdout;

/// Remove a stream's control API declaration, keeping its rows
///
/// Use this to abandon an operation that keeps failing. From the next start, the stream is served as if `create` had
/// made it, even if it was stopped. A migration or retirement is not undone.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["undeclare orders"]))]
pub(crate) struct UndeclareArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `undeclare`.
pub(crate) fn run(UndeclareArgs { name, root }: UndeclareArgs) -> CliResult {
    let config = root.load_config()?;
    // A stream listed in `[registry.history_guards]` must stay declared, because only declared streams have their
    // history verified before they are served.
    ensure_not_guarded(&config, &name)?;
    // Holding the data root's lock keeps a broker from starting while the registry changes.
    let locked_root = open_offline_root(&config)?;
    if !undeclare_stream(&config.root, &name).or_exit(CliExitCode::File)? {
        return Err(CliExitCode::Failed.report(&CliError::NotDeclared(name)));
    }
    let effect = match locked_root.journal().record(&name) {
        Some(_) => {
            "the next start serves it with default limits, even if it was stopped, and `remote create --open-existing` \
             declares it again"
        }
        None => "the data root has no such stream, and the name is free",
    };
    print_stdout(format_args!("{name} is no longer declared; {effect}"))
}
