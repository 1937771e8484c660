//! Messages from other threads to a shard's sessions.

use std::sync::{Arc, mpsc};

use streamcast_journal::{AppendOutcome, ReplayPage};
use streamcast_proto::{EncodedFrameBatch, ReplayDecision, RowBatch};
use streamcast_shards::{ConnId, ShardCommand, ShardInboxSender};

use crate::handover::HandoverStep;
use crate::inspection::ConnectionQuery;
use crate::relay::StreamIndexLease;
use crate::subscriber::range::RangeEvent;

/// Identifies a connection across all shards of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GlobalConnectionId {
    /// Index of the shard that owns the connection.
    pub shard: usize,
    /// Id of the connection within the shard that owns it.
    pub conn: ConnId,
}

impl GlobalConnectionId {
    /// Packs the shard index (high eight bits) and the connection id into a `u64`, the form that journal writer jobs
    /// carry.
    #[must_use]
    pub(crate) fn to_word(self) -> u64 {
        (self.shard as u64) << 56 | self.conn.to_word()
    }

    /// Unpacks a token from the `u64` form that writer jobs carry.
    #[must_use]
    pub fn from_word(word: u64) -> Self {
        Self { shard: (word >> 56) as usize, conn: ConnId::from_word(word) }
    }

    /// Parses an id in the form that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (shard, rest) = text.split_once('-')?;
        let (index, generation) = rest.split_once('-')?;
        let conn = ConnId { index: index.parse().ok()?, generation: generation.parse().ok()? };
        Some(Self { shard: shard.parse().ok()?, conn })
    }
}

impl std::fmt::Display for GlobalConnectionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}-{}", self.shard, self.conn.index, self.conn.generation)
    }
}

/// Rows published to a live-only stream, in transit to the one shard that orders that stream's rows.
#[derive(Debug)]
pub struct NonDurableRowBatch {
    /// Index of the stream in the broker's list of served streams.
    pub stream: u32,
    /// The publishing connection that gets the acknowledgement, as a packed [`GlobalConnectionId`];
    /// [`LIVE_ORIGIN_NONE`] if there is none.
    pub origin: u64,
    /// Validated rows in canonical encoding.
    pub rows: RowBatch,
    /// Time at which the rows were validated, in microseconds since the Unix epoch.
    pub ts_us: i64,
}

/// Placeholder publisher connection id for live-only rows that the broker generates itself, which need no
/// acknowledgement.
pub const LIVE_ORIGIN_NONE: u64 = u64::MAX;

/// An in-process subscriber of a live-only stream. It is dropped when the stream stops.
pub trait LiveRowTap: Send + std::fmt::Debug {
    /// Receives rows with their timestamp in microseconds. Returns `false` to unsubscribe. Runs on a shard, so it must
    /// not block.
    fn deliver(&mut self, rows: &Arc<RowBatch>, ts_us: i64) -> bool;

    /// Whether the subscriber has gone.
    fn is_closed(&self) -> bool;
}

