//! The service's shared state: stream lookup, resource limits and access to the writer.

use std::collections::HashMap;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use bytes::Bytes;
use serde_json::json;
use streamcast_columnar::{ArrowRowFormat, ColumnarError};
use streamcast_journal::{
    AdminJob, Command, CommandOutcome, IdempotentRequestKind, JobSender, JournalError, JournalView, ReaderPoolHandle,
    StoredValidator, StreamAdminMetadataSnapshot, WriterJob,
};
use streamcast_proto::{DiagnosticDisplayExt as _, json};
use streamcast_seek::SeekHandle;
use streamcast_session::ServedStream;
use streamcast_sys::{ProcessState, now_us};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::blocking::{BlockingTaskLimiter, panic_error};
use super::error::RequestError;
use super::followers::FollowerRegistry;
use super::limits::{
    INLINE_BODY_BYTES, MAX_COMPILING, MAX_CREATING, MAX_DELETING, MAX_LARGE_ERASURES, MAX_PARSING, MAX_REMOVING,
    MAX_STORE_TASKS, MAX_VALIDATING, MAX_WAITING_INSERTS,
};
use super::memory_budget::MemoryBudget;
use super::name;
use super::read::coalesce::{CommitRateTracker, ReadCache, ReaderWakeupTimer};
use super::token::CursorCodec;
use super::validator::CelValidator;
use super::validator::memory::{CompiledValidatorSlot, ValidatorMemory};
use super::waiters::CommitWaiters;
use super::write::fingerprint::RequestFingerprint;
use super::write::purge::ErasedRowPurgeTasks;
use crate::{ErrorKind, ServiceError, StreamManager, StreamRef, ViewPlanner, ViewSignals};

/// A served durable stream together with its state in the service (ids, validator, concurrency limits).
pub struct DurableStream {
    /// The broker's handle to the stream.
    pub served: Arc<ServedStream>,
    /// Numeric id of the stream in the journal.
    pub journal_id: u32,
    /// Public `str_` id of the stream.
    pub id: String,
    /// Encodes and decodes the stream's cursors, entry ids and batch ids.
    pub codec: CursorCodec,
    retained: Arc<PerStreamSharedMetadata>,
    pub(super) commit_rate: CommitRateTracker,
    /// Arrow layout of the stream's columns. Computed on first use, because that is slow for deeply nested schemas.
    pub(super) arrow: OnceLock<Result<ArrowRowFormat, ColumnarError>>,
    /// Counts the inserts that wait for this stream's Iceberg commit.
    pub(super) waiting_inserts: Arc<Semaphore>,
    /// Limits how many threads may run this stream's CEL row validator at once, so that one stream cannot occupy them
    /// all.
    pub(super) validation_slots: Arc<Semaphore>,
    /// Serializes this stream's erase-by-filter requests: held while one of them searches for the matching rows.
    pub(super) search_lock: Arc<tokio::sync::Mutex<()>>,
    /// Time of the last insert by a client without a publisher connection, in microseconds.
    last_insert_us: AtomicI64,
    /// Unused unless the stream is a view.
    pub view_signals: ViewSignals,
}

/// A stream's CEL row validator and hole count (offsets without a row). Handles from before and after a restart of the
/// stream share them, so that an update through an old handle is not lost.
struct PerStreamSharedMetadata {
    validator: RwLock<Arc<VersionedRowValidator>>,
    /// Number of holes in the stream: offsets below its end that hold no readable row, such as those of erased rows and
    /// of the markers that record erasures.
    skipped_offsets: AtomicI64,
}

/// One version of a stream's validator, compiled on demand.
pub struct VersionedRowValidator {
    /// Version number of the stream's row validator, incremented on every change; 0 if the stream has never had one.
    pub version: u64,
    /// CEL source, or `None` if the stream has no validator.
    pub source: Option<String>,
    /// The compiled validator. If it was loaded at startup or evicted, the next insert compiles it.
    pub(super) compiled: Arc<CompiledValidatorSlot>,
    /// Locked while compiling. Holds the error if `source` does not compile.
    pub(super) compile_error: tokio::sync::Mutex<Option<String>>,
}

