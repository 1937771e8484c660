//! Metrics shared between threads, mostly as relaxed atomics.
//!
//! Each shard and the writer update their own counters; `/stats`, `/metrics` and the console read them. Field names end
//! in their unit, and `_total` fields are monotonic.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};

use crate::disk::DiskCounters;
use crate::histogram::Log2Histogram;
use crate::memory_budget::SharedMemoryBudget;
use crate::node_status::NodeStatus;
use crate::relay_counters::{RelayCounters, UpstreamLinkStatus};
use crate::replication_counters::ReplicationCounters;
use crate::subscriber_lag::SubscriberLagState;
use crate::watched::Watched;

/// Log lines dropped because standard error did not accept them. A static, because logging starts before the broker.
pub static LOST_LOG_LINES_TOTAL: AtomicU64 = AtomicU64::new(0);

/// Limits a recurring log message to its first occurrence and then one per minute.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Option<Instant>);

impl LogRateLimiter {
    const INTERVAL: Duration = Duration::from_secs(60);

    /// Returns whether the rate-limited message may be logged at `now`. If so, suppresses it for the next minute.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|logged| now.duration_since(logged) >= Self::INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Rate-limits log lines about a condition that blocks work until an operator removes it. Returns `true` once per hour
/// for each `cause` and `location`.
#[must_use]
pub fn should_log_blocker(cause: &'static str, location: &str) -> bool {
    const INTERVAL: Duration = Duration::from_secs(3600);
    static LOGGED: Mutex<BTreeMap<(&str, String), Instant>> = Mutex::new(BTreeMap::new());
    let (mut logged, key) = (LOGGED.lock().unwrap_or_else(PoisonError::into_inner), (cause, location.to_owned()));
    if logged.get(&key).is_some_and(|at| at.elapsed() < INTERVAL) {
        return false;
    }
    logged.retain(|_, at| at.elapsed() < INTERVAL);
    logged.insert(key, Instant::now());
    true
}

/// Records the first panic among essential threads and tasks that are never joined. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct PanicMonitor(Arc<OnceLock<&'static str>>);

impl PanicMonitor {
    /// Returns a guard that the thread or task named `component` must hold while it runs. If it panics, dropping the
    /// guard records the panic in this monitor.
    pub fn guard(&self, component: &'static str) -> PanicGuard {
        PanicGuard { panic_monitor: self.clone(), component }
    }

    /// Returns the name of the first component that panicked.
    #[must_use]
    pub fn panicked_component(&self) -> Option<&'static str> {
        self.0.get().copied()
    }

    /// Test helper that blocks until a component has panicked and returns its name.
    #[doc(hidden)]
    pub fn wait_for_panic(&self) -> &'static str {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(component) = self.panicked_component() {
                return component;
            }
            assert!(Instant::now() < until, "no panic was reported");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Reports to its [`PanicMonitor`] if it is dropped during a panic. A normal exit or an aborted task is not reported.
#[derive(Debug)]
#[must_use = "a panic is reported only while the guard is held"]
pub struct PanicGuard {
    panic_monitor: PanicMonitor,
    component: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Record only the first component that panicked, since later panics may be consequences of it.
            let _ = self.panic_monitor.0.set(self.component);
        }
    }
}

/// All metrics of one broker process.
pub struct BrokerTelemetry {
    /// Counters of each shard, by shard index.
    pub shards: Vec<ShardCounters>,
    /// Counters of the journal writer and the replay readers.
    pub writer: WriterCounters,
    /// Free space of the data root's file system.
    pub disk: DiskCounters,
    /// The memory budget and its use.
    pub memory: Arc<SharedMemoryBudget>,
    /// The node's role, for reporting. Code that decides by it has its own reference.
    pub node: Arc<Watched<NodeStatus>>,
    /// Progress of the replication log.
    pub replication: ReplicationCounters,
    /// Upstream connections of a relay.
    pub relay: RelayCounters,
    /// Effective connection limit, after applying the file descriptor limit.
    pub max_connections: AtomicU64,
    /// Whether the last reload of policy and certificates failed or is still running.
    pub is_reload_unfinished: AtomicBool,
    /// Records panics of essential threads and tasks.
    pub panic_monitor: PanicMonitor,
    /// Counters of the served streams, in registration order.
    streams: RwLock<Vec<Arc<StreamCounters>>>,
}

