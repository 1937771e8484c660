//! Publisher sessions: parse publish frames, submit them to the writer and reply in order (docs/reference/protocol.md,
//! "Publishing").

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_auth::{Quota, QuotaAccount};
use streamcast_columnar::ArrowRowFormat;
use streamcast_journal::{AppendOutcome, AppendRequest, FrameRefusal, PublishFrames, WriterJob};
use streamcast_proto::{
    BorrowedGreetingFrame, DIGEST_RUN_ID, MemberOrder, OPCODE_TEXT, PublishFrame, PublishFrameError,
    PublisherProcessIdentity, PublisherResumePositionRef, PublisherSequenceMark, RequestTarget, WebSocketCloseReason,
    WireFormat, push_bad_frame_reply, push_commit_failed_reply, push_frame, push_gap_reply, push_rejected_reply,
};
use streamcast_shards::ConnId;
use streamcast_sys::now_us;

use self::ok_replies::OkReplies;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine, text_frame};
use crate::greeting::EncodedGreeting;
use crate::message::{NonDurableRowBatch, SessionInboxMessage};
use crate::stream_table::{ServedStream, load_end_offset};

mod frame;
mod handover;
mod live_only;
mod ok_replies;
mod queue_gauges;

/// Small publish frames can expand greatly when their rows are re-encoded in canonical form. After this many bytes of
/// such rows, the shard reads other connections first.
const MAX_EXPANDED_BYTES: usize = 256 * 1024;

/// Retrying waiting publishers stops after this many failures, because there may be thousands at every commit.
const MAX_FAILED_RETRIES: usize = 16;

/// Close action for a publisher's connection, applied once the replies to all its publish frames are queued.
enum PublisherCloseAction {
    /// The broker initiates the WebSocket close, with the given reason.
    Close(WebSocketCloseReason),
    /// Echo the peer's close frame.
    Echo,
}

/// The reply that a publisher is due for one frame.
enum PendingPublishReply {
    /// A reply that is already encoded, but must wait so that the publisher gets its replies in order.
    Ready(Vec<u8>),
    /// The reply is not known yet: a publish frame with `rows` rows is waiting to be committed.
    AwaitingCommit {
        rows: u32,
        /// Whether the next publish frame was merged into the same journal writer job, so that one commit result
        /// answers both.
        merged_with_next: bool,
    },
}

/// A valid publish frame that cannot be submitted yet, because the writer's queue is full or the publisher has too many
/// unacknowledged frames.
struct BackpressuredPublishFrame {
    size: PublishFrameSize,
    buffered: BufferedPublishFrame,
}

/// Rows and bytes that a publish frame occupies in the writer's queue.
#[derive(Clone, Copy)]
struct PublishFrameSize {
    rows: usize,
    bytes: usize,
}

enum BufferedPublishFrame {
    Parsed(PublishFrame),
    /// The publish frame's raw text, kept while it waits for queue capacity if that takes much less memory than its
    /// parsed rows.
    Text(Box<[u8]>),
}

/// State of a connection that publishes rows.
pub struct PublisherSession {
    pub(super) stream: Arc<ServedStream>,
    /// Publisher id, if the connection uses exactly-once publishing.
    publisher: Option<Arc<str>>,
    /// The columns to which Arrow messages are converted; `None` if the publisher sends JSON.
    arrow: Option<ArrowRowFormat>,
    member_order: MemberOrder,
    /// Whether the greeting has been queued. It precedes all replies.
    greeted: bool,
    heartbeat_s: Option<u8>,
    /// Replies owed to the publisher, in the order of its publish frames. The first is always waiting for a commit.
    pending_replies: VecDeque<PendingPublishReply>,
    /// Encoded reply frames that are ready to be queued on the connection.
    replies: Vec<u8>,
    /// A publish frame that is waiting for capacity. The connection is not read until it has been submitted.
    backpressured: Option<BackpressuredPublishFrame>,
    /// Whether this connection is in its stream's list of publishers waiting for capacity.
    waits_for_capacity: bool,
    /// Time at which this publisher's waiting frame first found the writer's queue full.
    waits_since: Option<Instant>,
    /// Parsed size of this publisher's frames that grew more than fourfold when parsed, since the shard last paused it
    /// to read other connections.
    expanded_bytes: usize,
    /// The client's quota account, if its publish rate is limited.
    pub(super) rate_limited: Option<QuotaAccount>,
    /// Whether reading is paused because the client is above its publish rate.
    pub(super) is_throttled: bool,
    /// Whether the publisher's run is [`DIGEST_RUN_ID`].
    has_digests: bool,
    /// The digest of the frame that was parsed last. A frame is submitted or dropped before the next is parsed.
    digest: Option<u64>,
    ending: Option<PublisherCloseAction>,
    counted: bool,
}

