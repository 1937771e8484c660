//! What other cores tell a shard's sessions.

use std::sync::{Arc, mpsc};

use streamcast_journal::Outcome;
use streamcast_journal::reader::Page;
use streamcast_proto::Block;
use streamcast_proto::stream::replay::Resolution;
use streamcast_proto::wire::RowBatch;
use streamcast_shards::inbox::InboxSender;
use streamcast_shards::{Command, ConnId};

/// A connection anywhere in the process: its shard and its id there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The shard.
    pub shard: usize,
    /// The connection on it.
    pub conn: ConnId,
}

impl Token {
    /// As one word: the shard in the high eight bits.
    #[must_use]
    pub fn to_word(self) -> u64 {
        (self.shard as u64) << 56 | self.conn.to_word()
    }

    /// The inverse of [`Token::to_word`].
    #[must_use]
    pub fn from_word(word: u64) -> Self {
        Self { shard: (word >> 56) as usize, conn: ConnId::from_word(word) }
    }
}

/// Rows for a live-only stream, on their way to the shard that orders them.
#[derive(Debug)]
pub struct LiveRows {
    /// The stream's place in the catalog.
    pub stream: u32,
    /// Who published; [`LIVE_ORIGIN_NONE`] for rows of the broker's own.
    pub origin: u64,
    /// The rows.
    pub rows: RowBatch,
    /// When they were checked, in microseconds.
    pub ts_us: i64,
}

/// The origin of rows that nobody waits for.
pub const LIVE_ORIGIN_NONE: u64 = u64::MAX;

/// One message to the sessions of a shard.
#[derive(Debug)]
pub enum Remote {
    /// Rows are durable (or ordered, without a log): first the blocks, then the outcomes.
    Commit {
        /// Stream and frames.
        blocks: Vec<(u32, Arc<Block>)>,
        /// Connection of this shard and what became of its oldest unanswered frame.
        outcomes: Vec<(ConnId, Outcome)>,
    },
    /// A block was left out because this shard is too far behind; the stream's end after it.
    Skipped {
        /// The stream.
        stream: u32,
        /// The offset after the block's last row.
        end_offset: Option<i64>,
    },
    /// From here on this shard gets the stream's blocks; everything below the frontier is readable.
    Interested {
        /// The stream.
        stream: u32,
        /// The frontier; `None` without a log.
        end_offset: Option<i64>,
    },
    /// A shard wants (or no longer wants) the blocks of a live-only stream whose home is here.
    Interest {
        /// The stream.
        stream: u32,
        /// The shard.
        shard: usize,
        /// Whether it wants them.
        on: bool,
    },
    /// Rows to put in order here.
    Live(LiveRows),
    /// The publisher id is this connection's; its mark.
    Claimed {
        /// The connection.
        conn: ConnId,
        /// The number of the last row.
        last_seq: u64,
        /// Its offset.
        last_offset: Option<i64>,
    },
    /// The mark could not be read.
    ClaimFailed {
        /// The connection.
        conn: ConnId,
        /// Why, for the log.
        detail: String,
    },
    /// A newer connection took the publisher id.
    Superseded {
        /// The connection that had it.
        conn: ConnId,
    },
    /// The credential that a connection showed has been checked.
    Checked {
        /// The connection, whose upgrade waits.
        conn: ConnId,
    },
    /// Rows have left the writer's queue, or the feeds of a live-only stream.
    Room {
        /// The stream.
        stream: u32,
    },
    /// Where a replay starts.
    Resolved {
        /// The connection.
        conn: ConnId,
        /// The answer.
        resolution: Resolution,
    },
    /// A page of a replay.
    Page {
        /// The connection.
        conn: ConnId,
        /// The page.
        page: Page,
    },
    /// Take no more rows: close publishers once they have their answers.
    StopPublishers {
        /// The stream; all if absent.
        stream: Option<u32>,
        /// Is dropped when the rows that were taken are passed on.
        done: mpsc::Sender<()>,
    },
    /// Close subscribers: their stream goes out of service, or the broker stops.
    StopSubscribers {
        /// The stream; all if absent.
        stream: Option<u32>,
    },
    /// The broker ends: no further block of a durable stream is for anybody. Answers still are.
    GiveUp,
}

