//! A stream on one shard: its feeds, its frontier, and whether the shard gets its blocks.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use streamcast_proto::Block;
use streamcast_proto::schema::{Dispatch, Predicate, RowIndex};
use streamcast_proto::wire::row::row_of_frame;
use streamcast_shards::{Charge, ConnId, Engine, FeedId, FeedLimits, Lagging};

use super::app::Session;
use super::conflated::{Conflation, Latest};
use super::served::ServedStream;

/// Seconds a stream's blocks still come after its last subscriber on the shard has left.
const INTEREST_LINGER_S: u8 = 5;

/// Memory for the conflated rows that wait in all feeds of a stream on one shard. A feed with more than its equal part sends early.
const CONFLATED_BYTES: usize = 128 << 20;

/// Whether the shard gets a stream's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    /// No.
    Off,
    /// It has asked.
    Asked,
    /// Yes, from the frontier on.
    On,
}

/// What tells the feeds of a stream apart: [`Predicate::key`], and whether only the latest rows are in it.
type Key = (String, Option<Arc<Conflation>>);

/// What is counted for a filter. That of a feed's first subscriber stays with the feed until its filter is forgotten.
type Room = Option<Rc<Charge>>;

struct FilteredFeed {
    feed: FeedId,
    predicate: Arc<Predicate>,
    room: Room,
    /// Of conflated rows, those that wait.
    latest: Option<Latest>,
    /// The time under which it is among the hub's `timers`.
    timer: Option<Instant>,
    /// The matching frames of the block that is being appended.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    /// What it has of that block, if anything was for it.
    part: Option<Part>,
}

/// What a filter has of the block that is being appended.
#[derive(Default)]
struct Part {
    /// By how much it has grown. A conflated row that takes the place of another adds nothing for long.
    bytes: isize,
    /// Whether there was no room for a frame.
    is_overrun: bool,
}

/// The subscribers that a block has put too far behind.
#[derive(Default)]
pub(super) struct Behind {
    /// Those whose feeds have it.
    pub(super) lagging: Vec<Lagging>,
    /// Those whose feeds had no room for it.
    pub(super) overrun: Vec<Lagging>,
}

/// What a feed of a stream has.
#[derive(Clone)]
pub(super) struct Wanted {
    /// Which rows; all without one.
    pub(super) predicate: Option<Arc<Predicate>>,
    /// Only the latest of them. There is a predicate then.
    pub(super) conflation: Option<Arc<Conflation>>,
    /// The room for all that is made of its filter.
    pub(super) room: Room,
}

impl Wanted {
    fn key(&self) -> Option<Key> {
        Some((self.predicate.as_ref()?.key().to_owned(), self.conflation.clone()))
    }
}

/// When conflated rows are to go out, and the places of their feeds; the next first.
type Timers = BinaryHeap<Reverse<(Instant, u32)>>;

impl FilteredFeed {
    /// Sends the conflated rows that wait, if any do.
    fn send_conflated(&mut self, engine: &mut Engine<Session>, now: Instant) -> Vec<Lagging> {
        let Some(latest) = self.latest.as_mut().filter(|latest| latest.due(now).is_some()) else { return Vec::new() };
        let (frames, ends) = latest.send(now);
        engine.append(self.feed, &frames, &ends)
    }

    /// Sends them if their time has come or they are over `most_bytes`, and sees to a timer otherwise.
    fn send_or_time(
        &mut self,
        engine: &mut Engine<Session>,
        (timers, place): (&mut Timers, u32),
        most_bytes: usize,
    ) -> Vec<Lagging> {
        let Some(latest) = &self.latest else { return Vec::new() };
        let now = Instant::now();
        let Some(due) = latest.due(now).filter(|due| *due > now && latest.held_bytes() <= most_bytes) else {
            return self.send_conflated(engine, now);
        };
        // One that is there is no later, and is set anew when it comes.
        if self.timer.is_none() {
            self.timer = Some(due);
            timers.push(Reverse((due, place)));
            engine.wake_at(due);
        }
        Vec::new()
    }
}

