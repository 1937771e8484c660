//! Feed management: creating feeds, subscribing, unsubscribing and appending frames.

use std::time::{Duration, Instant};

use super::pace::BroadcastFeed;
use crate::connection::state::{ConnId, Connection, ConnectionPhase};
use crate::engine::{
    ACCEPTS_DEFLATE, BLOCKED, CHANNEL, FeedId, FeedSubscriberEntry, HELD, KERNEL_TLS, LaggingSubscriber,
    PRIVATE_OUTPUT, ShardEngine, SubscriberBacklogLimits, USERSPACE_TLS,
};

/// Limit on the unsent bytes in a socket's kernel buffer (`TCP_NOTSENT_LOWAT`), applied by
/// [`ShardEngine::set_unsent_limit`].
const UNSENT_LIMIT_BYTES: u32 = 256 * 1024;

impl<S> ShardEngine<S> {
    /// Creates an empty feed.
    pub fn create_feed(&mut self, limits: SubscriberBacklogLimits) -> FeedId {
        FeedId(self.feeds.insert(BroadcastFeed::new(limits, self.meter.clone())) as u32)
    }

    /// Removes a feed. Returns `false` and keeps the feed if it still has subscribers.
    pub fn remove_feed(&mut self, feed: FeedId) -> bool {
        self.remove_unused_deflate_feed(feed.0);
        self.drop_feed(feed.0)
    }

    pub(crate) fn drop_feed(&mut self, feed: u32) -> bool {
        match self.feeds.get(feed as usize) {
            Some(found) if found.slots.is_empty() && found.deflate_feed.is_none() => {
                self.retire_ring(feed);
                self.rings.retired.retain(|(mirror, _)| mirror.feed != feed);
                if self.feeds[feed as usize].scheduled {
                    self.ready_feeds.retain(|listed| *listed != feed);
                    self.delayed_feeds.retain(|resting| *resting != feed);
                }
                self.feeds.remove(feed as usize);
                true
            }
            _ => false,
        }
    }

    /// Iterates over a feed and, if it has one, the feed that holds a compressed copy of its frames.
    pub(crate) fn with_deflate_feed(&self, feed: FeedId) -> impl Iterator<Item = &BroadcastFeed> {
        let found = self.feeds.get(feed.0 as usize);
        let deflate_feed = found.and_then(|found| self.feeds.get(found.deflate_feed? as usize));
        found.into_iter().chain(deflate_feed)
    }

    /// Number of subscribers of a feed, including those that receive its compressed copy.
    #[cfg(test)]
    pub(crate) fn subscribers(&self, feed: FeedId) -> usize {
        self.with_deflate_feed(feed).map(|feed| feed.slots.len()).sum()
    }

    /// Returns the number of feeds, including compressed companions.
    #[must_use]
    pub fn feeds(&self) -> usize {
        self.feeds.len()
    }

    /// Returns the bytes of frames that a feed still buffers.
    #[must_use]
    pub fn retained_bytes(&self, feed: FeedId) -> u64 {
        self.with_deflate_feed(feed).map(|feed| feed.ring.retained_bytes()).sum()
    }

    /// Subscribes a connection at the end of a feed, leaving any previous feed. A closing connection is not subscribed.
    ///
    /// If `held` is set, new frames are retained for the subscriber but not sent until [`ShardEngine::release`].
    pub fn subscribe(&mut self, id: ConnId, feed: FeedId, held: bool) {
        self.unsubscribe(id);
        let is_current =
            |conn: &&mut Connection<S>| conn.generation == id.generation && conn.phase != ConnectionPhase::Closing;
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(is_current) else { return };
        let found = &mut self.feeds[feed.0 as usize];
        let mut flags = if held { HELD } else { 0 };
        flags |= if conn.blocked { BLOCKED } else { 0 };
        flags |= if conn.is_idle() { 0 } else { PRIVATE_OUTPUT };
        flags |= if conn.tls.is_some() { USERSPACE_TLS } else { 0 };
        flags |= if conn.ktls.is_some() { KERNEL_TLS } else { 0 };
        flags |= if conn.accepts_deflate { ACCEPTS_DEFLATE } else { 0 };
        flags |= if conn.channel.is_some() { CHANNEL } else { 0 };
        found.has_deflate_subscribers |= conn.accepts_deflate;
        conn.subscription = Some((feed.0, found.slots.len() as u32));
        conn.grace = None;
        found.slots.push(FeedSubscriberEntry {
            conn: id,
            fd: conn.fd(),
            flags,
            position: found.ring.end(),
            counted_frames: found.ring.frames_total(),
        });
        let position = found.ring.end();
        self.on_feed_joined(id, position);
    }

    /// Ends a subscriber's replay and starts sending its feed. If the subscriber was dropped during the replay, queues
    /// its final frames and close frame instead.
    pub fn release(&mut self, id: ConnId) {
        let timeout_s = self.settings.close_timeout_s;
        let deadline_s = self.wheel.now_s() + timeout_s;
        let Some(conn) = self.conn_mut(id) else { return };
        if let Some(tail) = conn.final_chunks.take() {
            for chunk in tail {
                conn.push(chunk);
            }
            conn.phase = ConnectionPhase::Closing;
            conn.deadline_s = deadline_s;
            self.wheel.set(id, deadline_s);
            self.schedule_send(id);
            return;
        }
        if let Some((feed, slot)) = conn.subscription {
            self.feeds[feed as usize].slots[slot as usize].flags &= !HELD;
            self.schedule_feed(feed);
        }
    }

