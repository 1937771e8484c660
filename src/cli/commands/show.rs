//! The `show` command: prints the storage details of one stream.

use serde_json::{Value, json};
use streamcast_lake::{LogStatusReport, StreamStatusReport};

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::{pluralize, print_stdout};
use crate::cli::time_format::{format_retention, format_timestamp};
use crate::logging::printable;

/// Show a stream's logs, offsets, files and tables
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["show trades --json"]))]
pub(crate) struct ShowStreamCommandArgs {
    /// Stream name
    name: String,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs the `show` command, which prints the storage details of one stream as text or JSON.
pub(crate) fn run(args: ShowStreamCommandArgs) -> CliResult {
    let root = args.root.open()?;
    let report = root.report(&args.name).map_err(lifecycle_failure)?;
    if args.json { print_stdout(as_json(&report)) } else { print_stdout(as_text(&report)) }
}

fn as_text(report: &StreamStatusReport) -> String {
    let mut text = format!("{}  stream id {}\n", report.name, report.stream_id);
    let state = match report.retired_us {
        Some(at_us) => format!("retired at {}", format_timestamp(at_us)),
        None => "writable".to_owned(),
    };
    let retention = format_retention(report.retention);
    text += &format!("  {state}; next offset {}; rows are kept {retention}\n", report.end_offset);
    if let Some(floor) = report.pending_floor {
        text += &format!("  rows below offset {floor} have expired; their files are dropped an hour later\n");
    }
    text += &format!("  unsealed rows: {}; unpublished rows: {}\n", report.unsealed_rows, report.unpublished_rows);
    for log in &report.logs {
        let end = log.end_offset.map_or("open".to_owned(), |end| end.to_string());
        text += &format!("  log {}  [{}, {end})  {}\n", log.name, log.start_offset, log.table);
        if let Some(files) = &log.files {
            text += &format!(
                "    {}, {}, {} bytes; sealed to {}, published to {}\n",
                pluralize(files.files as u64, "file"),
                pluralize(files.rows, "row"),
                files.bytes,
                files.sealed_end,
                files.published_end
            );
        }
        text += &format!("    columns {}\n", printable(&log.columns.join(", ")));
    }
    text
}

fn as_json(report: &StreamStatusReport) -> Value {
    json!({
        "name": report.name,
        "stream_id": report.stream_id,
        "end_offset": report.end_offset,
        "retired_us": report.retired_us,
        "retention_us": report.retention.max_age_us,
        "retention_bytes": report.retention.max_bytes,
        "pending_floor": report.pending_floor,
        "unsealed_rows": report.unsealed_rows,
        "unpublished_rows": report.unpublished_rows,
        "logs": report.logs.iter().map(log_json).collect::<Vec<_>>(),
    })
}

fn log_json(log: &LogStatusReport) -> Value {
    let files = log.files.as_ref().map(|files| {
        json!({
            "files": files.files,
            "rows": files.rows,
            "bytes": files.bytes,
            "local_files": files.local_files,
            "sealed_end": files.sealed_end,
            "published_end": files.published_end,
        })
    });
    json!({
        "name": log.name,
        "table": log.table,
        "start_offset": log.start_offset,
        "end_offset": log.end_offset,
        "columns": log.columns,
        "sort_by": log.sort_by,
        "files": files,
    })
}
