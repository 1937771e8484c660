//! [`DataRoot`]: blocking lifecycle operations on the streams of a data root, with or without a running broker.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use streamcast_columnar::TableLayout;
use streamcast_journal::{
    Command, JOURNAL_FILE, Journal, JournalAccess, JournalError, JournalHandle, JournalSettings,
    LostAcknowledgedOffsetRange, ROOT_LOCK_FILE, open_journal, open_journal_for_repair,
};
use streamcast_proto::{
    ColumnRoles, ColumnRolesUpdate, DiagnosticDisplayExt as _, JournalStreamMetadata, RetentionUpdate, Schema,
    check_durable_name,
};
use streamcast_sys::now_us;
use streamcast_table::{LiveLogMetadata, RetiredStreamMetadata, StreamMetadata};

use crate::TableLocations as _;
use crate::catalog::CATALOG_FILE;
use crate::lifecycle::context::StreamLifecycleDependencies;
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::flusher::{JournalToTableFlusher, register_unserved_stream};
use crate::lifecycle::migration::{MigrationOutcome, migrate_stream};
use crate::lifecycle::recovery::data_loss::{DataLossReport, plan_repair};
use crate::lifecycle::recovery::restore::{RestoreOptions, RestoreOutcome, restore_stream};
use crate::lifecycle::retention::{RetentionOutcome, preview_retention, run_retention, set_retention, update_metadata};
use crate::lifecycle::retirement::{retire_stream, revive_stream};
use crate::lifecycle::stored_values::check_stored_values;
use crate::lifecycle::{migration_plan, reconciliation};
use crate::maintenance::{MaintenanceRuntimeSettings, MaintenanceSettings, TableMaintenanceService};
use crate::metadata::{
    MetadataInitOptions, MetadataStore, MetadataVersion, check_matches_journal, default_table_prefix, ensure_metadata,
    initial_metadata,
};

/// Row count and end offset of a published Iceberg table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedTableSummary {
    /// Number of rows in the table.
    pub rows: u64,
    /// Offset after the table's last row.
    pub end: i64,
}

/// Configured settings of a stream that the data root does not store.
#[derive(Debug, Clone, Default)]
pub struct OfflineStreamSettings {
    /// Table prefix, as in [`MetadataInitOptions::published`]. Used for a stream that was created but never served.
    pub published: Option<String>,
    /// Seal, compaction and publishing settings.
    pub maintenance: MaintenanceSettings,
}

/// Work needed to give a stream its declared schema and sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchemaMigrationStatus {
    /// No migration is needed: the stream already has the declared schema and sort order. An interrupted update of its
    /// metadata copy is completed once the stream is served.
    UpToDate,
    /// The stream has the declared schema and sort order, but its last migration may have been interrupted and should
    /// be repeated.
    MaybeInterrupted,
    /// The stream's schema or sort order differs from the declared one, so a migration must start a new log.
    NewLog,
}

/// A data root that this process has opened exclusively, without a broker.
pub type OfflineDataRoot = DataRoot<Journal>;

/// The lifecycle operations on a data root's streams. All methods block.
///
/// `J` is the [`Journal`] itself, or the [`JournalHandle`] of a running broker. In a broker, the caller serialises the
/// operations on one stream, and stops serving a stream before it migrates, retires, revives or restores it.
pub struct DataRoot<J> {
    pub(crate) root: PathBuf,
    pub(crate) lake: Arc<TableMaintenanceService>,
    flusher: JournalToTableFlusher,
    /// The journal is declared after `lake` and `flusher` so that it is dropped after them: their open read connections
    /// would prevent its final WAL checkpoint.
    pub(crate) journal: J,
    streams: BTreeMap<String, OfflineStreamSettings>,
    default_settings: MaintenanceSettings,
}

impl<J> std::fmt::Debug for DataRoot<J> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataRoot").field("root", &self.root).finish_non_exhaustive()
    }
}

