//! Failed streams: those that are out of service because their storage cannot be used.
//!
//! A stream fails if it cannot be opened, at startup or later, or if its directory hangs while it is served. Its name
//! stays reserved, so clients get a retryable error. A supervisor thread detects hung directories and reopens
//! failed streams.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use streamcast_lake::MetadataStore;
use streamcast_proto::DiagnosticDisplayExt as _;

use super::probe::{OPEN_PROBE_TIMEOUT, check_responsive};
use super::stream_manager::StreamManager;
use crate::error::ServiceError;

/// Interval at which the supervisor looks for work.
const SUPERVISOR_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between attempts to reopen a failed stream.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a maintenance pass may be pending before its stream's directories are probed.
const OVERDUE_PASS_AGE: Duration = Duration::from_secs(2);

/// Time for which a directory of a served stream must be unresponsive before the stream's clients are disconnected.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of probes, and of unsuccessful attempts to reopen a stream, per [`SUPERVISOR_INTERVAL`].
const MAX_ATTEMPTS_PER_INTERVAL: usize = 64;

/// The failed streams of a broker.
#[derive(Default)]
pub(super) struct FailedStreams {
    by_name: Mutex<BTreeMap<String, StreamFailure>>,
    unrecovered: Mutex<HashSet<String>>,
}

struct StreamFailure {
    /// The latest error, as one line with its code.
    error: String,
    retry_at: Instant,
}

impl FailedStreams {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, StreamFailure>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The streams whose crash recovery and ownership claim were skipped at startup, and must precede their next start.
    pub(super) fn unrecovered(&self) -> MutexGuard<'_, HashSet<String>> {
        self.unrecovered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets the failure of a stream that is served, stopped on purpose or deleted.
    pub(super) fn clear(&self, name: &str) {
        self.lock().remove(name);
    }
}

impl StreamManager {
    /// Names of the failed streams, sorted.
    pub fn failed_streams(&self) -> Vec<String> {
        self.failed.lock().keys().cloned().collect()
    }

    /// The reason why a stream has failed, as one line with its error code; `None` if it has not.
    pub fn failure(&self, name: &str) -> Option<String> {
        self.failed.lock().get(name).map(|failure| failure.error.clone())
    }

    /// Records that a stream which should be served is not, reserves its name and schedules an attempt to reopen it.
    pub(crate) fn mark_failed(&self, name: &str, cause: &ServiceError) {
        if !self.table().is_reserved(name) {
            self.hold(&[name.to_owned()]);
        }
        let error = cause.coded().to_string();
        let failure = StreamFailure { error: error.clone(), retry_at: Instant::now() + RETRY_INTERVAL };
        let earlier = self.failed.lock().insert(name.to_owned(), failure);
        if earlier.is_none_or(|earlier| earlier.error != error) {
            tracing::error!(stream = name, error = %error, help = cause.help_text(), "stream is out of service; will retry");
        }
    }

    /// Checks that the directories of a stream respond, before an operation that would otherwise hang on them.
    ///
    /// # Errors
    /// [`ServiceError::DirectoryUnresponsive`].
    pub(crate) fn check_responsive(&self, name: &str, published: Option<&str>) -> Result<(), ServiceError> {
        check_responsive(self.root(), name, published, OPEN_PROBE_TIMEOUT)
    }

    /// Starts the supervisor thread, which first calls `init_thread` and keeps the returned guard. The thread exits
    /// once the broker shuts down.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start_supervisor<Guard>(
        self: &Arc<Self>,
        init_thread: impl FnOnce() -> Guard + Send + 'static,
    ) -> Result<(), ServiceError> {
        let manager = Arc::downgrade(self);
        let supervise = move || {
            let _guard = init_thread();
            loop {
                std::thread::sleep(SUPERVISOR_INTERVAL);
                let Some(manager) = manager.upgrade().filter(|it| it.begin_operation().is_some()) else { return };
                manager.fail_hung_streams();
                manager.reopen_due_streams();
            }
        };
        let spawned = std::thread::Builder::new().name("supervisor".to_owned()).spawn(supervise);
        spawned.map(drop).map_err(ServiceError::ThreadSpawn)
    }

    /// Takes those streams out of service whose maintenance is blocked on a directory. A slow pass, or one that waits
    /// for a bucket, is not a reason.
    fn fail_hung_streams(&self) {
        for name in self.lake().take_overdue_streams(OVERDUE_PASS_AGE, MAX_ATTEMPTS_PER_INTERVAL) {
            let Err(error) = check_responsive(self.root(), &name, None, HANG_TIMEOUT) else { continue };
            let Some(_running) = self.begin_operation() else { return };
            let Some(_name_lock) = self.lock_name_within(&name, Duration::ZERO) else {
                if streamcast_sys::should_log_blocker("operation", &name) {
                    tracing::warn!(stream = name, error = %error.coded(), "an operation on the stream is blocked");
                }
                continue;
            };
            if let Some(stream) = self.find(&name) {
                self.mark_failed(&name, &error);
                self.stop_without_flush(&stream);
            }
        }
    }

    fn reopen_due_streams(&self) {
        let (now, mut failures) = (Instant::now(), 0);
        let mut due: Vec<_> = self.failed.lock().iter().map(|(name, it)| (it.retry_at, name.clone())).collect();
        due.retain(|(retry_at, _)| *retry_at <= now);
        due.sort_unstable();
        for (_, name) in due {
            let Some(_running) = self.begin_operation().filter(|_| failures < MAX_ATTEMPTS_PER_INTERVAL) else {
                return;
            };
            self.reopen(&name);
            failures += usize::from(self.failure(&name).is_some());
        }
    }

    /// Tries to serve a failed stream again, unless another operation is working on it.
    fn reopen(&self, name: &str) {
        if self.is_managed(name) {
            // The registry logs every failed attempt, so make one only if the most common faults are gone.
            let read = || Ok(MetadataStore::read_local(self.root(), name)?);
            match self.check_responsive(name, None).and_then(|()| read()) {
                // The end of an external change makes the registry bring the stream to its desired state.
                Ok(_) => drop(self.begin_external_change(name)),
                Err(error) => {
                    let name_lock = self.lock_name_within(name, Duration::ZERO);
                    if name_lock.is_some() && self.failure(name).is_some() {
                        self.mark_failed(name, &error);
                    }
                }
            }
            return;
        }
        let Some(_name_lock) = self.lock_name_within(name, Duration::ZERO) else { return };
        // The stream may have been deleted or stopped since it was found due. `start_declared` records a new failure.
        if self.failure(name).is_some() {
            let _marked_as_failed = self.start_declared(name);
        }
    }
}
