//! The `flush` command: publishes all rows of a stream to its Iceberg table.

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Publish all rows of a stream to its Iceberg table
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["flush trades"]))]
pub(crate) struct FlushCommandArgs {
    /// Stream name
    name: String,
    /// Keep the rows only in the published table; replaying them then needs `replay_published`
    #[arg(long)]
    evict: bool,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs `flush` and prints the number of published rows.
pub(crate) fn run(FlushCommandArgs { name, evict, root }: FlushCommandArgs) -> CliResult {
    let mut root = root.open()?;
    let published = root.flush(&name, evict).map_err(lifecycle_failure)?;
    match published.rows {
        0 => print_stdout(format_args!("{name}: no rows to publish")),
        rows => print_stdout(format_args!("{name}: {rows} rows are published, up to offset {}", published.end - 1)),
    }
}
