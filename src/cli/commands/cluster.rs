//! The `cluster` command: shows a broker's part in its replication group, and moves the leadership.

use std::time::{Duration, Instant};

use streamcast_streams::AdminRequest;

use crate::broker::{BrokerStatus, ReplicationStatus};
use crate::cli::admin::{AdminArgs, AdminTarget};
use crate::cli::error::CliError;
use crate::cli::exit::{CliExitCode, CliResult};
use crate::cli::help::examples;

/// Maximum wait for the next leader.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which a hand-over asks for the status.
const HANDOVER_POLL: Duration = Duration::from_millis(100);

/// Inspect replication, or change the leader
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["cluster status", "cluster handover --to b"]))]
pub(crate) struct ClusterCommandArgs {
    #[command(subcommand)]
    action: ClusterSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum ClusterSubcommand {
    Status(ClusterStatusArgs),
    Handover(ClusterHandoverArgs),
}

/// Show a running broker's role, epoch, log position and lag
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["cluster status --json"]))]
struct ClusterStatusArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

/// Make the leader step down, and wait until another node leads
#[derive(Debug, clap::Args)]
#[command(after_help = examples(&["cluster handover", "cluster handover --to b"]))]
struct ClusterHandoverArgs {
    /// The node that should lead. If it is not running, writes pause as in a failover [default: any]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Runs `cluster`.
pub(crate) fn run(args: ClusterCommandArgs) -> CliResult {
    let (status, admin) = match args.action {
        ClusterSubcommand::Status(ClusterStatusArgs { admin }) => {
            (admin.call::<BrokerStatus>(AdminRequest::Status {})?.replication, admin)
        }
        ClusterSubcommand::Handover(ClusterHandoverArgs { to, admin }) => {
            (Some(hand_over(&admin.target()?, to)?), admin)
        }
    };
    admin.print(&status, |status| status.as_ref().map_or_else(|| "replication is off".to_owned(), describe))
}

fn describe(status: &ReplicationStatus) -> String {
    let ReplicationStatus { role, node, leader, mode, url, epoch, position, lag_s } = status;
    let leader = leader.as_deref().unwrap_or("none");
    format!(
        "{node}: {role} of {url} in {mode} mode; leader {leader}, epoch {epoch}, position {position}, lag {lag_s:.3} s"
    )
}

/// Returns the status of `target` once it knows the next leader.
fn hand_over(target: &AdminTarget, to: Option<String>) -> CliResult<ReplicationStatus> {
    let before: ReplicationStatus = target.call(AdminRequest::Handover { to: to.clone() })?;
    if to.as_ref() == Some(&before.node) {
        return Ok(before);
    }
    let (deadline, mut leader) = (Instant::now() + HANDOVER_TIMEOUT, None);
    while leader.is_none() && Instant::now() < deadline {
        std::thread::sleep(HANDOVER_POLL);
        // The old leader does not answer while it restarts as a follower.
        let status = target.try_call::<BrokerStatus>(AdminRequest::Status {}).and_then(|status| status.replication);
        let Some(status) = status.filter(|status| status.epoch > before.epoch) else { continue };
        leader.clone_from(&status.leader);
        if leader.as_ref().is_some_and(|leader| to.as_ref().map_or(*leader != before.node, |to| leader == to)) {
            return Ok(status);
        }
    }
    Err(CliExitCode::Failed
        .report(&CliError::HandoverFailed { leader: leader.unwrap_or_else(|| "unknown".to_owned()) }))
}
