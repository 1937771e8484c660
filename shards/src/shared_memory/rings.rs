//! The rings of one shard, and their memory.

use std::io;
use std::time::Instant;

use streamcast_ring::RingAllocator;
use streamcast_sys::LogRateLimiter;

use super::mirror::FeedMirror;
use crate::connection::state::ConnId;
use crate::engine::ShardEngine;
use crate::meter::MemoryUsageGuard;

/// The rings may take this fraction of the shard's backlog limit.
const BACKLOG_DIVISOR: u64 = 4;

pub(crate) struct ShardRings {
    allocator: RingAllocator,
    /// Counts the rings as part of the shard's backlog.
    charge: MemoryUsageGuard,
    /// Whether a ring could not be created since the last tick.
    is_exhausted: bool,
    failure_log: LogRateLimiter,
    pub(super) mirrors: Vec<FeedMirror>,
    /// Rings that were replaced, each with the readers that may still be reading it.
    pub(crate) retired: Vec<(FeedMirror, Vec<ConnId>)>,
    pub(super) last_ring: u64,
    /// The feeds that have had an erasure since the last tick. They get no ring until then.
    pub(super) erased_feeds: Vec<u32>,
    /// The subscribers to attach when they have caught up, and those that must first wait for the next tick. Entries
    /// may be stale.
    pub(super) waiting: Vec<ConnId>,
    pub(super) deferred: Vec<ConnId>,
    pub(super) next_attempt: Instant,
    /// The connections that have a pipe. Entries may be up to a second stale.
    pub(super) publishers: Vec<ConnId>,
}

impl ShardRings {
    pub(crate) fn new(max_backlog_bytes: u64, charge: MemoryUsageGuard) -> Self {
        Self {
            allocator: RingAllocator::new(max_backlog_bytes / BACKLOG_DIVISOR),
            charge,
            is_exhausted: false,
            failure_log: LogRateLimiter::default(),
            mirrors: Vec::new(),
            retired: Vec::new(),
            last_ring: 0,
            erased_feeds: Vec::new(),
            waiting: Vec::new(),
            deferred: Vec::new(),
            next_attempt: Instant::now(),
            publishers: Vec::new(),
        }
    }

    /// Creates a ring. After a failure, the next attempt is made at the next tick.
    pub(super) fn allocate<T>(&mut self, create: impl FnOnce(&mut RingAllocator) -> io::Result<T>) -> Option<T> {
        let created = (!self.is_exhausted).then(|| create(&mut self.allocator))?;
        self.charge.set(self.allocator.used_bytes() as usize);
        self.is_exhausted = created.is_err();
        if let Err(error) = &created
            && self.failure_log.is_due(Instant::now())
        {
            tracing::warn!(%error, "cannot create a ring in shared memory; the client uses its socket");
        }
        created.ok()
    }
}

impl<S> ShardEngine<S> {
    /// Replaces the rings whose readers have changed, and resets the limits per second. It must follow the
    /// application's tick, so that a reader whose grant has ended there sees no further row.
    pub(crate) fn tick_rings(&mut self) {
        self.release_retired_rings();
        self.retire_stale_rings();
        let rings = &mut self.rings;
        rings.charge.set(rings.allocator.used_bytes() as usize);
        rings.is_exhausted = false;
        rings.erased_feeds.clear();
        rings.waiting.append(&mut rings.deferred);
        let mut publishers = std::mem::take(&mut rings.publishers);
        publishers.retain(|id| self.conn(*id).is_some_and(|conn| conn.publish_ring.is_some()));
        self.rings.publishers = publishers;
    }

    /// Returns the number of subscriptions and publishers that use a ring.
    #[must_use]
    pub fn ring_users(&self) -> usize {
        self.rings.mirrors.iter().map(|mirror| mirror.readers).sum::<usize>() + self.rings.publishers.len()
    }
}
