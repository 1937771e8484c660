//! The batch API of one broker: finds streams and brings inserts to the writer.

use std::collections::HashMap;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use bytes::Bytes;
use serde_json::json;
use streamcast_journal::reader::ReaderHandle;
use streamcast_journal::{Errand, Job, JobSender, JournalError, Office, Operation, Recorded};
use streamcast_proto::schema::json;
use streamcast_session::ServedStream;
use streamcast_sys::telemetry::Telemetry;
use streamcast_table::columns::{ColumnsError, Layout};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};

use super::answers::Answers;
use super::directory::Directory;
use super::error::ApiError;
use super::helper::{Helpers, ended_by_panic};
use super::limits::{
    INLINE_BODY_BYTES, MAX_CHANGING, MAX_CLEARING, MAX_COMPILING, MAX_DELETING, MAX_IN_STORES, MAX_LONG_ERASURES,
    MAX_PARSING, MAX_VALIDATING, MAX_WAITING_INSERTS,
};
use super::name;
use super::purge::Purges;
use super::room::Room;
use super::shared::{Pace, Pulse, Reads};
use super::signature::Signature;
use super::token::Tokens;
use super::validator::Validator;

/// A stream with what the batch API adds to it.
pub struct Stream {
    /// The stream in service.
    pub served: Arc<ServedStream>,
    /// Its number in the journal.
    pub journal_id: u32,
    /// Its id.
    pub id: String,
    /// Makes its cursors and ids.
    pub tokens: Tokens,
    kept: Arc<Kept>,
    pub(super) pulse: Pulse,
    /// Its columns as Arrow has them, once somebody has asked: of many nested ones that takes long.
    pub(super) layout: OnceLock<Result<Layout, ColumnsError>>,
    /// Places for inserts that wait for its published table.
    pub(super) waiting_inserts: Arc<Semaphore>,
    /// Its share of the threads that check entries.
    pub(super) validating: Arc<Semaphore>,
    /// Held by the erasure that looks for what its filter matches.
    pub(super) searching: Arc<tokio::sync::Mutex<()>>,
}

/// What outlasts a stream's time in service: whoever found it before it was stopped changes it for those who come after.
struct Kept {
    check: RwLock<Arc<Check>>,
    /// Offsets below the end that hold no entry.
    left_out: AtomicI64,
}

/// The validator of a stream at one moment.
pub struct Check {
    /// Grows with every change; 0 before there was one.
    pub version: u64,
    /// The expression.
    pub source: Option<String>,
    /// The expression compiled, or why it cannot be. One that was recorded before the start waits for the first insert.
    pub(super) compiled: OnceCell<Result<Arc<Validator>, String>>,
}

impl Check {
    /// An expression, compiled if that was done already.
    pub(super) fn new(version: u64, source: Option<String>, validator: Option<Validator>) -> Self {
        let compiled = validator.map(|validator| Ok(Arc::new(validator)));
        Self { version, source, compiled: OnceCell::new_with(compiled) }
    }
}

impl Stream {
    /// Whether its tables and documents are on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.served.metadata.as_ref().is_none_or(|(uri, _)| uri.starts_with("file://"))
    }

    /// The validator now.
    #[must_use]
    pub fn check(&self) -> Arc<Check> {
        Arc::clone(&self.kept.check.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The offset after the last item.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.served.counters.end_offset.load(Acquire)
    }

    /// Checks what comes from now on by another validator, unless there is a newer one.
    pub(super) fn set_check(&self, check: &Arc<Check>) {
        let mut present = self.kept.check.write().unwrap_or_else(PoisonError::into_inner);
        if check.version > present.version {
            *present = Arc::clone(check);
        }
    }

    /// How many entries it has ever had, less those that were erased.
    #[must_use]
    pub fn entry_count(&self) -> i64 {
        (self.end() - self.served.first_offset - self.left_out()).max(0)
    }

    /// How many offsets below the end hold no entry.
    pub(super) fn left_out(&self) -> i64 {
        self.kept.left_out.load(Acquire)
    }

    /// So many more of them.
    pub(super) fn leave_out(&self, offsets: i64) {
        self.kept.left_out.fetch_add(offsets, Release);
    }

    /// Its columns as a JSON Schema; `None` where entries are any objects.
    #[must_use]
    pub fn schema_document(&self) -> Option<serde_json::Value> {
        self.served.schema.as_ref().and_then(|schema| json::deserialize(schema.canonical()).ok())
    }

    /// The head as a cursor position; `None` for a stream that never had an item.
    #[must_use]
    pub fn head(&self) -> Option<i64> {
        Some(self.end()).filter(|end| *end > self.served.first_offset)
    }
}

