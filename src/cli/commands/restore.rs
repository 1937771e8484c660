//! The `restore` command: rebuilds a stream from its published tables and metadata.

use streamcast_api::{StreamRegistryRecord, rebind_stream};
use streamcast_lake::{DeclaredTableLayout, OfflineDataRoot, RestoreOptions, RestoreOutcome};

use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, configured_layout, lifecycle_failure};
use crate::cli::print::{pluralize, print_stderr, print_stdout};

/// Restore a stream from its published tables
///
/// The data root must not have the stream yet. Unpublished rows are lost, and offsets jump ahead so that none is
/// reused. The old broker is fenced off from the tables. Also restores streams of the Python server.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["restore trades --published s3://bucket/prefix"]))]
pub(crate) struct RestoreCommandArgs {
    /// Stream name
    name: String,
    /// Location of the stream metadata: the s3:// or file:// prefix it was published to, or file:// of the old data
    /// root or a backup
    #[arg(long, value_name = "URI", required = true)]
    published: String,
    /// Revive a retired stream at its end offset; offsets jump ahead if the tables are in a backed-up data root
    #[arg(long)]
    revive: bool,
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
    root: OfflineCommandCommonArgs,
}

/// The schema, sort order and table location that the configuration or the control API declares for the stream. They
/// are checked before restoring, so that a restore that could not be served does not fence off the broker that owns the
/// tables.
fn declared(args: &RestoreCommandArgs) -> CliResult<DeclaredTableLayout> {
    if args.revive {
        args.root.ensure_not_retired(&args.name)?;
    }
    // Ignore a control API declaration with a pending operation: it may be out of date, because an unfinished migration
    // may already have changed the tables.
    let record =
        args.root.declared(&args.name)?.filter(|record| record.stream_id.is_none() || record.pending.is_none());
    if let Some(StreamRegistryRecord { definition, .. }) = record {
        let published = args.root.profile_location(&definition.storage_profile)?;
        return Ok(DeclaredTableLayout::new(Some(&definition.schema_value()), definition.sort_by, published));
    }
    args.root.stream_config(&args.name)?.map_or(Ok(DeclaredTableLayout::default()), configured_layout)
}

/// Runs `restore`. If the restore fails, a data root that it created is removed again.
pub(crate) fn run(args: RestoreCommandArgs) -> CliResult {
    let (mut root, is_new) = args.root.open_or_create()?;
    let restored = restore(&args, &mut root);
    if restored.is_err() && is_new {
        root.remove_if_empty();
    }
    let (restored, rebound) = restored?;
    rebound.and(print_summary(&args, &restored))
}

/// Restores the stream from its published tables, then updates the stream id in its control API declaration, if it has
/// one. Returns both results, because a failed update does not undo the restore.
fn restore(args: &RestoreCommandArgs, root: &mut OfflineDataRoot) -> CliResult<(RestoreOutcome, CliResult)> {
    let declared = declared(args)?;
    let options = RestoreOptions {
        stream: &args.name,
        published: &args.published,
        revive: args.revive,
        exactly_once: args.exactly_once,
        ignore_replica: args.ignore_replica,
        table_only: args.table_only,
        declared: &declared,
    };
    let outcome = root.restore(&options).map_err(lifecycle_failure);
    // Update the stream id in the control API declaration even if the restore failed: an earlier, interrupted restore
    // may have completed every other step.
    let rebound = match (args.root.path(), root.restored_id(&args.name)) {
        (Ok(path), Some(stream_id)) => rebind_stream(&path, &args.name, &stream_id).or_exit(CliExitCode::File),
        _ => Ok(()),
    };
    Ok((outcome?, rebound))
}

/// Prints what was restored, and warns about the state that a restore cannot bring back.
fn print_summary(args: &RestoreCommandArgs, restored: &RestoreOutcome) -> CliResult {
    if let Some(former) = &restored.former_root {
        print_stderr(format_args!(
            "warning: the old data root {} still exists. Unpublished rows are only there, or in files beside local \
             tables that the next start may delete; copy both now if you need those rows",
            former.display()
        ));
    }
    if restored.tables_in_former_root {
        print_stderr(
            "warning: do not delete or move the old data root: it holds the stream's tables, including new rows",
        );
    }
    if restored.from_table_only {
        print_stderr(
            "warning: restored without stream metadata: the stream has a new stream id and no retention period, and \
             rows that were erased but not purged are back",
        );
    }
    let mut text = format!(
        "{} is restored: its current log {} has {} and ends before offset {}; next offset {}\n\
         older logs stay in their original locations\n\
         erasures and validator changes from the last seconds were lost: repeat them",
        args.name,
        restored.log,
        pluralize(restored.rows, "row"),
        restored.published_end,
        restored.next_offset,
    );
    if !args.exactly_once && restored.marks == 0 {
        text += "\nwithout --exactly-once, publisher ids are accepted only if the configuration enables them";
    }
    print_stdout(text)
}