impl BrokerTelemetry {
    /// Creates zeroed metrics for `shards` shards.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| ShardCounters::default()).collect(),
            writer: WriterCounters::default(),
            disk: DiskCounters::default(),
            memory: Arc::default(),
            node: Arc::default(),
            replication: ReplicationCounters::default(),
            relay: RelayCounters::default(),
            max_connections: AtomicU64::new(0),
            is_reload_unfinished: AtomicBool::new(false),
            panic_monitor: PanicMonitor::default(),
            streams: RwLock::default(),
        }
    }

    /// Registers the counters of a stream that is now served.
    pub fn add_stream(&self, stream: Arc<StreamCounters>) {
        self.streams.write().unwrap_or_else(|poisoned| poisoned.into_inner()).push(stream);
    }

    /// Unregisters the counters of a stream that is no longer served.
    pub fn remove_stream(&self, stream: &Arc<StreamCounters>) {
        let mut streams = self.streams.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        streams.retain(|listed| !Arc::ptr_eq(listed, stream));
    }

    /// Returns the counters of the served streams, in registration order.
    #[must_use]
    pub fn streams(&self) -> Vec<Arc<StreamCounters>> {
        self.streams.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }
}

/// Metrics and shared runtime state of one served stream.
pub struct StreamCounters {
    /// Name under which the stream is served.
    pub name: String,
    /// Whether the stream is durable, as opposed to live-only.
    pub durable: bool,
    /// Process-wide unique generation number, assigned each time the broker starts serving the stream.
    pub generation: u64,
    /// Whether the stream is stopping. No more rows are accepted, and subscribers are about to be closed.
    pub is_stopping: AtomicBool,
    /// Whether rows are refused because this data root does not own the stream, or cannot confirm that it does.
    pub is_fenced: AtomicBool,
    /// Whether the stream's new rows are refused because the data root's disk is low on space.
    pub is_refused_for_space: AtomicBool,
    /// Time at which the stream started being served, on the wall clock and the monotonic clock.
    pub started: (SystemTime, Instant),
    /// Offset of the next row; -1 for a live-only stream.
    pub end_offset: AtomicI64,
    /// Start and end of the range of erased or skipped offsets at the end of the stream. Readers use it to avoid
    /// waiting for rows that no longer exist.
    erased_tail: (AtomicI64, AtomicI64),
    /// End offset of the stream's last hole (range of offsets without rows) when the broker started serving the stream,
    /// if those offsets were skipped, for example by a restore. Otherwise 0.
    pub gap_end: AtomicI64,
    /// Maximum number of rows that a replay may reach back; `u64::MAX` if unlimited.
    pub max_replay: AtomicU64,
    /// Current subscribers across all shards.
    pub subscribers: AtomicI64,
    /// Current publisher connections across all shards.
    pub publishers: AtomicI64,
    /// Wall-clock time of the last publish in this process, in microseconds; 0 before the first.
    pub last_send_us: AtomicI64,
    /// Monotonic time of the last publish, in microseconds since `started`.
    pub last_send_after_us: AtomicI64,
    /// Timestamp of the newest row that was stored before the stream started being served; 0 if unknown.
    stored_row_us: AtomicI64,
    /// Rows committed by this process, or fanned out for a live-only stream.
    pub rows_total: AtomicU64,
    /// Bytes of row frames built by this process.
    pub frame_bytes_total: AtomicU64,
    /// Publish frames answered with `bad_frame` or `rejected`.
    pub refused_frames_total: AtomicU64,
    /// Rows currently queued for commit.
    pub queued_rows: AtomicI64,
    /// Largest subscriber lag in frames since the console last sampled it. Shards raise it with `fetch_max`; the
    /// console resets it with `swap(0)`.
    pub peak_lag_frames: AtomicI64,
    /// Inputs for computing subscriber lag, and its recent samples.
    pub(crate) lag: SubscriberLagState,
    /// Metrics of the stream's Parquet files and Iceberg table.
    pub lake: StreamTableMetrics,
    /// Metrics of the index of the latest row per key.
    pub key_index: KeyIndexMetrics,
    /// Set if the stream is relayed.
    pub upstream: Option<Arc<UpstreamLinkStatus>>,
}

