//! Suspends sessions, exports them for an upgrade in place, and resumes them in the new program.
//!
//! A session is described by its request target and its position. The new program starts it from those like a new one,
//! but without a greeting.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, mpsc};

use streamcast_auth::PrincipalIdentity;
use streamcast_proto::{PublisherProcessIdentity, RequestTarget, WebSocketCloseReason};
use streamcast_shards::{ConnId, DetachedConnection, OpaqueUpgradeAuthorization, UpgradeRequest};

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::grants::WebSocketAdmission;

/// Close code and reason for a connection that cannot be handed over.
pub const UPGRADE_CLOSE: (u16, &str) = (1012, "broker upgraded");

/// Length up to which a request target is kept, in addition to its filter and columns, which have a memory budget.
const MAX_TARGET_BYTES: usize = 1024;

/// Output that any connection may hand over.
const FREE_OUTPUT_BYTES: usize = 4 << 10;

/// Further output that one shard copies, at most. Beyond it, connections are closed without their queued rows.
const MAX_OUTPUT_BYTES: u64 = 64 << 20;

/// A step of an upgrade in place, sent to every shard.
#[derive(Debug)]
pub enum HandoverStep {
    /// Stop reading publishers. The shard replies whether all their frames are answered, and all live-only rows are
    /// sent that sockets would accept. Repeat it until then, which also makes progress.
    Suspend(mpsc::Sender<bool>),
    /// Remove all connections and reply with them. `None` stands for one that was dropped without a close frame.
    Export(mpsc::Sender<Vec<Option<ExportedConnection>>>),
    /// Read the publishers again. Those from a [`ResumedSession`] wait for this, so that no live-only row precedes its
    /// subscribers.
    Resume,
}

/// A connection that has left its shard.
#[derive(Debug)]
pub struct ExportedConnection {
    /// The socket and its buffered bytes.
    pub transport: DetachedConnection,
    /// The state in which it continues.
    pub state: ExportedState,
}

/// The state of an [`ExportedConnection`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExportedState {
    /// No request has been answered yet.
    Accepted,
    /// An open WebSocket.
    Open(Box<ExportedSession>),
    /// Only the output remains to be sent, which ends with a close frame.
    Closing,
}

/// A publisher or subscriber session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedSession {
    /// The request target as it was sent.
    pub target: Vec<u8>,
    /// The publishing process.
    pub run: PublisherProcessIdentity,
    /// `None` without a policy.
    pub principal: Option<PrincipalIdentity>,
    /// Address of the client after trusted proxies, if a policy or a quota needed it.
    pub client: Option<IpAddr>,
    /// `None` if the greeting has not been sent.
    pub position: Option<SessionPosition>,
}

/// The point at which a greeted session continues. A publisher needs no fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SessionPosition {
    /// First offset that the subscriber of a durable stream has not been sent.
    pub next_offset: Option<i64>,
    /// The subscriber's `since` time, in microseconds since the Unix epoch, if it selects rows by event time.
    pub since_us: Option<i64>,
    /// The subscriber's `until` time, in microseconds since the Unix epoch.
    pub until_us: Option<i64>,
}

/// The state with which a shard continues an [`ExportedSession`].
pub struct ResumedSession {
    /// The grant and the quota permit, under this program's policy.
    pub admission: Arc<WebSocketAdmission>,
    /// See [`ExportedSession::position`].
    pub position: Option<SessionPosition>,
    /// See [`DetachedConnection::output`].
    pub output: Vec<u8>,
}

impl ResumedSession {
    /// Wraps the state for an upgrade request.
    #[must_use]
    pub fn attach(self) -> OpaqueUpgradeAuthorization {
        OpaqueUpgradeAuthorization(Arc::new(self))
    }

    pub(super) fn of(head: &UpgradeRequest) -> Option<&Self> {
        head.auth.as_ref()?.0.downcast_ref()
    }
}

/// The requests of a shard's open connections.
#[derive(Default)]
pub(super) struct HandoverTable {
    requests: HashMap<ConnId, (Box<[u8]>, PublisherProcessIdentity)>,
    /// Resumed sessions that have not reached the step at which a new one is greeted.
    resuming: HashMap<ConnId, SessionPosition>,
    /// Whether publishers must not be read.
    pub(super) is_suspended: bool,
}

impl HandoverTable {
    /// Records the request of a new connection, and restores the output of a resumed one.
    pub(super) fn insert(
        &mut self,
        engine: &mut PubSubShardEngine,
        (id, head): (ConnId, &UpgradeRequest),
        raw_target: Vec<u8>,
        (target, run): (Option<&RequestTarget>, PublisherProcessIdentity),
    ) {
        let budgeted_bytes = target.map_or(0, |target| {
            target.filter.as_ref().map_or(0, |it| it.text().len()) + target.columns.as_ref().map_or(0, String::len)
        });
        // Percent-encoding triples a byte.
        if raw_target.len() <= MAX_TARGET_BYTES + 3 * budgeted_bytes {
            self.requests.insert(id, (raw_target.into(), run));
        }
        if let Some(resumed) = ResumedSession::of(head) {
            self.is_suspended = true;
            self.resuming.extend(resumed.position.map(|position| (id, position)));
            engine.queue_detached_output(id, resumed.output.clone());
        }
    }

