//! The broker's [`App`] implementation, which routes connections and inter-thread messages to publisher and subscriber
//! sessions.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::{AppendRequest, WriterJob};
use streamcast_proto::{
    CONTROL_SUBPROTOCOL, InvalidRequestTarget, MAX_CLOSE_REASON_BYTES, OPCODE_TEXT, PublishFrameParser,
    PublisherProcessIdentity, RUN_HEADER, RequestTarget, RowFieldIndex, WebSocketCloseReason, is_managed_name,
    parse_target, push_frame,
};
use streamcast_shards::{
    App, ConnId, DisconnectCause, LaggingSubscriber, ShardCommand, ShardEngine, UpgradeDecision, UpgradeRequest,
    WebSocketViolation, negotiate_deflate, select_subprotocol,
};
use streamcast_sys::{LogRateLimiter, ShardCounters, WebSocketCloseCause};

use crate::dependencies::SessionDependencies;
use crate::feed_budget::{FilteredFeedBudget, ShardMemoryUsage};
use crate::filter_budget::FilterMemoryBudget;
use crate::grants::ConnectionGrantTable;
use crate::handover::HandoverTable;
use crate::hub::{ShardSubscriptionStatus, StreamFanoutHub};
use crate::inspection::DropLogLimiter;
use crate::job_batch::WriterJobBatch;
use crate::leadership::PendingRefusals;
use crate::message::{GlobalConnectionId, LIVE_ORIGIN_NONE, SessionInboxMessage};
use crate::metrics::close_cause;
use crate::multiplex::pattern::PatternSession;
use crate::multiplex::{CarrierSession, ChannelTable};
use crate::output::is_compressible;
use crate::publisher::PublisherSession;
use crate::quotas::ConnectionQuotaTable;
use crate::stream_table::{ServedStream, ServedStreamsSnapshot};
use crate::subscriber::SubscriberSession;

/// The shard engine, instantiated for broker sessions.
pub(crate) type PubSubShardEngine = ShardEngine<ConnectionSession>;

/// Application state of one WebSocket connection.
pub enum ConnectionSession {
    /// The WebSocket upgrade is complete, but the connection has not been attached to a stream yet.
    Opening(Box<(Result<RequestTarget, InvalidRequestTarget>, PublisherProcessIdentity)>),
    /// A connection that publishes rows.
    Publisher(Box<PublisherSession>),
    /// A connection that receives rows.
    Subscriber(Box<SubscriberSession>),
    /// A multiplexed connection. Each of its subscriptions is a channel with a session of its own.
    Carrier(Box<CarrierSession>),
    /// A subscription to the names of the streams that match a pattern.
    Pattern(Box<PatternSession>),
    /// The session has ended and only the close frame remains to be sent.
    Refused,
    /// A subscriber that was dropped as too slow and is already counted as closed in the metrics. Only its queued
    /// output remains to be sent.
    Dropped,
}

impl ConnectionSession {
    fn is_dropped(&self) -> bool {
        matches!(self, Self::Subscriber(subscriber) if subscriber.is_dropped) || matches!(self, Self::Dropped)
    }
}

/// The publisher and subscriber sessions of one shard.
pub struct PubSubSessionHandler {
    pub(super) context: SessionDependencies,
    /// This shard's snapshot of the served streams. `hubs` holds each stream's fan-out state at the same index.
    pub(super) streams: Arc<ServedStreamsSnapshot>,
    pub(super) streams_version: u64,
    /// Value of the broker-wide counter of row erasures when this shard last checked for new ones.
    pub(super) erasures_seen: u64,
    /// Set at broker shutdown: committed rows of durable streams that are still in the shard's inbox are discarded
    /// instead of sent.
    pub(super) skips_blocks: bool,
    pub(super) hubs: Vec<StreamFanoutHub>,
    /// Indexes of the streams that may have [conflation timers or filter cleanup](StreamFanoutHub::has_timed_work) pending.
    pub(super) timed_streams: BTreeSet<u32>,
    pub(super) filter_budget: FilterMemoryBudget,
    pub(super) feed_budget: Rc<FilteredFeedBudget>,
    pub(super) memory_usage: ShardMemoryUsage,
    pub(super) parser: PublishFrameParser,
    pub(super) index: RowFieldIndex,
    /// Scratch buffer for encoding replies.
    pub(super) scratch: Vec<u8>,
    pub(super) stopping: bool,
    pub(super) grants: ConnectionGrantTable,
    pub(super) quotas: ConnectionQuotaTable,
    pub(super) handover: HandoverTable,
    /// Live-only streams on which this shard currently applies [backpressure](super::backpressure).
    pub(super) backpressured_streams: Vec<u32>,
    /// Memory used by this shard's conflation buffers (the latest unsent row per key), sampled once per second.
    pub(super) conflated_bytes: u64,
    /// Rate limiter for the warning that a subscriber closed with WebSocket code 1009 (message too big).
    too_large_log: LogRateLimiter,
    pub(super) drop_log: DropLogLimiter,
    pub(super) refusals: PendingRefusals,
    /// Subscribers that requested progress messages. Entries may be up to a second stale.
    pub(super) progress_subscribers: Vec<ConnId>,
    /// Subscribers that requested position notices. Entries may be up to a second stale.
    pub(super) position_subscribers: Vec<ConnId>,
    pub(super) channels: ChannelTable,
    job_batch: WriterJobBatch,
}

