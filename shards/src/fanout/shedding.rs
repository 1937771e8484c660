//! Load shedding for the shard-wide backlog limit, [`max_shard_backlog_bytes`](crate::ShardSettings).
//!
//! Per-feed limits do not bound memory: each client can create a feed with its own filter, and dropped subscribers
//! retain their final frames. Above the shard limit, the subscribers with the largest backlogs are shed.

use super::ring::SEGMENT_BYTES;
use crate::connection::state::Connection;
use crate::engine::{LaggingSubscriber, ShardEngine};

/// Load shedding never drops a subscriber with at most this backlog, since the buffer holding its partially sent frame
/// would stay allocated anyway.
const MIN_SHED_BACKLOG_BYTES: u64 = 2 * SEGMENT_BYTES as u64;

/// Backlog size above which subscribers are dropped to free memory, carried from one call of [`ShardEngine::shed`] to
/// the next.
#[derive(Debug)]
pub struct LoadSheddingThreshold {
    allowed_bytes: u64,
}

impl Default for LoadSheddingThreshold {
    fn default() -> Self {
        Self { allowed_bytes: u64::MAX }
    }
}

impl<S> ShardEngine<S> {
    /// Returns the bytes of frames retained for subscribers, including dropped ones.
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.meter.bytes()
    }

    /// Returns the limit on the memory of all subscriber backlogs on this shard, as measured by
    /// [`ShardEngine::backlog_bytes`].
    #[must_use]
    pub fn max_shard_backlog_bytes(&self) -> u64 {
        self.settings.max_shard_backlog_bytes
    }

    /// Performs one step of load shedding.
    ///
    /// Returns the subscribers whose backlog is more than half of the largest one; if dropped, they are sent none of
    /// it. Also discards equally large backlogs of subscribers that were dropped earlier. Handle the result as for
    /// [`ShardEngine::append`] and call again until it is `None`: the shard's backlog is then within the limit, or no
    /// subscriber is far behind.
    pub fn shed(&mut self, shedding: &mut LoadSheddingThreshold) -> Option<Vec<LaggingSubscriber>> {
        // If the last scan found no subscriber far enough behind to shed, do not scan again until the shard's backlog
        // has grown.
        self.unsheddable_bytes = self.unsheddable_bytes.min(self.backlog_bytes());
        if self.backlog_bytes() <= self.max_shard_backlog_bytes().max(self.unsheddable_bytes + MIN_SHED_BACKLOG_BYTES) {
            return None;
        }
        self.feeds.iter_mut().for_each(|(_, feed)| feed.trim());
        if self.backlog_bytes() <= self.max_shard_backlog_bytes() {
            return None;
        }
        let in_feeds = self.feeds.iter().map(|(_, feed)| feed.max_backlog_bytes());
        let largest = in_feeds.chain(self.conns.iter().map(|(_, conn)| conn.final_frame_bytes())).max()?;
        let largest = largest.min(shedding.allowed_bytes);
        if largest <= MIN_SHED_BACKLOG_BYTES {
            self.unsheddable_bytes = self.backlog_bytes();
            return None;
        }
        let allowed_bytes = (largest / 2).max(MIN_SHED_BACKLOG_BYTES);
        shedding.allowed_bytes = allowed_bytes;
        let dropped =
            self.conns.iter_mut().map(|(_, conn)| conn).filter(|conn| conn.final_frame_bytes() > allowed_bytes);
        dropped.for_each(Connection::retract_final_frames);
        let mut lagging = Vec::new();
        for (_, feed) in &self.feeds {
            let far = feed.slots.iter().filter(|slot| feed.backlog_bytes_at(slot.position) > allowed_bytes);
            lagging.extend(far.map(|slot| slot.lagging(0)));
        }
        Some(lagging)
    }
}
