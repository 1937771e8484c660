//! Public interface of the stream registry. It answers control API queries and accepts changes to streams, which a
//! worker thread then applies.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};
use streamcast_journal::{JournalAccess, JournalError};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_proto::json::JsonValue;

use super::api_error::ControlApiError;
use super::definition::text;
use super::error::StreamRegistryError;
use super::profile::StorageProfile;
use super::record::{
    ObservedStreamState, StreamChangeKind, StreamChangeOperation, StreamChangeStatus, StreamRegistryRecord,
};
use super::runtime::StreamLifecycleController;
use super::settings::StreamRegistrySettings;
use super::state::InMemoryStreamRegistry;
use super::store::{IdempotencyKeyAndDigest, StoredIdempotentResponse, StreamRegistryStore};
use super::validate::{StreamChangeRequest, StreamChangeValidationInputs, ValidatedStreamChange, validate_mutation};
use super::view::{BrokerCapabilities, DeclaredStreamPage, DeclaredStreamView, OperationView};

/// Delay before an accepted operation starts, so that an immediate GET sees it pending, as with the Python server.
const OPERATION_START_DELAY: Duration = Duration::from_millis(20);

/// Timeout and polling interval of a mutation that waits for the stream's previous operation.
const PENDING_WAIT_TIMEOUT: Duration = Duration::from_millis(250);
const PENDING_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A page of streams ends once its schemas total this many bytes, because clients limit response sizes.
const MAX_LISTED_SCHEMA_BYTES: usize = 8 << 20;

/// A control API mutation with the identity under which its idempotency receipt is stored.
#[derive(Debug, Clone, Copy)]
pub struct IdempotentStreamChangeRequest<'a> {
    /// Name of the calling principal.
    pub principal: &'a str,
    /// Validated value of the `Idempotency-Key` header.
    pub key: &'a str,
    /// HTTP method of the request.
    pub method: &'a str,
    /// The requested change to the stream.
    pub mutation: StreamChangeRequest<'a>,
}

/// Handle to the registry of streams declared through the control API. Clones share the same state.
#[derive(Clone)]
pub struct StreamRegistry(pub(super) Arc<StreamRegistryInner>);

pub(super) struct StreamRegistryInner {
    pub(super) settings: StreamRegistrySettings,
    /// Names of the streams in the configuration, which a reload can change.
    static_names: Mutex<BTreeSet<String>>,
    pub(super) boot_id: String,
    is_managed: bool,
    /// Access to the journal; unset if the registry is disabled or not loaded. Its lock is held while a change to a
    /// stream is validated and stored, which serializes changes.
    pub(super) store: OnceLock<Mutex<StreamRegistryStore>>,
    /// In-memory copy of the stream registry. Hold its lock only briefly, and take the `store` lock first if both are
    /// needed.
    pub(super) state: Mutex<InMemoryStreamRegistry>,
    pub(super) queue: Mutex<StreamChangeQueue>,
    pub(super) queued: Condvar,
    pub(super) in_flight: AtomicUsize,
}

/// Work queue and lifecycle flags of the registry's worker thread.
#[derive(Default)]
pub(super) struct StreamChangeQueue {
    /// Ids of the queued control API operations in the order they were accepted, each with its earliest start time.
    pub(super) waiting: VecDeque<(String, Instant)>,
    /// True once the stream registry has finished startup recovery and accepts requests.
    pub(super) open: bool,
    pub(super) closing: bool,
    /// Operations that finished during startup but could not be written to the database. The worker retries the write.
    pub(super) unpersisted: Vec<StreamChangeOperation>,
    /// True once the registry has started a stream, which also starts the broker's background maintenance.
    pub(super) maintenance_started: bool,
    /// True while the stream registry's worker thread is not running.
    pub(super) idle: bool,
}

impl StreamRegistry {
    /// Returns a registry without storage, which answers queries and rejects all mutations.
    #[must_use]
    pub fn disabled(settings: StreamRegistrySettings) -> Self {
        Self::new(settings, false)
    }

    /// Returns an enabled registry that is empty until [`StreamRegistry::load`] has run.
    #[must_use]
    pub fn unloaded(settings: StreamRegistrySettings) -> Self {
        Self::new(settings, true)
    }

