//! Counters that the cores write and the observers read: plain atomics, no lock, nothing to wait for.
//!
//! A shard or the writer is the only writer of its own counters; `/stats`, `/metrics` and the console read
//! them with relaxed loads. Names carry their unit; `_total` only ever grows.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Lines that standard error did not take. Logging begins before there is a broker.
pub static LOST_LOG_LINES_TOTAL: AtomicU64 = AtomicU64::new(0);

/// The wall clock in microseconds since 1970, as rows are stamped.
#[must_use]
pub fn now_us() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64)
}

/// When the log is told of something that goes on failing: the first time, and then once a minute.
#[derive(Debug, Default)]
pub struct Reminder(Option<Instant>);

impl Reminder {
    const EVERY: Duration = Duration::from_secs(60);

    /// Whether it is to be told `now`, which it then counts as.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|told| now.duration_since(told) >= Self::EVERY);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Whether the log is to be told of something that work waits for, which is no failure and which only the operator can remove: the
/// first time that this `cause` is met at this `place`, and then once an hour.
#[must_use]
pub fn is_obstacle_news(cause: &'static str, place: &str) -> bool {
    const EVERY: Duration = Duration::from_secs(3600);
    static TOLD: Mutex<BTreeMap<(&str, String), Instant>> = Mutex::new(BTreeMap::new());
    let (mut told, key) = (TOLD.lock().unwrap_or_else(PoisonError::into_inner), (cause, place.to_owned()));
    if told.get(&key).is_some_and(|at| at.elapsed() < EVERY) {
        return false;
    }
    told.retain(|_, at| at.elapsed() < EVERY);
    told.insert(key, Instant::now());
    true
}

/// Where threads and tasks that a broker cannot do without, and that nobody waits for, leave word of their death. Clones are the
/// same one.
#[derive(Debug, Clone, Default)]
pub struct Vitals(Arc<OnceLock<&'static str>>);

impl Vitals {
    /// What `part` holds for as long as it runs.
    pub fn of(&self, part: &'static str) -> Vital {
        Vital { vitals: self.clone(), part }
    }

    /// The first that has died.
    #[must_use]
    pub fn dead_part(&self) -> Option<&'static str> {
        self.0.get().copied()
    }

    /// The same, once there is one.
    #[doc(hidden)]
    pub fn wait_for_death(&self) -> &'static str {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(part) = self.dead_part() {
                return part;
            }
            assert!(Instant::now() < until, "nobody is told");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Tells its [`Vitals`] when a panic takes it along. Ending in order, or as a task that is aborted, is no death.
#[derive(Debug)]
#[must_use = "it tells of a panic only while it is held"]
pub struct Vital {
    vitals: Vitals,
    part: &'static str,
}

impl Drop for Vital {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Later ones may have died of the first.
            let _ = self.vitals.0.set(self.part);
        }
    }
}

/// Everything that is observed of one broker process.
pub struct Telemetry {
    /// One entry a shard, by shard index.
    pub shards: Vec<ShardCounters>,
    /// The writer core.
    pub writer: WriterCounters,
    /// How many connections may be open, which the limit of descriptors has a say in.
    pub max_connections: AtomicU64,
    /// Whether the last reload of policy and certificates has failed, or has not ended.
    pub is_reload_unfinished: AtomicBool,
    /// Whether all of it is alive.
    pub vitals: Vitals,
    /// The streams in the order they came into service.
    streams: RwLock<Vec<Arc<StreamCounters>>>,
}

impl Telemetry {
    /// Counters for `shards` shards, all zero.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| ShardCounters::default()).collect(),
            writer: WriterCounters::default(),
            max_connections: AtomicU64::new(0),
            is_reload_unfinished: AtomicBool::new(false),
            vitals: Vitals::default(),
            streams: RwLock::default(),
        }
    }

    /// Lists a stream that came into service.
    pub fn add_stream(&self, stream: Arc<StreamCounters>) {
        self.streams.write().unwrap_or_else(|poisoned| poisoned.into_inner()).push(stream);
    }

    /// Takes a stream off the list that went out of service.
    pub fn remove_stream(&self, stream: &Arc<StreamCounters>) {
        let mut streams = self.streams.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        streams.retain(|listed| !Arc::ptr_eq(listed, stream));
    }

    /// The streams in service, in the order they came.
    #[must_use]
    pub fn streams(&self) -> Vec<Arc<StreamCounters>> {
        self.streams.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }
}

