//! The `restore` command: rebuilds a stream from its published tables and metadata.

use streamcast_api::{RegistryRecord, rebind_stream};
use streamcast_lake::{DeclaredLayout, RestoreOptions};

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, configured_shape, lifecycle_failure};
use crate::cli::print::{pluralize, print_stderr, print_stdout};

/// Restore a stream from its published tables
///
/// The data root must not have the stream yet. Unpublished rows are lost, and offsets jump ahead so that none is
/// reused. The old broker is fenced off from the tables. Also restores streams of the Python server.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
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
    root: OfflineArgs,
}

/// The schema, sort order and location that the stream is declared with. Checked before restoring, so that a data root
/// that cannot serve the stream does not fence off its owner.
fn declared(args: &RestoreArgs) -> Result<DeclaredLayout, CliExit> {
    if args.revive {
        args.root.ensure_not_retired(&args.name)?;
    }
    // Ignore a declaration with a pending operation: that may be a migration that has already changed the tables.
    let record =
        args.root.declared(&args.name)?.filter(|record| record.stream_id.is_none() || record.pending.is_none());
    if let Some(RegistryRecord { definition, .. }) = record {
        let published = args.root.profile_location(&definition.storage_profile)?;
        return Ok(DeclaredLayout::new(Some(&definition.schema_value()), definition.sort_by, published));
    }
    args.root.stream_config(&args.name)?.map_or(Ok(DeclaredLayout::default()), configured_shape)
}

/// Runs `restore`. If the restore fails, a data root that it created is removed again.
pub(crate) fn run(args: RestoreArgs) -> CliExit {
    let (mut root, is_new) = match args.root.open_or_create() {
        Ok(opened) => opened,
        Err(exit) => return exit,
    };
    let declared = match declared(&args) {
        Ok(declared) => declared,
        Err(exit) => {
            if is_new {
                root.remove_if_empty();
            }
            return exit;
        }
    };
    let options = RestoreOptions {
        stream: &args.name,
        published: &args.published,
        revive: args.revive,
        exactly_once: args.exactly_once,
        ignore_replica: args.ignore_replica,
        table_only: args.table_only,
        declared: &declared,
    };
    let outcome = root.restore(&options);
    // Rebind even after an error: an earlier, interrupted restore may have completed everything else.
    let rebound = match (args.root.path(), root.restored_id(&args.name)) {
        (Ok(path), Some(stream_id)) => rebind_stream(&path, &args.name, &stream_id),
        _ => Ok(()),
    };
    match outcome {
        Ok(restored) => {
            if let Some(former) = &restored.former_root {
                print_stderr(format_args!(
                    "the data root {} is still there. Rows that it has not published are only in it, or in files beside \
                     tables on disk, which the next start may delete: copy it and these now if they matter",
                    former.display()
                ));
            }
            if restored.tables_in_former_root {
                print_stderr(
                    "do not delete or move that data root: the stream's tables stay in it, and new rows go there too",
                );
            }
            if restored.from_table_only {
                print_stderr(
                    "there was only the table, and no document: the stream has another stream_id, keeps its rows for ever, and \
                     has those again that were erased and not purged yet",
                );
            }
            let printed = print_stdout(format_args!(
                "{} is restored: its present log {} has {} and ends before offset {}, older logs are where they were; the \
                 next row gets offset {}\nvalidators and idempotency keys of the batch API were in the lost journal: set a \
                 validator again\nso were the erasures of its last seconds: make them again\nand the marks of exactly-once \
                 publishers: they begin at 1, and rows that they send again are stored again{}",
                args.name,
                restored.log,
                pluralize(restored.rows, "row"),
                restored.published_end,
                restored.next_offset,
                if args.exactly_once { "" } else { ". Without --exactly-once, only the configuration lets them in" }
            ));
            rebound.map_or_else(|error| CliExit::File.with_error(error), |()| printed)
        }
        Err(error) => {
            let exit = lifecycle_failure(&error);
            if let Err(error) = rebound {
                print_stderr(format_args!("{error}"));
            }
            if is_new {
                root.remove_if_empty();
            }
            exit
        }
    }
}
