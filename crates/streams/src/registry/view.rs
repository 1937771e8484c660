//! The registry's state as the control API returns it. The comments on these types appear in the OpenAPI document.

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use streamcast_proto::json::JsonValue;
use utoipa::ToSchema;

use super::definition::object;
use super::profile::StorageProfile;
use super::record::{StreamChangeOperation, StreamChangeStatus, StreamRegistryRecord, StreamStatusSnapshot};
use super::settings::StreamRegistrySettings;

/// Serializes a value without rounding its numbers.
fn verbatim<S: Serializer>(value: &JsonValue, serializer: S) -> Result<S::Ok, S::Error> {
    RawValue::from_string(value.to_text()).map_err(S::Error::custom)?.serialize(serializer)
}

/// Identity, limits and storage profiles of a broker.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Capabilities)]
pub struct BrokerCapabilities {
    version: u32,
    broker_id: String,
    boot_id: String,
    /// Maximum size of a WebSocket message in bytes.
    transport_max_bytes: u64,
    /// Maximum size of a control request body in bytes.
    control_max_bytes: u64,
    max_pending: u64,
    #[serde(serialize_with = "verbatim")]
    #[schema(value_type = Map<String, Value>)]
    storage_profiles: JsonValue,
    /// Names of the streams that are configured to keep their full history and so cannot be recreated, migrated or
    /// retired.
    history_prefix_protected: Vec<String>,
    #[serde(serialize_with = "verbatim")]
    #[schema(value_type = Map<String, Value>)]
    wire_versions: JsonValue,
}

impl BrokerCapabilities {
    pub(super) fn new(settings: &StreamRegistrySettings, boot_id: &str) -> Self {
        let profiles = settings.rules.profiles.iter().map(|(name, profile)| (name.clone(), profile.to_json()));
        let read_versions = JsonValue::Array(vec![JsonValue::Int(4), JsonValue::Int(5)]);
        Self {
            version: 1,
            broker_id: settings.broker_id.clone(),
            boot_id: boot_id.to_owned(),
            transport_max_bytes: settings.rules.transport_max_bytes.into(),
            control_max_bytes: settings.control_max_bytes as u64,
            max_pending: settings.max_pending as u64,
            storage_profiles: JsonValue::Object(profiles.collect()),
            history_prefix_protected: settings.history_guards.keys().cloned().collect(),
            wire_versions: object([("write", JsonValue::Int(4)), ("read", read_versions)]),
        }
    }
}

/// One page of declared streams.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StreamPage)]
pub struct DeclaredStreamPage {
    /// Version of the list of declared streams, incremented by every accepted change to any of them.
    pub(super) revision: u64,
    pub(super) streams: Vec<DeclaredStreamView>,
    /// Cursor for the next page; null on the last page.
    #[schema(required = true)]
    pub(super) next_cursor: Option<String>,
}

/// A declared stream with its desired and observed state.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StreamView)]
pub struct DeclaredStreamView {
    name: String,
    /// The declaration with defaults filled in, and the schema exactly as submitted.
    #[serde(serialize_with = "verbatim")]
    #[schema(value_type = Map<String, Value>)]
    definition: JsonValue,
    /// Requested state of the stream: `serving`, `stopped` or `retired`.
    desired: &'static str,
    /// Revision of the stream. In double quotes, it is the ETag for `If-Match`.
    pub revision: u64,
    /// UUID of the stream; null until it is first served.
    #[schema(required = true)]
    stream_id: Option<String>,
    /// Id of the operation that is in progress, or that failed and must be retried.
    #[schema(required = true)]
    pending: Option<String>,
    /// Revision of the storage profile when the declaration was accepted.
    profile_revision: String,
    #[serde(serialize_with = "verbatim")]
    #[schema(value_type = Map<String, Value>)]
    profile: JsonValue,
    #[schema(inline)]
    observed: ObservedView,
}

/// Last observed state of a stream.
#[derive(Debug, Serialize, ToSchema)]
struct ObservedView {
    /// `unknown`, `stopped`, `starting`, `serving`, `stopping`, `migrating`, `retiring`, `retired` or `error`.
    state: &'static str,
    /// Id of the broker process that reported this stream state; it changes on every restart.
    boot_id: String,
    /// Distinguishes successive starts of the stream: a counter that the broker process increments whenever it starts
    /// any stream. Null while the stream is not served.
    #[schema(required = true)]
    generation: Option<u64>,
    revision: u64,
    /// Time of the observation in seconds since the Unix epoch.
    at: f64,
    read_admission: bool,
    write_admission: bool,
    children_ready: bool,
    /// `transition_failed` or `recovery_failed`; present only in the state `error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    error: Option<&'static str>,
}

impl DeclaredStreamView {
    pub(super) fn new(
        record: &StreamRegistryRecord,
        profile: &StorageProfile,
        observed: &StreamStatusSnapshot,
        boot_id: &str,
    ) -> Self {
        let (state, error) = observed.state.state_and_error();
        Self {
            name: record.name.clone(),
            definition: record.definition.to_json(),
            desired: record.desired.as_str(),
            revision: record.revision,
            stream_id: record.stream_id.clone(),
            pending: record.pending.clone(),
            profile_revision: record.profile_revision.clone(),
            profile: profile.to_json(),
            observed: ObservedView {
                state,
                boot_id: boot_id.to_owned(),
                generation: observed.generation,
                revision: observed.revision,
                at: observed.at_s,
                read_admission: observed.read_admission,
                write_admission: observed.write_admission,
                children_ready: observed.children_ready,
                error,
            },
        }
    }
}

/// An asynchronous operation that applies an accepted change to a stream, with its status.
#[derive(Debug, Serialize, ToSchema)]
pub struct OperationView {
    id: String,
    /// Name of the stream.
    pub name: String,
    /// Kind of change that the operation makes to its stream: `definition`, `desired` or `migration`.
    kind: &'static str,
    /// Revision number (ETag) of the stream's declaration after the requested change.
    revision: u64,
    /// Body of the request that started the operation.
    #[serde(serialize_with = "verbatim")]
    #[schema(value_type = Map<String, Value>)]
    target: JsonValue,
    /// `accepted`, `running`, `succeeded` or `failed`.
    status: &'static str,
    /// `transition_failed` if the operation failed, otherwise null.
    #[schema(required = true)]
    error: Option<&'static str>,
}

impl OperationView {
    pub(super) fn new(operation: StreamChangeOperation) -> Self {
        let StreamChangeOperation { id, name, kind, revision, target, status } = operation;
        let error = (status == StreamChangeStatus::Failed).then_some("transition_failed");
        Self { id, name, kind: kind.as_str(), revision, target, status: status.as_str(), error }
    }
}