/// Metrics of one stream's key index. They are zero for a stream without a key.
#[derive(Default)]
pub struct KeyIndexMetrics {
    /// Number of keys.
    pub keys: AtomicU64,
    /// Memory used by the keys and their latest rows.
    pub bytes: AtomicU64,
    /// 1 if the index was dropped because it exceeds a limit, otherwise 0.
    pub over_limit: AtomicU64,
}

/// Metrics of one stream's Parquet files, Iceberg table and maintenance.
#[derive(Default)]
pub struct StreamTableMetrics {
    /// End offset of the sealed rows, plus one; 0 if unknown.
    sealed_end_plus_one: AtomicI64,
    /// End offset of the rows in the Iceberg table, plus one; 0 if unknown.
    published_end_plus_one: AtomicI64,
    /// End offset of the rows evicted from the journal, plus one; 0 if unknown.
    evicted_end_plus_one: AtomicI64,
    /// Number of Parquet files in the current log.
    pub files: AtomicU64,
    /// Total size of the current log's Parquet files in bytes.
    pub file_bytes: AtomicU64,
    /// Number of Parquet files in the earlier logs.
    pub finished_files: AtomicU64,
    /// Total size of the earlier logs' Parquet files in bytes.
    pub finished_file_bytes: AtomicU64,
    /// Timestamp in microseconds of the oldest row not yet in the Iceberg table; 0 if there is none.
    pub unpublished_since_us: AtomicI64,
    /// Rows sealed by this process.
    pub sealed_rows_total: AtomicU64,
    /// Files merged by this process.
    pub merged_files_total: AtomicU64,
    /// Failed maintenance runs.
    pub errors_total: AtomicU64,
    /// Time and message of the last error of each maintenance task. Cleared when the task next succeeds.
    last_errors: Mutex<HashMap<&'static str, (SystemTime, String)>>,
}

/// Summary of a stream's Parquet files at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamParquetFileStats {
    /// All rows below this offset are sealed into Parquet files.
    pub sealed_end: i64,
    /// All rows below this offset are in the Iceberg table.
    pub published_end: i64,
    /// Number of Parquet files.
    pub files: u64,
    /// Total size of the Parquet files in bytes.
    pub bytes: u64,
    /// Lowest row timestamp, in microseconds, among files not yet in the Iceberg table.
    pub unpublished_since_us: Option<i64>,
}

impl StreamTableMetrics {
    /// Updates the stream's Parquet and Iceberg gauges from `stats`.
    pub fn update(&self, stats: &StreamParquetFileStats) {
        self.sealed_end_plus_one.store(stats.sealed_end.saturating_add(1), Relaxed);
        self.published_end_plus_one.store(stats.published_end.saturating_add(1), Relaxed);
        self.files.store(stats.files, Relaxed);
        self.file_bytes.store(stats.bytes, Relaxed);
        if let Some(since_us) = stats.unpublished_since_us {
            self.unpublished_since_us.store(since_us, Relaxed);
        }
    }

    /// Returns the number of Parquet files in all logs.
    #[must_use]
    pub fn total_files(&self) -> u64 {
        self.files.load(Relaxed) + self.finished_files.load(Relaxed)
    }

    /// Returns the size of the Parquet files of all logs in bytes.
    #[must_use]
    pub fn total_file_bytes(&self) -> u64 {
        self.file_bytes.load(Relaxed) + self.finished_file_bytes.load(Relaxed)
    }

