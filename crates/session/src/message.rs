//! Messages from other threads to a shard's sessions.

use std::sync::{Arc, mpsc};

use streamcast_journal::{AppendOutcome, ReplayPage};
use streamcast_proto::{FrameBlock, ReplayDecision, RowBatch};
use streamcast_shards::{ConnId, ShardCommand, ShardInboxSender};

/// Identifies a connection across all shards of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GlobalConnectionId {
    /// Index of the shard that owns the connection.
    pub shard: usize,
    /// Id of the connection within that shard.
    pub conn: ConnId,
}

impl GlobalConnectionId {
    /// Packs the token into a `u64`, with the shard index in the high eight bits.
    #[must_use]
    pub(crate) fn to_word(self) -> u64 {
        (self.shard as u64) << 56 | self.conn.to_word()
    }

    /// Unpacks a token from the `u64` form that writer jobs carry.
    #[must_use]
    pub fn from_word(word: u64) -> Self {
        Self { shard: (word >> 56) as usize, conn: ConnId::from_word(word) }
    }
}

/// Rows published to a live-only stream, in transit to the one shard that orders that stream's rows.
#[derive(Debug)]
pub struct LiveOnlyRows {
    /// Index of the stream in the stream table.
    pub stream: u32,
    /// Packed [`GlobalConnectionId`] of the publisher, or [`LIVE_ORIGIN_NONE`].
    pub origin: u64,
    /// Validated rows in canonical encoding.
    pub rows: RowBatch,
    /// Time at which the rows were validated, in microseconds since the Unix epoch.
    pub ts_us: i64,
}

/// Origin of live-only rows that the broker generates itself and that need no reply.
pub const LIVE_ORIGIN_NONE: u64 = u64::MAX;

/// A message to the sessions of a shard.
#[derive(Debug)]
pub enum SessionMessage {
    /// New rows were committed (or, for a live-only stream, ordered). The shard fans out the rows before it replies to
    /// their publishers.
    Commit {
        /// The new rows, in batches of encoded WebSocket frames, each with the index of its stream.
        blocks: Vec<(u32, Arc<FrameBlock>)>,
        /// For each connection on this shard, the outcome of its oldest unanswered job.
        outcomes: Vec<(ConnId, AppendOutcome)>,
    },
    /// A batch of committed rows was not delivered to this shard, because its inbox is full.
    Skipped {
        /// Index of the stream in the stream table.
        stream: u32,
        /// End offset of the stream after the rows that were not delivered.
        end_offset: Option<i64>,
    },
    /// Confirms that the shard receives the stream's new rows from now on. All rows below `end_offset` can be replayed.
    InterestConfirmed {
        /// Index of the stream in the stream table.
        stream: u32,
        /// The frontier; `None` for a live-only stream.
        end_offset: Option<i64>,
    },
    /// Another shard starts or stops receiving the blocks of a live-only stream whose home is this shard.
    Interest {
        /// Index of the stream in the stream table.
        stream: u32,
        /// Index of the requesting shard.
        shard: usize,
        /// `true` if the requesting shard wants to start receiving the stream's rows, `false` to stop.
        on: bool,
    },
    /// Rows of a live-only stream for this shard to sequence.
    Live(LiveOnlyRows),
    /// The connection's claim on a publisher id succeeded. Carries the publisher's mark.
    Claimed {
        /// Connection that now owns the publisher id.
        conn: ConnId,
        /// Sequence number of the publisher's last committed row.
        last_seq: u64,
        /// Offset of the publisher's last committed row, if any.
        last_offset: Option<i64>,
    },
    /// A connection could not take ownership of a publisher id, because the id's last committed sequence number could
    /// not be read.
    ClaimFailed {
        /// Connection that requested the publisher id.
        conn: ConnId,
        /// Error message to log.
        detail: String,
    },
    /// A newer connection has claimed the publisher id.
    Superseded {
        /// Connection that was fenced by a newer one with the same publisher id.
        conn: ConnId,
    },
    /// An asynchronous credential check has finished.
    CredentialChecked {
        /// Connection whose WebSocket upgrade is waiting for its credentials to be verified.
        conn: ConnId,
    },
    /// The writer's queue has drained, or fan-out backpressure has lifted; waiting publishers should retry.
    CapacityAvailable {
        /// Index of the stream in the stream table.
        stream: u32,
    },
    /// A reader has resolved the start offset of a replay.
    Resolved {
        /// Connection that requested the replay.
        conn: ConnId,
        /// The start offset, or the reason for refusal.
        resolution: ReplayDecision,
    },
    /// A reader has produced a replay page.
    Page {
        /// Connection that requested the page.
        conn: ConnId,
        /// The page's frames, or the read error.
        page: ReplayPage,
    },
    /// Stop accepting rows, and close publishers once their accepted frames are answered.
    StopPublishers {
        /// Index of the stream, or `None` for all streams.
        stream: Option<u32>,
        /// Completion signal: the shard drops this sender once it has submitted all accepted rows to the journal
        /// writer.
        done: mpsc::Sender<()>,
    },
    /// Close subscribers because their stream or the broker is stopping.
    StopSubscribers {
        /// Index of the stream, or `None` for all streams.
        stream: Option<u32>,
    },
    /// The broker is shutting down: discard further blocks of durable streams, but still deliver replies.
    DiscardBlocks,
}

