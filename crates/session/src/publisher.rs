//! Publisher sessions: parse publish frames, submit them to the writer and reply in order (docs/reference/protocol.md,
//! "Publishing").

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::{AppendOutcome, AppendRequest, WriterJob};
use streamcast_proto::{
    CloseReason, GreetingRef, OPCODE_TEXT, PublishFrame, PublishFrameError, PublishMode, PublisherIncarnation,
    PublisherMarkRef, build_block, push_bad_frame_reply, push_commit_failed_reply, push_frame, push_gap_reply,
    push_ok_reply, push_rejected_reply,
};
use streamcast_shards::ConnId;
use streamcast_sys::now_us;

use crate::app::{ConnectionSession, SessionApp, SessionEngine, text_frame};
use crate::greeting::EncodedGreeting;
use crate::hub::ShardSubscriptionState;
use crate::message::{GlobalConnectionId, LIVE_ORIGIN_NONE, LiveOnlyRows, SessionMessage};
use crate::stream_table::{ServedStream, load_end_offset};

/// Small publish frames can expand greatly when their rows are re-encoded in canonical form. After this many bytes of
/// such rows, the shard reads other connections first.
const MAX_EXPANDED_BYTES: usize = 256 * 1024;

/// Retrying waiting publishers stops after this many failures, because there may be thousands at every commit.
const MAX_FAILED_RETRIES: usize = 16;

/// The close to perform on a publisher connection once all its replies are queued.
enum PublisherCloseAction {
    /// Close with the given reason.
    Close(CloseReason),
    /// Echo the peer's close frame.
    Echo,
}

/// The reply that a publisher is due for one frame.
enum PendingReply {
    /// An encoded reply, waiting for earlier replies.
    Ready(Vec<u8>),
    /// A frame with `rows` rows that awaits the writer's outcome.
    AwaitingCommit {
        rows: u32,
        /// Whether the next frame was merged into the same job, so that one outcome covers both.
        merged_with_next: bool,
    },
}

/// A valid publish frame that is waiting for queue capacity or for the publisher's window.
struct BackpressuredFrame {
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
    /// The publish frame's unparsed text, kept instead of the parsed rows when it is much smaller.
    Text(Box<[u8]>),
}

/// State of a connection that publishes rows.
pub struct PublisherSession {
    pub(super) stream: Arc<ServedStream>,
    /// Publisher id, if the connection uses exactly-once publishing.
    publisher: Option<Arc<str>>,
    /// Whether the greeting has been queued. It precedes all replies.
    greeted: bool,
    /// Outstanding replies in frame order. The first always awaits the writer.
    pending_replies: VecDeque<PendingReply>,
    /// Encoded reply frames that are ready to be queued on the connection.
    replies: Vec<u8>,
    /// A publish frame that is waiting for capacity. The connection is not read until it has been submitted.
    backpressured: Option<BackpressuredFrame>,
    /// Whether this connection is in its stream's list of publishers waiting for capacity.
    waits_for_capacity: bool,
    /// Time at which the backpressured frame first failed to get capacity.
    waits_since: Option<Instant>,
    /// Bytes of rows from publish frames that more than quadrupled when parsed, since this connection last yielded to
    /// others.
    expanded_bytes: usize,
    ending: Option<PublisherCloseAction>,
    counted: bool,
}

impl PublisherSession {
    /// Decrements the stream's count of connected publishers, so that stopping the stream need not wait for this peer
    /// to close.
    pub(super) fn detach_from_stream(&mut self) {
        if std::mem::take(&mut self.counted) {
            self.stream.counters.publishers.fetch_sub(1, Relaxed);
        }
    }

