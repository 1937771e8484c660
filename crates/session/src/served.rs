//! The streams a broker serves, as every shard sees them.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use streamcast_proto::schema::Schema;
use streamcast_sys::telemetry::StreamCounters;

use super::late::Erased;

/// After this wait for room a frame need not fit: shorter ones may take whatever is freed, for ever.
const OVERDUE: Duration = Duration::from_secs(1);

/// One part in so many of the bytes that may wait for the writer is kept for streams of which nothing waits.
const KEPT_SHARE: u64 = 8;

/// What is chosen for a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamSettings {
    /// Whether publishers may name themselves (wire.md section 5).
    pub exactly_once: bool,
    /// Whether its frames may share a transaction (wire.md section 4.5).
    pub group_commit: bool,
    /// The most rows a replay may reach back; `None` for any number (wire.md section 7.3).
    pub max_replay: Option<u64>,
    /// Whether a subscriber that lags is served from the log again instead of being dropped.
    pub replay_when_slow: bool,
    /// Frames a subscriber may be behind.
    pub max_backlog_frames: u32,
    /// Bytes a subscriber may be behind.
    pub max_backlog_bytes: u64,
    /// Rows of all publishers that may wait for the writer.
    pub max_inbound_rows: u32,
    /// Replies one publisher may be owed.
    pub max_in_flight_frames: u32,
    /// The largest publish frame, in bytes.
    pub max_message_bytes: u32,
    /// Whether inserts over HTTP are answered only when their rows are in the published table.
    pub inserts_wait: bool,
}

/// One stream in service.
pub struct ServedStream {
    /// Its place in the catalog.
    pub index: u32,
    /// The name it is served under.
    pub name: String,
    /// Its columns; `None` for a live-only stream of any objects.
    pub schema: Option<Schema>,
    /// Its number in the journal; `None` without a log.
    pub journal_id: Option<u32>,
    /// The UUID of a stream with a log.
    pub stream_id: Option<String>,
    /// The offset of the first row it ever gave or will give.
    pub first_offset: i64,
    /// When a stream with a log was created, in microseconds.
    pub created_us: i64,
    /// The first offset of the log of a migrated stream.
    pub floor: Option<i64>,
    /// URIs of its metadata documents: the plain copy and the version hint.
    pub metadata: Option<(String, String)>,
    /// What was chosen for it.
    pub settings: StreamSettings,
    /// When it was retired, in microseconds, and where its log ends: it takes no rows any more (wire.md section 7.6).
    pub retired: Option<(i64, i64)>,
    /// The shard that gives the rows of a live-only stream their order.
    pub home_shard: usize,
    /// What is counted of it.
    pub counters: Arc<StreamCounters>,
    /// Who is to be told when there is room.
    pub waiting_shards: WaitingShards,
    /// Of a live-only stream: bytes on their way between shards, and a lump sum for each shard that has much left to send.
    pub arrears_bytes: AtomicUsize,
    /// Requests that sleep until it has another row: nobody is to be told of one as long as there are none.
    pub sleepers: AtomicUsize,
    /// What shards know of its erasures before they come to them; the same at all places that it has had.
    pub erased: Arc<Erased>,
    /// Whether it has gone out of service, and sleepers are to wake for that. One that is deleted says so only once that
    /// is recorded, so that they learn it.
    pub is_over: AtomicBool,
}

impl ServedStream {
    /// Whether it has a log.
    #[must_use]
    pub fn durable(&self) -> bool {
        self.journal_id.is_some()
    }

    /// A frame that waits `since` then has found no room.
    pub(super) fn note_refused(&self, since: Instant) {
        let since_us = self.clock_us(since);
        let older = |eldest_us| (eldest_us == 0 || since_us < eldest_us).then_some(since_us);
        _ = self.waiting_shards.eldest_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, older);
    }

    /// That frame waits no longer.
    pub(super) fn note_gone(&self, since: Instant) {
        let eldest_us = &self.waiting_shards.eldest_us;
        _ = eldest_us.compare_exchange(self.clock_us(since), 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Whether another frame is [`OVERDUE`] beside one that has `waited` so long.
    fn has_elder(&self, waited: Duration) -> bool {
        let eldest_us = self.waiting_shards.eldest_us.load(Ordering::Relaxed);
        eldest_us != 0 && self.clock_us(Instant::now()) > eldest_us + (waited + OVERDUE).as_micros() as u64
    }

    fn clock_us(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.counters.started.1).as_micros() as u64 + 1
    }
}

