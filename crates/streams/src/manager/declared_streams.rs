//! The streams of the control API: carries out the registry's decisions, and checks them against the data root.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use miette::Diagnostic;
use streamcast_columnar::TableLayout;
use streamcast_config::{self as config, BrokerConfig, StreamConfig, StreamLimitsConfig};
use streamcast_journal::{JOURNAL_FILE, Journal, JournalAccess, JournalRowReader};
use streamcast_lake::{MetadataStore, check_migration, check_published_prefix, is_journal_behind};
use streamcast_proto::json::JsonValue;
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata, Schema, is_s3_uri, json};
use streamcast_sys::SharedStreamState;
use streamcast_table::StreamMetadata;

use super::lake_setup::StreamMaintenanceRegistrar;
use super::name_locks::NAME_LOCK_TIMEOUT;
use super::startup::StartupFailures;
use super::stream_manager::StreamManager;
use super::{cleanup, lifecycle};
use crate::error::ServiceError;
use crate::operations::validator::check_next_schema;
use crate::registry::runtime::StreamLifecycleController;
use crate::registry::runtime::{
    OpenStreamParams, StartedStreamIdentity, StreamReadWriteAccess, StreamStateChangeError,
};
use crate::{
    ControlApiError, FullHistoryRequirement, RejectedOperation, StorageProfile, StreamDefinition, StreamRegistry,
    StreamRegistryError, StreamRegistryRecord, StreamRegistrySettings, check_registry, read_declarations,
    sync_declaration,
};

/// Time that clients get to disconnect from a stream that is being stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the stream registry, which is disabled if the configuration has no `[registry]`. The caller loads it.
pub fn new_registry(config: &BrokerConfig) -> StreamRegistry {
    let settings = registry_settings(config);
    match config.registry {
        Some(_) => StreamRegistry::unloaded(settings),
        None => StreamRegistry::disabled(settings),
    }
}

/// Checks, before any stream is changed or served, that the registry can be loaded. Returns the names of the declared
/// streams, or `None` if the configuration has no `[registry]`.
pub fn declared_names(config: &BrokerConfig, journal: &Journal) -> Result<Option<Vec<String>>, ServiceError> {
    if config.registry.is_none() {
        return Ok(None);
    }
    let settings = registry_settings(config);
    let records = check_registry(journal, &settings)?;
    if records.is_none() {
        // A registry is created only in a journal that knows the data root's streams. A configured stream that is
        // missing from the journal gets its own error.
        let orphans = cleanup::orphaned_streams(journal, &journal.recorded()?.deleted);
        if let Some((stream, _)) = orphans.into_iter().find(|(name, _)| !settings.static_names.contains(name)) {
            return Err(StreamRegistryError::Missing { stream }.into());
        }
    }
    Ok(Some(records.into_iter().flatten().map(|record| record.name).collect()))
}

/// Updates the declarations of streams whose migration, retirement or revival outside the control API was interrupted
/// before it reached the declaration. Warns if the declarations have no effect.
pub fn reconcile_declarations(
    config: &BrokerConfig,
    failures: &StartupFailures,
    journal: &mut dyn JournalAccess,
) -> Result<(), ServiceError> {
    let declarations = read_declarations(journal)?;
    if config.registry.is_none() && !declarations.is_empty() {
        tracing::warn!(
            "ignoring the control API's declarations because the configuration has no [registry]; their streams, even \
             stopped ones, accept rows with default limits"
        );
    }
    for declared in declarations.into_iter().filter(|it| !failures.contains(&it.name)) {
        reconcile_declaration(journal, declared);
    }
    Ok(())
}

pub(super) fn reconcile_declaration(journal: &mut dyn JournalAccess, declared: StreamRegistryRecord) {
    // Unreadable metadata is reported when the stream is started.
    if declared.pending.is_none()
        && let Ok(Some(current)) = MetadataStore::read_local(journal.root(), &declared.name)
        && declared.stream_id == Some(current.metadata.stream_id)
        && let Err(error) = sync_declaration(journal, &declared.name, current.metadata.retirement.is_some())
    {
        tracing::warn!(stream = declared.name, error = %error.coded(), "cannot update the stream's declaration");
    }
}

