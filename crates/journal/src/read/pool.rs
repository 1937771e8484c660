//! The reader pool, which serves replays from its own threads and connections, one short transaction per request.
//!
//! A replay requests one page at a time through a [fair queue](super::fair_queue). Replays therefore share the threads,
//! and none holds a transaction that would block a WAL reset. Rows that exist only in an object store are read by
//! separate remote threads, so an unresponsive bucket does not delay local reads. The remote threads also take over
//! when all local threads are stalled, for example on a hung mount.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use rusqlite::Connection;
use streamcast_proto::{ReplayDecision, ReplayStartRequest};
use streamcast_sys::ProcessState;

use super::archive::RowArchive;
use super::encoder::PageEncoder;
use super::erasures::{self, ErasurePage, ErasureQuery};
use super::fair_queue::{FairQueue, ReadRequestQueueKey, RemoteReadConcurrencyLimiter};
use super::page::{self, PageReadError};
use super::page_cache::{CACHE_TTL, ReplayPageCache};
use super::page_job::{PageSource, QueuedPageRequest};
use super::request::ReplayPageRequest;
use super::source::{PendingPage, ReplaySource};
use crate::error::JournalError;
use crate::storage::database;

/// Number of threads for object store reads. They spend most of their time blocked.
const REMOTE_THREADS: usize = 4;

/// Limit per remote location, so that one unresponsive bucket cannot occupy all remote threads.
const REMOTE_THREADS_PER_LOCATION: usize = REMOTE_THREADS - 1;

/// Maximum time that shutdown waits for remote threads that are blocked on an object store.
const REMOTE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which local reader threads count as stalled, for shutdown and for takeover. Sealed files may be on a hung
/// mount.
const LOCAL_STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Interval at which remote threads poll the queue of stalled local threads.
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of queued read requests. Each replay has at most one.
pub(crate) const MAX_QUEUED_READS: usize = 65_536;

/// Queue length from which the reader pool counts as the bottleneck for replays.
const BUSY_REQUESTS: usize = 64;

/// Requests that scan at most this many rows are scheduled as short requests.
const SHORT_ROWS: usize = 1_000;

/// Minimum number of queued requests for nearby offsets at which a filtered replay reads an unfiltered page into the
/// shared cache. With fewer, filtering directly is faster.
const SHARED_READ_MIN_PEERS: usize = 4;

/// Maximum offset distance at which two replay requests may share a cached page. Only the next
/// [`SHARED_READ_LOOKAHEAD`] queued requests are compared.
const SHARED_READ_MAX_DISTANCE: u64 = 4_096;
const SHARED_READ_LOOKAHEAD: usize = 1_024;

/// Error text for requests that arrive after shutdown has begun.
const CLOSED_MESSAGE: &str = "the journal is closed";

/// Error text for requests beyond [`MAX_QUEUED_READS`].
const OVERLOADED_MESSAGE: &str = "too many queued replay requests";

/// A request in the queue of the reader pool.
enum ReaderRequest {
    Stop,
    Resolve {
        stream: u32,
        request: ReplayStartRequest,
        requester: Weak<()>,
        reply: Box<dyn FnOnce(ReplayDecision) + Send>,
    },
    Page(QueuedPageRequest),
    Erasures(ErasureQuery, Box<dyn FnOnce(Option<ErasurePage>) + Send>),
}

impl ReaderRequest {
    fn is_abandoned(&self) -> bool {
        match self {
            Self::Resolve { requester, .. } | Self::Page(QueuedPageRequest { requester: Some(requester), .. }) => {
                requester.strong_count() == 0
            }
            Self::Page(_) | Self::Erasures(..) | Self::Stop => false,
        }
    }

    fn has_peers(&self, fair_queue: &FairQueue<Self>) -> bool {
        let Self::Page(QueuedPageRequest { from, filter: Some(_), budget: None, .. }) = self else { return false };
        let is_near = |other: &&Self| match other {
            Self::Page(other) => other.budget.is_none() && other.from.abs_diff(*from) <= SHARED_READ_MAX_DISTANCE,
            _ => false,
        };
        fair_queue
            .waiting_in(self.lane())
            .take(SHARED_READ_LOOKAHEAD)
            .filter(is_near)
            .nth(SHARED_READ_MIN_PEERS - 1)
            .is_some()
    }