/// Shards with publishers that wait for room.
#[derive(Default)]
pub struct WaitingShards {
    /// One bit each.
    words: [AtomicU64; 4],
    /// How often some were taken.
    rounds: AtomicUsize,
    /// When the frame that has waited longest first found no room, in microseconds of the stream's service from 1; 0 if none
    /// is known. When it has gone, the next that is refused takes its place.
    eldest_us: AtomicU64,
}

impl WaitingShards {
    /// False if it was among them.
    fn add(&self, shard: usize) -> bool {
        let bit = 1 << (shard % 64);
        self.words[shard / 64 % 4].fetch_or(bit, Ordering::SeqCst) & bit == 0
    }

    /// Those that asked since the last call. Who is told first gets the room, so each time it is another.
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

/// What every catalog of a broker shares.
pub struct CatalogBounds {
    /// The largest message of any connection, in bytes.
    pub transport_max_bytes: u32,
    /// Bytes of rows that may wait for the writer, over all streams.
    pub max_inbound_bytes: u64,
    /// Bytes of rows that wait for the writer; kept by the writer's counters.
    pub queued_bytes: Box<dyn Fn() -> i64 + Send + Sync>,
    /// Names that are served but not listed.
    pub hidden: fn(&str) -> bool,
    /// Whether a 4404 lists the names that are served; not where a registry may have more of them.
    pub tells_names: bool,
    /// Places of the streams that have asked the writer for room since it was last given. A shard asks once until it is told.
    asking: (Sender<u32>, Receiver<u32>),
    /// The place behind that of the stream which last got room that it had waited for.
    next_in_turn: AtomicU32,
}

impl CatalogBounds {
    /// Bounds of a new broker.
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
            tells_names: true,
            asking: crossbeam_channel::unbounded(),
            next_in_turn: AtomicU32::new(0),
        }
    }
}

/// The streams in service at one moment. Never changed: a stream that comes or goes makes a new catalog, which
/// the cores find through [`CatalogCell`].
#[derive(Clone)]
pub struct Catalog {
    /// By place; a stream that has gone keeps its place, so that what is under way for it finds it.
    streams: Vec<Arc<ServedStream>>,
    by_name: HashMap<String, u32>,
    by_journal_id: HashMap<u32, u32>,
    /// Names that are between two states: who asks for them is told to come back.
    held: HashSet<String>,
    /// The sorted names that a 4404 lists.
    pub listed_names: Vec<String>,
    /// What all catalogs of the broker share.
    pub bounds: Arc<CatalogBounds>,
}

impl Catalog {
    /// A catalog without streams.
    #[must_use]
    pub fn new(bounds: CatalogBounds) -> Self {
        Self {
            streams: Vec::new(),
            by_name: HashMap::new(),
            by_journal_id: HashMap::new(),
            held: HashSet::new(),
            listed_names: Vec::new(),
            bounds: Arc::new(bounds),
        }
    }

    /// The place that the next stream gets.
    #[must_use]
    pub fn next_place(&self) -> u32 {
        self.streams.len() as u32
    }

    /// This catalog and more streams, whose indexes must count on from [`Catalog::next_place`]. They take their names over.
    #[must_use]
    pub fn with(&self, streams: impl IntoIterator<Item = Arc<ServedStream>>) -> Self {
        let mut next = self.clone();
        for stream in streams {
            debug_assert_eq!(stream.index, next.next_place(), "a stream is at its index");
            next.held.remove(&stream.name);
            next.by_name.insert(stream.name.clone(), stream.index);
            if let Some(journal_id) = stream.journal_id {
                next.by_journal_id.insert(journal_id, stream.index);
            }
            next.streams.push(stream);
        }
        next.list();
        next
    }

    /// This catalog without the stream that is served under `name`.
    #[must_use]
    pub fn without(&self, name: &str) -> Self {
        let mut next = self.clone();
        next.by_name.remove(name);
        next.list();
        next
    }

