//! The `retire` and `revive` commands: make a stream read-only, and writable again.

use streamcast_streams::{AdminRequest, LiveLogChange, RetiredStream};

use crate::cli::admin::{AdminArgs, ConfirmArgs, print_warnings};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Make a stream read-only and publish its remaining rows
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["retire trades"]))]
pub(crate) struct RetireStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Make a retired stream writable again
///
/// The stream continues at its end offset, with the same schema and publisher marks.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["revive trades"]))]
pub(crate) struct ReviveStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `retire` and prints the stream's end offset.
pub(crate) fn retire(RetireStreamCommandArgs { name, confirm, admin }: RetireStreamCommandArgs) -> CliResult {
    confirm.confirm(&format!("Retire {name}? Its publishers are refused until it is revived."))?;
    let retired = admin.call(AdminRequest::Retire { stream: name })?;
    admin.print(&retired, |RetiredStream { name, end_offset }| {
        format!("{name} is retired; it ends before offset {end_offset}")
    })
}

/// Runs `revive` and prints the new log, its first offset and its table.
pub(crate) fn revive(ReviveStreamCommandArgs { name, admin }: ReviveStreamCommandArgs) -> CliResult {
    let revived: LiveLogChange = admin.call(AdminRequest::Revive { stream: name })?;
    print_warnings(&revived.warnings);
    admin.print(&revived, super::migrate::describe)
}
