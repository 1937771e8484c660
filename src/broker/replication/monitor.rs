//! The task that watches a node from outside its other threads, any of which may hang.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_replication::{Fitness, Group};
use streamcast_sys::NodeRole;

use super::fitness::{DiskProbe, WriterHangDetector};
use super::probes::is_leader_unreachable;
use super::state::ReplicationState;

/// Time without an answer from the log, or without a record from a leader, after which the node is not ready.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(10);

/// Interval between two samples.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// Updates the node's fitness, readiness and lag metrics until it leaves its group.
pub(super) async fn monitor(group: Group, state: Arc<ReplicationState>, root: PathBuf) {
    let started_at = Instant::now();
    let mut writer = WriterHangDetector::default();
    let mut probe = DiskProbe::new(root);
    let mut last_fitness = Fitness::Healthy;
    let mut was_silent = false;
    loop {
        tokio::time::sleep(MONITOR_INTERVAL).await;
        let node = state.node();
        let has_claimed = !state.is_async() && matches!(node.role, NodeRole::TakingOver | NodeRole::Leader);
        let is_writer_hung = writer.observe(state.process.commits.activity(), MONITOR_INTERVAL);
        let is_disk_hung = probe.observe(has_claimed, MONITOR_INTERVAL);
        let mut progress = state.lock();
        if progress.has_ended {
            return;
        }
        progress.is_hung = is_writer_hung || is_disk_hung;
        let oldest = [progress.queued_since, progress.sending_since, progress.gap_since, progress.current_at]
            .into_iter()
            .flatten()
            .min();
        let counters = &state.process.metrics.replication;
        counters.lag_us.store(oldest.map_or(0, |since| since.elapsed().as_micros() as u64), Relaxed);
        counters.queued_bytes.store(progress.queued_bytes, Relaxed);
        let is_leader_silent = progress.last_record_at.unwrap_or(started_at).elapsed() >= UNAVAILABLE_AFTER;
        let is_leaderless = is_leader_silent || is_leader_unreachable(&progress);
        state.process.is_leaderless.store(node.is_follower() && is_leaderless, Relaxed);
        let is_silent = group.since_last_answer() >= UNAVAILABLE_AFTER;
        state.set_unavailable(is_silent && !state.is_async());
        drop(progress);

        match (was_silent, is_silent) {
            (false, true) => tracing::error!(url = state.config.url, "the replication log does not respond; retrying"),
            (true, false) => tracing::info!(url = state.config.url, "the replication log responds again"),
            _ => {}
        }
        was_silent = is_silent;
        let fitness = state.fitness();
        if fitness != last_fitness {
            last_fitness = fitness;
            state.send_now.notify_one();
            log_fitness(fitness);
        }
    }
}

fn log_fitness(fitness: Fitness) {
    let disk = match fitness {
        Fitness::Healthy => return tracing::info!("this node is fit to lead again"),
        Fitness::CutOff => {
            return tracing::warn!("this node cannot write to the bucket, and leaves the leadership to any that can");
        }
        Fitness::LowOnSpace => "low on space",
        Fitness::Full => "full",
        Fitness::Broken => "hung or failing",
    };
    tracing::warn!(disk, "this node leaves the leadership to any healthier one");
}