fn registry_settings(config: &BrokerConfig) -> StreamRegistrySettings {
    let mut settings = StreamRegistrySettings::new(config.transport_max_bytes);
    settings.static_names = config.streams.iter().map(|stream| stream.name.clone()).collect::<BTreeSet<_>>();
    let Some(registry_config) = &config.registry else { return settings };
    settings.broker_id = registry_config.broker_id.clone();
    settings.control_max_bytes = registry_config.control_max_bytes as usize;
    settings.max_pending = registry_config.max_pending as usize;
    for profile in &registry_config.profiles {
        let storage = StorageProfile { revision: profile.revision.clone(), published: profile.published.clone() };
        settings.rules.profiles.insert(profile.name.clone(), storage);
    }
    for guard in &registry_config.history_guards {
        settings.history_guards.insert(guard.name.clone(), history_guard(guard));
    }
    settings
}

/// Warns of `[registry.history_guards]` entries whose stream is not `declared` through the control API, because only
/// declared streams have their history verified.
pub fn warn_of_unused_guards(config: &BrokerConfig, declared: &[String]) {
    let guards = config.registry.iter().flat_map(|registry| &registry.history_guards);
    for guard in guards.filter(|guard| !declared.contains(&guard.name)) {
        tracing::warn!(
            stream = guard.name,
            "history guard has no effect on stream_id and known_row: the stream is not declared through the control API"
        );
    }
}

fn history_guard(guard: &config::StreamCompletenessCheckConfig) -> FullHistoryRequirement {
    // Convert the row that the history check expects to the broker's JSON type. Re-parsing serde_json output cannot
    // fail; if it did, `Null` would match no stored row and the stream would not be served.
    let known_row = json::parse(guard.known_row.to_string().as_bytes()).unwrap_or(JsonValue::Null);
    FullHistoryRequirement { stream_id: guard.stream_id.clone(), known_offset: guard.known_offset, known_row }
}

/// Starts the streams declared through the control API, and the worker thread that runs control API operations. The
/// thread first calls `init_thread` and keeps the returned guard until it exits.
pub fn recover_registry<ThreadGuard>(
    streams: &Arc<StreamManager>,
    init_thread: impl FnOnce() -> ThreadGuard + Send + 'static,
) -> Result<(), ServiceError> {
    if streams.registry.is_managed() {
        streams.registry.recover(streams.clone(), init_thread)?;
    }
    Ok(())
}

/// A reason why a stream declared through the control API cannot be started, retired or migrated.
#[derive(Debug, thiserror::Error, Diagnostic)]
enum DeclaredStreamError {
    #[error("stream {name:?} is bound to {bound}, but the journal has {found}")]
    #[diagnostic(code(registry_journal_mismatch), help("Restore the journal that belongs to this registry."))]
    WrongStreamId { name: String, bound: String, found: String },
    #[error("stream {name:?} is bound to {bound}, which the journal does not have")]
    #[diagnostic(code(registry_journal_mismatch), help("Restore the journal that belongs to this registry."))]
    MissingFromJournal { name: String, bound: String },
    #[error("stream {name:?} does not exist and is declared without create_if_absent")]
    #[diagnostic(
        code(declared_stream_absent),
        help("`restore` or `create` the stream (without a history guard), or `delete` its declaration.")
    )]
    Absent { name: String },
    #[error("guarded stream {name:?} {problem}")]
    #[diagnostic(code(history_guard_violated), help("Restore the guarded history, or correct or remove the guard."))]
    GuardViolated { name: String, problem: &'static str },
    #[error("cannot replay the whole history of guarded stream {name:?}: {detail}")]
    #[diagnostic(
        code(history_guard_unverifiable),
        help(
            "Make the stream's table reachable, or restore its corrupt or missing files. Then serve the stream again."
        )
    )]
    GuardUnverifiable { name: String, detail: String },
    #[error("guarded stream {name:?} has a retention")]
    #[diagnostic(code(guarded_stream_has_retention), help("Run `retain --max-age none`."))]
    GuardedWithRetention { name: String },
    #[error("cannot {operation} stream {name:?}: it has since been given a history guard")]
    #[diagnostic(code(operation_guarded), help("Start the broker without the guard to complete the operation."))]
    OperationGuarded { name: String, operation: &'static str },
    #[error("stream {name:?} has no log")]
    #[diagnostic(code(declared_stream_not_durable))]
    NotDurable { name: String },
}

/// Wraps an error as the failure of a control API operation (start, stop, retire or migrate a stream), for the registry
/// to log.
fn transition_error(error: impl Diagnostic) -> StreamStateChangeError {
    StreamStateChangeError::new(error.with_help())
}

