//! Per-shard state of a stream: its feeds, its frontier (the offset after the last row fanned out), and whether the
//! shard currently receives its new rows.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use streamcast_columnar::ArrowRowFormat;
use streamcast_proto::{
    CompiledFilter, ConflationKey, FilterIndex, FrameProjector, RowProjection, WebSocketCloseReason, WireFormat,
};
use streamcast_shards::{ConnId, FeedId, LaggingSubscriber, MemoryUsageGuard, SubscriberBacklogLimits};
use streamcast_sys::MemoryConsumer;

use self::dispatch::{FilteredFeedUsage, filter_work};
use crate::app::{ConnectionSession, PubSubShardEngine};
use crate::conflation::{ConflationBuffer, ConflationSpec};
use crate::feed_budget::{FeedPrincipals, FilteredFeedBudget, PrincipalWork};
use crate::message::LiveRowTap;
use crate::output::RowOutput;
use crate::stream_table::ServedStream;

mod dispatch;

/// Seconds for which a shard keeps receiving a stream's new rows after its last subscriber has left.
const INTEREST_LINGER_S: u8 = 5;

/// State of a shard's subscription to the newly committed rows of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShardSubscriptionStatus {
    /// The shard does not receive the stream's new rows.
    Off,
    /// The shard has asked to receive the stream's new rows and is waiting for confirmation.
    Requested,
    /// The shard receives all of the stream's rows from its frontier on.
    On,
}

/// Identity of a filtered feed: the predicate's canonical key, the conflation parameters and the output's key.
type FilteredFeedKey = (String, Option<Arc<ConflationSpec>>, String);

/// A subscriber filter's share of the shard's filter memory limit. A filtered feed holds its first subscriber's
/// reservation until the filter is removed.
type FilterMemoryReservation = Option<Rc<MemoryUsageGuard>>;

/// For each row of the batch being appended, whether a later one has the same conflation key. Empty if not computed.
type SupersededRows = Rc<RefCell<Vec<bool>>>;

struct FilteredFeed {
    feed: FeedId,
    predicate: Arc<CompiledFilter>,
    /// Estimated work of testing a row that the dispatch index yields; 0 if every such row matches.
    test_work: u64,
    /// Whether the output is whole rows as JSON, so that frames are copied as they are.
    is_verbatim: bool,
    output: Arc<RowOutput>,
    reservation: FilterMemoryReservation,
    /// The latest unsent row of each key, if this feed's subscribers requested conflation.
    conflation_buffer: Option<ConflationBuffer>,
    /// Time at which the timer that flushes this feed's conflated rows fires, if one is set.
    timer: Option<Instant>,
    /// Scratch buffer for the row frames that match this feed's filter, in the batch of rows being appended.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    /// `None` if no row of the batch being appended was tested against this feed's filter.
    usage: Option<FilteredFeedUsage>,
    owners: FeedPrincipals,
    /// Set for a conflated feed without a filter.
    superseded: Option<SupersededRows>,
}

/// Subscribers that must be switched to replay or dropped after a batch of rows was appended to their feeds.
#[derive(Default)]
pub(super) struct LaggingSubscriberLists {
    /// Subscribers that exceed a backlog limit, although their feeds received all of the new rows.
    pub(super) lagging: Vec<LaggingSubscriber>,
    /// Subscribers whose feeds skipped some of the new rows for lack of memory or CPU time.
    pub(super) overrun: Vec<LaggingSubscriber>,
    /// Number of the `overrun` subscribers for which CPU time was lacking.
    pub(super) costly: usize,
}

/// Selects the feed for a subscriber, by filter, conflation and output.
#[derive(Clone)]
pub(super) struct SubscriptionFilterSpec {
    /// Row filter; `None` selects all rows.
    pub(super) predicate: Option<Arc<CompiledFilter>>,
    /// The subscriber's conflation key and interval, if it requested conflation. A conflated subscription always has a
    /// `predicate`.
    pub(super) conflation: Option<Arc<ConflationSpec>>,
    /// Projection and encoding of the selected rows. Unless it is whole rows as JSON, there is a `predicate`.
    pub(super) output: Arc<RowOutput>,
    /// Memory reservation for the compiled filter and projection.
    pub(super) reservation: FilterMemoryReservation,
    /// The subscriber's principal, which is charged for the feed.
    pub(super) owner: PrincipalWork,
}

