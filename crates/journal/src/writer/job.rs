//! Jobs for the writer thread, their outcomes, and the sink that receives the outcomes.

use std::sync::Arc;
use std::time::Instant;

use streamcast_proto::{FrameBlock, PublisherIncarnation, RowBatch, SequenceNumber};

use super::plan::insert::HttpInsertPreconditions;
use crate::admin::context::AdminCommand;

/// Reference-counted publisher id of an exactly-once connection.
pub type SharedPublisherId = Arc<str>;

/// A request to the writer thread.
///
/// Jobs run in the order sent, with two exceptions. A job of a stream without group commit is ordered only relative to
/// that stream's frames and to jobs of the same publisher id. A job of a stream that publishes faster than the writer
/// commits is ordered only relative to jobs of that stream.
#[derive(Debug)]
pub enum WriterJob {
    /// Commits rows to a stream.
    Append(AppendRequest),
    /// Claims a publisher id for a connection and fences the previous holder from this point in the queue
    /// (docs/reference/protocol.md, "Publisher fencing"). Answered through [`CommitSink::claimed`].
    Claim {
        /// Journal id of the stream.
        stream: u32,
        /// Generation of the stream; see [`AppendRequest::generation`].
        generation: u64,
        /// The publisher id to claim.
        publisher: SharedPublisherId,
        /// Token of the claiming connection.
        token: u64,
        /// Whether the publisher disconnected before its claim on the publisher id was queued. Such a claim never
        /// displaces the current holder and is reported as [superseded](CommitSink::superseded) instead.
        is_disconnected: bool,
        /// Time at which the shard read the publisher's connection request, before it checked for a disconnect. If the
        /// current holder of the publisher id connected later, it keeps the id.
        read_at: Instant,
        /// The publisher's run (incarnation), which stays the same across reconnects. A reconnecting run is fenced if
        /// another run holds the publisher id or has committed rows under it.
        run: PublisherIncarnation,
    },
    /// Releases a publisher id if the connection still holds it. Not answered.
    Release {
        /// Journal id of the stream.
        stream: u32,
        /// The publisher id to release.
        publisher: SharedPublisherId,
        /// Token of the releasing connection.
        token: u64,
    },
    /// Deletes sealed batches in small steps between transactions. A batch that extends to `below` or beyond is kept.
    /// Not answered; a failed step is not retried until the next request.
    Evict {
        /// Journal id of the stream.
        stream: u32,
        /// Offset below which all rows are sealed.
        below: i64,
    },
    /// Changes a shard's interest in a stream through [`CommitSink::set_interest`]. Takes effect between two
    /// transactions: after all committed rows were delivered, and before any later job. Does not wait for queued
    /// frames, so it costs no transaction.
    SetInterest {
        /// Journal id of the stream.
        stream: u32,
        /// Index of the shard.
        shard: usize,
        /// Whether the shard is sent the stream's newly committed rows from now on.
        on: bool,
    },
    /// Prepares one stream or all streams for stopping. Their deferred and future frames use group commit, since one
    /// fsync per frame could take minutes, and later jobs no longer overtake them. The writer sends no reply.
    Drain {
        /// Journal id of the stream, or `None` for all streams.
        stream: Option<u32>,
    },
    /// Runs an admin command after all earlier jobs that were not deferred are committed and delivered, and before any
    /// later job.
    Admin(AdminCommand),
}

impl WriterJob {
    /// Returns the stream of an append, or of a publisher id claim or release. These jobs are ordered relative to that
    /// stream's frames.
    pub(crate) fn stream(&self) -> Option<u32> {
        match self {
            Self::Append(AppendRequest { stream, .. }) | Self::Claim { stream, .. } | Self::Release { stream, .. } => {
                Some(*stream)
            }
            Self::Evict { .. } | Self::SetInterest { .. } | Self::Drain { .. } | Self::Admin(_) => None,
        }
    }

    /// Returns the id of the exactly-once publisher that submitted the job, if any.
    pub(crate) fn publisher(&self) -> Option<&SharedPublisherId> {
        match self {
            Self::Append(append) => append.claim.as_ref(),
            Self::Claim { publisher, .. } | Self::Release { publisher, .. } => Some(publisher),
            Self::Evict { .. } | Self::SetInterest { .. } | Self::Drain { .. } | Self::Admin(_) => None,
        }
    }
}