    /// This catalog with nothing but name, ids and counters at the place of a stream with a log that is over. Its columns may be
    /// hundreds of kilobytes, and streams come and go for as long as the broker runs.
    #[must_use]
    pub fn emptied(&self, over: &ServedStream) -> Self {
        let mut next = self.clone();
        next.streams[over.index as usize] = Arc::new(ServedStream {
            name: over.name.clone(),
            schema: None,
            stream_id: over.stream_id.clone(),
            metadata: None,
            settings: over.settings.clone(),
            counters: Arc::clone(&over.counters),
            waiting_shards: Default::default(),
            arrears_bytes: AtomicUsize::new(0),
            sleepers: AtomicUsize::new(0),
            // Its blocks may still wait for a late shard.
            erased: Arc::clone(&over.erased),
            is_over: AtomicBool::new(true),
            ..*over
        });
        next
    }

    /// This catalog with `names` held: they are not unknown, they are about to be served or have just been.
    #[must_use]
    pub fn holding(&self, names: &[String]) -> Self {
        let mut next = self.clone();
        next.held.extend(names.iter().cloned());
        next
    }

    /// This catalog with `name` held no longer.
    #[must_use]
    pub fn releasing(&self, name: &str) -> Self {
        let mut next = self.clone();
        next.held.remove(name);
        next
    }

    /// Whether a name is held.
    #[must_use]
    pub fn holds(&self, name: &str) -> bool {
        self.held.contains(name)
    }

    fn list(&mut self) {
        self.listed_names = self.by_name.keys().filter(|name| !(self.bounds.hidden)(name)).cloned().collect();
        self.listed_names.sort();
    }

    /// The stream served under a name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<&Arc<ServedStream>> {
        self.by_name.get(name).map(|index| &self.streams[*index as usize])
    }

    /// The stream at a place.
    #[must_use]
    pub fn get(&self, index: u32) -> Option<&Arc<ServedStream>> {
        self.streams.get(index as usize)
    }

    /// The stream of a number in the journal, the last one that had it.
    #[must_use]
    pub fn of_journal(&self, journal_id: u32) -> Option<&Arc<ServedStream>> {
        self.by_journal_id.get(&journal_id).and_then(|index| self.get(*index))
    }

    /// All streams by place, those that have gone included.
    #[must_use]
    pub fn places(&self) -> &[Arc<ServedStream>] {
        &self.streams
    }

    /// The streams in service by place.
    pub fn served(&self) -> impl Iterator<Item = &Arc<ServedStream>> {
        self.streams.iter().filter(|stream| self.by_name.get(&stream.name) == Some(&stream.index))
    }

    /// Asks for [`super::Remote::Room`] on `shard` when rows leave the writer's queue, or no shard is in arrears any more.
    pub fn wait_for_room(&self, stream: &ServedStream, shard: usize) {
        if stream.waiting_shards.add(shard) && stream.durable() {
            // panics: never, both ends are here
            self.bounds.asking.0.send(stream.index).expect("the receiver is there");
        }
        // With the writer's before `take_asking`: the look that follows sees the room, or the writer sees the question.
        fence(Ordering::SeqCst);
    }

    /// Places of the streams that have asked the writer for room since the last call, which only a later catalog may have. Who is
    /// told first may take all of it, so the stream that got some last comes last.
    #[must_use]
    pub fn take_asking(&self) -> Vec<u32> {
        let mut places: Vec<u32> = self.bounds.asking.1.try_iter().collect();
        let first = self.bounds.next_in_turn.load(Ordering::Relaxed);
        places.sort_unstable_by_key(|place| place.wrapping_sub(first));
        places.dedup();
        places
    }

    /// Whether more than `most` have asked, while over half of the bytes that may wait for the writer do.
    #[must_use]
    pub fn is_crowded(&self, most: usize) -> bool {
        self.bounds.asking.1.len() > most && (self.bounds.queued_bytes)() > (self.bounds.max_inbound_bytes / 2) as i64
    }

    /// A stream has got room in the writer's queue that it was told of.
    pub fn had_its_turn(&self, stream: &ServedStream) {
        self.bounds.next_in_turn.store(stream.index + 1, Ordering::Relaxed);
    }

    /// Takes room for a frame's `rows` in the queue of the writer, if there is room for its `bytes` too; the caller counts those.
    /// Anything may enter an empty queue (wire.md section 4.2). A frame that has `waited` for a second may enter one that is within
    /// its bounds, and others wait until it is so again. Busy streams leave some room to the others, which would wait with them otherwise.
    #[must_use]
    pub fn reserve(&self, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        self.reserve_of(1, stream, rows, bytes, waited)
    }

    /// The same for who is told of room, and would always be there before a slower shard: half of it is left to a frame of the stream
    /// that has waited a second longer.
    pub(super) fn reserve_in_turn(&self, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        self.reserve_of(if stream.has_elder(waited) { 2 } else { 1 }, stream, rows, bytes, waited)
    }

    /// Of the first of so many `parts` of the room.
    fn reserve_of(&self, parts: u64, stream: &ServedStream, rows: i64, bytes: usize, waited: Duration) -> bool {
        let fits = |queued: i64, more: u64, limit: u64| {
            queued <= 0 || queued as u64 + if waited < OVERDUE { more } else { 0 } <= limit / parts
        };
        let max_rows = u64::from(stream.settings.max_inbound_rows);
        let take = |queued| fits(queued, rows as u64, max_rows).then_some(queued + rows);
        let (queued_rows, all) = (&stream.counters.queued_rows, self.bounds.max_inbound_bytes);
        let max_bytes = if queued_rows.load(Ordering::Acquire) > 0 { all - all / KEPT_SHARE } else { all };
        fits((self.bounds.queued_bytes)(), bytes as u64, max_bytes)
            && queued_rows.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok()
    }
}

