//! The list of streams that the broker serves, shared by all shards, and admission control for the journal writer's
//! queue.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use streamcast_journal::RetentionFloor;
use streamcast_proto::{
    ColumnHistory, ColumnRoles, CompiledFilter, EventTimeColumn, FilterError, OffsetQueryParam, ParsedRowFilter,
    ReplayStartPosition, Schema, ViewDefinition,
};
use streamcast_seek::KeyIndex;
use streamcast_sys::{BudgetReservation, ChangeSignal, MemoryConsumer, SharedMemoryBudget, SharedStreamState};

use crate::erasure::HighestErasedOffset;

/// A frame that has waited this long for capacity may overshoot the queue limit. Smaller frames could otherwise starve
/// it indefinitely.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(1);

/// One part in this many of the journal writer's queue is reserved for streams that have no rows queued, so that busy
/// streams cannot starve them.
const IDLE_STREAM_RESERVE_DIVISOR: u64 = 8;

/// Memory of a served stream's compiled schema and table layout, per byte of the schema's text. Measured: 20 for a long
/// `enum`, 40 for many columns.
pub const SCHEMA_MEMORY_FACTOR: usize = 32;

/// Per-stream publishing, replay and backpressure settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSettings {
    /// Whether publishers may use a publisher id (docs/reference/protocol.md, "Exactly once").
    pub exactly_once: bool,
    /// Whether publish frames may share a transaction (docs/reference/protocol.md, "Ordering and durability").
    pub group_commit: bool,
    /// Maximum number of rows that a replay may reach back; `None` for unlimited.
    pub max_replay: Option<u64>,
    /// Whether a lagging subscriber is switched to replay instead of being dropped.
    pub replay_when_slow: bool,
    /// Maximum subscriber backlog in frames.
    pub max_backlog_frames: u32,
    /// Maximum subscriber backlog in bytes.
    pub max_backlog_bytes: u64,
    /// Maximum rows of this stream in the writer's queue, across all publishers.
    pub max_inbound_rows: u32,
    /// Maximum unanswered frames per publisher.
    pub max_in_flight_frames: u32,
    /// Maximum size of a publish frame in bytes.
    pub max_message_bytes: u32,
    /// Maximum size of a row's frame in bytes.
    pub max_row_bytes: u32,
    /// Whether HTTP inserts are acknowledged only once their rows are in the Iceberg table.
    pub inserts_wait: bool,
}

/// Configuration and shared runtime state of a stream that the broker serves.
pub struct ServedStream {
    /// Index in the [`ServedStreamsSnapshot`].
    pub index: u32,
    /// Name under which the stream is served.
    pub name: String,
    /// Row schema; `None` for a stream that accepts any JSON object.
    pub schema: Option<Schema>,
    /// The columns of earlier rows that `schema` lacks.
    pub column_history: ColumnHistory,
    /// Numeric id of the stream in the journal; `None` for a live-only stream.
    pub journal_id: Option<u32>,
    /// UUID of a durable stream.
    pub stream_id: Option<String>,
    /// Offset at which the stream starts: that of its first row, whether or not that row has been published yet.
    pub first_offset: i64,
    /// Creation time of a durable stream, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// First offset of the current log, if the stream has been migrated.
    pub floor: Option<i64>,
    /// Offset from which all rows fit `schema`, if rows from before a migration may not.
    pub first_offset_fitting: Option<i64>,
    /// Offset below which the rows have expired.
    pub retention_floor: RetentionFloor,
    /// URIs of the stream's metadata file (the unversioned copy) and of its `version-hint.text`.
    pub metadata: Option<(String, String)>,
    /// The stream's key, event-time column and unique columns.
    pub roles: ColumnRoles,
    /// The event-time column of `roles`, resolved against `schema`.
    pub event_time: Option<EventTimeColumn>,
    /// Index of the latest row per key, if the stream has a key.
    pub key_index: Option<Arc<KeyIndex>>,
    /// Publishing, replay and backpressure settings.
    pub settings: StreamSettings,
    /// For a retired stream, which accepts no rows: the retirement time in microseconds and the end offset.
    pub retired: Option<(i64, i64)>,
    /// For a view, which accepts no rows from clients: its definition when it entered service.
    pub view: Option<Arc<ViewDefinition>>,
    /// Index of the shard that orders all rows of this stream, if it is live-only.
    pub home_shard: usize,
    /// The state that all threads share, and the metrics.
    pub shared: Arc<SharedStreamState>,
    /// Shards to notify when queue capacity becomes available.
    pub waiting_shards: Arc<WriterQueueWaitList>,
    /// Bytes that count towards pausing a live-only stream's publishers: rows in transit between shards, plus a fixed
    /// amount for each shard whose sends are behind.
    pub fanout_bytes: AtomicUsize,
    /// Number of long-poll requests waiting for a new row. Commit notifications are skipped while it is zero.
    pub long_polls: AtomicUsize,
    /// The stream's latest row erasure, which shards can read here before its message reaches their inboxes. Shared
    /// with the entries from earlier times that the stream was served.
    pub erased: Arc<HighestErasedOffset>,
    /// Whether the stream has stopped, which wakes long polls. For a deleted stream it is set only after the deletion
    /// is recorded, so that woken requests see it.
    pub is_stopped: AtomicBool,
    /// Whether this is a follower's copy of the stream, which serves subscribers only from the journal.
    pub is_replica: bool,
}

