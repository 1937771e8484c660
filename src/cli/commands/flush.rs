//! The `flush` command: publishes all rows of a stream to its Iceberg table.

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Publish all rows of a stream to its Iceberg table
#[derive(Debug, clap::Args)]
pub(crate) struct FlushArgs {
    /// Stream name
    name: String,
    /// Keep the rows only in the published table; replaying them then needs `replay_published`
    #[arg(long)]
    evict: bool,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `flush` and prints the number of published rows.
pub(crate) fn run(args: FlushArgs) -> CliExit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    match root.flush(&args.name, args.evict) {
        Ok(published) => {
            let (name, end) = (&args.name, published.end);
            match published.rows {
                0 => print_stdout(format_args!("{name}: there are no rows to publish")),
                rows => print_stdout(format_args!("{name}: {rows} rows are published, up to offset {}", end - 1)),
            }
        }
        Err(error) => lifecycle_failure(&error),
    }
}
