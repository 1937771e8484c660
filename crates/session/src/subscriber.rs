//! Subscriber sessions (wire.md sections 6 to 8): attach, replay, live, and back to the log when too slow.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_journal::reader::{Page, PageRequest, RowFilter};
use streamcast_proto::schema::{Filter, KeyColumns, Predicate, Schema};
use streamcast_proto::stream::replay::{NotReplayable, Requested, Resolution, ResolveRequest};
use streamcast_proto::wire::row::{bytes_below, offset_of_frame};
use streamcast_proto::wire::{CloseReason, Conflate, Greeting, OffsetParam, Target};
use streamcast_shards::deflate::deflate_page;
use streamcast_shards::{Charge, Command, ConnId, Engine, Lagging, PAGE_BYTES};
use streamcast_sys::telemetry::CloseCause;

use super::app::{Session, SessionApp};
use super::conflated::{Conflating, Conflation, conflate_page};
use super::greeting::Prepared;
use super::hub::{Interest, Wanted};
use super::remote::Remote;
use super::served::{ServedStream, end_offset};

/// A replay of more than a socket holds by default waits in the log, not in the socket: a slow reader's pong would come too late.
const LONG_REPLAY_BYTES: i64 = 4 << 20;

/// A replay is not ended by what comes live meanwhile; it goes on from the log. But a `max_backlog` up to this asks for subscribers to be
/// dropped early: it binds a replay that stands still, and one that was asked for until it has run for [`SETTLED_REPLAY`] (wire.md section 8).
const STRICT_BACKLOG_FRAMES: u32 = 256;
const SETTLED_REPLAY: Duration = Duration::from_secs(1);

/// So long after a replay of several pages a subscriber counts as replaying. When the last page is read, megabytes may
/// still be in its socket, and the feed's frames gather behind these.
const DRAINING_REPLAY: Duration = Duration::from_secs(30);

/// A subscriber has stopped reading when its socket is full and its peer took nothing for this long.
pub(super) const STALLED: Duration = Duration::from_secs(2);

/// A connection that gets rows.
pub struct Subscriber {
    stream: Arc<ServedStream>,
    /// Its filter as the greeting has it.
    filter: Option<Box<str>>,
    conflate: Option<Conflate>,
    wanted: Wanted,
    offset: Option<OffsetParam>,
    phase: Phase,
    counted: bool,
    /// Whether it was dropped, and counted as closed then: it may stay for a minute, to take what was accepted for it.
    pub(super) is_dropped: bool,
    /// When it was last in the middle of a replay of several pages.
    replayed: Option<Instant>,
}

enum Phase {
    /// The shard does not get the stream's blocks yet, or has not had those before `end`. That is where the log ended when the
    /// subscriber came, who may know of these rows from another core.
    Waiting { end: Option<i64> },
    /// The readers find out where the replay starts, as long as this is there.
    Resolving { _asker: Arc<()> },
    /// Rows come from the log.
    Replay(Replay),
    /// Rows come from the feed.
    Live,
}

struct Replay {
    /// The next offset to read.
    next: i64,
    /// The offset to stop before.
    until: i64,
    /// Whether the feed keeps what comes from `until` on.
    attached: bool,
    /// If a page is being read: the room for it, and what tells the readers that it is still wanted.
    reading: Option<(Charge, Arc<()>)>,
    /// Where to read on once that page is there, which is not wanted any more.
    reread: Option<i64>,
    /// The lowest offset that was erased while that page was read: it may have the row.
    erased: i64,
    /// Whether pages are not to be compressed for a peer that could take it: rows are still to be told in them.
    plain: bool,
    /// Whether such a peer had next to nothing left to take when the last page came.
    awaited: bool,
    /// The rows that had come live when it last read on to get them compressed. A peer that waits for pages does so only while they
    /// become fewer.
    outrun_by: i64,
    /// When the subscriber asked for it; `None` if it was sent to the log.
    asked: Option<Instant>,
}