impl ServedStream {
    /// Returns whether the stream is durable, as opposed to live-only.
    #[must_use]
    pub fn durable(&self) -> bool {
        self.journal_id.is_some()
    }

    /// Whether this is a replica that accepts no rows.
    #[must_use]
    pub fn is_read_only_replica(&self) -> bool {
        self.is_replica && !self.shared.is_replica_writable.load(Ordering::Acquire)
    }

    /// Compiles a filter, which may name any column that the stream's rows have.
    ///
    /// # Errors
    /// As [`CompiledFilter::compile_with_history`].
    pub fn compile_filter(&self, filter: &ParsedRowFilter) -> Result<CompiledFilter, FilterError> {
        CompiledFilter::compile_with_history(filter, self.schema.as_ref(), &self.column_history)
    }

    /// Returns the position at which a subscription with `offset` starts.
    #[must_use]
    pub fn start_position(&self, offset: OffsetQueryParam) -> ReplayStartPosition {
        match offset {
            // A replica's earliest row may not be the stream's.
            OffsetQueryParam::At(0) if self.is_replica => ReplayStartPosition::At(self.first_offset),
            OffsetQueryParam::At(0) => ReplayStartPosition::Earliest,
            OffsetQueryParam::At(offset) => ReplayStartPosition::At(offset),
            OffsetQueryParam::BeyondI64(digits) => ReplayStartPosition::BeyondI64(digits),
        }
    }

    /// Records that a frame has been waiting for capacity since `since`.
    pub(super) fn record_waiter(&self, since: Instant) {
        let since_us = self.clock_us(since);
        let older = |oldest_us| (oldest_us == 0 || since_us < oldest_us).then_some(since_us);
        _ = self.waiting_shards.oldest_us.try_update(Ordering::Relaxed, Ordering::Relaxed, older);
    }

    /// Records that the publish frame which has been waiting for writer queue capacity since `since` has stopped
    /// waiting.
    pub(super) fn clear_waiter(&self, since: Instant) {
        let oldest_us = &self.waiting_shards.oldest_us;
        _ = oldest_us.compare_exchange(self.clock_us(since), 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Whether another publish frame of this stream has waited for queue capacity at least [`STARVATION_TIMEOUT`]
    /// longer than `waited`.
    fn has_starving_waiter(&self, waited: Duration) -> bool {
        let oldest_us = self.waiting_shards.oldest_us.load(Ordering::Relaxed);
        oldest_us != 0 && self.clock_us(Instant::now()) > oldest_us + (waited + STARVATION_TIMEOUT).as_micros() as u64
    }

    fn clock_us(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.shared.started.1).as_micros() as u64 + 1
    }
}

/// The set of shards with publishers waiting for queue capacity on one stream.
#[derive(Default)]
pub struct WriterQueueWaitList {
    /// Bitset of shard indexes.
    words: [AtomicU64; 4],
    /// Counter that rotates which waiting shard is woken first when the writer's queue has room, so that none is always
    /// last.
    rounds: AtomicUsize,
    /// Time at which the stream's longest-waiting publish frame began to wait for the writer's queue, in microseconds
    /// since the stream started, plus one. Zero means that no wait is recorded.
    oldest_us: AtomicU64,
}

impl WriterQueueWaitList {
    /// Adds a shard. Returns `false` if it was already in the set.
    fn add(&self, shard: usize) -> bool {
        let bit = 1 << (shard % 64);
        self.words[shard / 64 % 4].fetch_or(bit, Ordering::SeqCst) & bit == 0
    }