impl VersionedRowValidator {
    pub(super) fn new(version: u64, source: Option<String>) -> Self {
        Self { version, source, compiled: Arc::default(), compile_error: Default::default() }
    }
}

impl DurableStream {
    /// Returns true if the stream's tables and metadata are on a local file system.
    pub(super) fn is_local(&self) -> bool {
        self.served.metadata.as_ref().is_none_or(|(uri, _)| uri.starts_with("file://"))
    }

    /// Records an insert by a client, which counts as a publisher for the next minute.
    pub fn note_insert(&self) {
        self.last_insert_us.store(now_us(), Release);
    }

    /// The number of publisher connections, plus one if clients have inserted rows recently.
    pub(crate) fn active_publishers(&self) -> u64 {
        const RECENT_US: i64 = 60_000_000;
        let has_inserts = now_us() - self.last_insert_us.load(Acquire) < RECENT_US;
        self.served.shared.publishers.load(Acquire).max(0) as u64 + u64::from(has_inserts)
    }

    /// Returns the current version of the stream's validator.
    #[must_use]
    pub fn validator(&self) -> Arc<VersionedRowValidator> {
        Arc::clone(&self.retained.validator.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Names this stream, and no later one of the same name, in an operation.
    #[must_use]
    pub fn reference(&self) -> StreamRef<'_> {
        StreamRef { name: &self.served.name, stream_id: self.served.stream_id.as_deref() }
    }

    /// Offset that the stream's next row will get.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.served.shared.end_offset.load(Acquire)
    }

    /// Installs a validator for subsequent inserts, unless a newer version is already installed.
    pub(super) fn update_validator(&self, validator: &Arc<VersionedRowValidator>) {
        let mut current = self.retained.validator.write().unwrap_or_else(PoisonError::into_inner);
        if validator.version > current.version {
            *current = Arc::clone(validator);
        }
    }

    /// Installs the validator that the writer reported if it is newer, and returns the current version.
    pub(super) fn sync_validator(&self, stored: &StoredValidator) -> Arc<VersionedRowValidator> {
        if stored.version > self.validator().version {
            let source = stored.source.as_deref().map(str::to_owned);
            self.update_validator(&Arc::new(VersionedRowValidator::new(stored.version, source)));
        }
        self.validator()
    }

    /// Number of entries ever inserted, minus those erased.
    #[must_use]
    pub fn entry_count(&self) -> i64 {
        (self.end() - self.served.first_offset - self.skipped_offsets()).max(0)
    }

    /// Returns the number of holes in the stream: offsets below its end that hold no readable row.
    pub(super) fn skipped_offsets(&self) -> i64 {
        self.retained.skipped_offsets.load(Acquire)
    }

    /// Adds `offsets` to the stream's count of holes (offsets without a readable row) after rows were erased.
    pub(crate) fn add_skipped_offsets(&self, offsets: i64) {
        self.retained.skipped_offsets.fetch_add(offsets, Release);
    }

    /// The stream's schema as a JSON Schema document; `None` if the stream accepts any object.
    #[must_use]
    pub fn schema_document(&self) -> Option<serde_json::Value> {
        self.served.schema.as_ref().and_then(|schema| json::deserialize(schema.canonical()).ok())
    }

    /// Returns the stream's end offset, or `None` if the stream has never had a row.
    #[must_use]
    pub fn head(&self) -> Option<i64> {
        Some(self.end()).filter(|end| *end > self.served.first_offset)
    }
}

