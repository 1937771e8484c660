//! The `migrate` command: changes a stream's schema or sort order.

use std::path::PathBuf;

use streamcast_streams::{AdminRequest, LiveLogChange};

use crate::cli::admin::{AdminArgs, print_warnings, read_schema};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Change a stream's schema or sort order
///
/// Closes the current log and starts a new one with its own table. Columns may be added, dropped, reordered or change
/// nullability, but never change type. Offsets and publisher marks carry over. The stream's clients are closed with
/// code 1001 and reconnect. Safe to rerun after a crash.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["migrate trades --schema trades-v2.json"]))]
pub(crate) struct MigrateSchemaCommandArgs {
    /// Stream name
    name: String,
    /// New JSON Schema of a row
    #[arg(long, value_name = "FILE", required = true)]
    schema: PathBuf,
    /// Comma-separated sort columns of the new table; empty for none [default: unchanged]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Option<Vec<String>>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `migrate` and prints the new log, its first offset and its table.
pub(crate) fn run(MigrateSchemaCommandArgs { name, schema, sort_by, admin }: MigrateSchemaCommandArgs) -> CliResult {
    let sort_by = sort_by.map(|columns| columns.into_iter().filter(|column| !column.is_empty()).collect());
    let migrated: LiveLogChange = admin.call(AdminRequest::Migrate(streamcast_streams::MigrateArgs {
        stream: name,
        schema: read_schema(&schema)?,
        sort_by,
        ..Default::default()
    }))?;
    print_warnings(&migrated.warnings);
    admin.print(&migrated, describe)
}

/// Words the result of `migrate` or `revive`.
pub(super) fn describe(LiveLogChange { name, changed, log, start_offset, table, .. }: &LiveLogChange) -> String {
    match changed {
        true => format!("{name} continues in log {log} from offset {start_offset}\ntable {table}"),
        false => format!("{name} already has this schema, in log {log}\ntable {table}"),
    }
}
