//! The `retain` command: sets or previews a stream's retention.

use std::time::Duration;

use streamcast_config::{Limit, parse_max_age, parse_max_bytes, retention_update};
use streamcast_proto::{RetentionPolicy, RetentionUpdate};
use streamcast_streams::{AdminRequest, RetainedStream, RetentionArgs, RetentionPreview, StreamList};
use streamcast_sys::now_us;

use crate::cli::admin::{AdminArgs, AdminTarget, ConfirmArgs};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::print_stderr;
use crate::cli::time_format::format_retention;

/// Set a stream's retention period
///
/// Rows expire in whole files, at the broker's next maintenance pass or with `maintain`. All reads through the broker
/// then omit them. Their files leave the table an hour later, and are deleted when the table's snapshots expire.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["retain trades --max-age 30d", "retain trades --dry-run"]))]
pub(crate) struct RetentionCommandArgs {
    /// Stream name
    name: String,
    /// Maximum row age, such as 30d, 12h or 90s; none keeps rows forever [default: the current setting]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_age, required_unless_present_any = ["dry_run", "max_bytes", "age_by"])]
    max_age: Option<Limit<Duration>>,
    /// Size limit of the stream's tables, such as 500MiB or 20GB; none removes it [default: the current setting]
    #[arg(long, value_name = "SIZE", value_parser = parse_max_bytes)]
    max_bytes: Option<Limit<u64>>,
    /// Time against which a row's age is measured [default: the current setting, at first arrival]
    #[arg(long, value_name = "TIME", value_parser = ["arrival", "event-time"])]
    age_by: Option<String>,
    /// Print what would expire now and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `retain`. Asks first if the new limits may expire rows at once.
pub(crate) fn run(args: RetentionCommandArgs) -> CliResult {
    let RetentionCommandArgs { name, max_age, max_bytes, age_by, dry_run, confirm, admin } = args;
    let age_by_event_time = age_by.map(|time| time == "event-time");
    let update = RetentionUpdate { age_by_event_time, ..retention_update(max_age, max_bytes) };
    let RetentionUpdate { max_age_us, max_bytes, .. } = update;
    let target = admin.target()?;
    let call = |dry_run| -> CliResult<RetainedStream> {
        target.call(AdminRequest::Retain(RetentionArgs {
            stream: name.clone(),
            max_age_us,
            max_bytes,
            age_by_event_time,
            dry_run,
        }))
    };
    if dry_run {
        return admin.print(&call(true)?, |result| describe_preview(&name, result.preview.as_ref()));
    }
    if update.sets_limit() && confirm.asks() {
        let current = call(true)?;
        if let Some(preview) = &current.preview {
            confirm.confirm(&format!("{}. Continue?", describe_preview(&name, Some(preview))))?;
        } else if age_by_event_time.unwrap_or(current.age_by_event_time && max_age_us.is_some())
            && max_age_us.unwrap_or(current.retention_us).is_some()
        {
            confirm.confirm(&format!("rows of {name} with old event times may expire at once. Continue?"))?;
        } else if let Some(max_age_us) = max_age_us.flatten()
            && current.retention_us.is_none_or(|current_us| max_age_us < current_us)
            && may_have_rows_older_than(&target, &name, max_age_us)?
        {
            confirm.confirm(&format!("{name} is older than this limit, so rows may expire at once. Continue?"))?;
        }
    }
    let retained = call(false)?;
    if let Some(floor) = retained.pending_floor {
        print_stderr(format_args!("note: rows below offset {floor} have already expired and will still be deleted"));
    }
    if update.sets_limit()
        && let Ok(RetainedStream { preview: Some(RetentionPreview { floor, deletes_files: false, .. }), .. }) =
            call(true)
    {
        print_stderr(format_args!("note: rows below offset {floor} expire at the next maintenance pass"));
    }
    let policy = RetentionPolicy {
        max_age_us: retained.retention_us,
        max_bytes: retained.retention_bytes,
        age_by_event_time: retained.age_by_event_time,
    };
    admin.print(&retained, |_| format!("{name} keeps rows {}", format_retention(policy)))
}

/// Whether the stream has rows and was created more than `age_us` ago. A preview covers only whole files.
fn may_have_rows_older_than(target: &AdminTarget, name: &str, age_us: i64) -> CliResult<bool> {
    let StreamList { streams } = target.call(AdminRequest::Streams { stream: Some(name.to_owned()) })?;
    let cutoff_us = now_us().saturating_sub(age_us);
    Ok(streams.iter().any(|stream| stream.first_offset < stream.end_offset && stream.created_us < Some(cutoff_us)))
}

fn describe_preview(name: &str, preview: Option<&RetentionPreview>) -> String {
    let Some(RetentionPreview { floor, deletes_files, logs }) = preview else {
        return format!("{name}: nothing would expire or be deleted now");
    };
    let logs = if logs.is_empty() { "none".to_owned() } else { logs.join(", ") };
    match deletes_files {
        true => format!("{name}: files below offset {floor} would be deleted; whole logs: {logs}"),
        false => format!("{name}: rows below offset {floor} would expire; whole logs: {logs}"),
    }
}