/// One stream. `end_offset` is -1 where there is no log.
pub struct StreamCounters {
    /// The name it is served under.
    pub name: String,
    /// Whether it has a log.
    pub durable: bool,
    /// Which time a stream came into service, of all in this process: the same stream comes back under another number.
    pub service: u64,
    /// Whether it is on its way out of service: its subscribers are about to be told that they have had everything.
    pub is_leaving: AtomicBool,
    /// When it came into service, on the wall and on the monotonic clock.
    pub started: (SystemTime, Instant),
    /// The offset the next row gets; -1 without a log.
    pub end_offset: AtomicI64,
    /// The offset after the last row that is there, where holes follow it up to the offset beside it.
    erased_tail: (AtomicI64, AtomicI64),
    /// Where the last hole ended when it came into service, if that is a gap, as a restore leaves one; else 0.
    pub gap_end: AtomicI64,
    /// Rows that a replay may reach back; `u64::MAX` without a bound.
    pub max_replay: AtomicU64,
    /// Subscribers attached now, over all shards.
    pub subscribers: AtomicI64,
    /// Publisher connections open now, over all shards.
    pub publishers: AtomicI64,
    /// Wall clock of the last publish in this process, in microseconds; 0 before the first.
    pub last_send_us: AtomicI64,
    /// The same on the monotonic clock, in microseconds since `started`.
    pub last_send_after_us: AtomicI64,
    /// Rows committed (or fanned out, without a log) by this process.
    pub rows_total: AtomicU64,
    /// Bytes of row frames built by this process.
    pub frame_bytes_total: AtomicU64,
    /// Frames answered `bad_frame` or `rejected`.
    pub refused_frames_total: AtomicU64,
    /// Rows queued for commit now.
    pub queued_rows: AtomicI64,
    /// The largest distance of a subscriber from the end of its feed, in frames, since the console last looked: a shard
    /// raises it with `fetch_max`, the console takes it with `swap(0)`.
    pub peak_lag_frames: AtomicI64,
    /// The largest lag that shards have found by the clock since the console last looked, and in the period before: their seconds
    /// are not its own, so one period may have no finding.
    standing_lag: [AtomicI64; 2],
    /// Its sealed files and its table.
    pub lake: LakeCounters,
}

/// What is known of a stream's files. Ends are -1 where there is no lake.
#[derive(Default)]
pub struct LakeCounters {
    /// Everything before this offset is in files, plus one; 0 where that is not known.
    sealed_end_plus_one: AtomicI64,
    /// Everything before this offset is in the table, plus one; 0 where that is not known.
    published_end_plus_one: AtomicI64,
    /// Everything before this offset has left the journal, plus one; 0 where that is not known.
    evicted_end_plus_one: AtomicI64,
    /// Files of the current log.
    pub files: AtomicU64,
    /// Their bytes.
    pub file_bytes: AtomicU64,
    /// The stamp of the first row that is not in the table, in microseconds; 0 if all are.
    pub unpublished_since_us: AtomicI64,
    /// Rows sealed by this process.
    pub sealed_rows_total: AtomicU64,
    /// Files merged by this process.
    pub merged_files_total: AtomicU64,
    /// Passes that failed.
    pub errors_total: AtomicU64,
    /// What went wrong last, and when, by kind of work; nothing of a kind since it went well again.
    last_errors: Mutex<HashMap<&'static str, (SystemTime, String)>>,
}

/// What a look at a stream's files gave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LakeNumbers {
    /// Everything before this offset is in files.
    pub sealed_end: i64,
    /// Everything before this offset is in the table.
    pub published_end: i64,
    /// Files.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The lowest stamp in a file that is not in the table, in microseconds.
    pub unpublished_since_us: Option<i64>,
}

impl LakeCounters {
    /// Takes in what a look at the files gave.
    pub fn saw(&self, numbers: &LakeNumbers) {
        self.sealed_end_plus_one.store(numbers.sealed_end.saturating_add(1), Relaxed);
        self.published_end_plus_one.store(numbers.published_end.saturating_add(1), Relaxed);
        self.files.store(numbers.files, Relaxed);
        self.file_bytes.store(numbers.bytes, Relaxed);
        if let Some(since_us) = numbers.unpublished_since_us {
            self.unpublished_since_us.store(since_us, Relaxed);
        }
    }

