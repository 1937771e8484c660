//! Data model of the registry: stream records, operations and observed states.

use std::time::{SystemTime, UNIX_EPOCH};

use streamcast_proto::json::JsonValue;

use super::api_error::ControlApiError;
use super::definition::{StreamDeclarationConstraints, StreamDefinition, json_member, object, text};
use super::profile::StorageProfile;

/// The state that a client has requested for a declared stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredStreamState {
    /// Open to publishers and subscribers.
    Serving,
    /// The stream is closed to publishers and subscribers.
    Stopped,
    /// Open to subscribers and permanently closed to publishers.
    Retired,
}

impl DesiredStreamState {
    /// Returns the state's name in the API and the database.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Stopped => "stopped",
            Self::Retired => "retired",
        }
    }

    /// Parses the name that [`DesiredStreamState::as_str`] returns.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Serving, Self::Stopped, Self::Retired].into_iter().find(|state| state.as_str() == text)
    }
}

/// The registry's persistent record of a declared stream.
#[derive(Debug, Clone, PartialEq)]
pub struct RegistryRecord {
    /// Name of the stream.
    pub name: String,
    /// The stream's current declaration.
    pub definition: StreamDefinition,
    /// The state that was last requested.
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

impl RegistryRecord {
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

/// The aspect of a stream that a control operation changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationKind {
    /// Creates or replaces the declaration.
    Definition,
    /// Sets the desired state.
    DesiredStreamState,
    /// Migrates the stream to another schema or sort order by starting a new log with its own Iceberg table.
    Migration,
}

impl OperationKind {
    /// Returns the kind's name in the API and the database.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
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
pub(crate) enum OperationStatus {
    /// The operation is stored but has not started.
    Accepted,
    /// The registry's worker thread is executing the operation.
    Running,
    /// The operation completed successfully.
    Succeeded,
    /// Failed. The stream stays pending until the same request is retried.
    Failed,
}

impl OperationStatus {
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
pub(crate) struct ControlOperation {
    /// Unique id of 32 hexadecimal digits.
    pub id: String,
    /// Name of the affected stream.
    pub name: String,
    /// Whether the operation changes the declaration or the desired state, or migrates the stream.
    pub kind: OperationKind,
    /// Revision of the stream after the mutation.
    pub revision: u64,
    /// Body of the request that started the operation.
    pub target: JsonValue,
    /// Current progress of the operation.
    pub status: OperationStatus,
}

impl ControlOperation {
    /// Serializes the operation as the API returns it.
    #[must_use]
    pub(crate) fn to_json(&self) -> JsonValue {
        object([
            ("id", text(&self.id)),
            ("name", text(&self.name)),
            ("kind", text(self.kind.as_str())),
            ("revision", number(self.revision)),
            ("target", self.target.clone()),
            ("status", text(self.status.as_str())),
            ("error", if self.status == OperationStatus::Failed { text("transition_failed") } else { JsonValue::Null }),
        ])
    }
}

/// The actual state of a declared stream (`docs/reference/http-api.md`, "Stream states").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObservedStreamState {
    /// Not yet examined since the broker started or the stream was declared.
    Unknown,
    /// The stream is closed to publishers and subscribers.
    Stopped,
    /// The stream is being opened.
    Starting,
    /// Open to publishers and subscribers.
    Serving,
    /// The stream is being closed.
    Stopping,
    /// The stream is being migrated to a new schema or sort order.
    Migrating,
    /// The stream is being retired, which makes it permanently read-only.
    Retiring,
    /// Retired, and open to subscribers only.
    Retired,
    /// The stream's last operation failed.
    TransitionFailed,
    /// The stream could not be brought to its desired state at startup.
    RecoveryFailed,
}

impl ObservedStreamState {
    /// Returns the API's `state` value, and its `error` value for the two failed states.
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

    /// Returns true if this state is the one that `desired` asks for.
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
    /// The state that was observed.
    pub state: ObservedStreamState,
    /// Sequence number that this process assigned when it started the stream, counted across all streams; `None` while
    /// the stream is not served.
    pub generation: Option<u64>,
    /// Revision of the stream's record at the time of the observation.
    pub revision: u64,
    /// Time of the observation in seconds since the Unix epoch.
    pub at_s: f64,
    /// Whether the stream accepted subscribers at the time of this snapshot.
    pub read_admission: bool,
    /// Whether publishers were admitted.
    pub write_admission: bool,
    /// Whether background maintenance was running at the time of this snapshot.
    pub children_ready: bool,
}

impl StreamStatusSnapshot {
    fn to_json(&self, boot_id: &str) -> JsonValue {
        let (state, error) = self.state.state_and_error();
        let mut json = object([
            ("state", text(state)),
            ("boot_id", text(boot_id)),
            ("generation", self.generation.map_or(JsonValue::Null, number)),
            ("revision", number(self.revision)),
            ("at", JsonValue::Float(self.at_s)),
            ("read_admission", JsonValue::Bool(self.read_admission)),
            ("write_admission", JsonValue::Bool(self.write_admission)),
            ("children_ready", JsonValue::Bool(self.children_ready)),
        ]);
        if let (JsonValue::Object(members), Some(error)) = (&mut json, error) {
            members.push(("error".to_owned(), text(error)));
        }
        json
    }
}

/// Serializes a declared stream as the API returns it.
#[must_use]
pub(super) fn view(
    record: &RegistryRecord,
    profile: &StorageProfile,
    observed: &StreamStatusSnapshot,
    boot_id: &str,
) -> JsonValue {
    object([
        ("name", text(&record.name)),
        ("definition", record.definition.to_json()),
        ("desired", text(record.desired.as_str())),
        ("revision", number(record.revision)),
        ("stream_id", record.stream_id.as_deref().map_or(JsonValue::Null, text)),
        ("pending", record.pending.as_deref().map_or(JsonValue::Null, text)),
        ("profile_revision", text(&record.profile_revision)),
        ("profile", profile.to_json()),
        ("observed", observed.to_json(boot_id)),
    ])
}

/// Converts a counter to a JSON integer, saturating at `i64::MAX`.
pub(super) fn number(value: u64) -> JsonValue {
    JsonValue::Int(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Current wall-clock time in seconds since the Unix epoch.
pub(super) fn now_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}