    /// Returns the offset below which all rows are sealed into Parquet files, if known.
    #[must_use]
    pub fn sealed_end(&self) -> Option<i64> {
        self.sealed_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Returns the offset below which all rows are in the Iceberg table, if known.
    #[must_use]
    pub fn published_end(&self) -> Option<i64> {
        self.published_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Records that all rows below `end` have been evicted from the journal.
    pub fn set_evicted_end(&self, end: i64) {
        self.evicted_end_plus_one.store(end.saturating_add(1), Relaxed);
    }

    /// Returns the offset below which all rows have been evicted from the journal, if known.
    #[must_use]
    pub fn evicted_end(&self) -> Option<i64> {
        self.evicted_end_plus_one.load(Relaxed).checked_sub(1).filter(|end| *end >= 0)
    }

    /// Returns the age in seconds of the oldest row not yet in the Iceberg table; 0 if there is none.
    #[must_use]
    pub fn lag_s(&self, wall: SystemTime) -> f64 {
        let since_us = self.unpublished_since_us.load(Relaxed);
        let now_us = wall.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64);
        if since_us <= 0 { 0.0 } else { (now_us - since_us).max(0) as f64 / 1e6 }
    }

    /// Records a failure of the maintenance task `task`.
    pub fn record_failure(&self, task: &'static str, error: String) {
        self.errors_total.fetch_add(1, Relaxed);
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).insert(task, (SystemTime::now(), error));
    }

    /// Clears the last error of the maintenance task `task`.
    pub fn record_success(&self, task: &'static str) {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).remove(task);
    }

    /// Returns whether the last run of the maintenance task `task` failed.
    #[must_use]
    pub fn is_failing(&self, task: &str) -> bool {
        self.last_errors.lock().unwrap_or_else(PoisonError::into_inner).contains_key(task)
    }

    /// Returns the time and message of the most recent error among the tasks that are currently failing.
    #[must_use]
    pub fn last_error(&self) -> Option<(SystemTime, String)> {
        let errors = self.last_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let (task, (at, error)) = errors.iter().max_by_key(|(_, (at, _))| *at)?;
        Some((*at, format!("{task}: {error}")))
    }
}

impl StreamCounters {
    /// Creates the counters of a stream that starts being served now.
    #[must_use]
    pub fn new(name: &str, durable: bool, end_offset: Option<i64>) -> Self {
        static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);
        Self {
            name: name.to_owned(),
            durable,
            generation: NEXT_GENERATION.fetch_add(1, Relaxed),
            is_stopping: AtomicBool::new(false),
            is_fenced: AtomicBool::new(false),
            is_refused_for_space: AtomicBool::new(false),
            started: (SystemTime::now(), Instant::now()),
            end_offset: AtomicI64::new(end_offset.unwrap_or(-1)),
            erased_tail: (AtomicI64::new(-1), AtomicI64::new(-1)),
            gap_end: AtomicI64::new(0),
            max_replay: AtomicU64::new(u64::MAX),
            subscribers: AtomicI64::new(0),
            publishers: AtomicI64::new(0),
            last_send_us: AtomicI64::new(0),
            last_send_after_us: AtomicI64::new(0),
            stored_row_us: AtomicI64::new(0),
            rows_total: AtomicU64::new(0),
            frame_bytes_total: AtomicU64::new(0),
            refused_frames_total: AtomicU64::new(0),
            queued_rows: AtomicI64::new(0),
            peak_lag_frames: AtomicI64::new(0),
            lag: SubscriberLagState::default(),
            lake: StreamTableMetrics::default(),
            key_index: KeyIndexMetrics::default(),
            upstream: None,
        }
    }

    /// Marks the stream as relayed.
    #[must_use]
    pub fn with_upstream(self, link: Arc<UpstreamLinkStatus>) -> Self {
        Self { upstream: Some(link), ..self }
    }

    /// Records that the journal or a Parquet file holds a row with the timestamp `ts_us`.
    pub fn note_stored_row(&self, ts_us: i64) {
        self.stored_row_us.fetch_max(ts_us, Relaxed);
    }

    /// Returns the timestamp of the stream's last row, whichever process accepted it; `None` if no row is known.
    #[must_use]
    pub fn last_row_us(&self) -> Option<i64> {
        Some(self.last_send_us.load(Relaxed).max(self.stored_row_us.load(Relaxed))).filter(|ts_us| *ts_us > 0)
    }

    /// Records that the offsets in `rows_end..end`, at the end of the stream, were erased or skipped.
    pub fn note_erased_tail(&self, rows_end: i64, end: i64) {
        self.erased_tail.0.store(rows_end, Release);
        self.erased_tail.1.store(end, Release);
    }

    /// Returns the offset after the last existing row below `end`. A reader that stops there never waits for an erased
    /// row.
    #[must_use]
    #[inline]
    pub fn rows_end(&self, end: i64) -> i64 {
        // The stored range of erased offsets at the stream's end may extend beyond `end`, if a later erasure has
        // already updated it. So compare with `>=` and clamp the result to `end`.
        if self.erased_tail.1.load(Acquire) >= end { self.erased_tail.0.load(Acquire).min(end) } else { end }
    }
}

