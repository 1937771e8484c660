//! `undeclare`: the way out of a declaration that the control API can neither fulfil nor take back.

use streamcast_api::registry;

use super::exit::Exit;
use super::life::{RootArgs, opened, refuse_guarded};
use super::tell::tell;

/// Take back what was declared for a stream over the control API, with an operation that has failed; its rows stay
///
/// The control API takes no declaration back, and after a failed operation nothing but the same again. From the next start on the
/// stream, if it was ever made, is served as one that `create` has made, also if it was stopped. What a migration or a retirement has
/// done to it stays. `remote create --open-existing` declares it anew.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream
    name: String,
    #[command(flatten)]
    root: RootArgs,
}

/// Runs the command.
pub fn run(args: Args) -> Exit {
    undeclare(&args).unwrap_or_else(|exit| exit)
}

fn undeclare(Args { name, root }: &Args) -> Result<Exit, Exit> {
    let config = root.configured()?;
    // Undeclared, it would be served without a look at its history.
    refuse_guarded(&config, name)?;
    // No broker runs while this is held.
    let held = opened(&config)?;
    if !registry::undeclare(&config.root, name).map_err(|error| Exit::File.because(error))? {
        return Err(Exit::Failed.because(format_args!("no stream {name:?} is declared over the control API")));
    }
    let left = match held.journal().record(name) {
        Some(_) => {
            "the next start serves it with the usual limits, also if it was stopped, and `remote create --open-existing` \
             declares it anew"
        }
        None => "the data root has no such stream, and the name is free",
    };
    Ok(tell(format_args!("{name} is no longer declared; {left}")))
}