    /// Removes and returns the waiting shards. The order rotates, because the shard woken first gets the capacity.
    pub fn take(&self) -> impl Iterator<Item = usize> + use<> {
        let mut words = [0; 4];
        for (word, waiting) in words.iter_mut().zip(&self.words) {
            if waiting.load(Ordering::SeqCst) != 0 {
                *word = waiting.swap(0, Ordering::SeqCst);
            }
        }
        let count = words.iter().map(|word| word.count_ones() as usize).sum();
        let first = if count > 1 { self.rounds.fetch_add(1, Ordering::Relaxed) % count } else { 0 };
        (0..256).filter(move |shard| words[shard / 64] >> (shard % 64) & 1 == 1).cycle().skip(first).take(count)
    }
}

/// Broker-wide limits and queue state, shared by all versions of the [`ServedStreamsSnapshot`].
pub struct BrokerPublishLimits {
    /// Maximum size of any WebSocket message, in bytes.
    pub transport_max_bytes: u32,
    /// Capacity of the writer's queue across all streams, in bytes of rows.
    pub max_inbound_bytes: u64,
    /// Returns the bytes of rows currently in the writer's queue.
    pub queued_bytes: Box<dyn Fn() -> i64 + Send + Sync>,
    /// Returns whether a served stream's name is omitted from listings.
    pub hidden: fn(&str) -> bool,
    /// Whether close code 4404 lists the served streams. `false` if a registry may know further streams.
    pub lists_names: bool,
    /// Channel of the indexes of streams whose publishers are waiting for room in the writer's queue. A shard sends a
    /// stream's index once, then waits to be notified.
    capacity_requests: (Sender<u32>, Receiver<u32>),
    /// Round-robin cursor over the streams waiting for writer queue capacity: one past the index of the stream served
    /// last.
    next_stream: AtomicU32,
}

impl BrokerPublishLimits {
    /// Creates the broker-wide publish limits. Initially no stream is waiting for capacity, and "no such stream" close
    /// reasons list the served streams.
    #[must_use]
    pub fn new(
        transport_max_bytes: u32,
        max_inbound_bytes: u64,
        queued_bytes: Box<dyn Fn() -> i64 + Send + Sync>,
        hidden: fn(&str) -> bool,
    ) -> Self {
        Self {
            transport_max_bytes,
            max_inbound_bytes,
            queued_bytes,
            hidden,
            lists_names: true,
            capacity_requests: crossbeam_channel::unbounded(),
            next_stream: AtomicU32::new(0),
        }
    }
}

/// Immutable snapshot of the streams that the broker serves. Each change creates a new snapshot, published through
/// [`SharedServedStreams`].
#[derive(Clone)]
pub struct ServedStreamsSnapshot {
    /// Streams by index. A removed stream keeps its entry, so that in-flight messages can still resolve it.
    streams: Vec<Arc<ServedStream>>,
    /// Names are shared between snapshots, because a startup may copy the snapshot once per stream.
    by_name: HashMap<Arc<str>, u32>,
    by_journal_id: HashMap<u32, u32>,
    /// Names of streams that are starting or stopping. Clients that request one are asked to retry.
    reserved_names: HashSet<String>,
    /// Sorted stream names to list in the close reason when a client requests an unknown stream (close code 4404).
    pub listed_names: Vec<Arc<str>>,
    /// Broker-wide publish limits, shared by all snapshots of the served streams.
    pub limits: Arc<BrokerPublishLimits>,
}

impl ServedStreamsSnapshot {
    /// Creates an empty snapshot of the streams that the broker serves.
    #[must_use]
    pub fn new(limits: BrokerPublishLimits) -> Self {
        Self {
            streams: Vec::new(),
            by_name: HashMap::new(),
            by_journal_id: HashMap::new(),
            reserved_names: HashSet::new(),
            listed_names: Vec::new(),
            limits: Arc::new(limits),
        }
    }

    /// Returns the index for the next stream to be added.
    #[must_use]
    pub fn next_index(&self) -> u32 {
        self.streams.len() as u32
    }