    fn lane(&self) -> ReadRequestQueueKey {
        let page = match self {
            Self::Stop => return ReadRequestQueueKey::default(),
            Self::Resolve { stream, .. } | Self::Erasures(ErasureQuery { stream, .. }, _) => {
                return ReadRequestQueueKey { stream: *stream, ..ReadRequestQueueKey::default() };
            }
            Self::Page(page) => page,
        };
        let is_short = page.until.abs_diff(page.from) <= SHORT_ROWS as u64
            || (page.filter.is_none() && page.budget.is_some_and(|remaining| remaining.rows <= SHORT_ROWS));
        ReadRequestQueueKey { is_long: !is_short, stream: page.stream, is_filtered: page.filter.is_some() }
    }
}

/// Request queue of a group of reader threads. Only those threads lock it; requesters use the channel.
struct ReaderRequestQueue {
    incoming: Receiver<ReaderRequest>,
    fair_queue: FairQueue<ReaderRequest>,
    /// Time at which a reader thread last took a request from this queue. Used to detect stalled reader threads.
    last_dequeue: Instant,
    /// Queue of the local reader threads. The object store reader threads take over its requests while all local
    /// threads are stalled.
    backup_for: Weak<Mutex<Self>>,
}

impl ReaderRequestQueue {
    fn shared(backup_for: Weak<Mutex<Self>>) -> (Sender<ReaderRequest>, Arc<Mutex<Self>>) {
        let (sender, incoming) = unbounded();
        (
            sender,
            Arc::new(Mutex::new(Self {
                incoming,
                fair_queue: FairQueue::new(),
                last_dequeue: Instant::now(),
                backup_for,
            })),
        )
    }

    /// Fails over from stalled reader threads: if no request has been taken from `queue` for too long, moves its
    /// requests to `others` and returns true.
    fn take_over(queue: &Mutex<Self>, others: &mut FairQueue<ReaderRequest>) -> bool {
        // Treat a locked queue as healthy: an idle reader thread holds the lock while it waits for requests, so at
        // least one thread is not stalled.
        let stuck = queue.try_lock().ok().filter(|queue| queue.last_dequeue.elapsed() >= LOCAL_STALL_TIMEOUT);
        let Some(mut stuck) = stuck else { return false };
        let Self { incoming, fair_queue, .. } = &mut *stuck;
        let waiting: Vec<_> = std::iter::from_fn(|| fair_queue.pop()).chain(incoming.try_iter()).collect();
        for request in waiting {
            let next = if matches!(request, ReaderRequest::Stop) { &mut *fair_queue } else { &mut *others };
            next.push(request.lane(), request);
        }
        true
    }

    /// Blocks until the next read request is available, after charging the previous read's duration to the fair queue.
    /// Expires cached replay pages while waiting. Also returns whether enough queued requests have nearby offsets to
    /// share a cached page. Returns `None` once all senders are gone.
    fn next(
        queue: &Mutex<Self>,
        (lane, elapsed): (ReadRequestQueueKey, Duration),
        cache: &ReplayPageCache,
    ) -> Option<(ReaderRequest, bool)> {
        let Self { incoming, fair_queue, last_dequeue, backup_for } =
            &mut *queue.lock().unwrap_or_else(PoisonError::into_inner);
        fair_queue.charge(lane, elapsed);
        incoming.try_iter().for_each(|request| fair_queue.push(request.lane(), request));
        loop {
            cache.expire(Instant::now());
            let is_taking_over = backup_for.upgrade().is_some_and(|other| Self::take_over(&other, fair_queue));
            let timeout = if is_taking_over { TAKEOVER_INTERVAL } else { CACHE_TTL };
            match fair_queue.pop().map_or_else(|| incoming.recv_timeout(timeout), Ok) {
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
                Ok(request) => {
                    *last_dequeue = Instant::now();
                    let has_peers = request.has_peers(fair_queue);
                    return Some((request, has_peers));
                }
            }
        }
    }
}

impl Drop for ReaderRequestQueue {
    fn drop(&mut self) {
        std::iter::from_fn(|| self.fair_queue.pop()).for_each(|request| reject(request, CLOSED_MESSAGE));
    }
}

/// Thread pool that serves replays. Dropping it stops the threads and rejects queued requests.
pub struct ReaderPool {
    handle: ReaderPoolHandle,
    threads: Vec<JoinHandle<()>>,
    remote_threads: Vec<JoinHandle<()>>,
    /// Set when the reader pool shuts down, after which all read requests are rejected.
    closing: Arc<AtomicBool>,
}

impl std::fmt::Debug for ReaderPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaderPool").field("threads", &self.threads.len()).finish_non_exhaustive()
    }
}

