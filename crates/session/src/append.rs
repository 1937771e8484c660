//! Appends blocks (batches of encoded rows) to a stream's feeds, within the shard's backlog memory limit
//! (docs/reference/protocol.md, "Backpressure").

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use streamcast_proto::EncodedFrameBatch;
use streamcast_shards::LoadSheddingThreshold;
use streamcast_sys::MemoryConsumer;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};

impl PubSubSessionHandler {
    /// Appends a batch of encoded rows to the stream's feeds and advances its frontier. If the shard is over its
    /// backlog memory limit, first sheds the slowest subscribers.
    pub(super) fn append(&mut self, engine: &mut PubSubShardEngine, stream: u32, block: &EncodedFrameBatch) {
        self.shed_backlog(engine);
        let hub = &mut self.hubs[stream as usize];
        let is_durable = hub.stream.durable();
        let outcome = hub.append(engine, block, &mut self.index);
        self.count_shed(outcome.overrun.len() - outcome.costly);
        // If a filtered feed skipped new rows for lack of memory or time, its subscribers must replay them. Switch them to
        // replay before advancing the stream's frontier (its end offset on this shard), or they would miss those rows.
        if is_durable {
            outcome.overrun.iter().for_each(|overrun| self.demote(engine, overrun.conn, None));
        } else {
            self.handle_lagging(engine, outcome.overrun);
        }
        if outcome.costly > 0 {
            self.counters().costly_shed_total.fetch_add(outcome.costly as u64, Relaxed);
            self.hubs[stream as usize].remove_unused_filtered_feeds(engine);
            engine.wake_at(Instant::now());
        }
        self.track_timed_work(stream);
        self.hubs[stream as usize].frontier = block.end_offset;
        self.handle_lagging(engine, outcome.lagging);
    }

    fn shed_backlog(&mut self, engine: &mut PubSubShardEngine) {
        let mut shedding = LoadSheddingThreshold::default();
        while let Some(mut lagging) = engine.shed(&mut shedding) {
            // Load shedding spares subscribers of a live-only stream whose sockets are writable. Backpressure on
            // publishers already keeps their backlog small.
            lagging.retain(|lagging| {
                let is_writable = engine.sendable_bytes(lagging.conn).is_some();
                matches!(engine.session(lagging.conn), Some(ConnectionSession::Subscriber(it)) if !is_writable || it.stream().durable())
            });
            self.count_shed(lagging.len());
            self.handle_lagging(engine, lagging);
        }
    }

    fn count_shed(&self, subscribers: usize) {
        if subscribers > 0 {
            self.counters().shed_total.fetch_add(subscribers as u64, Relaxed);
            self.context.process.memory.count_refusals(MemoryConsumer::Feeds, subscribers as u64);
        }
    }
}
