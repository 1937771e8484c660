//! Builds the served streams from the configuration: compiles schemas, declares logs in the journal and writes stream
//! metadata.

use std::borrow::Cow;
use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use streamcast_columnar::TableLayout;
use streamcast_config::{BrokerConfig, SlowSubscriberPolicy, StreamConfig};
use streamcast_journal::{Command, Journal, JournalAccess as _};
use streamcast_lake::{TableMaintenanceService, copy_unique_key};
use streamcast_proto::{
    CONSOLE_STREAM, ColumnRoles, DurableStreamSpec, FIRST_OFFSET, JournalStreamMetadata, Schema, check_durable_name,
    is_internal_stream, json,
};
use streamcast_session::{BrokerPublishLimits, ServedStream, ServedStreamsSnapshot, StreamSettings};
use streamcast_sys::{ProcessState, SharedStreamState};

use super::lake_setup::{StreamMaintenanceRegistrar, StreamMetadataSummary, has_metadata};
use super::startup::{StartupFailures, map_in_parallel};
use super::validate::{StartupMigrationPhase, ValidatedStreamConfig, validate_stream, validate_streams};
use crate::error::ServiceError;
use crate::views::define::{VIEW_SLOW_POLICY, roles_of};

/// Per-subscriber backlog limit of the internal console stream, in bytes.
const CONSOLE_BACKLOG_BYTES: u64 = 4 << 20;

/// The streams that a broker serves at startup.
pub struct StartupStreams {
    /// The streams, including the console's.
    pub table: ServedStreamsSnapshot,
    /// Index of the console's stream in `table`.
    pub console_index: u32,
}

/// Builds the table of streams to serve at startup: the configured streams, those that exist only in the journal, and
/// the web console's internal stream.
///
/// `managed` names the streams declared through the control API, which the registry starts itself. Streams in
/// `failures` are skipped, and those that cannot be opened are added to it.
pub fn build_initial_streams(
    config: &BrokerConfig,
    managed: &[String],
    failures: &mut StartupFailures,
    journal: &mut Journal,
    lake: &TableMaintenanceService,
    process: &Arc<ProcessState>,
    shards: usize,
) -> Result<StartupStreams, ServiceError> {
    let limits = publish_limits(config, process);
    let mut streams = Vec::new();
    let mut validated = validate_streams(config, failures, journal, lake.store(), StartupMigrationPhase::Done)?;
    for recorded in undeclared(config, managed, journal)? {
        if !failures.contains(&recorded.name) {
            validated.push(validate_stream(config, Cow::Owned(recorded), journal, lake.store(), false)?);
        }
    }
    // Open existing streams before new ones. Opening one may reveal that the data root is an outdated copy (an old
    // backup, say), and a start that fails for this reason must not have reserved an Iceberg table location for a new
    // stream.
    let (new, existing): (Vec<_>, Vec<_>) =
        validated.iter().enumerate().partition(|(_, it)| has_no_table_location(journal, &it.declared.name));
    let (root, mut ready) = (journal.root().to_owned(), Vec::new());
    for batch in std::iter::once(&existing[..]).chain(new.chunks(1)) {
        let is_created = batch.iter().all(|(_, it)| journal.record(&it.declared.name).is_none());
        let mut declared_batch = Vec::new();
        for &(position, stream) in batch {
            let record =
                durable_spec(&stream.declared, stream.schema.as_ref()).map(|spec| declare_in_journal(journal, spec));
            declared_batch.push((position, stream, record.transpose()?));
        }
        let opened =
            map_in_parallel(&declared_batch, |(_, stream, record)| open(config, &root, lake, stream, record.as_ref()));
        for ((position, ValidatedStreamConfig { declared, .. }, _), parts) in declared_batch.into_iter().zip(opened) {
            let parts = match parts {
                // A configured stream that cannot be created points to a wrong setting, such as its table location.
                Err(error) if is_created && !error.is_disk_full() => return Err(error),
                parts => failures.isolate(&declared.name, parts)?,
            };
            ready.extend(parts.map(|parts| (position, declared, parts)));
        }
    }
    ready.sort_by_key(|(position, ..)| *position);
    for (_, declared, parts) in ready {
        if let Some((record, metadata)) = parts.record.as_ref().zip(parts.metadata.as_ref()) {
            copy_unique_key(journal, record, &metadata.roles)?;
            journal.attach_state(record.id, Arc::clone(&parts.shared));
        }
        process.add_stream(Arc::clone(&parts.shared));
        let settings = stream_settings(config, declared);
        streams.push(Arc::new(served_stream(declared, settings, streams.len() as u32, shards, parts)));
    }
    let console = streams.len() as u32;
    streams.push(Arc::new(console_stream(console, config)));
    Ok(StartupStreams { table: ServedStreamsSnapshot::new(limits).with(streams), console_index: console })
}