impl Replay {
    fn new(next: i64, until: i64) -> Self {
        Self {
            next,
            until,
            attached: false,
            reading: None,
            reread: None,
            erased: i64::MAX,
            plain: false,
            awaited: false,
            outrun_by: i64::MAX,
            asked: None,
        }
    }
}

impl Subscriber {
    pub(super) fn stream(&self) -> &ServedStream {
        &self.stream
    }

    /// What it is told when it is dropped.
    pub(super) fn too_slow(&self) -> CloseReason {
        CloseReason::TooSlow { backlog: u64::from(self.stream.settings.max_backlog_frames) }
    }

    /// The next offset that is read for it, while its rows come from the log.
    pub(super) fn replays_from(&self) -> Option<i64> {
        if let Phase::Replay(replay) = &self.phase { Some(replay.next) } else { None }
    }

    /// Whether it gets the latest rows alone.
    pub(super) fn conflates(&self) -> bool {
        self.conflate.is_some()
    }

    /// It is gone, or gets nothing new. However long its peer takes to close: a stream that stops need not wait for that.
    pub(super) fn leaves_stream(&mut self) {
        if std::mem::take(&mut self.counted) {
            self.stream.counters.subscribers.fetch_sub(1, Relaxed);
        }
    }

    /// Whether it is behind because of a replay, and is not to be dropped for that.
    fn is_catching_up(&self, is_stuck: bool) -> bool {
        let is_strict = self.stream.settings.max_backlog_frames <= STRICT_BACKLOG_FRAMES;
        match &self.phase {
            Phase::Replay(replay) => {
                !is_strict || !is_stuck && replay.asked.is_none_or(|at| at.elapsed() > SETTLED_REPLAY)
            }
            _ => !is_strict && self.replayed.is_some_and(|at| at.elapsed() < DRAINING_REPLAY),
        }
    }

    fn row_filter(&self) -> Option<RowFilter> {
        let predicate = self.wanted.predicate.clone()?;
        Some(match self.wanted.conflation.clone() {
            Some(conflation) => Arc::new(Conflating(predicate, conflation)),
            None => predicate,
        })
    }
}

impl SessionApp {
    pub(super) fn begin_subscriber(
        &mut self,
        engine: &mut Engine<Session>,
        id: ConnId,
        stream: Arc<ServedStream>,
        target: Target,
    ) -> Result<(), CloseReason> {
        let Target { offset, filter, conflate, .. } = target;
        let mut wanted = wanted(filter.as_ref(), conflate.as_ref(), stream.schema.as_ref())
            .map_err(|detail| CloseReason::BadRequest { detail })?;
        if offset.is_some() && !stream.durable() {
            return Err(CloseReason::NotDurable);
        }
        if let Some((filter, predicate)) = filter.as_ref().zip(wanted.predicate.as_ref()) {
            let room = self.filter_room.take(filter, predicate, self.hubs[stream.index as usize].room_left(&wanted));
            wanted.room = Some(room?);
        }
        let filter = filter.map(|filter| filter.text().into());
        let place = stream.index;
        if let Some(session) = engine.session(id) {
            let phase = Phase::Waiting { end: end_offset(&stream.counters.end_offset) };
            let subscriber = Subscriber {
                stream,
                filter,
                conflate,
                wanted,
                offset,
                phase,
                counted: false,
                is_dropped: false,
                replayed: None,
            };
            *session = Session::Subscriber(Box::new(subscriber));
            self.hubs[place as usize].subscribers.insert(id);
        }
        if self.hubs[place as usize].interest == Interest::On {
            self.attach(engine, id);
        } else {
            self.hubs[place as usize].waiting.push(id);
            self.want_blocks(engine, place);
        }
        Ok(())
    }

