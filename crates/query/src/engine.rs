//! Runs queries on a dedicated runtime, under shared limits.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use streamcast_sys::{SharedMemoryBudget, throttle};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep, sleep_until, timeout, timeout_at};

use crate::error::QueryError;
use crate::output::{OutputFormat, ResultEncoder, split_batch};
use crate::replay::{MergedReplay, MergedRows};
use crate::sandbox::{CancellationToken, QueryControl, QueryHeap};
use crate::scan::FileCache;
use crate::session::SessionTemplate;
use crate::source::StreamSource;

/// Stack size of the engine's threads. Planning recurses once per level of an expression or plan, and the limits on
/// statements keep it far below this size. Only the pages that are used take memory.
const STACK_BYTES: usize = 128 << 20;

/// Time for which a query waits for another to end before it is refused.
const ADMISSION_WAIT: Duration = Duration::from_secs(1);

/// A merged replay waits for its client for this many times as long as it took to start, which bounds the cost of
/// starting it again.
const REPLAY_WAIT_FACTOR: u32 = 4;

/// Output is sent once it reaches this size, so a smaller result is one chunk or an error.
const CHUNK_BYTES: usize = 64 << 10;

/// Upper bound of the timeout, which keeps the deadline representable.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// Resource limits of a [`QueryEngine`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryLimits {
    /// Memory for the sorts, joins, aggregations and windows of all running queries. Default: 512 MiB.
    pub memory_bytes: usize,
    /// Directory for data that exceeds the memory limit, created by the first query. The engine uses a subdirectory,
    /// which remains if the process is killed. Default: `None`, which makes such queries fail.
    pub spill_directory: Option<PathBuf>,
    /// Total size of the spill files. Default: 4 GiB.
    pub max_spill_bytes: u64,
    /// Time from the start of a query until its last chunk is produced. Default: 60 s.
    pub timeout: Duration,
    /// Number of queries that run at once. A further query waits for up to a second. Default: 4.
    pub max_concurrent: usize,
    /// Degree of parallelism of one query. Default: 1.
    pub threads: usize,
    /// Size of the cache of Parquet footers, which evicts the least recently used. Default: 32 MiB.
    pub footer_cache_bytes: usize,
}

impl Default for QueryLimits {
    fn default() -> Self {
        Self {
            memory_bytes: 512 << 20,
            spill_directory: None,
            max_spill_bytes: 4 << 30,
            timeout: Duration::from_secs(60),
            max_concurrent: 4,
            threads: 1,
            footer_cache_bytes: 32 << 20,
        }
    }
}

type StreamCheck = Arc<dyn Fn(&str, bool) -> bool + Send + Sync>;

/// One SQL statement and its options.
#[derive(Clone)]
pub struct QueryRequest {
    /// A query, `EXPLAIN`, `DESCRIBE` or `SHOW TABLES` (docs/reference/sql.md).
    pub sql: String,
    /// If set, it takes the place of the statement.
    pub replay: Option<MergedReplay>,
    /// The values of `$1`, `$2` and so on (docs/reference/sql.md#parameters).
    pub parameters: Vec<serde_json::Value>,
    /// Whether to plan the statement without running it. The result then has no rows, and begins with a column for
    /// each parameter. Values may be missing.
    pub describes: bool,
    /// The value of `current_user`.
    pub user: String,
    /// The value of `current_database()`.
    pub database: String,
    /// Encoding of the result.
    pub format: OutputFormat,
    /// Highest offset that the query sees, in every table.
    pub as_of_offset: Option<i64>,
    /// Highest stamp that the query sees, in Unix microseconds.
    pub as_of_ts_us: Option<i64>,
    /// SQL condition that narrows every table to the rows that satisfy it. Unlike `sql`, it must be trusted text.
    pub row_condition: Option<String>,
    /// Returns whether the caller may read the stream of the given name, which need not exist.
    /// The flag is false if the engine only lists or resolves names.
    pub may_read: StreamCheck,
}