/// The stream service of one broker: stream management, inserts, reads and erasures, whatever the transport.
pub struct StreamService {
    /// Starts and stops the streams.
    pub manager: Arc<StreamManager>,
    pub(super) jobs: JobSender,
    pub(super) readers: ReaderPoolHandle,
    pub(super) seek: SeekHandle,
    pub(crate) waiters: CommitWaiters,
    /// The clients that follow a stream as server-sent events.
    pub followers: Arc<FollowerRegistry>,
    pub(super) process: Arc<ProcessState>,
    streams: RwLock<HashMap<u32, Arc<DurableStream>>>,
    pub(super) recorded: Mutex<StreamAdminMetadataSnapshot>,
    pub(super) purges: ErasedRowPurgeTasks,
    /// Memory budget for request bodies.
    pub body_budget: MemoryBudget,
    /// Memory budget for rows that have been parsed from insert requests.
    pub(super) row_budget: MemoryBudget,
    /// Memory budget for responses that have been read but not yet sent. Pages get shorter when it runs out.
    pub(super) response_budget: MemoryBudget,
    /// Memory budget for large `where` filters.
    pub(super) filter_budget: MemoryBudget,
    pub(super) waiting_inserts: Arc<Semaphore>,
    parse_pool: BlockingTaskLimiter,
    /// Limits the number of slow CEL validator runs across all streams, leaving one parsing thread for other requests.
    pub(super) validation_slots: Arc<Semaphore>,
    /// Thread pool for parsing large requests to erase rows, since a filter with millions of values takes seconds to
    /// parse.
    pub(super) erasure_pool: BlockingTaskLimiter,
    /// Compiles validators. A short regex can take seconds if it case-folds all of Unicode.
    pub(super) compile_pool: BlockingTaskLimiter,
    pub(crate) validator_memory: Arc<ValidatorMemory>,
    /// Creates and reopens streams, which waits for the disk and must not queue behind body parsing.
    pub(super) create_pool: BlockingTaskLimiter,
    /// Thread pool for stream deletions. They can wait a long time for background maintenance, so they do not share the
    /// pool for creations.
    pub(super) delete_pool: BlockingTaskLimiter,
    /// Thread pool for Iceberg table and metadata I/O on local disks. It is separate because a search for rows to erase
    /// can take minutes, and a mount can hang.
    disk_pool: BlockingTaskLimiter,
    bucket_pool: BlockingTaskLimiter,
    /// Removes the storage of deleted streams, whose bucket may be unreachable.
    pub(super) removal_pool: BlockingTaskLimiter,
    /// Semaphore that lets only one admin command that needs an fsync into the journal writer's queue at a time, so
    /// that appends never wait behind many fsyncs.
    write_permit: Arc<Semaphore>,
    pub(super) read_cache: ReadCache,
    pub(super) ticker: ReaderWakeupTimer,
    pub(crate) uploads: crate::load::Uploads,
    /// Plans new views. It stays empty in a build without SQL.
    pub view_planner: OnceLock<Arc<dyn ViewPlanner>>,
}

/// The threads on which an operation runs. Each kind of waiting has its own, so that it cannot starve the others.
#[derive(Clone, Copy)]
pub enum OperationPool<'a> {
    /// Waits for the journal.
    Create,
    /// Compiles a validator.
    Compile,
    /// Waits for the maintenance of a stream's files.
    Delete,
    /// Waits for the disk or the bucket of this stream's tables.
    Storage(&'a DurableStream),
}

/// Error for a command that yielded the outcome of another command, which would be a bug in the journal.
pub(crate) fn unexpected_outcome(outcome: &CommandOutcome) -> RequestError {
    RequestError::unavailable(format!("unexpected journal outcome: {outcome:?}"))
}