    /// Returns a copy of this snapshot of the served streams with `streams` added, each replacing any stream of the
    /// same name. Their indexes must be consecutive from [`ServedStreamsSnapshot::next_index`], except that a stream
    /// may take the index of its replica, whose subscribers then stay connected, or an index that a relay has freed.
    #[must_use]
    pub fn with(&self, streams: impl IntoIterator<Item = Arc<ServedStream>>) -> Self {
        let mut next = self.clone();
        for stream in streams {
            next.reserved_names.remove(&stream.name);
            let name = Arc::<str>::from(stream.name.as_str());
            if let Err(position) = next.listed_names.binary_search(&name)
                && !(self.limits.hidden)(&name)
            {
                next.listed_names.insert(position, Arc::clone(&name));
            }
            next.by_name.insert(name, stream.index);
            if let Some(journal_id) = stream.journal_id {
                next.by_journal_id.insert(journal_id, stream.index);
            }
            if let Some(replica) = next.streams.get_mut(stream.index as usize) {
                debug_assert!(replica.is_replica || replica.is_relayed(), "the index is in use");
                *replica = stream;
            } else {
                debug_assert_eq!(stream.index, next.next_index(), "stream indexes must be consecutive");
                next.streams.push(stream);
            }
        }
        next
    }

    /// Returns a copy of this snapshot of the served streams in which no stream is served under `name`.
    #[must_use]
    pub fn without(&self, name: &str) -> Self {
        let mut next = self.clone();
        next.by_name.remove(name);
        next.listed_names.retain(|listed| **listed != *name);
        next
    }

    /// Returns a copy of this snapshot of the served streams in which a stopped durable stream's entry has no schema or
    /// metadata. This saves memory: entries are never removed, and a schema can take hundreds of kilobytes.
    #[must_use]
    pub fn with_tombstone(&self, stopped: &ServedStream) -> Self {
        let mut next = self.clone();
        next.streams[stopped.index as usize] = Arc::new(ServedStream {
            name: stopped.name.clone(),
            schema: None,
            column_history: ColumnHistory::default(),
            stream_id: stopped.stream_id.clone(),
            retention_floor: stopped.retention_floor.clone(),
            metadata: None,
            roles: ColumnRoles::default(),
            event_time: None,
            key_index: None,
            view: None,
            settings: stopped.settings.clone(),
            shared: Arc::clone(&stopped.shared),
            waiting_shards: Default::default(),
            fanout_bytes: AtomicUsize::new(0),
            long_polls: AtomicUsize::new(0),
            // Keep the stopped stream's highest erased offset: a lagging shard may still have its rows queued, and must
            // not send erased ones.
            erased: Arc::clone(&stopped.erased),
            is_stopped: AtomicBool::new(true),
            ..*stopped
        });
        next
    }

    /// Returns a copy of this snapshot of the served streams with `names` marked as starting or stopping, so that
    /// clients which request them are asked to retry.
    #[must_use]
    pub fn with_reserved(&self, names: &[String]) -> Self {
        let mut next = self.clone();
        next.reserved_names.extend(names.iter().cloned());
        next
    }

    /// Returns a copy of this snapshot of the served streams in which `name` is no longer marked as starting or
    /// stopping.
    #[must_use]
    pub fn without_reserved(&self, name: &str) -> Self {
        let mut next = self.clone();
        next.reserved_names.remove(name);
        next
    }

    /// Returns whether `name` is reserved for a stream that is starting or stopping.
    #[must_use]
    pub fn is_reserved(&self, name: &str) -> bool {
        self.reserved_names.contains(name)
    }

    /// Returns the stream served under `name`.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Arc<ServedStream>> {
        self.by_name.get(name).map(|index| &self.streams[*index as usize])
    }

    /// Returns the stream at `index`, even if it is no longer served.
    #[must_use]
    pub(crate) fn get(&self, index: u32) -> Option<&Arc<ServedStream>> {
        self.streams.get(index as usize)
    }

    /// Looks up a stream by its numeric id in the journal. If several entries have that id, returns the newest.
    #[must_use]
    pub fn find_by_journal_id(&self, journal_id: u32) -> Option<&Arc<ServedStream>> {
        self.by_journal_id.get(&journal_id).and_then(|index| self.get(*index))
    }