impl StreamManager {
    /// Reads a stream's journal record and checks that its stream id is the one stored in the control API declaration.
    fn bound_record(&self, stream: &OpenStreamParams) -> Result<Option<JournalStreamMetadata>, StreamStateChangeError> {
        let record = self.record(&stream.name).map_err(transition_error)?;
        let Some(bound) = stream.stream_id.clone() else { return Ok(record) };
        let name = stream.name.clone();
        match record {
            Some(record) if record.stream_id == bound => Ok(Some(record)),
            Some(record) => {
                Err(transition_error(DeclaredStreamError::WrongStreamId { name, bound, found: record.stream_id }))
            }
            None => Err(transition_error(DeclaredStreamError::MissingFromJournal { name, bound })),
        }
    }

    /// Converts the error of opening a stream. After a storage fault, the stream is marked as failed and retried.
    fn open_error(&self, name: &str, error: ServiceError) -> StreamStateChangeError {
        if error.is_storage_fault() {
            self.mark_failed(name, &error);
        }
        transition_error(error)
    }

    /// Reads a stream's metadata from the data root. Read errors are ignored here and reported when the stream starts.
    fn local_metadata(&self, name: &str) -> Option<StreamMetadata> {
        MetadataStore::read_local(self.root(), name).ok()?.map(|current| current.metadata)
    }

    /// Verifies a stream against its `[registry.history_guards]` entry: it has the expected stream id and sample row,
    /// replays every row from offset 1 to its end, and is configured to keep them all.
    fn check_history(
        &self,
        stream: &OpenStreamParams,
        record: &JournalStreamMetadata,
        guard: &FullHistoryRequirement,
    ) -> Result<(), StreamStateChangeError> {
        let fail = |problem| Err(guard_violated(stream, problem));
        if record.stream_id != guard.stream_id {
            return fail("has a different stream_id than its guard");
        }
        let definition = &stream.definition;
        if !definition.exactly_once || !definition.replay_published || definition.max_replay.is_some() {
            return fail("needs exactly_once, replay_published and max_replay = null");
        }
        if record.first_offset != 1 || record.floor.is_some_and(|floor| floor > 1) {
            return fail("does not begin at offset 1");
        }
        let current = MetadataStore::read_local(self.root(), &stream.name).map_err(transition_error)?;
        let intact = current.map(|current| current.metadata).filter(|metadata| {
            metadata.stream_id == guard.stream_id
                && metadata.sealed_logs.is_empty()
                && metadata.live_log.start_offset == 1
                && metadata.pending.is_none()
        });
        let Some(metadata) = intact else { return fail("was migrated, trimmed, or has no metadata") };
        if !metadata.retention.is_unlimited() {
            return Err(transition_error(DeclaredStreamError::GuardedWithRetention { name: stream.name.clone() }));
        }
        let reader = JournalRowReader::open(&self.root().join(JOURNAL_FILE));
        if reader.and_then(|reader| reader.last_hole(record.id)).map_err(transition_error)?.is_some() {
            return fail("has holes from an erasure, `restore` or `accept-loss`");
        }
        let scanned = lifecycle::scan_history(self, record, &metadata.live_log, guard.known_offset);
        let unreadable = |error: ServiceError| {
            let (name, detail) = (stream.name.clone(), error.coded().to_string());
            transition_error(DeclaredStreamError::GuardUnverifiable { name, detail })
        };
        let (rows, known_row) = scanned.map_err(unreadable)?;
        if rows != record.end_offset - record.first_offset {
            return fail("does not have a row at every offset");
        }
        match known_row.and_then(|row| json::parse(&row).ok()) {
            Some(row) if same_row(&row, &guard.known_row) => Ok(()),
            _ => fail("does not have the known row"),
        }
    }
}

impl StreamLifecycleController for StreamManager {
    fn hold(&self, names: &[String]) {
        Self::hold(self, names);
    }

    fn release(&self, name: &str) {
        // Clients of a failed stream must keep retrying, because it returns by itself.
        if self.failure(name).is_none() {
            Self::release(self, name);
        }
    }