    /// Discards the backpressured frame, if any.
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
            self.pending_replies.push_back(PendingReply::Ready(text_frame(payload)));
        }
    }

    /// Completes the oldest outstanding frame and any frames merged with it. `reply` encodes the reply for a frame with
    /// the given row count, or writes nothing.
    fn complete_oldest(&mut self, scratch: &mut Vec<u8>, mut reply: impl FnMut(&mut Vec<u8>, u32)) {
        while let Some(PendingReply::AwaitingCommit { rows, merged_with_next }) = self.pending_replies.pop_front() {
            scratch.clear();
            reply(scratch, rows);
            if !scratch.is_empty() {
                push_frame(&mut self.replies, OPCODE_TEXT, scratch);
            }
            if !merged_with_next {
                break;
            }
        }
        while let Some(PendingReply::Ready(reply)) = self.pending_replies.front() {
            self.replies.extend_from_slice(reply);
            self.pending_replies.pop_front();
        }
    }

    fn numbering(&self) -> PublishMode {
        if self.publisher.is_some() { PublishMode::ExactlyOnce } else { PublishMode::Plain }
    }

    /// Whether to keep reading. A publisher whose window is exactly full is still read, so that its pings are answered
    /// during slow commits.
    fn may_read(&self) -> bool {
        self.greeted
            && !self.waits_for_capacity
            && self.ending.is_none()
            && self.pending_replies.len() <= self.stream.settings.max_in_flight_frames as usize
    }
}