impl StreamService {
    /// Creates the service. `recorded` is the batch API state loaded from the journal at startup. Bodies, parsed rows,
    /// responses and filters each get a memory budget of `budget_bytes`.
    #[must_use]
    pub fn new(
        manager: Arc<StreamManager>,
        seek: SeekHandle,
        recorded: StreamAdminMetadataSnapshot,
        budget_bytes: usize,
    ) -> Self {
        let process = Arc::clone(&manager.process);
        Self {
            jobs: manager.jobs().clone(),
            readers: manager.readers.clone(),
            waiters: manager.waiters.clone(),
            manager,
            seek,
            followers: Arc::default(),
            validator_memory: Arc::new(ValidatorMemory::new(Arc::clone(&process.memory))),
            process,
            streams: RwLock::default(),
            recorded: Mutex::new(recorded),
            purges: ErasedRowPurgeTasks::default(),
            body_budget: MemoryBudget::new(budget_bytes),
            row_budget: MemoryBudget::new(budget_bytes),
            response_budget: MemoryBudget::new(budget_bytes),
            filter_budget: MemoryBudget::new(budget_bytes),
            waiting_inserts: Arc::new(Semaphore::new(MAX_WAITING_INSERTS)),
            parse_pool: BlockingTaskLimiter::new(MAX_PARSING),
            validation_slots: Arc::new(Semaphore::new(MAX_PARSING - 1)),
            uploads: Default::default(),
            view_planner: OnceLock::new(),
            erasure_pool: BlockingTaskLimiter::new(MAX_LARGE_ERASURES),
            compile_pool: BlockingTaskLimiter::new(MAX_COMPILING),
            create_pool: BlockingTaskLimiter::new(MAX_CREATING),
            delete_pool: BlockingTaskLimiter::new(MAX_DELETING),
            disk_pool: BlockingTaskLimiter::new(MAX_STORE_TASKS),
            bucket_pool: BlockingTaskLimiter::new(MAX_STORE_TASKS),
            removal_pool: BlockingTaskLimiter::new(MAX_REMOVING),
            write_permit: Arc::new(Semaphore::new(1)),
            read_cache: ReadCache::default(),
            ticker: ReaderWakeupTimer::default(),
        }
    }

    /// The channel through which the writer reports commits to waiting requests.
    #[must_use]
    pub fn waiters(&self) -> &CommitWaiters {
        &self.waiters
    }

    /// Returns true if local callers may manage streams without a policy, because only this host can reach the broker.
    #[must_use]
    pub fn allows_local_admin(&self) -> bool {
        let config = self.manager.config();
        !config.auth.is_enabled() && config.listen.ip().to_canonical().is_loopback()
    }

    /// Looks up a stream by name or `str_` id.
    ///
    /// # Errors
    /// `NotFound` if it does not exist, `Conflict` if it is not durable, `Gone` for the id of a deleted stream,
    /// `Unavailable` if it is not being served.
    pub fn find(&self, name: &str) -> Result<Arc<DurableStream>, RequestError> {
        let stream = self.find_for_insert(name)?;
        if stream.served.is_replica { Err(self.takeover_pending(&stream.served)) } else { Ok(stream) }
    }

