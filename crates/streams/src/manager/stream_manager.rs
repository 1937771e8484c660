//! Starts and stops streams while the broker runs.
//!
//! To start a stream, it is registered with the journal writer, its metadata is written, and finally it is added to the
//! list of served streams, where connections find it. Stopping reverses this: the stream leaves the list, publishers
//! and then subscribers are closed, and it is unregistered from the writer.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, mpsc};
use std::time::{Duration, Instant};

use streamcast_config::{BrokerConfig, StreamConfig};
use streamcast_journal::{
    AdminJob, Command, DeletedStream, JOURNAL_FILE, JobSender, JournalAccess as _, JournalHandle, ReaderPoolHandle,
    ReplayPage, ReplayPageRequest, RowPage, WriterAdminHandle, WriterJob,
};
use streamcast_lake::{TableMaintenanceService, check_new_stream_location, copy_unique_key};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata, ViewDefinition};
use streamcast_session::{ServedStream, ServedStreamsSnapshot, SessionInboxMessage, SharedServedStreams};
use streamcast_shards::{ShardCommand, ShardInboxSender};
use streamcast_sys::{NodeStatus, ProcessState, TypeErasedResult, Watched};

use super::build::{self, ServedStreamConstructorArgs};
use super::failed::FailedStreams;
use super::lake_setup::StreamMaintenanceRegistrar;
use super::name_locks::{StreamNameLockGuard, StreamNameLocks};
use super::pausing::OperationTracker;
use super::replica::ReplicaGate;
use super::takeover_queue::TakeoverQueue;
use super::throttle::{AdminOperationPermit, AdminOperationThrottle};
use super::{cleanup, lake_setup};
use crate::error::ServiceError;
use crate::registry::external::ExternalChangeGuard;
use crate::{CommitWaiters, CreateStreamArgs, StreamRegistry};

/// Size limit and timeout of a page that is read through the reader pool.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// When a stream is stopped, the maximum time to wait for its last rows to reach the shards before its subscribers are
/// disconnected.
const LAST_ROWS_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a stopping stream is polled for remaining clients.
const STOP_POLL: Duration = Duration::from_millis(2);

/// Validator that is stored together with a new stream.
pub struct NewStreamValidator {
    /// Source of the CEL expression that inserted rows must satisfy. It has already been compiled successfully.
    pub source: String,
    /// Callback that receives the new stream's numeric journal id. It runs once the stream and its row validator (as
    /// version 1) are durable, before clients can see the stream.
    pub on_recorded: Box<dyn FnOnce(u32) + Send>,
}

/// The state of the replication log on which stream operations depend.
pub trait ReplicationProgress: Send + Sync {
    /// Whether commits are acknowledged before they reach the log.
    fn is_async(&self) -> bool;

    /// Marker of the stream's last erasure whose rows the log can no longer reveal, or an offset above it.
    fn trimmed_through(&self, stream: u32) -> Option<i64>;

    /// Whether the log can no longer reveal rows of the deleted stream with this UUID.
    fn has_trimmed_stream(&self, stream_id: &str) -> bool;
}

/// Starts and stops the streams of a running broker. Methods block on the writer, the disk and clients, so call them
/// from a background thread.
pub struct StreamManager {
    /// Replaced when the configuration is reloaded.
    config: RwLock<Arc<BrokerConfig>>,
    root: PathBuf,
    pub(super) table: Arc<SharedServedStreams>,
    jobs: JobSender,
    inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    pub(super) node: Arc<Watched<NodeStatus>>,
    /// State and metrics of the broker process.
    pub process: Arc<ProcessState>,
    pub(crate) readers: ReaderPoolHandle,
    lake: Arc<TableMaintenanceService>,
    /// Number of streams started in this process.
    started: AtomicU64,
    /// The declarations of the control API; empty if that is disabled.
    pub registry: StreamRegistry,
    /// HTTP requests that wait for new rows or for a commit.
    pub waiters: CommitWaiters,
    /// Serialises operations per stream name.
    name_locks: StreamNameLocks,
    throttle: AdminOperationThrottle,
    pub(super) operations: OperationTracker,
    pub(super) failed: FailedStreams,
    pub(crate) replication: Option<Arc<dyn ReplicationProgress>>,
    pub(super) replica_gate: ReplicaGate,
    /// The streams that this node has yet to take over since its promotion.
    pub takeovers: Arc<TakeoverQueue>,
    /// The settings with which each stream of the control API was last started, without its schema.
    pub(super) managed_settings: Mutex<HashMap<String, StreamConfig>>,
    unfinished: Mutex<HashMap<String, (CreateStreamArgs, StreamConfig)>>,
}

