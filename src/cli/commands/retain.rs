//! The `retain` command: sets or previews a stream's retention period.

use streamcast_lake::RetentionOutcome;

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{
    OfflineCommandCommonArgs, RetentionMaxAgeArg, ensure_not_guarded, lifecycle_failure, open_offline_root,
    parse_max_age,
};
use crate::cli::print::{print_stderr, print_stdout};
use crate::cli::time_format::format_retention;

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
    /// Maximum row age, such as 30d, 12h or 90s; none keeps rows forever [default: the current setting, with --dry-run]
    #[arg(long, value_name = "DURATION", value_parser = parse_max_age, required_unless_present = "dry_run")]
    max_age: Option<RetentionMaxAgeArg>,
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
    let window_us =
        args.max_age.map(|RetentionMaxAgeArg(age)| age.map(|age| i64::try_from(age.as_micros()).unwrap_or(i64::MAX)));
    if args.dry_run {
        let preview = root.preview_retention(&args.name, window_us).map_err(lifecycle_failure)?;
        return print_stdout(describe_preview(&args.name, &preview));
    }
    if window_us.flatten().is_some() {
        ensure_not_guarded(&config, &args.name)?;
    }
    if let Err(error) = root.retain(&args.name, window_us.flatten()) {
        if root.report(&args.name).is_ok_and(|report| report.retention_us == window_us.flatten()) {
            print_stderr(
                "note: the new retention period is already in effect; run the command again to complete the change",
            );
        }
        return Err(lifecycle_failure(error));
    }
    if let Some(floor) = root.report(&args.name).ok().and_then(|report| report.pending_floor) {
        print_stderr(format_args!("note: rows below offset {floor} have already expired and will still be deleted"));
    }
    print_stdout(format_args!("{} keeps rows {}", args.name, format_retention(window_us.flatten())))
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