/// Where the cores find the present catalog. A core keeps the one it has until it sees another number: one load
/// a message, and the lock is taken only when a stream has come or gone.
pub struct CatalogCell {
    version: AtomicU64,
    current: Mutex<Arc<Catalog>>,
    /// How many erasures its streams have had.
    pub(super) erasures: AtomicU64,
}

impl CatalogCell {
    /// A cell with its first catalog.
    #[must_use]
    pub fn new(catalog: Catalog) -> Self {
        Self { version: AtomicU64::new(1), current: Mutex::new(Arc::new(catalog)), erasures: AtomicU64::new(0) }
    }

    /// The present catalog.
    #[must_use]
    pub fn current(&self) -> Arc<Catalog> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the catalog by what `change` makes of it. Whoever hears afterwards of a stream of the new one finds
    /// it there.
    pub fn change(&self, change: impl FnOnce(&Catalog) -> Catalog) -> Arc<Catalog> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        *current = Arc::new(change(&current));
        self.version.fetch_add(1, Ordering::Release);
        Arc::clone(&current)
    }

    /// Puts the present catalog into `seen` if it is another one. True if it was.
    pub fn refresh(&self, version: &mut u64, seen: &mut Arc<Catalog>) -> bool {
        let present = self.version.load(Ordering::Acquire);
        if present == *version {
            return false;
        }
        *seen = self.current();
        *version = present;
        true
    }
}

/// A stream's end, or nothing without a log.
#[must_use]
pub fn end_offset(counter: &AtomicI64) -> Option<i64> {
    Some(counter.load(Ordering::Acquire)).filter(|end| *end >= 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_that_ask_are_a_crowd_only_before_a_queue_that_is_half_full() {
        for (queued_bytes, most, is_crowded) in [(51, 2, true), (51, 3, false), (50, 2, false)] {
            let catalog = Catalog::new(CatalogBounds::new(1, 100, Box::new(move || queued_bytes), |_| false));
            (0..3).for_each(|place| catalog.bounds.asking.0.send(place).unwrap());
            assert_eq!(catalog.is_crowded(most), is_crowded);
        }
    }

    #[test]
    fn shards_that_wait_for_room_take_turns_at_being_first() {
        let waiting = WaitingShards::default();
        let round = |shards: &[usize]| {
            shards.iter().for_each(|shard| _ = waiting.add(*shard));
            waiting.take().collect::<Vec<_>>()
        };
        assert_eq!([(); 3].map(|()| round(&[0, 6, 255])), [[0, 6, 255], [6, 255, 0], [255, 0, 6]]);
        assert_eq!((round(&[]), round(&[64, 64])), (vec![], vec![64]));
    }
}
