//! Data model of the registry: stream records, operations and observed states.

use std::time::{SystemTime, UNIX_EPOCH};

use streamcast_proto::json::JsonValue;

use super::api_error::ControlApiError;
use super::definition::{StreamDeclarationConstraints, StreamDefinition, json_member};

/// The state that a client has requested for a declared stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredStreamState {
    /// Requested state: the stream accepts both publishers and subscribers.
    Serving,
    /// Requested state: the stream is closed to publishers and subscribers.
    Stopped,
    /// Requested state: the stream is permanently read-only, so it accepts subscribers but no publishers.
    Retired,
}

impl DesiredStreamState {
    /// Returns the state's name in the API and the database.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Stopped => "stopped",
            Self::Retired => "retired",
        }
    }

    /// Parses the name that [`DesiredStreamState::as_str`] returns.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Serving, Self::Stopped, Self::Retired].into_iter().find(|state| state.as_str() == text)
    }
}

/// The registry's persistent record of a declared stream.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamRegistryRecord {
    /// Name of the stream.
    pub name: String,
    /// The stream's current declaration.
    pub definition: StreamDefinition,
    /// The state (serving, stopped or retired) that a client last requested for the stream.
    pub desired: DesiredStreamState,
    /// Incremented by every accepted change, and used as the ETag.
    pub revision: u64,
    /// UUID of the stream; `None` until it is first served.
    pub stream_id: Option<String>,
    /// Id of the operation that is in progress, or that failed and must be retried.
    pub pending: Option<String>,
    /// Revision of the storage profile when the declaration was accepted.
    pub profile_revision: String,
}

impl StreamRegistryRecord {
    /// Returns the declaration that results from applying the migration request `target`.
    ///
    /// # Errors
    /// [`ControlApiError::InvalidMigration`] or [`ControlApiError::InvalidDeclaration`] if `target` is invalid.
    pub(crate) fn migrated(
        &self,
        target: &JsonValue,
        rules: &StreamDeclarationConstraints,
    ) -> Result<StreamDefinition, ControlApiError> {
        let parts = ["schema", "sort_by"].map(|key| json_member(target, key));
        let [Some(schema), Some(sort_by)] = parts else { return Err(ControlApiError::InvalidMigration) };
        self.definition.migrated(schema, sort_by, rules)
    }
}

/// The kind of change that a control API request makes to a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamChangeKind {
    /// The operation creates or replaces the stream's declaration (schema, storage and limits).
    Definition,
    /// The operation starts, stops or retires the stream.
    DesiredStreamState,
    /// Migrates the stream to another schema or sort order by starting a new log with its own Iceberg table.
    Migration,
}

impl StreamChangeKind {
    /// Returns the kind's name in the API and the database.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Definition => "definition",
            Self::DesiredStreamState => "desired",
            Self::Migration => "migration",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        [Self::Definition, Self::DesiredStreamState, Self::Migration].into_iter().find(|kind| kind.as_str() == text)
    }
}

/// Progress of a control operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamChangeStatus {
    /// The requested change to the stream is stored in the registry, but has not started.
    Accepted,
    /// The registry's worker thread is executing the operation.
    Running,
    /// The requested change to the stream was applied successfully.
    Succeeded,
    /// The requested change to the stream failed. Other changes to the stream are rejected until the same request is
    /// retried.
    Failed,
}

impl StreamChangeStatus {
    /// Returns the status's name in the API and the database.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Accepted => "accepted",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        [Self::Accepted, Self::Running, Self::Succeeded, Self::Failed]
            .into_iter()
            .find(|status| status.as_str() == text)
    }
}

/// An accepted control API mutation and its progress.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StreamChangeOperation {
    /// Unique id of the control API operation: 32 hexadecimal digits.
    pub id: String,
    /// Name of the affected stream.
    pub name: String,
    /// Whether the operation changes the declaration or the desired state, or migrates the stream.
    pub kind: StreamChangeKind,
    /// Revision number (ETag) of the stream's declaration after this operation's change.
    pub revision: u64,
    /// Body of the request that started the operation.
    pub target: JsonValue,
    /// Current progress of the operation.
    pub status: StreamChangeStatus,
}

/// The actual state of a declared stream (`docs/reference/http-api.md`, "Stream states").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObservedStreamState {
    /// The stream's state is unknown: it has not been checked since the broker started or since it was declared.
    Unknown,
    /// The stream is currently stopped, and so closed to publishers and subscribers.
    Stopped,
    /// The stream is starting and does not accept clients yet.
    Starting,
    /// The stream is currently running and accepts publishers and subscribers.
    Serving,
    /// The broker is in the process of stopping the stream.
    Stopping,
    /// The stream is being migrated to a new schema or sort order.
    Migrating,
    /// The stream is being retired, which makes it permanently read-only.
    Retiring,
    /// The stream is retired: it is permanently read-only and accepts only subscribers.
    Retired,
    /// Error state: the last change requested for the stream through the control API failed.
    TransitionFailed,
    /// Error state: at startup, the broker could not bring the stream to its requested state.
    RecoveryFailed,
}

impl ObservedStreamState {
    /// Returns the values of the `state` and `error` fields with which the control API reports this stream state.
    /// `error` is set only for the two failure states.
    #[must_use]
    pub(crate) fn state_and_error(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Unknown => ("unknown", None),
            Self::Stopped => ("stopped", None),
            Self::Starting => ("starting", None),
            Self::Serving => ("serving", None),
            Self::Stopping => ("stopping", None),
            Self::Migrating => ("migrating", None),
            Self::Retiring => ("retiring", None),
            Self::Retired => ("retired", None),
            Self::TransitionFailed => ("error", Some("transition_failed")),
            Self::RecoveryFailed => ("error", Some("recovery_failed")),
        }
    }

    /// Returns true if the stream's actual state matches the `desired` state that a client requested.
    #[must_use]
    pub(crate) fn satisfies(self, desired: DesiredStreamState) -> bool {
        matches!(
            (self, desired),
            (Self::Serving, DesiredStreamState::Serving)
                | (Self::Stopped, DesiredStreamState::Stopped)
                | (Self::Retired, DesiredStreamState::Retired)
        )
    }
}

/// The observed state of a declared stream at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StreamStatusSnapshot {
    /// The stream's lifecycle state, such as serving or stopped, at the time of this snapshot.
    pub state: ObservedStreamState,
    /// Sequence number that this process assigned when it started the stream, counted across all streams; `None` while
    /// the stream is not served.
    pub generation: Option<u64>,
    /// Revision number of the stream's declaration at the time of this status snapshot.
    pub revision: u64,
    /// Time of the observation in seconds since the Unix epoch.
    pub at_s: f64,
    /// Whether the stream accepted subscribers at the time of this snapshot.
    pub read_admission: bool,
    /// Whether the stream accepted publishers at the time of this status snapshot.
    pub write_admission: bool,
    /// Whether background maintenance was running at the time of this snapshot.
    pub children_ready: bool,
}

/// Current wall-clock time in seconds since the Unix epoch.
pub(super) fn now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}
