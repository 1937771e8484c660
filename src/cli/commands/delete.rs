//! The `delete` command: removes a stream with its rows and tables.

use streamcast_streams::{AdminRequest, DeletedStreamReport, StreamList};

use crate::cli::admin::{AdminArgs, ConfirmArgs, print_warnings};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Delete a stream with its rows and tables
///
/// This cannot be undone. A running broker closes the stream's connections and removes its storage in the background. A
/// stream in the configuration file must be removed there first. A control API declaration is deleted with its stream.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["delete trades", "delete trades --yes"]))]
pub(crate) struct DeleteStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `delete`, after asking for confirmation.
pub(crate) fn run(DeleteStreamCommandArgs { name, confirm, admin }: DeleteStreamCommandArgs) -> CliResult {
    let target = admin.target()?;
    if confirm.asks() {
        // Report a wrong name or an unreachable broker before asking.
        target.call::<StreamList>(AdminRequest::Streams { stream: Some(name.clone()) })?;
    }
    confirm.confirm(&format!("Delete {name} with all its rows and tables?"))?;
    let deleted: DeletedStreamReport = target.call(AdminRequest::Delete { stream: name })?;
    print_warnings(&deleted.warnings);
    admin.print(&deleted, |deleted| format!("{} is deleted", deleted.name))
}