/// Sends a shard blocks and outcomes. Where over `max_inbox_bytes` wait for it already it only hears that there were blocks:
/// its subscribers then go on from the log, or are dropped if their sockets are full.
pub fn send_commit(
    inbox: &InboxSender<Command<Remote>>,
    max_inbox_bytes: u64,
    mut blocks: Vec<(u32, Arc<Block>)>,
    outcomes: Vec<(ConnId, Outcome)>,
) {
    if !blocks.is_empty() && inbox.queued_bytes() > max_inbox_bytes {
        // Those without frames take nothing, and say what was erased.
        blocks.retain(|(stream, block)| {
            if !block.frames.is_empty() {
                inbox.send(Command::App(Remote::Skipped { stream: *stream, end_offset: block.end_offset }), 0);
            }
            block.frames.is_empty()
        });
    }
    let bytes = blocks.iter().map(|(_, block)| block.frames.len()).sum();
    inbox.send(Command::App(Remote::Commit { blocks, outcomes }), bytes);
}

#[cfg(test)]
mod tests {
    use streamcast_shards::inbox::inbox;

    use super::*;

    const MAX_INBOX_BYTES: u64 = 1 << 20;

    #[test]
    fn a_token_survives_being_one_word() {
        for (shard, index, generation) in [(0, 0, 1), (255, (1 << 28) - 1, (1 << 28) - 1), (3, 70_000, 5)] {
            let token = Token { shard, conn: ConnId { index, generation } };
            assert_eq!(Token::from_word(token.to_word()), token);
        }
    }

    #[test]
    fn a_shard_that_has_too_much_before_it_gets_no_more_blocks() {
        let (sender, inbox) = inbox().unwrap();
        let block = Arc::new(Block { frames: vec![0; 4], ends: vec![4], end_offset: Some(8), ..Block::default() });
        let conn = ConnId { index: 1, generation: 1 };
        let send = || {
            let outcomes = vec![(conn, Outcome::Ok { prior: Vec::new(), first: 7, count: 1 })];
            send_commit(&sender, MAX_INBOX_BYTES, vec![(3, Arc::clone(&block))], outcomes);
        };
        let take = || match inbox.take() {
            Some(Command::App(Remote::Commit { blocks, outcomes })) => (blocks.len(), outcomes.len()),
            _ => panic!("neither blocks nor outcomes"),
        };
        sender.send(Command::App(Remote::StopSubscribers { stream: None }), MAX_INBOX_BYTES as usize);
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4, "the last one there is room for");
        send();
        assert_eq!(sender.queued_bytes(), MAX_INBOX_BYTES + 4);
        assert!(matches!(inbox.take(), Some(Command::App(Remote::StopSubscribers { stream: None }))));
        assert_eq!(take(), (1, 1));
        let skipped = inbox.take();
        assert!(matches!(skipped, Some(Command::App(Remote::Skipped { stream: 3, end_offset: Some(8) }))));
        assert_eq!(take(), (0, 1), "publishers are answered nevertheless");
        send();
        assert_eq!(take(), (1, 1), "there is room again");
    }

    #[test]
    fn it_still_hears_of_what_was_erased() {
        let (sender, inbox) = inbox().unwrap();
        sender.send(Command::App(Remote::StopSubscribers { stream: None }), MAX_INBOX_BYTES as usize + 1);
        send_commit(
            &sender,
            MAX_INBOX_BYTES,
            vec![(3, Arc::new(Block { taken_back: vec![7], ..Block::default() }))],
            Vec::new(),
        );
        inbox.take();
        let Some(Command::App(Remote::Commit { blocks, .. })) = inbox.take() else { panic!("no commit") };
        assert_eq!(
            blocks.iter().map(|(stream, block)| (*stream, &*block.taken_back)).collect::<Vec<_>>(),
            [(3, &[7][..])]
        );
    }
}
