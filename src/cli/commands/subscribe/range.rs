//! The options of `subscribe` that select rows by time, count or key.

use streamcast_proto::{InvalidRange, RangeParams, RangeStart, TimeBound};

use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult, ResultOrExitExt as _};

#[derive(Debug, clap::Args)]
pub(super) struct RangeArgs {
    /// Start at this time: RFC 3339, or a duration before now such as 5m [default: only new rows]
    #[arg(long, value_name = "TIME", conflicts_with_all = ["offset", "last", "snapshot"])]
    since: Option<TimeBound>,
    /// Exit once all rows before this time are printed; like --since, or now [default: never]
    #[arg(long, value_name = "TIME", conflicts_with = "snapshot")]
    until: Option<TimeBound>,
    /// Start with this many of the last rows that match --where [default: only new rows]
    #[arg(long, value_name = "ROWS", conflicts_with_all = ["offset", "snapshot"])]
    last: Option<u64>,
    /// Start with the latest row of every key of the stream [default: only new rows]
    #[arg(long, value_name = "KIND", value_parser = ["latest"], conflicts_with = "offset")]
    snapshot: Option<String>,
}

impl RangeArgs {
    /// Combines the options with the parameters in the stream's URL.
    pub(super) fn merge(self, url: RangeParams, has_offset: bool) -> CliResult<RangeParams> {
        let start = self.since.map(RangeStart::Since).or(self.last.map(RangeStart::Last));
        let start = start.or(self.snapshot.map(|_| RangeStart::Snapshot));
        if self.until.and(url.until).is_some() {
            return Err(CliExitCode::Usage.report(&CliError::DuplicateUrlParameter("until")));
        }
        let range = RangeParams { start: start.or(url.start), until: self.until.or(url.until) };
        let checked =
            if start.and(url.start).is_some() { Err(InvalidRange::SeveralStarts) } else { range.check(has_offset) };
        checked.map_err(|error| CliError::InvalidUrlParameter(error.to_string())).or_exit(CliExitCode::Usage)?;
        Ok(range)
    }
}
