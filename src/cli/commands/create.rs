//! The `create` command: adds a durable stream.

use std::path::PathBuf;

use serde_json::Value;
use streamcast_config::parse_duration_us;
use streamcast_proto::{ColumnDataType, ColumnRolesUpdate, EventTimeColumn, Schema};
use streamcast_streams::{AdminRequest, CreateStreamArgs, CreatedStream, ViewArgs};

use crate::cli::admin::{AdminArgs, print_warnings, read_schema};
use crate::cli::data_file::{DataFileArgs, open_data_file};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::print_stderr;
use crate::logging::printable;
use crate::shell::shell_word;

/// Create a durable stream or a view
///
/// An existing stream is never changed. A running broker serves the stream at once.
/// Without one, the data root is created if it is missing. To set limits or
/// replay options, also name the stream in the configuration file; the schema need not be repeated.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["create trades --schema trades.json --exactly-once", "create trades --from trades.parquet", "create large --as 'SELECT * FROM trades WHERE size > 1000'"]))]
pub(crate) struct CreateStreamCommandArgs {
    /// Stream name, 1 to 128 bytes
    name: String,
    /// JSON Schema of a row; property order is column order [default: any JSON object]
    #[arg(long, value_name = "FILE")]
    schema: Option<PathBuf>,
    /// Infer the schema from a Parquet, Arrow, CSV or NDJSON file, without loading its rows [default: none]
    #[arg(long, value_name = "FILE", conflicts_with = "schema")]
    from: Option<PathBuf>,
    /// Make the stream a view, whose rows are the result of this query [default: none]
    #[arg(long = "as", value_name = "SQL", conflicts_with_all = ["schema", "from", "exactly_once", "unique", "validator"])]
    sql: Option<String>,
    /// Time for which a view's window stays open after its end [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_us, requires = "sql")]
    lateness: Option<i64>,
    /// Time from which a view reads its source: RFC 3339, or a duration before now [default: the first row]
    #[arg(long, value_name = "TIME", requires = "sql")]
    since: Option<String>,
    #[command(flatten)]
    syntax: DataFileArgs,
    /// Accept publisher ids and sequence numbers, so that a resent row is stored once
    #[arg(long)]
    exactly_once: bool,
    /// Comma-separated sort columns of the table [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    sort_by: Vec<String>,
    /// Comma-separated key columns for `subscribe --snapshot latest` [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    key: Option<Vec<String>>,
    /// Event-time column, by which snapshots, --since and --until select rows [default: none]
    #[arg(long, value_name = "COLUMN")]
    time: Option<String>,
    /// Comma-separated columns by which duplicate rows are recognised and dropped [default: none]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    unique: Option<Vec<String>>,
    /// Time for which a stored row makes its duplicates be dropped [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_us, requires = "unique")]
    unique_window: Option<i64>,
    /// CEL expression that every row must satisfy, such as 'entry.size > 0' [default: none]
    #[arg(long, value_name = "EXPRESSION")]
    validator: Option<String>,
    /// Location of the stream's tables, an s3:// or file:// prefix [default: as configured, else the data root]
    #[arg(long, value_name = "URI")]
    published: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `create`. Creating an identical stream again succeeds and changes nothing.
pub(crate) fn run(args: CreateStreamCommandArgs) -> CliResult {
    let CreateStreamCommandArgs {
        name: stream,
        schema,
        from,
        sql,
        lateness,
        since,
        syntax,
        exactly_once,
        sort_by,
        key,
        time,
        unique,
        unique_window,
        validator,
        published,
        admin,
    } = args;
    let proposes_time = from.is_some() && time.is_none();
    let schema = match from {
        Some(path) => Some(syntax.infer_schema(&open_data_file(&path)?)?),
        None => schema.as_deref().map(read_schema).transpose()?,
    };
    let proposed_time = if proposes_time { schema.as_ref().and_then(first_time_column) } else { None };
    let roles = ColumnRolesUpdate { key, time: time.map(Some), unique, unique_window_us: unique_window };
    let view = sql.map(|sql| ViewArgs { sql, lateness_us: lateness, since });
    let request = AdminRequest::Create(CreateStreamArgs {
        stream,
        schema,
        sort_by,
        roles,
        validator,
        exactly_once,
        published,
        view,
    });
    let created: CreatedStream = admin.target_ignoring_default_config()?.call(request)?;
    print_warnings(&created.warnings);
    if let Some(column) = proposed_time.filter(|_| created.created) {
        let command = format!("alter {} --time {}", shell_word(&created.name), shell_word(&column));
        print_stderr(format_args!(
            "note: to select rows by their own time, run `streamcast-uring {}`",
            printable(&command)
        ));
    }
    admin.print(&created, |CreatedStream { name, stream_id, end_offset, created, .. }| {
        let outcome = if *created { "created" } else { "already exists" };
        format!("{name} {outcome}: stream id {stream_id}, next offset {end_offset}")
    })
}

/// Returns the first column of `schema` that could hold event times, preferring one with a time of day that is
/// never null.
fn first_time_column(schema: &Value) -> Option<String> {
    let schema = Schema::compile(schema, true).ok()?;
    let times = schema.columns().iter().filter(|column| EventTimeColumn::resolve(&column.name, Some(&schema)).is_ok());
    times.min_by_key(|column| (column.kind == ColumnDataType::Date, column.nullable)).map(|column| column.name.clone())
}
