//! The state that a relay's streams share, and its two threads.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use streamcast_api::RequestRouter;
use streamcast_config::BrokerConfig;
use streamcast_journal::ReaderPoolHandle;
use streamcast_seek::SeekHandle;
use streamcast_session::{
    RelayInterestSender, SessionInboxMessage, ShardInterest, SharedServedStreams, StreamIndexLease,
};
use streamcast_shards::{ShardCommand, ShardInboxSender};
use streamcast_sys::{
    BackgroundNiceLevel, BudgetReservation, LogRateLimiter, MemoryConsumer, ProcessState, ThreadCpuAssignment,
    try_pin_current_thread,
};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::cache::RowCache;
use super::cursor::PAGE_BYTES;
use super::replay::RelayReader;
use super::router::RelayRouter;
use super::stream::RelayedStream;
use super::subscription::{self, SubscriptionHandle};
use super::upstream::UpstreamGroup;
use crate::broker::server::enter_background;

/// Size of the row cache: this fraction of the memory limit, within these bounds.
const CACHE_MEMORY_DIVISOR: u64 = 16;
const MIN_CACHE_BYTES: u64 = 4 << 20;
const MAX_CACHE_BYTES: u64 = 64 << 20;

/// Least number of upstream connections that are kept between the pages of replays. There may be one for each page that
/// fits in the cache, because each holds a page.
const MIN_IDLE_CURSORS: usize = 32;

/// Maximum number of concurrent upstream connections that resolve a range. Further requests wait.
const MAX_LOOKUPS: usize = 16;

/// Interval at which expired rows, snapshots, connections and streams are released.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a relay without streams checks the readiness of its upstream servers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Threads per runtime that resolve host names and read token files.
const BLOCKING_THREADS: usize = 4;

/// A message from the shards. Both kinds share a queue, so that no request for a stream follows the reuse of its index.
enum ShardMessage {
    Interest(ShardInterest),
    /// No shard has any state of the stopped stream with this index.
    IndexFreed(u32),
}

/// Everything that the tasks of a relay share.
pub(super) struct RelayNode {
    pub config: BrokerConfig,
    pub groups: Vec<Arc<UpstreamGroup>>,
    pub table: Arc<SharedServedStreams>,
    pub inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    pub process: Arc<ProcessState>,
    pub cache: RowCache,
    pub lookups: Semaphore,
    /// A permit for each upstream connection that is kept between the pages of a replay.
    pub idle_cursors: Arc<Semaphore>,
    /// Memory of all snapshots, including those that are still being sent.
    pub snapshot_bytes: Arc<AtomicU64>,
    snapshot_reservation: Mutex<BudgetReservation>,
    /// The served streams, by their index in `table`.
    pub streams: Mutex<HashMap<u32, Arc<RelayedStream>>>,
    /// Indexes in `table` that new streams can take, so that it does not grow as streams come and go.
    pub free_indexes: Mutex<Vec<u32>>,
    /// Each shard has at most two requests per stream in this queue.
    from_shards: mpsc::UnboundedSender<ShardMessage>,
    /// The subscription tasks, by stream name.
    pub subscriptions: Mutex<HashMap<String, SubscriptionHandle>>,
    /// Limits the warnings about streams that are requested but cannot be subscribed to.
    pub request_log: Mutex<LogRateLimiter>,
    /// Runs the subscriptions, on the core that a broker's writer would have.
    pub live_runtime: Handle,
    /// Runs replays, on the background cores.
    pub replay_runtime: Handle,
}

