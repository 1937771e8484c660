//! Dispatches the writer's commits to the shards: row blocks to shards with subscribers, and outcomes to the
//! publishers' shards. Each shard gets one message per transaction.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::fence;

use streamcast_api::CommitWaiters;
use streamcast_journal::{AppendOutcome, CommitSink, GroupCommitResult};
use streamcast_proto::FrameBlock;
use streamcast_session::{
    GlobalConnectionId, ServedStreamTable, SessionMessage, SharedServedStreamTable, load_end_offset, send_commit,
};
use streamcast_shards::{ConnId, ShardCommand, ShardInboxSender};

/// Wake-up pacing while the writer's queue is over half full: backpressured streams are woken only once the writer has
/// completed one publish frame for every this many waiting streams.
const WAKEUPS_PER_FRAME: usize = 16;

/// The results of one journal transaction for one shard: encoded rows for its subscribers, and append outcomes for its
/// publishers.
#[derive(Default)]
struct ShardCommitBatch {
    blocks: Vec<(u32, Arc<FrameBlock>)>,
    outcomes: Vec<(ConnId, AppendOutcome)>,
}

/// The journal writer's [`CommitSink`]; runs on the writer thread.
pub(crate) struct CommitDispatcher {
    shared_table: Arc<SharedServedStreamTable>,
    /// Cached snapshot of the table of served streams, refreshed when the shared table no longer has `version`.
    table: Arc<ServedStreamTable>,
    version: u64,
    inboxes: Vec<ShardInboxSender<ShardCommand<SessionMessage>>>,
    max_inbox_bytes: u64,
    /// Fan-out state of each served stream, by stream index: its end offset, and the shards that are sent its committed
    /// rows.
    streams: Vec<(Option<i64>, Vec<usize>)>,
    batches: Vec<ShardCommitBatch>,
    /// HTTP requests that wait for a commit.
    waiters: CommitWaiters,
    /// Number of publish frames that the writer has completed since backpressured streams were last woken.
    frames_since_wakeup: usize,
}

impl CommitDispatcher {
    pub(crate) fn new(
        shared_table: Arc<SharedServedStreamTable>,
        inboxes: Vec<ShardInboxSender<ShardCommand<SessionMessage>>>,
        max_inbox_bytes: u64,
        waiters: CommitWaiters,
    ) -> Self {
        let batches = inboxes.iter().map(|_| ShardCommitBatch::default()).collect();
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

    /// Refreshes the cached table of served streams. A new stream is always added to the shared table before the writer
    /// gets a job for it.
    fn refresh_table(&mut self) {
        if self.shared_table.refresh(&mut self.version, &mut self.table) {
            let new = &self.table.entries()[self.streams.len()..];
            self.streams.extend(new.iter().map(|stream| (load_end_offset(&stream.counters.end_offset), Vec::new())));
        }
    }

    fn send(&self, shard: usize, message: SessionMessage, bytes: usize) {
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
            // The backpressured stream may be newer than the cached table of served streams.
            self.refresh_table();
            for shard in self.table.entries()[stream as usize].waiting_shards.take() {
                self.send(shard, SessionMessage::CapacityAvailable { stream }, 0);
            }
        }
    }

    fn send_to_connection(&self, token: u64, message: impl FnOnce(ConnId) -> SessionMessage) {
        let token = GlobalConnectionId::from_word(token);
        self.send(token.shard, message(token.conn), 0);
    }
}

impl CommitSink for CommitDispatcher {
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
            let ShardCommitBatch { blocks, outcomes } = std::mem::take(&mut self.batches[shard]);
            if !blocks.is_empty() || !outcomes.is_empty() {
                send_commit(&self.inboxes[shard], self.max_inbox_bytes, blocks, outcomes);
            }
        }
        self.waiters.deliver(event);
        self.wake_backpressured_streams();
    }

    fn claimed(&mut self, _stream: u32, token: u64, last_seq: u64, last_offset: Option<i64>) {
        self.send_to_connection(token, |conn| SessionMessage::Claimed { conn, last_seq, last_offset });
    }

    fn claim_failed(&mut self, _stream: u32, token: u64, detail: String) {
        self.send_to_connection(token, |conn| SessionMessage::ClaimFailed { conn, detail });
    }

    fn superseded(&mut self, _stream: u32, token: u64) {
        self.send_to_connection(token, |conn| SessionMessage::Superseded { conn });
    }

    /// Starts or stops forwarding a stream's committed rows to a shard.
    fn set_interest(&mut self, stream: u32, shard: usize, on: bool) {
        self.refresh_table();
        let Some((end, shards)) = self.streams.get_mut(stream as usize) else { return };
        shards.retain(|other| *other != shard);
        if on && shard < self.inboxes.len() {
            shards.push(shard);
            let message = SessionMessage::InterestConfirmed { stream, end_offset: *end };
            self.send(shard, message, 0);
        }
    }
}