/// Builds the table with which a follower starts: only the web console's stream.
pub fn follower_streams(config: &BrokerConfig, process: &Arc<ProcessState>) -> StartupStreams {
    let table = ServedStreamsSnapshot::new(publish_limits(config, process));
    StartupStreams { table: table.with([Arc::new(console_stream(0, config))]), console_index: 0 }
}

fn publish_limits(config: &BrokerConfig, process: &Arc<ProcessState>) -> BrokerPublishLimits {
    let process = Arc::clone(process);
    let queued_bytes = move || process.load.queued_bytes.load(Relaxed);
    let mut limits = BrokerPublishLimits::new(
        config.transport_max_bytes,
        config.memory.max_inbound_bytes(),
        Box::new(queued_bytes),
        is_internal_stream,
    );
    limits.lists_names = config.registry.is_none();
    limits
}

/// Creates or verifies the metadata of a stream that the journal has as `record`, and registers it for maintenance.
fn open(
    config: &BrokerConfig,
    root: &Path,
    lake: &TableMaintenanceService,
    ValidatedStreamConfig { declared, schema }: &ValidatedStreamConfig<'_>,
    record: Option<&JournalStreamMetadata>,
) -> Result<ServedStreamConstructorArgs, ServiceError> {
    if declared.durable_unspecified && record.is_none() {
        tracing::info!(
            stream = declared.name,
            "stream is live-only, so its rows are not stored; give it a schema or `durable = true` to keep them"
        );
    }
    let (shared, setup) = (new_state(declared, record), StreamMaintenanceRegistrar { config, declared, root });
    let metadata = record.zip(schema.as_ref()).map(|(record, schema)| setup.attach(lake, record, schema, &shared));
    let metadata = metadata.transpose()?;
    Ok(ServedStreamConstructorArgs { schema: schema.clone(), record: record.cloned(), metadata, shared })
}

/// Runs the startup checks of [`build_initial_streams`] on the streams that the data root already has, using their
/// stored schemas. Streams in `failures` are skipped, and a storage fault does not fail the check.
pub(crate) fn check_existing_streams(
    config: &BrokerConfig,
    managed: &[String],
    failures: &StartupFailures,
    journal: &Journal,
    lake: &TableMaintenanceService,
) -> Result<(), ServiceError> {
    let others = undeclared(config, managed, journal)?;
    for declared in config
        .streams
        .iter()
        .chain(&others)
        .filter(|it| !failures.contains(&it.name) && !has_no_table_location(journal, &it.name))
    {
        let Some(record) = journal.record(&declared.name) else { continue };
        let Some(schema) = compile_schema(&config_from_record(record.clone())?, false)? else { continue };
        let setup = StreamMaintenanceRegistrar { config, declared, root: journal.root() };
        if let Err(error) = setup.attach(lake, record, &schema, &new_state(declared, Some(record)))
            && !error.is_storage_fault()
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Whether a stream has neither rows nor stream metadata yet. Opening such a stream reserves a location for its Iceberg
/// table.
fn has_no_table_location(journal: &Journal, name: &str) -> bool {
    journal.record(name).is_none_or(|record| is_unplaced(journal.root(), record))
}

/// Whether a recorded stream has neither rows nor stream metadata, and so no table location.
pub(crate) fn is_unplaced(root: &Path, record: &JournalStreamMetadata) -> bool {
    record.end_offset == record.first_offset && !has_metadata(root, record)
}

/// Gives the default table location to a durable stream that neither names a location nor already has one.
pub(crate) fn with_default_location<'c>(
    config: &BrokerConfig,
    mut declared: Cow<'c, StreamConfig>,
    root: &Path,
    record: Option<&JournalStreamMetadata>,
) -> Cow<'c, StreamConfig> {
    let may_apply = config.published.is_some() && declared.durable && declared.published.is_none();
    if may_apply && record.is_none_or(|record| is_unplaced(root, record)) {
        declared.to_mut().published.clone_from(&config.published);
    }
    declared
}

/// Creates or opens a stream in the journal. `exactly_once` may change at every start, so it is updated instead of
/// compared.
fn declare_in_journal(
    journal: &mut Journal,
    mut spec: DurableStreamSpec,
) -> Result<JournalStreamMetadata, ServiceError> {
    let exactly_once = spec.exactly_once;
    if let Some(existing) = journal.record(&spec.name) {
        spec.exactly_once = existing.exactly_once;
    }
    let record = journal.declare(&spec)?;
    if record.exactly_once != exactly_once {
        journal.apply(Command::SetExactlyOnce { stream: record.id, exactly_once })?;
    }
    Ok(JournalStreamMetadata { exactly_once, ..record })
}

