//! The `alter` command: changes a stream's key or validator.

use streamcast_streams::{AdminRequest, AlterArgs, AlteredStream};

use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::logging::printable;

/// Change a stream's key or validator
///
/// A validator applies from the next row on, and stored rows are not checked again. A new key closes the stream's
/// connections with code 1001, and its clients reconnect.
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
    let key = if args.no_key { Some(Vec::new()) } else { args.key };
    let validator = if args.no_validator { Some(None) } else { args.validator.map(Some) };
    let altered = args.admin.call(AdminRequest::Alter(AlterArgs { stream: args.name, key, validator }))?;
    args.admin.print(&altered, |AlteredStream { name, key, validator, .. }| {
        let key = if key.is_empty() { "no key".to_owned() } else { format!("the key {}", key.join(", ")) };
        let validator = validator.as_ref().map_or("no validator".to_owned(), |it| format!("the validator {it}"));
        printable(&format!("{name} has {key} and {validator}"))
    })
}
