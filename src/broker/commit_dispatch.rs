//! Sends the results of each journal transaction to the shards (per-core network threads), in one message per shard:
//! the committed rows for its subscribers, and the append results for its publishers.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::fence;

use streamcast_journal::{AppendOutcome, CommitResultListener, FrameValidationRequest, GroupCommitResult};
use streamcast_proto::EncodedFrameBatch;
use streamcast_session::{
    GlobalConnectionId, ServedStreamsSnapshot, SessionInboxMessage, SharedServedStreams, load_end_offset, send_commit,
};
use streamcast_shards::{ConnId, ShardCommand, ShardInboxSender};
use streamcast_streams::CommitWaiters;

/// Limits wake-ups while the journal writer's queue is over half full. Backpressured streams are woken together, once
/// the writer has completed one publish frame for every 16 of them.
const WAKEUPS_PER_FRAME: usize = 16;

/// The results of one journal transaction for one shard: encoded rows for its subscribers, and append outcomes for its
/// publishers.
#[derive(Default)]
struct CommitResultsForShard {
    blocks: Vec<(u32, Arc<EncodedFrameBatch>)>,
    outcomes: Vec<(ConnId, AppendOutcome)>,
}

/// Receives each committed journal transaction on the writer thread, and forwards its rows and append results to the
/// shards.
pub(crate) struct CommitToShardsDispatcher {
    shared_table: Arc<SharedServedStreams>,
    /// Cached copy of the shared list of served streams, refreshed when that list's version differs from `version`.
    table: Arc<ServedStreamsSnapshot>,
    version: u64,
    inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    max_inbox_bytes: u64,
    /// Fan-out state of each served stream, by stream index: its end offset, and the shards that are sent its committed
    /// rows.
    streams: Vec<(Option<i64>, Vec<usize>)>,
    batches: Vec<CommitResultsForShard>,
    /// HTTP requests that wait for a journal commit and are woken by this dispatcher.
    waiters: CommitWaiters,
    /// Number of publish frames that the writer has completed since backpressured streams were last woken.
    frames_since_wakeup: usize,
}

impl CommitToShardsDispatcher {
    pub(crate) fn new(
        shared_table: Arc<SharedServedStreams>,
        inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
        max_inbox_bytes: u64,
        waiters: CommitWaiters,
    ) -> Self {
        let batches = inboxes.iter().map(|_| CommitResultsForShard::default()).collect();
        let table = shared_table.current();
        Self {
            shared_table,
            table,
            version: 0,
            inboxes,
            max_inbox_bytes,
            streams: Vec::new(),
            batches,
            waiters,
            frames_since_wakeup: 0,
        }
    }

    /// Refreshes the cached list of served streams. A new stream is added to the shared list before the writer gets any
    /// job for it, so the refreshed copy has every stream that a commit can mention.
    fn refresh_table(&mut self) {
        if self.shared_table.refresh(&mut self.version, &mut self.table) {
            let new = &self.table.entries()[self.streams.len()..];
            self.streams.extend(new.iter().map(|stream| (load_end_offset(&stream.shared.end_offset), Vec::new())));
        }
    }

    fn send(&self, shard: usize, message: SessionInboxMessage, bytes: usize) {
        if let Some(inbox) = self.inboxes.get(shard) {
            inbox.send(ShardCommand::App(message), bytes);
        }
    }

    /// Wakes streams that wait for capacity in the writer's queue.
    ///
    /// Wake-ups are batched to avoid a thundering herd: if a thousand streams wait for the space of one frame, nearly
    /// all would be rejected again. A deferred wake-up is not lost, because more commits follow while frames are
    /// queued.
    fn wake_backpressured_streams(&mut self) {
        if self.table.is_congested(self.frames_since_wakeup.saturating_mul(WAKEUPS_PER_FRAME)) {
            return;
        }
        self.frames_since_wakeup = 0;
        for stream in self.table.take_capacity_requests() {
            // Refresh the cached list of served streams before indexing it: the backpressured stream may have started
            // since the last refresh.
            self.refresh_table();
            for shard in self.table.entries()[stream as usize].waiting_shards.take() {
                self.send(shard, SessionInboxMessage::CapacityAvailable { stream }, 0);
            }
        }
    }

