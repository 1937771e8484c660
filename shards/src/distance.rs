//! Subscribers that are far away. TCP begins with small windows, also after a pause, and doubles them with every round trip: the socket
//! of a far peer is full for that long however fast it reads.

use std::time::{Duration, Instant};

use crate::conn::{Conn, ConnId};
use crate::engine::{Engine, Lagging};

/// The shortest round trip of a peer that is far. Within a host or a rack TCP has its speed at once.
const FAR: Duration = Duration::from_micros(500);

/// Round trips that such a peer has for catching up: ten take a window to megabytes, and then it has to gain on the stream.
const GRACE_TRIPS: u32 = 32;
const MAX_GRACE: Duration = Duration::from_secs(10);

/// The time that a subscriber was given when it was found more frames behind than it may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    /// Where its feed ended then.
    end: u64,
    until: Instant,
}

impl Grace {
    /// One that has come to where the feed ended is not behind by more than its time, and has that again.
    fn of(before: Option<Self>, position: u64, new: impl FnOnce() -> Option<Self>) -> Option<Self> {
        before.filter(|grace| position < grace.end).or_else(new)
    }
}

impl<S> Conn<S> {
    /// Its shortest round trip, if it is far. It takes a system call.
    fn distance(&self) -> Option<Duration> {
        self.round_trip().filter(|trip| *trip >= FAR)
    }
}

impl<S> Engine<S> {
    /// Bytes that a subscriber is behind its feed, if it is far: a full socket may be the network's doing then. It takes a system call.
    #[must_use]
    pub fn far_behind_bytes(&self, id: ConnId) -> Option<u64> {
        let (feed, slot) = self.conn(id).filter(|conn| conn.distance().is_some())?.sub?;
        let feed = &self.feeds[feed as usize];
        Some(feed.ring.end() - feed.slots[slot as usize].position)
    }

    /// Whether a subscriber that is too far behind by its number of frames stays for now. The bound in bytes knows no grace.
    pub(crate) fn has_grace(&mut self, lagging: &Lagging, now: Instant) -> bool {
        let Some((feed, slot)) = self.conn(lagging.conn).and_then(|conn| conn.sub) else { return false };
        let feed = &self.feeds[feed as usize];
        let (position, end) = (feed.slots[slot as usize].position, feed.ring.end());
        if lagging.held || feed.kept_bytes(position) > feed.limits.max_backlog_bytes {
            return false;
        }
        let Some(conn) = self.conn_mut(lagging.conn) else { return false };
        let new = || Some(Grace { end, until: now + (conn.distance()? * GRACE_TRIPS).min(MAX_GRACE) });
        conn.grace = Grace::of(conn.grace, position, new);
        conn.grace.is_some_and(|grace| now < grace.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_new_time_only_for_who_has_taken_what_it_was_given_time_for() {
        let grace = |end| Some(Grace { end, until: Instant::now() });
        let end = |before, position| Grace::of(before, position, || grace(900)).map(|grace| grace.end);
        assert_eq!([end(None, 0), end(grace(500), 499), end(grace(500), 500)], [Some(900), Some(500), Some(900)]);
    }
}
