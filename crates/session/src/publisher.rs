//! Publisher sessions (wire.md sections 4 and 5): frames in, jobs to the writer, replies in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::{Append, Job, Outcome};
use streamcast_proto::frame;
use streamcast_proto::frame::opcode;
use streamcast_proto::wire::row::build_block;
use streamcast_proto::wire::{CloseReason, Greeting, Numbering, PublishFrame, PublisherMark, Refusal, Run, reply};
use streamcast_shards::{ConnId, Engine};
use streamcast_sys::telemetry::now_us;

use super::app::{Session, SessionApp, text_frame};
use super::greeting::Prepared;
use super::hub::Interest;
use super::remote::{LIVE_ORIGIN_NONE, LiveRows, Remote, Token};
use super::served::{ServedStream, end_offset};

/// A publisher of short frames whose rows come to more than this with all their columns has had its turn.
const GROWN_BYTES: usize = 256 * 1024;

/// When so many waiting frames have found no room, those behind them are not tried: there may be thousands, at every commit.
const MOST_REFUSED: usize = 16;

/// What ends a publisher once its replies are queued.
enum Ending {
    /// Close with a reason.
    Close(CloseReason),
    /// Answer the peer's close.
    Echo,
}

/// What a publisher is still to be told, frame by frame.
enum Owed {
    /// This reply, once those before it are there.
    Reply(Vec<u8>),
    /// What the writer says of a frame with so many rows.
    Frame {
        rows: u32,
        /// Whether the next frame went to the writer with it: one answer is for both.
        joined: bool,
    },
}

/// A frame that is accepted and not passed on yet.
struct Stashed {
    size: Size,
    kept: Kept,
}

/// What the rows of a frame take in the writer's queue.
#[derive(Clone, Copy)]
struct Size {
    rows: usize,
    bytes: usize,
}

enum Kept {
    Parsed(PublishFrame),
    /// As it came, where that is much less than with all columns written out.
    Text(Box<[u8]>),
}

/// A connection that publishes.
pub struct Publisher {
    pub(super) stream: Arc<ServedStream>,
    /// The exactly-once id, as asked for and from the claim on.
    publisher: Option<Arc<str>>,
    /// Whether it has its greeting, which comes before every reply.
    greeted: bool,
    /// In frame order. The first is always the writer's to answer.
    owed: VecDeque<Owed>,
    /// Replies that are next in line, as frames.
    replies: Vec<u8>,
    /// A frame that waits for a reply to go out, or for room.
    stashed: Option<Stashed>,
    /// Whether it is among its hub's `waiting_publishers`.
    waits_for_room: bool,
    /// When its stashed frame first found no room.
    waits_since: Option<Instant>,
    /// Bytes that its short frames have come to since it last gave way for them.
    grown_bytes: usize,
    ending: Option<Ending>,
    counted: bool,
}

impl Publisher {
    /// It will be told nothing more. However long its peer takes to close: a stream that stops need not wait for that.
    pub(super) fn leaves_stream(&mut self) {
        if std::mem::take(&mut self.counted) {
            self.stream.counters.publishers.fetch_sub(1, Relaxed);
        }
    }

    /// The frame that waits, if one does, is never passed on.
    fn drop_stashed(&mut self) {
        self.stashed = None;
        if let Some(since) = self.waits_since.take() {
            self.stream.note_gone(since);
        }
    }

    /// The reply to a frame that is not (or not alone) the writer's to answer.
    fn reply(&mut self, payload: &[u8]) {
        if self.owed.is_empty() {
            frame::push_frame(&mut self.replies, opcode::TEXT, payload);
        } else {
            self.owed.push_back(Owed::Reply(text_frame(payload)));
        }
    }

    /// The writer has answered the oldest of its frames, with those that went to it together. `reply` writes what is said of
    /// one with so many rows, if anything.
    fn settle(&mut self, scratch: &mut Vec<u8>, mut reply: impl FnMut(&mut Vec<u8>, u32)) {
        while let Some(Owed::Frame { rows, joined }) = self.owed.pop_front() {
            scratch.clear();
            reply(scratch, rows);
            if !scratch.is_empty() {
                frame::push_frame(&mut self.replies, opcode::TEXT, scratch);
            }
            if !joined {
                break;
            }
        }
        while let Some(Owed::Reply(reply)) = self.owed.front() {
            self.replies.extend_from_slice(reply);
            self.owed.pop_front();
        }
    }