/// Locks a mutex whose contents stay consistent if a holder panics.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RelayNode {
    /// Returns the first group whose patterns match `stream`.
    pub(super) fn group_of(&self, stream: &str) -> Option<&Arc<UpstreamGroup>> {
        self.groups.iter().find(|group| group.config.matches(stream))
    }

    /// Returns the group that relays all streams. Any other would expose streams outside its patterns to a request that
    /// names none, such as a query.
    pub(super) fn unrestricted_group(&self) -> Option<&Arc<UpstreamGroup>> {
        self.groups.iter().find(|group| group.config.streams.iter().any(|pattern| pattern == "*"))
    }

    pub(super) fn stream(&self, index: u32) -> Option<Arc<RelayedStream>> {
        lock(&self.streams).get(&index).cloned()
    }

    pub(super) fn send(&self, shard: usize, message: SessionInboxMessage) {
        self.inboxes[shard].send(ShardCommand::App(message), 0);
    }

    /// Returns the lease whose last holder makes the `index` of a stopped stream reusable.
    pub(super) fn lease_index(&self, index: u32) -> StreamIndexLease {
        let sender = self.from_shards.clone();
        // Sending fails only at shutdown.
        StreamIndexLease::new(move || _ = sender.send(ShardMessage::IndexFreed(index)))
    }

    /// Charges the snapshots to the memory budget. Returns `false` if they exceed it or `max_bytes`.
    pub(super) fn charge_snapshots(&self, max_bytes: u64) -> bool {
        let bytes = self.snapshot_bytes.load(Relaxed);
        bytes <= max_bytes && lock(&self.snapshot_reservation).try_resize(bytes as usize)
    }

    async fn sweep(self: Arc<Self>) {
        let _panic_guard = self.process.panic_monitor.guard("the relay's cache");
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.cache.expire(Instant::now());
            let streams: Vec<_> = lock(&self.streams).values().cloned().collect();
            streams.iter().for_each(|stream| stream.release_expired());
            self.charge_snapshots(u64::MAX);
            subscription::release_idle(&self);
        }
    }

    /// Copies the readiness of the upstream servers while no subscription shows the state of the origin.
    async fn probe_upstream(self: Arc<Self>) {
        let (_panic_guard, upstreams) =
            (self.process.panic_monitor.guard("the relay's probe"), &self.process.upstreams);
        loop {
            let probed = self.groups.iter().filter(|_| upstreams.links().is_empty());
            let answers = join_all(probed.map(|group| group.is_any_ready())).await;
            upstreams.is_upstream_unready.store(answers.contains(&false), Relaxed);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn track_interest(self: Arc<Self>, mut requests: mpsc::UnboundedReceiver<ShardMessage>) {
        let _panic_guard = self.process.panic_monitor.guard("the relay's dispatcher");
        while let Some(message) = requests.recv().await {
            match message {
                ShardMessage::Interest(interest) => {
                    // The subscribers of a stream that has been removed are closed instead.
                    if let Some(stream) = self.stream(interest.stream) {
                        stream.set_interest(&self, interest);
                    }
                }
                ShardMessage::IndexFreed(index) => lock(&self.free_indexes).push(index),
            }
        }
    }
}

/// The source of a relay's rows. Dropping it closes the upstream connections.
pub(crate) struct RelayService {
    node: Arc<RelayNode>,
    _stop: [oneshot::Sender<()>; 2],
}

impl RelayService {
    /// Starts the threads, and subscribes to the streams that the configuration names.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub(crate) fn start(
        config: &BrokerConfig,
        groups: Vec<UpstreamGroup>,
        table: Arc<SharedServedStreams>,
        inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
        plan: &ThreadCpuAssignment,
        process: &Arc<ProcessState>,
    ) -> io::Result<Self> {
        let (core, plan) = (plan.writer, plan.clone());
        let (live_runtime, stop_live) = spawn_runtime("sc-relay", move || {
            try_pin_current_thread(&[core]);
        })?;
        let (replay_runtime, stop_replay) =
            spawn_runtime("sc-relay-replay", move || enter_background(&plan, BackgroundNiceLevel::Replay))?;
        let cache_bytes = config.memory.max_memory_bytes().unwrap_or(u64::MAX) / CACHE_MEMORY_DIVISOR;
        let cache_bytes = cache_bytes.clamp(MIN_CACHE_BYTES, MAX_CACHE_BYTES) as usize;
        let (from_shards, requests) = mpsc::unbounded_channel();
        let node = Arc::new(RelayNode {
            config: config.clone(),
            groups: groups.into_iter().map(Arc::new).collect(),
            table,
            inboxes,
            process: Arc::clone(process),
            cache: RowCache::new(cache_bytes, Arc::clone(process)),
            lookups: Semaphore::new(MAX_LOOKUPS),
            idle_cursors: Arc::new(Semaphore::new((cache_bytes / PAGE_BYTES).max(MIN_IDLE_CURSORS))),
            snapshot_bytes: Arc::default(),
            snapshot_reservation: Mutex::new(process.memory.reservation(MemoryConsumer::LatestValues)),
            streams: Mutex::default(),
            free_indexes: Mutex::default(),
            from_shards,
            subscriptions: Mutex::default(),
            request_log: Mutex::default(),
            live_runtime,
            replay_runtime,
        });
        node.live_runtime.spawn(Arc::clone(&node).track_interest(requests));
        node.replay_runtime.spawn(Arc::clone(&node).sweep());
        for name in config.relays.iter().flat_map(|relay| &relay.streams).filter(|name| !name.ends_with('*')) {
            if let Some(group) = node.group_of(name) {
                subscription::find_or_start(&node, group, name, true);
            }
        }
        process.upstreams.is_upstream_unready.store(true, Relaxed);
        node.replay_runtime.spawn(Arc::clone(&node).probe_upstream());
        Ok(Self { node, _stop: [stop_live, stop_replay] })
    }

    /// Returns the handles through which a shard reads replays and resolves ranges.
    pub(crate) fn readers(&self) -> (ReaderPoolHandle, SeekHandle) {
        let reader = Arc::new(RelayReader(Arc::clone(&self.node)));
        let waiting = Arc::clone(&self.node.process.load.replay_waiting_requests);
        let readers = ReaderPoolHandle::from_source(reader.clone(), waiting);
        (readers.clone(), SeekHandle::from_resolver(reader, readers, self.node.replay_runtime.clone()))
    }

    pub(crate) fn interest_sender(&self) -> RelayInterestSender {
        let sender = self.node.from_shards.clone();
        // Sending fails only at shutdown.
        Box::new(move |interest| _ = sender.send(ShardMessage::Interest(interest)))
    }

    pub(crate) fn directory(&self) -> Arc<dyn streamcast_session::UpstreamDirectory> {
        Arc::new(super::directory::RelayDirectory::new(Arc::clone(&self.node)))
    }

    pub(crate) fn router(&self) -> Arc<dyn RequestRouter> {
        Arc::new(RelayRouter::new(Arc::clone(&self.node)))
    }
}

/// Starts a thread that runs tasks until the returned sender is dropped.
fn spawn_runtime(name: &str, init_thread: impl FnOnce() + Send + 'static) -> io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(BLOCKING_THREADS).build()?;
    let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        init_thread();
        let _always_closed = runtime.block_on(stopped);
        runtime.shutdown_background();
    })?;
    Ok((handle, stop))
}
