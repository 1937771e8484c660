//! The `erase` command: removes selected rows from a stream.

use std::ops::RangeInclusive;

use streamcast_client::{ApiError, ClientError, RowSelection};
use streamcast_streams::{AdminError, AdminErrorKind, AdminRequest, StreamList, StreamState};

use crate::cli::admin::{AdminArgs, AdminTarget, BrokerConnection, ConfirmArgs, report_admin_error};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;
use crate::cli::options::parse_filter;
use crate::cli::print::pluralize;

/// The broker's limit on the rows of one erasure. Ranges are checked against it before they are expanded.
const MAX_OFFSETS: u64 = 100_000;

/// Erase rows by filter, offset or id
///
/// This cannot be undone, and needs a running broker. Reads omit the rows at once, and their bytes are removed from
/// storage in the background. Other rows keep their offsets.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&[r#"erase visits --where '{"user":"ann"}'"#, "erase visits --offset 7,20-29 --yes"]))]
#[command(group = clap::ArgGroup::new("rows").required(true).args(["filter", "offsets", "ids"]))]
pub(crate) struct EraseCommandArgs {
    /// Stream name
    name: String,
    /// Erase the rows that match this filter, a JSON object as for `subscribe` [default: none]
    #[arg(long = "where", value_name = "JSON", value_parser = parse_filter)]
    filter: Option<String>,
    /// Erase the rows at these comma-separated offsets or inclusive ranges, such as 7,20-29 [default: none]
    #[arg(long = "offset", value_name = "OFFSETS", value_delimiter = ',', value_parser = parse_offsets)]
    offsets: Vec<RangeInclusive<u64>>,
    /// Erase the rows with these comma-separated entry ids of the HTTP API [default: none]
    #[arg(long = "id", value_name = "IDS", value_delimiter = ',')]
    ids: Vec<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `erase` after asking for confirmation, and prints the number of erased rows.
pub(crate) fn run(EraseCommandArgs { name, filter, offsets, ids, confirm, admin }: EraseCommandArgs) -> CliResult {
    let rows = match filter {
        Some(filter) => RowSelection::Filter(filter),
        None if ids.is_empty() => RowSelection::Offsets(expand(offsets)?),
        None => RowSelection::Ids(ids),
    };
    let target = admin.target()?;
    let listed = target.try_call::<StreamList>(AdminRequest::Streams { stream: Some(name.clone()) });
    if listed.is_some_and(|list| list.streams.iter().any(|stream| stream.state == StreamState::Stopped)) {
        return Err(CliExitCode::Failed.report(&CliError::EraseInStoppedStream(name)));
    }
    let broker = match target {
        AdminTarget::Broker(broker) => broker,
        AdminTarget::Offline(config) => {
            return Err(CliExitCode::Broker.report(&CliError::EraseWithoutBroker(config.root)));
        }
    };
    if confirm.asks() {
        confirm.confirm(&question(&broker, &name, &rows)?)?;
    }
    let erased = broker.block_on(broker.client().erase(&name, &rows)).map_err(report)?.erased;
    let result = serde_json::json!({"name": name, "erased": erased});
    admin.print(&result, |_| format!("erased {} of {name}", pluralize(erased, "row")))
}

fn question(broker: &BrokerConnection, name: &str, rows: &RowSelection) -> CliResult<String> {
    Ok(match rows {
        RowSelection::Offsets(offsets) => format!("Erase up to {} of {name}?", pluralize(offsets.len() as u64, "row")),
        RowSelection::Ids(ids) => format!("Erase up to {} of {name}?", pluralize(ids.len() as u64, "row")),
        RowSelection::Filter(filter) => match broker.block_on(broker.client().count_matching(name, filter)) {
            Ok(count) => format!("The filter matches {} of {name}. Erase them?", pluralize(count, "row")),
            // A caller may be allowed to erase rows that it cannot read, or that replays no longer reach.
            Err(ApiError::Broker { status: 401 | 403 | 410, .. }) => {
                format!("Erase all rows of {name} that match {filter}?")
            }
            Err(error) => return Err(report(error)),
        },
    })
}

fn expand(ranges: Vec<RangeInclusive<u64>>) -> CliResult<Vec<u64>> {
    let offsets: Vec<u64> = ranges.into_iter().flatten().take(MAX_OFFSETS as usize + 1).collect();
    if offsets.len() as u64 > MAX_OFFSETS {
        return Err(CliExitCode::Usage.report(&CliError::TooManyOffsets(MAX_OFFSETS)));
    }
    Ok(offsets)
}

fn report(error: ApiError) -> CliExitCode {
    match error {
        ApiError::Broker { status, code, message, .. } => {
            let kind = match status {
                400 | 413 => AdminErrorKind::Invalid,
                401 | 403 | 429 | 503 => AdminErrorKind::Unavailable,
                _ => AdminErrorKind::Failed,
            };
            report_admin_error(&AdminError { kind, code: Some(code), message, help: None })
        }
        ApiError::Client(error) => CliExitCode::client(error),
        other => CliExitCode::client(ClientError::Protocol(other.to_string())),
    }
}

fn parse_offsets(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if (1..=last).contains(&first) => Ok(first..=last),
        _ => Err("expected an offset from 1 on, or a range such as 20-29"),
    }
}