impl PublisherSession {
    /// Decrements the stream's count of connected publishers, so that stopping the stream need not wait for this peer
    /// to close.
    pub(super) fn detach_from_stream(&mut self) {
        if std::mem::take(&mut self.counted) {
            self.stream.shared.publishers.fetch_sub(1, Relaxed);
        }
    }

    /// Discards the publish frame that is waiting for capacity in the writer's queue, if any.
    fn drop_backpressured(&mut self) {
        self.backpressured = None;
        if let Some(since) = self.waits_since.take() {
            self.stream.clear_waiter(since);
        }
    }

    /// Adds a reply that does not depend on the writer, after all outstanding replies.
    fn reply(&mut self, payload: &[u8]) {
        if self.pending_replies.is_empty() {
            push_frame(&mut self.replies, OPCODE_TEXT, payload);
        } else {
            self.pending_replies.push_back(PendingPublishReply::Ready(text_frame(payload)));
        }
    }

    /// Completes the oldest outstanding frame and any frames merged with it. `reply` encodes the reply for a frame with
    /// the given row count, or writes nothing.
    fn complete_oldest(&mut self, scratch: &mut Vec<u8>, mut reply: impl FnMut(&mut Vec<u8>, u32)) {
        while let Some(PendingPublishReply::AwaitingCommit { rows, merged_with_next }) =
            self.pending_replies.pop_front()
        {
            scratch.clear();
            reply(scratch, rows);
            if !scratch.is_empty() {
                push_frame(&mut self.replies, OPCODE_TEXT, scratch);
            }
            if !merged_with_next {
                break;
            }
        }
        while let Some(PendingPublishReply::Ready(reply)) = self.pending_replies.front() {
            self.replies.extend_from_slice(reply);
            self.pending_replies.pop_front();
        }
    }

    /// Whether the shard should keep reading from this publisher. One that is exactly at its limit of unacknowledged
    /// frames is still read, so that its pings are answered during slow commits.
    fn may_read(&self) -> bool {
        self.greeted
            && !self.waits_for_capacity
            && !self.is_throttled
            && self.ending.is_none()
            && self.pending_replies.len() <= self.stream.settings.max_in_flight_frames as usize
    }
}

