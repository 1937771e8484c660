//! Metrics shared between threads, mostly as relaxed atomics.
//!
//! Each shard and the writer update their own counters; `/stats`, `/metrics` and the console read them, and nothing
//! decides by them. Field names end in their unit, and `_total` fields are monotonic.

use std::sync::atomic::{AtomicI64, AtomicU64};

use crate::histogram::Log2Histogram;
use crate::replication_counters::ReplicationCounters;

/// The metrics of one broker process, apart from those of its streams.
pub struct BrokerTelemetry {
    /// Counters of each shard, by shard index.
    pub shards: Vec<ShardCounters>,
    /// Counters of the journal writer and the replay readers.
    pub writer: WriterCounters,
    /// Progress of the replication log.
    pub replication: ReplicationCounters,
    /// Requests of a relay to its upstream servers.
    pub relay: RelayCounters,
}

impl BrokerTelemetry {
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| ShardCounters::default()).collect(),
            writer: WriterCounters::default(),
            replication: ReplicationCounters::default(),
            relay: RelayCounters::default(),
        }
    }
}

/// Metrics of a relay. All zero on a broker that has a journal.
#[derive(Debug, Default)]
pub struct RelayCounters {
    /// Upstream subscriptions that were opened or resumed.
    pub subscriptions_total: AtomicU64,
    /// Upstream subscriptions that could not be resumed, so that the stream's subscribers were closed.
    pub resets_total: AtomicU64,
    /// Upstream connections that were opened for replays, ranges and snapshots.
    pub fetches_total: AtomicU64,
    /// Rows that were fetched for replays and snapshots.
    pub fetched_rows_total: AtomicU64,
    /// Requests that were refused because too many streams are relayed.
    pub refused_streams_total: AtomicU64,
}

/// Metrics of one served stream.
#[derive(Default)]
pub struct StreamCounters {
    /// Rows committed by this process, or fanned out for a live-only stream.
    pub rows_total: AtomicU64,
    /// Publish frames answered with `bad_frame` or `rejected`.
    pub refused_frames_total: AtomicU64,
    /// Published rows that the unique key dropped.
    pub dropped_rows_total: AtomicU64,
    /// Largest subscriber lag in frames since the console last sampled it. Shards raise it with `fetch_max`; the
    /// console resets it with `swap(0)`.
    pub peak_lag_frames: AtomicI64,
    /// Metrics of the index of the latest row per key.
    pub key_index: KeyIndexMetrics,
    /// Rows sealed by this process.
    pub sealed_rows_total: AtomicU64,
    /// Files merged by this process.
    pub merged_files_total: AtomicU64,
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
    /// Subscriptions and publishers that use a ring in shared memory.
    pub ring_users: AtomicI64,
    /// 1 if the shard runs on epoll, 0 on io_uring.
    pub epoll_shards: AtomicI64,
}

/// Metrics of the journal writer and the replay readers.
#[derive(Default)]
pub struct WriterCounters {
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