    fn numbering(&self) -> Numbering {
        if self.publisher.is_some() { Numbering::ExactlyOnce } else { Numbering::Plain }
    }

    /// One that has just filled its window is still read: its pings are answered however long the disk takes.
    fn may_read(&self) -> bool {
        self.greeted
            && !self.waits_for_room
            && self.ending.is_none()
            && self.owed.len() <= self.stream.settings.max_in_flight_frames as usize
    }
}

impl SessionApp {
    pub(super) fn begin_publisher(
        &mut self,
        engine: &mut Engine<Session>,
        id: ConnId,
        stream: Arc<ServedStream>,
        publisher: Option<String>,
        run: Run,
    ) -> Result<(), CloseReason> {
        if publisher.is_some() && !(stream.settings.exactly_once && stream.durable()) {
            return Err(CloseReason::ExactlyOnceUnavailable);
        }
        stream.counters.publishers.fetch_add(1, Relaxed);
        let publisher: Option<Arc<str>> = publisher.map(Into::into);
        let session = Publisher {
            stream: Arc::clone(&stream),
            publisher: publisher.clone(),
            greeted: publisher.is_none(),
            owed: VecDeque::new(),
            replies: Vec::new(),
            stashed: None,
            waits_for_room: false,
            waits_since: None,
            grown_bytes: 0,
            ending: None,
            counted: true,
        };
        if let Some(slot) = engine.session(id) {
            *slot = Session::Publisher(Box::new(session));
        }
        match (publisher, stream.journal_id) {
            (Some(publisher), Some(journal_id)) => {
                // Nothing is read before the claim is settled and the greeting with its mark is queued.
                engine.pause_reading(id);
                let read_at = Instant::now();
                let (service, token, has_left) = (stream.counters.service, self.token(id), engine.has_peer_left(id));
                self.job(engine, Job::Claim { stream: journal_id, service, publisher, token, has_left, read_at, run });
            }
            _ => self.greet_publisher(engine, id, &stream, None),
        }
        Ok(())
    }

    fn greet_publisher(
        &self,
        engine: &mut Engine<Session>,
        id: ConnId,
        stream: &ServedStream,
        mark: Option<PublisherMark<'_>>,
    ) {
        let greeting =
            Greeting { end_offset: end_offset(&stream.counters.end_offset), publisher: mark, ..stream.greeting() };
        Prepared::of(&greeting).queue(engine, id);
    }

    pub(super) fn claimed(
        &mut self,
        engine: &mut Engine<Session>,
        id: ConnId,
        last_seq: u64,
        last_offset: Option<i64>,
    ) {
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        let (stream, Some(publisher)) = (Arc::clone(&session.stream), session.publisher.clone()) else { return };
        session.greeted = true;
        let mark = PublisherMark { id: &publisher, last_seq, last_offset };
        self.greet_publisher(engine, id, &stream, Some(mark));
        engine.resume_reading(id);
    }

    /// A publish frame (wire.md section 4.2).
    pub(super) fn publish(&mut self, engine: &mut Engine<Session>, id: ConnId, payload: &[u8]) {
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        if session.ending.is_some() {
            return;
        }
        // Judged when it is whole: until the last fragment its size is not known. The ceiling bounds what is kept so long.
        if payload.len() > session.stream.settings.max_message_bytes as usize {
            let reason = self.too_big(&session.stream, payload.len() as u64);
            return self.end_publisher(engine, id, reason);
        }
        // A shard that is far behind reads its sockets long before the message that says so.
        if session.stream.counters.is_leaving.load(Relaxed) {
            return self.end_publisher(engine, id, CloseReason::StreamStopping);
        }
        match self.parser.parse(session.stream.schema.as_ref(), session.numbering(), payload) {
            Ok(frame) => {
                let size = Size { rows: frame.rows.count(), bytes: frame.rows.body.len() };
                let has_grown = size.bytes > 4 * payload.len();
                if self.take_room(session, id, size) {
                    session.grown_bytes += if has_grown { size.bytes } else { 0 };
                    if session.grown_bytes > GROWN_BYTES {
                        session.grown_bytes = 0;
                        engine.yield_reading(id);
                    }
                    return self.submit(engine, id, frame);
                }
                let kept = if has_grown { Kept::Text(payload.into()) } else { Kept::Parsed(frame) };
                session.stashed = Some(Stashed { size, kept });
                engine.pause_reading(id);
            }
            Err(refusal) => {
                session.stream.counters.refused_frames_total.fetch_add(1, Relaxed);
                self.scratch.clear();
                match refusal {
                    Refusal::BadFrame(detail) => reply::push_bad_frame(&mut self.scratch, &detail),
                    Refusal::Rejected(detail) => reply::push_rejected(&mut self.scratch, &detail),
                }
                session.reply(&self.scratch);
                // It may owe answers to others before.
                if !session.may_read() {
                    engine.pause_reading(id);
                }
                // Megabytes may have been written out for it, and no queue holds its publisher back for them.
                engine.yield_reading(id);
                self.after_replies(engine, id);
            }
        }
    }