    /// Everything before this offset is in files, if that is known.
    #[must_use]
    pub fn sealed_end(&self) -> Option<i64> {
        self.sealed_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Everything before this offset is in the table, if that is known.
    #[must_use]
    pub fn published_end(&self) -> Option<i64> {
        self.published_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Everything before this offset has left the journal.
    pub fn evicted(&self, end: i64) {
        self.evicted_end_plus_one.store(end.saturating_add(1), Relaxed);
    }

    /// Everything before this offset has left the journal, if that is known.
    #[must_use]
    pub fn evicted_end(&self) -> Option<i64> {
        self.evicted_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// How long ago the first row that is not in the table was taken, in seconds; 0 if all are there.
    #[must_use]
    pub fn lag_s(&self, wall: SystemTime) -> f64 {
        let since_us = self.unpublished_since_us.load(Relaxed);
        let now_us = wall.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64);
        if since_us <= 0 { 0.0 } else { (now_us - since_us).max(0) as f64 / 1e6 }
    }

    /// Some kind of work went wrong.
    pub fn failed(&self, what: &'static str, error: String) {
        self.errors_total.fetch_add(1, Relaxed);
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).insert(what, (SystemTime::now(), error));
    }

    /// It went well again.
    pub fn went_well(&self, what: &'static str) {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).remove(what);
    }

    /// Whether it went wrong when it was last tried.
    #[must_use]
    pub fn is_failing(&self, what: &str) -> bool {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).contains_key(what)
    }

    /// What went wrong last of all that is wrong now, and when it was tried.
    #[must_use]
    pub fn last_error(&self) -> Option<(SystemTime, String)> {
        let errors = self.last_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let (what, (at, error)) = errors.iter().max_by_key(|(_, (at, _))| *at)?;
        Some((*at, format!("{what}: {error}")))
    }
}

impl StreamCounters {
    /// A stream that comes into service now.
    #[must_use]
    pub fn new(name: &str, durable: bool, end_offset: Option<i64>) -> Self {
        static SERVICES: AtomicU64 = AtomicU64::new(1);
        Self {
            name: name.to_owned(),
            durable,
            service: SERVICES.fetch_add(1, Relaxed),
            is_leaving: AtomicBool::new(false),
            started: (SystemTime::now(), Instant::now()),
            end_offset: AtomicI64::new(end_offset.unwrap_or(-1)),
            erased_tail: (AtomicI64::new(-1), AtomicI64::new(-1)),
            gap_end: AtomicI64::new(0),
            max_replay: AtomicU64::new(u64::MAX),
            subscribers: AtomicI64::new(0),
            publishers: AtomicI64::new(0),
            last_send_us: AtomicI64::new(0),
            last_send_after_us: AtomicI64::new(0),
            rows_total: AtomicU64::new(0),
            frame_bytes_total: AtomicU64::new(0),
            refused_frames_total: AtomicU64::new(0),
            queued_rows: AtomicI64::new(0),
            peak_lag_frames: AtomicI64::new(0),
            standing_lag: Default::default(),
            lake: LakeCounters::default(),
        }
    }

    /// Notes how far a shard's slowest subscriber is behind, whether rows come or not.
    pub fn note_lag(&self, frames: i64) {
        self.standing_lag[0].fetch_max(frames, Relaxed);
    }

    /// The largest lag since the last call, or since the one before if it was [noted](Self::note_lag).
    pub fn take_lag(&self) -> i64 {
        let standing = self.standing_lag[0].swap(0, Relaxed);
        self.peak_lag_frames.swap(0, Relaxed).max(standing).max(self.standing_lag[1].swap(standing, Relaxed))
    }

    /// Notes that the last row ends before `rows_end`, and that only what was erased or skipped follows, up to `end`.
    pub fn note_erased_tail(&self, rows_end: i64, end: i64) {
        self.erased_tail.0.store(rows_end, Release);
        self.erased_tail.1.store(end, Release);
    }

    /// Where the rows of a stream end that ends at `end`: whoever reads up to there waits for no row that never comes.
    #[must_use]
    pub fn rows_end(&self, end: i64) -> i64 {
        // A later erasure may have been noted: before a late shard asks, or between the two looks.
        if self.erased_tail.1.load(Acquire) >= end { self.erased_tail.0.load(Acquire).min(end) } else { end }
    }
}

