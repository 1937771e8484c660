//! `retain`: how long the rows of a stream are kept.

use streamcast_lake::life::Passed;

use super::exit::Exit;
use super::life::{Kept, RootArgs, failed, opened, refuse_guarded, span_or_none};
use super::tell::{note, tell};
use super::times::span;

/// Set how long the rows of a stream are kept
///
/// The broker cuts off what is older when it starts, when this changes, and twelve times within that span (every minute
/// to every hour): snapshots of the official client stop showing it, and an hour later its files leave the table. They leave the disk
/// when the table's snapshots expire. Only whole files go. Until they have left the table the broker replays them, and
/// programs that read the Iceberg table itself, such as DuckDB, see it.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream
    name: String,
    /// Span since a row came, such as 30d, 12h or 90s; none keeps rows for ever [default: with --dry-run, what is set]
    #[arg(long, value_name = "SPAN", value_parser = span_or_none, required_unless_present = "dry_run")]
    max_age: Option<Kept>,
    /// Change nothing; tell what the broker would cut off or delete now, under --max-age or what is set
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    root: RootArgs,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let (mut root, config) = match args.root.configured().and_then(|config| Ok((opened(&config)?, config))) {
        Ok(both) => both,
        Err(exit) => return exit,
    };
    let window_us = args.max_age.map(|Kept(age)| age.map(|age| i64::try_from(age.as_micros()).unwrap_or(i64::MAX)));
    if args.dry_run {
        return match root.preview_retention(&args.name, window_us) {
            Ok(passed) => tell(told(&args.name, &passed)),
            Err(error) => failed(&error),
        };
    }
    if window_us.flatten().is_some()
        && let Err(exit) = refuse_guarded(&config, &args.name)
    {
        return exit;
    }
    if let Err(error) = root.retain(&args.name, window_us.flatten()) {
        if root.report(&args.name).is_ok_and(|report| report.retention_us == window_us.flatten()) {
            note("the retention is in force all the same; run the command again to complete it");
        }
        return failed(&error);
    }
    if let Some(floor) = root.report(&args.name).ok().and_then(|report| report.pending_floor) {
        note(format_args!("rows below offset {floor} are cut off already, and go all the same"));
    }
    tell(format_args!("{} keeps rows for {}", args.name, window_us.flatten().map_or("ever".to_owned(), span)))
}

fn told(name: &str, passed: &Passed) -> String {
    let logs = |dropped: &[String]| if dropped.is_empty() { "none".to_owned() } else { dropped.join(", ") };
    match passed {
        Passed::Nothing => format!("{name}: nothing would be cut off or deleted now"),
        Passed::CutOff { floor, dropped } => {
            format!("{name}: rows below offset {floor} would be cut off; whole logs among them: {}", logs(dropped))
        }
        Passed::Deleted { floor, dropped } => {
            format!("{name}: files below offset {floor} would be deleted; whole logs: {}", logs(dropped))
        }
    }
}
