//! Decides which requests a follower serves itself: subscriptions whose rows are in its journal.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_api::{RequestRouter, Route, RoutedRequest};
use streamcast_journal::{AdminJob, JobSender, ReaderPoolHandle, WriterJob};
use streamcast_proto::{OffsetQueryParam, ReplayDecision, ReplayStartRequest, RequestTarget, is_internal_stream};
use streamcast_session::{SharedServedStreams, load_end_offset};
use tokio::sync::{Mutex, oneshot};

use super::state::{POLL_INTERVAL, ReplicationState};

/// Maximum time for which a request waits for a leader.
const LEADER_WAIT: Duration = Duration::from_secs(4);

/// Maximum time for which a subscription waits until this follower has reached its offset.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// The [`RequestRouter`] of one replication group.
pub(crate) struct NodeRouter {
    state: Arc<ReplicationState>,
    table: Arc<SharedServedStreams>,
    readers: ReaderPoolHandle,
    jobs: JobSender,
    /// Start of the last successful leadership check. Locked during a check, so that waiting requests share the next.
    confirmed_at: Mutex<Option<Instant>>,
}

impl RequestRouter for NodeRouter {
    fn route<'a>(&'a self, request: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        self.decide(request).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        let counters = &self.state.telemetry.replication;
        let unavailable = async {
            while !counters.is_unavailable.load(Relaxed) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        async move {
            // A follower refuses only requests that any node would.
            self.state.is_async()
                || counters.is_follower.load(Relaxed)
                || tokio::select! {
                    is_leader = self.check_leadership() => is_leader,
                    () = unavailable => false,
                }
        }
        .boxed()
    }
}

impl NodeRouter {
    pub(crate) fn new(
        state: Arc<ReplicationState>,
        table: Arc<SharedServedStreams>,
        readers: ReaderPoolHandle,
        jobs: JobSender,
    ) -> Self {
        Self { state, table, readers, jobs, confirmed_at: Mutex::default() }
    }

    async fn check_leadership(&self) -> bool {
        let requested_at = Some(Instant::now());
        let mut confirmed_at = self.confirmed_at.lock().await;
        if *confirmed_at > requested_at {
            return true;
        }
        let (started_at, (reply, result)) = (Instant::now(), oneshot::channel());
        let check = AdminJob::task(move |writer| drop(reply.send(writer.confirm_leadership())));
        let is_leader = self.jobs.send(WriterJob::Admin(check)).is_ok() && matches!(result.await, Ok(Ok(())));
        *confirmed_at = is_leader.then_some(started_at);
        is_leader
    }

    async fn decide(&self, request: RoutedRequest<'_>) -> Route {
        let counters = &self.state.telemetry.replication;
        if counters.is_follower.load(Relaxed)
            && let RoutedRequest::WebSocket(target) = request
            && (is_internal_stream(&target.name) || self.has_rows_for(target).await)
        {
            return Route::Local;
        }
        let deadline = Instant::now() + LEADER_WAIT;
        while !counters.is_unavailable.load(Relaxed) {
            if !counters.is_follower.load(Acquire) {
                return Route::Local;
            }
            // A client that is refused backs off for longer than an election takes, so wait while one is likely.
            let is_late = Instant::now() >= deadline;
            match self.state.upstream() {
                Some((upstream, is_silent)) if is_late || !is_silent => return Route::Forward(upstream),
                _ if is_late => return Route::Unavailable,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        Route::Unavailable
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
