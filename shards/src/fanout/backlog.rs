//! Per-subscriber backlog limits and slow-consumer detection.
//!
//! Lag caused by the shard must not count against a subscriber. The byte limit applies to every subscriber with a
//! backlog; the frame limit, `max_backlog_frames`, depends on its state:
//!
//! - Writable socket: no frame limit.
//! - Full socket: the limit applies, excluding the frames just appended and the remainder of the next batch that alone
//!   exceeds the limit. No subscriber could receive such a batch otherwise.
//! - Held for a replay: the limit applies regardless of the socket.

use std::collections::VecDeque;

use super::deflate::FeedCompressor;
use super::pace::BroadcastFeed;
use crate::connection::state::ConnId;
use crate::engine::{BLOCKED, FeedId, FeedSubscriberEntry, HELD, LaggingSubscriber, PRIVATE_OUTPUT, ShardEngine};

/// Byte ranges in a feed, in order, of the row batches that each have more frames than a subscriber's backlog limit,
/// `max_backlog_frames`.
#[derive(Debug, Default)]
pub(crate) struct OversizedBatchRanges(VecDeque<(u64, u64)>);

impl OversizedBatchRanges {
    /// Finds the next row batch that by itself exceeds the backlog frame limit, and returns the byte range of it that a
    /// subscriber at feed position `position` has not been sent.
    fn next_remaining_range(&self, position: u64) -> Option<(u64, u64)> {
        let next = self.0.partition_point(|(_, end)| *end <= position);
        self.0.get(next).map(|(start, end)| (position.max(*start), *end))
    }
}

impl BroadcastFeed {
    /// Appends whole frames and returns the subscribers that now exceed a backlog limit.
    ///
    /// `offered` is the feed position that a subscriber which keeps up could have reached by now.
    pub(crate) fn append(&mut self, bytes: &[u8], ends: &[u32], offered: u64) -> Vec<LaggingSubscriber> {
        let limits = self.limits;
        let (start, waiting) = (self.ring.end(), self.ring.retained_frames());
        self.ring.append(bytes, ends.iter().copied());
        if ends.len() > limits.max_backlog_frames {
            self.oversized.0.push_back((start, self.ring.end()));
        }
        let frames = waiting + ends.len();
        let retained_bytes =
            self.ring.retained_bytes() + self.deflated.as_ref().map_or(0, |_| FeedCompressor::overhead_bytes(frames));
        if frames <= limits.max_backlog_frames && retained_bytes <= limits.max_backlog_bytes {
            return Vec::new();
        }
        let lagging = self.slots.iter().filter(|slot| self.exceeds_backlog(slot, offered));
        lagging.map(|slot| slot.lagging(limits.max_backlog_frames)).collect()
    }

    /// Bytes retained for a subscriber at `position`, including the per-frame overhead of a compressed feed.
    pub(crate) fn backlog_bytes_at(&self, position: u64) -> u64 {
        let overhead =
            self.deflated.as_ref().map_or(0, |_| FeedCompressor::overhead_bytes(self.ring.lag_frames(position)));
        self.ring.end() - position + overhead
    }

    /// Bytes retained for the slowest subscriber.
    pub(crate) fn max_backlog_bytes(&self) -> u64 {
        self.backlog_bytes_at(self.min_position())
    }

    fn min_position(&self) -> u64 {
        self.slots.iter().map(|slot| slot.position).min().unwrap_or(self.ring.end())
    }

    fn exceeds_backlog(&self, slot: &FeedSubscriberEntry, offered: u64) -> bool {
        let held = slot.flags & HELD != 0;
        if slot.position >= offered && !held {
            return false;
        }
        let frames = if held {
            self.ring.lag_frames(slot.position)
        } else if slot.flags & BLOCKED != 0 {
            let offered_from = |position| self.ring.lag_frames(position).saturating_sub(self.ring.lag_frames(offered));
            let large = self.oversized.next_remaining_range(slot.position);
            offered_from(slot.position) - large.map_or(0, |(start, end)| offered_from(start) - offered_from(end))
        } else {
            0
        };
        frames > self.limits.max_backlog_frames || self.backlog_bytes_at(slot.position) > self.limits.max_backlog_bytes
    }

