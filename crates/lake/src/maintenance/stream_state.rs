//! Per-stream maintenance state.

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use streamcast_columnar::TableLayout;
use streamcast_journal::RetentionFloor;
use streamcast_proto::{JournalStreamMetadata, Schema, is_s3_uri, split_s3_uri};
use streamcast_store::join_uri;
use streamcast_sys::{SharedStreamState, is_missing_or_empty};
use streamcast_table::{
    IcebergTable, OwnerFencingToken, ParquetWriteOptions, StoredLayout as _, TableSpec, UNKNOWN_TIMESTAMPS,
    stored_field_ids,
};
use tokio::task::JoinHandle;

use super::compaction::file_sizes::ArrowSizeCache;
use super::compaction::merge::UnreadableCompactionInputs;
use super::consistency::fencing::StreamOwnership;
use super::context::SharedMaintenanceResources;
use super::dirty_flag::DirtyFlag;
use super::error::MaintenanceError;
use super::failure_domain::FailureDomain;
use super::pipeline::publisher_sync::PublisherSyncStatus;
use super::replay_history::ReplayHistory;
use super::settings::MaintenanceSettings;
use crate::catalog::{LogFileListView, LogId, NewCatalogLogEntry, ParquetFileCatalog, ParquetFileOrigin};
use crate::metadata::{MetadataStore, data_directory, file_uri_to_path, is_inside};
use crate::{MetadataError, TableLocations as _};

/// A compacted file is at most about the retention size limit divided by this number.
const FILES_PER_SIZE_LIMIT: u64 = 8;

/// Parameters for registering a stream for table maintenance.
pub struct StreamMaintenanceParams<'a> {
    /// The stream's journal record.
    pub record: &'a JournalStreamMetadata,
    /// Schema of the live log.
    pub schema: &'a Schema,
    /// Table prefix of the live log, from the stream metadata.
    pub published: &'a str,
    /// First offset of the live log, from the stream metadata.
    pub start_offset: i64,
    /// Whether replays may read files outside the local tier (docs/reference/protocol.md#replay).
    pub replay_published: bool,
    /// Maintenance settings of the stream.
    pub settings: MaintenanceSettings,
    /// The stream's status, end offset and metrics, shared with the journal writer.
    pub shared: Arc<SharedStreamState>,
}