impl OfflineDataRoot {
    /// Locks and opens the data root, and completes interrupted operations.
    ///
    /// # Errors
    /// Fails if another process holds the data root, or on an I/O error.
    pub fn open(root: &Path, settings: &MaintenanceRuntimeSettings) -> Result<Self, LifecycleError> {
        let mut opened = Self::with_journal(open_journal(root, JournalSettings::default())?, settings)?;
        for record in opened.journal.streams() {
            let reconciled = reconciliation::reconcile_with_catalog(
                &opened.root,
                opened.lake.catalog(),
                &mut opened.journal,
                &record,
            );
            reconciliation::skip_if_corrupt(reconciled)?;
            // An operation on the stream itself repeats this, and reports the error.
            if let Err(error) = opened.lake.attach_committed_load(&record) {
                tracing::warn!(stream = record.name, error = %error.coded(), "cannot complete an interrupted load");
            }
        }
        // A copy that cannot take over can still be inspected. A command that writes one of its streams is refused.
        let records = opened.journal.streams();
        if let Err(error) = opened.lake.adopt_copied_streams(&mut opened.journal, &records, false) {
            tracing::warn!(error = %error.coded(), help = error.help_text(), "this data root is a copy and is read-only");
        }
        Ok(opened)
    }

    /// Opens a data root whose journal may have lost commits. Use the result only for [`OfflineDataRoot::accept_loss`].
    ///
    /// # Errors
    /// As [`OfflineDataRoot::open`], or if the journal is corrupt.
    pub fn open_for_repair(root: &Path, settings: &MaintenanceRuntimeSettings) -> Result<Self, LifecycleError> {
        let mut journal = open_journal_for_repair(root, JournalSettings::default())?;
        journal.check_integrity()?;
        Self::with_journal(journal, settings)
    }

    fn with_journal(mut journal: Journal, settings: &MaintenanceRuntimeSettings) -> Result<Self, LifecycleError> {
        let root = journal.root().to_owned();
        reconciliation::reconcile_journal(&root, &mut journal)?;
        let lake = Arc::new(TableMaintenanceService::open(&root, journal.path(), settings)?);
        Ok(Self::new(lake, journal))
    }

    /// Accepts the loss of journal commits, stream by stream, and calls `report` for each. A copied data
    /// root also takes its streams over from an original that has not released them. Idempotent.
    ///
    /// # Errors
    /// Fails if the catalog has lost commits too, or on an I/O error.
    pub fn accept_loss(mut self, report: &mut dyn FnMut(&DataLossReport)) -> Result<(), LifecycleError> {
        for lost in self.streams_with_lost_commits()? {
            let (record, current) = self.load_stream(&lost.name)?;
            let (holes, _) = self.journal.holes(record.id)?;
            let (repair, loss) =
                self.run(async |context| plan_repair(context.storage, (&record, &current), (&lost, holes)).await)?;
            self.journal.apply(Command::RepairLoss { stream: record.id, plan: repair })?;
            report(&loss);
            if current.metadata.retirement.is_none()
                && let Err(error) = self.publish_through(&lost.name, loss.next_offset)
            {
                tracing::warn!(
                    error = %error.coded(),
                    help = error.help_text(),
                    stream = lost.name,
                    "cannot publish now; rows are published when the stream is served"
                );
            }
        }
        let records = self.journal.streams();
        Ok(self.lake.adopt_copied_streams(&mut self.journal, &records, true).map(drop)?)
    }

    /// Returns the streams with lost commits, whether the journal detected the loss or only the catalog shows it.
    fn streams_with_lost_commits(&self) -> Result<Vec<LostAcknowledgedOffsetRange>, LifecycleError> {
        let mut lost = self.journal.lost_offsets()?;
        for record in self.journal.streams() {
            let log = self.lake.catalog().find(&record.name, &record.log);
            if log.is_ok_and(|log| reconciliation::is_catalog_ahead(&log, &record))
                && lost.iter().all(|lost| lost.name != record.name)
            {
                lost.push(LostAcknowledgedOffsetRange {
                    stream: record.id,
                    name: record.name,
                    first: record.end_offset,
                    end: record.end_offset,
                });
            }
        }
        Ok(lost)
    }

