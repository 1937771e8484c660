//! Grace period for high-latency subscribers during TCP slow start.
//!
//! TCP starts with a small congestion window, also after an idle period, and doubles it every round trip. Until then
//! the socket of a remote peer is full however fast the peer reads.

use std::time::{Duration, Instant};

use crate::connection::state::{ConnId, Connection};
use crate::engine::{LaggingSubscriber, ShardEngine};

/// Minimum round-trip time at which a peer counts as remote. Within a host or rack, slow start is negligible.
const MIN_REMOTE_RTT: Duration = Duration::from_micros(500);

/// Round trips allowed for catching up. About ten grow the window to megabytes; the rest are for draining the backlog.
const GRACE_ROUND_TRIPS: u32 = 32;
const MAX_GRACE: Duration = Duration::from_secs(10);

/// Time given to a high-latency subscriber to catch up after it exceeds its backlog frame limit, because TCP slow start
/// may be the cause.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TcpSlowStartGracePeriod {
    /// Byte position at which the subscriber's feed ended when its TCP slow-start grace period began.
    end: u64,
    until: Instant,
}

impl TcpSlowStartGracePeriod {
    /// Keeps a subscriber's TCP slow-start grace period until it has been sent everything that its feed held when the
    /// period began. After that, a new period may start.
    fn keep_or_renew(before: Option<Self>, position: u64, new: impl FnOnce() -> Option<Self>) -> Option<Self> {
        before.filter(|grace| position < grace.end).or_else(new)
    }
}

impl<S> Connection<S> {
    /// Minimum round-trip time, if the peer counts as remote. Makes a system call.
    fn remote_rtt(&self) -> Option<Duration> {
        self.min_rtt().filter(|trip| *trip >= MIN_REMOTE_RTT)
    }
}

impl<S> ShardEngine<S> {
    /// Returns how many bytes a subscriber is behind its feed, if its latency is high enough that slow start may
    /// explain a full socket. Makes a system call.
    #[must_use]
    pub fn remote_lag_bytes(&self, id: ConnId) -> Option<u64> {
        let (feed, slot) = self.conn(id).filter(|conn| conn.remote_rtt().is_some())?.subscription?;
        let feed = &self.feeds[feed as usize];
        Some(feed.ring.end() - feed.slots[slot as usize].position)
    }

    /// Returns whether a subscriber over the frame limit is within its slow-start grace period. The byte limit has no
    /// grace period.
    pub(crate) fn has_grace(&mut self, lagging: &LaggingSubscriber, now: Instant) -> bool {
        let Some((feed, slot)) = self.conn(lagging.conn).and_then(|conn| conn.subscription) else { return false };
        let feed = &self.feeds[feed as usize];
        let (position, end) = (feed.slots[slot as usize].position, feed.ring.end());
        if lagging.held || feed.backlog_bytes_at(position) > feed.limits.max_backlog_bytes {
            return false;
        }
        let Some(conn) = self.conn_mut(lagging.conn) else { return false };
        let new = || {
            Some(TcpSlowStartGracePeriod { end, until: now + (conn.remote_rtt()? * GRACE_ROUND_TRIPS).min(MAX_GRACE) })
        };
        conn.grace = TcpSlowStartGracePeriod::keep_or_renew(conn.grace, position, new);
        conn.grace.is_some_and(|grace| now < grace.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_is_renewed_only_after_reaching_its_target() {
        let grace = |end| Some(TcpSlowStartGracePeriod { end, until: Instant::now() });
        let end = |before, position| {
            TcpSlowStartGracePeriod::keep_or_renew(before, position, || grace(900)).map(|grace| grace.end)
        };
        assert_eq!([end(None, 0), end(grace(500), 499), end(grace(500), 500)], [Some(900), Some(500), Some(900)]);
    }
}