/// Maintenance state of one log of a registered stream: settings, locks, cached table and progress.
pub(crate) struct StreamMaintenanceState {
    pub id: u32,
    pub name: String,
    pub stream_id: String,
    pub log: LogId,
    pub log_name: String,
    /// Fencing token under which this data root writes the stream.
    pub owner: Option<OwnerFencingToken>,
    /// State of the ownership checks. `None` for a finished log, or a stream without metadata.
    pub ownership: Option<StreamOwnership>,
    pub layout: TableLayout,
    pub options: ParquetWriteOptions,
    pub settings: MaintenanceSettings,
    pub location: String,
    /// Threads and permits that the stream shares with those whose files are in the same directory tree.
    pub domain: Arc<FailureDomain>,
    /// Local `data/` directory, inside the table if that is local, else inside the log's directory.
    pub data_dir: PathBuf,
    /// Whether `data_dir` is inside the stream's directory, and that directory had metadata at registration.
    pub seals_in_data_root: bool,
    pub replay_published: AtomicBool,
    /// Raised just before the stream metadata records an expiry, so that no read still has rows which that hides.
    pub retention_floor: RetentionFloor,
    pub is_retired: bool,
    /// End of the last finished log without timestamps. Replays cannot read it, or any log before it.
    pub untimed_end: Option<i64>,
    pub history: ReplayHistory,
    pub shared: Arc<SharedStreamState>,
    /// Value of the stream's `frame_bytes_total` counter up to which rows are sealed; the difference is the unsealed
    /// bytes. Starts negative if the journal has unsealed rows at registration.
    pub sealed_frame_bytes: AtomicI64,
    /// Lock held while journal rows are sealed into a Parquet file, so a log has one seal at a time.
    pub seal_lock: Arc<Mutex<()>>,
    /// Locked for writing from the commit of a bulk load until the catalog has its files. A read that may see the new
    /// end offset locks it for reading before it lists the files.
    pub attach_lock: std::sync::RwLock<()>,
    /// Lock held during a flush that a client is waiting for. Later clients queue on it and share the next flush.
    pub awaited_flush_lock: Arc<tokio::sync::Mutex<()>>,
    /// Task of the current awaited flush, joined when the stream is unregistered.
    pub awaited_flush_task: Mutex<Option<JoinHandle<()>>>,
    /// Whether the last flush that a replication checkpoint asked for has failed or is still running.
    pub is_flush_lagging: AtomicBool,
    /// Lock that serializes compaction, purging, retention and eviction of the stream's Parquet files.
    pub rewrite_lock: tokio::sync::Mutex<()>,
    /// Lock held while the files of the stream's table in the REST catalog are written or removed.
    pub stream_table_lock: tokio::sync::Mutex<()>,
    /// Whether a reader waits for converted copies of the files of finished logs.
    pub conversion_due: AtomicBool,
    /// Cached Iceberg table, locked during commits. `None` until opened and after an error.
    pub table: tokio::sync::Mutex<Option<IcebergTable>>,
    /// Offset below which an Iceberg commit may have been attempted. Files below it may be in the table even if the
    /// catalog lists them as unpublished, so they must not be merged before publishing. Initially covers all files
    /// sealed by earlier processes.
    pub commit_attempted_end: AtomicI64,
    /// End offset that the staleness check compares with the Iceberg table: the stream's end at registration, or
    /// `i64::MAX` once the data root is known not to be an outdated backup.
    unverified_end: AtomicI64,
    /// Offsets that, at registration, were in neither the journal nor any cataloged file.
    pub uncataloged_range: OnceLock<Range<i64>>,
    /// Whether the last publish attempt succeeded.
    pub reachable: AtomicBool,
    /// Whether the next cleanup pass should apply retention ahead of schedule.
    pub retention_due: AtomicBool,
    /// Whether the last orphan sweep hit its limit, so another should follow.
    pub sweep_due: AtomicBool,
    expiry_paused_until: Mutex<Option<Instant>>,
    /// Retention period in microseconds as of the last retention pass. Zero means unlimited.
    pub retention_us: AtomicI64,
    /// Retention size limit as of registration or the last retention pass. `u64::MAX` means unlimited.
    pub retention_bytes: AtomicU64,
    /// Offset through which this process has confirmed that all erasures are purged.
    pub purged_through: AtomicI64,
    /// Names of finished logs whose garbage this process has fully collected.
    collected_logs: Mutex<HashSet<String>>,
    unreadable: Mutex<UnreadableCompactionInputs>,
    pub arrow_sizes: ArrowSizeCache,
    /// Wakes the seal task.
    pub seal_wakeup: tokio::sync::Notify,
    /// Whether the next seal should include rows that do not fill a file.
    pub flush_due: AtomicBool,
    /// Number of the scheduler scan that last chose the stream for a flush.
    pub last_flush_scan: AtomicU64,
    /// Signals a change that may give the periodic tasks work.
    pub activity: tokio::sync::watch::Sender<()>,
    /// Wakes the purge task.
    pub purge_wakeup: tokio::sync::Notify,
    /// Whether the stream keeps a metadata copy next to its tables.
    pub has_copy: bool,
    /// Whether the metadata copy was verified not to be newer than the data root.
    pub is_copy_verified: AtomicBool,
    /// Set when the metadata copy or the retired mark of a finished table may be out of date.
    pub metadata_dirty: DirtyFlag,
    /// End of the last hole that this process wrote to `holes.json`. Locked during the write.
    pub holes_published: tokio::sync::Mutex<i64>,
    /// Set when `holes.json` may be missing and must be rewritten.
    pub holes_dirty: DirtyFlag,
    /// Progress of publishing the validator, marks and receipts.
    pub publisher_sync: Mutex<PublisherSyncStatus>,
    /// Set when the stream is being unregistered or the service is shutting down.
    pub stopped: AtomicBool,
    /// Wakes sleeping tasks when the stream is unregistered.
    pub unregistered: tokio::sync::Notify,
}