impl PubSubSessionHandler {
    pub(super) fn begin_publisher(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        stream: Arc<ServedStream>,
        RequestTarget { publisher, format, heartbeat_s, shared_memory, .. }: RequestTarget,
        run: PublisherProcessIdentity,
    ) -> Result<(), WebSocketCloseReason> {
        if publisher.is_some() && !(stream.settings.exactly_once && stream.durable()) {
            return Err(WebSocketCloseReason::ExactlyOnceUnavailable);
        }
        let arrow = self.hubs[stream.index as usize].arrow_format(format, None)?;
        if shared_memory && self.handover.position(id).is_none() {
            engine.offer_publish_ring(id);
        }
        stream.shared.publishers.fetch_add(1, Relaxed);
        let publisher: Option<Arc<str>> = publisher.map(Into::into);
        let session = PublisherSession {
            stream: Arc::clone(&stream),
            publisher: publisher.clone(),
            arrow,
            member_order: MemberOrder::default(),
            heartbeat_s,
            greeted: publisher.is_none(),
            pending_replies: VecDeque::new(),
            replies: Vec::new(),
            backpressured: None,
            waits_for_capacity: false,
            waits_since: None,
            expanded_bytes: 0,
            rate_limited: self.quotas.account(id).filter(|account| account.has_publish_rate()).cloned(),
            is_throttled: false,
            has_digests: publisher.is_some() && run.id == DIGEST_RUN_ID,
            digest: None,
            ending: None,
            counted: true,
        };
        if let Some(slot) = engine.session(id) {
            *slot = ConnectionSession::Publisher(Box::new(session));
        }
        if self.handover.is_suspended {
            engine.pause_reading(id);
        }
        // A client that is above its rate must not gain a frame by reconnecting.
        self.charge_publish_rate(engine, id, 0, 0);
        match (publisher, stream.journal_id) {
            (Some(publisher), Some(journal_id)) => {
                // Accept no publish frames yet: the journal writer must first assign the publisher id to this
                // connection, and the greeting must be queued.
                engine.pause_reading(id);
                let read_at = Instant::now();
                let (generation, token, is_disconnected) =
                    (stream.shared.generation, self.token(id), engine.has_peer_hung_up(id));
                self.submit_job(
                    engine,
                    WriterJob::Claim {
                        stream: journal_id,
                        generation,
                        publisher,
                        token,
                        is_disconnected,
                        read_at,
                        run,
                        principal: self.grants.principal(id).map(Into::into),
                        max_owned_ids: self.quotas.account(id).and_then(|account| account.limit(Quota::PublisherIds)),
                    },
                );
            }
            _ => self.greet_publisher(engine, id, &stream, None),
        }
        Ok(())
    }

