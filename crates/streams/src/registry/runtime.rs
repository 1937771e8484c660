//! The interface between the registry, which decides on state changes, and the stream manager, which carries them out.
//! The registry's tests replace the manager, to simulate a crash at every step.

use super::api_error::ControlApiError;
use super::definition::StreamDefinition;
use super::profile::{FullHistoryRequirement, StorageProfile};

/// Everything the broker needs to open a declared stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OpenStreamParams {
    /// Name under which the stream is served.
    pub name: String,
    /// The stream's declaration.
    pub definition: StreamDefinition,
    /// Storage profile that locates the stream's tables.
    pub profile: StorageProfile,
    /// UUID recorded when the stream was first started. If the stream on disk has a different UUID, it must not be
    /// opened.
    pub stream_id: Option<String>,
    /// Whether to create the stream if it does not exist. Never true once `stream_id` is set.
    pub create: bool,
    /// True if the stream is retired (permanently read-only): subscribers are served, and publisher connections are
    /// closed with code 4410.
    pub retired: bool,
    /// If set, the broker verifies before accepting clients that the stream's history is intact: complete from offset
    /// 1, never migrated, retained forever and containing the configured sample row.
    pub guard: Option<FullHistoryRequirement>,
}

/// Identity of a stream that the broker has started serving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartedStreamIdentity {
    /// UUID of the stream.
    pub stream_id: String,
    /// Sequence number that this process assigned when it started the stream, counted across all streams, including
    /// those in the configuration file.
    pub generation: u64,
}

/// Whether a running stream accepts subscribers (reads) and publishers (writes).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamReadWriteAccess {
    /// True if the stream accepts subscribers.
    pub read: bool,
    /// True if the stream accepts publishers.
    pub write: bool,
}

/// Failure of a stream state transition. The text is logged; API clients see only `transition_failed`.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[error("{0}")]
#[diagnostic(code(transition_failed), help("Fix the cause that the broker logged, then repeat the same request."))]
pub(crate) struct StreamStateChangeError(pub String);

impl StreamStateChangeError {
    /// Creates a transition error from the message of any other error.
    pub(crate) fn new(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

/// The broker operations that the registry uses to carry out state changes. Every method blocks until it is done.
///
/// Checks such as [`StreamLifecycleController::check_adoptable`] and [`StreamLifecycleController::check_migration`] may be
/// called from any thread.
/// Transitions are called one at a time and must be idempotent, because the last one is repeated after a crash.
pub(crate) trait StreamLifecycleController: Send + Sync {
    /// Marks these streams as temporarily unavailable until they are started or released: their connections are closed
    /// with code 1001 (`stream stopping`) instead of 4404 (unknown stream), so that clients keep reconnecting. Called
    /// at startup and before every state change.
    fn hold(&self, names: &[String]);

    /// Undoes [`StreamLifecycleController::hold`] for a stream that is not served, so that connections to it are closed
    /// with code 4404 (unknown stream).
    fn release(&self, name: &str);

    /// Calls [`StreamLifecycleController::release`] after a state change, unless the stream is now served.
    fn release_unless_served(&self, name: &str) {
        if self.admission(name).is_none() {
            self.release(name);
        }
    }

    /// Prevents other APIs from creating or deleting a stream with this name until the returned guard is dropped.
    ///
    /// # Errors
    /// Fails if another creation or deletion of the name takes too long.
    fn reserve(&self, _name: &str) -> Result<Box<dyn Send + '_>, ControlApiError> {
        Ok(Box::new(()))
    }

    /// Checks that a first declaration matches any undeclared stream of that name already in the data root; a mismatch
    /// would leave that stream unserved. Reads the disk and the journal, but no bucket.
    ///
    /// # Errors
    /// The error to return to the client, if the stream does not match or cannot be examined.
    fn check_adoptable(
        &self,
        _name: &str,
        _definition: &StreamDefinition,
        _profile: &StorageProfile,
    ) -> Result<(), ControlApiError> {
        Ok(())
    }

    /// Checks that a stream's existing Iceberg tables are at the storage location configured in `profile`. Reads only
    /// the local disk.
    ///
    /// # Errors
    /// [`ControlApiError::ImmutableStorage`] if they are elsewhere.
    fn check_location(&self, _name: &str, _profile: &StorageProfile) -> Result<(), ControlApiError> {
        Ok(())
    }

    /// Checks that the stream can be migrated from its current declaration to `target`. An impossible migration
    /// must be rejected up front, as it would block all later changes. Reads only the local disk.
    fn check_migration(
        &self,
        _name: &str,
        _current: &StreamDefinition,
        _target: &StreamDefinition,
    ) -> Result<(), ControlApiError> {
        Ok(())
    }

    /// Returns true if the stream is already retired locally, so that it can be served without contacting its bucket.
    fn is_retired(&self, _name: &str) -> bool {
        false
    }

    /// Returns true if the stream's Iceberg tables are in an object store. A stream that existed before it was declared
    /// can have them there even if its storage profile names no bucket.
    fn has_bucket(&self, _name: &str) -> bool {
        false
    }

    /// Returns true if a new leader has yet to take over the stream. It then brings the stream to its desired state.
    fn awaits_takeover(&self, _name: &str) -> bool {
        false
    }

    /// Waits for the takeover of a stream, or ends it, before an operation changes the stream.
    fn finish_takeover(&self, _name: &str) {}

    /// Opens a stream, creating it if requested, and admits connections.
    ///
    /// # Errors
    /// Fails if the stream is missing and `create` is false, if its UUID differs from `stream_id`, or if its schema,
    /// sort order, history or metadata do not match. The stream is not served then.
    fn start(&self, stream: &OpenStreamParams) -> Result<StartedStreamIdentity, StreamStateChangeError>;

    /// Stops serving a stream: closes its connections with 1001 (`stream stopping`), then commits and publishes its
    /// rows. Does nothing if the stream is not served.
    ///
    /// # Errors
    /// Fails if the rows cannot be committed or published. The stream is stopped regardless.
    fn stop(&self, name: &str) -> Result<(), StreamStateChangeError>;

    /// Completes a failed or interrupted stop of the stream: writes its remaining rows to the Iceberg table and purges
    /// its erased rows.
    ///
    /// # Errors
    /// Fails if that work still cannot be done.
    fn finish_stop(&self, _stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        Ok(())
    }

    /// Checks that a stopped stream exists and has the UUID recorded in the registry.
    ///
    /// # Errors
    /// Fails if the stream is missing or has another UUID.
    fn verify(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError>;

    /// Retires a stopped stream, so that no row can ever be appended. Succeeds if it is already retired.
    ///
    /// # Errors
    /// Fails if the rows cannot be published or the stream metadata cannot be written.
    fn retire(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError>;

    /// Migrates a stopped stream to the schema and sort order of `target` by starting a new log (schema generation).
    /// Succeeds if that log was already created before a crash.
    ///
    /// # Errors
    /// Fails if the new log cannot be created.
    fn migrate(&self, stream: &OpenStreamParams, target: &StreamDefinition) -> Result<(), StreamStateChangeError>;

    /// Returns the kinds of client that the stream admits, or `None` if it is not served.
    fn admission(&self, name: &str) -> Option<StreamReadWriteAccess>;

    /// Returns true if the broker's background maintenance of Parquet files and Iceberg tables is running.
    fn maintenance_ready(&self) -> bool;
}
