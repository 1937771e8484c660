//! Restores the streams of a backup, with new tables at a new location.
//!
//! Per stream: write the metadata, which names the backup; build the tables; fill the catalog; and record the stream in
//! the journal, which is the commit point. A rerun recognizes its own work by the backup's id in the metadata.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use streamcast_journal::{
    Command, IdempotencyReceiptRecord, JournalAccess, RegistryContents, RestoredStreamDescriptor,
};
use streamcast_proto::{EmptyOffsetRange, Schema};
use streamcast_store::join_uri;
use streamcast_sys::{failpoint, may_exist, now_us, remove_durable, sync_directory};
use streamcast_table::{
    CommitOptions, DataFile, IcebergTable, LiveLogMetadata, OffsetHolesFile, ParquetSource, StreamMetadata,
    log_statistics, read_data_file,
};

use super::error::BackupError;
use super::format::{
    BackupProgress, BackupStreamState, HOLES_FILE, RECEIPTS_PREFIX, STATE_FILE, logs, stream_directory,
};
use super::manifest::{BackupManifest, ManifestStream, read_json};
use super::write::resolve;
use crate::catalog::{NewCatalogLogEntry, ParquetFileOrigin};
use crate::lifecycle::finish_log::{layout, manifest_update, mark_table_retired, table_spec};
use crate::lifecycle::recovery::restore::last_timestamp;
use crate::lifecycle::recovery::warm_up::warm_local_tier;
use crate::metadata::{
    MetadataInitOptions, MetadataStore, check_published_prefix, default_table_prefix, file_uri_to_path,
    prepare_new_stream_location,
};
use crate::ownership::RESTORE_OFFSET_GAP;
use crate::{DataRoot, LifecycleError, MetadataError, TableMaintenanceService};

/// Key in the stream metadata whose value is the id of the backup that the stream was restored from.
const RESTORED_FROM_KEY: &str = "restored_from_backup";

/// File that exists in a data root while a backup is restored into it without a broker.
const INCOMPLETE_MARKER: &str = ".restoring";

/// Offsets skipped per microsecond of the backup's age, in addition to [`RESTORE_OFFSET_GAP`]. No stream assigns offsets
/// this fast, so a later restore of the same backup starts above every offset of an earlier one. Offsets stay below
/// 2^53, and thus exact in JavaScript, for 17 years.
const OFFSETS_PER_MICROSECOND: i64 = 16;

/// Maximum number of files added by one table commit.
const FILES_PER_COMMIT: usize = 512;

/// One stream that was restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredBackupStream {
    /// Name of the stream.
    pub stream: String,
    /// UUID of the stream, the same as in the original.
    pub stream_id: String,
    /// Number of rows in the restored files.
    pub rows: u64,
    /// Offset that the stream's next row will get.
    pub next_offset: i64,
    /// URI of the live log's table.
    pub table: String,
    /// Whether an earlier run had already restored the stream, so that this one changed nothing.
    pub was_restored: bool,
}

/// Marks a data root whose restore is incomplete. A broker would create the configured streams that are still missing,
/// and assign their offsets again.
#[derive(Debug)]
#[must_use = "the data root is refused until `finish` is called"]
pub struct IncompleteRestoreMarker(PathBuf);

impl IncompleteRestoreMarker {
    /// Durably marks the data root `root`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn create(root: &Path) -> Result<Self, BackupError> {
        let path = root.join(INCOMPLETE_MARKER);
        File::create(&path).and_then(|_| sync_directory(root)).map_err(BackupError::io("create", &path))?;
        Ok(Self(path))
    }

    /// Durably removes the mark.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(self) -> Result<(), BackupError> {
        remove_durable(&self.0, fs::remove_file).map_err(BackupError::io("delete", &self.0))
    }

    /// Checks that the data root `root` is not marked.
    ///
    /// # Errors
    /// [`BackupError::RestoreIncomplete`].
    pub fn check_absent(root: &Path) -> Result<(), BackupError> {
        match may_exist(&root.join(INCOMPLETE_MARKER)) {
            true => Err(BackupError::RestoreIncomplete { root: root.to_owned() }),
            false => Ok(()),
        }
    }
}

/// The verified streams of a backup, ready to be restored. The backup is only read. All methods block.
#[derive(Debug)]
pub struct BackupRestore {
    directory: PathBuf,
    manifest: BackupManifest,
    /// Prefix of the new tables; `None` puts them in the data root.
    published: Option<String>,
}

