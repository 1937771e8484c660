//! The `retain` command: sets or previews a stream's retention period.

use streamcast_lake::RetentionOutcome;

use crate::cli::exit::CliExit;
use crate::cli::offline::{
    MaxAgeArg, OfflineArgs, ensure_not_guarded, lifecycle_failure, open_offline_root, parse_max_age,
};
use crate::cli::print::{print_stderr, print_stdout};
use crate::cli::time_format::format_duration;

/// Set a stream's retention period
///
/// The broker hides expired rows from client snapshots, drops their files from the table an hour later, and deletes the
/// files when the table's snapshots expire. Only whole files are dropped; until then, replays and Iceberg readers still
/// see the rows.
#[derive(Debug, clap::Args)]
pub(crate) struct RetainArgs {
    /// Stream name
    name: String,
    /// Maximum row age, such as 30d, 12h or 90s; none keeps rows forever [default: the current setting, with --dry-run]
    #[arg(long, value_name = "SPAN", value_parser = parse_max_age, required_unless_present = "dry_run")]
    max_age: Option<MaxAgeArg>,
    /// Print what would expire now and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `retain`.
pub(crate) fn run(args: RetainArgs) -> CliExit {
    let (mut root, config) = match args.root.load_config().and_then(|config| Ok((open_offline_root(&config)?, config)))
    {
        Ok(both) => both,
        Err(exit) => return exit,
    };
    let window_us =
        args.max_age.map(|MaxAgeArg(age)| age.map(|age| i64::try_from(age.as_micros()).unwrap_or(i64::MAX)));
    if args.dry_run {
        return match root.preview_retention(&args.name, window_us) {
            Ok(preview) => print_stdout(describe_preview(&args.name, &preview)),
            Err(error) => lifecycle_failure(&error),
        };
    }
    if window_us.flatten().is_some()
        && let Err(exit) = ensure_not_guarded(&config, &args.name)
    {
        return exit;
    }
    if let Err(error) = root.retain(&args.name, window_us.flatten()) {
        if root.report(&args.name).is_ok_and(|report| report.retention_us == window_us.flatten()) {
            print_stderr("the retention is in force all the same; run the command again to complete it");
        }
        return lifecycle_failure(&error);
    }
    if let Some(floor) = root.report(&args.name).ok().and_then(|report| report.pending_floor) {
        print_stderr(format_args!("rows below offset {floor} are cut off already, and go all the same"));
    }
    print_stdout(format_args!(
        "{} keeps rows for {}",
        args.name,
        window_us.flatten().map_or("ever".to_owned(), format_duration)
    ))
}

fn describe_preview(name: &str, preview: &RetentionOutcome) -> String {
    let logs = |dropped: &[String]| if dropped.is_empty() { "none".to_owned() } else { dropped.join(", ") };
    match preview {
        RetentionOutcome::Unchanged => format!("{name}: nothing would be cut off or deleted now"),
        RetentionOutcome::Expired { floor, dropped } => {
            format!("{name}: rows below offset {floor} would be cut off; whole logs among them: {}", logs(dropped))
        }
        RetentionOutcome::Deleted { floor, dropped } => {
            format!("{name}: files below offset {floor} would be deleted; whole logs: {}", logs(dropped))
        }
    }
}