    /// The shard gets the stream's blocks: join the feed, or first find out where the replay starts.
    pub(super) fn attach(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let stream = Arc::clone(&session.stream);
        let hub = &mut self.hubs[stream.index as usize];
        if matches!(session.phase, Phase::Waiting { end } if end > hub.frontier) {
            return hub.waiting.push(id);
        }
        let Some(offset) = session.offset.take() else { return self.join(engine, id, None) };
        let (Some(journal_id), Some(frontier)) = (stream.journal_id, hub.frontier) else {
            return self.close(engine, id, &CloseReason::NotDurable);
        };
        let request = ResolveRequest {
            offset: match offset {
                OffsetParam::At(0) => Requested::Earliest,
                OffsetParam::At(offset) => Requested::At(offset),
                OffsetParam::BeyondI64(digits) => Requested::Beyond(digits),
            },
            frontier,
            floor: stream.floor,
            max_replay: stream.settings.max_replay,
        };
        let inbox = self.links.inboxes[self.links.shard].clone();
        let reply = move |resolution| inbox.send(Command::App(Remote::Resolved { conn: id, resolution }), 0);
        session.phase = Phase::Resolving { _asker: self.links.readers.resolve(journal_id, request, Box::new(reply)) };
    }

    /// The shard has more of a stream, or knows that it has: whoever waited for that is attached.
    pub(super) fn attach_waiting(&mut self, engine: &mut Engine<Session>, stream: u32) {
        let hub = &mut self.hubs[stream as usize];
        if hub.interest == Interest::On && !hub.waiting.is_empty() {
            for id in std::mem::take(&mut hub.waiting) {
                self.attach(engine, id);
            }
        }
    }

    /// Where the replay starts, or why there is none.
    pub(super) fn resolved(&mut self, engine: &mut Engine<Session>, id: ConnId, resolution: Resolution) {
        if !matches!(engine.session(id), Some(Session::Subscriber(_))) {
            return;
        }
        match resolution {
            Resolution::Serve { start } => self.join(engine, id, Some(start)),
            Resolution::Refuse(refusal) => self.refuse(engine, id, &refused(refusal)),
            Resolution::Failed(detail) => {
                tracing::error!(detail, "the log cannot be read");
                self.close(engine, id, &CloseReason::Unexpected);
            }
        }
    }

    /// Joins the feed and takes the frontier in one step (wire.md section 2.2), then greets.
    fn join(&mut self, engine: &mut Engine<Session>, id: ConnId, start: Option<i64>) {
        self.settle_conflated(engine, id);
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let hub = &mut self.hubs[session.stream.index as usize];
        let frontier = hub.frontier;
        let replay = start.zip(frontier);
        // Whoever counts on a row before the end is to get it: none follows where the last ones were erased, nor behind a gap
        // once the stream is retired.
        let counters = &session.stream.counters;
        let gap_end = session.stream.retired.is_none().then(|| counters.gap_end.load(Relaxed));
        let told = |end: i64| match start {
            Some(start) if gap_end != Some(end) => counters.rows_end(end).max(start),
            _ => end,
        };
        let greeting = Greeting {
            end_offset: frontier.map(told),
            replay: replay.map(|(start, end)| (start, told(end))),
            filter: session.filter.as_deref(),
            conflate: session.conflate.as_ref().map(|conflate| (conflate.columns.as_slice(), conflate.every_ms)),
            ..session.stream.greeting()
        };
        let greeting = Prepared::of(&greeting);
        session.stream.counters.subscribers.fetch_add(1, Relaxed);
        session.counted = true;
        let empty = replay.is_none_or(|(start, frontier)| start >= frontier);
        session.phase = match replay {
            Some((next, until)) if !empty => {
                Phase::Replay(Replay { attached: true, asked: Some(Instant::now()), ..Replay::new(next, until) })
            }
            _ => Phase::Live,
        };
        let wanted = session.wanted.clone();
        greeting.queue(engine, id);
        let feed = hub.feed(engine, &wanted);
        engine.subscribe(id, feed, !empty);
        if !empty {
            self.next_page(engine, id);
        }
    }

