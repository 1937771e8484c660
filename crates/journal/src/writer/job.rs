//! Jobs for the writer thread, their outcomes, and the sink that receives the outcomes.

use std::sync::{Arc, mpsc};
use std::time::Instant;

use streamcast_proto::{EncodedFrameBatch, PublisherProcessIdentity, PublisherSequenceMark, RowBatch, SequenceNumber};

use super::plan::insert::HttpInsertPreconditions;
use super::validation::{FrameRefusal, FrameValidationRequest, FrameValidationResult, PublishFrames};
use crate::admin::context::AdminJob;

/// Reference-counted publisher id of an exactly-once connection.
pub type SharedPublisherId = Arc<str>;

/// A request to the writer thread.
///
/// Jobs run in the order sent, with three exceptions. A job of a stream without group commit is ordered only relative
/// to that stream's frames and to jobs of the same publisher id. A job of a stream that publishes faster than the
/// writer commits is ordered only relative to jobs of that stream. So is a publisher's job if there is a validator.
#[derive(Debug)]
pub enum WriterJob {
    /// Asks the journal writer to append rows to a stream and commit them.
    Append(AppendRequest),
    /// Claims a publisher id for a connection and fences the previous holder from this point in the queue
    /// (docs/reference/protocol.md, "Publisher fencing"). Answered through [`CommitResultListener::claimed`].
    Claim {
        /// Journal id of the stream.
        stream: u32,
        /// Generation of the stream; see [`AppendRequest::generation`].
        generation: u64,
        /// The publisher id to claim.
        publisher: SharedPublisherId,
        /// Identifier of the connection that asks for the publisher id.
        token: u64,
        /// Whether the connection that asks for the publisher id had already closed when this job was queued. It then
        /// never takes the id from the current holder, and is reported as fenced instead.
        is_disconnected: bool,
        /// Time at which the shard read the request of the connection that asks for the publisher id. It orders
        /// competing connections: if the current holder of the id connected later, the holder keeps the id.
        read_at: Instant,
        /// The publisher's run (incarnation), which stays the same across reconnects. A reconnecting run is fenced if
        /// another run holds the publisher id or has committed rows under it.
        run: PublisherProcessIdentity,
        /// Name of the connection's principal. With `None`, for a broker without a policy, ownership is ignored.
        principal: Option<Arc<str>>,
        /// Number of publisher ids that the principal may own in all streams; `None` if it is unlimited.
        max_owned_ids: Option<u64>,
    },
    /// Asks the journal writer to release a publisher id if the given connection still holds it. The writer sends no
    /// reply.
    Release {
        /// Journal id of the stream.
        stream: u32,
        /// The publisher id to release.
        publisher: SharedPublisherId,
        /// Identifier of the connection that gives up the publisher id.
        token: u64,
    },
    /// Asks the journal writer to delete a stream's row batches that are already sealed into Parquet files, in small
    /// transactions. A batch that extends to `below` or beyond is kept. There is no reply, and a failure is not retried
    /// until the next request.
    Evict {
        /// Journal id of the stream.
        stream: u32,
        /// Offset below which all rows are sealed.
        below: i64,
    },
    /// Changes a shard's interest in a stream through [`CommitResultListener::set_interest`]. Takes effect between two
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
    /// Asks the journal writer to finish the queued jobs of one stream or all streams quickly before they stop. Their
    /// frames use group commit from now on, since one fsync per frame could take minutes, and later jobs no longer
    /// overtake them. The writer sends no reply.
    Drain {
        /// Journal id of the stream, or `None` for all streams.
        stream: Option<u32>,
    },
    /// Holds back a stream's appends until [`WriterJob::Resume`], or until the stream drains. Its end offset is stable
    /// once a later admin job runs, unless rows are erased.
    Hold {
        /// Journal id of the stream.
        stream: u32,
    },
    /// Ends a [`WriterJob::Hold`].
    Resume {
        /// Journal id of the stream.
        stream: u32,
    },
    /// Delivers the verdicts that [`CommitResultListener::validate`] asked for.
    Validated(FrameValidationResult),
    /// Barrier for the frames that wait for a validator, which admin commands would otherwise overtake.
    AwaitValidation {
        /// Journal id of the stream, or `None` for all streams.
        stream: Option<u32>,
        /// Dropped once all frames sent before this job have their verdict.
        done: mpsc::Sender<()>,
    },
    /// Runs an admin command after all earlier jobs that were not deferred are committed and delivered, and before any
    /// later job.
    Admin(AdminJob),
}

impl WriterJob {
    /// Returns the stream of an append, or of a publisher id claim or release. These jobs are ordered relative to that
    /// stream's frames.
    pub(crate) fn stream(&self) -> Option<u32> {
        match self {
            Self::Append(AppendRequest { stream, .. }) | Self::Claim { stream, .. } | Self::Release { stream, .. } => {
                Some(*stream)
            }
            _ => None,
        }
    }

