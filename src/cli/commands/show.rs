//! The `show` command: prints the storage details of one stream.

use streamcast_proto::{ColumnRoles, RetentionPolicy};
use streamcast_streams::{AdminRequest, StreamDetails, StreamState};

use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::pluralize;
use crate::cli::time_format::{format_duration, format_retention, format_timestamp};
use crate::logging::printable;

/// Show a stream's logs, offsets, files and tables
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["show trades --json"]))]
pub(crate) struct ShowStreamCommandArgs {
    /// Stream name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `show`.
pub(crate) fn run(ShowStreamCommandArgs { name, admin }: ShowStreamCommandArgs) -> CliResult {
    admin.print(&admin.call(AdminRequest::Show { stream: name })?, as_text)
}

/// Describes the event-time column and the unique columns, if the stream has them.
pub(super) fn describe_time_and_unique(roles: &ColumnRoles) -> impl Iterator<Item = String> {
    let time = roles.time.as_ref().map(|column| format!("time column {column}"));
    let unique = roles.unique_key().map(|unique| {
        format!("unique columns {} within {}", unique.columns.join(", "), format_duration(unique.window_us))
    });
    time.into_iter().chain(unique)
}

fn as_text(report: &StreamDetails) -> String {
    let stream = &report.summary;
    let (Some(stream_id), Some(end_offset)) = (&stream.stream_id, stream.end_offset) else {
        return format!("{}  {}; no stored rows", stream.name, stream.state);
    };
    let mut text = format!("{}  stream id {stream_id}\n", stream.name);
    let state = match (&stream.error, stream.retired_us) {
        (Some(error), _) => return text + &format!("  {}: {}", stream.state, printable(error)),
        (None, Some(at_us)) => format!("retired at {}", format_timestamp(at_us)),
        (None, None) if stream.view.is_some() && stream.state == StreamState::Active => "read-only".to_owned(),
        (None, None) => stream.state.to_string(),
    };
    let retention = RetentionPolicy {
        max_age_us: report.retention_us,
        max_bytes: report.retention_bytes,
        age_by_event_time: report.age_by_event_time && report.roles.time.is_some(),
    };
    text += &format!("  {state}; next offset {end_offset}; rows are kept {}\n", format_retention(retention));
    for line in stream.view.iter().flat_map(super::views::describe) {
        text += &format!("  {line}\n");
    }
    if !report.roles.key.is_empty() {
        text += &format!("  key {}\n", printable(&report.roles.key.join(", ")));
    }
    for role in describe_time_and_unique(&report.roles) {
        text += &format!("  {}\n", printable(&role));
    }
    if let Some(validator) = &report.validator {
        text += &format!("  validator {}\n", printable(validator));
    }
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
