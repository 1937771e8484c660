//! Health of a relay's upstream subscriptions.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// The upstream subscriptions of a relay. A broker that has a journal has none.
#[derive(Debug, Default)]
pub struct UpstreamLinks {
    /// Whether no stream is relayed yet, and the upstream servers are not known to be ready.
    pub is_upstream_unready: AtomicBool,
    links: Mutex<Vec<Weak<UpstreamLinkStatus>>>,
}

impl UpstreamLinks {
    /// Includes `link` in the metrics and the readiness until it is removed or dropped.
    pub fn add_link(&self, link: &Arc<UpstreamLinkStatus>) {
        self.lock_links().push(Arc::downgrade(link));
    }

    /// Excludes `link`, which the entry of a stopped stream may still refer to.
    pub fn remove_link(&self, link: &Arc<UpstreamLinkStatus>) {
        self.lock_links().retain(|other| other.as_ptr() != Arc::as_ptr(link));
    }

    /// Returns the status of each relayed stream.
    #[must_use]
    pub fn links(&self) -> Vec<Arc<UpstreamLinkStatus>> {
        self.lock_links().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the number of streams that are cut off from their origin.
    #[must_use]
    pub fn stale_streams(&self) -> usize {
        self.links().iter().filter(|link| link.is_stale()).count()
    }

    /// Whether the relay is cut off from an origin, so that it is not ready.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.is_upstream_unready.load(Relaxed) || self.stale_streams() > 0
    }

    fn lock_links(&self) -> MutexGuard<'_, Vec<Weak<UpstreamLinkStatus>>> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|link| link.strong_count() > 0);
        links
    }
}

/// Health of the path from one stream's origin to this relay.
#[derive(Debug)]
pub struct UpstreamLinkStatus {
    created: Instant,
    max_silence: Duration,
    has_contact: AtomicBool,
    /// Time at which the origin was last known to be reachable, in microseconds since `created`.
    contact_us: AtomicI64,
    /// Age of the newest row on its arrival, in microseconds; 0 while the stream is idle.
    pub row_delay_us: AtomicU64,
    /// Whether the upstream subscription was lost and has not been resumed.
    pub is_interrupted: AtomicBool,
}

impl UpstreamLinkStatus {
    /// Creates the status of a link that is stale until its first contact, and after `max_silence` without one.
    #[must_use]
    pub fn new(max_silence: Duration) -> Self {
        Self {
            created: Instant::now(),
            max_silence,
            has_contact: AtomicBool::new(false),
            contact_us: AtomicI64::new(0),
            row_delay_us: AtomicU64::new(0),
            is_interrupted: AtomicBool::new(false),
        }
    }

    fn now_us(&self) -> i64 {
        self.created.elapsed().as_micros() as i64
    }

    /// Records a message from an upstream server that last heard from the origin `silence_us` ago.
    pub fn record_contact(&self, silence_us: u64) {
        self.contact_us.store(self.now_us().saturating_sub_unsigned(silence_us), Relaxed);
        self.has_contact.store(true, Relaxed);
    }

    /// Time since the origin was last known to be reachable.
    #[must_use]
    pub fn silence(&self) -> Duration {
        Duration::from_micros(self.now_us().saturating_sub(self.contact_us.load(Relaxed)).max(0).unsigned_abs())
    }

    /// Whether the stream is cut off from its origin.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        !self.has_contact.load(Relaxed) || self.silence() > self.max_silence
    }

    /// Lag behind the origin: the delay of the newest row, or the silence of a stale link.
    #[must_use]
    pub fn lag(&self) -> Duration {
        let delay = Duration::from_micros(self.row_delay_us.load(Relaxed));
        if self.is_stale() { delay.max(self.silence()) } else { delay }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_of_the_upstream_counts() {
        let (links, hour) = (UpstreamLinks::default(), Duration::from_secs(3_600));
        let link = Arc::new(UpstreamLinkStatus::new(hour));
        links.add_link(&link);
        assert_eq!(links.stale_streams(), 1);
        link.record_contact(0);
        link.row_delay_us.store(7, Relaxed);
        assert_eq!((links.stale_streams(), link.lag()), (0, Duration::from_micros(7)));
        link.record_contact(2 * hour.as_micros() as u64);
        assert!(link.is_stale() && link.lag() >= 2 * hour);
        drop(link);
        assert_eq!(links.stale_streams(), 0);
    }
}
