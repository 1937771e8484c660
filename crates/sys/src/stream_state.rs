//! The state of a served stream that threads share without locks.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::{Instant, SystemTime};

use crate::subscriber_lag::SubscriberLagState;
use crate::table_progress::TableProgress;
use crate::telemetry::StreamCounters;
use crate::upstream_links::UpstreamLinkStatus;
use crate::watched::{ByteState, Watched};

/// The reasons for which a stream refuses rows. Each has one writer: the stream's manager, maintenance and the disk
/// guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamStatus {
    /// Whether the stream is stopping. No more rows are accepted, and subscribers are about to be closed.
    pub is_stopping: bool,
    /// Whether rows are refused because this data root does not own the stream, or cannot confirm that it does.
    pub is_fenced: bool,
    /// Whether the stream's new rows are refused because the data root's disk is low on space.
    pub is_refused_for_space: bool,
}

impl ByteState for StreamStatus {
    fn to_byte(self) -> u8 {
        u8::from(self.is_stopping) | u8::from(self.is_fenced) << 1 | u8::from(self.is_refused_for_space) << 2
    }

    fn from_byte(byte: u8) -> Self {
        Self { is_stopping: byte & 1 != 0, is_fenced: byte & 2 != 0, is_refused_for_space: byte & 4 != 0 }
    }
}

/// The state of one served stream that the shards, the writer and maintenance share.
pub struct SharedStreamState {
    /// Name under which the stream is served.
    pub name: String,
    /// Whether the stream is durable, as opposed to live-only.
    pub durable: bool,
    /// Process-wide unique generation number, assigned each time the broker starts serving the stream.
    pub generation: u64,
    /// Whether the stream accepts rows.
    pub status: Watched<StreamStatus>,
    /// Whether a new leader accepts rows through the stream's replica, until it has taken over the tables.
    pub is_replica_writable: std::sync::atomic::AtomicBool,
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
    /// Offsets of the rows that were loaded as history.
    pub backfills: crate::BackfillRanges,
    /// The stream's named cursors.
    pub cursors: crate::NamedCursors,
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
    /// Bytes of row frames built by this process.
    pub frame_bytes_total: AtomicU64,
    /// Rows currently queued for commit.
    pub queued_rows: AtomicI64,
    /// Inputs for computing subscriber lag, and its recent samples.
    pub(crate) lag: SubscriberLagState,
    /// State of the stream's Parquet files and Iceberg table.
    pub lake: TableProgress,
    /// Progress of the stream's query, if it is a view.
    pub view: crate::ViewProgress,
    /// The stream's metrics.
    pub metrics: StreamCounters,
    /// Set if the stream is relayed.
    pub upstream: Option<Arc<UpstreamLinkStatus>>,
}

impl SharedStreamState {
    /// Creates the state of a stream that starts being served now.
    #[must_use]
    pub fn new(name: &str, durable: bool, end_offset: Option<i64>) -> Self {
        static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);
        Self {
            name: name.to_owned(),
            durable,
            generation: NEXT_GENERATION.fetch_add(1, Relaxed),
            status: Watched::default(),
            started: (SystemTime::now(), Instant::now()),
            end_offset: AtomicI64::new(end_offset.unwrap_or(-1)),
            erased_tail: (AtomicI64::new(-1), AtomicI64::new(-1)),
            is_replica_writable: false.into(),
            gap_end: AtomicI64::new(0),
            backfills: Default::default(),
            cursors: Default::default(),
            max_replay: AtomicU64::new(u64::MAX),
            subscribers: AtomicI64::new(0),
            publishers: AtomicI64::new(0),
            last_send_us: AtomicI64::new(0),
            last_send_after_us: AtomicI64::new(0),
            stored_row_us: AtomicI64::new(0),
            frame_bytes_total: AtomicU64::new(0),
            queued_rows: AtomicI64::new(0),
            lag: SubscriberLagState::default(),
            lake: TableProgress::default(),
            view: Default::default(),
            metrics: StreamCounters::default(),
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