    /// What a publisher is told of a message that is over the limit of its stream, or over the ceiling.
    pub(super) fn too_big(&self, stream: &ServedStream, size_bytes: u64) -> CloseReason {
        let limit_bytes = stream.settings.max_message_bytes.min(self.catalog.bounds.transport_max_bytes);
        CloseReason::TooBig { size: size_bytes, limit: u64::from(limit_bytes), stream: stream.name.clone() }
    }

    /// Takes the room for a frame, if the publisher's window has a place and the queue has room. For that it is lined up otherwise.
    fn take_room(&mut self, session: &mut Publisher, id: ConnId, size: Size) -> bool {
        let stream = &session.stream;
        if session.owed.len() >= stream.settings.max_in_flight_frames as usize {
            return false;
        }
        let waited = session.waits_since.map_or(Duration::ZERO, |since| since.elapsed());
        let takes_room = || match stream.durable() {
            true => self.catalog.reserve_in_turn(stream, size.rows as i64, size.bytes, waited),
            false => !stream.is_in_arrears(),
        };
        if !takes_room() {
            // Asked for before the second look, so that room made in between is not missed.
            self.catalog.wait_for_room(stream, self.links.shard);
            if !takes_room() {
                session.waits_for_room = true;
                self.hubs[stream.index as usize].waiting_publishers.push_back(id);
            }
        }
        if session.waits_for_room {
            stream.note_refused(*session.waits_since.get_or_insert_with(Instant::now));
        } else if let Some(since) = session.waits_since.take() {
            stream.note_gone(since);
            if stream.durable() {
                self.catalog.had_its_turn(stream);
            }
        }
        !session.waits_for_room
    }

    /// Queues a frame for commit that has its room.
    fn submit(&mut self, engine: &mut Engine<Session>, id: ConnId, frame: PublishFrame) {
        let token = self.token(id);
        let shard = self.links.shard;
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        let stream = Arc::clone(&session.stream);
        let bytes = frame.rows.body.len();
        let ts_us = now_us();
        let owed = Owed::Frame { rows: frame.rows.count() as u32, joined: false };
        let Some(journal_id) = stream.journal_id else {
            session.owed.push_back(owed);
            let rows = LiveRows { stream: stream.index, origin: token, rows: frame.rows, ts_us };
            return if stream.home_shard == shard {
                self.order_live(engine, rows);
            } else {
                stream.owe(bytes);
                self.tell(stream.home_shard, Remote::Live(rows), bytes);
            };
        };
        self.links.telemetry.writer.queued_bytes.fetch_add(bytes as i64, Relaxed);
        let append = Append {
            stream: journal_id,
            service: stream.counters.service,
            token,
            claim: session.publisher.clone(),
            first_seq: frame.first_seq,
            rows: frame.rows,
            frames: 1,
            ts_us,
            insert: None,
        };
        let alone = match session.owed.back_mut() {
            Some(Owed::Frame { joined, .. }) if stream.settings.group_commit => {
                self.merge(append).map(|()| *joined = true).err()
            }
            _ => Some(append),
        };
        session.owed.push_back(owed);
        if let Some(append) = alone {
            self.job(engine, Job::Append(append));
        }
    }

    /// A job that the writer did not take any more: its rows are not queued.
    pub(super) fn forget(&self, job: Job) {
        let Job::Append(append) = job else { return };
        if let Some(stream) = self.catalog.of_journal(append.stream) {
            stream.counters.queued_rows.fetch_sub(append.rows.count() as i64, Relaxed);
        }
        self.links.telemetry.writer.queued_bytes.fetch_sub(append.rows.body.len() as i64, Relaxed);
    }