/// One stream's state on one shard.
pub(super) struct Hub {
    pub(super) stream: Arc<ServedStream>,
    pub(super) interest: Interest,
    /// The end of what the feeds have had; `None` without a log.
    pub(super) frontier: Option<i64>,
    /// Subscribers that wait for the interest to be confirmed.
    pub(super) waiting: Vec<ConnId>,
    /// Every subscriber for as long as it is there, also while it is in no feed. The shard goes on getting the stream's
    /// blocks: for the frontier at which a reader of the log comes back, and for erasures of what is queued for one that is closed.
    pub(super) subscribers: BTreeSet<ConnId>,
    /// Those of them that were sent back to the log, and may have caught up or left within the last second.
    pub(super) demoted: BTreeSet<ConnId>,
    /// Publishers that wait for room in the writer's queue, or for shards that are in arrears.
    pub(super) waiting_publishers: VecDeque<ConnId>,
    /// Bytes that were appended since the last look for [arrears](super::arrears).
    pub(super) unchecked_bytes: usize,
    feed: Option<FeedId>,
    /// Feeds of filters; the place of one that has gone is used again.
    filtered: Vec<Option<FilteredFeed>>,
    /// Places without one.
    free: Vec<u32>,
    /// Such places whose filters are still in `dispatch`: a thousand long lists take seconds to get out of it.
    gone: Vec<(u32, Arc<Predicate>, Room)>,
    /// Where the feed of a filter is.
    by_key: HashMap<Key, u32>,
    /// How many of them are of conflated rows.
    conflated: usize,
    timers: Timers,
    dispatch: Dispatch,
    /// Feeds that the block being appended has rows for.
    touched: Vec<u32>,
    /// Shards that get the blocks of a live-only stream from here.
    pub(super) interested_shards: Vec<usize>,
    idle_s: u8,
}

impl Hub {
    pub(super) fn new(stream: Arc<ServedStream>) -> Self {
        Self {
            stream,
            interest: Interest::Off,
            frontier: None,
            waiting: Vec::new(),
            subscribers: BTreeSet::new(),
            demoted: BTreeSet::new(),
            waiting_publishers: VecDeque::new(),
            unchecked_bytes: 0,
            feed: None,
            filtered: Vec::new(),
            free: Vec::new(),
            gone: Vec::new(),
            by_key: HashMap::new(),
            conflated: 0,
            timers: Timers::new(),
            dispatch: Dispatch::new(),
            touched: Vec::new(),
            interested_shards: Vec::new(),
            idle_s: 0,
        }
    }

    fn limits(&self) -> FeedLimits {
        FeedLimits {
            max_backlog_frames: self.stream.settings.max_backlog_frames as usize,
            max_backlog_bytes: self.stream.settings.max_backlog_bytes,
        }
    }

    /// The feed of what is wanted; made if it is not there. Subscribers who want the same share one. Conflated rows that wait
    /// must be [sent](Hub::settle) before anybody joins.
    pub(super) fn feed(&mut self, engine: &mut Engine<Session>, wanted: &Wanted) -> FeedId {
        let limits = self.limits();
        let Wanted { predicate, conflation, room } = wanted;
        match predicate.as_ref().zip(wanted.key()) {
            None => *self.feed.get_or_insert_with(|| engine.create_feed(limits)),
            Some((predicate, key)) => {
                if let Some(FilteredFeed { feed, .. }) = self.by_key.get(&key).and_then(|at| self.at(*at)) {
                    return *feed;
                }
                let feed = engine.create_feed(limits);
                let latest = conflation.clone().map(Latest::new);
                self.conflated += usize::from(latest.is_some());
                // However fast they come and go, no more are kept than there have been at once.
                self.forget_filter();
                let at = self.free.pop().map_or(self.filtered.len(), |place| place as usize);
                if at == self.filtered.len() {
                    self.filtered.push(None);
                }
                self.by_key.insert(key, at as u32);
                self.dispatch.insert(at as u32, predicate);
                let (predicate, room) = (Arc::clone(predicate), room.clone());
                let (bytes, ends) = (Vec::new(), Vec::new());
                self.filtered[at] =
                    Some(FilteredFeed { feed, predicate, room, latest, timer: None, bytes, ends, part: None });
                feed
            }
        }
    }

    /// The room that the feed of what is wanted keeps of a subscriber who has gone.
    pub(super) fn room_left(&self, wanted: &Wanted) -> Option<&Rc<Charge>> {
        self.at(*self.by_key.get(&wanted.key()?)?)?.room.as_ref().filter(|room| Rc::strong_count(room) == 1)
    }

    /// What one feed may hold of conflated rows that wait.
    fn conflated_part_bytes(&self) -> usize {
        CONFLATED_BYTES / self.conflated.max(1)
    }