impl std::fmt::Debug for StreamManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamManager").field("root", &self.root).finish_non_exhaustive()
    }
}

/// The running parts of a broker that its streams use.
#[expect(missing_docs, reason = "the types of the fields describe them")]
pub struct StreamManagerParts {
    pub table: Arc<SharedServedStreams>,
    pub jobs: JobSender,
    pub inboxes: Vec<ShardInboxSender<ShardCommand<SessionInboxMessage>>>,
    pub process: Arc<ProcessState>,
    pub readers: ReaderPoolHandle,
    pub lake: Arc<TableMaintenanceService>,
    pub registry: StreamRegistry,
    pub waiters: CommitWaiters,
    pub node: Arc<Watched<NodeStatus>>,
    /// `None` unless the broker is replicated.
    pub replication: Option<Arc<dyn ReplicationProgress>>,
}

impl StreamManager {
    /// Takes charge of the streams in `parts.table`, which were started with `config`.
    #[must_use]
    pub fn new(config: BrokerConfig, parts: StreamManagerParts) -> Self {
        let StreamManagerParts { table, jobs, inboxes, process, readers, lake, registry, waiters, node, replication } =
            parts;
        Self {
            started: AtomicU64::new(config.streams.len() as u64),
            config: RwLock::new(Arc::new(config)),
            root: lake.root().to_owned(),
            throttle: AdminOperationThrottle::new(Arc::clone(&process)),
            name_locks: StreamNameLocks::default(),
            operations: OperationTracker::default(),
            failed: FailedStreams::default(),
            replica_gate: ReplicaGate::default(),
            takeovers: Arc::default(),
            managed_settings: Mutex::default(),
            unfinished: Mutex::default(),
            table,
            jobs,
            inboxes,
            process,
            readers,
            lake,
            registry,
            waiters,
            node,
            replication,
        }
    }

    /// The request and settings of each stream whose creation failed after the journal recorded it. A retry of the
    /// request, the supervisor or the next broker start completes the creation.
    pub(crate) fn unfinished(&self) -> MutexGuard<'_, HashMap<String, (CreateStreamArgs, StreamConfig)>> {
        self.unfinished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends all long-polling and streaming reads at shutdown.
    pub fn end_watches(&self) {
        self.waiters.stop_watches();
    }

    /// Fails the HTTP requests whose jobs the stopped writer did not process.
    pub fn fail_pending_requests(&self) {
        self.waiters.close();
    }

    /// Fails the in-process sends that still wait once the HTTP thread has ended.
    pub fn abandon_pending_requests(&self) {
        self.waiters.abandon();
    }