    /// Publishes all rows of a stream and advances its published offset to `end`, so that offsets skipped after a data
    /// loss are not reported as unpublished rows.
    fn publish_through(&mut self, stream: &str, end: i64) -> Result<(), LifecycleError> {
        self.publish_all(stream)?;
        self.lake.catalog().skip_to_offset(self.lake.view(stream)?.id, end)?;
        Ok(())
    }

    /// Deletes the data root if it has no streams and no other files, to clean up after a failed restore. Errors are
    /// only logged.
    pub fn remove_if_empty(self) {
        let Self { root, lake, journal, flusher, .. } = self;
        // Close the catalog before deleting its files, but keep the journal open: it holds the data root lock, which
        // keeps other processes out until the deletion is done.
        drop((lake, flusher));
        let is_database_file = |name: &OsStr| {
            let is_of = |file: &str| name.to_str().and_then(|name| name.strip_prefix(file));
            let database = is_of(JOURNAL_FILE).or_else(|| is_of(CATALOG_FILE));
            name == ROOT_LOCK_FILE || database.is_some_and(|rest| matches!(rest, "" | "-wal" | "-shm"))
        };
        let Ok(entries) = fs::read_dir(&root).and_then(Iterator::collect::<io::Result<Vec<_>>>) else { return };
        if journal.streams().is_empty() && entries.iter().all(|entry| is_database_file(&entry.file_name())) {
            let deleted = entries.iter().try_for_each(|entry| fs::remove_file(entry.path()));
            if let Err(error) = deleted.and_then(|()| fs::remove_dir(&root)) {
                tracing::debug!(%error, root = %root.display(), "cannot remove the empty data root");
            }
        }
    }
}

impl DataRoot<JournalHandle> {
    /// Returns the operations on the data root of a running broker.
    #[must_use]
    pub fn of_broker(lake: Arc<TableMaintenanceService>, journal: JournalHandle) -> Self {
        Self::new(lake, journal)
    }
}

impl<J: JournalAccess> DataRoot<J> {
    fn new(lake: Arc<TableMaintenanceService>, journal: J) -> Self {
        let (root, flusher) = (lake.root().to_owned(), JournalToTableFlusher(Arc::clone(&lake)));
        Self {
            root,
            lake,
            flusher,
            journal,
            streams: BTreeMap::new(),
            default_settings: MaintenanceSettings::default(),
        }
    }

