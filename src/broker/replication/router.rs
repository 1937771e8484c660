//! Decides which requests a follower serves itself: subscriptions whose rows are in its journal.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::{RequestRouter, Route, RoutedRequest, is_internal_stream};
use streamcast_journal::ReaderPoolHandle;
use streamcast_proto::{OffsetQueryParam, ReplayDecision, ReplayStartRequest, RequestTarget};
use streamcast_session::{SharedServedStreams, load_end_offset};
use tokio::sync::oneshot;

use super::state::{POLL_INTERVAL, ReplicationState};

/// Maximum time for which a request waits for a leader.
const LEADER_WAIT: Duration = Duration::from_secs(4);

/// Maximum time for which a subscription waits until this follower has reached its offset.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// The [`RequestRouter`] of one replication group.
pub(crate) struct NodeRouter {
    pub state: Arc<ReplicationState>,
    pub table: Arc<SharedServedStreams>,
    pub readers: ReaderPoolHandle,
}

impl RequestRouter for NodeRouter {
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        self.decide(request).boxed()
    }
}

impl NodeRouter {
    async fn decide(&self, request: RoutedRequest<'_>) -> Route {
        let counters = &self.state.telemetry.replication;
        if counters.is_follower.load(Relaxed)
            && let RoutedRequest::WebSocket(target) = request
            && (is_internal_stream(&target.name) || self.has_rows_for(target).await)
        {
            return Route::Local;
        }
        let deadline = Instant::now() + LEADER_WAIT;
        while counters.is_follower.load(Acquire) {
            if counters.is_unavailable.load(Relaxed) {
                return Route::Unavailable;
            }
            // A client that is refused backs off for longer than an election takes, so wait while one is likely.
            let is_late = Instant::now() >= deadline;
            match self.state.upstream() {
                Some((upstream, is_silent)) if is_late || !is_silent => return Route::Forward(upstream),
                _ if is_late => return Route::Unavailable,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Route::Local
    }

    /// Whether a replica can serve `target`. Only the leader may refuse a replay.
    async fn has_rows_for(&self, target: &RequestTarget) -> bool {
        let stream = self.table.current().find(&target.name).cloned();
        let Some(stream) = stream.filter(|_| !target.publish && target.range.is_empty()) else { return false };
        let Some(journal_id) = stream.journal_id else { return false };
        let Some(offset) = target.offset.clone() else { return true };
        let end = || load_end_offset(&stream.counters.end_offset).unwrap_or_default();
        let deadline = Instant::now() + CATCH_UP_WAIT;
        while matches!(offset, OffsetQueryParam::At(offset) if offset > end()) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let (offset, max_replay) = (stream.start_position(offset), stream.settings.max_replay);
        let (reply, decision) = oneshot::channel();
        let request = ReplayStartRequest { offset, frontier: end(), max_replay };
        let _cancelled_on_drop = self.readers.resolve(journal_id, request, Box::new(move |it| drop(reply.send(it))));
        matches!(decision.await, Ok(ReplayDecision::Serve { .. }))
    }
}
