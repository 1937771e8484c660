//! Rules for the sessions of a replicated broker.
//!
//! Clients give up after a refusal such as "no such stream". A node that was deposed without knowing it could give one
//! from outdated state, so the refusal waits until the node has appended to the replication log.

use streamcast_journal::{AdminJob, WriterJob};
use streamcast_proto::{OffsetQueryParam, PublisherProcessIdentity, RequestTarget, WebSocketCloseReason};
use streamcast_shards::{ConnId, ShardCommand};
use streamcast_sys::NodeRole;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::message::SessionInboxMessage;
use crate::stream_table::load_end_offset;

/// Maximum number of connections per shard that wait for the next check. Further ones are closed with 1013.
const MAX_WAITING_REFUSALS: usize = 1024;

/// The connections whose refusal waits for a leadership check. A shard has at most one check under way.
#[derive(Default)]
pub(super) struct PendingRefusals {
    checking: Vec<(ConnId, RequestTarget)>,
    /// Those that arrived after the current check was requested.
    waiting: Vec<(ConnId, RequestTarget)>,
}

impl PubSubSessionHandler {
    fn is_replicated(&self) -> bool {
        self.context.node.get().is_replicated()
    }

    /// The close reason for a stream or broker that stops. If another node may take the client, it is 1013, because
    /// 1001 ends a plain client's loop without an error.
    pub(super) fn stop_reason(&self) -> WebSocketCloseReason {
        let node = self.context.node.get();
        let is_node_affected = self.stopping || node.is_log_unavailable || node.is_follower();
        match self.is_replicated() && is_node_affected {
            _ if node.role == NodeRole::Relay => WebSocketCloseReason::UpstreamUnavailable,
            true => WebSocketCloseReason::LeaderUnavailable,
            false => WebSocketCloseReason::StreamStopping,
        }
    }

    /// Whether this node would refuse `target` for a reason that a later leader might not have.
    pub(super) fn needs_leadership_check(&self, target: &RequestTarget) -> bool {
        if target.multiplex || !self.is_replicated() || self.stopping || self.context.node.get().is_log_unavailable {
            return false;
        }
        let Some(stream) = self.streams.find(&target.name) else { return true };
        if target.publish {
            return stream.retired.is_some() || stream.is_read_only_replica();
        }
        let end = load_end_offset(&stream.shared.end_offset);
        matches!((&target.offset, end), (Some(OffsetQueryParam::At(offset)), Some(end)) if *offset > end)
    }

    /// Decides on `target` after a leadership check that begins from now on.
    pub(super) fn defer_refusal(&mut self, engine: &mut PubSubShardEngine, id: ConnId, target: RequestTarget) {
        let is_follower = self.context.node.get().is_follower();
        if is_follower || self.refusals.waiting.len() >= MAX_WAITING_REFUSALS {
            return self.refuse(engine, id, &WebSocketCloseReason::LeaderUnavailable);
        }
        self.refusals.waiting.push((id, target));
        self.request_leadership_check(engine);
    }

    fn request_leadership_check(&mut self, engine: &mut PubSubShardEngine) {
        if !self.refusals.checking.is_empty() || self.refusals.waiting.is_empty() {
            return;
        }
        self.refusals.checking = std::mem::take(&mut self.refusals.waiting);
        let inbox = self.context.inboxes[self.context.shard].clone();
        let check = AdminJob::task(move |writer| {
            let is_leader = writer.confirm_leadership().is_ok();
            inbox.send(ShardCommand::App(SessionInboxMessage::LeadershipChecked { is_leader }), 0);
        });
        self.submit_job(engine, WriterJob::Admin(check));
    }

    pub(super) fn on_leadership_checked(&mut self, engine: &mut PubSubShardEngine, is_leader: bool) {
        for (id, target) in std::mem::take(&mut self.refusals.checking) {
            if engine.session(id).is_none() || engine.is_closing(id) {
                continue;
            }
            // The reason may be gone: a follower can show a row before the leader has committed it. The client must
            // then connect again, because its frames were ignored meanwhile.
            let begun = match is_leader && self.needs_leadership_check(&target) {
                true => self.begin(engine, id, (Ok(target), PublisherProcessIdentity::default())),
                false => Err(WebSocketCloseReason::LeaderUnavailable),
            };
            if let Err(reason) = begun {
                self.refuse(engine, id, &reason);
            }
        }
        self.request_leadership_check(engine);
    }

    /// Closes the connections that wait for a check. Those of the current check stay listed until it ends.
    pub(super) fn abandon_refusals(&mut self, engine: &mut PubSubShardEngine) {
        let waiting = std::mem::take(&mut self.refusals.waiting);
        for (id, _) in self.refusals.checking.iter().chain(&waiting) {
            self.close(engine, *id, &WebSocketCloseReason::LeaderUnavailable);
        }
    }

    /// Closes all connections, so that their clients try another node. Unanswered rows may still be stored.
    pub(super) fn on_log_unavailable(&mut self, engine: &mut PubSubShardEngine) {
        self.abandon_refusals(engine);
        for id in engine.open_connections() {
            if let Some(ConnectionSession::Publisher(publisher)) = engine.session(id) {
                publisher.detach_from_stream();
                self.close(engine, id, &WebSocketCloseReason::LeaderUnavailable);
            }
        }
        self.stop_subscribers(engine, None);
    }
}
