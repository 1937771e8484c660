//! The connection limit that the shards and the HTTP server share.
//!
//! Only *active* connections count towards the maximum: WebSockets, and HTTP requests in progress. Sockets are accepted
//! into a reserve beyond it, where health checks are answered and other requests are refused. *Idle* connections, which
//! wait for a request or a TLS handshake, are closed oldest first before they can fill that reserve.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// Time for which an idle connection is safe from eviction, so that a new one can send its request.
pub const MIN_IDLE_TIME: Duration = Duration::from_millis(250);

/// Time after a failed `accept` during which all idle connections are evicted. Longer than a shard sleeps.
const SHORTAGE_MS: u64 = 250;

/// The reserve is measured in units of this many connections, or fewer if file descriptors are scarce.
const MAX_UNIT: usize = 16;
/// Active connections that the control listener may have beyond the maximum, so that the console works.
const CONTROL_ACTIVE_UNITS: usize = 1;
/// Sockets beyond the maximum above which idle connections are evicted.
const EVICTION_UNITS: usize = 2;
/// Sockets beyond the maximum up to which the control listener accepts without using its own reserve.
const CONTROL_ACCEPT_UNITS: usize = 3;
/// Sockets beyond the maximum up to which the shards accept. The control listener alone cannot reach it.
const ACCEPT_UNITS: usize = 6;
/// Sockets that only the control listener can accept.
const CONTROL_RESERVE_UNITS: usize = 2;

/// Counts the connections of all shards and of the HTTP server. Lock-free; threads that accept concurrently can exceed
/// the number of sockets by one each.
#[derive(Debug)]
pub struct ConnectionLimit {
    max_active: usize,
    unit: usize,
    active: AtomicUsize,
    shard_sockets: Vec<Arc<AtomicIsize>>,
    http_sockets: AtomicUsize,
    evicted_total: AtomicU64,
    started_at: Instant,
    shortage_until_ms: AtomicU64,
}

/// Counts one active connection until it is dropped.
#[derive(Debug)]
pub struct ActiveConnection(Arc<ConnectionLimit>);

/// Counts one socket of the HTTP server until it is dropped.
#[derive(Debug)]
pub struct CountedHttpSocket(Arc<ConnectionLimit>);

impl ConnectionLimit {
    /// Allows `max_connections` active connections, or fewer if they and the reserve would exceed `max_sockets`.
    /// `shard_sockets` are the [`ShardHandle::connections`](crate::ShardHandle::connections) of all shards.
    #[must_use]
    pub fn new(max_connections: usize, max_sockets: usize, shard_sockets: Vec<Arc<AtomicIsize>>) -> Arc<Self> {
        Arc::new(Self {
            max_active: Self::effective_max(max_connections, max_sockets),
            unit: unit(max_sockets),
            active: AtomicUsize::new(0),
            shard_sockets,
            http_sockets: AtomicUsize::new(0),
            evicted_total: AtomicU64::new(0),
            started_at: Instant::now(),
            shortage_until_ms: AtomicU64::new(0),
        })
    }

    /// Returns the number of active connections that [`Self::new`] allows.
    #[must_use]
    pub fn effective_max(max_connections: usize, max_sockets: usize) -> usize {
        let reserve = (ACCEPT_UNITS + CONTROL_RESERVE_UNITS) * unit(max_sockets);
        max_sockets.saturating_sub(reserve).max(max_sockets / 2).min(max_connections).max(1)
    }

    /// Counts a connection as active, or returns `None` at the limit, which is slightly higher for the control listener.
    #[must_use]
    pub fn try_activate(self: &Arc<Self>, is_control: bool) -> Option<ActiveConnection> {
        let max = self.beyond_max(if is_control { CONTROL_ACTIVE_UNITS } else { 0 });
        self.active.try_update(Relaxed, Relaxed, |active| (active < max).then_some(active + 1)).ok()?;
        Some(ActiveConnection(Arc::clone(self)))
    }