impl QueryRequest {
    /// Creates a request that may read all rows of all streams.
    pub fn new(sql: impl Into<String>, format: OutputFormat) -> Self {
        Self {
            sql: sql.into(),
            replay: None,
            parameters: Vec::new(),
            describes: false,
            user: "streamcast".to_owned(),
            database: "streamcast".to_owned(),
            format,
            as_of_offset: None,
            as_of_ts_us: None,
            row_condition: None,
            may_read: Arc::new(|_, _| true),
        }
    }
}

/// Resource usage of a [`QueryEngine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QueryEngineStats {
    /// Queries that are running, including cancelled ones that have not stopped yet.
    pub running: usize,
    /// Maximum number of running queries.
    pub max_running: usize,
    /// Part of [`QueryLimits::memory_bytes`] that is in use.
    pub memory_bytes: usize,
    /// Size of the cached Parquet footers.
    pub footer_cache_bytes: usize,
    /// Total bytes read from Parquet files.
    pub bytes_read: u64,
}

/// Executes SQL. It starts its threads at the first query, and may be used and dropped on any runtime.
pub struct QueryEngine {
    resources: Arc<EngineResources>,
    on_thread_start: Arc<dyn Fn() + Send + Sync>,
    budget: Arc<SharedMemoryBudget>,
    runtime: Mutex<Option<Arc<EngineRuntime>>>,
}

/// State that all queries of an engine share.
struct EngineResources {
    limits: QueryLimits,
    slots: Arc<Semaphore>,
    files: Arc<FileCache>,
    template: OnceCell<SessionTemplate>,
}

impl EngineResources {
    async fn template(&self) -> Result<&SessionTemplate, QueryError> {
        self.template.get_or_try_init(|| async { SessionTemplate::new(&self.limits) }).await
    }
}

/// A runtime whose drop does not block, so that it can be dropped on another runtime.
struct EngineRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Drop for EngineRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A chunk of output, or `None` after the last one.
type OutputMessage = Result<Option<Bytes>, QueryError>;

impl QueryEngine {
    /// Creates an idle engine.
    #[must_use]
    pub fn new(mut limits: QueryLimits) -> Self {
        limits.threads = limits.threads.max(1);
        limits.max_concurrent = limits.max_concurrent.min(Semaphore::MAX_PERMITS);
        let resources = EngineResources {
            slots: Arc::new(Semaphore::new(limits.max_concurrent)),
            files: Arc::new(FileCache::new(limits.footer_cache_bytes)),
            template: OnceCell::new(),
            limits,
        };
        Self {
            resources: Arc::new(resources),
            on_thread_start: Arc::new(|| {}),
            budget: Arc::default(),
            runtime: Mutex::new(None),
        }
    }

    /// Sets a function that each of the engine's threads calls first, for example to set its affinity and priority.
    #[must_use]
    pub fn on_thread_start(self, hook: impl Fn() + Send + Sync + 'static) -> Self {
        Self { on_thread_start: Arc::new(hook), ..self }
    }

    /// Makes queries draw from `budget`. Their allocations count only if the global allocator is
    /// [`AccountingAllocator`](streamcast_sys::AccountingAllocator).
    #[must_use]
    pub fn with_memory_budget(self, budget: Arc<SharedMemoryBudget>) -> Self {
        Self { budget, ..self }
    }

    /// Starts a query and waits for the first chunk of its result. Dropping the future cancels the query.
    ///
    /// # Errors
    /// Any [`QueryError`] that occurs before the first chunk. Later errors come from the [`QueryOutput`].
    pub async fn execute(
        &self,
        source: Arc<dyn StreamSource>,
        request: QueryRequest,
    ) -> Result<QueryOutput, QueryError> {
        let mut output = self.spawn(source, request)?;
        output.first = output.next().await.transpose()?;
        Ok(output)
    }

    /// Returns the current resource usage.
    #[must_use]
    pub fn stats(&self) -> QueryEngineStats {
        let resources = &self.resources;
        QueryEngineStats {
            running: resources.limits.max_concurrent - resources.slots.available_permits(),
            max_running: resources.limits.max_concurrent,
            memory_bytes: resources.template.get().map_or(0, SessionTemplate::reserved_bytes),
            footer_cache_bytes: resources.files.size_bytes(),
            bytes_read: resources.files.bytes_read.load(Relaxed),
        }
    }

