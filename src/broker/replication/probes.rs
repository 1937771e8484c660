//! The tasks that test the connections which the log does not show: to the leader, and in etcd mode to the bucket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamcast_api::HttpServerHandle;
use streamcast_replication::Group;
use tokio::time::{sleep, timeout};

use super::checkpointer::CheckpointNeed;
use super::state::{Progress, ReplicationState};

/// Time after which a probe counts as failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between two probes of the leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(2);

/// Number of failed probes in a row after which the leader counts as unreachable.
const LEADER_FAILURES: u32 = 5;

/// Pause between two probes of the bucket.
const BUCKET_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which the probes of the bucket must agree. After an outage for all nodes, the leader thus withdraws its offer
/// before a follower accepts it.
const BUCKET_AGREEMENT: Duration = Duration::from_secs(2);

/// Whether this node can store checkpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum BucketAccess {
    #[default]
    Unknown,
    Works,
    Fails,
}

/// Makes a follower unready while the requests that it forwards would fail. Runs on the runtime of `http`.
pub(crate) async fn probe_leader(state: Arc<ReplicationState>, http: HttpServerHandle) {
    while state.node().is_follower() {
        sleep(LEADER_INTERVAL).await;
        let Some((leader, _)) = state.upstream() else { continue };
        let Some(url) = leader.urls.first() else { continue };
        let probed = timeout(PROBE_TIMEOUT, http.probe_node(url)).await.unwrap_or_else(|it| Err(it.to_string()));
        let mut progress = state.lock();
        // The term has ended if another node leads by now.
        let Some(remote) = progress.leader.as_mut().filter(|_| leader.term.has_changed().is_ok()) else { continue };
        remote.failed_probes = if probed.is_ok() { 0 } else { remote.failed_probes.saturating_add(1) };
        let has_begun = remote.failed_probes == LEADER_FAILURES;
        drop(progress);
        if let Some(reason) = probed.err().filter(|_| has_begun) {
            tracing::warn!(url, reason, "the leader is unreachable or not ready; check it and its `advertise`");
        }
    }
}

/// Whether the leader has failed its recent probes.
pub(super) fn is_leader_unreachable(progress: &Progress) -> bool {
    progress.leader.as_ref().is_some_and(|leader| leader.failed_probes >= LEADER_FAILURES)
}

/// Tests the bucket while a checkpoint is urgent, or while the leader offers the log because it cannot store one. Both
/// roles make the same test, so a fault that all nodes share moves no leadership.
pub(super) async fn probe_bucket(group: Group, state: Arc<ReplicationState>) {
    let is_needed = |progress: &Progress| match progress.has_claimed {
        true => progress.checkpoint_need >= CheckpointNeed::Urgent,
        false => progress.is_leader_cut_off,
    };
    // The last result, and the time since which all results have been the same.
    let mut streak = None;
    loop {
        sleep(BUCKET_INTERVAL).await;
        let result = if !is_needed(&state.lock()) {
            BucketAccess::Unknown
        } else if matches!(timeout(PROBE_TIMEOUT, group.probe_checkpoints()).await, Ok(Ok(()))) {
            BucketAccess::Works
        } else {
            BucketAccess::Fails
        };
        streak = streak.filter(|(last, _)| *last == result);
        let (_, since) = streak.get_or_insert_with(|| (result, Instant::now()));
        state.lock().bucket = if since.elapsed() >= BUCKET_AGREEMENT { result } else { BucketAccess::Unknown };
    }
}
