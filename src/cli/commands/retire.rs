//! The `retire` and `revive` commands: make a stream read-only, and writable again.

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Make a stream read-only and publish its remaining rows
#[derive(Debug, clap::Args)]
pub(crate) struct RetireArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Make a retired stream writable again
///
/// The stream continues at its end offset with the same schema. Publisher marks are reset, so sequence numbers restart
/// at 1.
#[derive(Debug, clap::Args)]
pub(crate) struct ReviveArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `retire` and prints the stream's end offset.
pub(crate) fn retire(args: RetireArgs) -> CliExit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.ensure_not_managed(&args.name, "retire") {
        return exit;
    }
    match root.retire(&args.name) {
        Ok(retirement) => {
            print_stdout(format_args!("{} is retired; it ends before offset {}", args.name, retirement.end_offset))
        }
        Err(error) => lifecycle_failure(&error),
    }
}

/// Runs `revive` and prints the new log and its first offset.
pub(crate) fn revive(args: ReviveArgs) -> CliExit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.ensure_not_retired(&args.name) {
        return exit;
    }
    match root.revive(&args.name) {
        Ok(log) => {
            let warning =
                "\nnumbered publishers begin again with row 1: what they publish once more is stored once more";
            let warning = if root.is_exactly_once(&args.name) { warning } else { "" };
            print_stdout(format_args!(
                "{} goes on in log {} from offset {}{warning}",
                args.name, log.name, log.start_offset
            ))
        }
        Err(error) => lifecycle_failure(&error),
    }
}