/// Streams that exist in the journal but in neither the configuration nor the registry, such as those from the `create`
/// command. They are served with their stored schema and default limits.
fn undeclared(config: &BrokerConfig, managed: &[String], journal: &Journal) -> Result<Vec<StreamConfig>, ServiceError> {
    let mut named: HashSet<&str> = config.streams.iter().map(|stream| stream.name.as_str()).collect();
    named.extend(managed.iter().map(String::as_str));
    let recorded = journal.streams().into_iter().filter(|record| !named.contains(record.name.as_str()));
    let is_valid = |record: &JournalStreamMetadata| {
        let is_valid = check_durable_name(&record.name).is_ok();
        if !is_valid {
            tracing::warn!(stream = record.name, "not serving a stream whose name is reserved");
        }
        is_valid
    };
    recorded.filter(is_valid).map(config_from_record).collect()
}

/// Builds a stream configuration from the stream's journal record.
pub(crate) fn config_from_record(record: JournalStreamMetadata) -> Result<StreamConfig, ServiceError> {
    let schema = json::deserialize(&record.schema_canonical)
        .map_err(|error| ServiceError::InvalidStoredSchema { name: record.name.clone(), detail: error.to_string() })?;
    let undeclared = undeclared_config(&record);
    Ok(StreamConfig { schema: Some(schema), durable_unspecified: false, sort_by: record.sort_by, ..undeclared })
}

/// The settings of a stream that nothing declares, without its schema and sort order.
pub(crate) fn undeclared_config(record: &JournalStreamMetadata) -> StreamConfig {
    let config =
        StreamConfig { exactly_once: Some(record.exactly_once), ..StreamConfig::undeclared(&record.name, None) };
    match &record.view {
        Some(view) => StreamConfig { roles: roles_of(view), slow: VIEW_SLOW_POLICY, ..config },
        None => config,
    }
}

/// Rejects stream names that are reserved for the broker's internal streams.
pub fn check_name(declared: &StreamConfig) -> Result<(), ServiceError> {
    if is_internal_stream(&declared.name) {
        return Err(ServiceError::ReservedName { name: declared.name.clone() });
    }
    Ok(())
}

/// Compiles the stream's schema and checks that it maps to a Parquet table. Returns `None` for a live-only stream
/// without a schema.
pub fn compile_schema(declared: &StreamConfig, is_new: bool) -> Result<Option<Schema>, ServiceError> {
    let fail = |source| ServiceError::Schema { name: declared.name.clone(), source };
    let schema = match &declared.schema {
        Some(document) if is_new && declared.durable => Some(Schema::compile_new(document, true).map_err(fail)?),
        Some(document) => Some(Schema::compile(document, declared.durable).map_err(fail)?),
        // A durable stream needs a schema for storage, so one configured without gets the schema that accepts any JSON
        // object.
        None => declared.durable.then(Schema::any_object),
    };
    if let Some(schema) = schema.as_ref().filter(|_| declared.durable) {
        // Check the table layout before anything is written: a log without a valid layout could never be sealed.
        let layout = if is_new { TableLayout::for_new_log(schema) } else { TableLayout::new(schema) };
        layout
            .and_then(|layout| layout.sort_indices(&declared.sort_by))
            .map_err(|source| ServiceError::Table { name: declared.name.clone(), source })?;
    }
    check_roles(&declared.name, &declared.roles.initial(), schema.as_ref())?;
    Ok(schema)
}

/// Checks that the columns of the stream `name` can have `roles`.
pub(crate) fn check_roles(name: &str, roles: &ColumnRoles, schema: Option<&Schema>) -> Result<(), ServiceError> {
    roles.check(schema).map_err(|source| ServiceError::InvalidColumnRole { name: name.to_owned(), source })
}

/// The journal specification of a durable stream, or `None` for a live-only stream.
pub(crate) fn durable_spec(declared: &StreamConfig, schema: Option<&Schema>) -> Option<DurableStreamSpec> {
    let schema = schema.filter(|_| declared.durable)?;
    Some(DurableStreamSpec {
        name: declared.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: declared.sort_by.clone(),
        exactly_once: declared.exactly_once == Some(true),
        group_commit: declared.group_commit,
    })
}

/// Creates the shared state of a stream that enters service.
pub(crate) fn new_state(declared: &StreamConfig, record: Option<&JournalStreamMetadata>) -> Arc<SharedStreamState> {
    Arc::new(SharedStreamState::new(&declared.name, record.is_some(), record.map(|record| record.end_offset)))
}