impl BackupRestore {
    /// Selects `streams`, or all streams if it is empty, and verifies their files. They will be restored into the data
    /// root `root`, with their tables under the URI prefix `published` if it is given.
    ///
    /// # Errors
    /// Fails if the backup is incomplete or corrupt, lacks a stream, or contains `root` or `published`.
    pub fn open(
        directory: &Path,
        streams: &[String],
        (root, published): (&Path, Option<&str>),
        report: &mut dyn FnMut(&BackupProgress),
    ) -> Result<Self, BackupError> {
        let mut manifest = BackupManifest::read(directory)?;
        Self::check_outside(directory, root)?;
        published.and_then(file_uri_to_path).map_or(Ok(()), |tables| Self::check_outside(directory, &tables))?;
        let is_selected = |name: &String| streams.is_empty() || streams.contains(name);
        manifest.omitted.retain(|omitted| is_selected(&omitted.stream));
        if !streams.is_empty() {
            manifest.check_not_partial(directory)?;
        }
        if let Some(stream) = streams.iter().find(|name| manifest.streams.iter().all(|entry| entry.name != **name)) {
            return Err(BackupError::StreamNotInBackup { stream: stream.clone() });
        }
        manifest.streams.retain(|entry| is_selected(&entry.name));
        manifest.registry.iter_mut().for_each(|registry| registry.retain(|declared| is_selected(&declared.name)));
        manifest.verify(directory, report)?;
        Ok(Self { directory: directory.to_owned(), manifest, published: published.map(str::to_owned) })
    }

    /// Checks that `target`, to which a restore will write, is not inside the backup in `directory`.
    ///
    /// # Errors
    /// [`BackupError::InsideBackup`].
    pub fn check_outside(directory: &Path, target: &Path) -> Result<(), BackupError> {
        match resolve(target).starts_with(resolve(directory)) {
            true => Err(BackupError::InsideBackup { path: target.to_owned() }),
            false => Ok(()),
        }
    }

    /// Names of the selected streams.
    pub fn streams(&self) -> impl Iterator<Item = &str> {
        self.manifest.streams.iter().map(|entry| entry.name.as_str())
    }

    /// The control API declarations of the selected streams, if the original had a registry.
    #[must_use]
    pub fn registry(&self) -> Option<&RegistryContents> {
        self.manifest.registry.as_ref()
    }

    /// Checks that the selected streams are all that was asked for.
    ///
    /// # Errors
    /// [`BackupError::Partial`] if all streams were asked for, and one could not be copied into the backup.
    pub fn check_not_partial(&self) -> Result<(), BackupError> {
        self.manifest.check_not_partial(&self.directory)
    }

    /// Checks that `stream` can be restored into the data root of `lake`. Returns its record's end offset and its
    /// metadata if an earlier run already restored it.
    ///
    /// # Errors
    /// Fails if the name or the table location is in use.
    pub fn check(
        &self,
        lake: &TableMaintenanceService,
        journal: &dyn JournalAccess,
        stream: &str,
    ) -> Result<Option<(i64, StreamMetadata)>, BackupError> {
        let is_ours = |metadata: &StreamMetadata| {
            metadata.others.get(RESTORED_FROM_KEY).and_then(|id| id.as_str()) == Some(&self.manifest.id)
        };
        let ours = MetadataStore::read_local(lake.root(), stream)?.map(|current| current.metadata).filter(is_ours);
        if let Some(record) = journal.record(stream)? {
            let ours = ours.ok_or_else(|| BackupError::StreamExists { stream: stream.to_owned() })?;
            return Ok(Some((record.end_offset, ours)));
        }
        if journal.deletions_of(stream)?.iter().any(|deleted| deleted.purged_us.is_none()) {
            return Err(LifecycleError::DeletionPending { stream: stream.to_owned() }.into());
        }
        let published = self.published.as_deref();
        match ours {
            Some(interrupted) => {
                let default = default_table_prefix(lake.root(), stream, &interrupted.live_log.name)?;
                if published.is_none() && interrupted.live_log.published != Some(default) {
                    return Err(BackupError::RestoreIncomplete { root: lake.root().to_owned() });
                }
                check_published_prefix(&interrupted, published)?;
            }
            None => {
                let bucket = Some(Arc::new(lake.store().clone()) as _);
                let options = MetadataInitOptions { published, bucket, ..MetadataInitOptions::default() };
                prepare_new_stream_location(lake.root(), stream, &options)?;
            }
        }
        Ok(None)
    }