    /// There may be room: frames that waited try again, the oldest first. One that is refused asks anew, for those behind it too.
    pub(super) fn room(&mut self, engine: &mut Engine<Session>, stream: u32) {
        let stream = stream as usize;
        let mut untried = std::mem::take(&mut self.hubs[stream].waiting_publishers);
        while self.hubs[stream].waiting_publishers.len() < MOST_REFUSED
            && let Some(id) = untried.pop_front()
        {
            let Some(Session::Publisher(session)) = engine.session(id) else { continue };
            session.waits_for_room = false;
            self.unstash(engine, id);
            self.resume_if_room(engine, id);
        }
        let waiting = &mut self.hubs[stream].waiting_publishers;
        let refused = std::mem::replace(waiting, untried);
        refused.into_iter().rev().for_each(|id| waiting.push_front(id));
    }

    /// Counts what waits for room.
    pub(super) fn count_held(&self, engine: &mut Engine<Session>) {
        let waiting = self.hubs.iter().flat_map(|hub| &hub.waiting_publishers);
        let held = waiting.map(|id| match engine.session(*id) {
            Some(Session::Publisher(session)) => session.stashed.as_ref().map_or(0, |stashed| match &stashed.kept {
                Kept::Parsed(_) => stashed.size.bytes,
                Kept::Text(text) => text.len(),
            }),
            _ => 0,
        });
        self.counters().held_bytes.store(held.sum::<usize>() as i64, Relaxed);
    }

    /// Passes on the frame that waits, or stops reading behind it.
    pub(super) fn unstash(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        let is_open = !engine.is_closing(id);
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        let Some(stashed) = session.stashed.take().filter(|_| is_open) else { return session.drop_stashed() };
        if !self.take_room(session, id, stashed.size) {
            session.stashed = Some(stashed);
            return engine.pause_reading(id);
        }
        let frame = match stashed.kept {
            Kept::Parsed(frame) => Ok(frame),
            Kept::Text(text) => self.parser.parse(session.stream.schema.as_ref(), session.numbering(), &text),
        };
        match frame {
            Ok(frame) => self.submit(engine, id, frame),
            // The same text was accepted before.
            Err(_) => self.end_publisher(engine, id, CloseReason::Unexpected),
        }
    }

    /// A frame that waited for the window goes when reading goes on, and not here: it would have a transaction to itself.
    fn resume_if_room(&self, engine: &mut Engine<Session>, id: ConnId) {
        if let Some(Session::Publisher(session)) = engine.session(id)
            && session.may_read()
        {
            engine.resume_reading(id);
        }
    }

    /// The writer's answers, in the order of the frames of each connection.
    pub(super) fn settle(&mut self, engine: &mut Engine<Session>, outcomes: Vec<(ConnId, Outcome)>) {
        let mut last = None;
        for (id, outcome) in outcomes {
            if last.is_some_and(|last| last != id) {
                self.after_replies(engine, last.unwrap_or(id));
            }
            last = Some(id);
            let Some(Session::Publisher(session)) = engine.session(id) else { continue };
            let scratch = &mut self.scratch;
            match outcome {
                Outcome::Ok { prior, first, .. } => {
                    let mut next = session.stream.durable().then_some(first);
                    session.settle(scratch, |out, rows| {
                        let count = rows - prior.len() as u32;
                        reply::push_ok(out, &prior, next, count);
                        next = next.map(|first| first + i64::from(count));
                    });
                }
                Outcome::Gap { expected, got } => {
                    session.settle(scratch, |out, _| reply::push_gap(out, expected, &got));
                }
                Outcome::CommitFailed(detail) => {
                    session.settle(scratch, |out, _| reply::push_commit_failed(out, &detail));
                }
                // Its name is another's by now. Nobody could tell what a later answer is for, and any other end would say that all
                // frames were answered.
                Outcome::Lost => {
                    session.owed.clear();
                    session.ending = Some(Ending::Close(CloseReason::Superseded));
                }
                // Inserts come from elsewhere.
                Outcome::Inserted { .. } | Outcome::KeyReused | Outcome::ReceiptsFull | Outcome::Stale => {
                    session.settle(scratch, |_, _| {})
                }
            }
        }
        if let Some(id) = last {
            self.after_replies(engine, id);
        }
    }

