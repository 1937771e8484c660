//! The `show` command: prints the storage details of one stream.

use serde_json::{Value, json};
use streamcast_lake::{LogReport, StreamReport};

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::print::{pluralize, print_stdout};
use crate::cli::time_format::{format_duration, format_timestamp};
use crate::logging::printable;

/// Show a stream's logs, offsets, files and tables
#[derive(Debug, clap::Args)]
pub(crate) struct ShowArgs {
    /// Stream name
    name: String,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `show`.
pub(crate) fn run(args: ShowArgs) -> CliExit {
    let root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    match root.report(&args.name) {
        Ok(report) if args.json => print_stdout(as_json(&report)),
        Ok(report) => print_stdout(as_text(&report)),
        Err(error) => lifecycle_failure(&error),
    }
}

fn as_text(report: &StreamReport) -> String {
    let mut text = format!("{}  stream id {}\n", report.name, report.stream_id);
    let state = match report.retired_us {
        Some(at_us) => format!("retired at {}", format_timestamp(at_us)),
        None => "takes rows".to_owned(),
    };
    let retention = report.retention_us.map_or("for ever".to_owned(), |us| format!("for {}", format_duration(us)));
    text += &format!("  {state}; next offset {}; rows are kept {retention}\n", report.end_offset);
    if let Some(floor) = report.pending_floor {
        text += &format!("  rows below offset {floor} are cut off; their files go an hour later\n");
    }
    text += &format!("  rows in no file: {}; rows in no table: {}\n", report.unsealed_rows, report.unpublished_rows);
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

fn as_json(report: &StreamReport) -> Value {
    json!({
        "name": report.name,
        "stream_id": report.stream_id,
        "end_offset": report.end_offset,
        "retired_us": report.retired_us,
        "retention_us": report.retention_us,
        "pending_floor": report.pending_floor,
        "unsealed_rows": report.unsealed_rows,
        "unpublished_rows": report.unpublished_rows,
        "logs": report.logs.iter().map(log_json).collect::<Vec<_>>(),
    })
}

fn log_json(log: &LogReport) -> Value {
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