    /// Opens or creates the registry in `journal`. Requests are rejected until `StreamRegistry::recover` has run.
    ///
    /// # Errors
    /// As [`check_registry`](crate::check_registry), and if the journal cannot be written.
    pub fn open(
        journal: Box<dyn JournalAccess>,
        settings: StreamRegistrySettings,
    ) -> Result<Self, StreamRegistryError> {
        let registry = Self::unloaded(settings);
        registry.load(journal)?;
        Ok(registry)
    }

    /// Opens or creates the storage of an [unloaded](Self::unloaded) registry. Does nothing to any other.
    ///
    /// # Errors
    /// As [`StreamRegistry::open`].
    pub fn load(&self, journal: Box<dyn JournalAccess>) -> Result<(), StreamRegistryError> {
        if !self.is_managed() || self.0.store.get().is_some() {
            return Ok(());
        }
        let (store, loaded) = StreamRegistryStore::open(journal, &self.0.settings)?;
        let now = Instant::now();
        self.0.queue().waiting = loaded.pending.iter().map(|operation| (operation.id.clone(), now)).collect();
        *self.0.state() = InMemoryStreamRegistry::new(loaded);
        self.0.store.get_or_init(|| Mutex::new(store));
        Ok(())
    }

    fn new(settings: StreamRegistrySettings, is_managed: bool) -> Self {
        let queue = StreamChangeQueue { open: !is_managed, idle: true, ..StreamChangeQueue::default() };
        Self(Arc::new(StreamRegistryInner {
            static_names: Mutex::new(settings.static_names.clone()),
            settings,
            boot_id: uuid::Uuid::new_v4().simple().to_string(),
            is_managed,
            store: OnceLock::new(),
            state: Mutex::default(),
            queue: Mutex::new(queue),
            queued: Condvar::new(),
            in_flight: AtomicUsize::new(0),
        }))
    }

    /// The settings that the registry was opened with.
    #[must_use]
    pub fn settings(&self) -> &StreamRegistrySettings {
        &self.0.settings
    }

