//! The `maintain` command: one maintenance pass while the broker is stopped.

use serde_json::json;

use crate::cli::exit::CliResult;
use crate::cli::help::examples;
use crate::cli::offline::{OfflineCommandCommonArgs, lifecycle_failure};
use crate::cli::print::print_stdout;

/// Run one maintenance pass: seal, publish, compact and delete expired data
///
/// The broker must be stopped. Use this if it runs with `maintain = false`, or before archiving a data root.
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["maintain", "maintain trades --dry-run"]))]
pub(crate) struct MaintainCommandArgs {
    /// Stream name [default: all streams]
    name: Option<String>,
    /// Print what would be deleted and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    root: OfflineCommandCommonArgs,
}

/// Runs `maintain`. A failure in one stream does not stop the others.
pub(crate) fn run(args: MaintainCommandArgs) -> CliResult {
    let mut root = args.root.open()?;
    let names = match &args.name {
        Some(name) => vec![name.clone()],
        None => root.stream_names(),
    };
    let (mut result, mut nothing_done) = (Ok(()), true);
    for name in names {
        match root.maintain(&name, args.dry_run) {
            Ok(done) => {
                nothing_done &= done.is_empty();
                let lines: String = match args.root.json {
                    true => json!({"name": name, "messages": done}).to_string(),
                    false => done.iter().map(|line| format!("{name}: {line}\n")).collect(),
                };
                // Keep maintaining the other streams even if stdout has failed.
                result = print_stdout(lines).and(result);
            }
            Err(error) => result = Err(lifecycle_failure(error)),
        }
    }
    if result.is_err() || !args.dry_run {
        return result;
    }
    let due = root.due_trash().map_err(lifecycle_failure)?;
    if args.root.json {
        return print_stdout(json!({"unreferenced": due}));
    }
    if due.is_empty() && nothing_done {
        return print_stdout("nothing would be deleted");
    }
    print_stdout(String::from_iter(due.iter().map(|uri| format!("{uri} is unreferenced and would be deleted\n"))))
}
