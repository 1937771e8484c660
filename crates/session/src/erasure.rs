//! Erasures and skipped blocks on a shard that lags behind the writer.
//!
//! The writer never waits for shards, so a shard's inbox may hold seconds of blocks. An erasure can be acknowledged in
//! the meantime, so it is announced through atomics that overtake the inbox.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use streamcast_proto::EncodedFrameBatch;

use crate::app::{PubSubSessionHandler, PubSubShardEngine};
use crate::stream_table::{ServedStream, SharedServedStreams};

/// Summary of a stream's erasures in this process. Both fields are 0 before the first erasure.
#[derive(Debug, Default)]
pub struct HighestErasedOffset {
    /// Highest offset erased so far.
    highest: AtomicI64,
    /// The stream's end offset just after rows were last erased from it.
    end: AtomicI64,
}

impl HighestErasedOffset {
    /// Whether an erasure was recorded at or above `offset`. A snapshot that ends there may hold erased rows.
    #[must_use]
    pub fn has_erasure_from(&self, offset: i64) -> bool {
        self.end.load(Relaxed) > offset
    }
}

impl SharedServedStreams {
    /// If the committed `block` erases rows, publishes the highest erased offset through atomics, so that lagging
    /// shards stop sending those rows before the commit's message reaches them.
    pub fn announce_erasure(&self, stream: &ServedStream, block: &EncodedFrameBatch) {
        if let Some((&highest, end)) = block.erased_offsets.last().zip(block.end_offset) {
            stream.erased.highest.fetch_max(highest, Relaxed);
            stream.erased.end.store(end, Relaxed);
            self.erasures.fetch_add(1, Release);
        }
    }
}

impl PubSubSessionHandler {
    /// Withdraws queued rows that may have been erased. The writer signals erasures through atomics, so this takes
    /// effect before the shard reaches the erasure's message in its inbox.
    pub(super) fn apply_announced_erasures(&mut self, engine: &mut PubSubShardEngine) {
        let erasures = self.context.streams.erasures.load(Acquire);
        if std::mem::replace(&mut self.erasures_seen, erasures) == erasures {
            return;
        }
        for stream in 0..self.hubs.len() {
            let hub = &self.hubs[stream];
            let HighestErasedOffset { highest, end } = &*hub.stream.erased;
            if !hub.subscribers.is_empty() && hub.frontier.is_some_and(|frontier| frontier < end.load(Relaxed)) {
                let highest = highest.load(Relaxed);
                self.retract_erased(engine, stream as u32, &[highest]);
            }
        }
    }

    /// Appends a batch of a durable stream's committed rows to its feeds, and withdraws any unsent rows that have been
    /// erased.
    pub(super) fn append_durable(&mut self, engine: &mut PubSubShardEngine, stream: u32, block: &EncodedFrameBatch) {
        if self.skips_blocks {
            return;
        }
        self.stop_feeds_at_until(engine, stream);
        if block.bypasses_feeds {
            return self.pass_load(engine, stream, block.end_offset);
        }
        if !block.erased_offsets.is_empty() {
            self.replay_for_erasure_notices(engine, stream);
        }
        self.append(engine, stream, block);
        let erased = self.hubs[stream as usize].stream.erased.highest.load(Relaxed);
        if !block.erased_offsets.is_empty() {
            self.retract_erased(engine, stream, &block.erased_offsets);
        } else if erased > 0 && block.end_offset.is_some_and(|end| erased >= end - block.count() as i64) {
            // The rows just appended may include some that were already erased, by an erasure whose message is still
            // later in this shard's inbox.
            self.retract_erased(engine, stream, &[erased]);
        }
    }

    /// Handles a batch of committed rows that was not delivered because this shard's inbox was full. The stream now
    /// ends at `end_offset`.
    pub(super) fn skip_block(&mut self, engine: &mut PubSubShardEngine, stream: u32, end_offset: Option<i64>) {
        self.counters().skipped_blocks_total.fetch_add(1, Relaxed);
        self.stop_feeds_at_until(engine, stream);
        self.send_conflated(engine, stream);
        // Switch subscribers to replay before advancing the frontier, so that their replays include the rows that this
        // shard missed.
        let lagging = self.hubs[stream as usize].overrun(engine);
        self.handle_lagging(engine, lagging);
        self.hubs[stream as usize].frontier = end_offset;
    }
}