    /// Returns the engine's runtime, and starts it if necessary. Its threads have the stack that planning needs.
    ///
    /// # Errors
    /// Fails if the threads cannot be started.
    pub fn runtime_handle(&self) -> Result<Handle, QueryError> {
        Ok(self.runtime()?.handle.clone())
    }

    pub(crate) async fn template(&self) -> Result<&SessionTemplate, QueryError> {
        self.resources.template().await
    }

    pub(crate) fn limits(&self) -> &QueryLimits {
        &self.resources.limits
    }

    pub(crate) fn files(&self) -> &Arc<FileCache> {
        &self.resources.files
    }

    /// Returns the control of work that has the memory limits of a query, but neither a timeout nor a slot.
    pub(crate) fn unlimited_control(&self) -> Arc<QueryControl> {
        let cancellation = CancellationToken::new(std::time::Instant::now() + 100 * MAX_TIMEOUT, MAX_TIMEOUT);
        Arc::new(QueryControl::new(cancellation.into(), QueryHeap::new(&self.budget, self.limits()).into(), None))
    }

    fn spawn(&self, source: Arc<dyn StreamSource>, request: QueryRequest) -> Result<QueryOutput, QueryError> {
        let runtime = self.runtime()?;
        let resources = self.resources.clone();
        let timeout = resources.limits.timeout;
        let deadline = Instant::now() + timeout.min(MAX_TIMEOUT);
        let cancellation = Arc::new(CancellationToken::new(deadline.into_std(), timeout));
        let (sender, receiver) = mpsc::channel(2);
        let token = cancellation.clone();
        let heap = Arc::new(QueryHeap::new(&self.budget, &resources.limits));
        let work = async move {
            let mut query = pin!(run_query(&resources, &*source, &request, (&token, &heap), &sender));
            let query = AssertUnwindSafe(poll_fn(|context| heap.charge(|| query.as_mut().poll(context))));
            let outcome = query.catch_unwind().await.unwrap_or_else(|panic| Err(QueryError::from_panic(&*panic)));
            // Stop the tasks of other partitions, which a `LIMIT` or an error may have left running.
            token.cancel();
            let _ = sender.send(outcome.map(|()| None)).await;
        };
        // Timers belong to the runtime on which they are created, which must not be the caller's.
        let task = runtime.handle.spawn(async move { timeout_at(deadline, work).await });
        let deadline = {
            let _context = runtime.handle.enter();
            Box::pin(sleep_until(deadline))
        };
        Ok(QueryOutput {
            first: None,
            receiver: Some(receiver),
            deadline,
            timeout,
            cancellation,
            task: task.abort_handle(),
            _runtime: runtime,
        })
    }

    fn runtime(&self) -> Result<Arc<EngineRuntime>, QueryError> {
        let mut started = self.runtime.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(runtime) = &*started {
            return Ok(runtime.clone());
        }
        let (limits, hook) = (&self.resources.limits, self.on_thread_start.clone());
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        // A join can occupy a worker without yielding. The spare workers keep timers and other queries running.
        builder.worker_threads(limits.threads + limits.max_concurrent.min(16));
        builder.thread_name("query").thread_stack_size(STACK_BYTES).on_thread_start(move || hook()).enable_all();
        let runtime = catch_unwind(AssertUnwindSafe(|| builder.build()))
            .map_err(|_| QueryError::Internal("cannot start threads".to_owned()))?
            .map_err(|error| QueryError::Internal(error.to_string()))?;
        let runtime = EngineRuntime { handle: runtime.handle().clone(), runtime: Some(runtime) };
        Ok(started.insert(Arc::new(runtime)).clone())
    }
}