    fn greet_publisher(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        stream: &ServedStream,
        mark: Option<PublisherResumePositionRef<'_>>,
    ) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let greeting = BorrowedGreetingFrame {
            format: if session.arrow.is_some() { WireFormat::Arrow } else { WireFormat::Json },
            heartbeat_s: session.heartbeat_s,
            end_offset: load_end_offset(&stream.shared.end_offset),
            publisher: mark,
            ..stream.greeting()
        };
        EncodedGreeting::new(&greeting).queue(engine, id, self.handover.finish_resuming(id));
    }

    pub(super) fn on_claimed(&mut self, engine: &mut PubSubShardEngine, id: ConnId, mark: PublisherSequenceMark) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let (stream, Some(publisher)) = (Arc::clone(&session.stream), session.publisher.clone()) else { return };
        session.greeted = true;
        let digest = session.has_digests.then_some(mark.run);
        let mark = PublisherResumePositionRef {
            id: &publisher,
            last_seq: mark.last_seq,
            last_offset: mark.last_offset,
            digest,
        };
        self.greet_publisher(engine, id, &stream, Some(mark));
        self.resume_if_allowed(engine, id);
    }

    /// Handles a publish frame (docs/reference/protocol.md, "Publishing").
    pub(super) fn publish(&mut self, engine: &mut PubSubShardEngine, id: ConnId, payload: &[u8]) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        if session.ending.is_some() {
            return;
        }
        // Enforce the stream's message size limit here, on the reassembled WebSocket message. While fragments are
        // buffered, only the broker-wide limit applies.
        if payload.len() > session.stream.settings.max_message_bytes as usize {
            let reason = self.too_big(&session.stream, payload.len() as u64);
            return self.end_publisher(engine, id, reason);
        }
        // Check the stream's atomic stop flag, because a lagging shard reads sockets long before it reaches the stop
        // message in its inbox.
        if session.stream.shared.status.get().is_stopping {
            return self.end_publisher(engine, id, WebSocketCloseReason::StreamStopping);
        }
        let parsed = session.parse(&mut self.parser, payload);
        self.charge_publish_rate(engine, id, parsed.as_ref().map_or(0, |frame| frame.rows.count()), payload.len());
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        match parsed {
            Ok(frame) => {
                let size = PublishFrameSize { rows: frame.rows.count(), bytes: frame.rows.body.len() };
                let is_expanded = size.bytes > 4 * payload.len();
                if self.reserve_capacity(session, id, size) {
                    session.expanded_bytes += if is_expanded { size.bytes } else { 0 };
                    if session.expanded_bytes > MAX_EXPANDED_BYTES {
                        session.expanded_bytes = 0;
                        engine.yield_reading(id);
                    }
                    return self.submit(engine, id, frame);
                }
                let buffered = if is_expanded {
                    BufferedPublishFrame::Text(payload.into())
                } else {
                    BufferedPublishFrame::Parsed(frame)
                };
                session.backpressured = Some(BackpressuredPublishFrame { size, buffered });
                engine.pause_reading(id);
            }
            Err(refusal) => {
                session.stream.shared.metrics.refused_frames_total.fetch_add(1, Relaxed);
                self.scratch.clear();
                match refusal {
                    PublishFrameError::BadFrame(detail) => push_bad_frame_reply(&mut self.scratch, &detail),
                    PublishFrameError::Rejected(detail) => push_rejected_reply(&mut self.scratch, &detail),
                }
                session.reply(&self.scratch);
                // An error reply can wait behind earlier replies and counts towards the publisher's limit of unanswered
                // frames, so pause reading if that limit is exceeded.
                if !session.may_read() {
                    engine.pause_reading(id);
                }
                // Serve other connections before this publisher's next frame. Parsing a rejected frame can be
                // expensive, and rejected frames never reach the writer's queue, so its backpressure would not slow
                // this publisher down.
                engine.yield_reading(id);
                self.after_replies(engine, id);
            }
        }
    }

    /// Close reason for a message above the stream's size limit or the transport limit.
    pub(super) fn too_big(&self, stream: &ServedStream, size_bytes: u64) -> WebSocketCloseReason {
        let limit_bytes = stream.settings.max_message_bytes.min(self.streams.limits.transport_max_bytes);
        WebSocketCloseReason::TooBig { size: size_bytes, limit: u64::from(limit_bytes), stream: stream.name.clone() }
    }

    /// Reserves room in the writer's queue for a publish frame. Returns `false` if the publisher has too many
    /// unacknowledged frames, or if the queue is full, in which case the publisher is registered for a retry.
    fn reserve_capacity(&mut self, session: &mut PublisherSession, id: ConnId, size: PublishFrameSize) -> bool {
        let stream = &session.stream;
        if session.pending_replies.len() >= stream.settings.max_in_flight_frames as usize {
            return false;
        }
        let waited = session.waits_since.map_or(Duration::ZERO, |since| since.elapsed());
        let try_reserve = || match stream.durable() {
            true => self.streams.reserve_fairly(stream, size.rows as i64, size.bytes, waited),
            false => !stream.is_backpressured(),
        };
        if !try_reserve() {
            // Request a wakeup before retrying the reservation, so that queue capacity freed in between is not missed.
            self.streams.request_capacity(stream, self.context.shard);
            if !try_reserve() {
                session.waits_for_capacity = true;
                self.hubs[stream.index as usize].waiting_publishers.push_back(id);
            }
        }
        if session.waits_for_capacity {
            stream.record_waiter(*session.waits_since.get_or_insert_with(Instant::now));
        } else if let Some(since) = session.waits_since.take() {
            stream.clear_waiter(since);
            if stream.durable() {
                self.streams.record_served(stream);
            }
        }
        !session.waits_for_capacity
    }

    /// Submits the rows of a publish frame for which capacity has been reserved: to the journal writer or, for a
    /// live-only stream, to the shard that orders its rows.
    fn submit(&mut self, engine: &mut PubSubShardEngine, id: ConnId, frame: PublishFrame) {
        let token = self.token(id);
        let shard = self.context.shard;
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let stream = Arc::clone(&session.stream);
        let bytes = frame.rows.body.len();
        let ts_us = now_us();
        let pending = PendingPublishReply::AwaitingCommit { rows: frame.rows.count() as u32, merged_with_next: false };
        let Some(journal_id) = stream.journal_id else {
            session.pending_replies.push_back(pending);
            let rows = NonDurableRowBatch { stream: stream.index, origin: token, rows: frame.rows, ts_us };
            return if stream.home_shard == shard {
                self.sequence_live_rows(engine, rows);
            } else {
                stream.add_fanout_bytes(bytes);
                self.send_to_shard(stream.home_shard, SessionInboxMessage::Live(rows), bytes);
            };
        };
        self.context.process.load.queued_bytes.fetch_add(bytes as i64, Relaxed);
        let mut frames = PublishFrames::default();
        frames.digest = session.digest;
        let append = AppendRequest {
            stream: journal_id,
            generation: stream.shared.generation,
            token,
            claim: session.publisher.clone(),
            first_seq: frame.first_seq,
            rows: frame.rows,
            frames,
            ts_us,
            insert: None,
        };
        let unmerged = match session.pending_replies.back_mut() {
            Some(PendingPublishReply::AwaitingCommit { merged_with_next, .. }) if stream.settings.group_commit => {
                self.merge(append).map(|()| *merged_with_next = true).err()
            }
            _ => Some(append),
        };
        session.pending_replies.push_back(pending);
        if let Some(append) = unmerged {
            self.submit_job(engine, WriterJob::Append(append));
        }
    }

    /// Retries a stream's waiting publishers, oldest first. A failed retry registers for the next wakeup, on behalf of
    /// the untried ones too.
    pub(super) fn retry_waiting_publishers(&mut self, engine: &mut PubSubShardEngine, stream: u32) {
        let stream = stream as usize;
        let mut untried = std::mem::take(&mut self.hubs[stream].waiting_publishers);
        while self.hubs[stream].waiting_publishers.len() < MAX_FAILED_RETRIES
            && let Some(id) = untried.pop_front()
        {
            let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { continue };
            session.waits_for_capacity = false;
            self.retry_backpressured(engine, id);
            self.resume_if_allowed(engine, id);
        }
        let waiting = &mut self.hubs[stream].waiting_publishers;
        let refused = std::mem::replace(waiting, untried);
        refused.into_iter().rev().for_each(|id| waiting.push_front(id));
    }

    /// Submits the backpressured frame if there is capacity; otherwise pauses reading again.
    pub(super) fn retry_backpressured(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let is_open = !engine.is_closing(id);
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let Some(waiting_frame) = session.backpressured.take().filter(|_| is_open) else {
            return session.drop_backpressured();
        };
        if !self.reserve_capacity(session, id, waiting_frame.size) {
            session.backpressured = Some(waiting_frame);
            return engine.pause_reading(id);
        }
        let frame = match waiting_frame.buffered {
            BufferedPublishFrame::Parsed(frame) => Ok(frame),
            BufferedPublishFrame::Text(text) => session.parse(&mut self.parser, &text),
        };
        match frame {
            Ok(frame) => self.submit(engine, id, frame),
            // Parsing this buffered publish frame succeeded once before, so a failure now is a bug. Close with an
            // internal error.
            Err(_) => self.end_publisher(engine, id, WebSocketCloseReason::InternalError),
        }
    }

    /// Resumes reading from a publisher unless it is still backpressured. A frame that was held back by the limit of
    /// unacknowledged frames is submitted only then, so that it shares a transaction with the frames after it.
    pub(super) fn resume_if_allowed(&self, engine: &mut PubSubShardEngine, id: ConnId) {
        if let Some(ConnectionSession::Publisher(session)) = engine.session(id)
            && session.may_read()
            && !self.handover.is_suspended
        {
            engine.resume_reading(id);
        }
    }

    /// Handles commit outcomes, which arrive in frame order for each connection.
    pub(super) fn on_outcomes(&mut self, engine: &mut PubSubShardEngine, outcomes: Vec<(ConnId, AppendOutcome)>) {
        let mut last = None;
        for (id, outcome) in outcomes {
            if last.is_some_and(|last| last != id) {
                self.after_replies(engine, last.unwrap_or(id));
            }
            last = Some(id);
            let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { continue };
            let scratch = &mut self.scratch;
            match outcome {
                AppendOutcome::Ok { prior, first, dropped, .. } => {
                    let mut replies = OkReplies::new(session.stream.durable().then_some(first), &dropped);
                    session.complete_oldest(scratch, |out, rows| replies.push(out, &prior, rows - prior.len() as u32));
                }
                AppendOutcome::Refused { refusals, first, dropped } => {
                    let mut replies = OkReplies::new(Some(first), &dropped);
                    session.stream.shared.metrics.refused_frames_total.fetch_add(refusals.len() as u64, Relaxed);
                    let (mut refusals, mut frame) = (refusals.into_iter().peekable(), 0);
                    session.complete_oldest(scratch, |out, rows| {
                        match refusals.next_if(|(refused, _)| *refused == frame) {
                            Some((_, FrameRefusal::InvalidRow { index, reason })) => {
                                push_rejected_reply(out, &format!("row {index}: {reason}"));
                            }
                            Some((_, FrameRefusal::Unavailable(detail))) => push_commit_failed_reply(out, &detail),
                            None => replies.push(out, &[], rows),
                        }
                        frame += 1;
                    });
                }
                AppendOutcome::Gap { expected, got } => {
                    session.complete_oldest(scratch, |out, _| push_gap_reply(out, expected, &got));
                }
                AppendOutcome::CommitFailed(detail) => {
                    session.complete_oldest(scratch, |out, _| push_commit_failed_reply(out, &detail));
                }
                // The publisher was fenced by a newer connection with the same id. Drop its pending replies, which it
                // could no longer match to its frames, and close as superseded: any other close code would imply that
                // all frames were answered.
                AppendOutcome::Fenced => {
                    session.pending_replies.clear();
                    session.ending = Some(PublisherCloseAction::Close(WebSocketCloseReason::Superseded));
                }
                // The replication log may or may not have the pending frames, so no reply would be true.
                AppendOutcome::Unavailable => {
                    session.pending_replies.clear();
                    session.drop_backpressured();
                    session.ending = Some(PublisherCloseAction::Close(WebSocketCloseReason::TryAgainLater));
                }
                // The journal writer returns these outcomes only for HTTP inserts, so no WebSocket reply exists for
                // them.
                AppendOutcome::Inserted { .. }
                | AppendOutcome::KeyReused
                | AppendOutcome::ReceiptsFull
                | AppendOutcome::StaleValidator => session.complete_oldest(scratch, |_, _| {}),
            }
        }
        if let Some(id) = last {
            self.after_replies(engine, id);
        }
    }

    /// Queues a publisher's finished replies for sending. Then closes its connection if a close was waiting for them,
    /// or else resumes reading if allowed.
    fn after_replies(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let replies = std::mem::take(&mut session.replies);
        let ending = if session.pending_replies.is_empty() { session.ending.take() } else { None };
        if ending.is_some() {
            session.detach_from_stream();
        }
        if !replies.is_empty() {
            engine.queue(id, replies);
        }
        match ending {
            Some(PublisherCloseAction::Close(reason)) => self.close(engine, id, &reason),
            Some(PublisherCloseAction::Echo) => engine.echo_close(id),
            None => self.resume_if_allowed(engine, id),
        }
    }

    /// Stops accepting frames, and closes with `reason` once all accepted frames are answered.
    pub(super) fn end_publisher(&mut self, engine: &mut PubSubShardEngine, id: ConnId, reason: WebSocketCloseReason) {
        self.end(engine, id, PublisherCloseAction::Close(reason));
    }

    /// Handles the peer's close frame. Accepted frames are answered before the close is echoed.
    pub(super) fn on_publisher_close(&mut self, engine: &mut PubSubShardEngine, id: ConnId) {
        self.end(engine, id, PublisherCloseAction::Echo);
    }

    fn end(&mut self, engine: &mut PubSubShardEngine, id: ConnId, ending: PublisherCloseAction) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        session.drop_backpressured();
        session.ending.get_or_insert(ending);
        engine.pause_reading(id);
        self.after_replies(engine, id);
    }

    pub(super) fn on_publisher_removed(
        &mut self,
        engine: &mut PubSubShardEngine,
        id: ConnId,
        mut publisher: PublisherSession,
    ) {
        publisher.detach_from_stream();
        publisher.drop_backpressured();
        if let (Some(claim), Some(stream)) = (publisher.publisher, publisher.stream.journal_id) {
            let token = self.token(id);
            self.submit_job(engine, WriterJob::Release { stream, publisher: claim, token });
        }
        if publisher.waits_for_capacity {
            self.hubs[publisher.stream.index as usize].waiting_publishers.retain(|waiting| *waiting != id);
        }
    }
}