    /// Returns the absolute path of the data root.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.root
    }

    /// Returns the journal, for applying commands.
    pub fn journal_mut(&mut self) -> &mut J {
        &mut self.journal
    }

    /// Fixes the table location of a stream that has no metadata yet, by writing its first metadata.
    ///
    /// # Errors
    /// Fails if the stream does not exist, or the location is invalid, in use or not writable.
    pub fn set_location(&mut self, stream: &str, published: &str) -> Result<(), LifecycleError> {
        self.streams.entry(stream.to_owned()).or_default().published = Some(published.to_owned());
        self.register(stream)?;
        Ok(self.lake.sync_metadata(stream)?)
    }

    /// Returns the journal, for read access.
    #[must_use]
    pub fn journal(&self) -> &J {
        &self.journal
    }

    /// Returns the service that manages the data root's Parquet files and tables.
    #[must_use]
    pub fn lake(&self) -> &Arc<TableMaintenanceService> {
        &self.lake
    }

    /// Sets per-stream settings, and the maintenance settings for all other streams.
    #[must_use]
    pub fn with_settings(
        mut self,
        streams: BTreeMap<String, OfflineStreamSettings>,
        others: MaintenanceSettings,
    ) -> Self {
        (self.streams, self.default_settings) = (streams, others);
        self
    }

    /// Migrates a stream; see [`migrate_stream`].
    ///
    /// # Errors
    /// See [`migrate_stream`].
    pub fn migrate(
        &mut self,
        stream: &str,
        schema: &Schema,
        sort_by: Option<&[String]>,
    ) -> Result<MigrationOutcome, LifecycleError> {
        self.pending_migration(stream, schema, sort_by)?;
        self.change_metadata(stream, |root| {
            root.run(async |context| migrate_stream(context, stream, schema, sort_by).await)
        })
    }

    /// Determines whether [`DataRoot::migrate`] must run before the stream is served with this schema and sort
    /// order.
    ///
    /// # Errors
    /// Fails if the migration is not allowed or the metadata is unreadable.
    pub fn pending_migration(
        &self,
        stream: &str,
        schema: &Schema,
        sort_by: Option<&[String]>,
    ) -> Result<SchemaMigrationStatus, LifecycleError> {
        let (record, metadata) = self.peek_stream(stream)?;
        if migration_plan::plan_migration(&metadata, schema, sort_by, record.end_offset)?.is_some() {
            TableLayout::for_new_log(schema)?;
            self.lake.block_on(check_stored_values(self.lake.store(), &metadata, schema))?;
            return Ok(SchemaMigrationStatus::NewLog);
        }
        let is_complete = metadata.has_copy(&self.root) || self.read_metadata(stream)?.is_none();
        Ok(if is_complete { SchemaMigrationStatus::UpToDate } else { SchemaMigrationStatus::MaybeInterrupted })
    }

    /// Retires a stream and evicts its local files; see [`retire_stream`].
    ///
    /// # Errors
    /// See [`retire_stream`].
    pub fn retire(&mut self, stream: &str) -> Result<RetiredStreamMetadata, LifecycleError> {
        self.change_metadata(stream, |root| {
            let retirement = root.run(async |context| retire_stream(context, stream).await)?;
            // Evict the local copies of the retired stream's Parquet files, since replays now read its Iceberg table.
            root.lake.evict(stream)?;
            Ok(retirement)
        })
    }

    /// Revives a retired stream with a new log that has the same schema and starts where the stream ended. Returns the
    /// new log.
    ///
    /// # Errors
    /// Fails if the stream is missing, not retired or fenced, or the new log's location has a table with rows.
    pub fn revive(&mut self, stream: &str) -> Result<LiveLogMetadata, LifecycleError> {
        if self.preview_unserved(stream)?.is_some() {
            return Err(LifecycleError::NotRetired { stream: stream.to_owned() });
        }
        self.change_metadata(stream, |root| root.run(async |context| revive_stream(context, stream).await))
    }

    /// Restores a stream from its published tables into this data root and fences its previous owner.
    ///
    /// Unless the previous owner released the stream, unpublished rows are lost and 2^40 offsets are skipped. An
    /// interrupted restore can be repeated.
    ///
    /// # Errors
    /// Fails if the source is missing, inconsistent or not writable, the name is invalid, or the data root has rows or
    /// a pending deletion under that name.
    pub fn restore(&mut self, options: &RestoreOptions<'_>) -> Result<RestoreOutcome, LifecycleError> {
        // Validate the stream name now. The journal would reject an invalid name only after the restore has fenced the
        // stream's previous owner.
        check_durable_name(options.stream).map_err(JournalError::from)?;
        default_table_prefix(&self.root, options.stream, options.stream)?;
        let deleted = self.journal.recorded()?.deleted;
        if deleted.iter().any(|deleted| deleted.name == options.stream && deleted.purged_us.is_none()) {
            return Err(LifecycleError::DeletionPending { stream: options.stream.to_owned() });
        }
        self.run(async |context| restore_stream(context, options).await)
    }

    /// Changes a stream's retention policy; see [`set_retention`].
    ///
    /// # Errors
    /// See [`set_retention`].
    pub fn retain(&mut self, stream: &str, update: RetentionUpdate) -> Result<(), LifecycleError> {
        let outcome = self.change_metadata(stream, |root| {
            root.run(async |context| set_retention(&context.storage.metadata_store(stream), stream, update).await)
        });
        match self.journal.record(stream)? {
            Some(record) if outcome.is_ok() => self.lake.schedule_retention(record.id),
            Some(record) => self.lake.mark_metadata_dirty(record.id),
            None => {}
        }
        outcome
    }

    /// Stores the roles of a stream's columns, which the caller has checked against its schema. The stream must not be
    /// served.
    ///
    /// # Errors
    /// Fails if the metadata is missing, or it or the journal cannot be written.
    pub fn set_roles(&mut self, stream: &str, roles: &ColumnRoles) -> Result<(), LifecycleError> {
        let change = |metadata: &mut StreamMetadata| metadata.roles = roles.clone();
        self.change_metadata(stream, |root| {
            root.run(async |context| update_metadata(&context.storage.metadata_store(stream), stream, change).await)
        })?;
        let (record, _) = self.load_stream(stream)?;
        Ok(reconciliation::copy_unique_key(&mut self.journal, &record, roles).map(drop)?)
    }

    /// Returns what a retention pass would do now if `update` were applied to the stored policy.
    ///
    /// # Errors
    /// Fails if the stream does not exist, or its metadata or tables cannot be read.
    pub fn preview_retention(
        &mut self,
        stream: &str,
        update: RetentionUpdate,
    ) -> Result<RetentionOutcome, LifecycleError> {
        if self.preview_unserved(stream)?.is_some() {
            return Ok(RetentionOutcome::Unchanged);
        }
        self.run(async |context| preview_retention(context.storage, stream, update, now_us()).await)
    }

    /// Runs one retention pass on a stream; see [`run_retention`].
    ///
    /// # Errors
    /// See [`run_retention`].
    pub(crate) fn retention_pass(&mut self, stream: &str) -> Result<RetentionOutcome, LifecycleError> {
        self.run(async |context| run_retention(context.storage, stream, now_us()).await)
    }

    /// Seals and publishes all rows of a stream. With `evict`, also empties the local tier.
    ///
    /// # Errors
    /// Fails if the stream is missing or retired, or if sealing or publishing fails.
    pub fn flush(&mut self, stream: &str, evict: bool) -> Result<PublishedTableSummary, LifecycleError> {
        self.publish_all(stream)?;
        // Create the table even for an empty log, because the caller is about to read it.
        self.lake.ensure_table(stream)?;
        if evict {
            self.lake.evict(stream)?;
        }
        let log = self.lake.view(stream)?;
        Ok(PublishedTableSummary { rows: log.rows(), end: log.published_end })
    }

    /// Publishes all rows, including previously published files that the table has lost.
    fn publish_all(&mut self, stream: &str) -> Result<(), LifecycleError> {
        let (record, current) = self.register(stream)?;
        if current.metadata.retirement.is_some() {
            return Err(LifecycleError::NothingToFlush { stream: stream.to_owned() });
        }
        self.lake.detect_lost_files(stream)?;
        self.drain_journal(&record)
    }

    /// Flushes the stream's journal rows to its table, evicts them from the journal and syncs the metadata copy.
    pub(crate) fn drain_journal(&mut self, record: &JournalStreamMetadata) -> Result<(), LifecycleError> {
        let flushed = self.lake.flush(&record.name)?;
        // The background tasks of a served stream evict its rows themselves.
        if !self.lake.is_served(record.id) {
            self.journal.apply(Command::Evict { stream: record.id, below: flushed.evictable_end })?;
        }
        Ok(self.lake.sync_metadata(&record.name)?)
    }

    /// Returns a stream's journal record and metadata, creating the metadata if the stream was never served.
    pub(crate) fn load_stream(&self, stream: &str) -> Result<(JournalStreamMetadata, MetadataVersion), LifecycleError> {
        let missing = || LifecycleError::StreamNotFound { stream: stream.to_owned() };
        let record = self.journal.record(stream)?.ok_or_else(missing)?;
        let mut current = self.read_metadata(stream)?;
        if current.is_none() {
            self.lake.wait_until_replicated()?;
            ensure_metadata(&self.root, &record, &self.init_options(&record))?;
            current = self.read_metadata(stream)?;
        }
        let current = current.ok_or_else(missing)?;
        check_matches_journal(&current, &record)?;
        Ok((record, current))
    }

    /// For a stream with no rows and no metadata, returns its journal record and the metadata it would get. Nothing is
    /// written, because the table location cannot be changed once the metadata exists.
    pub(crate) fn preview_unserved(
        &self,
        stream: &str,
    ) -> Result<Option<(JournalStreamMetadata, StreamMetadata)>, LifecycleError> {
        match self.journal.record(stream)?.filter(|record| record.end_offset == record.first_offset) {
            Some(record) if self.read_metadata(stream)?.is_none() => {
                let metadata = initial_metadata(&self.root, &record, &self.init_options(&record))?;
                Ok(Some((record, metadata)))
            }
            _ => Ok(None),
        }
    }

    /// Returns a stream's record and metadata for validation, without creating metadata for an unserved stream.
    pub(crate) fn peek_stream(&self, stream: &str) -> Result<(JournalStreamMetadata, StreamMetadata), LifecycleError> {
        self.preview_unserved(stream)?
            .map_or_else(|| self.load_stream(stream).map(|(record, current)| (record, current.metadata)), Ok)
    }

    fn init_options(&self, record: &JournalStreamMetadata) -> MetadataInitOptions<'_> {
        MetadataInitOptions {
            published: self.streams.get(&record.name).and_then(|chosen| chosen.published.as_deref()),
            retention: RetentionUpdate::default(),
            roles: ColumnRolesUpdate::default(),
            table: self.lake.table_location(record),
            first_ts_us: self.lake.first_ts_us(record),
            has_missing_files: self.lake.has_missing_files(record),
            bucket: Some(Arc::new(self.lake.store().clone())),
        }
    }

    /// Reads the stream's current metadata from the data root.
    pub(crate) fn read_metadata(&self, stream: &str) -> Result<Option<MetadataVersion>, LifecycleError> {
        Ok(MetadataStore::read_local(&self.root, stream)?)
    }

    /// Registers a stream for table maintenance, so that it can be flushed. A served stream is registered already.
    pub(crate) fn register(&self, stream: &str) -> Result<(JournalStreamMetadata, MetadataVersion), LifecycleError> {
        let (record, current) = self.load_stream(stream)?;
        if self.lake.is_served(record.id) {
            return Ok((record, current));
        }
        register_unserved_stream(
            &self.lake,
            &record,
            &current.metadata.live_log,
            self.maintenance_settings(stream),
            false,
        )?;
        Ok((record, current))
    }

    fn maintenance_settings(&self, stream: &str) -> &MaintenanceSettings {
        self.streams.get(stream).map_or(&self.default_settings, |chosen| &chosen.maintenance)
    }

    /// Runs `work`, which commits metadata, after checking that the data root is not stale. A failure after the commit
    /// is wrapped in [`LifecycleError::PartiallyApplied`].
    fn change_metadata<T>(
        &mut self,
        stream: &str,
        work: impl FnOnce(&mut Self) -> Result<T, LifecycleError>,
    ) -> Result<T, LifecycleError> {
        let (_, before) = self.register(stream)?;
        self.lake.check_before_metadata_write(stream)?;
        let state =
            |MetadataVersion { metadata, .. }| (metadata.live_log.name, metadata.retirement, metadata.retention);
        work(self).map_err(|cause| match self.read_metadata(stream) {
            Ok(Some(now)) if state(now.clone()) != state(before) => {
                LifecycleError::PartiallyApplied { stream: stream.to_owned(), cause: Box::new(cause) }
            }
            _ => cause,
        })
    }

    fn run<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut StreamLifecycleDependencies<'_>) -> Result<T, LifecycleError>,
    ) -> Result<T, LifecycleError> {
        let mut context = StreamLifecycleDependencies {
            storage: self.lake.storage(),
            journal: &mut self.journal,
            flusher: &self.flusher,
        };
        self.lake.block_on(work(&mut context))
    }
}
