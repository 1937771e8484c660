//! Decides whether a control API mutation is accepted, as a pure function of the request and the registry state
//! (`docs/reference/http-api.md`, "Operations").

use streamcast_proto::check_durable_name;
use streamcast_proto::json::JsonValue;

use super::api_error::ControlApiError;
use super::definition::{StreamDeclarationConstraints, StreamDefinition, json_member};
use super::record::{
    DesiredStreamState, ObservedStreamState, StreamChangeKind, StreamChangeOperation, StreamChangeStatus,
    StreamRegistryRecord,
};

/// Maximum JSON nesting depth of a new schema. Listings return schemas verbatim, and many clients' parsers have low
/// depth limits.
const MAX_SCHEMA_DEPTH: usize = 128;

/// An authorized, syntactically valid request to change one stream.
#[derive(Debug, Clone, Copy)]
pub struct StreamChangeRequest<'a> {
    /// Name of the stream.
    pub name: &'a str,
    /// Whether the request changes the declaration or the desired state, or migrates the stream.
    pub kind: StreamChangeKind,
    /// Parsed request body.
    pub body: &'a JsonValue,
    /// Value of the `If-Match` header, if sent.
    pub if_match: Option<&'a str>,
    /// Value of the `If-None-Match` header, if sent.
    pub if_none_match: Option<&'a str>,
}

/// Snapshot of the registry state against which a mutation is validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamChangeValidationInputs<'a> {
    /// Storage profiles and size limit from the configuration.
    pub rules: &'a StreamDeclarationConstraints,
    /// True if the stream may not be recreated, migrated or retired.
    pub has_history_guard: bool,
    /// The stream's current record in the registry; `None` if the stream has not been declared yet.
    pub record: Option<&'a StreamRegistryRecord>,
    /// An earlier change to the stream that is queued, running or failed, if there is one.
    pub pending: Option<&'a StreamChangeOperation>,
    /// The stream's last observed lifecycle state, such as serving or stopped.
    pub state: ObservedStreamState,
    /// Number of other streams with a pending control operation, not counting operations that failed long ago.
    pub others_pending: usize,
    /// Maximum number of streams with a pending operation.
    pub max_pending: usize,
    /// True once the broker has begun shutting down.
    pub closing: bool,
}

/// A control API change that passed validation: the stream's updated registry record, and the operation that will apply
/// the change.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ValidatedStreamChange {
    /// The stream's registry record with the requested change applied.
    pub record: StreamRegistryRecord,
    /// The operation that the registry's worker thread runs to apply the change to the stream.
    pub operation: StreamChangeOperation,
    /// True if the stream is already in the requested state, so that nothing has to run.
    pub no_op: bool,
}

/// Validates a mutation and computes the resulting record and operation, which gets the id `operation_id`.
///
/// # Errors
/// The error of the first check that fails.
pub(crate) fn validate_mutation(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
    operation_id: String,
) -> Result<ValidatedStreamChange, ControlApiError> {
    if context.closing {
        return Err(ControlApiError::BrokerStopping);
    }
    if !is_managed_name(mutation.name) {
        return Err(ControlApiError::InvalidName);
    }
    let mut record = match context.record {
        None => create(mutation, context)?,
        Some(record) => update(mutation, context, record.clone())?,
    };
    check_schema_depth(mutation, context)?;
    if context.others_pending >= context.max_pending {
        return Err(ControlApiError::OperationQueueFull);
    }
    let no_op = mutation.kind != StreamChangeKind::Migration
        && context.state.satisfies(record.desired)
        && context.record.is_some_and(|before| {
            before.desired == record.desired && same_text(&before.definition.to_json(), &record.definition.to_json())
        });
    if let (true, Some(before)) = (no_op, context.record) {
        record.revision = before.revision;
    }
    record.pending = (!no_op).then(|| operation_id.clone());
    let operation = StreamChangeOperation {
        id: operation_id,
        name: record.name.clone(),
        kind: mutation.kind,
        revision: record.revision,
        target: mutation.body.clone(),
        status: if no_op { StreamChangeStatus::Succeeded } else { StreamChangeStatus::Accepted },
    };
    Ok(ValidatedStreamChange { record, operation, no_op })
}