impl PubSubSessionHandler {
    /// Creates the application for one shard.
    #[must_use]
    pub fn new(context: SessionDependencies) -> Self {
        let (streams, memory) = (context.streams.current(), &context.process.memory);
        let mut app = Self {
            filter_budget: FilterMemoryBudget::new(
                context.max_shard_filter_bytes,
                context.inboxes.len(),
                Arc::clone(memory),
            ),
            feed_budget: Rc::new(FilteredFeedBudget::new(Arc::clone(memory), context.inboxes.len())),
            memory_usage: ShardMemoryUsage::new(memory),
            job_batch: WriterJobBatch::new(context.shares_core),
            context,
            streams,
            streams_version: 0,
            erasures_seen: 0,
            skips_blocks: false,
            hubs: Vec::new(),
            timed_streams: BTreeSet::new(),
            parser: PublishFrameParser::new(),
            index: RowFieldIndex::new(),
            scratch: Vec::new(),
            stopping: false,
            grants: ConnectionGrantTable::default(),
            quotas: ConnectionQuotaTable::default(),
            handover: HandoverTable::default(),
            too_large_log: LogRateLimiter::default(),
            drop_log: DropLogLimiter::default(),
            backpressured_streams: Vec::new(),
            conflated_bytes: 0,
            refusals: PendingRefusals::default(),
            progress_subscribers: Vec::new(),
            position_subscribers: Vec::new(),
            channels: ChannelTable::default(),
        };
        app.refresh_streams();
        app
    }

    /// Refreshes this shard's snapshot of the served streams, and creates the fan-out state of any new stream.
    pub(super) fn refresh_streams(&mut self) {
        if self.context.streams.refresh(&mut self.streams_version, &mut self.streams) {
            let (known, new) = self.streams.entries().split_at(self.hubs.len());
            for (hub, stream) in self.hubs.iter_mut().zip(known).filter(|(hub, it)| !Arc::ptr_eq(&hub.stream, it)) {
                hub.stream = Arc::clone(stream);
            }
            self.hubs.extend(new.iter().map(|it| StreamFanoutHub::new(Arc::clone(it), Rc::clone(&self.feed_budget))));
        }
    }

    pub(super) fn token(&self, conn: ConnId) -> u64 {
        GlobalConnectionId { shard: self.context.shard, conn }.to_word()
    }

    /// Queues a job for the writer. It is submitted in the next loop iteration, or immediately if the batch is full.
    pub(super) fn submit_job(&mut self, engine: &mut PubSubShardEngine, job: WriterJob) {
        if self.job_batch.push(job) {
            self.flush_jobs();
        } else {
            engine.request_iteration();
        }
    }