impl SubscriptionFilterSpec {
    /// Returns the identity of the feed; `None` for the feed of all rows.
    pub(super) fn key(&self) -> Option<FilteredFeedKey> {
        Some((self.predicate.as_ref()?.key().to_owned(), self.conflation.clone(), self.output.key().to_owned()))
    }
}

/// Min-heap of conflation deadlines and the indexes of their feeds.
type ConflationTimerHeap = BinaryHeap<Reverse<(Instant, u32)>>;

impl FilteredFeed {
    /// Appends projected JSON frames to the feed, in the format of its output.
    fn append(&self, engine: &mut PubSubShardEngine, frames: &[u8], ends: &[u32]) -> Vec<LaggingSubscriber> {
        match if self.is_verbatim { None } else { self.output.transcode(frames) } {
            Some((frames, ends)) => engine.append(self.feed, &frames, &ends),
            None => engine.append(self.feed, frames, ends),
        }
    }

    /// Appends any pending conflated rows to the feed.
    fn send_conflated(&mut self, engine: &mut PubSubShardEngine, now: Instant) -> Vec<LaggingSubscriber> {
        let Some(conflation_buffer) =
            self.conflation_buffer.as_mut().filter(|conflation_buffer| conflation_buffer.due(now).is_some())
        else {
            return Vec::new();
        };
        let (frames, ends) = conflation_buffer.flush(now);
        self.append(engine, &frames, &ends)
    }

    /// Appends this feed's buffered conflated rows to the feed if they are due or exceed `max_bytes`; otherwise sets a
    /// timer to do so later.
    fn send_or_schedule(
        &mut self,
        engine: &mut PubSubShardEngine,
        (timers, slot_index): (&mut ConflationTimerHeap, u32),
        (budget, max_bytes): (&FilteredFeedBudget, usize),
    ) -> Vec<LaggingSubscriber> {
        let Some(conflation_buffer) = &self.conflation_buffer else { return Vec::new() };
        let now = Instant::now();
        if conflation_buffer.memory_bytes() > max_bytes {
            budget.memory.count_refusals(MemoryConsumer::Conflation, 1);
        }
        let Some(due) =
            conflation_buffer.due(now).filter(|due| *due > now && conflation_buffer.memory_bytes() <= max_bytes)
        else {
            return self.send_conflated(engine, now);
        };
        // Set a flush timer only if this conflated feed has none. An existing timer fires early enough and is then
        // rescheduled.
        if self.timer.is_none() {
            self.timer = Some(due);
            timers.push(Reverse((due, slot_index)));
            engine.wake_at(due);
        }
        Vec::new()
    }
}

/// Fan-out state of one stream on one shard: its feeds, its subscribers and its waiting publishers.
pub(super) struct StreamFanoutHub {
    pub(super) stream: Arc<ServedStream>,
    pub(super) interest: ShardSubscriptionStatus,
    /// Offset after the last row that this shard has appended to the stream's feeds; `None` for a live-only stream.
    pub(super) frontier: Option<i64>,
    /// Lower bound on the `until` times of the subscribers that have not reached theirs.
    pub(super) next_until_us: Option<i64>,
    /// New subscribers that cannot start until this shard receives the stream's committed rows.
    pub(super) waiting: Vec<ConnId>,
    /// All of the stream's subscribers on this shard, including those in no feed. While any exist the shard keeps
    /// receiving the stream's commits: replaying subscribers need the frontier, and closing ones must learn of erased
    /// rows.
    pub(super) subscribers: BTreeSet<ConnId>,
    /// Subscribers that are replaying stored rows. Entries may be up to a second stale.
    pub(super) replaying: BTreeSet<ConnId>,
    /// Publishers waiting for writer queue capacity, or for fan-out backpressure to lift.
    pub(super) waiting_publishers: VecDeque<ConnId>,
    /// Bytes appended to the stream's feeds since the last [backpressure](super::backpressure) check.
    pub(super) unchecked_bytes: usize,
    feed: Option<FeedId>,
    /// The stream's feeds for subscribers with a filter. `None` marks a removed feed whose index can be reused.
    filtered: Vec<Option<FilteredFeed>>,
    /// Vacant indexes in the list of filtered feeds, reused for new feeds.
    free_slots: Vec<u32>,
    /// Filters of removed feeds that are still in the `dispatch` filter index. They are removed incrementally, since
    /// removing a thousand filters with long value lists takes seconds.
    unused_filters: Vec<(u32, Arc<CompiledFilter>, FilterMemoryReservation)>,
    /// Maps a filter and its conflation parameters to the index of the feed that serves them, so that equal
    /// subscriptions share a feed.
    by_key: HashMap<FilteredFeedKey, u32>,
    /// Number of conflated feeds.
    conflated: usize,
    /// Shared by the conflated feeds without a filter that differ only in interval or output.
    superseded: HashMap<ConflationKey, SupersededRows>,
    budget: Rc<FilteredFeedBudget>,
    /// Estimated work of the filtered feeds since they were last examined for shedding.
    unexamined_work: u64,
    timers: ConflationTimerHeap,
    dispatch: FilterIndex,
    /// Indexes of the filtered feeds that have a `usage`.
    touched: Vec<u32>,
    projector: FrameProjector,
    /// The Arrow format of whole rows, once a connection has requested it.
    arrow: Option<ArrowRowFormat>,
    /// If this shard sequences the rows of a live-only stream, the other shards to which it forwards them.
    pub(super) interested_shards: Vec<usize>,
    /// If this shard sequences the rows of a live-only stream, its in-process subscribers.
    pub(super) taps: Vec<Box<dyn LiveRowTap>>,
    /// Set once a relay has stopped the stream.
    pub(super) index_lease: Option<crate::relay::StreamIndexLease>,
    idle_s: u8,
}

