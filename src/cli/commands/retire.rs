//! The `retire` and `revive` commands: make a stream read-only, and writable again.

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Make a stream read-only and publish its remaining rows
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["retire trades"]))]
pub(crate) struct RetireStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Make a retired stream writable again
///
/// The stream continues at its end offset with the same schema. Publisher marks are reset, so sequence numbers restart
/// at 1.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["revive trades"]))]
pub(crate) struct ReviveStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs `retire` and prints the stream's end offset.
pub(crate) fn retire(RetireStreamCommandArgs { name, root: args }: RetireStreamCommandArgs) -> CliResult {
    let mut root = args.open()?;
    args.ensure_not_managed(&name)?;
    let retirement = root.retire(&name).map_err(lifecycle_failure)?;
    print_stdout(format_args!("{name} is retired; it ends before offset {}", retirement.end_offset))
}

/// Runs `revive` and prints the new log and its first offset.
pub(crate) fn revive(ReviveStreamCommandArgs { name, root: args }: ReviveStreamCommandArgs) -> CliResult {
    let mut root = args.open()?;
    args.ensure_not_retired(&name)?;
    let log = root.revive(&name).map_err(lifecycle_failure)?;
    let mut text = format!("{name} continues in log {} from offset {}", log.name, log.start_offset);
    if root.is_exactly_once(&name) {
        text += "\nwarning: publisher marks were reset to 0, so rows that are resent will be stored again";
    }
    print_stdout(text)
}