    pub(super) fn remove(&mut self, id: ConnId) {
        self.requests.remove(&id);
        self.resuming.remove(&id);
    }

    /// Returns the position of a resumed session that has not started yet.
    pub(super) fn position(&self, id: ConnId) -> Option<SessionPosition> {
        self.resuming.get(&id).copied()
    }

    /// Makes the session that is about to begin on `id` continue at `position`.
    pub(super) fn resume(&mut self, id: ConnId, position: SessionPosition) {
        self.resuming.insert(id, position);
    }

    /// Records that a session starts. Returns whether it is resumed, and so has had its greeting.
    pub(super) fn finish_resuming(&mut self, id: ConnId) -> bool {
        self.resuming.remove(&id).is_some()
    }
}

/// The reason that a session cannot continue in another process.
pub(super) enum UnresumableSession {
    /// It is closed with [`UPGRADE_CLOSE`].
    Reconnect,
    /// It was about to be closed anyway.
    Closing(WebSocketCloseReason),
    /// A frame may be stored but is not answered. A close frame would imply the opposite, so none is sent.
    Unanswered,
}

impl PubSubSessionHandler {
    pub(super) fn on_handover_step(&mut self, engine: &mut PubSubShardEngine, step: HandoverStep) {
        // A reply fails only if the broker has stopped waiting for it.
        match step {
            HandoverStep::Suspend(reply) => {
                self.handover.is_suspended = true;
                let mut is_settled = true;
                for id in engine.open_connections() {
                    is_settled &= self.suspend_publisher(engine, id);
                }
                let mut live_feeds = self.hubs.iter().filter(|hub| !hub.stream.durable()).flat_map(|hub| hub.feeds());
                let _ = reply.send(is_settled && !live_feeds.any(|feed| engine.has_sendable_over(feed, 0)));
            }
            HandoverStep::Export(reply) => {
                for stream in 0..self.hubs.len() {
                    self.send_conflated(engine, stream as u32);
                }
                let mut budget_bytes = MAX_OUTPUT_BYTES.min(engine.max_shard_backlog_bytes() / 2) as usize;
                let connections = engine.all_connections().into_iter();
                let _ = reply.send(connections.map(|id| self.export(engine, id, &mut budget_bytes)).collect());
            }
            HandoverStep::Resume => {
                self.handover.is_suspended = false;
                engine.open_connections().into_iter().for_each(|id| self.resume_if_allowed(engine, id));
            }
        }
    }

    /// Removes one connection from the shard. Returns `None` if it is dropped, as in a crash.
    fn export(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        budget_bytes: &mut usize,
    ) -> Option<ExportedConnection> {
        let mut requests = Vec::new();
        let position = match engine.session(id) {
            None => {
                let transport = engine.detach_with_buffers(id)?;
                return Some(ExportedConnection { transport, state: ExportedState::Accepted });
            }
            Some(ConnectionSession::Publisher(publisher)) => publisher.position(),
            Some(ConnectionSession::Subscriber(it)) if it.awaits_replay_end() => Err(UnresumableSession::Reconnect),
            Some(ConnectionSession::Subscriber(_)) => self.leave_for_handover(engine, id),
            Some(ConnectionSession::Carrier(_)) => {
                requests = self.export_subscriptions(engine, id);
                Ok(Some(SessionPosition::default()))
            }
            Some(_) => Err(UnresumableSession::Reconnect),
        };
        let fits = |engine: &PubSubShardEngine| engine.queued_bytes(id) <= FREE_OUTPUT_BYTES + *budget_bytes;
        let request = self.handover.requests.remove(&id).filter(|_| engine.is_transferable(id) && fits(engine));
        let mut is_dropped = false;
        let state = match (position, request) {
            (Ok(position), Some((target, run))) => {
                let (principal, client) = self.grants.identity(id).unzip();
                let client = client.flatten().or_else(|| self.quotas.client(id));
                let position = position.or(self.handover.position(id));
                ExportedState::Open(Box::new(ExportedSession {
                    target: target.into(),
                    run,
                    principal,
                    client,
                    position,
                }))
            }
            (position, _) => {
                match position {
                    Err(UnresumableSession::Closing(reason)) => self.close(engine, id, &reason),
                    Err(UnresumableSession::Unanswered) => is_dropped = !engine.is_closing(id),
                    _ => engine.close(id, UPGRADE_CLOSE.0, UPGRADE_CLOSE.1),
                }
                // The next program could not withdraw a durable stream's rows if they were erased.
                let keeps_rows = fits(engine)
                    && matches!(engine.session(id), Some(ConnectionSession::Subscriber(it)) if !it.stream().durable());
                if !keeps_rows {
                    engine.retract_final_frames(id);
                }
                ExportedState::Closing
            }
        };
        if is_dropped || !fits(engine) {
            engine.abort(id);
            return None;
        }
        *budget_bytes -= engine.queued_bytes(id).saturating_sub(FREE_OUTPUT_BYTES);
        let mut transport = engine.detach_with_buffers(id)?;
        if state == ExportedState::Closing {
            transport.input = Vec::new();
        } else {
            transport.input.splice(..0, requests);
        }
        Some(ExportedConnection { transport, state })
    }
}