    /// Sends all conflated rows that wait, or only those of feeds that have more than their part, which shrinks as others come.
    /// Returned are the subscribers that lag too far.
    pub(super) fn send_conflated(&mut self, engine: &mut Engine<Session>, all: bool) -> Vec<Lagging> {
        if self.conflated == 0 {
            return Vec::new();
        }
        let (now, most_bytes) = (Instant::now(), if all { 0 } else { self.conflated_part_bytes() });
        let is_over =
            |it: &&mut FilteredFeed| it.latest.as_ref().is_some_and(|latest| latest.held_bytes() > most_bytes);
        self.filtered.iter_mut().flatten().filter(is_over).flat_map(|it| it.send_conflated(engine, now)).collect()
    }

    /// Whether an alarm may find something to do: conflated rows to send, or filters to forget.
    pub(super) fn is_timed(&self) -> bool {
        !self.timers.is_empty() || !self.gone.is_empty()
    }

    /// Sends the conflated rows whose time has come, and asks for the next alarm.
    pub(super) fn send_due(&mut self, engine: &mut Engine<Session>, now: Instant) -> Vec<Lagging> {
        let (mut lagging, most_bytes) = (Vec::new(), self.conflated_part_bytes());
        while let Some(&Reverse((due, place))) = self.timers.peek() {
            if due > now {
                engine.wake_at(due);
                break;
            }
            self.timers.pop();
            // The place may be another feed's by now.
            if let Some(filtered) = self.filtered[place as usize].as_mut().filter(|it| it.timer == Some(due)) {
                filtered.timer = None;
                lagging.append(&mut filtered.send_or_time(engine, (&mut self.timers, place), most_bytes));
            }
        }
        lagging
    }

    /// Sends the conflated rows that wait in the feed of what is `wanted`, and in no other.
    pub(super) fn settle(&mut self, engine: &mut Engine<Session>, wanted: &Wanted) -> Vec<Lagging> {
        let place = wanted.key().and_then(|key| self.by_key.get(&key));
        let filtered = place.and_then(|place| self.filtered.get_mut(*place as usize)?.as_mut());
        filtered.map_or_else(Vec::new, |filtered| filtered.send_conflated(engine, Instant::now()))
    }

    /// Bytes of conflated rows that wait.
    pub(super) fn conflated_bytes(&self) -> usize {
        if self.conflated == 0 {
            return 0;
        }
        self.filtered.iter().flatten().filter_map(|filtered| filtered.latest.as_ref()).map(Latest::held_bytes).sum()
    }

    fn at(&self, place: u32) -> Option<&FilteredFeed> {
        self.filtered.get(place as usize)?.as_ref()
    }