    fn restore(
        &self,
        lake: &TableMaintenanceService,
        journal: &mut dyn JournalAccess,
        stream: &str,
        copied: &mut dyn FnMut(u64),
    ) -> Result<RestoredBackupStream, BackupError> {
        let entry = self.manifest.streams.iter().find(|entry| entry.name == stream);
        let entry = entry.ok_or_else(|| BackupError::StreamNotInBackup { stream: stream.to_owned() })?;
        let earlier = self.check(lake, journal, stream)?;
        let was_restored = earlier.is_some();
        let (next_offset, metadata) = match earlier {
            Some(earlier) => earlier,
            None => self.restore_new(lake, journal, entry, copied)?,
        };
        let (stream, table) = (stream.to_owned(), metadata.live_log.table());
        Ok(RestoredBackupStream {
            stream,
            stream_id: metadata.stream_id,
            rows: entry.rows,
            next_offset,
            table,
            was_restored,
        })
    }

    fn restore_new(
        &self,
        lake: &TableMaintenanceService,
        journal: &mut dyn JournalAccess,
        entry: &ManifestStream,
        copied: &mut dyn FnMut(u64),
    ) -> Result<(i64, StreamMetadata), BackupError> {
        let (stream, directory) = (entry.name.as_str(), stream_directory(&self.directory, &entry.name));
        let (state, mut holes) = read_state(&directory, entry)?;
        let age_us = now_us().saturating_sub(self.manifest.created_us).max(0);
        let gap = RESTORE_OFFSET_GAP.saturating_add(age_us.saturating_mul(OFFSETS_PER_MICROSECOND));
        let exhausted = || MetadataError::OffsetsExhausted { stream: stream.to_owned() };
        let next_offset = state.end_offset.checked_add(gap).ok_or_else(exhausted)?;
        holes.holes.push(EmptyOffsetRange { first: state.end_offset, end: next_offset, marker: None });
        let mut metadata = self.relocate(lake.root(), state.metadata, next_offset)?;
        let (storage, store) = (lake.storage(), lake.storage().metadata_store(stream));
        lake.block_on(store.start_ownership(&mut metadata, next_offset - 1))?;
        let live = &metadata.live_log;
        let schema = Schema::compile(&live.schema, true)
            .map_err(|error| LifecycleError::InvalidSchema { stream: stream.to_owned(), reason: error.to_string() })?;

        let (mut tables, mut statistics) = (Vec::new(), Vec::new());
        for ((log, end), names) in logs(&metadata).into_iter().zip(&state.files) {
            let (layout, mut files) = (layout(stream, &log)?, Vec::new());
            for name in names {
                let uri = format!("{}/data/{}/{name}", log.table(), ParquetFileOrigin::Ingested.as_str());
                files.push(read_data_file(ParquetSource::from_path(&directory.join(name))?, &layout, &uri)?);
            }
            statistics.extend(end.map(|end| log_statistics(&layout, &log.name, log.start_offset, Some(end), &files)));
            tables.push((log, end, files));
        }
        let (log, last_ts_us) = lake.block_on(async {
            store.commit_local(metadata.clone(), manifest_update(&metadata, statistics)?, None).await?;
            failpoint("restore: metadata written");
            store.write_holes(&metadata, &holes).await?;
            for (log, end, files) in &tables {
                let (issued_through, owner) = (Some(end.unwrap_or(next_offset) - 1), metadata.owner.clone());
                let commit = CommitOptions { issued_through, owner, ..CommitOptions::default() };
                build_table(lake, (stream, &directory), log, files, &commit, copied).await?;
                if let Some(end) = end {
                    mark_table_retired(storage.store, &log.table(), metadata.owner.as_ref(), *end, now_us()).await?;
                }
                failpoint("restore: table written");
            }
            store.sync_copies().await?;
            let mut files = tables.pop().map(|(_, _, files)| files).unwrap_or_default();
            let last_ts_us = last_timestamp(&metadata, &files, &holes.erasures).max(state.last_ts_us);
            // The first file can start below the retention floor, because retention deletes only whole files.
            let start_offset = files.first().map_or(live.start_offset, |file| file.start.min(live.start_offset));
            let (stream_id, name, location) = (&metadata.stream_id, &live.name, &live.table());
            let log =
                storage.catalog.ensure_log(&NewCatalogLogEntry { stream, stream_id, name, location, start_offset })?;
            files.retain(|file| file.start >= log.sealed_end);
            storage.catalog.append(log.id, &warm_local_tier(storage, stream, live, location, files).await)?;
            failpoint("restore: catalog updated");
            Ok::<_, BackupError>((log, last_ts_us))
        })?;
        journal.apply(Command::adopt(RestoredStreamDescriptor {
            name: stream.to_owned(),
            stream_id: metadata.stream_id.clone(),
            log: live.name.clone(),
            schema_canonical: schema.canonical().to_owned(),
            sort_by: live.sort_by.clone().unwrap_or_default(),
            exactly_once: state.exactly_once,
            first_offset: metadata.sealed_logs.first().map_or(log.start_offset, |log| log.start_offset),
            floor: metadata.floor().map(|floor| floor.min(log.start_offset)),
            holes: holes.holes,
            erasures: holes.erasures,
            end_offset: next_offset,
            last_ts_us,
            publishers: state.publishers,
        }))?;
        failpoint("restore: stream recorded in journal");
        // If this is interrupted, the next startup records the skipped offsets.
        storage.catalog.skip_to_offset(log.id, next_offset)?;
        Ok((next_offset, metadata))
    }

