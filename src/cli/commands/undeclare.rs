//! The `undeclare` command: removes a control API declaration, which the API itself cannot delete.

use streamcast_api::undeclare_stream;

use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, ensure_not_guarded, open_offline_root};
use crate::cli::print::print_stdout;

/// Remove a stream's control API declaration, keeping its rows
///
/// Use this to abandon an operation that keeps failing. From the next start, the stream is served as if `create` had
/// made it, even if it was stopped. A migration or retirement is not undone.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["undeclare orders"]))]
pub(crate) struct UndeclareStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs the `undeclare` command, which removes a stream from the control API's registry and keeps its rows.
pub(crate) fn run(UndeclareStreamCommandArgs { name, root }: UndeclareStreamCommandArgs) -> CliResult {
    let config = root.load_config()?;
    // Refuse to undeclare a stream listed in `[registry.history_guards]`: the broker checks for missing rows only in
    // streams declared through the control API.
    ensure_not_guarded(&config, &name)?;
    // Hold the data root's lock, so that no broker starts while the stream's declaration is being removed.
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