impl StreamFanoutHub {
    pub(super) fn new(stream: Arc<ServedStream>, budget: Rc<FilteredFeedBudget>) -> Self {
        Self {
            stream,
            interest: ShardSubscriptionStatus::Off,
            frontier: None,
            next_until_us: None,
            waiting: Vec::new(),
            subscribers: BTreeSet::new(),
            replaying: BTreeSet::new(),
            waiting_publishers: VecDeque::new(),
            unchecked_bytes: 0,
            feed: None,
            filtered: Vec::new(),
            free_slots: Vec::new(),
            unused_filters: Vec::new(),
            by_key: HashMap::new(),
            conflated: 0,
            superseded: HashMap::new(),
            budget,
            unexamined_work: 0,
            timers: ConflationTimerHeap::new(),
            dispatch: FilterIndex::new(),
            touched: Vec::new(),
            projector: FrameProjector::default(),
            arrow: None,
            interested_shards: Vec::new(),
            taps: Vec::new(),
            index_lease: None,
            idle_s: 0,
        }
    }

    /// Returns the Arrow columns of a connection, or `None` if its `format` is JSON.
    pub(super) fn arrow_format(
        &mut self,
        format: WireFormat,
        projection: Option<&RowProjection>,
    ) -> Result<Option<ArrowRowFormat>, WebSocketCloseReason> {
        let refuse = |error| WebSocketCloseReason::BadRequest { detail: format!("format=arrow: {error}") };
        Ok(match (format, projection) {
            (WireFormat::Json, _) => None,
            (WireFormat::Arrow, Some(_)) => Some(self.stream.arrow_format(projection).map_err(refuse)?),
            (WireFormat::Arrow, None) => {
                if self.arrow.is_none() {
                    self.arrow = Some(self.stream.arrow_format(None).map_err(refuse)?);
                }
                self.arrow.clone()
            }
        })
    }

    fn limits(&self) -> SubscriberBacklogLimits {
        SubscriberBacklogLimits {
            max_backlog_frames: self.stream.settings.max_backlog_frames as usize,
            max_backlog_bytes: self.stream.settings.max_backlog_bytes,
        }
    }