    /// Bytes of the feed that could be sent to the subscriber now; `None` if it is still replaying or its socket is
    /// full.
    fn sendable_bytes(&self, slot: &FeedSubscriberEntry) -> Option<u64> {
        (slot.flags & (HELD | BLOCKED) == 0).then(|| self.ring.end() - slot.position)
    }

    /// Frees the frames that every subscriber has received.
    pub(crate) fn trim(&mut self) {
        let lowest = self.min_position();
        self.ring.trim(lowest);
        if let Some(deflated) = &mut self.deflated {
            deflated.retain_last(self.ring.retained_frames());
        }
        while self.oversized.0.front().is_some_and(|(_, end)| *end <= lowest) {
            self.oversized.0.pop_front();
        }
    }
}

impl BroadcastFeed {
    /// Calls `read` with the first whole frame at or after `position`. For a compressed feed, passes a prefix of the
    /// uncompressed frame instead.
    pub(crate) fn with_next_frame<R>(&self, position: u64, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let boundary = self.ring.boundary_after(position);
        if let Some(deflated) = &self.deflated {
            return deflated.with_prefix(self.ring.lag_frames(boundary), read);
        }
        // A frame is never split across the feed's buffer segments, so the first range holds the whole frame.
        let run = self.ring.ranges(boundary, self.ring.advance(boundary, 1)).into_iter().next()?;
        Some(run.segment.with_bytes(run.start, (run.end - run.start) as usize, read))
    }
}

impl<S> ShardEngine<S> {
    /// Returns how many frames the slowest subscriber of a feed is behind.
    #[must_use]
    pub fn lag_frames(&self, feed: FeedId) -> usize {
        // The ring retains exactly the frames that the slowest subscriber still needs.
        let followed = self.with_deflate_feed(feed).filter(|feed| !feed.slots.is_empty());
        followed.map(|feed| feed.ring.retained_frames()).max().unwrap_or(0)
    }

    /// Returns how many frames of its feed a subscriber has not been sent, or `None` if it is not subscribed.
    #[must_use]
    pub fn unsent_frames(&self, id: ConnId) -> Option<usize> {
        let (feed, slot) = self.conn(id)?.subscription?;
        let feed = &self.feeds[feed as usize];
        Some(feed.ring.lag_frames(feed.slots[slot as usize].position))
    }

    /// Calls `read` with the first whole frame of its feed that a subscriber has not been sent, if there is one. For a
    /// compressed feed, passes a prefix of the uncompressed frame.
    pub fn with_unsent_frame<R>(&self, id: ConnId, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        let (feed, slot) = self.conn(id)?.subscription?;
        let feed = &self.feeds[feed as usize];
        feed.with_next_frame(feed.slots[slot as usize].position, read)
    }

    /// Returns the bytes of its feed that the shard could send to a subscriber now; `None` if the connection is not
    /// subscribed, is still replaying, or has a full socket.
    #[must_use]
    pub fn sendable_bytes(&self, id: ConnId) -> Option<u64> {
        let (feed, slot) = self.conn(id)?.subscription?;
        let feed = &self.feeds[feed as usize];
        feed.sendable_bytes(&feed.slots[slot as usize])
    }

    /// Returns whether any subscriber of a feed has more than `bytes` [sendable](ShardEngine::sendable_bytes).
    ///
    /// Subscribers with private output queued are ignored: private output is sent first, so a peer that floods pings
    /// could otherwise stall publishers indefinitely.
    #[must_use]
    pub fn has_sendable_over(&self, feed: FeedId, bytes: u64) -> bool {
        let mut long = self.with_deflate_feed(feed).filter(|feed| feed.ring.retained_bytes() > bytes);
        long.any(|feed| {
            let mut ready = feed.slots.iter().filter(|slot| slot.flags & PRIVATE_OUTPUT == 0);
            ready.any(|slot| feed.sendable_bytes(slot).is_some_and(|sendable| sendable > bytes))
        })
    }