/// A message to the sessions of a shard.
#[derive(Debug)]
pub enum SessionInboxMessage {
    /// A relay serves the stream that a subscription of a multiplexed connection requested, or cannot.
    StreamRelayed {
        /// The subscription's channel.
        conn: ConnId,
        /// The reason if the stream is not served.
        outcome: Result<(), streamcast_proto::WebSocketCloseReason>,
    },
    /// The erasures that a subscriber is about to replay past.
    Erasures {
        /// The subscriber's connection.
        conn: ConnId,
        /// The end of the offsets that were searched.
        until: i64,
        /// `None` if they cannot be read.
        page: Option<streamcast_journal::ErasurePage>,
    },
    /// New rows were committed (or, for a live-only stream, ordered). The shard fans out the rows before it replies to
    /// their publishers.
    Commit {
        /// The new rows, in batches of encoded WebSocket frames, each with the index of its stream.
        blocks: Vec<(u32, Arc<EncodedFrameBatch>)>,
        /// Results of publishes, by connection on this shard. Each applies to that connection's oldest unacknowledged
        /// append.
        outcomes: Vec<(ConnId, AppendOutcome)>,
    },
    /// A batch of committed rows was not delivered to this shard, because its inbox is full.
    Skipped {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
        /// The stream's end offset after the committed rows that this shard missed because its inbox was full.
        end_offset: Option<i64>,
    },
    /// Confirms that the shard receives the stream's new rows from now on. All rows below `end_offset` can be replayed.
    InterestConfirmed {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
        /// The stream's end offset when delivery of new rows to this shard began; `None` for a live-only stream.
        end_offset: Option<i64>,
    },
    /// Another shard asks to start or stop receiving the rows of a live-only stream. Sent to the one shard that orders
    /// that stream's rows.
    Interest {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
        /// Index of the requesting shard.
        shard: usize,
        /// `true` if the requesting shard wants to start receiving the stream's rows, `false` to stop.
        on: bool,
    },
    /// Rows published to a live-only (non-durable) stream, which the receiving shard must order and distribute.
    Live(NonDurableRowBatch),
    /// Adds an in-process subscriber to a live-only stream. Sent to the shard that orders the stream's rows.
    Tap {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
        /// The subscriber.
        tap: Box<dyn LiveRowTap>,
    },
    /// The connection's claim on a publisher id succeeded. Carries the publisher's mark.
    Claimed {
        /// The connection that now has exclusive use of the publisher id for exactly-once publishing.
        conn: ConnId,
        /// The publisher's committed mark.
        mark: streamcast_proto::PublisherSequenceMark,
    },
    /// A connection could not take ownership of a publisher id, because the id's last committed sequence number could
    /// not be read.
    ClaimFailed {
        /// Connection that requested the publisher id.
        conn: ConnId,
        /// Description of the failure to read the publisher's last sequence number, for the log.
        detail: String,
    },
    /// A publisher is fenced: a newer connection has taken over its publisher id.
    Superseded {
        /// The old connection to close, because a newer one uses the same publisher id.
        conn: ConnId,
    },
    /// A connection asked for a publisher id that belongs to another principal.
    ClaimDenied {
        /// Connection that requested the publisher id.
        conn: ConnId,
    },
    /// A connection asked for a new publisher id, but its principal may own no more.
    ClaimOverQuota {
        /// Connection that requested the publisher id.
        conn: ConnId,
    },
    /// An asynchronous credential check has finished.
    CredentialChecked {
        /// Connection whose WebSocket upgrade is waiting for its credentials to be verified.
        conn: ConnId,
    },
    /// The writer's queue has drained, or fan-out backpressure has lifted; waiting publishers should retry.
    CapacityAvailable {
        /// Index of the stream in the broker's list of served streams.
        stream: u32,
    },
    /// A replay reader thread has determined the offset at which a subscriber's replay starts, or refused the replay.
    Resolved {
        /// Connection that requested the replay.
        conn: ConnId,
        /// The offset at which the requested replay starts, or the reason why the replay is refused.
        resolution: ReplayDecision,
    },
    /// A replay reader thread has read the next page of stored rows for a subscriber.
    Page {
        /// The subscriber connection that requested this page of replayed rows.
        conn: ConnId,
        /// The replayed rows as WebSocket frames, or the error from reading them.
        page: ReplayPage<Vec<u8>>,
    },
    /// The seek thread has a result for a subscriber with range parameters.
    Range {
        /// The subscriber's connection.
        conn: ConnId,
        /// The result.
        event: RangeEvent,
    },
    /// A request to list, measure or close connections.
    Query(ConnectionQuery),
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
    /// A relay sends nothing more for a stream that it has stopped.
    ReleaseStream {
        /// Index of the stream.
        stream: u32,
        /// Dropped when the shard has no state of the stream left.
        lease: StreamIndexLease,
    },
    /// The writer has checked, for this shard's pending refusals, whether the node still leads its replication group.
    LeadershipChecked {
        /// Whether it does.
        is_leader: bool,
    },
    /// The replication log is unreachable or has another leader: close all connections without their pending replies.
    LogUnavailable,
    /// A step of an upgrade in place.
    Handover(HandoverStep),
    /// The broker is shutting down: stop fanning out the committed rows of durable streams, but still acknowledge
    /// publishers.
    DiscardBlocks,
}