/// Cloneable, non-blocking handle for submitting requests to a [`ReaderPool`] or a [`ReplaySource`].
#[derive(Clone)]
pub struct ReaderPoolHandle {
    backend: ReaderBackend,
    waiting: Arc<AtomicUsize>,
}

#[derive(Clone)]
enum ReaderBackend {
    Pool(Sender<ReaderRequest>),
    Source(Arc<dyn ReplaySource>),
}

impl std::fmt::Debug for ReaderPoolHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReaderPoolHandle").field("waiting", &self.waiting).finish_non_exhaustive()
    }
}

impl ReaderPool {
    /// Starts `threads` local readers (at least one) and the remote readers for the journal at `path`. Evicted rows are
    /// read from `archive`. Each thread first calls `on_thread_start`, for example to set its CPU affinity.
    ///
    /// # Errors
    /// Fails if the journal cannot be opened or a thread cannot be spawned.
    pub fn start(
        path: &Path,
        archive: &Arc<dyn RowArchive>,
        threads: usize,
        on_thread_start: impl Fn() + Clone + Send + 'static,
        process: Arc<ProcessState>,
    ) -> Result<Self, JournalError> {
        let (requests, queue) = ReaderRequestQueue::shared(Weak::new());
        let (to_remote, remote_queue) = ReaderRequestQueue::shared(Arc::downgrade(&queue));
        let waiting = Arc::clone(&process.load.replay_waiting_requests);
        let closing = Arc::new(AtomicBool::new(false));
        let handle = ReaderPoolHandle { backend: ReaderBackend::Pool(requests), waiting: Arc::clone(&waiting) };
        let mut readers =
            Self { handle, threads: Vec::new(), remote_threads: Vec::new(), closing: Arc::clone(&closing) };
        let cache = Arc::new(ReplayPageCache::new(Arc::clone(&process)));
        let limiter = Arc::new(Mutex::new(RemoteReadConcurrencyLimiter::new(REMOTE_THREADS_PER_LOCATION)));
        let reader = |connection, queue: &Arc<Mutex<ReaderRequestQueue>>, remote| ReaderThread {
            path: path.to_owned(),
            archive: Arc::clone(archive),
            connection,
            queue: Arc::clone(queue),
            remote_sender: remote,
            limiter: Arc::clone(&limiter),
            cache: Arc::clone(&cache),
            closing: Arc::clone(&closing),
            waiting: Arc::clone(&waiting),
            process: Arc::clone(&process),
        };
        let start = |name: String, reader: ReaderThread| {
            let on_thread_start = on_thread_start.clone();
            let run = move || {
                on_thread_start();
                reader.run();
            };
            let started = std::thread::Builder::new().name(name.clone()).spawn(run);
            started.map_err(|source| JournalError::ThreadSpawn { name, source })
        };
        for index in 0..threads.max(1) {
            let connection = database::open_reader(path)
                .map_err(|source| JournalError::sql("open the file for reading", path, source))?;
            let reader = reader(Some(connection), &queue, Some(to_remote.clone()));
            readers.threads.push(start(format!("sc-reader-{index}"), reader)?);
        }
        for index in 0..REMOTE_THREADS {
            // The threads that read from object stores start without a SQLite connection and open one on first use.
            readers.remote_threads.push(start(format!("sc-far-{index}"), reader(None, &remote_queue, None))?);
        }
        Ok(readers)
    }

    /// Returns a handle for submitting read requests to the reader pool.
    #[must_use]
    pub fn handle(&self) -> ReaderPoolHandle {
        self.handle.clone()
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        self.closing.store(true, Relaxed);
        for _ in &self.threads {
            self.handle.send(ReaderRequest::Stop);
        }
        if wait_for_exit(&self.threads, LOCAL_STALL_TIMEOUT) {
            // The object store reader threads stop once the local reader threads have exited. Wait only briefly for
            // them, so that an unresponsive bucket cannot block shutdown.
            wait_for_exit(&self.remote_threads, REMOTE_SHUTDOWN_TIMEOUT);
        } else {
            tracing::warn!("a reader thread is blocked on an unresponsive disk; shutting down without it");
        }
    }
}

