//! Fan-out backpressure on publishers of live-only streams (docs/reference/protocol.md, "Backpressure").
//!
//! A row is read once and sent many times, so publishers can fill feeds faster than shards drain them. Subscribers of a
//! durable stream then fall back to replay; for a live-only stream, the only lossless option is to stop reading from
//! publishers. Only bytes that sockets would accept count, so a slow subscriber never blocks a publisher. Rows in
//! transit between shards count too; otherwise one shard could accept unbounded input before another has seen any.

use std::sync::atomic::Ordering::SeqCst;

use crate::app::{PubSubSessionHandler, PubSubShardEngine};
use crate::hub::StreamFanoutHub;
use crate::message::SessionInboxMessage;
use crate::stream_table::ServedStream;

/// Sendable backlog per subscriber at which publishers are paused: a few full sends, and less than the backlog limit
/// for small rows.
const BACKPRESSURE_BYTES: usize = 256 << 10;

/// How often a live-only stream's subscriber backlogs are checked to decide whether to pause its publishers: this many
/// times per `BACKPRESSURE_BYTES` appended.
const CHECKS_PER_THRESHOLD: usize = 4;

impl ServedStream {
    /// Whether publishers of this live-only stream must wait.
    #[must_use]
    pub fn is_backpressured(&self) -> bool {
        self.fanout_bytes.load(SeqCst) >= BACKPRESSURE_BYTES
    }

    /// Adds `bytes` to the stream's fan-out backlog, which pauses its publishers above a threshold, until they are
    /// [released](PubSubSessionHandler::release_fanout_bytes).
    pub(super) fn add_fanout_bytes(&self, bytes: usize) {
        self.fanout_bytes.fetch_add(bytes, SeqCst);
    }
}

impl StreamFanoutHub {
    fn has_send_backlog(&self, engine: &PubSubShardEngine) -> bool {
        self.feeds().any(|feed| engine.has_sendable_over(feed, BACKPRESSURE_BYTES as u64))
    }
}

impl PubSubSessionHandler {
    /// Records that `bytes` were appended to a live-only stream's feeds, and applies backpressure if the shard is
    /// behind.
    pub(super) fn check_backpressure(&mut self, engine: &PubSubShardEngine, stream: u32, bytes: usize) {
        let hub = &mut self.hubs[stream as usize];
        hub.unchecked_bytes += bytes;
        if hub.unchecked_bytes < BACKPRESSURE_BYTES / CHECKS_PER_THRESHOLD {
            return;
        }
        hub.unchecked_bytes = 0;
        if !self.backpressured_streams.contains(&stream) && hub.has_send_backlog(engine) {
            hub.stream.add_fanout_bytes(BACKPRESSURE_BYTES);
            self.backpressured_streams.push(stream);
        }
    }

    /// Stops holding back the publishers of each live-only stream whose send backlog on this shard has drained.
    pub(super) fn relieve_backpressure(&mut self, engine: &PubSubShardEngine) {
        let mut backpressured = std::mem::take(&mut self.backpressured_streams);
        for stream in backpressured.extract_if(.., |stream| !self.hubs[*stream as usize].has_send_backlog(engine)) {
            self.release_fanout_bytes(stream, BACKPRESSURE_BYTES);
        }
        self.backpressured_streams = backpressured;
    }

    /// Subtracts `bytes` from a stream's fan-out backlog, and wakes waiting publishers if it is below the threshold.
    pub(super) fn release_fanout_bytes(&self, stream: u32, bytes: usize) {
        let served = &self.hubs[stream as usize].stream;
        if served.fanout_bytes.fetch_sub(bytes, SeqCst) - bytes < BACKPRESSURE_BYTES {
            served
                .waiting_shards
                .take()
                .for_each(|shard| self.send_to_shard(shard, SessionInboxMessage::CapacityAvailable { stream }, 0));
        }
    }
}