    /// Tries to merge an append request into the last job batched for the journal writer; see
    /// [`WriterJobBatch::merge`].
    #[expect(
        clippy::result_large_err,
        reason = "the error returns the request unchanged; boxing it would allocate per frame"
    )]
    pub(super) fn merge(&mut self, append: AppendRequest) -> Result<(), AppendRequest> {
        if self.job_batch.merge(append)? {
            self.flush_jobs();
        }
        Ok(())
    }

    /// Submits the jobs that this shard has batched to the journal writer.
    fn flush_jobs(&mut self) {
        let jobs = self.job_batch.take();
        if jobs.is_empty() {
            return;
        }
        if let Err(jobs) = self.context.jobs.send_all(jobs) {
            // The journal writer has stopped, so just release the jobs' queue capacity. No replies are needed: the
            // writer stops only after all publishers were closed.
            jobs.into_iter().for_each(|job| self.release_unsent_job(job));
        }
    }

    pub(super) fn counters(&self) -> &ShardCounters {
        &self.context.process.metrics.shards[self.context.shard]
    }

    pub(super) fn count_closed(&self, cause: WebSocketCloseCause) {
        self.counters().closed_total[cause as usize].fetch_add(1, Relaxed);
    }

    /// Closes a connection with a protocol close reason (docs/reference/protocol.md, "Close codes").
    pub(super) fn close(&self, engine: &mut PubSubShardEngine, id: ConnId, reason: &WebSocketCloseReason) {
        engine.close(id, reason.code(), &reason.reason());
    }

    /// Closes a connection instead of sending its greeting.
    pub(super) fn refuse(&mut self, engine: &mut PubSubShardEngine, id: ConnId, reason: &WebSocketCloseReason) {
        self.end_session(engine, id);
        self.close(engine, id, reason);
    }

    /// Ends a connection's publisher or subscriber session, so that only its close frame remains to be sent. Returns
    /// the session if it was a subscriber.
    pub(super) fn end_session(&mut self, engine: &mut PubSubShardEngine, id: ConnId) -> Option<Box<SubscriberSession>> {
        let session = engine.session(id)?;
        let ended = if session.is_dropped() { ConnectionSession::Dropped } else { ConnectionSession::Refused };
        let ConnectionSession::Subscriber(subscriber) = std::mem::replace(session, ended) else { return None };
        self.hubs[subscriber.stream().index as usize].subscribers.remove(&id);
        Some(subscriber)
    }

    /// Resolves a request target to a stream, with the checks in protocol order (docs/reference/protocol.md,
    /// "Handshake").
    fn route(&self, id: ConnId, target: &RequestTarget) -> Result<Arc<ServedStream>, WebSocketCloseReason> {
        if let Some(stream) = self.streams.find(&target.name).filter(|stream| !stream.is_losing_rows()) {
            return Ok(Arc::clone(stream));
        }
        // Only the upstream server can say that a stream does not exist.
        if self.context.relay.is_some() {
            return Err(WebSocketCloseReason::UpstreamUnavailable);
        }
        if self.streams.is_reserved(&target.name) {
            return Err(WebSocketCloseReason::StreamStopping);
        }
        if !is_managed_name(&target.name) {
            let detail =
                if target.name.is_empty() { "the address names no stream" } else { "this is not a stream's name" };
            return Err(WebSocketCloseReason::BadRequest { detail: detail.to_owned() });
        }
        let names = self.streams.listed_names.iter().filter(|name| self.grants.allows_stream(id, name));
        // The "no such stream" close reason lists stream names. Each takes at least a byte, so collecting more names
        // than the reason's byte limit would be wasted.
        let serves = self
            .streams
            .limits
            .lists_names
            .then(|| names.take(MAX_CLOSE_REASON_BYTES).map(ToString::to_string).collect());
        Err(WebSocketCloseReason::NoSuchStream { serves })
    }

    pub(super) fn begin_or_refuse(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        (target, run): (Result<RequestTarget, InvalidRequestTarget>, PublisherProcessIdentity),
    ) {
        let target = match target {
            Ok(target) if self.needs_leadership_check(&target) => return self.defer_refusal(engine, id, target),
            target => target,
        };
        if let Err(reason) = self.begin(engine, id, (target, run)) {
            self.refuse(engine, id, &reason);
        }
    }

    pub(super) fn begin(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        (parsed, run): (Result<RequestTarget, InvalidRequestTarget>, PublisherProcessIdentity),
    ) -> Result<(), WebSocketCloseReason> {
        if self.stopping || self.context.node.get().is_log_unavailable {
            return Err(self.stop_reason());
        }
        let target = parsed.map_err(|bad| WebSocketCloseReason::BadRequest { detail: bad.detail })?;
        if target.shared_memory && !target.publish && !self.channels.contains(id) {
            engine.allow_rings(id);
        }
        if target.multiplex {
            self.begin_carrier(engine, id, target.heartbeat_s);
            return Ok(());
        }
        let stream = self.route(id, &target)?;
        if target.publish {
            if stream.is_read_only_replica() {
                return Err(WebSocketCloseReason::LeaderUnavailable);
            }
            if let Some((at_us, end_offset)) = stream.retired {
                return Err(WebSocketCloseReason::StreamRetired { at_us, end_offset });
            }
            if stream.view.is_some() {
                let detail = "the stream is a view; publish to its source".to_owned();
                return Err(WebSocketCloseReason::BadRequest { detail });
            }
            // Clients retry after this close code, and may then reach the stream's new owner.
            if stream.shared.status.get().is_fenced {
                return Err(WebSocketCloseReason::StreamStopping);
            }
            self.begin_publisher(engine, id, stream, target, run)
        } else {
            self.begin_subscriber(engine, id, stream, target)
        }
    }

    /// Requests that a stream's new rows be delivered to this shard, unless that is already requested.
    pub(super) fn request_blocks(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        let hub = &mut self.hubs[stream as usize];
        if hub.interest != ShardSubscriptionStatus::Off {
            return;
        }
        hub.interest = ShardSubscriptionStatus::Requested;
        if !self.send_interest(engine, stream, true) {
            self.on_interest_confirmed(engine, stream, None);
        }
    }

    pub(super) fn send_to_shard(&self, shard: usize, message: SessionInboxMessage, bytes: usize) {
        self.context.inboxes[shard].send(ShardCommand::App(message), bytes);
    }

    fn on_interest_confirmed(&mut self, engine: &mut PubSubShardEngine, stream: u32, end_offset: Option<i64>) {
        let hub = &mut self.hubs[stream as usize];
        hub.interest = ShardSubscriptionStatus::On;
        hub.frontier = end_offset;
        self.attach_waiting(engine, stream);
    }

    pub(super) fn handle_lagging(&mut self, engine: &mut PubSubShardEngine, lagging: Vec<LaggingSubscriber>) {
        for lagging in lagging {
            self.on_subscriber_lagging(engine, lagging);
        }
    }

    /// Flushes a stream's pending conflated rows. A subscriber that leaves a feed computes its resume offset from the
    /// feed's contents.
    pub(super) fn send_conflated(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        if let Some(hub) = self.hubs.get_mut(stream as usize) {
            let lagging = hub.send_conflated(engine, true);
            self.handle_lagging(engine, lagging);
        }
    }

    fn stop_publishers(&mut self, engine: &mut PubSubShardEngine, stream: Option<u32>) {
        if stream.is_none() {
            self.stopping = true;
            engine.shorten_head_timeouts();
            self.abandon_refusals(engine);
        }
        for id in engine.open_connections() {
            if let Some(ConnectionSession::Publisher(publisher)) = engine.session(id)
                && stream.is_none_or(|stream| publisher.stream.index == stream)
            {
                self.end_publisher(engine, id, self.stop_reason());
            }
        }
        self.flush_jobs();
    }
}