/// Rows of one publish frame, or of several frames read together from one connection. They are committed atomically at
/// consecutive offsets.
#[derive(Debug)]
pub struct AppendRequest {
    /// Journal id of the stream.
    pub stream: u32,
    /// Generation of the stream against whose schema the rows were validated. The writer rejects the rows if the stream
    /// was restarted since.
    pub generation: u64,
    /// Token of the publishing connection, returned with the outcome.
    pub token: u64,
    /// Publisher id claimed by the connection; `None` unless it is exactly-once.
    pub claim: Option<SharedPublisherId>,
    /// Sequence number of the first row; `None` unless the connection is exactly-once.
    pub first_seq: Option<SequenceNumber>,
    /// Validated rows in canonical encoding.
    pub rows: RowBatch,
    /// Number of frames merged into this request. If above 1, `claim` and `insert` are `None`.
    pub frames: u32,
    /// Time at which the frame was validated, in microseconds. Ignored for inserts, which get their commit time.
    pub ts_us: i64,
    /// Additional checks for an HTTP batch insert; `None` for a publish frame.
    pub insert: Option<Box<HttpInsertPreconditions>>,
}

/// Result of an [`AppendRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendOutcome {
    /// All rows of the frame are durable.
    Ok {
        /// Offsets of the leading rows that were duplicates; `None` where the offset is no longer known.
        prior: Vec<Option<i64>>,
        /// Offset of the first newly appended row; meaningless if `count` is 0.
        first: i64,
        /// Number of newly appended rows.
        count: u32,
    },
    /// The frame's sequence number leaves a gap after the publisher's last row; nothing was stored.
    Gap {
        /// The sequence number that the writer expected: one above the publisher's last stored row.
        expected: u64,
        /// The frame's first sequence number.
        got: SequenceNumber,
    },
    /// The commit failed for the given reason; nothing was stored.
    CommitFailed(String),
    /// The rows of an HTTP batch insert are durable.
    Inserted {
        /// Offset of the first inserted row.
        first: i64,
        /// Number of inserted rows.
        count: u32,
        /// Timestamp of the rows, in microseconds.
        ts_us: i64,
        /// Whether an earlier request with the same idempotency key inserted the rows.
        duplicate: bool,
    },
    /// The idempotency key was already used with a different request body; nothing was stored.
    KeyReused,
    /// The receipt table is full; nothing was stored.
    ReceiptsFull,
    /// The stream's validator changed after the rows were validated; nothing was stored.
    StaleValidator,
    /// Another connection has claimed the publisher id. The frame gets no reply, because its connection is being closed
    /// with code 4409.
    Fenced,
}

/// The encoded rows and the per-request outcomes of one committed or failed transaction.
#[derive(Debug, Default)]
pub struct GroupCommitResult {
    /// One entry per stream that advanced: stream id, encoded frames, row count, and timestamp of the last row.
    pub blocks: Vec<(u32, Arc<FrameBlock>, u32, i64)>,
    /// One entry per append, in queue order: connection token, stream id and outcome.
    pub outcomes: Vec<(u64, u32, AppendOutcome)>,
}

/// Receiver of the writer's results. Called on the writer thread, so methods must not block.
pub trait CommitSink: Send {
    /// Whether the stream has subscribers. If not, its blocks carry only the end offset.
    fn wants_frames(&self, stream: u32) -> bool;

    /// Receives the result of a committed or failed transaction. Blocks must be passed to subscribers before publishers
    /// are acknowledged.
    fn deliver(&mut self, commit: GroupCommitResult);

    /// Reports a successful [`WriterJob::Claim`]. The mark covers every row that the previous holder had queued.
    fn claimed(&mut self, stream: u32, token: u64, last_seq: u64, last_offset: Option<i64>);

    /// Reports that a [`WriterJob::Claim`] failed because the stream has stopped or the mark could not be read.
    fn claim_failed(&mut self, stream: u32, token: u64, detail: String);

    /// Reports that connection `token` lost its publisher id to another connection.
    fn superseded(&mut self, stream: u32, token: u64);

    /// Starts or stops sending a stream's committed rows to `shard`, as requested by [`WriterJob::SetInterest`].
    fn set_interest(&mut self, stream: u32, shard: usize, on: bool);
}