impl StreamMaintenanceState {
    pub(crate) fn new(
        context: &SharedMaintenanceResources,
        stream: &StreamMaintenanceParams<'_>,
    ) -> Result<Self, MaintenanceError> {
        let (root, catalog, record) = (&context.root, &context.catalog, stream.record);
        let log_name = &record.log;
        let location = join_uri(stream.published, log_name);
        if file_uri_to_path(&location).is_none() && !is_s3_uri(&location) {
            let reason = "is neither a file:// nor an s3:// URI";
            return Err(MaintenanceError::InvalidLocation { stream: record.name.clone(), location, reason });
        }
        let data_dir = data_directory(root, &record.name, log_name, &location);
        let view = catalog.ensure_log(&NewCatalogLogEntry {
            stream: &record.name,
            stream_id: &record.stream_id,
            name: log_name,
            location: &location,
            start_offset: stream.start_offset,
        })?;
        let metadata = MetadataStore::read_local(root, &record.name).map_err(MaintenanceError::metadata)?;
        if let Some(current) = &metadata {
            current.metadata.require_directory(&context.store);
        }
        let has_copy =
            is_s3_uri(stream.published) || metadata.as_ref().is_some_and(|current| current.metadata.has_copy(root));
        let seals_in_data_root =
            metadata.is_some() && (is_s3_uri(&location) || is_inside(&location, root, &record.name));
        // A retired stream needs a metadata sync, because a crash may have prevented marking its Iceberg table as
        // retired.
        let is_retired = metadata.as_ref().is_some_and(|current| current.metadata.retirement.is_some());
        let max_bytes = metadata.as_ref().and_then(|current| current.metadata.retention.max_bytes);
        let live = metadata.as_ref().filter(|it| it.metadata.sealed_logs.iter().all(|log| log.name != *log_name));
        let ownership = live.map(|it| StreamOwnership::new(context, record, &it.metadata)).transpose()?;
        let unverified_end = ownership.as_ref().map_or(record.end_offset, |ownership| ownership.claim.end);
        let first_offset = metadata.as_ref().map_or(stream.start_offset, |current| current.metadata.first_offset());
        let finished_logs = metadata.iter().flat_map(|current| &current.metadata.sealed_logs);
        let untimed_end = finished_logs.filter(|log| !log.has_timestamps()).map(|log| log.end_offset).max();
        let log = metadata.as_ref().and_then(|current| current.metadata.logs().rfind(|log| log.name == *log_name));
        let field_ids = log.map(|log| stored_field_ids(&log.system_schema)).unwrap_or_default();
        let layout = TableLayout::new(stream.schema)?.with_field_ids(&field_ids)?;
        layout.sort_indices(&record.sort_by)?;
        Ok(Self {
            id: record.id,
            name: record.name.clone(),
            stream_id: record.stream_id.clone(),
            log: view.id,
            log_name: log_name.clone(),
            owner: metadata.and_then(|current| current.metadata.owner),
            ownership,
            options: ParquetWriteOptions {
                required_directory: context.store.required_ancestor(&data_dir),
                ..ParquetWriteOptions::new(&record.sort_by).with_max_row_group_bytes(context.max_row_group_bytes)
            },
            layout,
            settings: stream.settings.clone(),
            data_dir,
            seals_in_data_root,
            domain: context.domains.of_table(&record.name, &location),
            location,
            replay_published: AtomicBool::new(stream.replay_published),
            retention_floor: RetentionFloor::new(first_offset),
            is_retired,
            untimed_end,
            history: ReplayHistory::default(),
            shared: Arc::clone(&stream.shared),
            sealed_frame_bytes: AtomicI64::new(0),
            attach_lock: Default::default(),
            seal_lock: context.seal_lock(view.id),
            awaited_flush_lock: Arc::default(),
            awaited_flush_task: Mutex::default(),
            is_flush_lagging: AtomicBool::new(false),
            rewrite_lock: tokio::sync::Mutex::new(()),
            stream_table_lock: tokio::sync::Mutex::new(()),
            conversion_due: AtomicBool::new(false),
            table: tokio::sync::Mutex::new(None),
            commit_attempted_end: AtomicI64::new(view.sealed_end),
            unverified_end: AtomicI64::new(unverified_end),
            uncataloged_range: OnceLock::new(),
            reachable: AtomicBool::new(true),
            retention_due: AtomicBool::new(false),
            sweep_due: AtomicBool::new(false),
            expiry_paused_until: Mutex::default(),
            retention_us: AtomicI64::new(0),
            retention_bytes: AtomicU64::new(max_bytes.unwrap_or(u64::MAX)),
            purged_through: AtomicI64::new(i64::MIN),
            collected_logs: Mutex::default(),
            unreadable: Mutex::default(),
            arrow_sizes: ArrowSizeCache::default(),
            seal_wakeup: tokio::sync::Notify::new(),
            flush_due: AtomicBool::new(false),
            last_flush_scan: AtomicU64::new(0),
            activity: tokio::sync::watch::Sender::new(()),
            purge_wakeup: tokio::sync::Notify::new(),
            has_copy,
            is_copy_verified: AtomicBool::new(!has_copy),
            metadata_dirty: DirtyFlag::new(has_copy || is_retired),
            holes_published: tokio::sync::Mutex::new(i64::MIN),
            holes_dirty: DirtyFlag::new(false),
            publisher_sync: Mutex::default(),
            stopped: AtomicBool::new(false),
            unregistered: tokio::sync::Notify::new(),
        })
    }

