//! Registry of the open server-sent event streams, so that operators can list and close them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use streamcast_session::{ConnectionRole, ConnectionSummary};
use streamcast_sys::SharedStreamState;

/// Prefix of a follower's connection id. WebSocket ids start with a shard index instead.
const ID_PREFIX: &str = "http-";

/// The clients that follow a stream as server-sent events. Its size is bounded by the connection limit.
#[derive(Default)]
pub struct FollowerRegistry {
    last_id: AtomicU64,
    open: Mutex<HashMap<u64, Arc<Follower>>>,
}

/// The connection that carries an event stream.
pub trait FollowerConnection: Send + Sync {
    /// The client's address, if it has one.
    fn peer(&self) -> Option<SocketAddr>;

    /// Makes the connection close soon.
    fn request_close(&self);
}

/// State of one event stream.
struct Follower {
    connection: Arc<dyn FollowerConnection>,
    principal: Option<String>,
    stream: Arc<SharedStreamState>,
    filter: Option<String>,
    /// Offset from which rows remain to be read.
    next: AtomicI64,
}

/// Keeps a follower in the registry until it is dropped.
pub struct FollowerRegistration {
    registry: Arc<FollowerRegistry>,
    id: u64,
    follower: Arc<Follower>,
}

impl FollowerRegistry {
    /// Registers an event stream on `connection` that continues at the offset `next`.
    pub fn register(
        self: &Arc<Self>,
        connection: Arc<dyn FollowerConnection>,
        principal: Option<String>,
        stream: Arc<SharedStreamState>,
        filter: Option<&str>,
        next: i64,
    ) -> FollowerRegistration {
        let filter = filter.map(ConnectionSummary::shorten_filter);
        let follower = Arc::new(Follower { connection, principal, stream, filter, next: AtomicI64::new(next) });
        let id = self.last_id.fetch_add(1, Relaxed) + 1;
        self.open().insert(id, Arc::clone(&follower));
        FollowerRegistration { registry: Arc::clone(self), id, follower }
    }

    /// Returns the `limit` followers of one or all streams that lag the most, and the number of all of them.
    #[must_use]
    pub fn list(&self, stream: Option<&str>, limit: usize) -> (Vec<ConnectionSummary>, usize) {
        let mut found: Vec<_> = self.open().iter().map(|(id, follower)| (*id, Arc::clone(follower))).collect();
        found.retain(|(_, follower)| stream.is_none_or(|name| name == follower.stream.name));
        found.sort_by_cached_key(|(_, follower)| Reverse(follower.lag()));
        (found.iter().take(limit).map(|(id, follower)| follower.describe(*id)).collect(), found.len())
    }

    /// Closes the follower's connection and returns its description, or `None` if `id` names no open follower.
    pub fn close(&self, id: &str) -> Option<ConnectionSummary> {
        let id = id.strip_prefix(ID_PREFIX)?.parse().ok()?;
        let follower = self.open().remove(&id)?;
        follower.connection.request_close();
        Some(follower.describe(id))
    }

    fn open(&self) -> MutexGuard<'_, HashMap<u64, Arc<Follower>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Follower {
    fn lag(&self) -> u64 {
        self.stream.rows_between(self.next.load(Relaxed), self.stream.end_offset.load(Acquire)) as u64
    }

    fn describe(&self, id: u64) -> ConnectionSummary {
        ConnectionSummary {
            id: format!("{ID_PREFIX}{id}"),
            address: self.connection.peer(),
            principal: self.principal.clone(),
            role: ConnectionRole::Follower,
            stream: self.stream.name.clone(),
            filter: self.filter.clone(),
            offset: Some(self.next.load(Relaxed)),
            lag: Some(self.lag()),
        }
    }
}

impl FollowerRegistration {
    /// Records that all rows below the offset `next` have been read.
    pub fn advance(&self, next: i64) {
        self.follower.next.store(next, Relaxed);
    }
}

impl Drop for FollowerRegistration {
    fn drop(&mut self) {
        self.registry.open().remove(&self.id);
    }
}