fn create(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
) -> Result<StreamRegistryRecord, ControlApiError> {
    if mutation.kind != StreamChangeKind::Definition {
        return Err(ControlApiError::UnknownStream);
    }
    match (mutation.if_none_match, mutation.if_match) {
        (None, _) => return Err(ControlApiError::PreconditionRequired),
        (Some("*"), None) => {}
        _ => return Err(ControlApiError::PreconditionFailed),
    }
    let definition = read_definition(mutation, context)?;
    Ok(StreamRegistryRecord {
        name: mutation.name.to_owned(),
        profile_revision: profile_revision(&definition, context)?,
        definition,
        desired: DesiredStreamState::Stopped,
        revision: 1,
        stream_id: None,
        pending: None,
    })
}

fn update(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
    mut record: StreamRegistryRecord,
) -> Result<StreamRegistryRecord, ControlApiError> {
    match (mutation.if_match, mutation.if_none_match) {
        (None, _) => return Err(ControlApiError::PreconditionRequired),
        (Some(tag), None) if tag == revision_etag(record.revision) => {}
        _ => return Err(ControlApiError::PreconditionFailed),
    }
    if let Some(pending) = context.pending {
        // A failed change to the stream may be partly applied, so accept only an identical retry of it.
        let is_retry = pending.status == StreamChangeStatus::Failed
            && pending.kind == mutation.kind
            && same_text(&pending.target, mutation.body);
        // Exception to the rule that a failed change must be retried first: if the stream's storage profile has changed
        // in the configuration, the retry cannot succeed, so a new declaration is accepted too.
        let redeclares = pending.status == StreamChangeStatus::Failed
            && pending.kind == StreamChangeKind::DesiredStreamState
            && mutation.kind == StreamChangeKind::Definition
            && profile_revision(&record.definition, context).is_ok_and(|revision| revision != record.profile_revision);
        if !(is_retry || redeclares) {
            return Err(ControlApiError::TransitionPending);
        }
        if is_retry {
            // When a failed change is retried, bind the stream to the revision of its storage profile that is
            // configured now.
            record.profile_revision = profile_revision(&record.definition, context)?;
        }
    }
    match mutation.kind {
        StreamChangeKind::Definition => define(mutation, context, &mut record)?,
        StreamChangeKind::DesiredStreamState => record.desired = parse_desired(mutation, context, &record)?,
        StreamChangeKind::Migration => migrate(mutation, context, &record)?,
    }
    record.revision += 1;
    Ok(record)
}

fn define(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
    record: &mut StreamRegistryRecord,
) -> Result<(), ControlApiError> {
    let definition = read_definition(mutation, context)?;
    let before = &record.definition;
    if !same_text(&definition.to_json(), &before.to_json()) {
        if context.state != ObservedStreamState::Stopped {
            return Err(ControlApiError::MustBeStopped);
        }
        if definition.sort_by != before.sort_by || !same_text(&definition.schema, &before.schema) {
            return Err(ControlApiError::MigrationRequired);
        }
        if definition.storage_profile != before.storage_profile && record.stream_id.is_some() {
            return Err(ControlApiError::ImmutableStorage);
        }
    }
    record.profile_revision = profile_revision(&definition, context)?;
    record.definition = definition;
    Ok(())
}