    fn reserve(&self, name: &str) -> Result<Box<dyn Send + '_>, ControlApiError> {
        if self.config().foreign_group(name).is_some() {
            return Err(ControlApiError::ForeignStream);
        }
        Ok(Box::new(self.lock_name_within(name, NAME_LOCK_TIMEOUT).ok_or(ControlApiError::BrokerUnavailable)?))
    }

    fn check_adoptable(
        &self,
        name: &str,
        definition: &StreamDefinition,
        profile: &StorageProfile,
    ) -> Result<(), ControlApiError> {
        let wanted =
            Schema::compile(&definition.schema_value(), true).map_err(|_| ControlApiError::InvalidDeclaration)?;
        let metadata = self.local_metadata(name);
        // Look up the canonical schema of an existing stream with this name. A stopped stream is not served, so its
        // schema is read from the journal.
        let existing = match self.find(name) {
            Some(served) => Some(served.schema.as_ref().map(|existing| existing.canonical().to_owned())),
            None => {
                let unknown = |error: ServiceError| {
                    tracing::warn!(stream = name, error = %error.coded(), "cannot compare a declaration with the journal");
                    ControlApiError::BrokerUnavailable
                };
                self.record(name).map_err(unknown)?.map(|record| effective_schema(record, metadata.as_ref()))
            }
        };
        let differs = existing.as_ref().and_then(Option::as_deref) != Some(wanted.canonical());
        if differs && TableLayout::for_new_log(&wanted).is_err() {
            return Err(ControlApiError::InvalidDeclaration);
        }
        if existing.is_none() {
            return Ok(());
        }
        if differs {
            return Err(ControlApiError::MigrationRequired);
        }
        let Some(metadata) = metadata else { return Ok(()) };
        let order = metadata.live_log.sort_by.as_ref();
        // A declaration whose sort order differs from the stored one needs a migration. An empty `sort_by` keeps the
        // stored order, so it never conflicts.
        if !definition.sort_by.is_empty() && order.is_some_and(|existing| *existing != definition.sort_by) {
            return Err(ControlApiError::MigrationRequired);
        }
        check_table_location(&metadata, profile)
    }

    fn check_location(&self, name: &str, profile: &StorageProfile) -> Result<(), ControlApiError> {
        self.local_metadata(name).map_or(Ok(()), |metadata| check_table_location(&metadata, profile))
    }

    fn check_migration(
        &self,
        name: &str,
        present: &StreamDefinition,
        target: &StreamDefinition,
    ) -> Result<(), ControlApiError> {
        let schema = Schema::compile(&target.schema_value(), true).map_err(|_| ControlApiError::InvalidDeclaration)?;
        let sort_by = changed_order(present, target);
        let outcome = match self.local_metadata(name) {
            Some(_) => self.data_root(name).pending_migration(name, &schema, sort_by).map(drop),
            None => check_migration(self.root(), name, &schema, sort_by),
        };
        let outcome =
            outcome.map_err(ServiceError::from).and_then(|()| check_next_schema(&self.journal(), name, &schema));
        if let Err(error) = &outcome {
            tracing::warn!(stream = name, error = %error.coded(), help = error.help_text(), "migration rejected");
        }
        outcome.map_err(|error| match error {
            ServiceError::Rejected(RejectedOperation::ValidatorColumn { .. }) => {
                ControlApiError::ValidatorColumnDropped
            }
            _ => ControlApiError::InvalidDeclaration,
        })
    }

    fn is_retired(&self, name: &str) -> bool {
        self.check_responsive(name, None).is_ok()
            && self.local_metadata(name).is_some_and(|metadata| metadata.retirement.is_some())
    }

    fn has_bucket(&self, name: &str) -> bool {
        self.local_metadata(name)
            .and_then(|metadata| metadata.live_log.published)
            .is_some_and(|location| is_s3_uri(&location))
    }

    fn awaits_takeover(&self, name: &str) -> bool {
        self.takeovers.contains(name)
    }

    fn finish_takeover(&self, name: &str) {
        if self.takeovers.contains(name) {
            // The operation reports a failure when it needs the tables.
            self.takeovers.wait_blocking(Some(name));
            let _name_lock = self.lock_name(name);
            self.end_takeover(name);
        }
    }

    fn start(&self, stream: &OpenStreamParams) -> Result<StartedStreamIdentity, StreamStateChangeError> {
        // Lock the stream's name, so that no other admin operation changes the stream between checking and starting it.
        let _name_lock = self.lock_name(&stream.name);
        let failed = |error| self.open_error(&stream.name, error);
        let record = self.bound_record(stream)?.map(|record| lifecycle::current_record(self, record));
        let record = record.transpose().map_err(failed)?;
        if record.is_none() && !stream.create {
            return Err(transition_error(DeclaredStreamError::Absent { name: stream.name.clone() }));
        }
        if let Some(guard) = &stream.guard {
            let record =
                record.as_ref().ok_or_else(|| guard_violated(stream, "does not exist and is never created"))?;
            self.check_history(stream, record, guard)?;
        }
        if let Some(record) = &record {
            self.set_exactly_once(record, stream.definition.exactly_once).map_err(transition_error)?;
        }
        let served = self.start_managed(stream_config(stream)).map_err(failed)?;
        let not_durable = || transition_error(DeclaredStreamError::NotDurable { name: stream.name.clone() });
        let stream_id = served.stream_id.clone().ok_or_else(not_durable)?;
        Ok(StartedStreamIdentity { stream_id, generation: self.started() })
    }

    fn stop(&self, name: &str) -> Result<(), StreamStateChangeError> {
        // Take the lock first: an admin operation stops the stream only while it holds it.
        let _name_lock = self.lock_name(name);
        if self.find(name).is_none() {
            self.failed.clear(name);
            return Ok(());
        }
        self.stop_locked(name, STOP_TIMEOUT).map_err(transition_error)
    }

    fn finish_stop(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        let _name_lock = self.lock_name(&stream.name);
        let (Some(record), Some(metadata)) = (self.bound_record(stream)?, self.local_metadata(&stream.name)) else {
            return Ok(());
        };
        if is_journal_behind(&record, &metadata) {
            // The stream metadata records a migration that the journal does not have yet. That migration already
            // published all of the stream's rows to the Iceberg table, so there is nothing to flush.
            return Ok(());
        }
        let schema = Schema::compile(&metadata.live_log.schema, true).map_err(transition_error)?;
        let shared = Arc::new(SharedStreamState::new(&record.name, true, Some(record.end_offset)));
        let setup =
            StreamMaintenanceRegistrar { config: &self.config(), declared: &stream_config(stream), root: self.root() };
        let lake = self.lake();
        setup.attach(lake, &record, &schema, &shared).map_err(transition_error)?;
        lake.flush_and_unregister(record.id, STOP_TIMEOUT).map_err(transition_error)
    }

    fn verify(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        self.bound_record(stream).map(drop)
    }

    fn retire(&self, stream: &OpenStreamParams) -> Result<(), StreamStateChangeError> {
        self.bound_record(stream)?;
        if stream.guard.is_some() && !self.is_retired(&stream.name) {
            return Err(guarded_error(stream, "retire"));
        }
        lifecycle::change_stopped_stream(self, &stream.name, |root| root.retire(&stream.name))
            .map_err(|error| self.open_error(&stream.name, error))
    }

    fn migrate(&self, stream: &OpenStreamParams, target: &StreamDefinition) -> Result<(), StreamStateChangeError> {
        self.bound_record(stream)?;
        // Refuse to migrate a stream listed in `[registry.history_guards]`, unless the migration has already switched
        // the stream to its new schema and only needs to finish.
        if stream.guard.is_some() && self.local_metadata(&stream.name).is_none_or(|it| it.sealed_logs.is_empty()) {
            return Err(guarded_error(stream, "migrate"));
        }
        let schema = Schema::compile(&target.schema_value(), true).map_err(transition_error)?;
        let sort_by = changed_order(&stream.definition, target);
        lifecycle::change_stopped_stream(self, &stream.name, |root| root.migrate(&stream.name, &schema, sort_by))
            .map_err(transition_error)
    }

    fn admission(&self, name: &str) -> Option<StreamReadWriteAccess> {
        self.find(name).map(|stream| StreamReadWriteAccess { read: true, write: stream.retired.is_none() })
    }

    fn maintenance_ready(&self) -> bool {
        true
    }
}

