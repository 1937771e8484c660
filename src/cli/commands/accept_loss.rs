//! The `accept-loss` command: reopens a data root whose journal has lost acknowledged rows.

use streamcast_lake::DataLossReport;
use streamcast_streams::{accept_loss, check_not_replicated};

use crate::cli::admin::{ConfirmArgs, report_admin_error};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::{print_stderr, print_stdout};

/// Continue without acknowledged rows that the journal has lost
///
/// Use this when journal.db-wal is missing or corrupt and has no backup. Rows in Parquet files are kept. Lost offsets
/// are never reused: the stream continues 2^40 offsets later. A healthy data root is left unchanged.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["accept-loss --root data"]))]
pub(crate) struct AcceptDataLossCommandArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs `accept-loss` and prints the lost offset range of each stream.
pub(crate) fn run(args: AcceptDataLossCommandArgs) -> CliResult {
    let config = args.root.load_config()?;
    check_not_replicated(&config.root).map_err(|error| report_admin_error(&error.into()))?;
    args.confirm.confirm(&format!("Give up the rows that {} has lost?", config.root.display()))?;
    let mut printed = None;
    let accepted = accept_loss(&config, &mut |loss| printed = Some(print_stdout(describe_loss(loss, args.root.json))));
    if printed.is_some() {
        print_stderr(
            "warning: publisher marks, idempotency keys, validators, erasures and deletions may be out of date\n\
             help: Resend only the missing rows, with `publish --continue` or a new publisher id, and repeat recent \
             changes.",
        );
    }
    accepted.map_err(lifecycle_failure)?;
    printed.unwrap_or_else(|| print_stdout(if args.root.json { "" } else { "no stream in the journal has lost rows" }))
}

fn describe_loss(DataLossReport { stream, lost_offsets, next_offset }: &DataLossReport, json: bool) -> String {
    match lost_offsets {
        _ if json => {
            serde_json::json!({"name": stream, "lost_offsets": lost_offsets, "next_offset": next_offset}).to_string()
        }
        Some((first, last)) => format!("{stream}: offsets {first} to {last} are lost; next offset {next_offset}"),
        None => format!("{stream}: files and stream metadata account for all offsets; next offset {next_offset}"),
    }
}
