//! The `retain` command: sets or previews a stream's retention period.

use std::time::Duration;

use streamcast_lake::RetentionOutcome;

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, ensure_not_guarded, lifecycle_failure, open_offline_root};
use crate::cli::print::{print_stderr, print_stdout};
use crate::cli::time_format::format_retention;
use crate::config::{Limit, parse_max_age, parse_max_bytes, retention_update};

/// Set a stream's retention period
///
/// The broker hides expired rows from client snapshots, drops their files from the table an hour later, and deletes the
/// files when the table's snapshots expire. Only whole files are dropped; until then, replays and Iceberg readers still
/// see the rows.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["retain trades --max-age 30d", "retain trades --dry-run"]))]
pub(crate) struct RetentionCommandArgs {
    /// Stream name
    name: String,
    /// Maximum row age, such as 30d, 12h or 90s; none keeps rows forever [default: the current setting]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_age, required_unless_present_any = ["dry_run", "max_bytes"])]
    max_age: Option<Limit<Duration>>,
    /// Size limit of the stream's tables, such as 500MiB or 20GB; none removes it [default: the current setting]
    #[arg(long, value_name = "SIZE", value_parser = parse_max_bytes)]
    max_bytes: Option<Limit<u64>>,
    /// Print what would expire now and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs the `retain` command, which sets or previews a stream's retention period.
pub(crate) fn run(args: RetentionCommandArgs) -> CliResult {
    let config = args.root.load_config()?;
    let mut root = open_offline_root(&config)?;
    let update = retention_update(args.max_age, args.max_bytes);
    if args.dry_run {
        let preview = root.preview_retention(&args.name, update).map_err(lifecycle_failure)?;
        return print_stdout(describe_preview(&args.name, &preview));
    }
    if update.sets_limit() {
        ensure_not_guarded(&config, &args.name)?;
    }
    if let Err(error) = root.retain(&args.name, update) {
        if root.report(&args.name).is_ok_and(|report| report.retention == update.apply(report.retention)) {
            print_stderr(
                "note: the new retention period is already in effect; run the command again to complete the change",
            );
        }
        return Err(lifecycle_failure(error));
    }
    let report = root.report(&args.name).map_err(lifecycle_failure)?;
    if let Some(floor) = report.pending_floor {
        print_stderr(format_args!("note: rows below offset {floor} have already expired and will still be deleted"));
    }
    print_stdout(format_args!("{} keeps rows {}", args.name, format_retention(report.retention)))
}

fn describe_preview(name: &str, preview: &RetentionOutcome) -> String {
    let logs = |dropped: &[String]| if dropped.is_empty() { "none".to_owned() } else { dropped.join(", ") };
    match preview {
        RetentionOutcome::Unchanged => format!("{name}: nothing would expire or be deleted now"),
        RetentionOutcome::Expired { floor, dropped } => {
            format!("{name}: rows below offset {floor} would expire; whole logs: {}", logs(dropped))
        }
        RetentionOutcome::Deleted { floor, dropped } => {
            format!("{name}: files below offset {floor} would be deleted; whole logs: {}", logs(dropped))
        }
    }
}