/// The batch API.
pub struct Service {
    pub(super) directory: Arc<dyn Directory>,
    pub(super) jobs: JobSender,
    pub(super) readers: ReaderHandle,
    pub(super) answers: Answers,
    pub(super) telemetry: Arc<Telemetry>,
    known: RwLock<HashMap<u32, Arc<Stream>>>,
    pub(super) recorded: Mutex<Recorded>,
    pub(super) purges: Purges,
    /// Room for bodies that are read or under way.
    bodies: Room,
    /// Room for what bodies become: as much once more.
    pub(super) rows: Room,
    /// Room for answers that were read and are not taken yet. Pages are shorter where there is no more.
    pub(super) answer_room: Room,
    /// Room for long filters of readers.
    pub(super) filter_room: Room,
    pub(super) waiting_inserts: Arc<Semaphore>,
    parsing: Helpers,
    /// Slow validators of all streams together leave one of those to others.
    pub(super) validating: Arc<Semaphore>,
    /// A filter with millions of numbers takes seconds to read.
    pub(super) long_erasures: Helpers,
    /// A validator may take seconds: a few bytes can ask for the other case of every letter there is.
    pub(super) compiling: Helpers,
    /// Changes of streams wait for the disk and for one another, and not for bodies.
    pub(super) changing: Helpers,
    /// After its answer a deletion waits for the lake's last step on its stream, and creations need not wait with it.
    pub(super) deleting: Helpers,
    /// An erasure may search earlier logs for minutes, and a directory for tables may hang.
    on_disks: Helpers,
    in_buckets: Helpers,
    /// What deleted streams have left may be where nobody can be reached.
    pub(super) clearing: Helpers,
    /// The one errand that may be queued to write.
    writing: Arc<Semaphore>,
    pub(super) reads: Reads,
    pub(super) pace: Pace,
}

impl Service {
    /// A service that asks these, with what was recorded at start, and `room_bytes` each for bodies, their rows, answers and filters.
    #[must_use]
    pub fn new(
        directory: Arc<dyn Directory>,
        jobs: JobSender,
        readers: ReaderHandle,
        answers: Answers,
        telemetry: Arc<Telemetry>,
        recorded: Recorded,
        room_bytes: usize,
    ) -> Self {
        Self {
            directory,
            jobs,
            readers,
            answers,
            telemetry,
            known: RwLock::default(),
            recorded: Mutex::new(recorded),
            purges: Purges::default(),
            bodies: Room::new(room_bytes),
            rows: Room::new(room_bytes),
            answer_room: Room::new(room_bytes),
            filter_room: Room::new(room_bytes),
            waiting_inserts: Arc::new(Semaphore::new(MAX_WAITING_INSERTS)),
            parsing: Helpers::new(MAX_PARSING),
            validating: Arc::new(Semaphore::new(MAX_PARSING - 1)),
            long_erasures: Helpers::new(MAX_LONG_ERASURES),
            compiling: Helpers::new(MAX_COMPILING),
            changing: Helpers::new(MAX_CHANGING),
            deleting: Helpers::new(MAX_DELETING),
            on_disks: Helpers::new(MAX_IN_STORES),
            in_buckets: Helpers::new(MAX_IN_STORES),
            clearing: Helpers::new(MAX_CLEARING),
            writing: Arc::new(Semaphore::new(1)),
            reads: Reads::default(),
            pace: Pace::default(),
        }
    }

    /// What the writer has for requests; see [`Answers::run`].
    #[must_use]
    pub fn answers(&self) -> &Answers {
        &self.answers
    }