    /// Returns all streams that this snapshot knows, in index order, including those that are no longer served.
    #[must_use]
    pub fn entries(&self) -> &[Arc<ServedStream>] {
        &self.streams
    }

    /// Iterates over the currently served streams in index order.
    pub fn served(&self) -> impl Iterator<Item = &Arc<ServedStream>> {
        self.streams.iter().filter(|stream| self.by_name.get(stream.name.as_str()) == Some(&stream.index))
    }

    /// Requests a [`CapacityAvailable`](crate::SessionInboxMessage::CapacityAvailable) message on `shard` when the writer's
    /// queue drains or fan-out backpressure lifts.
    pub(crate) fn request_capacity(&self, stream: &ServedStream, shard: usize) {
        if stream.waiting_shards.add(shard) && stream.durable() {
            // panics: never, because `self.limits` owns the channel's receiver as well as its sender.
            self.limits.capacity_requests.0.send(stream.index).expect("the limits own the receiver");
        }
        // Pairs with the writer's fence before `take_capacity_requests`: either the caller's next check sees the
        // capacity, or the writer sees this request.
        fence(Ordering::SeqCst);
    }

    /// Removes and returns the indexes of the streams waiting for writer queue capacity. An index may exist only in a
    /// newer snapshot of the served streams.
    ///
    /// The order is round-robin, because the stream notified first may take all the capacity.
    #[must_use]
    pub fn take_capacity_requests(&self) -> Vec<u32> {
        let mut indexes: Vec<u32> = self.limits.capacity_requests.1.try_iter().collect();
        let first = self.limits.next_stream.load(Ordering::Relaxed);
        indexes.sort_unstable_by_key(|index| index.wrapping_sub(first));
        indexes.dedup();
        indexes
    }

    /// Returns whether more than `max_requests` capacity requests are pending while the writer's queue is over half
    /// full.
    #[must_use]
    pub fn is_congested(&self, max_requests: usize) -> bool {
        self.limits.capacity_requests.1.len() > max_requests
            && (self.limits.queued_bytes)() > (self.limits.max_inbound_bytes / 2) as i64
    }

    /// Records that a stream obtained writer queue capacity after waiting, which moves it to the end of the round-robin
    /// order of waiting streams.
    pub(crate) fn record_served(&self, stream: &ServedStream) {
        self.limits.next_stream.store(stream.index + 1, Ordering::Relaxed);
    }

    /// Reserves `rows` in the writer's queue if both the row and byte limits allow it. The caller accounts for `bytes`.
    ///
    /// An empty queue admits any frame (docs/reference/protocol.md, "Publishing"). A frame that has `waited` for a
    /// second is admitted whenever the queue is within its limits, even if it then overshoots. Streams with queued rows
    /// leave part of the byte capacity to idle streams.
    #[must_use]
    pub fn reserve(&self, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        self.reserve_fraction(1, stream, rows, bytes, waited)
    }

    /// Reserves room in the writer's queue like [`ServedStreamsSnapshot::reserve`], but halves the limits if another
    /// publish frame of the stream has waited a second longer than this one. Publishers on a faster shard would
    /// otherwise always take the freed room.
    pub(super) fn reserve_fairly(&self, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        self.reserve_fraction(if stream.has_starving_waiter(waited) { 2 } else { 1 }, stream, rows, bytes, waited)
    }

    /// Tries to reserve room for `rows` in the journal writer's queue, as if its row and byte limits were divided by
    /// `parts`. Returns whether they fit.
    fn reserve_fraction(&self, parts: u64, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        let fits = |queued: i64, more: u64, limit: u64| {
            queued <= 0 || queued as u64 + if waited < STARVATION_TIMEOUT { more } else { 0 } <= limit / parts
        };
        let max_rows = u64::from(stream.settings.max_inbound_rows);
        let take = |queued| fits(queued, rows as u64, max_rows).then_some(queued + rows);
        let (queued_rows, all) = (&stream.shared.queued_rows, self.limits.max_inbound_bytes);
        let max_bytes =
            if queued_rows.load(Ordering::Acquire) > 0 { all - all / IDLE_STREAM_RESERVE_DIVISOR } else { all };
        fits((self.limits.queued_bytes)(), bytes as u64, max_bytes)
            && queued_rows.try_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok()
    }
}

