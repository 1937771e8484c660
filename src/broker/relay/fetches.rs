//! The page fetches of one stream that are in flight. Replays near the same offset share one, and the others run
//! concurrently.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};

use super::node::lock;

/// Maximum number of concurrent fetches per stream. Further ones wait.
const MAX_FETCHES: usize = 32;

/// Age at which a fetch no longer holds up the requests that it might answer. It doubles with each further fetch near
/// the same offset, so that a slow server is not flooded.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
const MAX_HEDGE_DOUBLINGS: usize = 5;

/// Number of rows that a page is assumed to have until a full one has been fetched.
const INITIAL_PAGE_ROWS: i64 = 1_024;

/// The first offset of a fetch, and a unique number.
type FetchKey = (i64, u64);

/// The fetches of one stream.
pub(super) struct InFlightFetches {
    /// The start time of each fetch, and a channel that closes when it ends.
    fetches: Mutex<BTreeMap<FetchKey, (Instant, watch::Receiver<()>)>>,
    next_id: AtomicU64,
    permits: Semaphore,
    /// Number of rows in the last full page.
    pub page_rows: AtomicI64,
}

impl Default for InFlightFetches {
    fn default() -> Self {
        Self {
            fetches: Mutex::default(),
            next_id: AtomicU64::new(0),
            permits: Semaphore::new(MAX_FETCHES),
            page_rows: AtomicI64::new(INITIAL_PAGE_ROWS),
        }
    }
}

/// A fetch in flight. Dropping it wakes the requests that wait for its rows.
pub(super) struct FetchGuard<'a> {
    owner: &'a InFlightFetches,
    key: FetchKey,
    _ended: watch::Sender<()>,
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        lock(&self.owner.fetches).remove(&self.key);
    }
}

impl InFlightFetches {
    /// Breaks with the result of `find` as soon as it has one. Continues with a new fetch if none that is in flight is
    /// likely to bring the row at `offset` soon.
    pub(super) async fn find_or_begin<T>(
        &self,
        offset: i64,
        find: impl Fn() -> Option<T>,
    ) -> ControlFlow<T, FetchGuard<'_>> {
        loop {
            if let Some(found) = find() {
                return ControlFlow::Break(found);
            }
            let Some((deadline, mut nearby)) = self.nearby(offset) else { break };
            let any_ended = select_all(nearby.iter_mut().map(|ended| Box::pin(ended.changed())));
            let _either_way = timeout_at(deadline, any_ended).await;
        }
        let key = (offset, self.next_id.fetch_add(1, Relaxed));
        let (sender, receiver) = watch::channel(());
        lock(&self.fetches).insert(key, (Instant::now(), receiver));
        let mut guard = FetchGuard { owner: self, key, _ended: sender, permit: None };
        // The semaphore is never closed.
        guard.permit = self.permits.acquire().await.ok();
        find().map_or(ControlFlow::Continue(guard), ControlFlow::Break)
    }

    /// Returns the fetches whose page may contain `offset` and the time until which to wait for them, unless that has
    /// passed.
    fn nearby(&self, offset: i64) -> Option<(Instant, Vec<watch::Receiver<()>>)> {
        let lowest = offset.saturating_sub(self.page_rows.load(Relaxed) - 1);
        let fetches = lock(&self.fetches);
        let nearby = fetches.range((lowest, 0)..=(offset, u64::MAX)).map(|(_, fetch)| fetch);
        let newest = nearby.clone().map(|(started, _)| *started).max()?;
        let receivers: Vec<_> = nearby.map(|(_, ended)| ended.clone()).collect();
        let deadline = newest + HEDGE_DELAY * (1 << (receivers.len() - 1).min(MAX_HEDGE_DOUBLINGS));
        (Instant::now() < deadline).then_some((deadline, receivers))
    }
}