    /// Like [`Self::find`], but also returns a stream that accepts rows while a new leader takes over its tables.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub fn find_for_insert(&self, name: &str) -> Result<Arc<DurableStream>, RequestError> {
        let stream = self.lookup(name)?;
        if stream.served.is_read_only_replica() { Err(self.takeover_pending(&stream.served)) } else { Ok(stream) }
    }

    fn takeover_pending(&self, replica: &ServedStream) -> RequestError {
        self.manager.takeovers.request(Some(&replica.name));
        RequestError::unavailable(crate::ServiceError::TakeoverPending.to_string())
    }

    /// Waits a few seconds at most until a new leader can serve a request for the stream with this name or id.
    pub async fn wait_for_takeover(&self, name: &str, is_insert: bool) {
        if !self.manager.takeovers.is_active() {
            return;
        }
        let name = self.name_for_id(name).unwrap_or_else(|| name.to_owned());
        if !is_insert || self.manager.table().find(&name).is_none_or(|stream| stream.is_read_only_replica()) {
            self.manager.takeovers.wait(Some(&name)).await;
        }
    }

    fn lookup(&self, name: &str) -> Result<Arc<DurableStream>, RequestError> {
        let catalog = self.manager.table();
        if let Some(uuid) = name::uuid_from_id(name) {
            let has_id = |stream: &&Arc<ServedStream>| stream.stream_id.as_ref() == Some(&uuid);
            if let Some(served) = catalog.served().find(has_id) {
                return self.stream(served);
            }
            if let Some(gone) = self.deleted_error(name) {
                return Err(gone);
            }
            // A stopped stream whose name is still reserved may yet be deleted or reopened, so report it as unavailable
            // rather than unknown.
            let is_held = || {
                let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
                recorded.names.get(&uuid).is_some_and(|name| catalog.is_reserved(name))
            };
            if catalog.entries().iter().any(|stream| has_id(&stream)) || is_held() {
                return Err(RequestError::not_served());
            }
        }
        // Fall back to a lookup by name, because a stream in the configuration file can have a name that looks like a
        // `str_` id.
        let served = catalog.find(name).filter(|stream| !(catalog.limits.hidden)(&stream.name));
        let absent = || match self.manager.failure(name) {
            Some(reason) => RequestError::unavailable(format!("the stream is out of service; retry later: {reason}")),
            None if catalog.is_reserved(name) => RequestError::not_served(),
            None => RequestError::stream_not_found(name),
        };
        self.stream(served.ok_or_else(absent)?)
    }

    /// Returns the name of the served, stopped or deleted stream with this id. Falls back to a stream whose name equals
    /// `id`.
    #[must_use]
    pub fn name_for_id(&self, id: &str) -> Option<String> {
        let uuid = name::uuid_from_id(id)?;
        let catalog = self.manager.table();
        let has_id = |stream: &&Arc<ServedStream>| stream.stream_id.as_deref() == Some(&*uuid);
        if let Some(known) = catalog.served().find(has_id).or_else(|| catalog.entries().iter().find(has_id)) {
            return Some(known.name.clone());
        }
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let deleted = recorded.deleted.iter().find(|deleted| deleted.stream_id == uuid);
        let name = deleted.map(|deleted| &deleted.name).or_else(|| recorded.names.get(&uuid));
        name.cloned().or_else(|| catalog.find(id).map(|served| served.name.clone()))
    }

    /// Checks that a stream looked up earlier is still being served.
    ///
    /// # Errors
    /// `Gone` if it was deleted, `Unavailable` if it was stopped.
    pub fn check_served(&self, stream: &DurableStream) -> Result<(), RequestError> {
        let catalog = self.manager.table();
        // A stream continues the shared state of its replica.
        if catalog.find(&stream.served.name).is_some_and(|served| Arc::ptr_eq(&served.shared, &stream.served.shared)) {
            return Ok(());
        }
        Err(self.deleted_error(&stream.id).unwrap_or_else(RequestError::not_served))
    }

    /// Makes inserts use a validator that the journal has stored. If it is not `compiled`, the next insert compiles it.
    pub(crate) fn install_validator(
        &self,
        stream: u32,
        version: u64,
        source: Option<String>,
        compiled: Option<CelValidator>,
    ) {
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        recorded.validators.insert(stream, (version, source.clone()));
        drop(recorded);
        let validator = Arc::new(VersionedRowValidator::new(version, source));
        if let Some(compiled) = compiled {
            self.validator_memory.cache(&validator.compiled, Arc::new(compiled));
        }
        let served = self.manager.table().find_by_journal_id(stream).and_then(|served| self.stream(served).ok());
        let known =
            served.or_else(|| self.streams.read().unwrap_or_else(PoisonError::into_inner).get(&stream).cloned());
        if let Some(known) = known {
            known.update_validator(&validator);
        }
    }

    /// Drops the cached state of the stream with this journal id, and returns its handle if it had one.
    pub(super) fn forget(&self, journal_id: u32) -> Option<Arc<DurableStream>> {
        let stream = self.streams.write().unwrap_or_else(PoisonError::into_inner).remove(&journal_id);
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner).validators.remove(&journal_id);
        stream
    }

    /// Returns the `Gone` error for `id` if that stream has been deleted.
    #[must_use]
    pub fn deleted_error(&self, id: &str) -> Option<RequestError> {
        let uuid = name::uuid_from_id(id)?;
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        // Use the latest deletion record: the stream may have been deleted, restored from a backup and deleted again.
        let deleted = recorded.deleted.iter().rfind(|deleted| deleted.stream_id == uuid)?;
        let state = if deleted.purged_us.is_some() { "deleted" } else { "deleting" };
        Some(RequestError::deleted(id).with_details(json!({"id": id, "name": deleted.name, "state": state})))
    }

    /// Returns all served durable streams, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<DurableStream>> {
        let catalog = self.manager.table();
        let names = catalog.listed_names.iter().filter_map(|name| catalog.find(name));
        names.filter_map(|served| self.stream(served).ok()).collect()
    }

    pub(super) fn stream(&self, served: &Arc<ServedStream>) -> Result<Arc<DurableStream>, RequestError> {
        let (Some(journal_id), Some(stream_id)) = (served.journal_id, &served.stream_id) else {
            let message = format!("stream {:?} is not durable; the batch API needs a durable stream", served.name);
            return Err(RequestError::new(ErrorKind::Conflict, "stream_not_durable", message));
        };
        let known = self.streams.read().unwrap_or_else(PoisonError::into_inner).get(&journal_id).cloned();
        let retained = match known {
            Some(stream) if Arc::ptr_eq(&stream.served, served) => return Ok(stream),
            Some(before) => Arc::clone(&before.retained),
            None => self.load_retained_state(journal_id),
        };
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let offset_ids_end = recorded.offset_batch_id_ends.get(&journal_id).map_or(0, |end| *end);
        drop(recorded);
        let mut known = self.streams.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have cached a handle for this stream while the lock was released. If so, reuse it or its
        // row validator and hole count, so that all handles see the same updates.
        if let Some(stream) = known.get(&journal_id).filter(|stream| Arc::ptr_eq(&stream.served, served)) {
            return Ok(Arc::clone(stream));
        }
        let retained = known.get(&journal_id).map_or(retained, |stream| Arc::clone(&stream.retained));
        let stream = Arc::new(DurableStream {
            served: Arc::clone(served),
            journal_id,
            id: name::id_from_uuid(stream_id),
            codec: CursorCodec::new(stream_id).with_offset_ids_below(offset_ids_end),
            retained,
            commit_rate: CommitRateTracker::default(),
            arrow: OnceLock::new(),
            validation_slots: Arc::new(Semaphore::new(MAX_VALIDATING)),
            search_lock: Arc::default(),
            last_insert_us: AtomicI64::new(0),
            view_signals: ViewSignals::default(),
            waiting_inserts: Arc::new(Semaphore::new(MAX_WAITING_INSERTS)),
        });
        known.insert(journal_id, Arc::clone(&stream));
        Ok(stream)
    }

    /// Builds a stream's row validator and hole count (offsets without a row) from the values read from the journal at
    /// startup.
    fn load_retained_state(&self, journal_id: u32) -> Arc<PerStreamSharedMetadata> {
        let (version, source, skipped_offsets) = {
            let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
            let (version, source) = recorded.validators.get(&journal_id).cloned().unwrap_or_default();
            (version, source, recorded.hole_counts.get(&journal_id).copied().unwrap_or_default())
        };
        let validator = VersionedRowValidator::new(version, source);
        Arc::new(PerStreamSharedMetadata {
            validator: RwLock::new(Arc::new(validator)),
            skipped_offsets: AtomicI64::new(skipped_offsets),
        })
    }

    /// Reserves memory for a request body. Call this before reading most of the body, and hold the permit while the
    /// body is in use.
    ///
    /// # Errors
    /// `Busy` if the memory does not become available in time.
    pub async fn reserve_body_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        self.body_budget.reserve(bytes).await
    }

    /// Computes the idempotency fingerprint of a body that has a key. Large bodies are hashed on a blocking thread.
    pub(super) async fn fingerprint(
        &self,
        operation: IdempotentRequestKind,
        body: Bytes,
    ) -> Result<Option<RequestFingerprint>, RequestError> {
        let inline = body.len() <= INLINE_BODY_BYTES;
        let sign = move || Ok(RequestFingerprint::of(operation, &body));
        if inline { sign() } else { self.run_blocking(sign).await }
    }

    /// Runs CPU-bound `work` on the parsing pool instead of the HTTP thread.
    ///
    /// # Errors
    /// Any error of `work`, or `Internal` if it panics.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        self.parse_pool.run(work).await
    }

    /// Runs an operation on a blocking thread of `pool`. Once it has begun, it continues if the future is dropped.
    ///
    /// # Errors
    /// The operation's error, or if no thread can be started.
    pub async fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        pool: OperationPool<'_>,
        operation: impl FnOnce(&Arc<Self>) -> Result<T, ServiceError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let pool = match pool {
            OperationPool::Create => &self.create_pool,
            OperationPool::Compile => &self.compile_pool,
            OperationPool::Delete => &self.delete_pool,
            OperationPool::Storage(stream) if stream.is_local() => &self.disk_pool,
            OperationPool::Storage(_) => &self.bucket_pool,
        };
        let service = Arc::clone(self);
        pool.run(move || Ok(operation(&service))).await?
    }

    /// Runs blocking I/O on a stream's tables or metadata. Buckets and local disks have separate pools, so that an
    /// unresponsive bucket does not delay local streams.
    pub(super) async fn run_store_io<T: Send + 'static>(
        &self,
        stream: &DurableStream,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let pool = if stream.is_local() { &self.disk_pool } else { &self.bucket_pool };
        pool.run(work).await
    }

    /// Runs `work` to completion even if the request is cancelled, so that in-memory state stays consistent with the
    /// disk.
    pub(super) async fn run_detached<T: Send + 'static>(
        work: impl Future<Output = Result<T, RequestError>> + Send + 'static,
    ) -> Result<T, RequestError> {
        tokio::spawn(work).await.unwrap_or_else(|error| Err(panic_error(&error)))
    }

    /// Runs the query `work` on the writer thread between two transactions and returns its result.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        work: impl FnOnce(&JournalView<'_>) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let (sender, receiver) = oneshot::channel();
        // The HTTP request may have been cancelled, so ignore a closed reply channel.
        self.run_admin_job(AdminJob::task(move |writer| drop(sender.send(work(writer)))), receiver).await
    }

    /// Returns `error` for a request whose idempotency key has no receipt here. If the error is final, first confirms
    /// that this node still leads its replication group, because a later leader may have the receipt.
    pub(super) async fn refuse_without_receipt(&self, error: RequestError) -> RequestError {
        if error.kind == ErrorKind::Unavailable {
            return error;
        }
        let (sender, receiver) = oneshot::channel();
        let job = AdminJob::task(move |writer| drop(sender.send(writer.confirm_leadership())));
        self.run_admin_job(job, receiver).await.err().unwrap_or(error)
    }

    /// Runs one transaction of `command` on the writer thread, which releases `permit` afterwards.
    pub(super) async fn run_command(
        &self,
        command: Command,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<CommandOutcome, RequestError> {
        let (sender, receiver) = oneshot::channel();
        let reply = move |outcome| {
            drop(permit);
            // The HTTP request may have been cancelled, so ignore a closed reply channel.
            let _ = sender.send(outcome);
        };
        self.run_admin_job(AdminJob::command(command, reply), receiver).await
    }

    pub(crate) async fn run_admin_job<T>(
        &self,
        job: AdminJob,
        receiver: oneshot::Receiver<Result<T, JournalError>>,
    ) -> Result<T, RequestError> {
        self.jobs.send(WriterJob::Admin(job)).map_err(|_| RequestError::unavailable("the broker is shutting down"))?;
        match receiver.await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error)) => {
                tracing::error!(error = %error.coded(), help = error.help_text(), "journal command failed");
                Err(RequestError::unavailable(error.coded().to_string()))
            }
            Err(_) => Err(RequestError::unavailable("the broker is shutting down")),
        }
    }

    /// Runs all steps of `command`. Only one such step enters the writer's queue at a time, so that an append never
    /// waits behind many fsyncs.
    pub(crate) async fn run_write_command(&self, mut command: Command) -> Result<CommandOutcome, RequestError> {
        loop {
            let permit = Arc::clone(&self.write_permit).acquire_owned().await.ok();
            match self.run_command(command, permit).await? {
                CommandOutcome::Continue(next) => command = *next,
                outcome => return Ok(outcome),
            }
            tokio::task::yield_now().await;
        }
    }
}