/// Sends committed blocks and publish outcomes to a shard.
///
/// If more than `max_inbox_bytes` are queued, blocks are replaced by [`SessionInboxMessage::Skipped`]. The shard's
/// subscribers then fall back to replay, or are dropped if their sockets are full.
pub fn send_commit(
    inbox: &ShardInboxSender<ShardCommand<SessionInboxMessage>>,
    max_inbox_bytes: u64,
    mut blocks: Vec<(u32, Arc<EncodedFrameBatch>)>,
    outcomes: Vec<(ConnId, AppendOutcome)>,
) {
    if !blocks.is_empty() && inbox.queued_bytes() > max_inbox_bytes {
        // Even when the shard's inbox is full, deliver commits that contain no rows: they use almost no memory, and
        // shards need them to learn of erased offsets.
        blocks.retain(|(stream, block)| {
            if !block.frames.is_empty() {
                inbox.send(
                    ShardCommand::App(SessionInboxMessage::Skipped { stream: *stream, end_offset: block.end_offset }),
                    0,
                );
            }
            block.frames.is_empty()
        });
    }
    let bytes = blocks.iter().map(|(_, block)| block.frames.len()).sum();
    inbox.send(ShardCommand::App(SessionInboxMessage::Commit { blocks, outcomes }), bytes);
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
            assert_eq!(GlobalConnectionId::parse(&token.to_string()), Some(token));
        }
    }

    #[test]
    fn blocks_are_skipped_when_inbox_is_full() {
        let (sender, inbox) = shard_inbox().unwrap();
        let block = Arc::new(EncodedFrameBatch {
            frames: vec![0; 4],
            ends: vec![4],
            end_offset: Some(8),
            ..EncodedFrameBatch::default()
        });
        let conn = ConnId { index: 1, generation: 1 };
        let send = || {
            let outcomes =
                vec![(conn, AppendOutcome::Ok { prior: Vec::new(), first: 7, count: 1, dropped: Vec::new() })];
            send_commit(&sender, MAX_INBOX_BYTES, vec![(3, Arc::clone(&block))], outcomes);
        };
        let take = || match inbox.take() {
            Some(ShardCommand::App(SessionInboxMessage::Commit { blocks, outcomes })) => (blocks.len(), outcomes.len()),
            _ => panic!("neither blocks nor outcomes"),
        };
        sender.send(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: None }), MAX_INBOX_BYTES as usize);
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4, "the last block that fits");
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4);
        assert!(matches!(inbox.take(), Some(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: None }))));
        assert_eq!(take(), (1, 1));
        let skipped = inbox.take();
        assert!(matches!(
            skipped,
            Some(ShardCommand::App(SessionInboxMessage::Skipped { stream: 3, end_offset: Some(8) }))
        ));
        assert_eq!(take(), (0, 1), "outcomes are still delivered");
        send();
        assert_eq!(take(), (1, 1), "capacity is available again");
    }

    #[test]
    fn erasures_are_delivered_when_inbox_is_full() {
        let (sender, inbox) = shard_inbox().unwrap();
        sender.send(
            ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: None }),
            MAX_INBOX_BYTES as usize + 1,
        );
        send_commit(
            &sender,
            MAX_INBOX_BYTES,
            vec![(3, Arc::new(EncodedFrameBatch { erased_offsets: vec![7], ..EncodedFrameBatch::default() }))],
            Vec::new(),
        );
        inbox.take();
        let Some(ShardCommand::App(SessionInboxMessage::Commit { blocks, .. })) = inbox.take() else {
            panic!("no commit")
        };
        assert_eq!(
            blocks.iter().map(|(stream, block)| (*stream, &*block.erased_offsets)).collect::<Vec<_>>(),
            [(3, &[7][..])]
        );
    }
}