/// Waits up to `timeout` for all `threads` to exit, and returns whether they did. Panics were already printed and are
/// ignored.
fn wait_for_exit(threads: &[JoinHandle<()>], timeout: Duration) -> bool {
    let until = Instant::now() + timeout;
    while !threads.iter().all(JoinHandle::is_finished) {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    true
}

impl ReaderPoolHandle {
    /// Creates a handle whose requests go to `source`, which counts the unanswered ones in `waiting`. It has no erasure
    /// markers.
    #[must_use]
    pub fn from_source(source: Arc<dyn ReplaySource>, waiting: Arc<AtomicUsize>) -> Self {
        Self { backend: ReaderBackend::Source(source), waiting }
    }

    /// Resolves the start offset of a replay (docs/reference/protocol.md, "Replay") and calls `reply` once, normally on
    /// a reader thread. Dropping the returned token cancels the lookup, which may have to sum over all holes.
    #[must_use]
    pub fn resolve(
        &self,
        stream: u32,
        request: ReplayStartRequest,
        reply: Box<dyn FnOnce(ReplayDecision) + Send>,
    ) -> Arc<()> {
        let requester = Arc::new(());
        self.send(ReaderRequest::Resolve { stream, request, requester: Arc::downgrade(&requester), reply });
        requester
    }

    /// Whether so many requests are queued that the readers are the bottleneck.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.waiting.load(Relaxed) >= BUSY_REQUESTS
    }

    /// Queues a request for one page.
    pub fn page<E: PageEncoder>(&self, request: ReplayPageRequest<E>) {
        self.send(ReaderRequest::Page(request.into()));
    }

    /// Queues a request for erasure markers. `reply` is called once, with `None` if they cannot be read.
    pub fn erasures(&self, query: ErasureQuery, reply: Box<dyn FnOnce(Option<ErasurePage>) + Send>) {
        self.send(ReaderRequest::Erasures(query, reply));
    }

    fn send(&self, request: ReaderRequest) {
        match (&self.backend, request) {
            (ReaderBackend::Pool(requests), request) => self.enqueue(requests, request),
            (ReaderBackend::Source(_), request) if self.waiting.load(Relaxed) >= MAX_QUEUED_READS => {
                reject(request, OVERLOADED_MESSAGE);
            }
            (ReaderBackend::Source(source), ReaderRequest::Resolve { stream, request, requester, reply }) => {
                source.resolve(stream, request, requester, reply);
            }
            (ReaderBackend::Source(source), ReaderRequest::Page(page)) => source.read(PendingPage(page)),
            (ReaderBackend::Source(_), request) => reject(request, "there is no journal"),
        }
    }

    fn enqueue(&self, requests: &Sender<ReaderRequest>, request: ReaderRequest) {
        let waiting = self.waiting.fetch_add(1, Relaxed);
        if waiting >= MAX_QUEUED_READS && !matches!(request, ReaderRequest::Stop) {
            self.waiting.fetch_sub(1, Relaxed);
            reject(request, OVERLOADED_MESSAGE);
            return;
        }
        if let Err(rejected) = requests.send(request) {
            reject(rejected.0, CLOSED_MESSAGE);
        }
    }
}

fn reject(request: ReaderRequest, reason: &str) {
    match request {
        ReaderRequest::Stop => {}
        ReaderRequest::Resolve { reply, .. } => reply(ReplayDecision::Failed(reason.to_owned())),
        ReaderRequest::Page(request) => request.job.reply(Err(reason.to_owned())),
        ReaderRequest::Erasures(_, reply) => reply(None),
    }
}

/// State of one local or remote reader thread.
struct ReaderThread {
    path: PathBuf,
    archive: Arc<dyn RowArchive>,
    /// The reader thread's SQLite connection. Opened on demand, and dropped after an error.
    connection: Option<Connection>,
    queue: Arc<Mutex<ReaderRequestQueue>>,
    /// Channel on which a local reader thread forwards requests to the threads that read from object stores; `None` on
    /// those threads.
    remote_sender: Option<Sender<ReaderRequest>>,
    /// Limits the number of remote threads per location.
    limiter: Arc<Mutex<RemoteReadConcurrencyLimiter<ReaderRequest>>>,
    cache: Arc<ReplayPageCache>,
    closing: Arc<AtomicBool>,
    waiting: Arc<AtomicUsize>,
    process: Arc<ProcessState>,
}

impl ReaderThread {
    fn run(mut self) {
        let _panic_guard = self.process.panic_monitor.guard("journal reader");
        let mut last = (ReadRequestQueueKey::default(), Duration::ZERO);
        while let Some((request, has_peers)) = ReaderRequestQueue::next(&self.queue, last, &self.cache) {
            last = match &request {
                ReaderRequest::Stop => break,
                ReaderRequest::Page(page) if self.remote_sender.is_none() => {
                    self.serve_remote(&self.archive.remote_location(page.stream, page.from), request)
                }
                _ => self.serve(request, has_peers),
            };
        }
    }

