//! Connects configured streams to Parquet and Iceberg storage: writes stream metadata, runs schema migrations at
//! startup and builds the maintenance settings.

use std::path::Path;
use std::sync::Arc;

use streamcast_config::{self as config, BrokerConfig, ConfigKey, StreamConfig};
use streamcast_journal::{JOURNAL_FILE, Journal, JournalAccess, RetentionFloor};
use streamcast_lake::{
    DataLossReport, DataRoot, LifecycleError, MaintenanceRuntimeSettings, MaintenanceSettings, MetadataBackend,
    MetadataInitOptions, MetadataStore, MigrationOutcome, OfflineDataRoot, OfflineStreamSettings,
    SchemaMigrationStatus, StreamMaintenanceParams, TableMaintenanceService, ensure_metadata, metadata_uris,
};
use streamcast_proto::{
    ColumnHistory, ColumnRoles, DiagnosticDisplayExt as _, JournalStreamMetadata, Schema, resolve_stream_key,
};
use streamcast_seek::{KeyIndex, KeyIndexSpec};
use streamcast_store::{S3Config, StoreConfig};
use streamcast_sys::{SharedStreamState, ThreadCpuAssignment};
use streamcast_table::StreamMetadata;

use super::startup::StartupFailures;
use super::validate::{StartupMigrationPhase, validate_streams};
use super::{build, cleanup, declared_streams};
use crate::error::{ServiceError, UnusableSettingError};
use crate::operations::validator::check_next_schema;
use crate::{StreamRegistryError, StreamRegistryRecord, read_declaration, read_declarations};

/// The parts of a stream's metadata that client sessions need.
pub struct StreamMetadataSummary {
    /// URIs of the stream's metadata file, and of the version hint file that names the latest metadata version.
    pub(crate) uris: (String, String),
    /// Retirement time in Unix microseconds and the final end offset, if the stream is retired.
    pub retired: Option<(i64, i64)>,
    /// Offset from which all rows fit the current schema, if earlier rows may not.
    pub(crate) first_offset_fitting: Option<i64>,
    pub(crate) column_history: ColumnHistory,
    pub(crate) retention_floor: RetentionFloor,
    pub(crate) roles: ColumnRoles,
    /// Index of the latest row per key, if the stream has a key.
    pub key_index: Option<Arc<KeyIndex>>,
}

impl StreamMetadataSummary {
    /// Summarizes `metadata`, without a key index.
    pub fn new(root: &Path, metadata: &StreamMetadata, schema: &Schema) -> Self {
        Self {
            uris: metadata_uris(root, metadata),
            first_offset_fitting: metadata.first_offset_fitting(schema),
            column_history: metadata.column_history(schema),
            retention_floor: RetentionFloor::new(metadata.first_offset()),
            roles: metadata.roles.clone(),
            key_index: None,
            retired: metadata.retirement.as_ref().map(|retirement| (retirement.at, retirement.end_offset)),
        }
    }
}

/// The configuration needed to write one stream's metadata and register the stream for Parquet and Iceberg maintenance.
pub(crate) struct StreamMaintenanceRegistrar<'a> {
    pub(crate) config: &'a BrokerConfig,
    pub(crate) declared: &'a StreamConfig,
    pub(crate) root: &'a Path,
}