    /// Gives the metadata of a backup the locations of this restore.
    fn relocate(
        &self,
        root: &Path,
        mut metadata: StreamMetadata,
        next_offset: i64,
    ) -> Result<StreamMetadata, BackupError> {
        let stream = metadata.stream.clone();
        let prefix = |log: &str| match &self.published {
            Some(published) => Ok(Some(join_uri(published, &stream))),
            None => default_table_prefix(root, &stream, log).map(Some),
        };
        for log in &mut metadata.sealed_logs {
            log.published = prefix(&log.name)?;
        }
        metadata.live_log.published = prefix(&metadata.live_log.name)?;
        // A retired stream skips offsets too, because the original may have been revived after the backup.
        if let Some(retirement) = &mut metadata.retirement {
            retirement.end_offset = next_offset;
        }
        metadata.others.insert(RESTORED_FROM_KEY.to_owned(), self.manifest.id.clone().into());
        Ok(metadata)
    }
}

impl<J: JournalAccess> DataRoot<J> {
    /// Restores one of the selected streams of `backup`, and calls `copied` with the size of each file. Idempotent.
    ///
    /// # Errors
    /// Those of [`BackupRestore::check`], or an I/O or object store error.
    pub fn restore_backup(
        &mut self,
        backup: &BackupRestore,
        stream: &str,
        copied: &mut dyn FnMut(u64),
    ) -> Result<RestoredBackupStream, BackupError> {
        backup.restore(&self.lake, &mut self.journal, stream, copied)
    }
}

/// Reads a stream's state, including its receipts, and its holes.
pub(super) fn read_state(
    directory: &Path,
    entry: &ManifestStream,
) -> Result<(BackupStreamState, OffsetHolesFile), BackupError> {
    let path = directory.join(STATE_FILE);
    let mut state: BackupStreamState = read_json(&path)?;
    // Validate the metadata, because its names are joined to paths.
    StreamMetadata::parse(&state.metadata.to_json())
        .map_err(|reason| BackupError::Corrupt { path: path.clone(), reason })?;
    if state.metadata.stream != entry.name || state.files.iter().flatten().any(|name| name.contains('/')) {
        return Err(BackupError::Corrupt { path, reason: "it has an invalid stream or file name".to_owned() });
    }
    let mut holes = OffsetHolesFile { stream_id: state.metadata.stream_id.clone(), ..OffsetHolesFile::default() };
    for file in &entry.files {
        let path = directory.join(&file.name);
        if file.name.starts_with(RECEIPTS_PREFIX) {
            state.publishers.receipts.extend(read_json::<Vec<IdempotencyReceiptRecord>>(&path)?);
        } else if file.name == HOLES_FILE {
            let bytes = fs::read(&path).map_err(BackupError::io("read", &path))?;
            holes = OffsetHolesFile::parse(&bytes).map_err(|reason| BackupError::Corrupt { path, reason })?;
        }
    }
    Ok((state, holes))
}

/// Copies a log's files from the backup `directory` to their URIs, and commits them to a new table. Idempotent.
async fn build_table(
    lake: &TableMaintenanceService,
    (stream, directory): (&str, &Path),
    log: &LiveLogMetadata,
    files: &[DataFile],
    commit: &CommitOptions,
    copied: &mut dyn FnMut(u64),
) -> Result<(), BackupError> {
    let mut table = IcebergTable::create_or_open(lake.store(), &table_spec(&layout(stream, log)?, log)?).await?;
    let committed_end = table.extent().await?.map_or(i64::MIN, |(_, end)| end);
    for batch in files[files.partition_point(|file| file.end <= committed_end)..].chunks(FILES_PER_COMMIT) {
        for file in batch {
            let name = file.uri.rsplit('/').next().unwrap_or_default();
            copied(lake.store().upload(&directory.join(name), &file.uri).await?);
        }
        table.append(batch, commit).await?;
    }
    // A table without files, or one from an earlier attempt, has yet to record the skipped offsets.
    table.append(&[], commit).await?;
    let (published, sealed) = (table.row_count().await?, files.iter().map(|file| file.rows).sum());
    if published != sealed {
        return Err(LifecycleError::RowCountMismatch { location: log.table(), published, sealed }.into());
    }
    Ok(())
}