fn parse_desired(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
    record: &StreamRegistryRecord,
) -> Result<DesiredStreamState, ControlApiError> {
    let desired = match mutation.body {
        JsonValue::Object(members) if members.len() == 1 => match json_member(mutation.body, "state") {
            Some(JsonValue::String(word)) => DesiredStreamState::parse(word),
            _ => None,
        },
        _ => None,
    };
    let desired = desired.ok_or(ControlApiError::InvalidDesired)?;
    if record.desired == DesiredStreamState::Retired && desired != DesiredStreamState::Retired {
        return Err(ControlApiError::RetiredStream);
    }
    if desired == DesiredStreamState::Retired && context.has_history_guard {
        return Err(ControlApiError::HistoryPrefixProtected);
    }
    if desired == DesiredStreamState::Retired && record.stream_id.is_none() {
        return Err(ControlApiError::UnboundStream);
    }
    Ok(desired)
}

fn migrate(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
    record: &StreamRegistryRecord,
) -> Result<(), ControlApiError> {
    if context.has_history_guard {
        return Err(ControlApiError::HistoryPrefixProtected);
    }
    let parts = ["stream_id", "schema", "sort_by"].map(|key| json_member(mutation.body, key));
    let ([Some(stream_id), Some(schema), Some(sort_by)], JsonValue::Object(members)) = (parts, mutation.body) else {
        return Err(ControlApiError::InvalidMigration);
    };
    if members.len() != parts.len() {
        return Err(ControlApiError::InvalidMigration);
    }
    match (stream_id, &record.stream_id) {
        (JsonValue::String(requested), Some(bound)) if requested == bound => {}
        _ => return Err(ControlApiError::IdentityMismatch),
    }
    let idle = matches!(
        context.state,
        ObservedStreamState::Stopped | ObservedStreamState::TransitionFailed | ObservedStreamState::RecoveryFailed
    );
    if !idle || record.desired != DesiredStreamState::Stopped {
        return Err(ControlApiError::MustBeStopped);
    }
    record.definition.migrated(schema, sort_by, context.rules).map(drop)
}

fn check_schema_depth(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
) -> Result<(), ControlApiError> {
    // Limit the JSON nesting depth only for new stream schemas. A schema that was already accepted must pass again when
    // its stream is redeclared or a failed migration is retried.
    let is_new =
        context.record.is_none() || (mutation.kind == StreamChangeKind::Migration && context.pending.is_none());
    let levels = json_member(mutation.body, "schema").filter(|_| is_new).map_or(0, JsonValue::depth);
    if levels > MAX_SCHEMA_DEPTH {
        // Log why the schema was rejected, because the error response carries only a code.
        tracing::warn!(
            stream = mutation.name,
            levels,
            "schema rejected: nested more than {MAX_SCHEMA_DEPTH} levels deep"
        );
        return Err(ControlApiError::InvalidDeclaration);
    }
    Ok(())
}

fn read_definition(
    mutation: StreamChangeRequest<'_>,
    context: StreamChangeValidationInputs<'_>,
) -> Result<StreamDefinition, ControlApiError> {
    let definition = StreamDefinition::parse(mutation.body, context.rules)?;
    if context.has_history_guard && definition.initialization != super::definition::StreamCreationPolicy::OpenExisting {
        return Err(ControlApiError::HistoryPrefixProtected);
    }
    Ok(definition)
}

fn profile_revision(
    definition: &StreamDefinition,
    context: StreamChangeValidationInputs<'_>,
) -> Result<String, ControlApiError> {
    let profile = context.rules.profiles.get(&definition.storage_profile).ok_or(ControlApiError::InvalidDeclaration)?;
    Ok(profile.revision.clone())
}

/// Formats a stream's revision as an HTTP entity tag.
#[must_use]
pub fn revision_etag(revision: u64) -> String {
    format!("\"{revision}\"")
}

/// Compares two JSON values by their serialization, so key order matters and `1` differs from `1.0`.
fn same_text(a: &JsonValue, b: &JsonValue) -> bool {
    a.to_text() == b.to_text()
}

/// Returns true if `name` is valid for a declared stream and its directory would not collide with a file in the data
/// root.
fn is_managed_name(name: &str) -> bool {
    streamcast_proto::is_managed_name(name) && check_durable_name(name).is_ok()
}
