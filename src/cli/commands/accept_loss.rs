//! The `accept-loss` command: reopens a data root whose journal has lost acknowledged rows.

use streamcast_lake::DataLossReport;

use crate::broker::accept_loss;
use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::print::{print_stderr, print_stdout};

/// Continue without acknowledged rows that the journal has lost
///
/// Use this when journal.db-wal is missing or corrupt and has no backup. Rows in Parquet files are kept. Lost offsets
/// are never reused: the stream continues 2^40 offsets later. A healthy data root is left unchanged.
#[derive(Debug, clap::Args)]
pub(crate) struct AcceptLossArgs {
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `accept-loss` and prints the lost offset range of each stream.
pub(crate) fn run(args: AcceptLossArgs) -> CliExit {
    let config = match args.root.load_config() {
        Ok(config) => config,
        Err(exit) => return exit,
    };
    let (mut exit, mut any_lost) = (CliExit::Done, false);
    let accepted = accept_loss(&config, &mut |loss| (exit, any_lost) = (print_stdout(describe_loss(loss)), true));
    if any_lost {
        print_stderr(
            "marks of exactly-once publishers, idempotency keys, validators, erasures and deletions may be older than the rows: send only what \
             the streams lack, with `publish --continue` or under a new id, and make the last changes again",
        );
    }
    match accepted {
        Ok(()) if any_lost => exit,
        Ok(()) => print_stdout("no stream that the journal knows has lost rows"),
        Err(error) => lifecycle_failure(&error),
    }
}

fn describe_loss(DataLossReport { stream, lost_offsets: offsets, next_offset }: &DataLossReport) -> String {
    match offsets {
        Some((first, last)) => {
            format!("{stream}: offsets {first} to {last} are given up; the next row gets {next_offset}")
        }
        None => format!("{stream}: files and documents account for its offsets; the next row gets {next_offset}"),
    }
}