/// Why a connection ended at the server's wish; the index into [`ShardCounters::closed_total`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCause {
    /// The peer closed, or its socket failed.
    Peer,
    /// 4429.
    TooSlow,
    /// 1011, no pong in time.
    Keepalive,
    /// 1002, 1007 or 1009.
    Protocol,
    /// 44xx in place of the greeting.
    Refused,
    /// 4409.
    Superseded,
    /// 1001.
    Stopping,
    /// 1013.
    Unfinished,
    /// 1011, the log cannot be read.
    Failed,
}

impl CloseCause {
    /// Every cause with its label in metrics.
    pub const ALL: [(CloseCause, &'static str); 9] = [
        (CloseCause::Peer, "peer"),
        (CloseCause::TooSlow, "too_slow"),
        (CloseCause::Keepalive, "keepalive"),
        (CloseCause::Protocol, "protocol"),
        (CloseCause::Refused, "refused"),
        (CloseCause::Superseded, "superseded"),
        (CloseCause::Stopping, "stopping"),
        (CloseCause::Unfinished, "unfinished"),
        (CloseCause::Failed, "failed"),
    ];
}

/// One shard core. It writes these at every turn, so they share no pair of cache lines with those of the next.
#[derive(Default)]
#[repr(align(128))]
pub struct ShardCounters {
    /// The processor it is pinned to, plus one; 0 before it runs.
    pub core_plus_one: AtomicU64,
    /// Connections open now.
    pub connections: AtomicI64,
    /// Connections accepted.
    pub accepted_total: AtomicU64,
    /// Accepts that failed (out of descriptors, mostly).
    pub accept_errors_total: AtomicU64,
    /// Connections ended, by [`CloseCause`].
    pub closed_total: [AtomicU64; CloseCause::ALL.len()],
    /// Row frames handed to sockets.
    pub delivered_frames_total: AtomicU64,
    /// Bytes handed to sockets.
    pub sent_bytes_total: AtomicU64,
    /// Send operations.
    pub sends_total: AtomicU64,
    /// Bytes that were handed to sockets without a copy for each.
    pub zero_copy_bytes_total: AtomicU64,
    /// Bytes of frames that were to be compressed, as they were.
    pub deflate_read_bytes_total: AtomicU64,
    /// What they came to.
    pub deflate_made_bytes_total: AtomicU64,
    /// Frames that there was no time to compress.
    pub undeflated_frames_total: AtomicU64,
    /// Bytes read from sockets.
    pub received_bytes_total: AtomicU64,
    /// Blocks that it has done without, because it was late.
    pub skipped_blocks_total: AtomicU64,
    /// Times that a connection had to wait for its turn in the middle of a message.
    pub read_waits_total: AtomicU64,
    /// Bytes that were read and are not passed on yet.
    pub incoming_bytes: AtomicI64,
    /// Bytes that are queued for single connections: pages of replays, replies.
    pub outgoing_bytes: AtomicI64,
    /// Bytes held in feeds for subscribers that have not taken them.
    pub feed_bytes: AtomicI64,
    /// Bytes of frames that wait for room in the writer's queue, one a publisher, at the last look.
    pub held_bytes: AtomicI64,
    /// About the memory that the filters of its subscribers take, in bytes.
    pub filter_bytes: AtomicI64,
    /// Feeds that exist now.
    pub feeds: AtomicI64,
    /// The largest distance of a subscriber from the end of its feed, in frames, at the last look.
    pub max_lag_frames: AtomicI64,
    /// Turns of the flush loop.
    pub turns_total: AtomicU64,
    /// Turns that took longer than 10 ms.
    pub stalls_total: AtomicU64,
    /// The longest turn, in microseconds.
    pub longest_turn_us: AtomicU64,
    /// Subscribers moved from the feed back to the log.
    pub demoted_total: AtomicU64,
    /// Subscribers taken out of their feeds because all feeds together kept too much.
    pub shed_total: AtomicU64,
    /// Connections open now whose records of TLS the shard makes.
    pub tls_shard_connections: AtomicI64,
    /// Connections open now whose records of TLS the kernel makes.
    pub tls_kernel_connections: AtomicI64,
}

/// The writer core.
#[derive(Default)]
pub struct WriterCounters {
    /// Transactions committed.
    pub commits_total: AtomicU64,
    /// Transactions that failed.
    pub failed_commits_total: AtomicU64,
    /// Rows committed.
    pub rows_total: AtomicU64,
    /// Publish frames committed.
    pub frames_total: AtomicU64,
    /// Time of one transaction, from BEGIN to the end of its fsync.
    pub commit_us: Histogram,
    /// Rows in one transaction.
    pub group_rows: Histogram,
    /// Bytes of the write-ahead log at the last look.
    pub wal_bytes: AtomicU64,
    /// Checkpoints of the write-ahead log.
    pub checkpoints_total: AtomicU64,
    /// Batches deleted from the journal because their rows are in sealed files.
    pub evicted_batches_total: AtomicU64,
    /// Bytes of rows in them.
    pub evicted_bytes_total: AtomicU64,
    /// Bytes of the journal's file at the last look.
    pub journal_bytes: AtomicU64,
    /// Receipts of idempotent requests in the journal.
    pub receipts: AtomicU64,
    /// Bytes of rows queued for commit now, over all streams.
    pub queued_bytes: AtomicI64,
    /// Bytes of frames beyond those that may be unsealed, while a seal works on them: publishers are slowed down.
    pub overdue_bytes: AtomicI64,
    /// Requests that wait for a reader; the readers bound their queue by it.
    pub replay_waiting_requests: Arc<AtomicUsize>,
    /// Pages read for replays.
    pub replay_pages_total: AtomicU64,
    /// Rows read for replays.
    pub replay_rows_total: AtomicU64,
    /// Those of them that came from a page that was read for another replay.
    pub replay_shared_rows_total: AtomicU64,
    /// Bytes of the pages that are kept for that.
    pub replay_kept_bytes: AtomicU64,
    /// Bytes of rows of files that replays keep for their next pages, at the last look.
    pub replay_file_bytes: AtomicU64,
}

/// A histogram of powers of two with one writer: bucket `i` counts values below `2^i`.
#[derive(Default)]
pub struct Histogram {
    /// Counts per bucket, not cumulative.
    pub buckets: [AtomicU64; 32],
    /// Sum of all values.
    pub sum: AtomicU64,
    /// The same counts, finer.
    pub fine: FineBuckets,
}

/// Four buckets for each of the histogram's, not cumulative: bucket `4 * e + s` counts values from `2^e * (1 + s / 4)`
/// to below `2^e * (1 + (s + 1) / 4)`; the first one also counts 0, the last one everything above it.
pub struct FineBuckets(pub [AtomicU64; 128]);

impl Default for FineBuckets {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl FineBuckets {
    /// The bucket of a value.
    #[must_use]
    pub fn index(value: u64) -> usize {
        let value = value.max(1);
        let exponent = value.ilog2();
        let quarter = if exponent >= 2 { value >> (exponent - 2) } else { value << (2 - exponent) } & 3;
        (4 * exponent as usize + quarter as usize).min(127)
    }

