//! Eviction of idle HTTP connections: those that wait for a TLS handshake, a request, or the rest of a slow request.
//!
//! The oldest are closed while there are too many sockets ([`ConnectionLimit::excess`]) or they use too much memory.
//! Connections whose peer does not read its response are evicted likewise, from a queue of their own, so that a flood of
//! idle connections does not end a slow download.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamcast_shards::{ConnectionLimit, MIN_IDLE_TIME};
use tokio::sync::Notify;

/// Estimated memory of a connection before it has received anything.
pub(crate) const CONNECTION_BYTES: usize = 16 << 10;

/// Measured memory of a connection whose buffers are full because its peer does not read.
const BLOCKED_CONNECTION_BYTES: usize = 256 << 10;

/// Most received bytes that count towards a connection's memory. Longer request heads are refused.
const MAX_BUFFERED_BYTES: usize = 64 << 10;

/// Interval between checks for connections to evict, normally and when a limit is close.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The time since which a connection is idle, and its id.
type IdleKey = (Instant, u64);

/// The idle connections of the HTTP server.
pub(crate) struct IdleConnections {
    limit: Arc<ConnectionLimit>,
    max_bytes: usize,
    /// Whether the connections wait for a write, not for a request.
    is_blocked_writes: bool,
    last_id: AtomicU64,
    queue: Mutex<IdleQueue>,
    /// Notified when the queue stops being empty.
    filled: Notify,
}

#[derive(Default)]
struct IdleQueue {
    /// Each connection's estimated memory and eviction signal, oldest first.
    entries: BTreeMap<IdleKey, (usize, Arc<Notify>)>,
    /// The entries that wait for the peer in the middle of a request, and so also count as active.
    in_request: BTreeSet<IdleKey>,
    bytes: usize,
}

impl IdleQueue {
    fn remove(&mut self, key: IdleKey) -> Option<Arc<Notify>> {
        let (bytes, evict) = self.entries.remove(&key)?;
        self.in_request.remove(&key);
        self.bytes -= bytes;
        Some(evict)
    }
}

impl IdleConnections {
    pub(crate) fn new(limit: Arc<ConnectionLimit>, max_bytes: usize) -> Arc<Self> {
        Self::create(limit, max_bytes, false)
    }

    /// Creates the queue of connections whose writes are blocked.
    pub(crate) fn for_blocked_writes(limit: Arc<ConnectionLimit>, max_bytes: usize) -> Arc<Self> {
        Self::create(limit, max_bytes, true)
    }

    fn create(limit: Arc<ConnectionLimit>, max_bytes: usize, is_blocked_writes: bool) -> Arc<Self> {
        let (last_id, queue, filled) = Default::default();
        Arc::new(Self { limit, max_bytes, is_blocked_writes, last_id, queue, filled })
    }

    /// Adds a connection that cannot be evicted yet.
    pub(crate) fn add_busy(self: &Arc<Self>) -> IdleState {
        let (connections, id) = (Some(Arc::clone(self)), self.last_id.fetch_add(1, Relaxed));
        IdleState { connections, id, evict: Arc::default(), period: Mutex::default() }
    }

    /// Adds a new connection, which is idle and has received `received_bytes`.
    pub(crate) fn add(self: &Arc<Self>, received_bytes: usize, now: Instant) -> IdleState {
        let state = self.add_busy();
        state.set_idle(now);
        state.count_received(received_bytes);
        state
    }

