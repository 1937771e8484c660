//! `retire` and `revive`: the end of a stream, and its return.

use super::exit::Exit;
use super::life::{RootArgs, failed};
use super::tell::tell;

/// End a stream: its rows are finished as a table, subscribers read them from there, and nobody publishes any more
#[derive(Debug, clap::Args)]
pub struct RetireArgs {
    /// Name of the stream
    name: String,
    #[command(flatten)]
    root: RootArgs,
}

/// Take a retired stream up again, with the same columns, at exactly the offset where it ended
///
/// How far numbered publishers had come is forgotten: their next row is number 1 again.
#[derive(Debug, clap::Args)]
pub struct ReviveArgs {
    /// Name of the stream
    name: String,
    #[command(flatten)]
    root: RootArgs,
}

/// Runs `retire`.
pub fn retire(args: RetireArgs) -> Exit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.refuse_declared(&args.name, "retire") {
        return exit;
    }
    match root.retire(&args.name) {
        Ok(retirement) => {
            tell(format_args!("{} is retired; it ends before offset {}", args.name, retirement.end_offset))
        }
        Err(error) => failed(&error),
    }
}

/// Runs `revive`.
pub fn revive(args: ReviveArgs) -> Exit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.refuse_retired(&args.name) {
        return exit;
    }
    match root.revive(&args.name) {
        Ok(log) => {
            let again = "\nnumbered publishers begin again with row 1: what they publish once more is stored once more";
            let again = if root.takes_numbers(&args.name) { again } else { "" };
            tell(format_args!("{} goes on in log {} from offset {}{again}", args.name, log.name, log.start_offset))
        }
        Err(error) => failed(&error),
    }
}