    /// Reads the next page unless enough is queued.
    pub(super) fn next_page(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        let is_due = |phase: &Phase| matches!(phase, Phase::Replay(replay) if replay.reading.is_none());
        if engine.is_closing(id) || !matches!(engine.session(id), Some(Session::Subscriber(it)) if is_due(&it.phase)) {
            return;
        }
        let Some((max_bytes, room)) = engine.reserve_page(id) else { return };
        let inflates = engine.inflates(id);
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let filter = session.row_filter();
        let Some(stream) = session.stream.journal_id else { return };
        let Phase::Replay(replay) = &mut session.phase else { return };
        let (_, asker) = replay.reading.insert((room, Arc::new(())));
        let asker = Some(Arc::downgrade(asker));
        // Compressing takes some times as long as reading. Where the stream runs away or many wait, that is worth it only on a slow way.
        let has_time = replay.attached && !self.links.readers.are_busy();
        let deflates = inflates && !replay.plain && (has_time || !replay.awaited);
        let conflates = session.wanted.conflation.clone().map(|conflation| (conflation, Arc::clone(&session.stream)));
        let inbox = self.links.inboxes[self.links.shard].clone();
        self.links.readers.page(PageRequest {
            stream,
            from: replay.next,
            until: replay.until,
            max_bytes,
            allowance: None,
            filter,
            asker,
            reply: Box::new(move |page| {
                let page = match conflates {
                    Some((conflation, served)) => {
                        reshaped(page, |frames| conflate_page(frames, served.schema.as_ref(), &conflation))
                    }
                    None => page,
                };
                let page = if deflates { reshaped(page, deflate_page) } else { page };
                inbox.send(Command::App(Remote::Page { conn: id, page }), 0);
            }),
        });
    }

    /// A page of the log.
    pub(super) fn page(&mut self, engine: &mut Engine<Session>, id: ConnId, page: Page) {
        let inflates = engine.inflates(id);
        let awaited = inflates && engine.untaken_bytes(id) < PAGE_BYTES / 4;
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let Phase::Replay(replay) = &mut session.phase else { return };
        replay.reading = None;
        replay.awaited = awaited;
        let erased = std::mem::replace(&mut replay.erased, i64::MAX);
        if let Some(next) = replay.reread.take() {
            replay.next = next;
            return self.next_page(engine, id);
        }
        match page {
            Page::Failed(detail) => {
                tracing::error!(detail, stream = session.stream.name, "the log cannot be read");
                self.close(engine, id, &CloseReason::Unexpected);
            }
            Page::Rows { mut frames, next, done, .. } => {
                let read_to = if done { replay.until } else { next };
                // Good up to what was erased meanwhile: with nothing of it, whoever joins while others erase would wait for them.
                let good_to = read_to.min(erased.max(replay.next));
                if good_to < read_to {
                    if inflates && !std::mem::replace(&mut replay.plain, true) {
                        // Which frames are good cannot be seen in them.
                        return self.next_page(engine, id);
                    }
                    frames.truncate(bytes_below(&frames, good_to));
                }
                let pages_left = (replay.until - good_to) / (good_to - replay.next).max(1);
                let is_long = pages_left.saturating_mul(frames.len() as i64) > LONG_REPLAY_BYTES;
                replay.next = good_to;
                let over = replay.next >= replay.until;
                if !over {
                    session.replayed = Some(Instant::now());
                }
                if over || is_long {
                    engine.set_shallow(id, is_long);
                }
                engine.queue_page(id, frames);
                if over {
                    self.caught_up(engine, id);
                } else {
                    self.next_page(engine, id);
                }
            }
        }
    }