    /// Returns true if the registry is enabled, so that streams can be declared.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.0.is_managed
    }

    /// Replaces the names that the configuration declares, and that the control API therefore refuses.
    pub fn set_static_names(&self, names: BTreeSet<String>) {
        *self.0.static_names() = names;
    }

    /// Names of the declared streams whose last operation or recovery failed.
    #[must_use]
    pub fn failed_names(&self) -> BTreeSet<String> {
        let has_failed =
            |state| matches!(state, ObservedStreamState::TransitionFailed | ObservedStreamState::RecoveryFailed);
        let state = self.0.state();
        state.observed.iter().filter(|(_, observed)| has_failed(observed.state)).map(|(name, _)| name.clone()).collect()
    }

    /// Returns true if a stream with this name is declared, whether served or not.
    #[must_use]
    pub fn declares(&self, name: &str) -> bool {
        self.0.state().records.contains_key(name)
    }

    /// Finishes interrupted operations, brings every stream to its desired state and starts the worker thread. Blocks
    /// until then, except that operations needing a bucket are left to the worker. Call exactly once.
    ///
    /// The worker thread calls `init_thread` first and holds the result until it exits.
    ///
    /// # Errors
    /// Fails if the worker thread cannot be started.
    pub(crate) fn recover<Guard>(
        &self,
        runtime: Arc<dyn StreamLifecycleController>,
        init_thread: impl FnOnce() -> Guard + Send + 'static,
    ) -> Result<(), StreamRegistryError> {
        super::worker::recover(&self.0, &runtime);
        super::worker::start(self.0.clone(), runtime, init_thread)
    }

    /// Rejects new requests and waits up to `timeout` for the running operation. Queued operations run after the next
    /// start. Returns true if the worker has exited.
    pub fn close(&self, timeout: Duration) -> bool {
        let mut queue = self.0.queue();
        queue.closing = true;
        self.0.queued.notify_all();
        let deadline = Instant::now() + timeout;
        while !queue.idle {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            queue = self.0.queued.wait_timeout(queue, left).unwrap_or_else(|poisoned| poisoned.into_inner()).0;
        }
        true
    }

    /// Starts rejecting requests without waiting for the running operation.
    pub fn begin_close(&self) {
        self.0.queue().closing = true;
        self.0.queued.notify_all();
    }

    /// Checks that the registry has recovered and is not closing.
    ///
    /// # Errors
    /// [`ControlApiError::BrokerUnavailable`] otherwise.
    pub fn check_open(&self) -> Result<(), ControlApiError> {
        let queue = self.0.queue();
        if queue.open && !queue.closing { Ok(()) } else { Err(ControlApiError::BrokerUnavailable) }
    }

    /// Returns the body of `GET /control/v1`.
    #[must_use]
    pub fn capabilities(&self) -> BrokerCapabilities {
        BrokerCapabilities::new(&self.0.settings, &self.0.boot_id)
    }

    /// Returns the body of `GET /control/v1/streams/{name}`.
    ///
    /// # Errors
    /// [`ControlApiError::UnknownStream`] or [`ControlApiError::ProfileRevisionChanged`].
    pub fn view(&self, name: &str) -> Result<DeclaredStreamView, ControlApiError> {
        let state = self.0.state();
        let record = state.records.get(name).ok_or(ControlApiError::UnknownStream)?;
        self.0.view(&state, record)
    }

    /// Returns the body of `GET /control/v1/streams`: up to `limit` streams after `cursor` for which `visible` is true.
    ///
    /// # Errors
    /// [`ControlApiError::CollectionChanged`] for an outdated cursor, otherwise as [`StreamRegistry::view`].
    pub fn list(
        &self,
        limit: usize,
        cursor: Option<&super::cursor::StreamListCursor>,
        visible: impl Fn(&str) -> bool,
    ) -> Result<DeclaredStreamPage, ControlApiError> {
        use std::ops::Bound::{Excluded, Unbounded};
        let state = self.0.state();
        if cursor.is_some_and(|cursor| cursor.collection != state.collection) {
            return Err(ControlApiError::CollectionChanged);
        }
        let after = cursor.map_or(Unbounded, |cursor| Excluded(cursor.after.as_str()));
        let mut listed = state.records.range::<str, _>((after, Unbounded)).filter(|(name, _)| visible(name));
        let (mut page, mut schema_bytes) = (Vec::<&StreamRegistryRecord>::new(), 0);
        while page.len() < limit
            && schema_bytes < MAX_LISTED_SCHEMA_BYTES
            && let Some((_, record)) = listed.next()
        {
            schema_bytes += record.definition.schema.to_text().len();
            page.push(record);
        }
        let next_cursor = listed.next().and(page.last()).map(|last| {
            super::cursor::StreamListCursor { collection: state.collection, after: last.name.clone() }.to_text()
        });
        let streams = page.into_iter().map(|record| self.0.view(&state, record)).collect::<Result<_, _>>()?;
        Ok(DeclaredStreamPage { revision: state.collection, streams, next_cursor })
    }

    /// Returns the body of `GET /control/v1/operations/{id}`. May block on the disk.
    ///
    /// # Errors
    /// [`ControlApiError::UnknownOperation`], or a 5xx error if the database fails.
    pub fn operation(&self, id: &str) -> Result<OperationView, ControlApiError> {
        if let Some(operation) = self.0.state().pending.get(id) {
            return Ok(OperationView::new(operation.clone()));
        }
        let Some(store) = self.0.store() else { return Err(ControlApiError::UnknownOperation) };
        match store.operation(id) {
            Ok(Some(operation)) => Ok(OperationView::new(operation)),
            Ok(None) => Err(ControlApiError::UnknownOperation),
            Err(error) => Err(storage_error(&error)),
        }
    }

    /// Validates a mutation, stores it durably with its receipt and queues it for the worker. Blocks on the disk. An
    /// accepted mutation runs even if the client disconnects. `runtime` checks it against the data root.
    ///
    /// # Errors
    /// The error of the first check that fails.
    pub(crate) fn mutate(
        &self,
        request: IdempotentStreamChangeRequest<'_>,
        runtime: Option<&dyn StreamLifecycleController>,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        let deadline = Instant::now() + PENDING_WAIT_TIMEOUT;
        loop {
            match self.try_mutate(request, runtime) {
                // An earlier change to this stream is still pending. Most finish quickly, so wait briefly and retry
                // instead of returning the error to the client.
                Err(ControlApiError::TransitionPending)
                    if Instant::now() < deadline && self.0.expedite_pending(request.mutation.name) =>
                {
                    std::thread::sleep(PENDING_POLL_INTERVAL);
                }
                outcome => return outcome,
            }
        }
    }

    fn try_mutate(
        &self,
        request: IdempotentStreamChangeRequest<'_>,
        runtime: Option<&dyn StreamLifecycleController>,
    ) -> Result<StoredIdempotentResponse, ControlApiError> {
        let inner = &*self.0;
        if inner.queue().closing {
            return Err(ControlApiError::ControlEnded);
        }
        let _in_flight = InFlightRequestGuard::new(&inner.in_flight, inner.settings.max_pending)
            .ok_or(ControlApiError::ControlBusy)?;
        let name = request.mutation.name;
        if inner.static_names().contains(name) {
            return Err(ControlApiError::StaticStream);
        }
        let mut store = inner.store().ok_or(ControlApiError::ManagementDisabled)?;
        let digest = digest(&request);
        match store.receipt(request.principal, request.key) {
            Ok(None) => {}
            Ok(Some((stored, receipt))) if stored == digest => return Ok(receipt),
            Ok(Some(_)) => return Err(ControlApiError::IdempotencyMismatch),
            Err(error) => return Err(storage_error(&error)),
        }
        let id = uuid::Uuid::new_v4().simple().to_string();
        let closing = inner.queue().closing;
        let (accepted, is_first) = {
            let state = inner.state();
            if state.external_changes.iter().any(|changing| changing == name) {
                return Err(ControlApiError::TransitionPending);
            }
            let record = state.records.get(name);
            let context = StreamChangeValidationInputs {
                rules: &inner.settings.rules,
                has_history_guard: inner.settings.history_guards.contains_key(name),
                record,
                pending: record.and_then(|record| state.pending_of(record)),
                state: state.observed_state(name),
                others_pending: state.others_pending(name),
                max_pending: inner.settings.max_pending,
                closing,
            };
            (validate_mutation(request.mutation, context, id)?, record.is_none())
        };
        // When a stream is first declared through the control API, lock its name until the declaration is stored.
        // Otherwise the batch API could create or delete a stream of that name after the check below.
        let _reserved = runtime.filter(|_| is_first).map(|runtime| runtime.reserve(name)).transpose()?;
        inner.check(&accepted, runtime)?;
        let key = IdempotencyKeyAndDigest { principal: request.principal, key: request.key, digest };
        store
            .accept(&accepted.record, &accepted.operation, key, accepted.no_op)
            .map_err(|error| storage_error(&error))?;
        let receipt = StoredIdempotentResponse {
            no_op: accepted.no_op,
            operation_id: accepted.operation.id.clone(),
            revision: accepted.record.revision,
        };
        let no_op = accepted.no_op;
        let children_ready = runtime.is_some_and(|runtime| runtime.maintenance_ready());
        inner.state().accept(accepted, children_ready);
        if !no_op {
            inner.queue().waiting.push_back((receipt.operation_id.clone(), Instant::now() + OPERATION_START_DELAY));
            inner.queued.notify_all();
        }
        Ok(receipt)
    }
}