    /// Returns the feed for `selector`, creating it if necessary. Subscribers with equal selectors share a feed.
    /// Pending conflated rows must be [flushed](StreamFanoutHub::flush_conflated_feed) before a subscriber joins.
    pub(super) fn feed(&mut self, engine: &mut PubSubShardEngine, selector: &SubscriptionFilterSpec) -> FeedId {
        let limits = self.limits();
        let SubscriptionFilterSpec { predicate, conflation, output, reservation, owner } = selector;
        match predicate.as_ref().zip(selector.key()) {
            None => *self.feed.get_or_insert_with(|| engine.create_feed(limits)),
            Some((predicate, key)) => {
                if let Some(Some(filtered)) = self.by_key.get(&key).and_then(|at| self.filtered.get_mut(*at as usize)) {
                    filtered.owners.add(owner);
                    return filtered.feed;
                }
                let feed = engine.create_feed(limits);
                let conflation_buffer = conflation.clone().map(ConflationBuffer::new);
                self.conflated += usize::from(conflation_buffer.is_some());
                self.budget.conflated_feeds.update(|feeds| feeds + usize::from(conflation_buffer.is_some()));
                let unfiltered = conflation.as_ref().filter(|_| predicate.key() == CompiledFilter::match_all().key());
                let superseded = unfiltered.map(|it| Rc::clone(self.superseded.entry(it.key.clone()).or_default()));
                // Remove one unused filter for each new one, so that subscriber churn cannot grow the filter index
                // beyond the peak number of feeds.
                self.remove_unused_filter();
                let at = self.free_slots.pop().map_or(self.filtered.len(), |slot_index| slot_index as usize);
                if at == self.filtered.len() {
                    self.filtered.push(None);
                }
                self.by_key.insert(key, at as u32);
                self.dispatch.insert(at as u32, predicate);
                let (predicate, reservation) = (Arc::clone(predicate), reservation.clone());
                let (bytes, ends) = (Vec::new(), Vec::new());
                self.filtered[at] = Some(FilteredFeed {
                    feed,
                    test_work: filter_work(&predicate),
                    is_verbatim: output.key().is_empty(),
                    predicate,
                    output: Arc::clone(output),
                    reservation,
                    conflation_buffer,
                    timer: None,
                    bytes,
                    ends,
                    usage: None,
                    owners: FeedPrincipals::new(owner),
                    superseded,
                });
                feed
            }
        }
    }

    /// Returns the filter memory reservation of the feed that matches `selector`, if only the feed still holds it, so
    /// that a reconnecting subscriber is not charged twice.
    pub(super) fn reusable_reservation(&self, selector: &SubscriptionFilterSpec) -> Option<&Rc<MemoryUsageGuard>> {
        self.filtered_feed(*self.by_key.get(&selector.key()?)?)?
            .reservation
            .as_ref()
            .filter(|reservation| Rc::strong_count(reservation) == 1)
    }

    /// Flushes all conflated feeds, or only those above their memory share, which shrinks as feeds are added. Returns
    /// the lagging subscribers.
    pub(super) fn send_conflated(&mut self, engine: &mut PubSubShardEngine, all: bool) -> Vec<LaggingSubscriber> {
        if self.conflated == 0 {
            return Vec::new();
        }
        let (now, max_bytes) = (Instant::now(), if all { 0 } else { self.budget.conflation_share_bytes() });
        let is_over = |it: &&mut FilteredFeed| {
            it.conflation_buffer.as_ref().is_some_and(|conflation_buffer| conflation_buffer.memory_bytes() > max_bytes)
        };
        self.filtered.iter_mut().flatten().filter(is_over).flat_map(|it| it.send_conflated(engine, now)).collect()
    }

    /// Whether the stream has work for the shard's timer callback: conflated rows to flush, or unused filters to
    /// remove.
    pub(super) fn has_timed_work(&self) -> bool {
        !self.timers.is_empty() || !self.unused_filters.is_empty()
    }

    /// Flushes the conflated feeds that are due and sets the next alarm.
    pub(super) fn send_due(&mut self, engine: &mut PubSubShardEngine, now: Instant) -> Vec<LaggingSubscriber> {
        let (mut lagging, max_bytes) = (Vec::new(), self.budget.conflation_share_bytes());
        while let Some(&Reverse((due, slot_index))) = self.timers.peek() {
            if due > now {
                engine.wake_at(due);
                break;
            }
            self.timers.pop();
            // Ignore a stale timer: its feed may have been removed and the feed's index reused.
            if let Some(filtered) = self.filtered[slot_index as usize].as_mut().filter(|it| it.timer == Some(due)) {
                filtered.timer = None;
                let timers = (&mut self.timers, slot_index);
                lagging.append(&mut filtered.send_or_schedule(engine, timers, (&self.budget, max_bytes)));
            }
        }
        lagging
    }

    /// Flushes the pending conflated rows of the feed for `selector` only.
    pub(super) fn flush_conflated_feed(
        &mut self,
        engine: &mut PubSubShardEngine,
        selector: &SubscriptionFilterSpec,
    ) -> Vec<LaggingSubscriber> {
        let slot_index = selector.key().and_then(|key| self.by_key.get(&key));
        let filtered = slot_index.and_then(|slot_index| self.filtered.get_mut(*slot_index as usize)?.as_mut());
        filtered.map_or_else(Vec::new, |filtered| filtered.send_conflated(engine, Instant::now()))
    }