/// The schema, journal record, metadata and shared state from which a [`ServedStream`] is built.
#[expect(missing_docs, reason = "the types of the fields describe them")]
pub struct ServedStreamConstructorArgs {
    pub schema: Option<Schema>,
    pub record: Option<JournalStreamMetadata>,
    pub metadata: Option<StreamMetadataSummary>,
    pub shared: Arc<SharedStreamState>,
}

/// Builds the in-memory state ([`ServedStream`]) that connections use for one stream. `index` is its position in the
/// list of served streams.
pub fn served_stream(
    declared: &StreamConfig,
    settings: StreamSettings,
    index: u32,
    shards: usize,
    parts: ServedStreamConstructorArgs,
) -> ServedStream {
    let record = parts.record.as_ref();
    if let Some(Err(error)) = parts.schema.as_ref().filter(|_| record.is_some()).map(Schema::check_name_case) {
        tracing::warn!(stream = declared.name, %error, "ambiguous field names; migrate the struct to a new column");
    }
    parts.shared.max_replay.store(settings.max_replay.unwrap_or(u64::MAX), Relaxed);
    let roles = parts.metadata.as_ref().map(|metadata| metadata.roles.clone()).unwrap_or_default();
    let event_time = roles.event_time(parts.schema.as_ref());
    ServedStream {
        index,
        name: declared.name.clone(),
        schema: parts.schema.filter(|schema| !schema.is_any_object()),
        column_history: parts.metadata.as_ref().map(|metadata| metadata.column_history.clone()).unwrap_or_default(),
        journal_id: record.map(|record| record.id),
        stream_id: record.map(|record| record.stream_id.clone()),
        first_offset: record.map_or(FIRST_OFFSET, |record| record.first_offset),
        created_us: record.map_or(0, |record| record.created_us),
        floor: record.and_then(|record| record.floor),
        first_offset_fitting: parts.metadata.as_ref().and_then(|metadata| metadata.first_offset_fitting),
        retention_floor: parts.metadata.as_ref().map(|metadata| metadata.retention_floor.clone()).unwrap_or_default(),
        view: record.and_then(|record| record.view.clone()).map(Arc::from),
        retired: parts.metadata.as_ref().and_then(|metadata| metadata.retired),
        roles,
        event_time,
        key_index: parts.metadata.as_ref().and_then(|metadata| metadata.key_index.clone()),
        metadata: parts.metadata.map(|metadata| metadata.uris),
        settings,
        home_shard: index as usize % shards,
        shared: parts.shared,
        waiting_shards: Default::default(),
        long_polls: AtomicUsize::new(0),
        erased: Default::default(),
        fanout_bytes: AtomicUsize::new(0),
        is_stopped: AtomicBool::new(false),
        is_replica: false,
    }
}

/// Derives a stream's runtime settings from its own and the broker's configuration.
pub fn stream_settings(config: &BrokerConfig, declared: &StreamConfig) -> StreamSettings {
    StreamSettings {
        exactly_once: declared.exactly_once == Some(true),
        group_commit: declared.group_commit,
        max_replay: declared.max_replay,
        replay_when_slow: declared.slow == SlowSubscriberPolicy::Replay,
        max_backlog_frames: declared.limits.max_backlog_frames,
        max_backlog_bytes: config.memory.max_backlog_bytes(),
        max_inbound_rows: declared.limits.max_inbound_rows,
        max_in_flight_frames: declared.limits.max_in_flight_frames,
        max_message_bytes: declared.limits.max_message_bytes.unwrap_or(u32::MAX),
        max_row_bytes: config.max_row_bytes,
        inserts_wait: declared.lake.as_ref().unwrap_or(&config.lake).acknowledge_after_publish,
    }
}

/// Builds the internal, non-durable stream from which the web console page gets its live updates.
fn console_stream(index: u32, config: &BrokerConfig) -> ServedStream {
    let declared = StreamConfig::new(CONSOLE_STREAM, None);
    let settings = StreamSettings {
        max_backlog_bytes: CONSOLE_BACKLOG_BYTES,
        // Only the broker may publish to the web console's stream, so a size limit of 0 rejects every client message.
        max_message_bytes: 0,
        ..stream_settings(config, &declared)
    };
    let shared = Arc::new(SharedStreamState::new(CONSOLE_STREAM, false, None));
    let parts = ServedStreamConstructorArgs { schema: None, record: None, metadata: None, shared };
    ServedStream { home_shard: 0, ..served_stream(&declared, settings, index, 1, parts) }
}