impl StreamRegistryInner {
    /// Rejects a well-formed mutation that could never succeed given the stream's existing data on disk. May block on
    /// I/O.
    fn check(
        &self,
        accepted: &ValidatedStreamChange,
        runtime: Option<&dyn StreamLifecycleController>,
    ) -> Result<(), ControlApiError> {
        let ValidatedStreamChange { record, operation, .. } = accepted;
        if operation.kind != StreamChangeKind::Definition {
            // If the stream's storage profile has changed in the configuration, the stream must be declared again
            // before any other change.
            self.profile(record)?;
        }
        let Some(runtime) = runtime else { return Ok(()) };
        if operation.kind == StreamChangeKind::Definition {
            return match record.stream_id {
                None => runtime.check_adoptable(&record.name, &record.definition, self.profile(record)?),
                Some(_) => runtime.check_location(&record.name, self.profile(record)?),
            };
        }
        if operation.kind == StreamChangeKind::Migration {
            let target = record.migrated(&operation.target, &self.settings.rules)?;
            runtime.check_migration(&record.name, &record.definition, &target)?;
        }
        Ok(())
    }

    /// Returns true if a change to the stream is queued or being applied, and makes a queued one start without its
    /// usual delay.
    fn expedite_pending(&self, name: &str) -> bool {
        let id = {
            let state = self.state();
            let pending = state.records.get(name).and_then(|record| state.pending_of(record));
            pending
                .filter(|operation| operation.status != StreamChangeStatus::Failed)
                .map(|operation| operation.id.clone())
        };
        let Some(id) = id else { return false };
        let (mut queue, now) = (self.queue(), Instant::now());
        if let Some(at) = queue.waiting.iter().position(|(waiting, _)| *waiting == id) {
            queue.waiting.iter_mut().take(at + 1).for_each(|(_, begin)| *begin = now.min(*begin));
            self.queued.notify_all();
        }
        true
    }

