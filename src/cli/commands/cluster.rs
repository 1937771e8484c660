//! The `cluster` command: shows a broker's part in its replication group.

use streamcast_api::AdminRequest;

use crate::broker::{BrokerStatus, ReplicationStatus};
use crate::cli::admin::AdminArgs;
use crate::cli::exit::CliResult;
use crate::cli::help::examples;

/// Inspect replication
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["cluster status"]))]
pub(crate) struct ClusterCommandArgs {
    #[command(subcommand)]
    action: ClusterSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum ClusterSubcommand {
    Status(ClusterStatusArgs),
}

/// Show a running broker's role, epoch, log position and lag
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["cluster status --json"]))]
struct ClusterStatusArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `cluster`.
pub(crate) fn run(args: ClusterCommandArgs) -> CliResult {
    let ClusterSubcommand::Status(ClusterStatusArgs { admin }) = args.action;
    admin.print(&admin.call::<BrokerStatus>(AdminRequest::Status {})?.replication, |status| match status {
        Some(ReplicationStatus { role, mode, url, epoch, position, lag_s }) => {
            format!("{role} of {url} in {mode} mode: epoch {epoch}, position {position}, lag {lag_s:.3} s")
        }
        None => "replication is off".to_owned(),
    })
}