    /// Removes a connection from its feed, completing any partially sent frame. Returns the first frame that it was not
    /// sent, if any; for a compressed feed, only that frame's uncompressed prefix.
    pub fn leave(&mut self, id: ConnId) -> Option<Vec<u8>> {
        self.finish_partial_frame(id);
        let frame = self.with_unsent_frame(id, <[u8]>::to_vec);
        self.unsubscribe(id);
        frame
    }

    /// Sets or clears `TCP_NOTSENT_LOWAT`, which keeps unsent data in the output queue instead of the socket. A pong
    /// can overtake queued pages, but not data already in the socket.
    pub fn set_unsent_limit(&mut self, id: ConnId, enabled: bool) {
        let id = self.conn(id).and_then(|conn| conn.channel.as_ref()).map_or(id, |channel| channel.carrier);
        if let Some(conn) = self.conn_mut(id)
            && std::mem::replace(&mut conn.limits_unsent, enabled) != enabled
        {
            // Setting `TCP_NOTSENT_LOWAT` to zero restores the system default. A failure to set it is harmless.
            let _ = socket2::SockRef::from(&conn.socket).set_tcp_notsent_lowat(if enabled {
                UNSENT_LIMIT_BYTES
            } else {
                0
            });
        }
    }

    /// Returns whether the socket is full and has transmitted nothing for `time`.
    #[must_use]
    pub fn is_stalled(&self, id: ConnId, time: Duration) -> bool {
        self.conn(id).is_some_and(|conn| conn.blocked && conn.time_since_last_send().is_none_or(|idle| idle >= time))
    }

    /// Returns the bytes in a connection's private output queue and socket that the peer has not acknowledged. Makes a
    /// system call.
    #[must_use]
    pub fn undelivered_bytes(&self, id: ConnId) -> usize {
        self.conn(id).map_or(0, |conn| conn.undelivered_bytes())
    }

    /// Removes a connection from its feed, if any. The caller is responsible for completing a partially sent frame.
    pub(crate) fn unsubscribe(&mut self, id: ConnId) {
        self.detach_from_ring(id, true);
        let Some((feed, slot)) = self.conn_mut(id).and_then(|conn| conn.subscription.take()) else { return };
        let found = &mut self.feeds[feed as usize];
        self.counters.delivered_frames_total += found.slots.swap_remove(slot as usize).count_delivered(&found.ring);
        if let Some(moved) = found.slots.get(slot as usize).map(|slot| slot.conn)
            && let Some(conn) = self.conn_mut(moved)
        {
            conn.subscription = Some((feed, slot));
        }
        // Schedule the feed for sending, which also frees the frames kept only for the removed subscriber. That visits
        // every subscriber, so skip it if the feed buffers nothing.
        if self.feeds[feed as usize].ring.retained_bytes() > 0 {
            self.schedule_feed(feed);
        }
    }

    /// Appends whole frames to a feed; `ends` are their end positions within `bytes`.
    ///
    /// Returns the subscribers that exceed a backlog limit. Before the next append, the caller must pass each to
    /// [`ShardEngine::drop_lagging`] or [`ShardEngine::leave`].
    ///
    /// Only the byte limit applies to a subscriber whose socket is writable. A subscriber that was caught up and is not
    /// held accepts a batch of any size. A remote subscriber gets a grace period for TCP slow start.
    pub fn append(&mut self, feed: FeedId, bytes: &[u8], ends: &[u32]) -> Vec<LaggingSubscriber> {
        // Move waiting subscribers to the feed's compressed copy first, so that they receive the new frames compressed.
        let deflate_feed = self.prepare_deflate_feed(feed.0);
        let mut lagging = self.append_to(feed.0, bytes, ends);
        if let Some(deflate_feed) = deflate_feed {
            lagging.append(&mut self.append_deflated(deflate_feed, bytes, ends));
        }
        lagging
    }

    pub(crate) fn append_to(&mut self, feed: u32, bytes: &[u8], ends: &[u32]) -> Vec<LaggingSubscriber> {
        let Some(found) = self.feeds.get_mut(feed as usize) else { return Vec::new() };
        if found.slots.is_empty() || ends.is_empty() {
            return Vec::new();
        }
        let offered = found.offered(&self.pacer);
        let mut lagging = found.append(bytes, ends, offered);
        lagging.retain(|lagging| !self.has_grace(lagging, Instant::now()));
        self.schedule_feed(feed);
        lagging
    }

    /// Reports every subscriber of a feed as lagging. Use it when frames were skipped because the shard was overloaded
    /// or out of backlog memory.
    #[must_use]
    pub fn overrun(&self, feed: FeedId) -> Vec<LaggingSubscriber> {
        let feeds = self.with_deflate_feed(feed);
        feeds.flat_map(|found| found.slots.iter().map(|slot| slot.lagging(found.limits.max_backlog_frames))).collect()
    }
}