    /// Whether the feed for `selector` withholds conflated rows.
    pub(super) fn withholds_rows(&self, selector: &SubscriptionFilterSpec) -> bool {
        let key = selector.conflation.as_ref().and_then(|_| selector.key());
        let filtered = key.and_then(|key| self.filtered_feed(*self.by_key.get(&key)?));
        filtered.and_then(|it| it.conflation_buffer.as_ref()?.due(Instant::now())).is_some()
    }

    /// Memory used by pending conflated rows, in bytes.
    pub(super) fn conflated_bytes(&self) -> usize {
        if self.conflated == 0 {
            return 0;
        }
        self.filtered
            .iter()
            .flatten()
            .filter_map(|filtered| filtered.conflation_buffer.as_ref())
            .map(ConflationBuffer::memory_bytes)
            .sum()
    }

    fn filtered_feed(&self, slot_index: u32) -> Option<&FilteredFeed> {
        self.filtered.get(slot_index as usize)?.as_ref()
    }

    /// Lag of the slowest subscriber: in frames on a feed, or in rows if it is replaying.
    pub(super) fn measure_lag(&mut self, engine: &mut PubSubShardEngine) -> i64 {
        let mut lag = self.feeds().map(|feed| engine.lag_frames(feed)).max().unwrap_or(0) as i64;
        let (frontier, shared) = (self.frontier.unwrap_or(0), &self.stream.shared);
        self.replaying.retain(|id| {
            let Some(ConnectionSession::Subscriber(session)) = engine.session(*id) else { return false };
            session.replay_offset().inspect(|next| lag = lag.max(shared.rows_between(*next, frontier))).is_some()
        });
        lag
    }

    /// Reports all subscribers of the stream as lagging, after this shard has missed a batch of committed rows.
    pub(super) fn overrun(&self, engine: &PubSubShardEngine) -> Vec<LaggingSubscriber> {
        self.feeds().flat_map(|feed| engine.overrun(feed)).collect()
    }

    /// Iterates over the unfiltered feed and all filtered feeds.
    pub(super) fn feeds(&self) -> impl Iterator<Item = FeedId> {
        self.feed.iter().copied().chain(self.filtered.iter().flatten().map(|filtered| filtered.feed))
    }

    /// Removes one unused filter from the dispatch index. Returns `false` if there is none.
    pub(super) fn remove_unused_filter(&mut self) -> bool {
        let Some((slot_index, predicate, _reservation)) = self.unused_filters.pop() else { return false };
        self.dispatch.remove(slot_index, &predicate);
        self.free_slots.push(slot_index);
        true
    }

    /// Removes the filtered feeds that have no subscribers.
    pub(super) fn remove_unused_filtered_feeds(&mut self, engine: &mut PubSubShardEngine) {
        let unused_before = self.unused_filters.len();
        for (slot_index, slot) in self.filtered.iter_mut().enumerate() {
            if let Some(filtered) = slot.take_if(|filtered| engine.remove_feed(filtered.feed)) {
                self.conflated -= usize::from(filtered.conflation_buffer.is_some());
                self.budget.conflated_feeds.update(|feeds| feeds - usize::from(filtered.conflation_buffer.is_some()));
                self.unused_filters.push((slot_index as u32, filtered.predicate, filtered.reservation));
            }
        }
        if self.unused_filters.len() > unused_before {
            self.by_key.retain(|_, slot_index| self.filtered[*slot_index as usize].is_some());
            self.superseded.retain(|_, rows| Rc::strong_count(rows) > 1);
        }
    }

    /// Removes feeds without subscribers. Returns `true` if the stream has had no subscribers for long enough that the
    /// shard should stop receiving its rows.
    pub(super) fn remove_unused_feeds(&mut self, engine: &mut PubSubShardEngine) -> bool {
        self.remove_unused_filtered_feeds(engine);
        if !self.filtered.is_empty() && self.free_slots.len() == self.filtered.len() {
            // Free the allocations, because a stream's per-shard state is never dropped, even after the stream is
            // deleted.
            (self.filtered, self.free_slots, self.unused_filters, self.touched) = Default::default();
            (self.by_key, self.timers, self.dispatch, self.projector) = Default::default();
        }
        if self.feed.is_some_and(|feed| engine.remove_feed(feed)) {
            self.feed = None;
        }
        let idle = self.feeds().next().is_none() && self.waiting.is_empty() && self.subscribers.is_empty();
        self.idle_s = if idle { self.idle_s.saturating_add(1) } else { 0 };
        self.interest == ShardSubscriptionStatus::On && self.idle_s > INTEREST_LINGER_S
    }
}