impl App for PubSubSessionHandler {
    type Session = ConnectionSession;
    type Remote = SessionInboxMessage;

    fn is_trusted_proxy(&self, peer: std::net::IpAddr) -> bool {
        self.context.authenticator.is_trusted_proxy(peer)
    }

    fn admit(&mut self, engine: &mut PubSubShardEngine, id: ConnId, head: &mut UpgradeRequest) -> UpgradeDecision {
        self.refresh_streams();
        let admission = self.authorize_upgrade(engine, id, head);
        if self.context.compression && matches!(admission, UpgradeDecision::Accept) && is_compressible(&head.target) {
            head.extension = negotiate_deflate(head.values("sec-websocket-extensions"));
        }
        admission
    }

    fn opened(&mut self, engine: &mut PubSubShardEngine, id: ConnId, head: &UpgradeRequest) -> ConnectionSession {
        self.grants.insert(id, head);
        self.quotas.insert(id, head);
        if let Some(account) = self.quotas.account(id) {
            engine.set_client(id, account.client_id());
        }
        let run = head.values(RUN_HEADER).find_map(PublisherProcessIdentity::parse).unwrap_or_default();
        let mut raw_target = head.target.clone();
        if select_subprotocol(head.values("sec-websocket-protocol"), &head.target) == Some(CONTROL_SUBPROTOCOL) {
            raw_target.push(if raw_target.contains(&b'?') { b'&' } else { b'?' });
            raw_target.extend_from_slice(b"control=replay_end");
        }
        let target = parse_target(&raw_target);
        self.handover.insert(engine, (id, head), raw_target, (target.as_ref().ok(), run));
        ConnectionSession::Opening(Box::new((target, run)))
    }