impl SessionApp {
    pub(super) fn begin_publisher(
        &mut self,
        engine: &mut SessionEngine,
        id: ConnId,
        stream: Arc<ServedStream>,
        publisher: Option<String>,
        run: PublisherIncarnation,
    ) -> Result<(), CloseReason> {
        if publisher.is_some() && !(stream.settings.exactly_once && stream.durable()) {
            return Err(CloseReason::ExactlyOnceUnavailable);
        }
        stream.counters.publishers.fetch_add(1, Relaxed);
        let publisher: Option<Arc<str>> = publisher.map(Into::into);
        let session = PublisherSession {
            stream: Arc::clone(&stream),
            publisher: publisher.clone(),
            greeted: publisher.is_none(),
            pending_replies: VecDeque::new(),
            replies: Vec::new(),
            backpressured: None,
            waits_for_capacity: false,
            waits_since: None,
            expanded_bytes: 0,
            ending: None,
            counted: true,
        };
        if let Some(slot) = engine.session(id) {
            *slot = ConnectionSession::Publisher(Box::new(session));
        }
        match (publisher, stream.journal_id) {
            (Some(publisher), Some(journal_id)) => {
                // Stop reading until the writer has assigned the publisher id to this connection and the greeting is
                // queued.
                engine.pause_reading(id);
                let read_at = Instant::now();
                let (generation, token, is_disconnected) =
                    (stream.counters.generation, self.token(id), engine.has_peer_hung_up(id));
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
                    },
                );
            }
            _ => self.greet_publisher(engine, id, &stream, None),
        }
        Ok(())
    }

    fn greet_publisher(
        &self,
        engine: &mut SessionEngine,
        id: ConnId,
        stream: &ServedStream,
        mark: Option<PublisherMarkRef<'_>>,
    ) {
        let greeting = GreetingRef {
            end_offset: load_end_offset(&stream.counters.end_offset),
            publisher: mark,
            ..stream.greeting()
        };
        EncodedGreeting::new(&greeting).queue(engine, id);
    }

    pub(super) fn on_claimed(
        &mut self,
        engine: &mut SessionEngine,
        id: ConnId,
        last_seq: u64,
        last_offset: Option<i64>,
    ) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let (stream, Some(publisher)) = (Arc::clone(&session.stream), session.publisher.clone()) else { return };
        session.greeted = true;
        let mark = PublisherMarkRef { id: &publisher, last_seq, last_offset };
        self.greet_publisher(engine, id, &stream, Some(mark));
        engine.resume_reading(id);
    }

    /// Handles a publish frame (docs/reference/protocol.md, "Publishing").
    pub(super) fn publish(&mut self, engine: &mut SessionEngine, id: ConnId, payload: &[u8]) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        if session.ending.is_some() {
            return;
        }
        // The stream's message size limit is checked only on the reassembled message. The broker-wide limit bounds the
        // fragments buffered before that.
        if payload.len() > session.stream.settings.max_message_bytes as usize {
            let reason = self.too_big(&session.stream, payload.len() as u64);
            return self.end_publisher(engine, id, reason);
        }
        // Check the stream's atomic stop flag, because a lagging shard reads sockets long before it reaches the stop
        // message in its inbox.
        if session.stream.counters.is_stopping.load(Relaxed) {
            return self.end_publisher(engine, id, CloseReason::StreamStopping);
        }
        match self.parser.parse(session.stream.schema.as_ref(), session.numbering(), payload) {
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
                session.backpressured = Some(BackpressuredFrame { size, buffered });
                engine.pause_reading(id);
            }
            Err(refusal) => {
                session.stream.counters.refused_frames_total.fetch_add(1, Relaxed);
                self.scratch.clear();
                match refusal {
                    PublishFrameError::BadFrame(detail) => push_bad_frame_reply(&mut self.scratch, &detail),
                    PublishFrameError::Rejected(detail) => push_rejected_reply(&mut self.scratch, &detail),
                }
                session.reply(&self.scratch);
                // An error reply may have to wait behind earlier replies, and so can fill the publisher's window of
                // unanswered frames.
                if !session.may_read() {
                    engine.pause_reading(id);
                }
                // Read other connections first: parsing the rejected frame may have produced megabytes, and no queue
                // limit throttles a publisher whose frames are all rejected.
                engine.yield_reading(id);
                self.after_replies(engine, id);
            }
        }
    }

    /// Close reason for a message above the stream's size limit or the transport limit.
    pub(super) fn too_big(&self, stream: &ServedStream, size_bytes: u64) -> CloseReason {
        let limit_bytes = stream.settings.max_message_bytes.min(self.streams.limits.transport_max_bytes);
        CloseReason::TooBig { size: size_bytes, limit: u64::from(limit_bytes), stream: stream.name.clone() }
    }

    /// Reserves capacity for a frame. Returns `false` if the publisher's window is full, or if the queue is full, in
    /// which case the publisher is added to the wait list.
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

    /// Submits a frame for which capacity has been reserved.
    fn submit(&mut self, engine: &mut SessionEngine, id: ConnId, frame: PublishFrame) {
        let token = self.token(id);
        let shard = self.context.shard;
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        let stream = Arc::clone(&session.stream);
        let bytes = frame.rows.body.len();
        let ts_us = now_us();
        let pending = PendingReply::AwaitingCommit { rows: frame.rows.count() as u32, merged_with_next: false };
        let Some(journal_id) = stream.journal_id else {
            session.pending_replies.push_back(pending);
            let rows = LiveOnlyRows { stream: stream.index, origin: token, rows: frame.rows, ts_us };
            return if stream.home_shard == shard {
                self.sequence_live_rows(engine, rows);
            } else {
                stream.add_fanout_bytes(bytes);
                self.send_to_shard(stream.home_shard, SessionMessage::Live(rows), bytes);
            };
        };
        self.context.telemetry.writer.queued_bytes.fetch_add(bytes as i64, Relaxed);
        let append = AppendRequest {
            stream: journal_id,
            generation: stream.counters.generation,
            token,
            claim: session.publisher.clone(),
            first_seq: frame.first_seq,
            rows: frame.rows,
            frames: 1,
            ts_us,
            insert: None,
        };
        let unmerged = match session.pending_replies.back_mut() {
            Some(PendingReply::AwaitingCommit { merged_with_next, .. }) if stream.settings.group_commit => {
                self.merge(append).map(|()| *merged_with_next = true).err()
            }
            _ => Some(append),
        };
        session.pending_replies.push_back(pending);
        if let Some(append) = unmerged {
            self.submit_job(engine, WriterJob::Append(append));
        }
    }

    /// Releases the queue capacity of a job that the stopped writer did not accept.
    pub(super) fn release_unsent_job(&self, job: WriterJob) {
        let WriterJob::Append(append) = job else { return };
        if let Some(stream) = self.streams.find_by_journal_id(append.stream) {
            stream.counters.queued_rows.fetch_sub(append.rows.count() as i64, Relaxed);
        }
        self.context.telemetry.writer.queued_bytes.fetch_sub(append.rows.body.len() as i64, Relaxed);
    }

    /// Retries a stream's waiting publishers, oldest first. A failed retry registers for the next wakeup, on behalf of
    /// the untried ones too.
    pub(super) fn retry_waiting_publishers(&mut self, engine: &mut SessionEngine, stream: u32) {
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

    /// Updates the gauge of bytes waiting for queue capacity.
    pub(super) fn measure_backpressured(&self, engine: &mut SessionEngine) {
        let waiting = self.hubs.iter().flat_map(|hub| &hub.waiting_publishers);
        let sizes = waiting.map(|id| match engine.session(*id) {
            Some(ConnectionSession::Publisher(session)) => {
                session.backpressured.as_ref().map_or(0, |waiting_frame| match &waiting_frame.buffered {
                    BufferedPublishFrame::Parsed(_) => waiting_frame.size.bytes,
                    BufferedPublishFrame::Text(text) => text.len(),
                })
            }
            _ => 0,
        });
        self.counters().backpressured_bytes.store(sizes.sum::<usize>() as i64, Relaxed);
    }

    /// Submits the backpressured frame if there is capacity; otherwise pauses reading again.
    pub(super) fn retry_backpressured(&mut self, engine: &mut SessionEngine, id: ConnId) {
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
            BufferedPublishFrame::Text(text) => {
                self.parser.parse(session.stream.schema.as_ref(), session.numbering(), &text)
            }
        };
        match frame {
            Ok(frame) => self.submit(engine, id, frame),
            // Should not happen: this publish frame was parsed successfully before it was buffered.
            Err(_) => self.end_publisher(engine, id, CloseReason::InternalError),
        }
    }

    /// Resumes reading if allowed. A frame that waited for the window is submitted when reading resumes, so that it
    /// shares a transaction with the following frames.
    fn resume_if_allowed(&self, engine: &mut SessionEngine, id: ConnId) {
        if let Some(ConnectionSession::Publisher(session)) = engine.session(id)
            && session.may_read()
        {
            engine.resume_reading(id);
        }
    }

    /// Handles commit outcomes, which arrive in frame order for each connection.
    pub(super) fn on_outcomes(&mut self, engine: &mut SessionEngine, outcomes: Vec<(ConnId, AppendOutcome)>) {
        let mut last = None;
        for (id, outcome) in outcomes {
            if last.is_some_and(|last| last != id) {
                self.after_replies(engine, last.unwrap_or(id));
            }
            last = Some(id);
            let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { continue };
            let scratch = &mut self.scratch;
            match outcome {
                AppendOutcome::Ok { prior, first, .. } => {
                    let mut next = session.stream.durable().then_some(first);
                    session.complete_oldest(scratch, |out, rows| {
                        let count = rows - prior.len() as u32;
                        push_ok_reply(out, &prior, next, count);
                        next = next.map(|first| first + i64::from(count));
                    });
                }
                AppendOutcome::Gap { expected, got } => {
                    session.complete_oldest(scratch, |out, _| push_gap_reply(out, expected, &got));
                }
                AppendOutcome::CommitFailed(detail) => {
                    session.complete_oldest(scratch, |out, _| push_commit_failed_reply(out, &detail));
                }
                // Another connection now owns the publisher id. Later replies could not be matched to frames, and any
                // other close code would imply that all frames were answered.
                AppendOutcome::Fenced => {
                    session.pending_replies.clear();
                    session.ending = Some(PublisherCloseAction::Close(CloseReason::Superseded));
                }
                // The writer returns these outcomes only for HTTP inserts, never for WebSocket publishers.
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

    /// Queues the ready replies, then closes the connection or resumes reading.
    fn after_replies(&mut self, engine: &mut SessionEngine, id: ConnId) {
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
    pub(super) fn end_publisher(&mut self, engine: &mut SessionEngine, id: ConnId, reason: CloseReason) {
        self.end(engine, id, PublisherCloseAction::Close(reason));
    }

    /// Handles the peer's close frame. Accepted frames are answered before the close is echoed.
    pub(super) fn on_publisher_close(&mut self, engine: &mut SessionEngine, id: ConnId) {
        self.end(engine, id, PublisherCloseAction::Echo);
    }

    fn end(&mut self, engine: &mut SessionEngine, id: ConnId, ending: PublisherCloseAction) {
        let Some(ConnectionSession::Publisher(session)) = engine.session(id) else { return };
        session.drop_backpressured();
        session.ending.get_or_insert(ending);
        engine.pause_reading(id);
        self.after_replies(engine, id);
    }

    pub(super) fn on_publisher_removed(
        &mut self,
        engine: &mut SessionEngine,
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

    /// Sequences rows of a live-only stream on its home shard, and distributes the block to the interested shards.
    pub(super) fn sequence_live_rows(&mut self, engine: &mut SessionEngine, live: LiveOnlyRows) {
        let hub = &self.hubs[live.stream as usize];
        let count = live.rows.count() as u32;
        let counters = &hub.stream.counters;
        // Keep timestamps monotonic: rows from another shard may have been stamped slightly earlier.
        let ts_us = live.ts_us.max(counters.last_send_us.load(Relaxed));
        let block = build_block(None, &[(count, ts_us)], live.rows.iter(), live.rows.body.len());
        counters.rows_total.fetch_add(u64::from(count), Relaxed);
        counters.frame_bytes_total.fetch_add(block.frames.len() as u64, Relaxed);
        counters.last_send_us.store(ts_us, Relaxed);
        counters.last_send_after_us.store(counters.started.1.elapsed().as_micros() as i64, Relaxed);
        let block = Arc::new(block);
        if hub.interest == ShardSubscriptionState::On {
            self.append(engine, live.stream, &block);
        }
        let origin = (live.origin != LIVE_ORIGIN_NONE).then(|| GlobalConnectionId::from_word(live.origin));
        let mut shards = self.hubs[live.stream as usize].interested_shards.clone();
        if let Some(origin) = origin
            && origin.shard != self.context.shard
            && !shards.contains(&origin.shard)
        {
            shards.push(origin.shard);
        }
        for shard in shards {
            let wants = self.hubs[live.stream as usize].interested_shards.contains(&shard);
            let blocks = if wants { vec![(live.stream, Arc::clone(&block))] } else { Vec::new() };
            let outcomes = match origin {
                Some(origin) if origin.shard == shard => vec![(origin.conn, live_outcome(count))],
                _ => Vec::new(),
            };
            // Forward live-only rows even if the other shard's inbox is full: publisher backpressure bounds them, and
            // they cannot be replayed.
            let bytes = if wants { block.frames.len() } else { 0 };
            self.hubs[live.stream as usize].stream.add_fanout_bytes(bytes);
            self.send_to_shard(shard, SessionMessage::Commit { blocks, outcomes }, bytes);
        }
        self.check_backpressure(engine, live.stream, block.frames.len());
        if let Some(origin) = origin
            && origin.shard == self.context.shard
        {
            self.on_outcomes(engine, vec![(origin.conn, live_outcome(count))]);
        }
    }
}

/// Success outcome for rows of a live-only stream, which have no offsets.
fn live_outcome(count: u32) -> AppendOutcome {
    AppendOutcome::Ok { prior: Vec::new(), first: 0, count }
}