    /// Serves a read `request` for the object store `location`, and then the requests waiting for the same location. If
    /// the maximum number of threads is already reading from it, queues `request` instead.
    fn serve_remote(&mut self, location: &str, request: ReaderRequest) -> (ReadRequestQueueKey, Duration) {
        let limiter = Arc::clone(&self.limiter);
        let limiter = || limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let mut last = (request.lane(), Duration::ZERO);
        let mut next = limiter().enter(location, last.0, request);
        while let Some(request) = next {
            last = self.serve(request, false);
            next = limiter().next(location, last);
        }
        last
    }

    /// Serves one read request, and returns its scheduling key and duration for the fair queue's accounting.
    fn serve(&mut self, request: ReaderRequest, has_peers: bool) -> (ReadRequestQueueKey, Duration) {
        self.waiting.fetch_sub(1, Relaxed);
        let (lane, started) = (request.lane(), Instant::now());
        match request {
            request if self.closing.load(Relaxed) => reject(request, CLOSED_MESSAGE),
            request if request.is_abandoned() => reject(request, "the request was cancelled"),
            ReaderRequest::Stop => {}
            ReaderRequest::Resolve { stream, request, reply, .. } => {
                let archive = Arc::clone(&self.archive);
                let resolution =
                    self.with_connection(stream, |connection| page::resolve(connection, &*archive, stream, &request));
                reply(resolution.unwrap_or_else(ReplayDecision::Failed));
            }
            ReaderRequest::Page(request) => self.read_page(request, has_peers),
            ReaderRequest::Erasures(query, reply) => {
                reply(self.with_connection(query.stream, |connection| Ok(erasures::read(connection, &query)?)).ok());
            }
        }
        (lane, started.elapsed())
    }

    /// Reads one replay page and passes it to the request's callback. If the rows are only in an object store, a local
    /// reader thread forwards the request to the object store reader threads instead.
    fn read_page(&mut self, mut request: QueuedPageRequest, has_peers: bool) {
        let QueuedPageRequest { stream, from, until, max_bytes, budget, .. } = request;
        let (generation, filter) = (self.archive.generation(stream), request.filter.as_ref());
        let query = page::ReplayPageQuery { stream, generation, from, until, max_bytes, budget, filter };
        let (archive, cache) = (Arc::clone(&self.archive), Arc::clone(&self.cache));
        let (local_only, is_contended) = (self.remote_sender.is_some(), self.waiting.load(Relaxed) > 0);
        let extent = self.with_connection(stream, |connection| {
            let (archive, cache) = (&*archive, &*cache);
            request.job.read(PageSource { connection, archive, cache, local_only, is_contended, has_peers }, &query)
        });
        let outcome = match (extent.transpose(), &self.remote_sender) {
            (Some(outcome), _) => outcome,
            (None, Some(remote)) => {
                self.waiting.fetch_add(1, Relaxed);
                if let Err(rejected) = remote.send(ReaderRequest::Page(request)) {
                    reject(rejected.0, CLOSED_MESSAGE);
                }
                return;
            }
            (None, None) => Err("no reader is available for remote rows".to_owned()),
        };
        if let Ok(extent) = &outcome {
            self.process.metrics.writer.replay_pages_total.fetch_add(1, Relaxed);
            self.process.metrics.writer.replay_rows_total.fetch_add(u64::from(extent.rows), Relaxed);
        }
        request.job.reply(outcome);
    }

    /// Runs `operation` on this thread's connection, which is reopened after a SQLite error. A panic fails only the
    /// current request, because other replays depend on this thread.
    fn with_connection<T>(
        &mut self,
        stream: u32,
        operation: impl FnOnce(&Connection) -> Result<T, PageReadError>,
    ) -> Result<T, String> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => database::open_reader(&self.path).map_err(|error| error.to_string())?,
        };
        let explain = |error| page::explain_deleted_stream(&connection, stream, error);
        let result = catch_unwind(AssertUnwindSafe(|| operation(&connection).map_err(explain)));
        let answer = result.map_err(|_| "the reader panicked; see the broker's standard error".to_owned())?;
        if let Err(PageReadError::Sql(error)) = &answer {
            tracing::error!(%error, journal = %self.path.display(), "cannot read the journal");
        } else {
            self.connection = Some(connection);
        }
        answer.map_err(|error| error.to_string())
    }
}