    /// Queues the replies that are in line, then ends or reads on.
    fn after_replies(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        let replies = std::mem::take(&mut session.replies);
        let ending = if session.owed.is_empty() { session.ending.take() } else { None };
        if ending.is_some() {
            session.leaves_stream();
        }
        if !replies.is_empty() {
            engine.queue(id, replies);
        }
        match ending {
            Some(Ending::Close(reason)) => self.close(engine, id, &reason),
            Some(Ending::Echo) => engine.echo_close(id),
            None => self.resume_if_room(engine, id),
        }
    }

    /// Takes no more frames and closes with `reason` when everything accepted is answered.
    pub(super) fn end_publisher(&mut self, engine: &mut Engine<Session>, id: ConnId, reason: CloseReason) {
        self.end(engine, id, Ending::Close(reason));
    }

    /// The peer closes: its accepted frames are answered first.
    pub(super) fn publisher_leaves(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        self.end(engine, id, Ending::Echo);
    }

    fn end(&mut self, engine: &mut Engine<Session>, id: ConnId, ending: Ending) {
        let Some(Session::Publisher(session)) = engine.session(id) else { return };
        session.drop_stashed();
        session.ending.get_or_insert(ending);
        engine.pause_reading(id);
        self.after_replies(engine, id);
    }

    pub(super) fn publisher_gone(&mut self, engine: &mut Engine<Session>, id: ConnId, mut publisher: Publisher) {
        publisher.leaves_stream();
        publisher.drop_stashed();
        if let (Some(claim), Some(stream)) = (publisher.publisher, publisher.stream.journal_id) {
            let token = self.token(id);
            self.job(engine, Job::Release { stream, publisher: claim, token });
        }
        if publisher.waits_for_room {
            self.hubs[publisher.stream.index as usize].waiting_publishers.retain(|waiting| *waiting != id);
        }
    }

    /// Puts rows of a live-only stream in order: its home shard is where they all come together.
    pub(super) fn order_live(&mut self, engine: &mut Engine<Session>, live: LiveRows) {
        let hub = &self.hubs[live.stream as usize];
        let count = live.rows.count() as u32;
        let counters = &hub.stream.counters;
        // Publishers on other shards may have a stamp that is a little older.
        let ts_us = live.ts_us.max(counters.last_send_us.load(Relaxed));
        let block = build_block(None, &[(count, ts_us)], live.rows.iter(), live.rows.body.len());
        counters.rows_total.fetch_add(u64::from(count), Relaxed);
        counters.frame_bytes_total.fetch_add(block.frames.len() as u64, Relaxed);
        counters.last_send_us.store(ts_us, Relaxed);
        counters.last_send_after_us.store(counters.started.1.elapsed().as_micros() as i64, Relaxed);
        let block = Arc::new(block);
        if hub.interest == Interest::On {
            self.append(engine, live.stream, &block);
        }
        let origin = (live.origin != LIVE_ORIGIN_NONE).then(|| Token::from_word(live.origin));
        let mut shards = self.hubs[live.stream as usize].interested_shards.clone();
        if let Some(origin) = origin
            && origin.shard != self.links.shard
            && !shards.contains(&origin.shard)
        {
            shards.push(origin.shard);
        }
        for shard in shards {
            let wants = self.hubs[live.stream as usize].interested_shards.contains(&shard);
            let blocks = if wants { vec![(live.stream, Arc::clone(&block))] } else { Vec::new() };
            let outcomes = match origin {
                Some(origin) if origin.shard == shard => vec![(origin.conn, ordered(count))],
                _ => Vec::new(),
            };
            // However full the inbox is: these are bounded by the arrears, and no log has them.
            let bytes = if wants { block.frames.len() } else { 0 };
            self.hubs[live.stream as usize].stream.owe(bytes);
            self.tell(shard, Remote::Commit { blocks, outcomes }, bytes);
        }
        self.note_arrears(engine, live.stream, block.frames.len());
        if let Some(origin) = origin
            && origin.shard == self.links.shard
        {
            self.settle(engine, vec![(origin.conn, ordered(count))]);
        }
    }
}

/// The outcome of rows that have no offsets.
fn ordered(count: u32) -> Outcome {
    Outcome::Ok { prior: Vec::new(), first: 0, count }
}