    /// Whether everybody who reaches the broker is of this host, and may manage its streams.
    #[must_use]
    pub fn is_open_to_this_host(&self) -> bool {
        self.directory.open_to_this_host()
    }

    /// The stream of a name or an id.
    ///
    /// # Errors
    /// 404 if there is none, 409 if it has no log, 410 by the id of one that was deleted, 503 if it is out of service.
    pub fn find(&self, name: &str) -> Result<Arc<Stream>, ApiError> {
        let catalog = self.directory.catalog();
        if let Some(uuid) = name::uuid_of(name) {
            let is_it = |stream: &&Arc<ServedStream>| stream.stream_id.as_ref() == Some(&uuid);
            if let Some(served) = catalog.served().find(is_it) {
                return self.stream(served);
            }
            if let Some(gone) = self.gone(name) {
                return Err(gone);
            }
            // One that has just left may not be recorded as deleted yet, or come back.
            let is_held = || {
                let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
                recorded.names.get(&uuid).is_some_and(|name| catalog.holds(name))
            };
            if catalog.places().iter().any(|stream| is_it(&stream)) || is_held() {
                return Err(ApiError::out_of_service());
            }
        }
        // The configuration may have given a stream a name that looks like an id; it is one only if it is nobody's.
        let served = catalog.find(name).filter(|stream| !(catalog.bounds.hidden)(&stream.name));
        let absent = || if catalog.holds(name) { ApiError::out_of_service() } else { ApiError::no_stream(name) };
        self.stream(served.ok_or_else(absent)?)
    }

    /// The name behind an id: of a stream in service, one that was, or one that was deleted. An id of none of them may be a name
    /// itself.
    #[must_use]
    pub fn name_of(&self, id: &str) -> Option<String> {
        let uuid = name::uuid_of(id)?;
        let catalog = self.directory.catalog();
        let is_it = |stream: &&Arc<ServedStream>| stream.stream_id.as_deref() == Some(&*uuid);
        if let Some(known) = catalog.served().find(is_it).or_else(|| catalog.places().iter().find(is_it)) {
            return Some(known.name.clone());
        }
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let deleted = recorded.deleted.iter().find(|deleted| deleted.stream_id == uuid);
        let name = deleted.map(|deleted| &deleted.name).or_else(|| recorded.names.get(&uuid));
        name.cloned().or_else(|| catalog.find(id).map(|served| served.name.clone()))
    }

    /// Whether a stream that was found is in service still.
    ///
    /// # Errors
    /// 410 if it was deleted, 503 if it is out of service.
    pub(super) fn still_served(&self, stream: &Stream) -> Result<(), ApiError> {
        let catalog = self.directory.catalog();
        if catalog.find(&stream.served.name).is_some_and(|served| Arc::ptr_eq(served, &stream.served)) {
            return Ok(());
        }
        Err(self.gone(&stream.id).unwrap_or_else(ApiError::out_of_service))
    }

