//! Multiplexed connections (docs/reference/subscriptions.md).
//!
//! The connection is a carrier, and each subscription is one of its channels. A channel has an ordinary subscriber
//! session, so only its start and its end are handled here.

use std::collections::{BTreeSet, HashMap, VecDeque};

use streamcast_auth::QuotaPermit;
use streamcast_proto::{
    KeyChange, MAX_REQUEST_BYTES, MULTIPLEX_GREETING, MultiplexOperation, MultiplexRequest, PublisherProcessIdentity,
    SubscriptionRequest, WebSocketCloseReason, is_internal_stream,
};
use streamcast_shards::{ConnId, ShardCommand};

use self::change::AppliedChange;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine, text_frame};
use crate::message::SessionInboxMessage;

mod change;
mod handover;
pub(crate) mod pattern;

/// Maximum number of subscriptions on one connection, and on one shard.
const MAX_SUBSCRIPTIONS: usize = 1_024;
const MAX_SHARD_SUBSCRIPTIONS: usize = 100_000;

/// State of a multiplexed connection.
#[derive(Default)]
pub struct CarrierSession {
    /// The channel of each subscription, by the client's id.
    subscriptions: HashMap<u32, ConnId>,
    /// A connection permit for each subscription but one, if quotas apply.
    permits: Vec<QuotaPermit>,
}

struct ChannelState {
    carrier: ConnId,
    /// The client's id of the subscription.
    number: u32,
    /// The request, with the current filter.
    request: SubscriptionRequest,
    /// The changes that wait until the subscriber has a position.
    changes: VecDeque<KeyChange>,
    /// The change with which the next session begins.
    applied: Option<AppliedChange>,
}

/// The subscriptions of a shard's multiplexed connections.
#[derive(Default)]
pub(crate) struct ChannelTable {
    by_conn: HashMap<ConnId, ChannelState>,
    /// The channels that have waiting changes.
    changing: BTreeSet<ConnId>,
    /// The channels with a pattern. Entries may be up to a second stale.
    patterns: Vec<ConnId>,
}

impl ChannelTable {
    pub(crate) fn contains(&self, id: ConnId) -> bool {
        self.by_conn.contains_key(&id)
    }
}

fn bad_request(detail: impl Into<String>) -> WebSocketCloseReason {
    WebSocketCloseReason::BadRequest { detail: detail.into() }
}

impl PubSubSessionHandler {
    pub(crate) fn begin_carrier(&mut self, engine: &mut PubSubShardEngine, id: ConnId, heartbeat_s: Option<u8>) {
        let Some(session) = engine.session(id) else { return };
        *session = ConnectionSession::Carrier(Box::default());
        engine.set_message_limit(id, MAX_REQUEST_BYTES);
        if !self.handover.finish_resuming(id) {
            engine.queue(id, text_frame(MULTIPLEX_GREETING));
        }
        heartbeat_s.into_iter().for_each(|interval_s| engine.start_heartbeats(id, interval_s, true));
    }

    /// Handles a message on the multiplexed connection `carrier`.
    pub(crate) fn on_request(&mut self, engine: &mut PubSubShardEngine, carrier: ConnId, message: &[u8]) {
        let MultiplexRequest { id: number, operation } = match MultiplexRequest::parse(message) {
            Ok(request) => request,
            Err(detail) => return self.close(engine, carrier, &bad_request(detail)),
        };
        let Some(ConnectionSession::Carrier(session)) = engine.session(carrier) else { return };
        match (operation, session.subscriptions.get(&number).copied()) {
            (MultiplexOperation::Subscribe(request), None) => self.subscribe(engine, carrier, number, request),
            (MultiplexOperation::Subscribe(_), Some(_)) => {
                self.close(engine, carrier, &bad_request(format!("the id {number} is in use")));
            }
            (MultiplexOperation::Change(change), Some(id)) => self.request_change(engine, id, change),
            (MultiplexOperation::Unsubscribe, Some(id)) => {
                engine.retract_pages(id, |_| true);
                self.close(engine, id, &WebSocketCloseReason::Unsubscribed);
            }
            // The subscription has ended, and its last message answers the request.
            (_, None) => {}
        }
        // Compiling a long filter takes milliseconds.
        if !self.handover.is_suspended {
            engine.yield_reading(carrier);
        }
    }