/// Sends committed blocks and publish outcomes to a shard.
///
/// If more than `max_inbox_bytes` are queued, blocks are replaced by [`SessionMessage::Skipped`]. The shard's
/// subscribers then fall back to replay, or are dropped if their sockets are full.
pub fn send_commit(
    inbox: &ShardInboxSender<ShardCommand<SessionMessage>>,
    max_inbox_bytes: u64,
    mut blocks: Vec<(u32, Arc<FrameBlock>)>,
    outcomes: Vec<(ConnId, AppendOutcome)>,
) {
    if !blocks.is_empty() && inbox.queued_bytes() > max_inbox_bytes {
        // Still deliver commits that have no row frames: they use almost no memory, and they report erased offsets.
        blocks.retain(|(stream, block)| {
            if !block.frames.is_empty() {
                inbox.send(
                    ShardCommand::App(SessionMessage::Skipped { stream: *stream, end_offset: block.end_offset }),
                    0,
                );
            }
            block.frames.is_empty()
        });
    }
    let bytes = blocks.iter().map(|(_, block)| block.frames.len()).sum();
    inbox.send(ShardCommand::App(SessionMessage::Commit { blocks, outcomes }), bytes);
}

#[cfg(test)]
mod tests {
    use streamcast_shards::shard_inbox;

    use super::*;

    const MAX_INBOX_BYTES: u64 = 1 << 20;

    #[test]
    fn token_round_trips_through_u64() {
        for (shard, index, generation) in [(0, 0, 1), (255, (1 << 28) - 1, (1 << 28) - 1), (3, 70_000, 5)] {
            let token = GlobalConnectionId { shard, conn: ConnId { index, generation } };
            assert_eq!(GlobalConnectionId::from_word(token.to_word()), token);
        }
    }

    #[test]
    fn blocks_are_skipped_when_inbox_is_full() {
        let (sender, inbox) = shard_inbox().unwrap();
        let block =
            Arc::new(FrameBlock { frames: vec![0; 4], ends: vec![4], end_offset: Some(8), ..FrameBlock::default() });
        let conn = ConnId { index: 1, generation: 1 };
        let send = || {
            let outcomes = vec![(conn, AppendOutcome::Ok { prior: Vec::new(), first: 7, count: 1 })];
            send_commit(&sender, MAX_INBOX_BYTES, vec![(3, Arc::clone(&block))], outcomes);
        };
        let take = || match inbox.take() {
            Some(ShardCommand::App(SessionMessage::Commit { blocks, outcomes })) => (blocks.len(), outcomes.len()),
            _ => panic!("neither blocks nor outcomes"),
        };
        sender.send(ShardCommand::App(SessionMessage::StopSubscribers { stream: None }), MAX_INBOX_BYTES as usize);
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4, "the last block that fits");
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4);
        assert!(matches!(inbox.take(), Some(ShardCommand::App(SessionMessage::StopSubscribers { stream: None }))));
        assert_eq!(take(), (1, 1));
        let skipped = inbox.take();
        assert!(matches!(skipped, Some(ShardCommand::App(SessionMessage::Skipped { stream: 3, end_offset: Some(8) }))));
        assert_eq!(take(), (0, 1), "outcomes are still delivered");
        send();
        assert_eq!(take(), (1, 1), "capacity is available again");
    }

    #[test]
    fn erasures_are_delivered_when_inbox_is_full() {
        let (sender, inbox) = shard_inbox().unwrap();
        sender.send(ShardCommand::App(SessionMessage::StopSubscribers { stream: None }), MAX_INBOX_BYTES as usize + 1);
        send_commit(
            &sender,
            MAX_INBOX_BYTES,
            vec![(3, Arc::new(FrameBlock { erased_offsets: vec![7], ..FrameBlock::default() }))],
            Vec::new(),
        );
        inbox.take();
        let Some(ShardCommand::App(SessionMessage::Commit { blocks, .. })) = inbox.take() else { panic!("no commit") };
        assert_eq!(
            blocks.iter().map(|(stream, block)| (*stream, &*block.erased_offsets)).collect::<Vec<_>>(),
            [(3, &[7][..])]
        );
    }
}