    /// Evicts connections whenever necessary. Spawn this once on the HTTP runtime.
    pub(crate) async fn evict_forever(&self) {
        loop {
            if self.queue().entries.is_empty() {
                self.filled.notified().await;
            }
            let is_close = self.limit.free_sockets() == 0 || self.queue().bytes > self.max_bytes / 2;
            tokio::time::sleep(if is_close { BUSY_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
            // Poll the sockets first, so that a connection is not evicted for time that this thread was stalled.
            let now = Instant::now();
            tokio::task::yield_now().await;
            self.evict(now);
        }
    }

    /// Makes room for a new request by evicting stalled requests, while the active connections are at their limit.
    pub(crate) async fn evict_stalled_requests(&self) {
        while self.limit.is_full() && self.evict_request(Instant::now()) {
            // Let the evicted connection close.
            tokio::task::yield_now().await;
        }
    }

    fn evict_request(&self, now: Instant) -> bool {
        let mut queue = self.queue();
        let oldest = queue.in_request.first().copied().filter(|(since, _)| *since + MIN_IDLE_TIME <= now);
        oldest.and_then(|key| queue.remove(key)).map(|evict| evict.notify_one()).is_some()
    }

    fn evict(&self, now: Instant) {
        let (mut queue, mut excess) = (self.queue(), if self.is_blocked_writes { 0 } else { self.limit.excess() });
        // Blocked connections are large, so a burst of them cannot be given the minimum time.
        let is_urgent = |queue: &IdleQueue| self.is_blocked_writes && queue.bytes / 2 > self.max_bytes;
        while (excess > 0 || queue.bytes > self.max_bytes)
            && let Some(key) = queue.entries.keys().next().copied()
            && (key.0 + MIN_IDLE_TIME <= now || is_urgent(&queue))
            && let Some(evict) = queue.remove(key)
        {
            evict.notify_one();
            excess = excess.saturating_sub(1);
        }
    }

    fn queue(&self) -> MutexGuard<'_, IdleQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection's entry in [`IdleConnections`]. The default belongs to none, and is never evicted.
#[derive(Default)]
pub(crate) struct IdleState {
    connections: Option<Arc<IdleConnections>>,
    id: u64,
    evict: Arc<Notify>,
    period: Mutex<IdlePeriod>,
}

#[derive(Default)]
struct IdlePeriod {
    /// `None` while the connection is busy.
    since: Option<Instant>,
    is_in_request: bool,
    received_bytes: usize,
    /// Largest `received_bytes` of any period, because the read buffer does not shrink.
    buffer_bytes: usize,
}

impl IdleState {
    /// Makes the connection idle from `now`.
    pub(crate) fn set_idle(&self, now: Instant) {
        self.change(|period| (period.since, period.is_in_request) = (Some(now), false));
    }

    /// Makes the connection idle from `now`, because it waits for a request body or for a write.
    pub(crate) fn set_awaiting_peer(&self, now: Instant) {
        self.change(|period| (period.since, period.is_in_request) = (Some(now), true));
    }

    /// Protects the connection from eviction.
    pub(crate) fn set_busy(&self) {
        self.change(|period| (period.since, period.received_bytes) = (None, 0));
    }

    /// Records progress, which moves an idle connection behind the others.
    pub(crate) fn restart(&self, now: Instant) {
        self.change(|period| period.since = period.since.and(Some(now)));
    }

    /// Records input, which an idle connection keeps in memory.
    pub(crate) fn count_received(&self, bytes: usize) {
        self.change(|period| {
            period.received_bytes += period.since.map_or(0, |_| bytes);
            period.buffer_bytes = period.buffer_bytes.max(period.received_bytes).min(MAX_BUFFERED_BYTES);
        });
    }

    /// Resolves when the connection must be closed. An eviction is void if the connection has made progress since.
    pub(crate) async fn evicted(&self) {
        loop {
            self.evict.notified().await;
            let since = self.period().since;
            if let Some((connections, since)) = self.connections.as_ref().zip(since)
                && !connections.queue().entries.contains_key(&(since, self.id))
            {
                return connections.limit.count_evicted();
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut IdlePeriod)) {
        let mut period = self.period();
        let before = period.since;
        change(&mut period);
        let Some(connections) = self.connections.as_ref().filter(|_| before.or(period.since).is_some()) else { return };
        let mut queue = connections.queue();
        let was_queued = before.and_then(|since| queue.remove((since, self.id))).is_some();
        // More bytes of the same request do not undo an eviction.
        if let Some(since) = period.since.filter(|_| was_queued || period.since != before) {
            if queue.entries.is_empty() {
                connections.filled.notify_one();
            }
            // A request line is buffered twice.
            let idle_bytes = CONNECTION_BYTES + 2 * period.buffer_bytes;
            let bytes = if connections.is_blocked_writes { BLOCKED_CONNECTION_BYTES } else { idle_bytes };
            queue.entries.insert((since, self.id), (bytes, Arc::clone(&self.evict)));
            queue.in_request.extend(period.is_in_request.then_some((since, self.id)));
            queue.bytes += bytes;
        }
    }

    fn period(&self) -> MutexGuard<'_, IdlePeriod> {
        self.period.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for IdleState {
    fn drop(&mut self) {
        self.set_busy();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_old_connections_without_progress_are_evicted() {
        let (idle, start) = (IdleConnections::new(ConnectionLimit::new(9, usize::MAX, Vec::new()), 0), Instant::now());
        let later = start + MIN_IDLE_TIME;
        let states = [start, start, start, start, later].map(|since| idle.add(0, since));
        let [_silent, slow, busy, resumed, _new] = &states;
        busy.set_busy();
        busy.restart(start);
        idle.evict(later);
        slow.count_received(1);
        resumed.restart(later);
        let evicted = states.each_ref().map(|state| state.evicted().now_or_never().is_some());
        assert_eq!(evicted, [true, true, false, false, false]);
        resumed.count_received(100);
        assert_eq!(idle.queue().bytes, 2 * CONNECTION_BYTES + 200);
        drop(states);
        let queue = idle.queue();
        assert_eq!((queue.bytes, queue.entries.len()), (0, 0));
    }
}