    /// Fails if the stream's directory is missing or empty, as with an unmounted volume. Files sealed into the mount
    /// point would be hidden by a later mount.
    pub(crate) fn check_directory_mounted(&self, context: &SharedMaintenanceResources) -> Result<(), MaintenanceError> {
        let stream_dir = context.root.join(&self.name);
        if self.seals_in_data_root && is_missing_or_empty(&stream_dir) {
            return Err(MaintenanceError::metadata(MetadataError::StreamDirectoryMissing {
                stream: self.name.clone(),
                path: stream_dir,
            }));
        }
        Ok(())
    }

    /// Whether the staleness check has confirmed that the table is not ahead of the data root.
    pub(crate) fn is_verified(&self) -> bool {
        self.unverified_end.load(Relaxed) == i64::MAX
    }

    pub(crate) fn mark_verified(&self) {
        self.unverified_end.store(i64::MAX, Relaxed);
    }

    /// Makes the staleness check run again, against the returned offset.
    pub(crate) fn mark_unverified(&self) -> i64 {
        let end = self.trusted_end();
        self.unverified_end.store(end, Relaxed);
        self.is_copy_verified.store(!self.has_copy, Relaxed);
        end
    }

    /// Whether the data root is a copy that has not taken an epoch of its own.
    pub(crate) fn is_copy(&self) -> bool {
        self.ownership.as_ref().is_some_and(|ownership| ownership.claim.is_copy)
    }

    /// Returns the stream's next offset. Until the staleness check passes, rows accepted since registration are
    /// excluded, so a stale data root cannot catch up by reusing offsets.
    pub(crate) fn trusted_end(&self) -> i64 {
        self.shared.end_offset.load(Relaxed).min(self.unverified_end.load(Relaxed))
    }

    /// Makes each periodic task run its next pass at its configured interval, however many streams there are.
    pub(crate) fn record_activity(&self) {
        self.activity.send_replace(());
    }

    /// Resolves when the stream is unregistered.
    pub(crate) async fn wait_unregistered(&self) {
        let left = self.unregistered.notified();
        if !self.stopped.load(SeqCst) {
            left.await;
        }
    }

    /// Size at which a file is no longer compacted. Retention deletes whole files, so a size limit lowers it.
    pub(crate) fn target_compact_bytes(&self) -> u64 {
        self.settings.target_compact_bytes.min(self.retention_bytes.load(Relaxed).div_ceil(FILES_PER_SIZE_LIMIT))
    }

