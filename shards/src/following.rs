//! Feeds and who follows them: joining, leaving, appending.

use std::time::{Duration, Instant};

use crate::conn::{Conn, ConnId, Phase};
use crate::engine::{BLOCKED, Engine, FeedId, FeedLimits, HELD, INFLATES, KERNEL, Lagging, OWN_BYTES, SECURED, Slot};
use crate::pace::Feed;

/// Bytes that a [shallow](Engine::set_shallow) socket takes beyond those that are on their way.
const SHALLOW_BYTES: u32 = 256 * 1024;

impl<S> Engine<S> {
    /// A new feed without frames or subscribers.
    pub fn create_feed(&mut self, limits: FeedLimits) -> FeedId {
        FeedId(self.feeds.insert(Feed::new(limits, self.meter.clone())) as u32)
    }

    /// Ends a feed that has no subscriber left; false if it has.
    pub fn remove_feed(&mut self, feed: FeedId) -> bool {
        self.tidy_beside(feed.0);
        self.drop_feed(feed.0)
    }

    pub(crate) fn drop_feed(&mut self, feed: u32) -> bool {
        match self.feeds.get(feed as usize) {
            Some(found) if found.slots.is_empty() && found.beside.is_none() => {
                if found.listed {
                    self.listed_feeds.retain(|listed| *listed != feed);
                    self.resting.retain(|resting| *resting != feed);
                }
                self.feeds.remove(feed as usize);
                true
            }
            _ => false,
        }
    }

    /// A feed and, if there is one, that of its frames in their compressed form.
    pub(crate) fn with_beside(&self, feed: FeedId) -> impl Iterator<Item = &Feed> {
        let found = self.feeds.get(feed.0 as usize);
        let beside = found.and_then(|found| self.feeds.get(found.beside? as usize));
        found.into_iter().chain(beside)
    }

    /// Subscribers of a feed.
    #[cfg(test)]
    pub(crate) fn subscribers(&self, feed: FeedId) -> usize {
        self.with_beside(feed).map(|feed| feed.slots.len()).sum()
    }

    /// Feeds that exist.
    #[must_use]
    pub fn feeds(&self) -> usize {
        self.feeds.len()
    }

    /// Joins a feed at its end, unless the connection is closing: nothing follows a close. A held subscriber gets nothing of
    /// the feed until it is released, but what comes meanwhile is kept for it.
    pub fn subscribe(&mut self, id: ConnId, feed: FeedId, held: bool) {
        self.unsubscribe(id);
        let of_it = |conn: &&mut Conn<S>| conn.generation == id.generation && conn.phase != Phase::Closing;
        let Some(conn) = self.conns.get_mut(id.index as usize).filter(of_it) else { return };
        let found = &mut self.feeds[feed.0 as usize];
        let mut flags = if held { HELD } else { 0 };
        flags |= if conn.blocked { BLOCKED } else { 0 };
        flags |= if conn.is_idle() { 0 } else { OWN_BYTES };
        flags |= if conn.secured.is_some() { SECURED } else { 0 };
        flags |= if conn.kernel.is_some() { KERNEL } else { 0 };
        flags |= if conn.inflates { INFLATES } else { 0 };
        found.has_inflating |= conn.inflates;
        conn.sub = Some((feed.0, found.slots.len() as u32));
        conn.grace = None;
        found.slots.push(Slot {
            conn: id,
            fd: conn.fd(),
            flags,
            position: found.ring.end(),
            counted_frames: found.ring.frames_total(),
        });
    }

    /// The replay is over: the feed's frames follow; or, if the subscriber was dropped during its replay, the
    /// frames accepted for it and the close.
    pub fn release(&mut self, id: ConnId) {
        let timeout_s = self.settings.close_timeout_s;
        let deadline_s = self.wheel.now_s() + timeout_s;
        let Some(conn) = self.conn_mut(id) else { return };
        if let Some(tail) = conn.tail.take() {
            for chunk in tail {
                conn.push(chunk);
            }
            conn.phase = Phase::Closing;
            conn.deadline_s = deadline_s;
            self.wheel.set(id, deadline_s);
            self.list(id);
            return;
        }
        if let Some((feed, slot)) = conn.sub {
            self.feeds[feed as usize].slots[slot as usize].flags &= !HELD;
            self.list_feed(feed);
        }
    }