/// Reason for the end of a WebSocket connection; the index into [`ShardCounters::closed_total`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebSocketCloseCause {
    /// The connection ended because the client closed it or its socket failed.
    Peer,
    /// The broker closed the connection because the subscriber exceeded its backlog limit (close code 4429).
    TooSlow,
    /// The broker closed the connection because the client did not answer a keepalive ping or send its HTTP request
    /// head in time (close code 1011).
    Keepalive,
    /// The broker closed the connection because the client violated the WebSocket protocol or the message size limit
    /// (close code 1002, 1007 or 1009).
    Protocol,
    /// The broker closed the connection because it refused the client's subscribe or publish request (close code 44xx).
    Refused,
    /// The broker closed a publisher's connection because a newer connection took over its publisher id (close code
    /// 4409).
    Superseded,
    /// The broker closed the connection because its stream or the broker is stopping (close code 1001).
    Stopping,
    /// The broker closed the connection because a partly received message held memory for too long under memory
    /// pressure (close code 1013).
    Unfinished,
    /// The broker closed the connection because of an internal error, such as a failed replay read (close code 1011).
    Failed,
}

impl WebSocketCloseCause {
    /// Every reason for closing a WebSocket connection, with its label value in the metrics.
    pub const ALL: [(WebSocketCloseCause, &'static str); 9] = [
        (WebSocketCloseCause::Peer, "peer"),
        (WebSocketCloseCause::TooSlow, "too_slow"),
        (WebSocketCloseCause::Keepalive, "keepalive"),
        (WebSocketCloseCause::Protocol, "protocol"),
        (WebSocketCloseCause::Refused, "refused"),
        (WebSocketCloseCause::Superseded, "superseded"),
        (WebSocketCloseCause::Stopping, "stopping"),
        (WebSocketCloseCause::Unfinished, "unfinished"),
        (WebSocketCloseCause::Failed, "failed"),
    ];
}

/// Metrics of one shard. They are written on every loop iteration, so the struct is aligned to avoid false sharing.
#[derive(Default)]
#[repr(align(128))]
pub struct ShardCounters {
    /// Core that the shard is pinned to, plus one; 0 before it starts.
    pub core_plus_one: AtomicU64,
    /// Currently open connections.
    pub connections: AtomicI64,
    /// Connections accepted.
    pub accepted_total: AtomicU64,
    /// Failed `accept` calls, usually for lack of file descriptors.
    pub accept_errors_total: AtomicU64,
    /// Closed connections, indexed by [`WebSocketCloseCause`].
    pub closed_total: [AtomicU64; WebSocketCloseCause::ALL.len()],
    /// Row frames handed to sockets.
    pub delivered_frames_total: AtomicU64,
    /// Bytes handed to sockets.
    pub sent_bytes_total: AtomicU64,
    /// Socket send operations.
    pub sends_total: AtomicU64,
    /// Bytes sent with `sendfile`, without a copy per socket.
    pub zero_copy_bytes_total: AtomicU64,
    /// Uncompressed bytes appended to compressed feeds.
    pub deflate_read_bytes_total: AtomicU64,
    /// Bytes in compressed feeds after compression.
    pub deflate_output_bytes_total: AtomicU64,
    /// Frames sent uncompressed because the compression time budget was spent.
    pub undeflated_frames_total: AtomicU64,
    /// Bytes read from sockets.
    pub received_bytes_total: AtomicU64,
    /// Number of committed row batches that were not delivered to this shard because its inbox (incoming queue) was
    /// full.
    pub skipped_blocks_total: AtomicU64,
    /// Number of times that a connection paused reading a partly received message to wait for a read permit, which
    /// limits the memory used by incoming messages.
    pub read_waits_total: AtomicU64,
    /// Bytes read from sockets and not yet delivered to a session.
    pub incoming_bytes: AtomicI64,
    /// Bytes in per-connection output queues: replay pages and replies.
    pub outgoing_bytes: AtomicI64,
    /// Bytes retained in feeds for subscribers that have not received them.
    pub feed_bytes: AtomicI64,
    /// Bytes of publish frames waiting for capacity in the writer's queue, at most one frame per publisher. Sampled
    /// every second.
    pub backpressured_bytes: AtomicI64,
    /// Estimated memory of subscriber filters, in bytes.
    pub filter_bytes: AtomicI64,
    /// Current number of feeds.
    pub feeds: AtomicI64,
    /// Lag of the slowest subscriber in frames. Sampled every second.
    pub max_lag_frames: AtomicI64,
    /// Event loop iterations.
    pub loop_iterations_total: AtomicU64,
    /// Event loop iterations that took longer than 10 ms.
    pub stalls_total: AtomicU64,
    /// Duration of the longest event loop iteration, in microseconds.
    pub loop_iteration_max_us: AtomicU64,
    /// Subscribers switched from a live feed back to replay.
    pub demoted_total: AtomicU64,
    /// Subscribers removed from their feeds because the shard's backlog limit was exceeded.
    pub shed_total: AtomicU64,
    /// Subscribers removed from their feeds because filtered feeds exceeded their share of the CPU time.
    pub costly_shed_total: AtomicU64,
    /// Open connections that use userspace TLS.
    pub tls_shard_connections: AtomicI64,
    /// Open connections that use kTLS.
    pub tls_kernel_connections: AtomicI64,
    /// 1 if the shard runs on epoll, 0 on io_uring.
    pub epoll_shards: AtomicI64,
}

/// Metrics of the journal writer and the replay readers.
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
    /// Transaction duration in microseconds, from `BEGIN` to the end of the fsync.
    pub commit_us: Log2Histogram,
    /// Histogram of the number of rows per journal transaction.
    pub group_rows: Log2Histogram,
    /// Size of the WAL in bytes when last sampled.
    pub wal_bytes: AtomicU64,
    /// Checkpoints of the write-ahead log.
    pub checkpoints_total: AtomicU64,
    /// Batches deleted from the journal because their rows are in sealed files.
    pub evicted_batches_total: AtomicU64,
    /// Bytes of rows in the batches evicted from the journal.
    pub evicted_bytes_total: AtomicU64,
    /// Size of the journal's database file in bytes when last sampled.
    pub journal_bytes: AtomicU64,
    /// Receipts of idempotent requests in the journal.
    pub receipts: AtomicU64,
    /// Bytes of rows currently queued for commit, across all streams.
    pub queued_bytes: AtomicI64,
    /// Unsealed bytes in excess of the limit while a seal is in progress. Publishers are throttled while this is
    /// positive.
    pub seal_backlog_bytes: AtomicI64,
    /// Requests waiting for a replay reader. The readers also use this to bound their queue.
    pub replay_waiting_requests: Arc<AtomicUsize>,
    /// Pages read for replays.
    pub replay_pages_total: AtomicU64,
    /// Rows read for replays.
    pub replay_rows_total: AtomicU64,
    /// Replay rows served from the page cache.
    pub replay_shared_rows_total: AtomicU64,
    /// Size of the replay page cache in bytes.
    pub replay_cache_bytes: AtomicU64,
    /// Bytes of rows from Parquet files that replays buffer for their next pages, when last sampled.
    pub replay_file_bytes: AtomicU64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_allows_first_line_then_one_per_minute() {
        let (mut limiter, began) = (LogRateLimiter::default(), Instant::now());
        let logged = (0..150).filter(|second| limiter.is_due(began + Duration::from_secs(*second)));
        assert_eq!(Vec::from_iter(logged), [0, 60, 120]);
    }
}