    /// Whether the cataloged files of all logs exceed the retention size limit.
    pub(crate) fn exceeds_size_limit(&self, catalog: &ParquetFileCatalog) -> bool {
        let limit = self.retention_bytes.load(Relaxed);
        limit < u64::MAX && catalog.logs_of(&self.name, &self.stream_id).map(|log| log.bytes()).sum::<u64>() > limit
    }

    /// Whether the stream has any background task.
    pub(crate) fn has_tasks(&self) -> bool {
        self.settings.maintain || self.settings.purge
    }

    /// Whether the journal may have unsealed rows. Uses the shared state, because querying the journal gets slower with the
    /// number of streams.
    pub(crate) fn has_unsealed(&self) -> bool {
        self.shared.lake.sealed_end() != Some(self.shared.end_offset.load(Acquire))
    }

    /// Locks the set of finished logs that need no more garbage collection. Code that modifies a table must remove its
    /// log from the set.
    pub(crate) fn collected_logs(&self) -> MutexGuard<'_, HashSet<String>> {
        self.collected_logs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the set of files that compaction could not read.
    pub(crate) fn unreadable(&self) -> MutexGuard<'_, UnreadableCompactionInputs> {
        self.unreadable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the time until which snapshot expiry is paused after a slow, failed attempt.
    pub(crate) fn expiry_paused_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.expiry_paused_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the local directory for files of the given origin.
    pub(crate) fn directory(&self, origin: ParquetFileOrigin) -> PathBuf {
        self.data_dir.join(origin.as_str())
    }

    /// Returns the URI under which the table references the local file at `path`.
    pub(crate) fn uri(&self, origin: ParquetFileOrigin, path: &Path) -> String {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        format!("{}/data/{}/{name}", self.location, origin.as_str())
    }

    /// Schedules a rewrite of the stream metadata copy next to the tables, for when it may differ from the metadata in
    /// the data root.
    pub(crate) fn mark_metadata_dirty(&self) {
        if self.has_copy {
            self.metadata_dirty.set();
            self.record_activity();
        }
    }

    /// Whether the table is on the local file system, so sealed files need no upload.
    pub(crate) fn is_local(&self) -> bool {
        self.location.starts_with("file://")
    }

    /// Returns the name of the table's bucket, or `None` for a local table.
    pub(crate) fn bucket(&self) -> Option<&str> {
        split_s3_uri(&self.location).map(|(bucket, _)| bucket)
    }

    pub(crate) fn view(&self, catalog: &ParquetFileCatalog) -> Result<Arc<LogFileListView>, MaintenanceError> {
        catalog.log(self.log).ok_or_else(|| MaintenanceError::StreamNotRegistered(self.name.clone()))
    }

    /// Updates the gauges that cover the Parquet files of all logs, which retention and purges also change.
    pub(crate) fn measure_files(&self, catalog: &ParquetFileCatalog) {
        let metrics = &self.shared.lake;
        let mut finished_files = 0;
        let mut finished_bytes = 0;
        for log in catalog.logs_of(&self.name, &self.stream_id) {
            if let Some(newest) = log.files.last().filter(|file| file.ts_us != UNKNOWN_TIMESTAMPS) {
                self.shared.note_stored_row(newest.ts_us.1);
            }
            if log.id == self.log {
                metrics.files.store(log.files.len() as u64, Relaxed);
                metrics.file_bytes.store(log.bytes(), Relaxed);
            } else {
                finished_files += log.files.len() as u64;
                finished_bytes += log.bytes();
            }
        }
        metrics.finished_files.store(finished_files, Relaxed);
        metrics.finished_file_bytes.store(finished_bytes, Relaxed);
    }

    pub(crate) fn table_spec(&self) -> Result<TableSpec, MaintenanceError> {
        Ok(TableSpec {
            location: self.location.clone(),
            schema: self.layout.iceberg_schema()?,
            sort_by: self.options.sort_by.clone(),
            arrow_schema: Some(self.layout.arrow_schema_hex()?),
            properties: std::collections::BTreeMap::new(),
        })
    }
}
