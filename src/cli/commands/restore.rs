//! The `restore` command: rebuilds streams from a backup, or one stream from its published tables and metadata.

use std::path::PathBuf;

use streamcast_streams::{AdminRequest, RestoreBackupArgs, RestoreStreamArgs, RestoredStream};

use super::backup;
use crate::cli::admin::{AdminArgs, AdminCallError, AdminTarget, ConfirmArgs, print_warnings};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::print::pluralize;

/// Restore streams from a backup, or a stream from its published tables
///
/// With --backup, the streams get new tables, and neither the backup nor the original is changed.
///
/// The data root must not have the stream yet. With --published, the stream continues at its next offset after a
/// graceful stop of the old broker; otherwise pass --take-over. The old broker is fenced. Also restores streams of the
/// Python server.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["restore --backup /backups/monday --root restored", "restore trades --published s3://bucket/prefix"]))]
pub(crate) struct RestoreCommandArgs {
    /// Stream name; with --backup, any number of them [default: all in the backup]
    #[arg(value_name = "STREAM", required_unless_present = "backup")]
    streams: Vec<String>,
    /// Directory that `backup` wrote; with --url, a path on the broker's host [default: restore from the table]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["published", "revive", "take_over", "exactly_once", "ignore_replica", "table_only"])]
    backup: Option<PathBuf>,
    /// With --backup, an unused s3:// or file:// prefix for the new tables [default: inside the data root]
    #[arg(long, value_name = "URI", requires = "backup", conflicts_with = "published")]
    publish_to: Option<String>,
    /// Location of the tables: the s3:// or file:// prefix they were published to, or file:// of the data root that
    /// contains them. Nothing is written elsewhere [default: none; required without --backup]
    #[arg(long, value_name = "URI", required_unless_present = "backup")]
    published: Option<String>,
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
    if let Some(directory) = args.backup {
        let request = RestoreBackupArgs { directory, streams: args.streams, publish_to: args.publish_to };
        return backup::restore(&args.admin, request);
    }
    let RestoreCommandArgs { revive, take_over, exactly_once, ignore_replica, table_only, confirmation, admin, .. } =
        args;
    let (Ok([stream]), Some(published)) = (<[String; 1]>::try_from(args.streams), args.published) else {
        return Err(CliExitCode::Usage.report(&CliError::SeveralStreamsToRestore));
    };
    let request = RestoreStreamArgs { stream, published, revive, take_over, exactly_once, ignore_replica, table_only };
    let restored = restore_confirmed(&admin.target()?, request, confirmation)?;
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

/// Restores a stream from its tables. Without `--yes`, the options that give up rows are held back until a refusal
/// shows that they are needed, and the user agrees.
fn restore_confirmed(
    target: &AdminTarget,
    request: RestoreStreamArgs,
    confirmation: ConfirmArgs,
) -> CliResult<RestoredStream> {
    let RestoreStreamArgs { stream, take_over, ignore_replica, .. } = &request;
    if confirmation.asks() && (*take_over || *ignore_replica) {
        let harmless = RestoreStreamArgs { take_over: false, ignore_replica: false, ..request.clone() };
        let is_overridden = |code: &str| match code {
            "stream_not_released" => *take_over,
            "restore_buffer_replica" | "restore_unpublished_buffer" => *ignore_replica,
            _ => false,
        };
        match target.attempt(AdminRequest::Restore(harmless), &|_| {})? {
            Err(AdminCallError::Operation(error)) if error.code.as_deref().is_some_and(is_overridden) => {}
            outcome => return outcome.map_err(AdminCallError::report),
        }
        confirmation.confirm(&format!("Take {stream} over, and give up the rows that its owner has not published?"))?;
    }
    target.call(AdminRequest::Restore(request))
}
