//! The `erase` and `amend` commands: remove selected rows from a stream, or replace them.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use streamcast_client::{ApiError, ClientError, RowSelection};
use streamcast_columnar::{IngestOptions, TableLayout};
use streamcast_lake::LifecycleError;
use streamcast_proto::Schema;
use streamcast_streams::{
    AdminError, AdminErrorKind, AdminRequest, StreamDetails, StreamList, StreamState, StreamSummary,
};
use streamcast_table::{BulkLoadFileReader, InputFile};

use crate::cli::admin::{AdminArgs, AdminCallError, AdminTarget, BrokerConnection, ConfirmArgs, report_admin_error};
use crate::cli::data_file::{ConversionArgs, open_data_file, print_warnings};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};
use crate::cli::help::examples;
use crate::cli::offline::lifecycle_failure;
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
pub(crate) struct EraseCommandArgs {
    #[command(flatten)]
    erasure: ErasureArgs,
}

/// Replace rows by corrected ones
///
/// Erases the selected rows and appends their replacements in one transaction. Other programs that read the Iceberg
/// table can see both until the erased rows are purged. The replacements get new offsets. Nothing is changed if no row is selected. This needs a running broker.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&[r#"amend trades --where '{"trade_id":7}' --with corrected.ndjson"#]))]
pub(crate) struct AmendCommandArgs {
    #[command(flatten)]
    erasure: ErasureArgs,
    /// File with the replacements, in any format of `ingest`; `-` is standard input
    #[arg(long, value_name = "FILE")]
    with: PathBuf,
    #[command(flatten)]
    conversion: ConversionArgs,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("rows").required(true).args(["filter", "offsets", "ids"]))]
struct ErasureArgs {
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
pub(crate) fn run(args: EraseCommandArgs) -> CliResult {
    erase(args.erasure, None)
}

/// Runs `amend` after asking for confirmation, and prints the numbers of erased and appended rows.
pub(crate) fn run_amend(args: AmendCommandArgs) -> CliResult {
    erase(args.erasure, Some((open_data_file(&args.with)?, args.conversion.options())))
}

/// Reads the replacements of an amendment as JSON objects with the columns of `stream`.
fn read_replacements(stream: &StreamSummary, file: &InputFile, options: &IngestOptions) -> CliResult<Vec<String>> {
    let schema = stream.schema.as_ref().map(|schema| Schema::compile(schema, true)).transpose();
    let schema = schema.or_exit(CliExitCode::Broker)?.unwrap_or_else(Schema::any_object);
    let mut rows = Vec::new();
    let mut read = || {
        let layout = TableLayout::new(&schema)?;
        // One row beyond the limit is enough for the broker to refuse them.
        for batch in BulkLoadFileReader::open(file, options, &layout)? {
            batch?.for_each_json(&layout, |row| {
                rows.push(String::from_utf8_lossy(row).into_owned());
                Ok::<_, LifecycleError>(())
            })?;
            if rows.len() as u64 > MAX_OFFSETS {
                break;
            }
        }
        Ok(())
    };
    read().map_err(lifecycle_failure)?;
    print_warnings(options);
    Ok(rows)
}

fn erase(args: ErasureArgs, replacements: Option<(InputFile, IngestOptions)>) -> CliResult {
    let ErasureArgs { name, filter, offsets, ids, confirm, admin } = args;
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
    if let Some((file, options)) = replacements {
        let stream = broker.call::<StreamDetails>(AdminRequest::Show { stream: name.clone() }, &drop);
        let replacements = read_replacements(&stream.map_err(AdminCallError::report)?.summary, &file, &options)?;
        let appended = pluralize(replacements.len() as u64, "row");
        if confirm.asks() {
            confirm.confirm(&format!("The amendment appends {appended}. {}", question(&broker, &name, &rows)?))?;
        }
        let erased = broker.block_on(broker.client().amend(&name, &rows, &replacements)).map_err(report)?.erased;
        let result = serde_json::json!({"name": name, "erased": erased, "appended": replacements.len()});
        return admin.print(&result, |_| format!("replaced {} of {name} by {appended}", pluralize(erased, "row")));
    }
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