/// The error for a pending retirement or migration of a stream that was added to `[registry.history_guards]` after the
/// operation was accepted.
fn guarded_error(stream: &OpenStreamParams, operation: &'static str) -> StreamStateChangeError {
    transition_error(DeclaredStreamError::OperationGuarded { name: stream.name.clone(), operation })
}

fn guard_violated(stream: &OpenStreamParams, problem: &'static str) -> StreamStateChangeError {
    transition_error(DeclaredStreamError::GuardViolated { name: stream.name.clone(), problem })
}

/// The new sort order of a migration, or `None` to keep the stored one.
fn changed_order<'t>(present: &StreamDefinition, target: &'t StreamDefinition) -> Option<&'t [String]> {
    (target.sort_by != present.sort_by).then_some(&target.sort_by)
}

/// Converts a stream declared through the control API to the same configuration type that a `[[stream]]` section
/// produces.
fn stream_config(stream: &OpenStreamParams) -> StreamConfig {
    StreamConfig { published: stream.profile.published.clone(), ..definition_config(&stream.name, &stream.definition) }
}

/// The part of [`stream_config`] that does not depend on the storage profile.
pub(super) fn definition_config(name: &str, definition: &StreamDefinition) -> StreamConfig {
    // Clamp the declared row and frame count limits to `u32::MAX`. This is harmless, because the byte limits are
    // reached long before.
    let count = |limit: i64| u32::try_from(limit).unwrap_or(u32::MAX);
    StreamConfig {
        exactly_once: Some(definition.exactly_once),
        group_commit: definition.group_commit,
        sort_by: definition.sort_by.clone(),
        roles: definition.roles.clone(),
        max_replay: definition.max_replay,
        replay_published: definition.replay_published,
        limits: StreamLimitsConfig {
            max_backlog_frames: count(definition.limits.max_backlog),
            max_inbound_rows: count(definition.limits.max_inbound),
            max_in_flight_frames: count(definition.limits.max_in_flight),
            max_message_bytes: Some(definition.limits.max_message_bytes),
            ..StreamLimitsConfig::default()
        },
        ..StreamConfig::new(name, Some(definition.schema_value()))
    }
}