impl StreamMaintenanceRegistrar<'_> {
    /// Creates or verifies the stream's metadata and registers the stream for maintenance.
    pub(crate) fn attach(
        &self,
        lake: &TableMaintenanceService,
        record: &JournalStreamMetadata,
        schema: &Schema,
        shared: &Arc<SharedStreamState>,
    ) -> Result<StreamMetadataSummary, ServiceError> {
        lake.ensure_taken_over(record)?;
        let published = self.declared.published.as_deref();
        let bucket = Some(Arc::new(lake.store().clone()) as Arc<dyn MetadataBackend>);
        let options = MetadataInitOptions {
            published,
            retention: self.declared.retention,
            roles: self.declared.roles.clone(),
            table: lake.table_location(record),
            first_ts_us: lake.first_ts_us(record),
            has_missing_files: lake.has_missing_files(record),
            bucket,
        };
        if self.config.replication.is_some() && !has_metadata(self.root, record) {
            // Otherwise the table location could belong to a stream that no other node knows.
            lake.wait_until_replicated()?;
        }
        let metadata = ensure_metadata(self.root, record, &options)?;
        let live = &metadata.live_log;
        let retired = metadata.retirement.is_some();
        let settings = maintenance_settings(self.declared.lake.as_ref().unwrap_or(&self.config.lake));
        lake.register(&StreamMaintenanceParams {
            record,
            schema,
            published: live.published.as_deref().unwrap_or_default(),
            start_offset: live.start_offset,
            // A snapshot must find the latest row of a key even if only the table still has it, and a read by
            // event time may need any file.
            // A new leader has no local files.
            replay_published: self.declared.replay_published
                || retired
                || !metadata.roles.key.is_empty()
                || metadata.roles.time.is_some()
                || self.config.replication.is_some(),
            // Turn off table maintenance for a retired (read-only) stream, which gets no new rows. Erased rows are
            // still purged from its files.
            settings: MaintenanceSettings { maintain: settings.maintain && !retired, ..settings },
            shared: Arc::clone(shared),
        })?;
        let summary = StreamMetadataSummary::new(self.root, &metadata, schema);
        Ok(StreamMetadataSummary {
            retention_floor: lake.retention_floor(record.id),
            key_index: self.key_index(record, schema, &metadata.roles, shared),
            ..summary
        })
    }

    fn key_index(
        &self,
        record: &JournalStreamMetadata,
        schema: &Schema,
        roles: &ColumnRoles,
        shared: &Arc<SharedStreamState>,
    ) -> Option<Arc<KeyIndex>> {
        let columns = roles.key.clone();
        let key = resolve_stream_key(&columns, Some(schema))
            .inspect_err(
                |error| tracing::warn!(stream = record.name, error = %error.coded(), "ignoring the stored key"),
            )
            .ok()
            .filter(|_| !columns.is_empty())?;
        Some(Arc::new(KeyIndex::new(KeyIndexSpec {
            stream: record.id,
            stream_id: record.stream_id.clone(),
            shared: Arc::clone(shared),
            schema: (!schema.is_any_object()).then(|| schema.clone()),
            columns,
            key,
            time: roles.event_time(Some(schema)),
            directory: self.root.join(&record.name),
            max_keys: self.declared.limits.max_keys.into(),
            max_bytes: self.declared.limits.max_snapshot_bytes.into(),
        })))
    }
}

/// Whether the data root has metadata for this stream id. Unreadable metadata counts as present.
pub(crate) fn has_metadata(root: &Path, record: &JournalStreamMetadata) -> bool {
    if root.join(&record.name).is_file() {
        // A regular file is at the path of the stream's directory, so the stream cannot have metadata.
        return false;
    }
    MetadataStore::read_local(root, &record.name)
        .map_or(true, |found| found.is_some_and(|found| found.metadata.stream_id == record.stream_id))
}