    /// Leaves the feed at a frame boundary. Returned is the first frame that it did not get, or at least the beginning of it, if
    /// there is one.
    pub fn leave(&mut self, id: ConnId) -> Option<Vec<u8>> {
        self.finish_partial_frame(id);
        let (feed, slot) = self.conn(id)?.sub?;
        let found = &self.feeds[feed as usize];
        let frame = found.with_next(found.slots[slot as usize].position, <[u8]>::to_vec);
        self.unsubscribe(id);
        frame
    }

    /// Has a socket count as full long before it has megabytes that it cannot send yet, or as usual again. A pong overtakes queued
    /// pages, but nothing that is in the socket.
    pub fn set_shallow(&mut self, id: ConnId, shallow: bool) {
        if let Some(conn) = self.conn_mut(id)
            && std::mem::replace(&mut conn.shallow, shallow) != shallow
        {
            // Zero is the system's setting. A socket that refuses works as before.
            let _ = socket2::SockRef::from(&conn.socket).set_tcp_notsent_lowat(if shallow { SHALLOW_BYTES } else { 0 });
        }
    }

    /// Whether the socket is full and its peer has taken nothing for this long.
    #[must_use]
    pub fn is_stuck(&self, id: ConnId, time: Duration) -> bool {
        self.conn(id).is_some_and(|conn| conn.blocked && conn.unsent_for().is_none_or(|silence| silence >= time))
    }

    /// Bytes that are queued for a connection or in its socket, and that the peer's host has not. It takes a system call.
    #[must_use]
    pub fn untaken_bytes(&self, id: ConnId) -> usize {
        self.conn(id).map_or(0, |conn| conn.untaken_bytes())
    }

    /// Leaves the feed, if it is in one. Bytes of a frame that was partly sent are the caller's care.
    pub fn unsubscribe(&mut self, id: ConnId) {
        let Some((feed, slot)) = self.conn_mut(id).and_then(|conn| conn.sub.take()) else { return };
        let found = &mut self.feeds[feed as usize];
        self.counts.delivered_frames_total += found.slots.swap_remove(slot as usize).count_taken(&found.ring);
        if let Some(moved) = found.slots.get(slot as usize).map(|slot| slot.conn)
            && let Some(conn) = self.conn_mut(moved)
        {
            conn.sub = Some((feed, slot));
        }
        // What only the leaver held back can be freed. That takes a look at everybody, so not where nothing is kept.
        if self.feeds[feed as usize].ring.retained_bytes() > 0 {
            self.list_feed(feed);
        }
    }

    /// Appends whole frames to a feed. Returned are the subscribers that have fallen too far behind: the caller
    /// drops each with [`Engine::drop_lagging`] or takes it out with [`Engine::unsubscribe`] before it appends
    /// again.
    ///
    /// A subscriber whose socket takes bytes is not blamed for what the shard has not sent yet, unless it is over the limit
    /// in bytes; one that had taken everything may have any batch, unless it is held. One that is far away has some
    /// round trips for catching up.
    pub fn append(&mut self, feed: FeedId, bytes: &[u8], ends: &[u32]) -> Vec<Lagging> {
        // Whoever changes over to compressed frames does it before these.
        let beside = self.deflated_beside(feed.0);
        let mut lagging = self.append_to(feed.0, bytes, ends);
        if let Some(beside) = beside {
            lagging.append(&mut self.append_deflated(beside, bytes, ends));
        }
        lagging
    }

    pub(crate) fn append_to(&mut self, feed: u32, bytes: &[u8], ends: &[u32]) -> Vec<Lagging> {
        let Some(found) = self.feeds.get_mut(feed as usize) else { return Vec::new() };
        if found.slots.is_empty() || ends.is_empty() {
            return Vec::new();
        }
        let offered = found.offered(&self.pace);
        let mut lagging = found.append(bytes, ends, offered);
        lagging.retain(|lagging| !self.has_grace(lagging, Instant::now()));
        self.list_feed(feed);
        lagging
    }

    /// The feed has lost frames (its shard was overrun, or has no room for them): every subscriber is lagging.
    #[must_use]
    pub fn overrun(&self, feed: FeedId) -> Vec<Lagging> {
        let feeds = self.with_beside(feed);
        feeds.flat_map(|found| found.slots.iter().map(|slot| slot.lagging(found.limits.max_backlog_frames))).collect()
    }
}