    fn started(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        self.refresh_streams();
        engine.set_message_limit(id, self.streams.limits.transport_max_bytes as usize);
        let Some(session) = engine.session(id) else { return };
        let ConnectionSession::Opening(parsed) = std::mem::replace(session, ConnectionSession::Refused) else { return };
        let (target, run) = *parsed;
        self.begin_or_refuse(engine, id, (target, run));
    }

    fn message(&mut self, engine: &mut PubSubShardEngine, id: ConnId, payload: &mut [u8], _text: bool) {
        // Messages from subscribers are ignored (docs/reference/protocol.md, "Transport").
        match engine.session(id) {
            Some(ConnectionSession::Publisher(_)) => self.publish(engine, id, payload),
            Some(ConnectionSession::Carrier(_)) => self.on_request(engine, id, payload),
            _ => {}
        }
    }

    fn violation(&mut self, engine: &mut PubSubShardEngine, id: ConnId, violation: WebSocketViolation) {
        let reason = match violation {
            WebSocketViolation::Protocol(detail) => {
                tracing::debug!(detail, "WebSocket protocol violation");
                WebSocketCloseReason::ProtocolError
            }
            WebSocketViolation::NotUtf8 => WebSocketCloseReason::InvalidUtf8,
            WebSocketViolation::Unfinished => WebSocketCloseReason::IncompleteMessage,
            WebSocketViolation::TooBig { size_bytes } => match engine.session(id) {
                Some(ConnectionSession::Publisher(publisher)) => self.too_big(&publisher.stream, size_bytes),
                _ => WebSocketCloseReason::FrameTooLarge,
            },
        };
        match engine.session(id) {
            Some(ConnectionSession::Publisher(_)) => self.end_publisher(engine, id, reason),
            _ => self.close(engine, id, &reason),
        }
    }

    fn peer_closed(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        // Warn about close code 1009 (message too big): a client that reconnects automatically would silently fail on
        // the same row forever.
        if engine.peer_close_code(id) == Some(1009)
            && let Some(ConnectionSession::Subscriber(subscriber)) = engine.session(id)
            && self.too_large_log.is_due(Instant::now())
        {
            let stream = subscriber.stream().name.as_str();
            tracing::warn!(stream, "subscriber closed with 1009: a row exceeds the client's max_size");
        }
        match engine.session(id) {
            Some(ConnectionSession::Publisher(_)) => self.on_publisher_close(engine, id),
            _ => engine.echo_close(id),
        }
    }

    fn closed(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        session: ConnectionSession,
        ended: DisconnectCause,
    ) {
        self.grants.remove(id);
        self.quotas.remove(id);
        self.handover.remove(id);
        let is_channel = self.on_channel_closed(engine, id);
        if !session.is_dropped() && !is_channel {
            self.count_closed(close_cause(ended));
        }
        match session {
            ConnectionSession::Publisher(publisher) => self.on_publisher_removed(engine, id, *publisher),
            ConnectionSession::Subscriber(mut subscriber) => {
                self.hubs[subscriber.stream().index as usize].subscribers.remove(&id);
                subscriber.detach_from_stream();
            }
            _ => {}
        }
    }

    fn resumed(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        self.retry_backpressured(engine, id);
    }

    fn drained(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        self.next_page(engine, id);
    }