/// Publishes the current [`ServedStreamsSnapshot`] to all threads. Readers cache a snapshot and check a version number, so the
/// lock is taken only after a change.
#[expect(clippy::disallowed_types, reason = "a shard takes this lock only after the stream table has changed")]
pub struct SharedServedStreams {
    version: AtomicU64,
    current: std::sync::Mutex<Arc<ServedStreamsSnapshot>>,
    /// Signals each new snapshot.
    pub changes: ChangeSignal,
    /// Number of erasures across all streams.
    pub(super) erasures: AtomicU64,
    /// Memory of the streams' schemas. Changed only while `current` is locked.
    schemas: Option<BudgetReservation>,
}

impl SharedServedStreams {
    /// Creates the list of served streams that all threads share, starting from the snapshot `table`.
    #[must_use]
    #[expect(clippy::disallowed_types, reason = "creates the lock without taking it")]
    pub fn new(table: ServedStreamsSnapshot) -> Self {
        Self {
            version: AtomicU64::new(1),
            changes: ChangeSignal::default(),
            current: std::sync::Mutex::new(Arc::new(table)),
            erasures: AtomicU64::new(0),
            schemas: None,
        }
    }

    /// Makes the streams' schemas count against `budget`.
    #[must_use]
    pub fn with_memory_budget(self, budget: &Arc<SharedMemoryBudget>) -> Self {
        let streams = Self { schemas: Some(budget.reservation(MemoryConsumer::Schemas)), ..self };
        streams.charge_schemas(&streams.current());
        streams
    }

    fn charge_schemas(&self, table: &ServedStreamsSnapshot) {
        if let Some(reservation) = &self.schemas {
            let schemas = table.entries().iter().filter_map(|stream| stream.schema.as_ref());
            let text_bytes: usize = schemas.map(|schema| schema.canonical().len()).sum();
            reservation.shrink(reservation.bytes());
            reservation.grow(text_bytes * SCHEMA_MEMORY_FACTOR);
        }
    }

    /// Returns the latest snapshot of the streams that the broker serves.
    #[must_use]
    pub fn current(&self) -> Arc<ServedStreamsSnapshot> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Updates the list of served streams: `change` builds a new snapshot from the current one, and it is published and
    /// returned. Other threads see it after [`SharedServedStreams::refresh`].
    pub fn change(
        &self,
        change: impl FnOnce(&ServedStreamsSnapshot) -> ServedStreamsSnapshot,
    ) -> Arc<ServedStreamsSnapshot> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        *current = Arc::new(change(&current));
        self.charge_schemas(&current);
        self.version.fetch_add(1, Ordering::Release);
        self.changes.notify();
        Arc::clone(&current)
    }

    /// Updates a thread's cached snapshot of the served streams, `seen`, and its `version`, if a newer one was
    /// published. Returns whether it did.
    pub fn refresh(&self, version: &mut u64, seen: &mut Arc<ServedStreamsSnapshot>) -> bool {
        let latest = self.version.load(Ordering::Acquire);
        if latest == *version {
            return false;
        }
        *seen = self.current();
        *version = latest;
        true
    }
}

/// Loads a stream's end offset; `None` for a live-only stream.
#[must_use]
pub fn load_end_offset(counter: &AtomicI64) -> Option<i64> {
    Some(counter.load(Ordering::Acquire)).filter(|end| *end >= 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn congestion_needs_many_requests_and_half_full_queue() {
        for (queued_bytes, max_requests, is_crowded) in [(51, 2, true), (51, 3, false), (50, 2, false)] {
            let table =
                ServedStreamsSnapshot::new(BrokerPublishLimits::new(1, 100, Box::new(move || queued_bytes), |_| false));
            (0..3).for_each(|index| table.limits.capacity_requests.0.send(index).unwrap());
            assert_eq!(table.is_congested(max_requests), is_crowded);
        }
    }

    #[test]
    fn waiting_shards_are_woken_in_rotating_order() {
        let waiting = WriterQueueWaitList::default();
        let round = |shards: &[usize]| {
            shards.iter().for_each(|shard| _ = waiting.add(*shard));
            waiting.take().collect::<Vec<_>>()
        };
        assert_eq!([(); 3].map(|()| round(&[0, 6, 255])), [[0, 6, 255], [6, 255, 0], [255, 0, 6]]);
        assert_eq!((round(&[]), round(&[64, 64])), (vec![], vec![64]));
    }
}