    /// The least value of a bucket, and the least value above it.
    #[must_use]
    pub fn bounds(index: usize) -> (f64, f64) {
        let edge = |index: usize| (1u64 << (index / 4)) as f64 * (1.0 + (index % 4) as f64 / 4.0);
        (if index == 0 { 0.0 } else { edge(index) }, edge(index + 1))
    }
}

impl Histogram {
    /// Counts one value.
    pub fn record(&self, value: u64) {
        let bucket = (64 - value.leading_zeros() as usize).min(self.buckets.len() - 1);
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.fine.0[FineBuckets::index(value)].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    /// How many values were counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_that_goes_on_is_told_at_once_and_then_once_a_minute() {
        let (mut reminder, began) = (Reminder::default(), Instant::now());
        let told = (0..150).filter(|second| reminder.is_due(began + Duration::from_secs(*second)));
        assert_eq!(Vec::from_iter(told), [0, 60, 120]);
    }

    #[test]
    fn every_value_is_within_the_bounds_of_its_bucket() {
        for value in (0..3_000).chain((12..31).flat_map(|bits| [(1u64 << bits) - 1, 1 << bits, (1 << bits) + 1])) {
            let (low, high) = FineBuckets::bounds(FineBuckets::index(value));
            assert!(low <= value as f64 && (value as f64) < high, "{value} is not from {low} to below {high}");
            assert!(value < 8 || high <= low * 1.25, "from {low} to {high} is wide");
        }
        assert_eq!(FineBuckets::index(u64::MAX), 127);
    }
}