    /// The log is read up to where it was to be read.
    fn caught_up(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        self.settle_conflated(engine, id);
        let is_late = engine.is_late_for_deflated(id);
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let Phase::Replay(replay) = &mut session.phase else { return };
        let hub = &mut self.hubs[session.stream.index as usize];
        let frontier = hub.frontier.unwrap_or(replay.until);
        let behind = frontier - replay.next;
        let is_near = behind <= i64::from(session.stream.settings.max_backlog_frames);
        if replay.attached {
            // Of conflated rows the log gives far more than the feed has.
            let reads_on = is_late && is_near && session.conflate.is_none();
            if !reads_on || replay.awaited && behind >= replay.outrun_by {
                session.phase = Phase::Live;
                return engine.release(id);
            }
            replay.outrun_by = behind;
        }
        replay.until = frontier;
        replay.attached = is_near;
        if replay.attached {
            let wanted = session.wanted.clone();
            if behind <= 0 {
                session.phase = Phase::Live;
            }
            let feed = hub.feed(engine, &wanted);
            engine.subscribe(id, feed, behind > 0);
        }
        self.next_page(engine, id);
    }

    /// A subscriber has fallen too far behind its feed (wire.md section 8).
    pub(super) fn subscriber_lags(&mut self, engine: &mut Engine<Session>, lagging: Lagging) {
        let id = lagging.conn;
        let stuck = engine.is_stuck(id, STALLED);
        // Its socket would take more: it is the shard that does not keep up.
        let is_owed = engine.owed_bytes(id).is_some();
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let settings = &session.stream.settings;
        if session.stream.durable() && (settings.replay_when_slow || session.is_catching_up(stuck) || is_owed) {
            self.demote(engine, id, None);
        } else {
            let reason = session.too_slow();
            if !std::mem::replace(&mut session.is_dropped, true) {
                self.count_closed(CloseCause::TooSlow);
            }
            engine.drop_lagging(lagging, reason.code(), &reason.reason());
        }
    }

    /// Rows with these offsets were erased: subscribers for whom some of them lie ready go on from the log, which has them no more.
    pub(super) fn take_back(&mut self, engine: &mut Engine<Session>, stream: u32, erased: &[i64]) {
        self.send_conflated(engine, stream);
        let first_from = |offset: i64| erased.get(erased.partition_point(|erased| *erased < offset)).copied();
        let is_before = |frame: &[u8]| offset_of_frame(frame).is_some_and(|offset| first_from(offset).is_some());
        // What is being read may have them. Reads that begin below do not.
        let subscribers: Vec<ConnId> = self.hubs[stream as usize].subscribers.iter().copied().collect();
        for &id in &subscribers {
            if let Some(Session::Subscriber(session)) = engine.session(id)
                && let Phase::Replay(replay) = &mut session.phase
                && replay.reading.is_some()
                && let Some(first) = first_from(replay.next)
            {
                replay.erased = replay.erased.min(first);
            }
        }
        let hub = &self.hubs[stream as usize];
        let waiting: Vec<ConnId> = hub.feeds().flat_map(|feed| engine.waiting(feed, is_before)).collect();
        for id in waiting {
            self.demote(engine, id, None);
        }
        for id in subscribers {
            // Whoever was dropped gets less of what was accepted for it, and resumes behind that.
            engine.take_back_accepted(id);
            if engine.is_closing(id) {
                continue;
            }
            // The same for pages of replays.
            let Some(Session::Subscriber(session)) = engine.session(id) else { continue };
            // Queued pages have rows before this offset.
            let read_to = match &session.phase {
                Phase::Replay(replay) => replay.next,
                _ => i64::MAX,
            };
            let is_queued =
                |page: &[u8]| offset_of_frame(page).and_then(first_from).is_some_and(|first| first < read_to);
            let Some(from) = engine.take_back_pages(id, is_queued).and_then(|page| offset_of_frame(&page)) else {
                continue;
            };
            match engine.session(id) {
                Some(Session::Subscriber(session)) if matches!(session.phase, Phase::Replay(_)) => {
                    if let Phase::Replay(replay) = &mut session.phase {
                        if replay.reading.is_some() {
                            replay.reread = Some(from);
                        } else {
                            replay.next = from;
                        }
                    }
                    self.next_page(engine, id);
                }
                // All of the log was queued, and its feed follows.
                _ => self.demote(engine, id, Some(from)),
            }
        }
    }