async fn run_query(
    resources: &EngineResources,
    source: &dyn StreamSource,
    request: &QueryRequest,
    (cancellation, heap): (&Arc<CancellationToken>, &Arc<QueryHeap>),
    sender: &mpsc::Sender<OutputMessage>,
) -> Result<(), QueryError> {
    let limits = &resources.limits;
    let slot = timeout(ADMISSION_WAIT, resources.slots.clone().acquire_owned()).await;
    let busy = || QueryError::Busy(format!("{} queries are already running", limits.max_concurrent));
    let slot = slot.ok().and_then(Result::ok).ok_or_else(busy)?;
    let control = Arc::new(QueryControl::new(cancellation.clone(), heap.clone(), Some(slot)));
    let template = resources.template().await?;
    if let Some(replay) = &request.replay {
        let started = Instant::now();
        let rows = MergedRows::open(replay, request, (template, source, &resources.files), &control).await?;
        return send_replay((rows, control), replay.may_stop_early.then_some(started), sender).await;
    }
    let mut batches = template.execute(source, request, &resources.files, &control).await?;
    let mut encoder = ResultEncoder::new(request.format, &batches.schema())?;
    let mut chunk = Vec::new();
    while let Some(batch) = batches.next().await {
        for slice in split_batch(batch.map_err(QueryError::from_datafusion)?) {
            cancellation.check()?;
            throttle();
            encoder.write(&slice, &mut chunk)?;
            if chunk.len() >= CHUNK_BYTES && sender.send(Ok(Some(std::mem::take(&mut chunk).into()))).await.is_err() {
                return Ok(());
            }
        }
    }
    drop((batches, control));
    encoder.finish(&mut chunk)?;
    if !chunk.is_empty() {
        let _ = sender.send(Ok(Some(chunk.into()))).await;
    }
    Ok(())
}

/// The encoded result of a query, in chunks. Dropping it cancels the query.
///
/// Sends a merged replay. If it was `started` by a client that resumes it, a slow client gets only a part, so that it
/// does not keep other queries waiting.
async fn send_replay(
    (mut rows, control): (MergedRows, Arc<QueryControl>),
    started: Option<Instant>,
    sender: &mpsc::Sender<OutputMessage>,
) -> Result<(), QueryError> {
    let mut next = rows.next_chunk().await?;
    let mut allowed_wait =
        started.map_or(MAX_TIMEOUT, |at| (REPLAY_WAIT_FACTOR * at.elapsed()).max(ADMISSION_WAIT / 4));
    while let Some(chunk) = next.take() {
        let waiting_since = Instant::now();
        let Ok(permit) = timeout(allowed_wait, sender.reserve()).await else {
            drop((rows, control));
            let _ = sender.send(Ok(Some(chunk.into()))).await;
            return Ok(());
        };
        let Ok(permit) = permit else { break };
        permit.send(Ok(Some(chunk.into())));
        allowed_wait = allowed_wait.saturating_sub(waiting_since.elapsed());
        throttle();
        next = rows.next_chunk().await?;
    }
    Ok(())
}

/// An error is the last item, and means that the chunks before it are not the complete result.
pub struct QueryOutput {
    first: Option<Bytes>,
    /// `None` after the last item.
    receiver: Option<mpsc::Receiver<OutputMessage>>,
    deadline: Pin<Box<Sleep>>,
    timeout: Duration,
    cancellation: Arc<CancellationToken>,
    task: AbortHandle,
    _runtime: Arc<EngineRuntime>,
}

impl Stream for QueryOutput {
    type Item = Result<Bytes, QueryError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        let Some(receiver) = &mut self.receiver else { return Poll::Ready(None) };
        let received = receiver.poll_recv(context);
        let message = match received {
            Poll::Ready(Some(message)) => message,
            Poll::Pending if self.deadline.as_mut().poll(context).is_pending() => return Poll::Pending,
            // The task ends without a final message only at the deadline.
            Poll::Ready(None) | Poll::Pending => Err(QueryError::Timeout(self.timeout)),
        };
        if !matches!(message, Ok(Some(_))) {
            self.receiver = None;
        }
        Poll::Ready(message.transpose())
    }
}

impl Drop for QueryOutput {
    fn drop(&mut self) {
        self.cancellation.cancel();
        self.task.abort();
    }
}