    /// Removes the rows in a connection's output queue that have not begun to be sent, if `matches_frame` accepts their
    /// first frames, of which it gets at least one in full. Returns those frames.
    pub fn retract_pages(&mut self, id: ConnId, matches_frame: impl FnOnce(&[u8]) -> bool) -> Option<Vec<u8>> {
        let first = self.conn_mut(id)?.retract_pages(matches_frame)?;
        self.after_private_output(id);
        Some(first)
    }

    /// Returns whether a connection's output queue has rows that have not begun to be sent. If so,
    /// [`crate::App::drained`] is called once the queue is short.
    pub fn await_unsent_rows(&mut self, id: ConnId) -> bool {
        self.conn_mut(id).is_some_and(|conn| {
            conn.want_drained = conn.first_unstarted_rows().is_some();
            conn.want_drained
        })
    }

    /// Returns whether a connection's output queue has rows that have not begun to be sent.
    #[must_use]
    pub fn has_unsent_rows(&self, id: ConnId) -> bool {
        self.conn(id).is_some_and(|conn| conn.first_unstarted_rows().is_some())
    }

    /// Returns the mean size of the frames of a subscriber's feed, if that has had any.
    #[must_use]
    pub fn mean_frame_bytes(&self, id: ConnId) -> Option<f64> {
        let ring = &self.feeds[self.conn(id)?.subscription?.0 as usize].ring;
        (ring.frames_total() > 0).then(|| ring.end() as f64 / ring.frames_total() as f64)
    }

    /// Discards the unsent rows queued for a subscriber that was dropped as too slow. Its close frame is still sent.
    pub fn retract_final_frames(&mut self, id: ConnId) {
        if let Some(conn) = self.conn_mut(id) {
            conn.retract_final_frames();
        }
    }

    /// Returns the subscribers of a feed whose next unsent frame satisfies `matches_frame`, which may be given only a
    /// prefix of the frame.
    pub fn subscribers_with_unsent(&self, feed: FeedId, mut matches_frame: impl FnMut(&[u8]) -> bool) -> Vec<ConnId> {
        let mut waiting = Vec::new();
        for found in self.with_deflate_feed(feed) {
            let is_waiting =
                |slot: &&FeedSubscriberEntry| found.with_next_frame(slot.position, &mut matches_frame).unwrap_or(false);
            waiting.extend(found.slots.iter().filter(is_waiting).map(|slot| slot.conn));
        }
        waiting
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use streamcast_proto::OPCODE_PONG;
    use streamcast_sys::ShardWriterYieldFlags;

    use crate::connection::state::{ConnId, ConnectionPhase};
    use crate::engine::{FeedId, ShardEngine, ShardSettings, SubscriberBacklogLimits};
    use crate::fanout::shedding::LoadSheddingThreshold;

    const LIMITS: SubscriberBacklogLimits =
        SubscriberBacklogLimits { max_backlog_frames: 20, max_backlog_bytes: 16 << 20 };

    struct TestSubscriber {
        id: ConnId,
        socket: UnixStream,
    }

    impl TestSubscriber {
        fn subscribed(engine: &mut ShardEngine<()>, feed: FeedId) -> Self {
            let (ours, socket) = UnixStream::pair().unwrap();
            socket.set_nonblocking(true).unwrap();
            ours.set_nonblocking(true).unwrap();
            let id = engine.insert(ours.into());
            engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
            engine.subscribe(id, feed, false);
            Self { id, socket }
        }

        /// Reads up to `max_bytes`, then marks the socket as writable in the engine.
        fn read(&mut self, engine: &mut ShardEngine<()>, max_bytes: usize) -> usize {
            let mut bytes = vec![0; max_bytes];
            let mut taken = 0;
            while taken < max_bytes
                && let Ok(more @ 1..) = self.socket.read(&mut bytes[taken..])
            {
                taken += more;
            }
            engine.unblock(self.id, 0);
            taken
        }
    }

    /// Appends `count` frames of `size` bytes and returns the lagging subscribers.
    fn append(engine: &mut ShardEngine<()>, feed: FeedId, count: usize, size: usize) -> Vec<ConnId> {
        let ends: Vec<u32> = (1..=count).map(|frame| (frame * size) as u32).collect();
        engine.append(feed, &vec![7; count * size], &ends).into_iter().map(|lagging| lagging.conn).collect()
    }

    fn flush(engine: &mut ShardEngine<()>) {
        engine.flush(Instant::now() + Duration::from_secs(60), None).unwrap();
    }

    #[test]
    fn subscriber_with_queued_pongs_does_not_cause_backpressure() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let peer = TestSubscriber::subscribed(&mut engine, feed);
        append(&mut engine, feed, 10, 100);
        assert!(engine.has_sendable_over(feed, 500));
        engine.push_control(peer.id, OPCODE_PONG, b"again");
        assert!(!engine.has_sendable_over(feed, 500));
    }

