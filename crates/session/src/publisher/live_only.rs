//! Orders and forwards the rows of live-only streams, which bypass the journal.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::AppendOutcome;
use streamcast_proto::build_block;

use crate::app::{PubSubSessionHandler, PubSubShardEngine};
use crate::hub::ShardSubscriptionStatus;
use crate::message::{GlobalConnectionId, LIVE_ORIGIN_NONE, LiveRowTap, NonDurableRowBatch, SessionInboxMessage};

impl PubSubSessionHandler {
    /// Adds an in-process subscriber to a live-only stream, unless the stream is stopping.
    pub(crate) fn add_tap(&mut self, stream: u32, tap: Box<dyn LiveRowTap>) {
        let hub = &mut self.hubs[stream as usize];
        hub.taps.retain(|tap| !tap.is_closed());
        if !hub.stream.shared.status.get().is_stopping {
            hub.taps.push(tap);
        }
    }

    /// Orders and encodes rows published to a live-only stream, and forwards them to every shard that has subscribers.
    /// Runs on the one shard assigned to the stream.
    pub(crate) fn sequence_live_rows(&mut self, engine: &mut PubSubShardEngine, live: NonDurableRowBatch) {
        let hub = &self.hubs[live.stream as usize];
        let count = live.rows.count() as u32;
        let shared = &hub.stream.shared;
        // Keep timestamps monotonic: rows from another shard may have been stamped slightly earlier.
        let ts_us = live.ts_us.max(shared.last_send_us.load(Relaxed));
        let block = build_block(None, &[(count, ts_us)], live.rows.iter(), live.rows.body.len());
        shared.metrics.rows_total.fetch_add(u64::from(count), Relaxed);
        shared.frame_bytes_total.fetch_add(block.frames.len() as u64, Relaxed);
        shared.last_send_us.store(ts_us, Relaxed);
        shared.last_send_after_us.store(shared.started.1.elapsed().as_micros() as i64, Relaxed);
        let block = Arc::new(block);
        if hub.interest == ShardSubscriptionStatus::On {
            self.append(engine, live.stream, &block);
        }
        let origin = (live.origin != LIVE_ORIGIN_NONE).then(|| GlobalConnectionId::from_word(live.origin));
        let mut shards = self.hubs[live.stream as usize].interested_shards.clone();
        if let Some(origin) = origin
            && origin.shard != self.context.shard
            && !shards.contains(&origin.shard)
        {
            shards.push(origin.shard);
        }
        for shard in shards {
            let wants = self.hubs[live.stream as usize].interested_shards.contains(&shard);
            let blocks = if wants { vec![(live.stream, Arc::clone(&block))] } else { Vec::new() };
            let outcomes = match origin {
                Some(origin) if origin.shard == shard => vec![(origin.conn, live_outcome(count))],
                _ => Vec::new(),
            };
            // Forward live-only rows even if the other shard's inbox is full: publisher backpressure bounds them, and
            // they cannot be replayed.
            let bytes = if wants { block.frames.len() } else { 0 };
            self.hubs[live.stream as usize].stream.add_fanout_bytes(bytes);
            self.send_to_shard(shard, SessionInboxMessage::Commit { blocks, outcomes }, bytes);
        }
        let taps = &mut self.hubs[live.stream as usize].taps;
        if !taps.is_empty() {
            let rows = Arc::new(live.rows);
            taps.retain_mut(|tap| tap.deliver(&rows, ts_us));
        }
        self.check_backpressure(engine, live.stream, block.frames.len());
        if let Some(origin) = origin
            && origin.shard == self.context.shard
        {
            self.on_outcomes(engine, vec![(origin.conn, live_outcome(count))]);
        }
    }
}

/// Builds the successful publish result for `count` rows of a live-only stream. Such rows have no offsets, so the first
/// offset is 0.
fn live_outcome(count: u32) -> AppendOutcome {
    AppendOutcome::Ok { prior: Vec::new(), first: 0, count, dropped: Vec::new() }
}
