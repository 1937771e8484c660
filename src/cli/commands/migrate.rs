//! The `migrate` command: changes a stream's schema or sort order.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use streamcast_streams::{AdminRequest, LiveLogChange, MigrateArgs, MigratedStream};

use crate::cli::admin::{AdminArgs, ConfirmArgs, print_warnings, read_schema};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::pluralize;

/// Change a stream's schema or sort order
///
/// Closes the current log and starts a new one with its own table. Columns may be added, dropped, reordered or change
/// nullability, and their types may widen. Offsets and publisher marks carry over. The stream's clients are closed with
/// code 1001 and reconnect. Safe to rerun after a crash.
///
/// If the new schema rejects rows that were valid, the command says which, and asks. Without a terminal it then goes
/// ahead only if no publisher is connected and none has inserted over HTTP in the last minute, or with --yes.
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
    /// Comma-separated columns that a recent migration added and the schema omits on purpose [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    drop: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `migrate` and prints the new log, its first offset and its table.
pub(crate) fn run(
    MigrateSchemaCommandArgs { name, schema, sort_by, drop, confirm, admin }: MigrateSchemaCommandArgs,
) -> CliResult {
    let sort_by = sort_by.map(|columns| columns.into_iter().filter(|column| !column.is_empty()).collect());
    let args = MigrateArgs { stream: name.clone(), schema: read_schema(&schema)?, sort_by, drop, dry_run: false };
    let target = admin.target()?;
    if confirm.asks() {
        let plan: MigratedStream = target.call(AdminRequest::Migrate(MigrateArgs { dry_run: true, ..args.clone() }))?;
        if !plan.rejects.is_empty() && (plan.publishers > 0 || io::stdin().is_terminal()) {
            let active = pluralize(plan.publishers, "active publisher");
            confirm.confirm(&format!(
                "Migrate {name}, which has {active}? It will reject {}.",
                plan.rejects.join(", and ")
            ))?;
        }
    }
    let migrated: MigratedStream = target.call(AdminRequest::Migrate(args))?;
    let rejections = migrated.rejects.iter().map(|rows| format!("{name} now rejects {rows}"));
    print_warnings(&Vec::from_iter(rejections.chain(migrated.log.warnings.iter().cloned())));
    admin.print(&migrated, |migrated| describe(&migrated.log))
}

/// Words the result of `migrate` or `revive`.
pub(super) fn describe(LiveLogChange { name, changed, log, start_offset, table, .. }: &LiveLogChange) -> String {
    match changed {
        true => format!("{name} continues in log {log} from offset {start_offset}\ntable {table}"),
        false => format!("{name} already has this schema, in log {log}\ntable {table}"),
    }
}
