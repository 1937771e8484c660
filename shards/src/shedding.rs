//! The bound on all feeds of a shard together.
//!
//! Each feed has its limits, but whoever connects can have a feed of its own, and a subscriber that was dropped still holds what was
//! accepted for it. When all of this is more than [`max_shard_backlog_bytes`](crate::Settings), those go who are farthest behind.

use crate::conn::Conn;
use crate::engine::{Engine, Lagging};
use crate::feed::SEGMENT_BYTES;

/// Nobody goes for being so little behind: the segment with the frame that it is in the middle of stays anyway.
const SPARED_BYTES: u64 = 2 * SEGMENT_BYTES as u64;

/// How far subscribers may still be behind while room is made; see [`Engine::shed`].
#[derive(Debug)]
pub struct Shedding {
    allowed_bytes: u64,
}

impl Default for Shedding {
    fn default() -> Self {
        Self { allowed_bytes: u64::MAX }
    }
}

impl<S> Engine<S> {
    /// Bytes of frames that are kept for subscribers, dropped ones included.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.meter.bytes()
    }

    /// The bound on [`Engine::backlog_bytes`].
    #[must_use]
    pub fn max_shard_backlog_bytes(&self) -> u64 {
        self.settings.max_shard_backlog_bytes
    }

    /// One step of making room: gives the subscribers that are more than half as far behind as the farthest, for whom nothing more
    /// is accepted, and cuts short those that were dropped before. The caller sees to them as after [`Engine::append`] and asks
    /// again, until the answer is `None`: there is room, or nobody is far behind.
    pub fn shed(&mut self, shedding: &mut Shedding) -> Option<Vec<Lagging>> {
        // Where very many are a little behind, not every row has to find out that nothing can be done.
        self.unsheddable_bytes = self.unsheddable_bytes.min(self.backlog_bytes());
        if self.backlog_bytes() <= self.max_shard_backlog_bytes().max(self.unsheddable_bytes + SPARED_BYTES) {
            return None;
        }
        self.feeds.iter_mut().for_each(|(_, feed)| feed.trim());
        if self.backlog_bytes() <= self.max_shard_backlog_bytes() {
            return None;
        }
        let in_feeds = self.feeds.iter().map(|(_, feed)| feed.farthest_bytes());
        let farthest = in_feeds.chain(self.conns.iter().map(|(_, conn)| conn.accepted_bytes())).max()?;
        let farthest = farthest.min(shedding.allowed_bytes);
        if farthest <= SPARED_BYTES {
            self.unsheddable_bytes = self.backlog_bytes();
            return None;
        }
        let allowed_bytes = (farthest / 2).max(SPARED_BYTES);
        shedding.allowed_bytes = allowed_bytes;
        let dropped = self.conns.iter_mut().map(|(_, conn)| conn).filter(|conn| conn.accepted_bytes() > allowed_bytes);
        dropped.for_each(Conn::take_back_accepted);
        let mut lagging = Vec::new();
        for (_, feed) in &self.feeds {
            let far = feed.slots.iter().filter(|slot| feed.kept_bytes(slot.position) > allowed_bytes);
            lagging.extend(far.map(|slot| slot.lagging(0)));
        }
        Some(lagging)
    }
}