    /// Has the feed that a subscriber joins or leaves hold all that came, if it is one of conflated rows.
    fn settle_conflated(&mut self, engine: &mut Engine<Session>, id: ConnId) {
        if let Some(Session::Subscriber(session)) = engine.session(id)
            && session.conflates()
        {
            let (stream, wanted) = (session.stream.index, session.wanted.clone());
            let lagging = self.hubs[stream as usize].settle(engine, &wanted);
            self.lagging(engine, lagging);
        }
    }

    /// Takes a subscriber out of its feed; it goes on from the log, `from` an offset or from the first row that it has not been
    /// sent.
    pub(super) fn demote(&mut self, engine: &mut Engine<Session>, id: ConnId, from: Option<i64>) {
        self.settle_conflated(engine, id);
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        let replaying = matches!(session.phase, Phase::Replay(_));
        let frontier = self.hubs[session.stream.index as usize].frontier.unwrap_or(0);
        self.counters().demoted_total.fetch_add(1, Relaxed);
        let frame = engine.leave(id);
        let Some(Session::Subscriber(session)) = engine.session(id) else { return };
        if replaying {
            if let Phase::Replay(replay) = &mut session.phase {
                replay.attached = false;
            }
            return;
        }
        let next = from.or_else(|| frame.as_deref().and_then(offset_of_frame)).unwrap_or(frontier);
        // A feed of conflated rows has some of a block that it had no room for.
        session.phase = Phase::Replay(Replay::new(next, frontier.max(next)));
        self.hubs[session.stream.index as usize].demoted.insert(id);
        self.next_page(engine, id);
    }
}

/// Which rows a subscriber gets, or what is wrong with what it asked for.
fn wanted(filter: Option<&Filter>, conflate: Option<&Conflate>, schema: Option<&Schema>) -> Result<Wanted, String> {
    let predicate = filter.map(|filter| Predicate::compile(filter, schema)).transpose();
    let conflation = |conflate: &Conflate| {
        let key = KeyColumns::new(&conflate.columns, schema)?;
        Ok::<_, String>(Arc::new(Conflation { key, every: Duration::from_millis(conflate.every_ms.into()) }))
    };
    let predicate = predicate.map_err(|error| error.to_string())?;
    let conflation = conflate.map(conflation).transpose()?;
    let predicate = predicate.or_else(|| conflation.is_some().then(Predicate::everything));
    Ok(Wanted { predicate: predicate.map(Arc::new), conflation, room: None })
}

/// A page with other frames of the same rows.
fn reshaped(page: Page, reshape: impl FnOnce(&[u8]) -> Vec<u8>) -> Page {
    match page {
        Page::Rows { frames, rows, next, done } => Page::Rows { frames: reshape(&frames), rows, next, done },
        failed @ Page::Failed(_) => failed,
    }
}

/// A refusal of the log as a close.
fn refused(refusal: NotReplayable) -> CloseReason {
    match refusal {
        NotReplayable::Ahead { offset, end_offset } => CloseReason::Ahead {
            offset: offset.parse().map_or(OffsetParam::BeyondI64(offset), OffsetParam::At),
            end_offset,
        },
        NotReplayable::TooOld { offset, behind, max_replay } => CloseReason::TooOld {
            offset,
            behind: i64::try_from(behind).unwrap_or(i64::MAX),
            max_replay: i64::try_from(max_replay).unwrap_or(i64::MAX),
        },
        NotReplayable::Evicted { offset, earliest } => CloseReason::Evicted { offset, earliest },
    }
}