    #[test]
    fn unsubscribe_schedules_flush_only_if_frames_are_retained() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let [early, held, _stays] = [(); 3].map(|()| TestSubscriber::subscribed(&mut engine, feed));
        engine.unsubscribe(early.id);
        assert!(!engine.has_output());
        engine.subscribe(held.id, feed, true);
        append(&mut engine, feed, 10, 100);
        flush(&mut engine);
        engine.unsubscribe(held.id);
        flush(&mut engine);
        assert_eq!(engine.feeds[feed.0 as usize].ring.retained_bytes(), 0);
    }

    #[test]
    fn frames_the_shard_has_not_sent_do_not_count_as_lag() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut peers: Vec<_> = (0..40).map(|_| TestSubscriber::subscribed(&mut engine, feed)).collect();
        // Interrupt the fan-out pass after one batch of sends.
        let shared = ShardWriterYieldFlags::default();
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        shared.signal_commit();
        engine.flush(Instant::now() + Duration::from_secs(60), Some(&shared)).unwrap();
        assert_eq!(engine.counters.sends_total, 32);
        // Append batches far above the frame limit before the shard sends again.
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        flush(&mut engine);
        for peer in &mut peers {
            assert_eq!(peer.read(&mut engine, 1 << 20), 4020);
        }
    }

    #[test]
    fn oversized_batch_in_progress_is_exempt_from_frame_limit() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut reads = TestSubscriber::subscribed(&mut engine, feed);
        let stalls = TestSubscriber::subscribed(&mut engine, feed);
        // More than the socket buffer holds.
        assert_eq!(append(&mut engine, feed, 2_000, 1_000), []);
        flush(&mut engine);
        assert_eq!(append(&mut engine, feed, 20, 1_000), []);
        assert_eq!(append(&mut engine, feed, 50, 1_000), [], "newly appended frames do not count");
        let mut taken = 0;
        while taken < 2_070_000 {
            let more = reads.read(&mut engine, 100_000);
            assert!(more > 0, "no progress after {taken} bytes");
            taken += more;
            flush(&mut engine);
        }
        assert_eq!(append(&mut engine, feed, 1, 1_000), [stalls.id], "70 frames of backlog after the oversized batch");
    }

    #[test]
    fn only_next_oversized_batch_is_exempt() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let peer = TestSubscriber::subscribed(&mut engine, feed);
        // A few large rows fill the socket buffer.
        assert_eq!(append(&mut engine, feed, 5, 1_000_000), []);
        flush(&mut engine);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), []);
        assert_eq!(append(&mut engine, feed, 200, 10), []);
        assert_eq!(append(&mut engine, feed, 1, 10), [peer.id], "a second oversized batch counts");
    }

    #[test]
    fn byte_limit_applies_to_every_subscriber_with_backlog() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_bytes: 10_000, ..LIMITS });
        let peer = TestSubscriber::subscribed(&mut engine, feed);
        assert_eq!(append(&mut engine, feed, 1, 20_000), [], "a caught-up subscriber accepts any batch");
        assert_eq!(append(&mut engine, feed, 1, 10), [peer.id]);
    }

    /// Runs the shedding loop as an application would and returns the dropped subscribers.
    fn shed_backlog(engine: &mut ShardEngine<()>) -> Vec<ConnId> {
        let (mut shedding, mut dropped) = (LoadSheddingThreshold::default(), Vec::new());
        while let Some(lagging) = engine.shed(&mut shedding) {
            for lagging in lagging {
                engine.drop_lagging(lagging, 4429, "");
                dropped.push(lagging.conn);
            }
        }
        dropped
    }

    /// Creates a subscriber with a full socket on its own feed of `frames` frames of 100,000 bytes.
    fn lagging_subscriber(engine: &mut ShardEngine<()>, frames: usize) -> TestSubscriber {
        let feed = engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: 1_000, ..LIMITS });
        let peer = TestSubscriber::subscribed(engine, feed);
        assert_eq!(append(engine, feed, frames, 100_000), []);
        flush(engine);
        peer
    }

    fn engine_with_backlog_limit(max_shard_backlog_bytes: u64) -> ShardEngine<()> {
        ShardEngine::new(ShardSettings { max_shard_backlog_bytes, ..ShardSettings::default() }).unwrap()
    }

    #[test]
    fn shedding_drops_slowest_subscribers_first() {
        let mut engine = engine_with_backlog_limit(16_000_000);
        let mut peers = Vec::from([100, 40, 15].map(|frames| lagging_subscriber(&mut engine, frames)));
        assert_eq!(shed_backlog(&mut engine), []);
        peers.push(lagging_subscriber(&mut engine, 15));
        assert_eq!(shed_backlog(&mut engine), [peers[0].id]);
        assert!(engine.backlog_bytes() < 7_500_000, "{}", engine.backlog_bytes());
        let mut taken = 0;
        while let more @ 1.. = peers[0].read(&mut engine, 1 << 20) {
            taken += more;
            flush(&mut engine);
        }
        assert_eq!(taken % 100_000, 4, "whole frames, and a close");
    }

    #[test]
    fn shedding_retracts_final_frames_of_dropped_subscribers() {
        let mut engine = engine_with_backlog_limit(16_000_000);
        let dropped = lagging_subscriber(&mut engine, 100);
        engine.close_after_feed(dropped.id, 4429, "");
        let _stays = lagging_subscriber(&mut engine, 35);
        assert!(shed_backlog(&mut engine).is_empty() && engine.backlog_bytes() > 12_000_000);
        let _stays = lagging_subscriber(&mut engine, 35);
        assert!(shed_backlog(&mut engine).is_empty() && engine.backlog_bytes() < 7_500_000);
    }

    #[test]
    fn shedding_spares_small_backlogs() {
        let mut engine = engine_with_backlog_limit(1_000_000);
        let _peers: Vec<_> = (0..20).map(|_| lagging_subscriber(&mut engine, 5)).collect();
        assert!(shed_backlog(&mut engine).is_empty() && engine.backlog_bytes() > 1_000_000);
    }

    #[test]
    fn oversized_batches_are_trimmed_once_sent() {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed = engine.create_feed(LIMITS);
        let mut peer = TestSubscriber::subscribed(&mut engine, feed);
        for _ in 0..3 {
            append(&mut engine, feed, 21, 10);
        }
        let kept = |engine: &ShardEngine<()>| engine.feeds[feed.0 as usize].oversized.0.len();
        assert_eq!(kept(&engine), 3);
        flush(&mut engine);
        assert_eq!((peer.read(&mut engine, 1 << 20), kept(&engine)), (630, 0));
    }
}
