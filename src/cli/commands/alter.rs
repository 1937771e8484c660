//! The `alter` command: changes a stream's column roles or validator.

use streamcast_config::parse_duration_us;
use streamcast_proto::ColumnRolesUpdate;
use streamcast_streams::{AdminRequest, AlterArgs, AlteredStream};

use super::show::describe_time_and_unique;
use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::logging::printable;

/// Change a stream's key, time column, unique columns or validator
///
/// A validator applies from the next row on, and stored rows are not checked again. Any other change closes the
/// stream's connections with code 1001, and its clients reconnect.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["alter trades --validator 'entry.size > 0'", "alter trades --key symbol"]))]
#[command(group = clap::ArgGroup::new("setting").required(true).multiple(true))]
pub(crate) struct AlterStreamCommandArgs {
    /// Stream name
    name: String,
    /// Comma-separated key columns for `subscribe --snapshot latest` [default: unchanged]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', group = "setting")]
    key: Option<Vec<String>>,
    /// Remove the key
    #[arg(long, conflicts_with = "key", group = "setting")]
    no_key: bool,
    /// Event-time column, by which snapshots, --since and --until select rows [default: unchanged]
    #[arg(long, value_name = "COLUMN", group = "setting")]
    time: Option<String>,
    /// Select rows by the broker's timestamp again
    #[arg(long, conflicts_with = "time", group = "setting")]
    no_time: bool,
    /// Comma-separated columns by which duplicate rows are recognised and dropped [default: unchanged]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', group = "setting")]
    unique: Option<Vec<String>>,
    /// Time for which a stored row makes its duplicates be dropped [default: unchanged, at first 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_us, group = "setting")]
    unique_window: Option<i64>,
    /// Store duplicate rows again
    #[arg(long, conflicts_with_all = ["unique", "unique_window"], group = "setting")]
    no_unique: bool,
    /// CEL expression that every row must satisfy [default: unchanged]
    #[arg(long, value_name = "EXPRESSION", group = "setting")]
    validator: Option<String>,
    /// Remove the validator
    #[arg(long, conflicts_with = "validator", group = "setting")]
    no_validator: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `alter` and prints the settings in effect.
pub(crate) fn run(args: AlterStreamCommandArgs) -> CliResult {
    let roles = ColumnRolesUpdate {
        key: if args.no_key { Some(Vec::new()) } else { args.key },
        time: if args.no_time { Some(None) } else { args.time.map(Some) },
        unique: if args.no_unique { Some(Vec::new()) } else { args.unique },
        unique_window_us: args.unique_window,
    };
    let validator = if args.no_validator { Some(None) } else { args.validator.map(Some) };
    let altered = args.admin.call(AdminRequest::Alter(AlterArgs { stream: args.name, roles, validator }))?;
    args.admin.print(&altered, |AlteredStream { name, roles, validator, .. }| {
        let key = &roles.key;
        let others: String = describe_time_and_unique(roles).map(|role| format!(", the {role}")).collect();
        let key = if key.is_empty() { "no key".to_owned() } else { format!("the key {}", key.join(", ")) };
        let validator = validator.as_ref().map_or("no validator".to_owned(), |it| format!("the validator {it}"));
        printable(&format!("{name} has {key}{others} and {validator}"))
    })
}