    /// Returns true if the active connections have reached the maximum.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.active.load(Relaxed) >= self.max_active
    }

    /// Counts a connection as active regardless of the limit, because it was admitted on another thread.
    #[must_use]
    pub fn activate(self: &Arc<Self>) -> ActiveConnection {
        self.active.fetch_add(1, Relaxed);
        ActiveConnection(Arc::clone(self))
    }

    /// Counts a socket that the HTTP server has taken over or opened.
    #[must_use]
    pub fn count_http_socket(self: &Arc<Self>) -> CountedHttpSocket {
        self.http_sockets.fetch_add(1, Relaxed);
        CountedHttpSocket(Arc::clone(self))
    }

    /// Returns the number of sockets of the HTTP server.
    #[must_use]
    pub fn http_sockets(&self) -> usize {
        self.http_sockets.load(Relaxed)
    }

    /// Returns the number of all sockets, active or idle.
    pub(crate) fn sockets(&self) -> usize {
        self.http_sockets().saturating_add_signed(self.shard_sockets.iter().map(|count| count.load(Relaxed)).sum())
    }

    /// Returns the number of sockets that can be opened before the reserve is used.
    #[must_use]
    pub fn free_sockets(&self) -> usize {
        self.max_active.saturating_sub(self.sockets())
    }

    /// Returns the number of sockets at which shards stop accepting.
    pub(crate) fn max_sockets(&self) -> usize {
        self.beyond_max(ACCEPT_UNITS)
    }

    /// Returns true if the control listener must accept into its own reserve.
    #[must_use]
    pub fn needs_control_reserve(&self) -> bool {
        self.sockets() >= self.beyond_max(CONTROL_ACCEPT_UNITS)
    }

    /// Returns the number of sockets in the control listener's own reserve.
    #[must_use]
    pub fn control_reserve(&self) -> usize {
        CONTROL_RESERVE_UNITS * self.unit
    }

    /// Returns the number of idle connections that should be evicted now.
    #[must_use]
    pub fn excess(&self) -> usize {
        if self.elapsed_ms() < self.shortage_until_ms.load(Relaxed) {
            return usize::MAX;
        }
        self.sockets().saturating_sub(self.beyond_max(EVICTION_UNITS))
    }

    /// Records a failed `accept`. If file descriptors have run out, all idle connections are evicted.
    pub fn on_accept_error(&self, error: &std::io::Error) {
        if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) {
            self.shortage_until_ms.store(self.elapsed_ms() + SHORTAGE_MS, Relaxed);
        }
    }

    /// Records the eviction of an idle connection.
    pub fn count_evicted(&self) {
        self.evicted_total.fetch_add(1, Relaxed);
    }

    /// Returns the number of idle connections evicted so far.
    #[must_use]
    pub fn evicted_total(&self) -> u64 {
        self.evicted_total.load(Relaxed)
    }

    fn beyond_max(&self, units: usize) -> usize {
        self.max_active.saturating_add(units * self.unit)
    }

    fn elapsed_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

/// Size of one unit of the reserve, which then takes at most an eighth of 64 or more sockets.
fn unit(max_sockets: usize) -> usize {
    (max_sockets / 64).clamp(1, MAX_UNIT)
}

impl Drop for ActiveConnection {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Relaxed);
    }
}

impl Drop for CountedHttpSocket {
    fn drop(&mut self) {
        self.0.http_sockets.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_fits_within_the_file_descriptors() {
        let effective = |max_sockets| ConnectionLimit::effective_max(10_000, max_sockets);
        assert_eq!([1, 6, 64, 896, 10_000, usize::MAX].map(effective), [1, 3, 56, 784, 9_872, 10_000]);
    }

    #[test]
    fn idle_sockets_are_evicted_but_never_refuse_an_active_connection() {
        let limit = ConnectionLimit::new(10, usize::MAX, vec![Arc::new(AtomicIsize::new(40))]);
        let idle: Vec<_> = (0..5).map(|_| limit.count_http_socket()).collect();
        let active: Vec<_> = std::iter::from_fn(|| limit.try_activate(false)).collect();
        let control: Vec<_> = std::iter::from_fn(|| limit.try_activate(true)).collect();
        assert_eq!((active.len(), control.len(), limit.excess()), (10, 16, 3));
        drop((idle, active, control));
        assert!(limit.excess() == 0 && limit.try_activate(false).is_some());
    }
}
