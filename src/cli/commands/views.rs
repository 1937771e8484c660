//! The `pause`, `resume` and `rebuild` commands, and the description of a view.

use serde_json::Value;
use streamcast_streams::{AdminRequest, ViewReport};

use crate::cli::admin::{AdminArgs, ConfirmArgs};
use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::print::pluralize;
use crate::cli::time_format::{format_duration, format_timestamp};
use crate::logging::printable;

/// Stop a view until it is resumed
///
/// Its rows stay readable, and erasures still reach them. Its sources keep the rows that it has not read, whatever their retention.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["pause bars_1s"]))]
pub(crate) struct PauseViewCommandArgs {
    /// View name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Continue a paused view, or retry a failed one
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["resume bars_1s"]))]
pub(crate) struct ResumeViewCommandArgs {
    /// View name
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Erase the rows of a view and compute them again
///
/// Results whose source rows have expired are lost. The new rows get new offsets.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["rebuild bars_1s --yes"]))]
pub(crate) struct RebuildViewCommandArgs {
    /// View name
    name: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `pause`.
pub(crate) fn pause(PauseViewCommandArgs { name, admin }: PauseViewCommandArgs) -> CliResult {
    admin.print(&admin.call(AdminRequest::Pause { stream: name.clone() })?, |_: &Value| format!("{name} is paused"))
}

/// Runs `resume`.
pub(crate) fn resume(ResumeViewCommandArgs { name, admin }: ResumeViewCommandArgs) -> CliResult {
    admin.print(&admin.call(AdminRequest::Resume { stream: name.clone() })?, |_: &Value| format!("{name} is resumed"))
}

/// Runs `rebuild`, after asking for confirmation.
pub(crate) fn rebuild(RebuildViewCommandArgs { name, confirm, admin }: RebuildViewCommandArgs) -> CliResult {
    confirm.confirm(&format!("Rebuild {name}? Results whose source rows have expired are lost."))?;
    let started = admin.call(AdminRequest::Rebuild { stream: name.clone() })?;
    admin.print(&started, |_: &Value| format!("{name} is being rebuilt; `show` reports its progress"))
}

/// Describes a view in the lines of `show`.
pub(super) fn describe(view: &ViewReport) -> Vec<String> {
    let mut state = format!("view of {}: {}", view.sources.join(" and "), view.state);
    if !view.positions.is_empty() {
        let done: u64 = view.positions.iter().map(|position| (position - 1).unsigned_abs()).sum();
        if view.state == "backfilling" {
            state += &format!(", {} %", done * 100 / (done + view.lag_rows).max(1));
        }
        state += &format!("; lag {}; state {} bytes", pluralize(view.lag_rows, "row"), view.state_bytes);
    }
    let windows = view.lateness_us.map(|lateness_us| {
        let ignored = (view.ignored_rows > 0).then(|| format!(", of which {} were ignored", view.ignored_rows));
        let (lateness, late) = (format_duration(lateness_us), pluralize(view.late_rows, "late row"));
        format!("lateness {lateness}; {late}{}", ignored.unwrap_or_default())
    });
    let since = view.since_us.map(|since_us| format!("reads rows since {}", format_timestamp(since_us)));
    let query = format!("query {}", view.sql.lines().map(str::trim).collect::<Vec<_>>().join(" "));
    [Some(state), view.error.clone(), windows, since, Some(query)]
        .iter()
        .flatten()
        .map(|line| printable(line))
        .collect()
}
