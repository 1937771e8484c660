//! The `restore` command: rebuilds a stream from its published tables and metadata.

use streamcast_api::{AdminRequest, RestoreStreamArgs};

use crate::broker::RestoredStream;
use crate::cli::admin::{AdminArgs, ConfirmArgs, print_warnings};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::pluralize;

/// Restore a stream from its published tables
///
/// The data root must not have the stream yet. After a graceful stop of the old broker, the stream continues at its
/// next offset; otherwise pass --take-over. The old broker is fenced. Also restores streams of the Python server.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["restore trades --published s3://bucket/prefix"]))]
pub(crate) struct RestoreCommandArgs {
    /// Stream name
    name: String,
    /// Location of the tables: the s3:// or file:// prefix they were published to, or file:// of the data root that
    /// contains them. Nothing is written elsewhere
    #[arg(long, value_name = "URI", required = true)]
    published: String,
    /// Revive a retired stream at its end offset
    #[arg(long)]
    revive: bool,
    /// Fence an owner that did not stop gracefully. Its unpublished rows are lost, and offsets jump ahead
    #[arg(long)]
    take_over: bool,
    /// Enable exactly-once publishing on the restored stream
    #[arg(long)]
    exactly_once: bool,
    /// Discard rows that exist only in a Python server's buffer or its replica
    #[arg(long)]
    ignore_replica: bool,
    /// Restore from a local table without stream metadata. The stream gets a new id, and erased but unpurged rows
    /// return. Stop the old broker first
    #[arg(long)]
    table_only: bool,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `restore` and prints what was restored.
pub(crate) fn run(args: RestoreCommandArgs) -> CliResult {
    let RestoreCommandArgs {
        name: stream,
        published,
        revive,
        take_over,
        exactly_once,
        ignore_replica,
        table_only,
        confirmation,
        admin,
    } = args;
    if take_over {
        confirmation.confirm_at_terminal(&format!(
            "Take {stream} over, and give up the rows that its owner has not published?"
        ))?;
    }
    let request = RestoreStreamArgs { stream, published, revive, take_over, exactly_once, ignore_replica, table_only };
    let restored: RestoredStream = admin.call(AdminRequest::Restore(request))?;
    print_warnings(&restored.warnings);
    admin.print(&restored, |RestoredStream { name, log, rows, published_end, next_offset, notes, .. }| {
        format!(
            "{name} is restored: its current log {log} has {} and ends before offset {published_end}; next offset \
             {next_offset}\n{}",
            pluralize(*rows, "row"),
            notes.join("\n")
        )
    })
}