    fn remote(&mut self, engine: &mut PubSubShardEngine, message: SessionInboxMessage) {
        self.refresh_streams();
        match message {
            SessionInboxMessage::Commit { blocks, outcomes } => {
                for (stream, block) in blocks {
                    let Some(is_durable) = self.hubs.get(stream as usize).map(|hub| hub.stream.durable()) else {
                        continue;
                    };
                    if is_durable {
                        self.append_durable(engine, stream, &block);
                    } else {
                        self.append(engine, stream, &block);
                        self.check_backpressure(engine, stream, block.frames.len());
                        self.release_fanout_bytes(stream, block.frames.len());
                    }
                    self.attach_waiting(engine, stream);
                }
                self.on_outcomes(engine, outcomes);
            }
            SessionInboxMessage::Skipped { stream, end_offset } => {
                if (stream as usize) < self.hubs.len() {
                    self.skip_block(engine, stream, end_offset);
                    self.attach_waiting(engine, stream);
                }
            }
            SessionInboxMessage::InterestConfirmed { stream, end_offset } => {
                self.on_interest_confirmed(engine, stream, end_offset)
            }
            SessionInboxMessage::Interest { stream, shard, on } => {
                let hub = &mut self.hubs[stream as usize];
                hub.interested_shards.retain(|other| *other != shard);
                if on {
                    hub.interested_shards.push(shard);
                    self.send_to_shard(shard, SessionInboxMessage::InterestConfirmed { stream, end_offset: None }, 0);
                }
            }
            SessionInboxMessage::Live(live) if live.origin == LIVE_ORIGIN_NONE => self.sequence_live_rows(engine, live),
            SessionInboxMessage::Live(live) => {
                let (stream, bytes) = (live.stream, live.rows.body.len());
                self.sequence_live_rows(engine, live);
                self.release_fanout_bytes(stream, bytes);
            }
            SessionInboxMessage::Claimed { conn, mark } => self.on_claimed(engine, conn, mark),
            SessionInboxMessage::ClaimFailed { conn, detail } => {
                tracing::error!(detail, "cannot read a publisher's mark");
                self.close(engine, conn, &WebSocketCloseReason::InternalError);
            }
            SessionInboxMessage::ClaimDenied { conn } => self.on_claim_denied(engine, conn),
            SessionInboxMessage::ClaimOverQuota { conn } => self.on_claim_over_quota(engine, conn),
            SessionInboxMessage::CredentialChecked { conn } => {
                self.grants.checked.insert(conn);
                engine.retry_admission(conn);
            }
            SessionInboxMessage::Superseded { conn } => {
                if let Some(ConnectionSession::Publisher(publisher)) = engine.session(conn) {
                    publisher.detach_from_stream();
                }
                self.close(engine, conn, &WebSocketCloseReason::Superseded);
            }
            SessionInboxMessage::CapacityAvailable { stream } => self.retry_waiting_publishers(engine, stream),
            SessionInboxMessage::Resolved { conn, resolution } => self.on_resolved(engine, conn, resolution),
            SessionInboxMessage::Page { conn, page } => self.on_page(engine, conn, page),
            SessionInboxMessage::Erasures { conn, until, page } => self.on_erasures(engine, conn, until, page),
            SessionInboxMessage::StreamRelayed { conn, outcome } => self.on_stream_relayed(engine, conn, outcome),
            SessionInboxMessage::Range { conn, event } => self.on_range_event(engine, conn, event),
            SessionInboxMessage::Query(query) => self.answer(engine, query),
            SessionInboxMessage::StopPublishers { stream, done } => {
                self.stop_publishers(engine, stream);
                drop(done);
            }
            SessionInboxMessage::StopSubscribers { stream } => self.stop_subscribers(engine, stream),
            SessionInboxMessage::ReleaseStream { stream, lease } => {
                self.hubs[stream as usize].index_lease = Some(lease)
            }
            SessionInboxMessage::LeadershipChecked { is_leader } => self.on_leadership_checked(engine, is_leader),
            SessionInboxMessage::LogUnavailable => self.on_log_unavailable(engine),
            SessionInboxMessage::Tap { stream, tap } => self.add_tap(stream, tap),
            SessionInboxMessage::Handover(step) => self.on_handover_step(engine, step),
            SessionInboxMessage::DiscardBlocks => self.skips_blocks = true,
        }
    }

    fn alarm(&mut self, engine: &mut PubSubShardEngine) {
        self.send_due(engine);
        self.resume_throttled(engine);
        self.remove_unused_filters(engine);
    }

    fn before_send(&mut self, engine: &mut PubSubShardEngine) {
        self.apply_announced_erasures(engine);
        self.apply_waiting_changes(engine);
    }

    fn input_processed(&mut self) {
        self.flush_jobs();
    }

    fn tick(&mut self, engine: &mut PubSubShardEngine) {
        self.clean_up_streams(engine);
        self.remove_unused_filters(engine);
        self.measure_backpressured(engine);
        self.measure_lag(engine);
        self.report_progress(engine);
        self.report_positions(engine);
        self.report_matching_streams(engine);
        self.close_expired_sessions(engine);
        self.conflated_bytes = self.hubs.iter().map(StreamFanoutHub::conflated_bytes).sum::<usize>() as u64;
    }

    fn iteration_finished(&mut self, engine: &mut PubSubShardEngine, busy_time: Duration) {
        self.relieve_backpressure(engine);
        self.export_metrics(engine, busy_time);
    }
}

/// Encodes `payload` as a WebSocket text frame.
pub(super) fn text_frame(payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(payload.len() + 10);
    push_frame(&mut bytes, OPCODE_TEXT, payload);
    bytes
}
