//! The tasks that test the connections which the log does not show: to the leader, and in etcd mode to the bucket.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_api::{HttpServerHandle, ProbeFailure, RequestDemand};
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

/// The leaders that this process has replaced since one last answered it. Each doubles its failure threshold, so that nodes which
/// cannot reach each other take turns less and less often. The count outlasts the broker, which restarts when it is deposed.
static REPLACEMENTS: AtomicU32 = AtomicU32::new(0);
const MAX_THRESHOLD_DOUBLINGS: u32 = 4;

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

/// Makes a follower unready while the requests that it forwards would fail, and lets it replace a leader that does not
/// answer at all. Runs on the runtime of `http`.
pub(crate) async fn probe_leader(state: Arc<ReplicationState>, http: HttpServerHandle) {
    let mut outage: Option<LeaderOutage> = None;
    while state.node().is_follower() {
        sleep(LEADER_INTERVAL).await;
        let Some((leader, _)) = state.upstream() else { continue };
        let Some(url) = leader.urls.first() else { continue };
        let probed = timeout(PROBE_TIMEOUT, http.probe_node(url)).await;
        let probed = probed.unwrap_or_else(|elapsed| Err(ProbeFailure::NoAnswer(elapsed.to_string())));
        let mut progress = state.lock();
        let evidence = Evidence { demand: http.demand(), transactions: progress.transaction_records };
        // The term has ended if another node leads by now.
        let Some(remote) = progress.leader.as_mut().filter(|_| leader.term.has_changed().is_ok()) else { continue };
        if remote.failed_probes == 0 || !matches!(probed, Err(ProbeFailure::NoAnswer(_))) {
            outage = None;
        }
        remote.failed_probes = if probed.is_ok() { 0 } else { remote.failed_probes.saturating_add(1) };
        remote.is_replaceable = match probed {
            Err(ProbeFailure::NoAnswer(_)) => {
                let threshold = LEADER_FAILURES << REPLACEMENTS.load(Relaxed).min(MAX_THRESHOLD_DOUBLINGS);
                outage.get_or_insert_default().observe(evidence, threshold as usize)
            }
            _ => {
                REPLACEMENTS.store(0, Relaxed);
                false
            }
        };
        let has_begun = remote.failed_probes == LEADER_FAILURES;
        drop(progress);
        if let Some(reason) = probed.err().filter(|_| has_begun) {
            tracing::warn!(url, ?reason, "the leader is unreachable or not ready; check it and its `advertise`");
        }
    }
}

/// The counters that show who is being served.
#[derive(Debug, Clone, Copy)]
struct Evidence {
    demand: RequestDemand,
    /// The records with transactions that this node has read from the log.
    transactions: u64,
}

/// The evidence at each of the latest probes that got no answer, oldest first.
#[derive(Default)]
struct LeaderOutage(VecDeque<Evidence>);

impl LeaderOutage {
    /// Returns whether clients would be better served by this node, judging by the last `threshold` probes.
    ///
    /// This node may be the isolated one. So it must have been reached itself, and it leaves a leader that still commits
    /// alone unless clients have asked it for that leader.
    fn observe(&mut self, now: Evidence, threshold: usize) -> bool {
        self.0.push_back(now);
        if self.0.len() <= threshold {
            return false;
        }
        self.0.pop_front().is_some_and(|then| {
            let is_leader_idle = now.transactions == then.transactions;
            now.demand.forwarded > then.demand.forwarded
                || (is_leader_idle && now.demand.answered > then.demand.answered)
        })
    }
}

/// Records that this node has replaced a leader that did not answer.
pub(super) fn count_replacement() {
    tracing::warn!("replacing the leader, which does not answer");
    REPLACEMENTS.fetch_add(1, Relaxed);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first probe after which the leader is replaced, if each probe adds these numbers.
    fn replaced_at(answered: u64, forwarded: u64, transactions: u64) -> Option<u64> {
        let mut outage = LeaderOutage::default();
        (0..50).find(|probe| {
            let demand = RequestDemand { answered: answered * probe, forwarded: forwarded * probe };
            outage.observe(Evidence { demand, transactions: transactions * probe }, 5)
        })
    }

    #[test]
    fn a_leader_is_replaced_only_for_the_sake_of_clients() {
        assert_eq!(replaced_at(1, 0, 0), Some(5), "only this node is reached");
        assert_eq!(replaced_at(1, 1, 1), Some(5), "the clients of this node are not served");
        assert_eq!(replaced_at(0, 0, 0), None, "this node may be isolated");
        assert_eq!(replaced_at(1, 0, 1), None, "the leader serves its clients");
    }
}