/// Migrates the streams configured with `migrate = true` to their configured schema and sort order.
pub fn migrate_declared(config: &BrokerConfig) -> Result<(), ServiceError> {
    let migrating: Vec<_> = config.streams.iter().filter(|declared| declared.may_migrate()).collect();
    if migrating.is_empty() || !config.root.join(JOURNAL_FILE).exists() {
        return Ok(());
    }
    let mut root = match open_data_root(&config.root, config) {
        // On a full disk, skip the schema migrations at startup, so that streams that need none can still be served. A
        // stream whose schema differs then fails the start, as it does without `migrate = true`.
        Err(LifecycleError::Journal(error)) if error.is_disk_full() => {
            tracing::warn!(error = %error.coded(), "disk full; skipping migrations at this start");
            return Ok(());
        }
        opened => opened?,
    };
    let (known, mut due, mut begins_log) = (root.stream_names(), Vec::new(), false);
    let mut failures = StartupFailures::probe(config, root.journal());
    for declared in migrating.into_iter().filter(|declared| known.contains(&declared.name)) {
        if failures.contains(&declared.name) {
            continue;
        }
        let Some(schema) = build::compile_schema(declared, false)? else { continue };
        let pending = root.pending_migration(&declared.name, &schema, declared.sort_order());
        let Some(pending) = failures.isolate(&declared.name, pending.map_err(Into::into))? else { continue };
        match pending {
            SchemaMigrationStatus::UpToDate => continue,
            SchemaMigrationStatus::MaybeInterrupted => {}
            SchemaMigrationStatus::NewLog if config.has_history_guard(&declared.name) => {
                let error = UnusableSettingError::MigrationGuarded { name: declared.name.clone() };
                return Err(error.for_key(ConfigKey::stream(&declared.name, "migrate")).into());
            }
            SchemaMigrationStatus::NewLog if ignored_declaration(config, root.journal(), &declared.name)?.is_some() => {
                let error = UnusableSettingError::MigrationNeedsRegistry { name: declared.name.clone() };
                return Err(error.for_key(ConfigKey::stream(&declared.name, "migrate")).into());
            }
            SchemaMigrationStatus::NewLog => {
                check_next_schema(root.journal(), &declared.name, &schema)?;
                begins_log = true;
            }
        }
        due.push((declared, schema, pending));
    }
    if begins_log {
        let (journal, lake) = (root.journal(), root.lake());
        // Check the control API's registry before migrating, so that a start that fails on the registry has not changed
        // any stream.
        let names = declared_streams::declared_names(config, journal)?.unwrap_or_default();
        cleanup::vacate_all_names(config, lake, journal, &journal.recorded()?.deleted)?;
        validate_streams(config, &failures, journal, lake.store(), StartupMigrationPhase::Pending)?;
        // Check all streams before migrating any, because any of them may reveal that the data root is an outdated
        // copy, such as an old backup. Migrating there would finalise the old schema's table without the rows that only
        // the newer copy has.
        build::check_existing_streams(config, &names, &failures, journal, lake)?;
    }
    for (declared, schema, pending) in due {
        match root.migrate(&declared.name, &schema, declared.sort_order()) {
            Ok(MigrationOutcome { changed: true, log, start_offset: offset }) => {
                tracing::info!(stream = declared.name, log, offset, "migrated to the configured schema");
            }
            Ok(_) => {}
            // The schema was migrated earlier and only the cleanup was being retried. Its failure, for example on
            // tables now owned by another data root, is logged and does not fail broker startup.
            Err(error) if pending == SchemaMigrationStatus::MaybeInterrupted => {
                tracing::warn!(stream = declared.name, error = %error.coded(), help = error.help_text(), "cannot complete the cleanup of the last migration");
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Reads a stream's control API declaration from the journal if the control API is disabled (no `[registry]`
/// section), in which case the declaration has no effect.
pub(crate) fn ignored_declaration(
    config: &BrokerConfig,
    journal: &dyn JournalAccess,
    stream: &str,
) -> Result<Option<StreamRegistryRecord>, StreamRegistryError> {
    if config.registry.is_some() { Ok(None) } else { read_declaration(journal, stream) }
}

/// Opens the data root at `root` for offline operations, with the stream settings from `config`.
///
/// # Errors
/// Fails if the data root is locked by another process, missing or corrupt.
pub fn open_data_root(root: &Path, config: &BrokerConfig) -> Result<OfflineDataRoot, LifecycleError> {
    Ok(with_stream_settings(OfflineDataRoot::open(root, &lake_settings(config, None))?, config, Journal::streams))
}

/// Accepts the loss of rows in the data root of `config`, so that a broker can start again. Calls `report` for each
/// loss.
///
/// # Errors
/// Fails if the data root cannot be opened or repaired.
pub fn accept_loss(config: &BrokerConfig, report: &mut dyn FnMut(&DataLossReport)) -> Result<(), LifecycleError> {
    let root = with_stream_settings(
        OfflineDataRoot::open_for_repair(&config.root, &lake_settings(config, None))?,
        config,
        Journal::streams,
    );
    // `accept-loss` cannot repair a stream that has a directory but is missing from the journal, so warn the operator
    // about it.
    if let Ok(recorded) = root.journal().recorded() {
        cleanup::warn_of_orphaned_streams(root.journal(), &recorded.deleted);
    }
    root.accept_loss(report)
}

/// Gives `root` the table locations and maintenance settings that `config` declares. The default table location is
/// considered for the streams in `records`.
pub(super) fn with_stream_settings<J: JournalAccess>(
    root: DataRoot<J>,
    config: &BrokerConfig,
    records: impl FnOnce(&J) -> Vec<JournalStreamMetadata>,
) -> DataRoot<J> {
    let records = if config.published.is_some() { records(root.journal()) } else { Vec::new() };
    let unplaced = records.into_iter().filter(|record| build::is_unplaced(root.path(), record));
    let defaults: Vec<_> = unplaced
        .map(|record| {
            let (published, maintenance) = (config.published.clone(), maintenance_settings(&config.lake));
            (record.name, OfflineStreamSettings { published, maintenance })
        })
        .collect();
    let configured = config.streams.iter().map(|stream| {
        let maintenance = maintenance_settings(stream.lake.as_ref().unwrap_or(&config.lake));
        let default = || config.published.clone().filter(|_| defaults.iter().any(|(name, _)| *name == stream.name));
        (
            stream.name.clone(),
            OfflineStreamSettings { published: stream.published.clone().or_else(default), maintenance },
        )
    });
    let managed = profile_settings(root.journal(), config);
    root.with_settings(
        defaults.iter().cloned().chain(managed).chain(configured).collect(),
        maintenance_settings(&config.lake),
    )
}

/// Looks up the Iceberg table location of each stream declared through the control API, in the `[registry.profiles]`
/// entry that its declaration names.
fn profile_settings(journal: &dyn JournalAccess, config: &BrokerConfig) -> Vec<(String, OfflineStreamSettings)> {
    let Some(registry) = &config.registry else { return Vec::new() };
    let records = read_declarations(journal).unwrap_or_else(|error| {
        tracing::warn!(error = %error.coded(), "cannot read the registry; a declared stream without metadata gets its table in the data root");
        Vec::new()
    });
    let configured = |record: StreamRegistryRecord| {
        let profile = registry.profile(&record.definition.storage_profile)?;
        Some((
            record.name,
            OfflineStreamSettings {
                published: profile.published.clone(),
                maintenance: maintenance_settings(&config.lake),
            },
        ))
    };
    records.into_iter().filter_map(configured).collect()
}

/// Converts the `[lake]` configuration section to the settings of Parquet and Iceberg table maintenance.
pub(crate) fn maintenance_settings(lake: &config::TableMaintenanceConfig) -> MaintenanceSettings {
    MaintenanceSettings {
        maintain: lake.maintain,
        // Rewriting files to remove erased rows stays automatic, even if `maintain = false` turns off other table
        // maintenance.
        purge: true,
        flush_every: lake.flush_every,
        max_flush_streams: lake.max_flush_streams as usize,
        seal_every: lake.seal_every,
        publish_every: lake.publish_every,
        compact_every: lake.compact_every,
        clean_every: lake.clean_every,
        target_seal_bytes: lake.target_seal_bytes,
        target_seal_rows: lake.target_seal_rows,
        target_compact_bytes: lake.target_compact_bytes,
        compact_min_files: lake.compact_min_files as usize,
        local_max_bytes: lake.local_max_bytes,
        local_retention: lake.local_retention,
        snapshot_retention: lake.snapshot_retention,
    }
}

/// Converts `[s3]` and the storage profiles' own S3 settings to object store settings.
#[must_use]
pub fn store_config(config: &BrokerConfig) -> StoreConfig {
    let convert = |access: &config::S3AccessConfig| {
        let config::S3AccessConfig { endpoint, region, profile, env_suffix, path_style, allow_http, conditional_put } =
            access.clone();
        S3Config {
            endpoint,
            region,
            profile,
            env_suffix,
            path_style,
            allow_http,
            conditional_put,
            ..S3Config::default()
        }
    };
    let profiles = config.registry.iter().flat_map(|registry| &registry.profiles);
    let prefixes = profiles.filter_map(|profile| Some((profile.published.clone()?, convert(profile.s3.as_ref()?))));
    StoreConfig { s3: convert(&config.s3), prefixes: prefixes.collect() }
}

/// Builds the Parquet and Iceberg maintenance settings that all streams share. Offline commands pass no CPU core `plan`
/// and may use all cores.
pub fn lake_settings(config: &BrokerConfig, plan: Option<&ThreadCpuAssignment>) -> MaintenanceRuntimeSettings {
    let (cores, shares_cores) =
        plan.map_or_else(Default::default, |plan| (plan.background.clone(), plan.shares_background()));
    // A running broker has already scaled its memory budgets to the cgroup limit; an offline command does that here.
    let memory = plan.map_or_else(|| config.memory.within_cgroup(1), |_| config.memory.clone());
    MaintenanceRuntimeSettings {
        store: store_config(config),
        cores,
        shares_cores,
        max_replay_file_bytes: Some(memory.max_replay_file_bytes() as usize),
        max_row_group_bytes: Some(memory.max_row_group_bytes()),
        guarded_streams: config
            .registry
            .iter()
            .flat_map(|it| &it.history_guards)
            .map(|guard| guard.name.clone())
            .collect(),
        replication: None,
    }
}