    fn send_to_connection(&self, token: u64, message: impl FnOnce(ConnId) -> SessionInboxMessage) {
        let token = GlobalConnectionId::from_word(token);
        self.send(token.shard, message(token.conn), 0);
    }
}

impl CommitResultListener for CommitToShardsDispatcher {
    fn wants_frames(&self, stream: u32) -> bool {
        // A stream that is missing from the cached stream table is new, so no shard has asked for its rows yet.
        let served = self.table.find_by_journal_id(stream).and_then(|served| self.streams.get(served.index as usize));
        served.is_some_and(|(_, shards)| !shards.is_empty())
    }

    fn deliver(&mut self, mut commit: GroupCommitResult) {
        self.refresh_table();
        self.frames_since_wakeup += commit.outcomes.len();
        // Set aside the results of HTTP inserts and deliver them last, so that rows reach the shards before their
        // insert is acknowledged.
        let mut event = self.waiters.extract(&mut commit);
        // Prevents a lost wake-up: with this memory fence, a long-polling HTTP reader either sees the stream's new end
        // offset or is counted in `long_polls` and gets woken.
        fence(SeqCst);
        for (journal_id, block, _, _) in commit.blocks {
            let Some(served) = self.table.find_by_journal_id(journal_id) else { continue };
            let stream = served.index;
            if served.long_polls.load(Relaxed) > 0 {
                event.advanced_streams.push(journal_id);
            }
            self.shared_table.announce_erasure(served, &block);
            let (end, shards) = &mut self.streams[stream as usize];
            *end = block.end_offset;
            for &shard in shards.iter() {
                let batch = &mut self.batches[shard];
                batch.blocks.push((stream, Arc::clone(&block)));
            }
        }
        for (token, _, outcome) in commit.outcomes {
            let token = GlobalConnectionId::from_word(token);
            if let Some(batch) = self.batches.get_mut(token.shard) {
                batch.outcomes.push((token.conn, outcome));
            }
        }
        for shard in 0..self.batches.len() {
            let CommitResultsForShard { blocks, outcomes } = std::mem::take(&mut self.batches[shard]);
            if !blocks.is_empty() || !outcomes.is_empty() {
                send_commit(&self.inboxes[shard], self.max_inbox_bytes, blocks, outcomes);
            }
        }
        self.waiters.deliver(event);
        self.wake_backpressured_streams();
    }

    fn claimed(&mut self, _stream: u32, token: u64, mark: streamcast_proto::PublisherSequenceMark) {
        self.send_to_connection(token, |conn| SessionInboxMessage::Claimed { conn, mark });
    }

    fn claim_failed(&mut self, _stream: u32, token: u64, detail: String) {
        self.send_to_connection(token, |conn| SessionInboxMessage::ClaimFailed { conn, detail });
    }

    fn superseded(&mut self, _stream: u32, token: u64) {
        self.send_to_connection(token, |conn| SessionInboxMessage::Superseded { conn });
    }

    fn claim_denied(&mut self, _stream: u32, token: u64) {
        self.send_to_connection(token, |conn| SessionInboxMessage::ClaimDenied { conn });
    }

    fn claim_over_quota(&mut self, _stream: u32, token: u64) {
        self.send_to_connection(token, |conn| SessionInboxMessage::ClaimOverQuota { conn });
    }

    fn validate(&mut self, request: FrameValidationRequest) -> bool {
        self.waiters.request_validation(request)
    }

    /// Starts or stops forwarding a stream's committed rows to a shard.
    fn set_interest(&mut self, stream: u32, shard: usize, on: bool) {
        self.refresh_table();
        let Some((end, shards)) = self.streams.get_mut(stream as usize) else { return };
        shards.retain(|other| *other != shard);
        if on && shard < self.inboxes.len() {
            shards.push(shard);
            let message = SessionInboxMessage::InterestConfirmed { stream, end_offset: *end };
            self.send(shard, message, 0);
        }
    }
}