/// The canonical schema with which a stream will be served: the journal's, or the stream metadata's if that records a
/// migration that the journal does not have yet.
fn effective_schema(record: JournalStreamMetadata, metadata: Option<&StreamMetadata>) -> Option<String> {
    match metadata.filter(|metadata| is_journal_behind(&record, metadata)) {
        Some(later) => Some(Schema::compile(&later.live_log.schema, true).ok()?.canonical().to_owned()),
        None => Some(record.schema_canonical),
    }
}

/// Checks that a storage profile matches the stream's existing table location, if it has one.
fn check_table_location(metadata: &StreamMetadata, profile: &StorageProfile) -> Result<(), ControlApiError> {
    if metadata.live_log.published.is_none() {
        return Ok(());
    }
    check_published_prefix(metadata, profile.published.as_deref()).map_err(|_| ControlApiError::ImmutableStorage)
}

/// Compares two rows regardless of column order. A missing column equals null, which TOML cannot express.
fn same_row(a: &JsonValue, b: &JsonValue) -> bool {
    match (a, b) {
        (JsonValue::Object(a), JsonValue::Object(b)) => {
            let mut values = a.iter().filter(|(_, value)| *value != JsonValue::Null);
            let known = b.iter().filter(|(_, value)| *value != JsonValue::Null).count();
            values.clone().count() == known
                && values.all(|(name, value)| b.iter().any(|(other, known)| other == name && same_row(value, known)))
        }
        (JsonValue::Array(a), JsonValue::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_row(a, b))
        }
        // Compare integers and floats by value, because a `number` column stores 2 as 2.0.
        (JsonValue::Int(integer), JsonValue::Float(float)) | (JsonValue::Float(float), JsonValue::Int(integer)) => {
            float.fract() == 0.0 && *float as i128 == i128::from(*integer)
        }
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_row_may_omit_null_columns() {
        let row = |text: &str| json::parse(text.as_bytes()).expect("a row");
        let stored = row(r#"{"id":2,"price":1.5,"name":null}"#);
        for (known, matches) in [
            (r#"{"price":1.5,"id":2}"#, true),
            (r#"{"id":2,"price":1.5,"name":null}"#, true),
            (r#"{"id":2.0,"price":1.5}"#, true),
            (r#"{"id":2.5,"price":1.5}"#, false),
            (r#"{"id":2}"#, false),
            (r#"{"id":2,"price":1.5,"name":"a"}"#, false),
            (r#"{"id":2,"price":2.5}"#, false),
        ] {
            assert_eq!(same_row(&stored, &row(known)), matches, "{known}");
            assert_eq!(same_row(&row(known), &stored), matches, "{known}");
        }
    }
}