    pub(super) fn state(&self) -> MutexGuard<'_, InMemoryStreamRegistry> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn static_names(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.static_names.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, StreamChangeQueue> {
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(super) fn store(&self) -> Option<MutexGuard<'_, StreamRegistryStore>> {
        Some(self.store.get()?.lock().unwrap_or_else(|poisoned| poisoned.into_inner()))
    }

    /// Returns the storage profile under which the stream was declared.
    ///
    /// # Errors
    /// [`ControlApiError::ProfileRevisionChanged`] if the profile was removed or has another revision.
    pub(super) fn profile(&self, record: &StreamRegistryRecord) -> Result<&StorageProfile, ControlApiError> {
        let profile = self.settings.rules.profiles.get(&record.definition.storage_profile);
        profile
            .filter(|profile| profile.revision == record.profile_revision)
            .ok_or(ControlApiError::ProfileRevisionChanged)
    }

    fn view(
        &self,
        state: &InMemoryStreamRegistry,
        record: &StreamRegistryRecord,
    ) -> Result<DeclaredStreamView, ControlApiError> {
        let profile = self.profile(record)?;
        let observed = state.observed.get(&record.name).ok_or(ControlApiError::InternalError)?;
        Ok(DeclaredStreamView::new(record, profile, observed, &self.boot_id))
    }
}

/// Counts one control API request against the limit on concurrent changes until it is dropped.
pub(super) struct InFlightRequestGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightRequestGuard<'a> {
    pub(super) fn new(in_flight: &'a AtomicUsize, limit: usize) -> Option<Self> {
        let entered = in_flight.try_update(SeqCst, SeqCst, |in_flight| (in_flight < limit).then_some(in_flight + 1));
        entered.ok().map(|_| Self(in_flight))
    }
}

impl Drop for InFlightRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Hashes the parts of a request that a retry must repeat: method, name, kind, body (including key order) and
/// preconditions.
fn digest(request: &IdempotentStreamChangeRequest<'_>) -> [u8; 32] {
    let change = &request.mutation;
    let tag = |tag: Option<&str>| tag.map_or(JsonValue::Null, text);
    let parts = JsonValue::Array(vec![
        text(request.method),
        text(change.name),
        text(change.kind.as_str()),
        change.body.clone(),
        tag(change.if_match),
        tag(change.if_none_match),
    ]);
    Sha256::digest(parts.to_text()).into()
}

fn storage_error(error: &StreamRegistryError) -> ControlApiError {
    use rusqlite::ErrorCode::{ReadOnly, SystemIoFailure};
    tracing::error!(error = %error.coded(), "control request failed");
    match error {
        // Report disk errors as retryable: they may be transient, so the client can repeat the request with the same
        // idempotency key.
        StreamRegistryError::Journal(JournalError::Unavailable | JournalError::DiskFull { .. }) => {
            ControlApiError::BrokerUnavailable
        }
        StreamRegistryError::Journal(JournalError::Sql { source, .. })
            if matches!(source.sqlite_error_code(), Some(ReadOnly | SystemIoFailure)) =>
        {
            ControlApiError::BrokerUnavailable
        }
        _ => ControlApiError::InternalError,
    }
}