    fn subscribe(
        &mut self,
        engine: &mut PubSubShardEngine,
        carrier: ConnId,
        number: u32,
        request: SubscriptionRequest,
    ) {
        // A follower cannot serve every subscription, so the client must reach the leader.
        if self.context.node.get().is_follower() {
            return self.close(engine, carrier, &WebSocketCloseReason::LeaderUnavailable);
        }
        let is_shard_full = engine.channels() >= MAX_SHARD_SUBSCRIPTIONS;
        let Some(id) = engine.open_channel(carrier, number, ConnectionSession::Refused) else { return };
        let Some(ConnectionSession::Carrier(session)) = engine.session(carrier) else { return };
        session.subscriptions.insert(number, id);
        let admitted = match session.subscriptions.len() {
            // Refused subscriptions remain until their last message is sent, which this client does not allow.
            count if count > 2 * MAX_SUBSCRIPTIONS => {
                return self.close(engine, carrier, &bad_request("too many subscriptions"));
            }
            count if count > MAX_SUBSCRIPTIONS => {
                Err(bad_request(format!("a connection is limited to {MAX_SUBSCRIPTIONS} subscriptions")))
            }
            _ if is_shard_full => Err(WebSocketCloseReason::TryAgainLater),
            1 => Ok(()),
            _ => self.quotas.acquire_connection(carrier).map(|permit| session.permits.extend(permit)),
        };
        let checked = admitted.and_then(|()| request.target().map(drop).map_err(bad_request));
        let request = if checked.is_ok() { request } else { SubscriptionRequest::default() };
        self.channels
            .by_conn
            .insert(id, ChannelState { carrier, number, request, changes: VecDeque::new(), applied: None });
        self.refresh_streams();
        if let Err(reason) = checked.and_then(|()| self.authorize_channel(id)).and_then(|()| self.open(engine, id)) {
            self.refuse(engine, id, &reason);
        }
    }

    /// Applies the grants and quotas of its carrier to a channel.
    fn authorize_channel(&mut self, id: ConnId) -> Result<(), WebSocketCloseReason> {
        let Some(ChannelState { carrier, request, .. }) = self.channels.by_conn.get(&id) else { return Ok(()) };
        self.quotas.extend(*carrier, id);
        let stream = request.prefix().is_none().then_some(request.stream.as_str());
        let is_granted = self.grants.extend(&self.context.authenticator, (*carrier, id), stream);
        is_granted.then_some(()).ok_or(WebSocketCloseReason::AccessDenied)
    }

    /// Starts the session of an authorized channel, or first has a relay fetch its stream.
    fn open(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> Result<(), WebSocketCloseReason> {
        let Some(ChannelState { request, .. }) = self.channels.by_conn.get(&id) else { return Ok(()) };
        if let Some(prefix) = request.prefix() {
            self.begin_pattern(engine, id, prefix.to_owned());
            return Ok(());
        }
        let name = request.stream.as_str();
        if self.context.is_foreign_stream.as_ref().is_some_and(|is_foreign| is_foreign(name)) {
            return Err(bad_request("another replication group serves this stream; connect to one of its nodes"));
        }
        match (self.streams.find(name), &self.context.upstream) {
            // The leader has yet to take the stream over.
            (Some(stream), _) if stream.is_replica => return Err(WebSocketCloseReason::LeaderUnavailable),
            (None, Some(upstream)) if !is_internal_stream(name) => {
                let inbox = self.context.inboxes[self.context.shard].clone();
                let message =
                    move |outcome| ShardCommand::App(SessionInboxMessage::StreamRelayed { conn: id, outcome });
                upstream.request(name, Box::new(move |outcome| inbox.send(message(outcome), 0)));
            }
            _ => self.begin_channel(engine, id),
        }
        Ok(())
    }

    fn begin_channel(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        match self.channels.by_conn.get(&id).filter(|_| !engine.is_closing(id)).map(|state| state.request.target()) {
            Some(Ok(target)) => self.begin_or_refuse(engine, id, (Ok(target), PublisherProcessIdentity::default())),
            Some(Err(detail)) => self.refuse(engine, id, &bad_request(detail)),
            None => {}
        }
    }

    pub(crate) fn on_stream_relayed(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        outcome: Result<(), WebSocketCloseReason>,
    ) {
        match outcome {
            Ok(()) => self.begin_channel(engine, id),
            Err(reason) => self.refuse(engine, id, &reason),
        }
    }

    /// Frees the id and the permit of a subscription that has ended. Returns `false` if `id` was no channel.
    pub(crate) fn on_channel_closed(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let Some(state) = self.channels.by_conn.remove(&id) else { return false };
        if let Some(ConnectionSession::Carrier(session)) = engine.session(state.carrier) {
            session.subscriptions.remove(&state.number);
            session.permits.truncate(session.subscriptions.len().saturating_sub(1));
        }
        true
    }
}
