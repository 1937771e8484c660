//! Decides which requests a follower serves itself: subscriptions whose rows are in its journal.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::{RequestRouter, Route, RoutedRequest};
use streamcast_journal::ReaderPoolHandle;
use streamcast_proto::{
    OffsetQueryParam, ReplayDecision, ReplayStartPosition, ReplayStartRequest, RequestTarget, is_internal_stream,
};
use streamcast_session::{SharedServedStreams, load_end_offset};
use streamcast_streams::TakeoverQueue;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::state::ReplicationState;

/// Maximum time for which a request waits for a leader.
const LEADER_WAIT: Duration = Duration::from_secs(4);

/// Maximum time for which a subscription waits until this follower has reached its offset.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// The [`RequestRouter`] of one replication group.
pub(crate) struct NodeRouter {
    state: Arc<ReplicationState>,
    table: Arc<SharedServedStreams>,
    readers: ReaderPoolHandle,
    takeovers: Arc<TakeoverQueue>,
}

impl RequestRouter for NodeRouter {
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        self.decide(request).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        // A follower refuses only requests that any node would.
        async move { self.state.node().is_follower() || self.state.confirm_leadership().await }.boxed()
    }
}

impl NodeRouter {
    pub(crate) fn new(
        state: Arc<ReplicationState>,
        table: Arc<SharedServedStreams>,
        readers: ReaderPoolHandle,
        takeovers: Arc<TakeoverQueue>,
    ) -> Self {
        Self { state, table, readers, takeovers }
    }

    async fn decide(&self, request: RoutedRequest<'_>) -> Route {
        if self.state.node().is_follower()
            && let RoutedRequest::WebSocket(target) = request
            && (is_internal_stream(&target.name) || self.has_rows_for(target).await)
        {
            return Route::Local;
        }
        // A client that is refused backs off for longer than an election takes, so wait while one is likely.
        let decided = timeout(LEADER_WAIT, self.state.news.wait_for(|| self.current_route(false))).await;
        match (decided.ok().or_else(|| self.current_route(true)), request) {
            (Some(Route::Local), RoutedRequest::WebSocket(target)) => self.route_after_takeover(target).await,
            (route, _) => route.unwrap_or(Route::Unavailable),
        }
    }

    /// Lets a WebSocket wait until this leader has taken over its stream, unless the replica can serve it.
    async fn route_after_takeover(&self, target: &RequestTarget) -> Route {
        let is_writable = || self.table.current().find(&target.name).is_some_and(|it| !it.is_read_only_replica());
        if !self.takeovers.contains(&target.name)
            || (target.publish && is_writable())
            || self.has_rows_for(target).await
        {
            return Route::Local;
        }
        self.takeovers.wait(Some(&target.name)).await;
        if self.takeovers.contains(&target.name) { Route::Unavailable } else { Route::Local }
    }

    /// Returns `None` if no leader is known, or if its heartbeats are overdue and `accepts_silent` is false.
    fn current_route(&self, accepts_silent: bool) -> Option<Route> {
        let node = self.state.node();
        if node.is_log_unavailable {
            return Some(Route::Unavailable);
        }
        if !node.is_follower() {
            return Some(Route::Local);
        }
        let (upstream, is_silent) = self.state.upstream()?;
        (accepts_silent || !is_silent).then_some(Route::Forward(upstream))
    }

    /// Whether a replica can serve `target`. Only the leader may refuse a replay.
    async fn has_rows_for(&self, target: &RequestTarget) -> bool {
        let stream = self.table.current().find(&target.name).cloned();
        let Some(stream) = stream.filter(|_| !target.publish && !target.multiplex && target.range.is_empty()) else {
            return false;
        };
        let Some(journal_id) = stream.journal_id else { return false };
        let Some(offset) = target.offset.clone() else { return true };
        let end = || load_end_offset(&stream.shared.end_offset).unwrap_or_default();
        if let OffsetQueryParam::At(offset) = offset {
            // After a timeout, the readers refuse the offset.
            let _ = timeout(CATCH_UP_WAIT, self.state.news.wait_for(|| (offset <= end()).then_some(()))).await;
        }
        let (offset, max_replay) = (stream.start_position(offset), stream.settings.max_replay);
        if matches!(offset, ReplayStartPosition::At(offset) if offset < stream.retention_floor.get()) {
            return false;
        }
        let (reply, decision) = oneshot::channel();
        let request = ReplayStartRequest { offset, frontier: end(), max_replay };
        let _cancelled_on_drop = self.readers.resolve(journal_id, request, Box::new(move |it| drop(reply.send(it))));
        matches!(decision.await, Ok(ReplayDecision::Serve { .. }))
    }
}
