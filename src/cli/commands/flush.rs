//! The `flush` command: publishes all rows of a stream to its Iceberg table.

use streamcast_streams::{AdminRequest, FlushedStream};

use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Publish all rows of a stream to its Iceberg table
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["flush trades"]))]
pub(crate) struct FlushCommandArgs {
    /// Stream name
    name: String,
    /// Keep the rows only in the published table, from which replays then read them
    #[arg(long)]
    evict: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `flush` and prints the number of published rows.
pub(crate) fn run(FlushCommandArgs { name, evict, admin }: FlushCommandArgs) -> CliResult {
    let flushed = admin.call(AdminRequest::Flush { stream: name, evict })?;
    admin.print(&flushed, |FlushedStream { name, rows, end_offset, .. }| match rows {
        0 => format!("{name}: no rows to publish"),
        rows => format!("{name}: {rows} rows are published, up to offset {}", end_offset - 1),
    })
}