    /// Appends a block to every feed. The frontier is the caller's to move.
    ///
    /// Every filter has a copy of what it lets through. Once these are half of what the shard may keep, a feed with more than its
    /// equal part of that goes without the rest of the block.
    pub(super) fn append(&mut self, engine: &mut Engine<Session>, block: &Block, index: &mut RowIndex) -> Behind {
        let mut behind = Behind::default();
        if let Some(feed) = self.feed {
            self.stream.counters.peak_lag_frames.fetch_max(engine.lag_frames(feed) as i64, Relaxed);
            behind.lagging = engine.append(feed, &block.frames, &block.ends);
        }
        if self.by_key.is_empty() {
            return behind;
        }
        let mut room_bytes = (engine.max_shard_backlog_bytes() / 2) as isize;
        let equal_bytes = room_bytes / self.by_key.len() as isize;
        let schema = self.stream.schema.as_ref();
        let conflated_bytes = self.conflated_part_bytes();
        let Self { filtered, dispatch, touched, timers, .. } = self;
        for number in 0..block.count() {
            let frame = block.frame(number);
            let row = row_of_frame(frame);
            index.scan(schema, row);
            dispatch.candidates(row, index, |place| {
                let Some(Some(filtered)) = filtered.get_mut(place as usize) else { return };
                if !filtered.predicate.matches_indexed(row, index) {
                    return;
                }
                let part = filtered.part.get_or_insert_with(|| {
                    touched.push(place);
                    Part::default()
                });
                part.is_overrun |= room_bytes <= 0 && part.bytes + frame.len() as isize > equal_bytes;
                if part.is_overrun {
                    return;
                }
                let grown_bytes = if let Some(latest) = &mut filtered.latest {
                    let before = latest.held_bytes();
                    latest.take(frame, row, index);
                    latest.held_bytes() as isize - before as isize
                } else {
                    filtered.bytes.extend_from_slice(frame);
                    filtered.ends.push(filtered.bytes.len() as u32);
                    frame.len() as isize
                };
                part.bytes += grown_bytes;
                room_bytes -= grown_bytes;
            });
        }
        let mut lag_frames = 0;
        for place in touched.drain(..) {
            let Some(Some(filtered)) = filtered.get_mut(place as usize) else { continue };
            lag_frames = lag_frames.max(engine.lag_frames(filtered.feed));
            if filtered.part.take().is_some_and(|part| part.is_overrun) {
                // Who leaves a feed counts on what is in it. Whoever lags by that is overrun as well.
                filtered.send_conflated(engine, Instant::now());
                behind.overrun.append(&mut engine.overrun(filtered.feed));
            } else if filtered.latest.is_some() {
                behind.lagging.append(&mut filtered.send_or_time(engine, (timers, place), conflated_bytes));
            } else {
                behind.lagging.append(&mut engine.append(filtered.feed, &filtered.bytes, &filtered.ends));
            }
            filtered.bytes.clear();
            filtered.ends.clear();
            // A filter that let a large block through once should not hold its memory for ever.
            filtered.bytes.shrink_to(64 * 1024);
            filtered.ends.shrink_to(4 * 1024);
        }
        self.stream.counters.peak_lag_frames.fetch_max(lag_frames as i64, Relaxed);
        behind
    }

    /// How far its slowest subscriber is behind: in frames of a feed, or in rows of the log if it was sent back there.
    pub(super) fn measure_lag(&mut self, engine: &mut Engine<Session>) -> i64 {
        let mut lag = self.feeds().map(|feed| engine.lag_frames(feed)).max().unwrap_or(0) as i64;
        let frontier = self.frontier.unwrap_or(0);
        self.demoted.retain(|id| {
            let Some(Session::Subscriber(session)) = engine.session(*id) else { return false };
            session.replays_from().inspect(|next| lag = lag.max(frontier - next)).is_some()
        });
        lag
    }

    /// A block was lost on the way here: everybody lags.
    pub(super) fn overrun(&self, engine: &Engine<Session>) -> Vec<Lagging> {
        self.feeds().flat_map(|feed| engine.overrun(feed)).collect()
    }

    /// The feed of all rows and those of some.
    pub(super) fn feeds(&self) -> impl Iterator<Item = FeedId> {
        self.feed.iter().copied().chain(self.filtered.iter().flatten().map(|filtered| filtered.feed))
    }

    /// Forgets one filter whose feed has gone; false if there is none.
    pub(super) fn forget_filter(&mut self) -> bool {
        let Some((place, predicate, _room)) = self.gone.pop() else { return false };
        self.dispatch.remove(place, &predicate);
        self.free.push(place);
        true
    }

    /// Forgets feeds without subscribers. True when the stream has had none for a while and the shard can do
    /// without its blocks.
    pub(super) fn tidy(&mut self, engine: &mut Engine<Session>) -> bool {
        let gone_before = self.gone.len();
        for (place, slot) in self.filtered.iter_mut().enumerate() {
            if let Some(filtered) = slot.take_if(|filtered| engine.remove_feed(filtered.feed)) {
                self.conflated -= usize::from(filtered.latest.is_some());
                self.gone.push((place as u32, filtered.predicate, filtered.room));
            }
        }
        if self.gone.len() > gone_before {
            self.by_key.retain(|_, place| self.filtered[*place as usize].is_some());
        }
        if !self.filtered.is_empty() && self.free.len() == self.filtered.len() {
            // A hub outlasts its stream.
            (self.filtered, self.free, self.gone, self.touched) = Default::default();
            (self.by_key, self.timers, self.dispatch) = Default::default();
        }
        if self.feed.is_some_and(|feed| engine.remove_feed(feed)) {
            self.feed = None;
        }
        let idle = self.feeds().next().is_none() && self.waiting.is_empty() && self.subscribers.is_empty();
        self.idle_s = if idle { self.idle_s.saturating_add(1) } else { 0 };
        self.interest == Interest::On && self.idle_s > INTEREST_LINGER_S
    }
}
