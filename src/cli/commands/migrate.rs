//! The `migrate` command: changes a stream's schema or sort order.

use std::path::PathBuf;

use streamcast_lake::{DeclaredLayout, OfflineDataRoot};
use streamcast_proto::Schema;

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::options::SortOrderArgs;
use crate::cli::print::print_stdout;
use crate::config::{StreamConfig, load_schema};

/// Change a stream's schema or sort order
///
/// Closes the current log and starts a new one with its own table. Columns may be added, dropped, reordered or change
/// nullability, but never change type. Offsets and publisher marks carry over. Safe to rerun after a crash.
#[derive(Debug, clap::Args)]
pub(crate) struct MigrateArgs {
    /// Stream name
    name: String,
    /// New JSON Schema of a row
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    order: SortOrderArgs,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `migrate` and prints the new log and its first offset.
pub(crate) fn run(args: MigrateArgs) -> CliExit {
    let document = match load_schema(&args.schema) {
        Ok(document) => document,
        Err(error) => return CliExit::config(&error),
    };
    let schema = match Schema::compile(&document, true) {
        Ok(schema) => schema,
        Err(error) => return CliExit::Usage.with_error(format_args!("{}: {error}", args.schema.display())),
    };
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    if let Err(exit) = args.root.ensure_not_managed(&args.name, "migrate") {
        return exit;
    }
    let declared = match args.root.stream_config(&args.name) {
        Ok(declared) => declared,
        Err(exit) => return exit,
    };
    let done = match root.migrate(&args.name, &schema, args.order.columns().as_deref()) {
        Ok(migrated) if migrated.changed => {
            format!("{} goes on in log {} from offset {}", args.name, migrated.log, migrated.start_offset)
        }
        Ok(migrated) => format!("{} has these columns already, in log {}", args.name, migrated.log),
        Err(error) => return lifecycle_failure(&error),
    };
    match declared.and_then(|declared| stale_config_warning(declared, &root)) {
        Some(hint) => print_stdout(format_args!("{done}\n{hint}")),
        None => print_stdout(done),
    }
}

/// Warning to print if the configuration file still declares the stream with its old schema or sort order.
fn stale_config_warning(declared: StreamConfig, root: &OfflineDataRoot) -> Option<String> {
    let record = root.journal().record(&declared.name)?;
    let start = if declared.may_migrate() { "migrates it to what is declared" } else { "is refused" };
    let shape = DeclaredLayout::new(declared.schema.as_ref(), declared.sort_by, None);
    let difference = shape.describe_mismatch(&record.schema_canonical, &record.sort_by)?;
    Some(format!(
        "stream {:?} is still declared in the configuration {difference}; declare it there as it is now, or the next start {start}",
        record.name
    ))
}
