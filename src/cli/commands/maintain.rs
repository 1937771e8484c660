//! The `maintain` command: one maintenance pass while the broker is stopped.

use crate::cli::exit::CliExit;
use crate::cli::offline::{OfflineArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Run one maintenance pass: seal, publish, compact and delete expired data
///
/// Use this if the broker runs with `maintain = false`, or before archiving a data root.
#[derive(Debug, clap::Args)]
pub(crate) struct MaintainArgs {
    /// Stream name [default: all streams]
    name: Option<String>,
    /// Print what would be deleted and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    root: OfflineArgs,
}

/// Runs `maintain`. A failure in one stream does not stop the others.
pub(crate) fn run(args: MaintainArgs) -> CliExit {
    let mut root = match args.root.open() {
        Ok(root) => root,
        Err(exit) => return exit,
    };
    let names = match &args.name {
        Some(name) => vec![name.clone()],
        None => root.stream_names(),
    };
    let (mut exit, mut nothing_done) = (CliExit::Done, true);
    for name in names {
        match root.maintain(&name, args.dry_run) {
            Ok(done) => {
                nothing_done &= done.is_empty();
                let lines: String = done.iter().map(|line| format!("{name}: {line}\n")).collect();
                // Keep maintaining the other streams even if stdout has failed.
                exit = match print_stdout(lines) {
                    CliExit::Done => exit,
                    failed => failed,
                };
            }
            Err(error) => exit = lifecycle_failure(&error),
        }
    }
    if exit != CliExit::Done || !args.dry_run {
        return exit;
    }
    match root.due_trash() {
        Ok(due) if due.is_empty() && nothing_done => print_stdout("nothing would be deleted\n"),
        Ok(due) => print_stdout(String::from_iter(
            due.iter().map(|uri| format!("{uri} is read no more and would be deleted\n")),
        )),
        Err(error) => lifecycle_failure(&error),
    }
}
