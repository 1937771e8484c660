//! `accept-loss`: going on without what the journal has lost.

use streamcast_lake::life::GivenUp;

use super::exit::Exit;
use super::life::{RootArgs, failed};
use super::tell::{note, tell};
use crate::broker::accept_loss;

/// Go on without acknowledged rows that the journal has lost
///
/// For a data root that is refused because journal.db-wal was deleted or is damaged, where no copy of that can be had. Rows that are
/// in files are kept. The offsets of the others are never given out again: such a stream goes on 2^40 behind them, as one that is
/// restored. A data root that is not refused stays as it is.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    root: RootArgs,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    let config = match args.root.configured() {
        Ok(config) => config,
        Err(exit) => return exit,
    };
    let (mut exit, mut is_any) = (Exit::Done, false);
    let accepted = accept_loss(&config, &mut |given_up| (exit, is_any) = (tell(told(given_up)), true));
    if is_any {
        note(
            "marks of exactly-once publishers, idempotency keys, validators, erasures and deletions may be older than the rows: send only what \
             the streams lack, with `publish --continue` or under a new id, and make the last changes again",
        );
    }
    match accepted {
        Ok(()) if is_any => exit,
        Ok(()) => tell("no stream that the journal knows has lost rows"),
        Err(error) => failed(&error),
    }
}

fn told(GivenUp { stream, offsets, next_offset }: &GivenUp) -> String {
    match offsets {
        Some((first, last)) => {
            format!("{stream}: offsets {first} to {last} are given up; the next row gets {next_offset}")
        }
        None => format!("{stream}: files and documents account for its offsets; the next row gets {next_offset}"),
    }
}