    /// Forgets a stream that is out of service for ever.
    pub(super) fn forget(&self, stream: &Stream) {
        self.known.write().unwrap_or_else(PoisonError::into_inner).remove(&stream.journal_id);
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner).validators.remove(&stream.journal_id);
    }

    /// The answer for the id of a deleted stream.
    pub(super) fn gone(&self, id: &str) -> Option<ApiError> {
        let uuid = name::uuid_of(id)?;
        let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        // It may have been deleted before, and restored from a copy.
        let deleted = recorded.deleted.iter().rfind(|deleted| deleted.stream_id == uuid)?;
        let state = if deleted.purged_us.is_some() { "deleted" } else { "deleting" };
        Some(ApiError::deleted(id).with(json!({"id": id, "name": deleted.name, "state": state})))
    }

    /// All streams with a log, by name.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<Stream>> {
        let catalog = self.directory.catalog();
        let names = catalog.listed_names.iter().filter_map(|name| catalog.find(name));
        names.filter_map(|served| self.stream(served).ok()).collect()
    }

    pub(super) fn stream(&self, served: &Arc<ServedStream>) -> Result<Arc<Stream>, ApiError> {
        let (Some(journal_id), Some(stream_id)) = (served.journal_id, &served.stream_id) else {
            let message =
                format!("the stream {:?} is not durable: it has no history to insert into or read", served.name);
            return Err(ApiError::new(409, "stream_not_durable", message));
        };
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner).get(&journal_id).cloned();
        let kept = match known {
            Some(stream) if Arc::ptr_eq(&stream.served, served) => return Ok(stream),
            Some(before) => Arc::clone(&before.kept),
            None => self.kept(journal_id),
        };
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        // Somebody else may have been faster.
        let kept = known.get(&journal_id).map_or(kept, |stream| Arc::clone(&stream.kept));
        let stream = Arc::new(Stream {
            served: Arc::clone(served),
            journal_id,
            id: name::id_of(stream_id),
            tokens: Tokens::new(stream_id),
            kept,
            pulse: Pulse::default(),
            layout: OnceLock::new(),
            validating: Arc::new(Semaphore::new(MAX_VALIDATING)),
            searching: Arc::default(),
            waiting_inserts: Arc::new(Semaphore::new(MAX_WAITING_INSERTS)),
        });
        known.insert(journal_id, Arc::clone(&stream));
        Ok(stream)
    }

    /// What is recorded of a stream that nobody has asked for since the start.
    fn kept(&self, journal_id: u32) -> Arc<Kept> {
        let (version, source, left_out) = {
            let recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
            let (version, source) = recorded.validators.get(&journal_id).cloned().unwrap_or_default();
            (version, source, recorded.left_out.get(&journal_id).copied().unwrap_or_default())
        };
        let check = Check::new(version, source, None);
        Arc::new(Kept { check: RwLock::new(Arc::new(check)), left_out: AtomicI64::new(left_out) })
    }

    /// Room for so many bytes of a body, to be had before much of them is read and held while they are used.
    ///
    /// # Errors
    /// 429 when there is none for a while.
    pub async fn room_for_body(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        self.bodies.take(bytes).await
    }

    /// The signature of a body, if it has a key; on a thread of its own if that may take long.
    pub(super) async fn sign(&self, operation: Operation, body: Bytes) -> Result<Option<Signature>, ApiError> {
        let inline = body.len() <= INLINE_BODY_BYTES;
        let sign = move || Ok(Signature::of(operation, &body));
        if inline { sign() } else { self.apart(sign).await }
    }

    /// Runs `work` where it keeps nobody else waiting; a few at a time.
    ///
    /// # Errors
    /// Those of `work`, and 500 if it panics.
    pub async fn apart<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.parsing.run(work).await
    }

    /// The same for work on the tables and documents of a stream: a bucket that does not answer holds up no stream without one.
    pub(super) async fn in_store_of<T: Send + 'static>(
        &self,
        stream: &Stream,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let helpers = if stream.is_local() { &self.on_disks } else { &self.in_buckets };
        helpers.run(work).await
    }

    /// Carries `work` to its end even if whoever asked for it goes away: what is on disk has to be known here, too.
    pub(super) async fn to_the_end<T: Send + 'static>(
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        tokio::spawn(work).await.unwrap_or_else(|error| Err(ended_by_panic(&error)))
    }

    /// Has the writer do something between two transactions.
    pub(super) async fn errand<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Office<'_>) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (answer, answered) = oneshot::channel();
        let errand = Errand::answered(work, move |done| {
            // Whoever has gone does not want to know.
            let _ = answer.send(done);
        });
        self.jobs.send(Job::Errand(errand)).map_err(|_| ApiError::unavailable("the broker stops"))?;
        match answered.await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error)) => {
                tracing::error!(%error, "the journal refuses");
                Err(ApiError::unavailable(error.to_string()))
            }
            Err(_) => Err(ApiError::unavailable("the broker stops")),
        }
    }

    /// The same for `work` that takes a sync. These wait for each other here: in the writer's queue a row would wait for all of them.
    pub(super) async fn writing_errand<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Office<'_>) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let turn = Arc::clone(&self.writing).acquire_owned().await;
        self.errand(move |office| {
            let _turn = turn;
            work(office)
        })
        .await
    }

    /// The streams of the broker.
    pub(super) fn directory(&self) -> Arc<dyn Directory> {
        Arc::clone(&self.directory)
    }
}