    /// Excludes control API operations on `name` until the result is dropped. Call it before locking the name.
    ///
    /// # Errors
    /// Fails if the stream is declared and another change of it is in progress.
    pub(crate) fn begin_external_change(&self, name: &str) -> Result<ExternalChangeGuard<'_>, ServiceError> {
        Ok(self.registry.begin_external_change(name, self)?)
    }

    /// Whether `name` is declared through the control API, served or not.
    pub fn is_managed(&self, name: &str) -> bool {
        self.registry.declares(name)
    }

    /// Number of streams started in this process, including the configured ones.
    #[must_use]
    pub fn started(&self) -> u64 {
        self.started.load(Relaxed)
    }

    /// Reserves stream names as temporarily unavailable. Until a name is served or released, WebSocket connections to
    /// it are closed with the retryable code 1001 instead of 4404, unknown stream
    /// (docs/reference/protocol.md#close-codes).
    pub(crate) fn hold(&self, names: &[String]) {
        self.table.change(|table| table.with_reserved(names));
    }

    /// Ends the reservation of a stream name made by `Self::hold`. Unless the stream is served, clients get "unknown
    /// stream" again.
    pub fn release(&self, name: &str) {
        self.failed.clear(name);
        self.table.change(|table| table.without_reserved(name));
    }

    /// Reads a stream's journal record, whether or not the stream is served.
    ///
    /// # Errors
    /// Fails if the writer has stopped or the journal cannot be read.
    pub fn record(&self, name: &str) -> Result<Option<JournalStreamMetadata>, ServiceError> {
        Ok(self.journal().record(name)?)
    }

    /// Returns a blocking handle for journal commands and queries.
    #[must_use]
    pub fn journal(&self) -> JournalHandle {
        JournalHandle::new(self.jobs.clone(), self.root.join(JOURNAL_FILE))
    }

    /// Reads one replay page of `offsets`. Returns its rows and the offset of the next page.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn read_page(&self, stream: u32, offsets: Range<i64>) -> Result<(RowPage, i64), ServiceError> {
        let (reply_tx, reply_rx) = mpsc::sync_channel(1);
        self.readers.page(ReplayPageRequest {
            stream,
            from: offsets.start,
            until: offsets.end,
            max_bytes: PAGE_BYTES,
            budget: None,
            filter: None,
            requester: None,
            encoder: RowPage::default(),
            reply: Box::new(move |page| {
                // Ignore a failed reply: it only means that the caller has timed out waiting for the page.
                let _ = reply_tx.send(page);
            }),
        });
        match reply_rx.recv_timeout(PAGE_TIMEOUT).map_err(|_| ServiceError::ReadersUnresponsive)? {
            ReplayPage::Failed(detail) => Err(ServiceError::LogUnreadable { detail }),
            ReplayPage::Rows { data, next, done, .. } => Ok((data, if done { offsets.end } else { next })),
        }
    }

    /// Returns a snapshot of the list of streams that the broker is serving.
    #[must_use]
    pub fn table(&self) -> Arc<ServedStreamsSnapshot> {
        self.table.current()
    }

    /// The list of served streams, whose changes can be awaited.
    #[must_use]
    pub fn shared_table(&self) -> &Arc<SharedServedStreams> {
        &self.table
    }

    /// Looks up a served stream by name. A replica does not count.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Arc<ServedStream>> {
        self.table.current().find(name).filter(|stream| !stream.is_replica).cloned()
    }

    /// The service that maintains the streams' Parquet files and Iceberg tables.
    #[must_use]
    pub fn lake(&self) -> &Arc<TableMaintenanceService> {
        &self.lake
    }

    /// The queue of the journal writer.
    #[must_use]
    pub fn jobs(&self) -> &JobSender {
        &self.jobs
    }

    /// The configuration in effect.
    #[must_use]
    pub fn config(&self) -> Arc<BrokerConfig> {
        Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Puts a reloaded configuration into effect for the streams that start from now on.
    pub(super) fn replace_config(&self, config: BrokerConfig) {
        self.registry.set_static_names(config.streams.iter().map(|stream| stream.name.clone()).collect());
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(config);
    }

    /// Path of the data root.
    #[must_use]
    pub fn root(&self) -> &std::path::Path {
        &self.root
    }

    /// Locks a stream name, waiting for any other operation on it.
    pub fn lock_name(&self, name: &str) -> StreamNameLockGuard<'_> {
        self.name_locks.lock(name)
    }

    /// Locks a stream name, or returns `None` after `timeout`.
    pub(crate) fn lock_name_within(&self, name: &str, timeout: Duration) -> Option<StreamNameLockGuard<'_>> {
        self.name_locks.lock_within(name, timeout)
    }

    /// Waits until the throttle admits another admin operation.
    pub fn admin_permit(&self) -> AdminOperationPermit<'_> {
        self.throttle.begin()
    }

    /// Starts serving a stream, creating its log if it has none. The caller holds the name lock. A newly created
    /// durable stream gets `validator` in the same transaction.
    ///
    /// # Errors
    /// Fails if the name is already served, if the configuration is invalid or differs from the log, or on an I/O
    /// error. A new stream is then rolled back unless it has already written metadata or claimed a table location.
    pub fn start_locked(
        &self,
        declared: &StreamConfig,
        validator: Option<NewStreamValidator>,
    ) -> Result<Arc<ServedStream>, ServiceError> {
        self.start_new(declared, validator, None)
    }

    /// Like [`Self::start_locked`]. A newly created stream is a view if `view` is given.
    pub(crate) fn start_new(
        &self,
        declared: &StreamConfig,
        validator: Option<NewStreamValidator>,
        view: Option<Box<ViewDefinition>>,
    ) -> Result<Arc<ServedStream>, ServiceError> {
        build::check_name(declared)?;
        let _permit = self.admin_permit();
        if self.find(&declared.name).is_some() {
            return Err(ServiceError::AlreadyServed { name: declared.name.clone() });
        }
        let (deletions, is_new) =
            if declared.durable { self.vacate_name(&declared.name)? } else { (Vec::new(), false) };
        let mut declared = Cow::Borrowed(declared);
        // A stream of the control API has the location of its storage profile, even if that is the data root.
        if self.config().published.is_some() && !self.is_managed(&declared.name) {
            let record = self.record(&declared.name)?;
            declared = build::with_default_location(&self.config(), declared, &self.root, record.as_ref());
        }
        let declared = &*declared;
        cleanup::check_location_free(&self.root, &deletions, &declared.name, declared.published.as_deref())?;
        if is_new {
            self.check_responsive(&declared.name, declared.published.as_deref())?;
            check_new_stream_location(&self.root, &declared.name, declared.published.as_deref())?;
        }
        let schema = build::compile_schema(declared, is_new)?;
        let replica = self.replica_to_replace(&declared.name)?;
        let (record, shared) = match build::durable_spec(declared, schema.as_ref()) {
            None => (None, build::new_state(declared, None)),
            Some(spec) => {
                let declaration = declared.clone();
                let (source, recorded) = validator.map(|first| (first.source, first.on_recorded)).unzip();
                self.journal().apply(Command::create_stream_or_view(&spec, source, view))?;
                let missing = || ServiceError::NotServed { name: declared.name.clone() };
                let id = self.record(&spec.name)?.ok_or_else(missing)?.id;
                if let Some(recorded) = recorded {
                    recorded(id);
                }
                let mut shared = replica.as_ref().map(|replica| Arc::clone(&replica.shared));
                let is_attached = replica.as_ref().is_some_and(|replica| !replica.is_read_only_replica());
                let (record, shared) = self.on_writer(move |writer| {
                    // Attaching again would discard the state of the publishers that are connected.
                    if is_attached && let Some(record) = writer.record(&spec.name)? {
                        return Ok((record, shared));
                    }
                    let record = writer.attach(id, spec.group_commit, |record| {
                        Arc::clone(shared.get_or_insert_with(|| build::new_state(&declaration, Some(record))))
                    });
                    record.map(|record| (record, shared))
                })??;
                let shared = shared.unwrap_or_else(|| build::new_state(declared, Some(&record)));
                (Some(record), shared)
            }
        };
        let opened = record.as_ref().zip(schema.as_ref()).map(|(record, schema)| {
            let setup = StreamMaintenanceRegistrar { config: &self.config(), declared, root: &self.root };
            let metadata = setup.attach(&self.lake, record, schema, &shared)?;
            if copy_unique_key(&mut self.journal(), record, &metadata.roles)? {
                let (id, group_commit, shared) = (record.id, declared.group_commit, Arc::clone(&shared));
                self.on_writer(move |writer| writer.attach(id, group_commit, |_| shared))??;
            }
            Ok::<_, ServiceError>(metadata)
        });
        let metadata = match opened.transpose() {
            Ok(metadata) => metadata,
            Err(error) => {
                if let Some(record) = record {
                    // Undo the creation of a stream that failed to start, so that its name stays free, unless it has
                    // already written metadata.
                    let rolls_back = is_new && !lake_setup::has_metadata(&self.root, &record);
                    let stream = record.id;
                    self.on_writer(move |writer| writer.detach(stream))?;
                    if rolls_back && let Err(error) = self.journal().apply(Command::UndoCreate { stream }) {
                        tracing::warn!(error = %error.coded(), stream = declared.name, "cannot roll back the creation of a stream");
                    }
                }
                return Err(error);
            }
        };
        let parts = ServedStreamConstructorArgs { schema, record, metadata, shared };
        let settings = build::stream_settings(&self.config(), declared);
        let served = self.add_to_table(replica.as_deref(), |index| {
            build::served_stream(declared, settings, index, self.inboxes.len(), parts)
        });
        self.failed.clear(&declared.name);
        self.unfinished().remove(&declared.name);
        self.started.fetch_add(1, Relaxed);
        tracing::info!(stream = declared.name, "stream started");
        served.ok_or_else(|| ServiceError::NotServed { name: declared.name.clone() })
    }

    /// Stores the `exactly_once` setting of a stream that is about to be served.
    pub(crate) fn set_exactly_once(
        &self,
        record: &JournalStreamMetadata,
        exactly_once: bool,
    ) -> Result<(), ServiceError> {
        if record.exactly_once != exactly_once {
            self.journal().apply(Command::SetExactlyOnce { stream: record.id, exactly_once })?;
        }
        Ok(())
    }

    /// Moves the files of deleted streams called `name` to the trash. Returns those streams, and whether the name is
    /// free for a new stream.
    pub(crate) fn vacate_name(&self, name: &str) -> Result<(Vec<DeletedStream>, bool), ServiceError> {
        let (deletions, is_recorded) = self.name_history(name)?;
        cleanup::vacate_name(&self.root, self.lake.catalog(), &deletions, is_recorded)?;
        Ok((deletions, !is_recorded))
    }

    /// Returns the deleted streams called `name`, and whether the journal has a current stream of that name.
    pub(crate) fn name_history(&self, name: &str) -> Result<(Vec<DeletedStream>, bool), ServiceError> {
        let known = name.to_owned();
        let (deletions, recorded) =
            self.on_writer(move |writer| (writer.deletions_of(&known), writer.record(&known)))?;
        Ok((deletions?, recorded?.is_some()))
    }

    /// Stops serving a stream. New connections get "unknown stream"; existing ones are closed with 1001, publishers
    /// after their pending replies. Returns once the clients are gone or `timeout` has passed; frames still in flight
    /// are then rejected. The caller holds the name lock.
    ///
    /// # Errors
    /// Fails if the stream is not served, the writer has stopped, or rows could not be published. In the last case the
    /// stream is stopped anyway.
    pub fn stop_locked(&self, name: &str, timeout: Duration) -> Result<(), ServiceError> {
        let Some(stream) = self.find(name) else { return Err(ServiceError::NotServed { name: name.to_owned() }) };
        self.disconnect_clients(&stream);
        self.wake_http_readers(&stream);
        if !wait_for_disconnect(&stream, timeout) {
            tracing::warn!(stream = name, "stopping the stream although some connections did not close in time");
        }
        let _permit = self.admin_permit();
        if let Some(id) = stream.journal_id {
            // An empty writer command acts as a barrier: all rows queued before it are committed when it returns.
            self.on_writer(|_| ())?;
            // Publish the stream's remaining rows to its Iceberg table. If that fails, the rows stay in the journal and
            // the stream still stops.
            let flushed = self.lake.flush_and_unregister(id, timeout);
            self.release_resources(&stream);
            self.on_writer(move |writer| writer.detach(id))?;
            flushed?;
        } else {
            self.release_resources(&stream);
        }
        tracing::info!(stream = name, "stream stopped");
        Ok(())
    }

    /// The inboxes of all shards, by shard index.
    pub fn inboxes(&self) -> &[ShardInboxSender<ShardCommand<SessionInboxMessage>>] {
        &self.inboxes
    }

    /// Stops serving a durable stream without accessing its files, which may hang. Its rows stay in the journal. The caller
    /// holds the name lock.
    pub(super) fn stop_without_flush(&self, stream: &ServedStream) {
        let Some(id) = stream.journal_id else { return };
        self.disconnect_clients(stream);
        self.wake_http_readers(stream);
        // An error means that the writer has stopped, and accepts no rows either.
        let _ = self.on_writer(move |writer| writer.detach(id));
        self.lake.abandon(id);
        self.table.change(|table| table.with_tombstone(stream));
        self.unregister(stream);
    }

    pub(super) fn wake_http_readers(&self, stream: &ServedStream) {
        if let Some(journal_id) = stream.journal_id {
            stream.is_stopped.store(true, SeqCst);
            self.waiters.wake(journal_id);
        }
    }

    /// Removes a stream from the set of served streams and closes its connections.
    pub(crate) fn disconnect_clients(&self, stream: &ServedStream) {
        self.table.change(|table| table.without(&stream.name));
        // Flag the stream as stopping, so that HTTP inserts that looked it up earlier and are still reading their
        // request bodies notice the stop.
        stream.shared.status.update(|status| status.is_stopping = true);
        if !self.stop_publishers(Some(stream), LAST_ROWS_TIMEOUT) && stream.durable() {
            // The publishers' last rows did not reach the shards in time, so wait for the journal writer before closing
            // the subscribers; with a slow disk the stream cannot stop sooner anyway. An error means that the writer
            // has stopped and acknowledges nothing more, so it is ignored.
            let _ = self.on_writer(|_| ());
        }
        for inbox in &self.inboxes {
            inbox.send(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: Some(stream.index) }), 0);
        }
    }

    /// Closes the publishers of one stream, or of all, and waits until their last rows are queued for every shard.
    /// Returns `false` on timeout.
    ///
    /// Subscribers closed after this have received the whole stream. That matters for live-only streams and migrations,
    /// where they cannot replay the rest.
    pub fn stop_publishers(&self, stream: Option<&ServedStream>, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        if stream.is_none_or(ServedStream::durable) {
            // Failed sends to the writer are ignored in this function, because a stopped writer has no rows left to
            // deliver.
            let _ = self.jobs.send(WriterJob::Drain { stream: stream.and_then(|stream| stream.journal_id) });
        }
        let validated = stream.map_or(Some(None), |stream| stream.journal_id.map(Some));
        let stream = stream.map(|stream| stream.index);
        // To flush in-flight rows, send a barrier message to all shards and the journal writer, twice. After the first,
        // published rows have reached the writer (or, for a live-only stream, the shard that owns it); after the
        // second, they have been forwarded to all shards.
        let round = || {
            let (done, all_done) = mpsc::channel();
            for inbox in &self.inboxes {
                inbox.send(ShardCommand::App(SessionInboxMessage::StopPublishers { stream, done: done.clone() }), 0);
            }
            let _ = self.jobs.send(WriterJob::Admin(AdminJob::task(move |_| drop(done))));
            all_done.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                != Err(mpsc::RecvTimeoutError::Timeout)
        };
        round();
        if let Some(stream) = validated {
            let (done, all_done) = mpsc::channel();
            let _ = self.jobs.send(WriterJob::AwaitValidation { stream, done });
            let _ = all_done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        round()
    }

    /// Removes a stopped stream from maintenance and the process state. Waits for a maintenance step in progress.
    pub(crate) fn release_resources(&self, stream: &ServedStream) {
        if let Some(id) = stream.journal_id {
            self.lake.unregister(id);
            self.table.change(|table| table.with_tombstone(stream));
        }
        self.unregister(stream);
    }

    /// Removes a stream from statistics and metrics. Idempotent.
    pub(crate) fn unregister(&self, stream: &ServedStream) {
        self.process.remove_stream(&stream.shared);
    }

    /// Runs `work`, which cannot write, on the writer thread between two transactions and waits for the result. There
    /// is no timeout, because the work would still run and the caller must handle its outcome.
    ///
    /// # Errors
    /// [`ServiceError::WriterStopped`] if the writer has stopped.
    pub fn on_writer<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut WriterAdminHandle<'_>) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.on_writer_within(Duration::MAX, work)
    }

    /// Runs `work` on the writer thread like [`Self::on_writer`], but stops waiting after `timeout`. The work may still
    /// run afterwards.
    pub fn on_writer_within<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce(&mut WriterAdminHandle<'_>) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let (reply_tx, reply_rx) = mpsc::sync_channel(1);
        let command = AdminJob::task(move |writer| {
            // Ignore a failed reply: it only means that the caller has timed out waiting for the journal writer.
            let _ = reply_tx.send(TypeErasedResult::new(work(writer)));
        });
        self.jobs.send(WriterJob::Admin(command)).map_err(|_| ServiceError::WriterStopped)?;
        reply_rx.recv_timeout(timeout).map(TypeErasedResult::downcast).map_err(|_| ServiceError::WriterStopped)
    }
}

/// Waits until a stream has no publishers or subscribers. Returns `false` if some remain after `timeout`.
pub(crate) fn wait_for_disconnect(stream: &ServedStream, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let shared = &stream.shared;
    while shared.subscribers.load(Relaxed) > 0 || shared.publishers.load(Relaxed) > 0 {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(STOP_POLL);
    }
    true
}
