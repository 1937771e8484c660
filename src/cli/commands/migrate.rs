//! The `migrate` command: changes a stream's schema or sort order.

use std::path::PathBuf;

use streamcast_lake::{DeclaredTableLayout, OfflineDataRoot};

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, compile_schema_file, lifecycle_failure};
use crate::cli::options::SortOrderArgs;
use crate::cli::print::print_stdout;
use crate::config::StreamConfig;

/// Change a stream's schema or sort order
///
/// Closes the current log and starts a new one with its own table. Columns may be added, dropped, reordered or change
/// nullability, but never change type. Offsets and publisher marks carry over. Safe to rerun after a crash.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["migrate trades --schema trades-v2.json"]))]
pub(crate) struct MigrateSchemaCommandArgs {
    /// Stream name
    name: String,
    /// New JSON Schema of a row
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    #[command(flatten)]
    order: SortOrderArgs,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs `migrate` and prints the new log and its first offset.
pub(crate) fn run(args: MigrateSchemaCommandArgs) -> CliResult {
    let schema = compile_schema_file(&args.schema)?;
    let mut root = args.root.open()?;
    args.root.ensure_not_managed(&args.name)?;
    let declared = args.root.stream_config(&args.name)?;
    let migrated = root.migrate(&args.name, &schema, args.order.columns().as_deref()).map_err(lifecycle_failure)?;
    let done = if migrated.changed {
        format!("{} continues in log {} from offset {}", args.name, migrated.log, migrated.start_offset)
    } else {
        format!("{} already has this schema, in log {}", args.name, migrated.log)
    };
    match declared.and_then(|declared| stale_config_warning(declared, &root)) {
        Some(warning) => print_stdout(format_args!("{done}\n{warning}")),
        None => print_stdout(done),
    }
}

/// Warning to print if the configuration file still declares the stream with its old schema or sort order.
fn stale_config_warning(declared: StreamConfig, root: &OfflineDataRoot) -> Option<String> {
    let record = root.journal().record(&declared.name)?;
    let start = if declared.may_migrate() { "migrates the stream back" } else { "fails" };
    let layout = DeclaredTableLayout::new(declared.schema.as_ref(), declared.sort_by, None);
    let difference = layout.describe_mismatch(&record.schema_canonical, &record.sort_by)?;
    Some(format!(
        "warning: the configuration still declares stream {:?} {difference}; update it, or the next start {start}",
        record.name
    ))
}