    /// Returns the id of the exactly-once publisher that submitted the job, if any.
    pub(crate) fn publisher(&self) -> Option<&SharedPublisherId> {
        match self {
            Self::Append(append) => append.claim.as_ref(),
            Self::Claim { publisher, .. } | Self::Release { publisher, .. } => Some(publisher),
            _ => None,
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
    /// Identifier of the publishing connection. The writer returns it with the append's outcome so that the reply can
    /// be routed.
    pub token: u64,
    /// Publisher id claimed by the connection; `None` unless it is exactly-once.
    pub claim: Option<SharedPublisherId>,
    /// Sequence number of the first row; `None` unless the connection is exactly-once.
    pub first_seq: Option<SequenceNumber>,
    /// Validated rows in canonical encoding.
    pub rows: RowBatch,
    /// The publish frames merged into this append request. Frames of exactly-once publishers and HTTP inserts are never
    /// merged.
    pub frames: PublishFrames,
    /// Time at which the frame was validated, in microseconds. Ignored for inserts, which get their commit time.
    pub ts_us: i64,
    /// Additional checks for an HTTP batch insert; `None` for a publish frame.
    pub insert: Option<Box<HttpInsertPreconditions>>,
}

/// Result of an [`AppendRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendOutcome {
    /// Success: all rows of the publish frame are durable.
    Ok {
        /// For rows at the start of the publish frame that were resent duplicates: the offsets at which they were first
        /// stored, or `None` where that offset is no longer known.
        prior: Vec<Option<i64>>,
        /// Offset of the first newly appended row; meaningless if `count` is 0.
        first: i64,
        /// Number of rows that the append stored, excluding duplicates.
        count: u32,
        /// The rows that the stream's unique key dropped, as ascending indexes among those after `prior`.
        dropped: Vec<u32>,
    },
    /// The publish frame was rejected because it skips sequence numbers after the publisher's last stored row.
    Gap {
        /// The sequence number that the writer expected: one above the publisher's last stored row.
        expected: u64,
        /// Sequence number of the first row in the rejected publish frame.
        got: SequenceNumber,
    },
    /// The stream's validator refused at least one of the append's frames. The other frames are durable.
    Refused {
        /// The refused frames, by ascending index in the append.
        refusals: Vec<(usize, FrameRefusal)>,
        /// Offset of the first row of the other frames; meaningless if there are none.
        first: i64,
        /// The rows that the stream's unique key dropped, as ascending indexes among those of the other frames.
        dropped: Vec<u32>,
    },
    /// The append failed for the given reason, and none of its rows were stored.
    CommitFailed(String),
    /// Success: the rows of an HTTP batch insert are durable.
    Inserted {
        /// Offset of the first inserted row.
        first: i64,
        /// Number of inserted rows.
        count: u32,
        /// Timestamp of the rows, in microseconds.
        ts_us: i64,
        /// Whether an earlier request with the same idempotency key inserted the rows.
        duplicate: bool,
        /// Ascending indexes of the rows that the stream's unique key dropped; unknown, and empty, for a `duplicate`.
        dropped: Vec<u32>,
    },
    /// The HTTP insert was rejected because its idempotency key was already used with a different request body.
    KeyReused,
    /// The HTTP insert was rejected because the table of idempotency receipts is full.
    ReceiptsFull,
    /// The HTTP insert was rejected because the stream's row validation rule changed after its rows were checked.
    StaleValidator,
    /// The publish frame was rejected because another connection has taken over its publisher id (fencing). No reply is
    /// sent, because the fenced connection is being closed with code 4409.
    Fenced,
    /// The journal is replicated, and has halted or is not the leader's. The rows may or may not be in the log, so the
    /// connection gets no reply and is closed with code 1013. Also answers a [`WriterJob::Claim`].
    Unavailable,
}

/// An element of [`GroupCommitResult::blocks`].
pub(crate) type StreamAdvance = (u32, Arc<EncodedFrameBatch>, u32, i64);

/// The encoded rows and the per-request outcomes of one committed or failed transaction.
#[derive(Debug, Default)]
pub struct GroupCommitResult {
    /// One entry per advance of a stream, in order: stream id, encoded frames, row count, and timestamp of the last row.
    pub blocks: Vec<(u32, Arc<EncodedFrameBatch>, u32, i64)>,
    /// The outcome of each append request in the transaction, in queue order, with the identifier of its connection and
    /// its stream id.
    pub outcomes: Vec<(u64, u32, AppendOutcome)>,
}

/// Receiver of the writer's results. Called on the writer thread, so methods must not block.
pub trait CommitResultListener: Send {
    /// Whether the stream has subscribers. If not, the writer skips encoding its committed rows as WebSocket frames and
    /// reports only the new end offset.
    fn wants_frames(&self, stream: u32) -> bool;

    /// Receives the result of a committed or failed transaction. Implementations must pass the new rows on to
    /// subscribers before they acknowledge the publishers.
    fn deliver(&mut self, commit: GroupCommitResult);

    /// Reports that connection `token` now holds the publisher id that it asked for with [`WriterJob::Claim`].
    /// `mark` identifies the last row committed under that id, including rows that the previous holder had queued.
    fn claimed(&mut self, stream: u32, token: u64, mark: PublisherSequenceMark);

    /// Reports that a [`WriterJob::Claim`] failed because the stream has stopped or the mark could not be read.
    fn claim_failed(&mut self, stream: u32, token: u64, detail: String);

    /// Reports that connection `token` lost its publisher id to another connection.
    fn superseded(&mut self, stream: u32, token: u64);

    /// Reports that a [`WriterJob::Claim`] was refused because another principal owns the publisher id.
    fn claim_denied(&mut self, stream: u32, token: u64) {
        self.superseded(stream, token);
    }

    /// Reports that a [`WriterJob::Claim`] was refused because its principal may own no more publisher ids.
    fn claim_over_quota(&mut self, stream: u32, token: u64) {
        self.claim_denied(stream, token);
    }

    /// Starts or stops sending a stream's committed rows to `shard`, as requested by [`WriterJob::SetInterest`].
    fn set_interest(&mut self, stream: u32, shard: usize, on: bool);

    /// Starts evaluating a validator on another thread, which must answer with exactly one [`WriterJob::Validated`].
    /// Returns `false` if this listener cannot do so; the frames then fail.
    fn validate(&mut self, _request: FrameValidationRequest) -> bool {
        false
    }
}
