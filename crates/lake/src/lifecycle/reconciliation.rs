//! Crash recovery for lifecycle operations: updates the journal to match the committed metadata and the catalog.

use std::path::Path;

use streamcast_journal::{Command, Journal, JournalAccess, JournalError, JournalRowReader};
use streamcast_proto::{ColumnRoles, DiagnosticDisplayExt as _, JournalStreamMetadata, Schema, check_durable_name};
use streamcast_sys::now_us;
use streamcast_table::{StreamMetadata, UNKNOWN_TIMESTAMPS};

use super::error::LifecycleError;
use crate::catalog::{LogFileListView, ParquetFileCatalog, ParquetFileOrigin};
use crate::metadata::error::MetadataError;
use crate::metadata::{MetadataStore, MetadataVersion, block_on_local, check_matches_journal};
use crate::ownership::RESTORE_OFFSET_GAP;

/// Updates the journal to match each stream's metadata. Call this after opening the data root and before declaring
/// streams.
///
/// # Errors
/// Fails on an I/O error, if the data root is a copy of an existing one, or if the journal cannot be written.
pub(crate) fn reconcile_journal(root: &Path, journal: &mut Journal) -> Result<(), LifecycleError> {
    // The metadata of a follower can be older than its journal.
    let is_replicated = journal.replication()?.is_some();
    for record in journal.streams() {
        if let Some(current) = skip_if_corrupt(metadata_of(root, &record))? {
            let current = reconcile_stream(root, journal, &record, current)?;
            if !is_replicated {
                copy_unique_key(journal, &record, &current.metadata.roles)?;
            }
        }
    }
    Ok(())
}

/// Ignores corrupt metadata while the data root is opened, so that the other streams stay usable. Each operation on the
/// stream itself reads its metadata and reports the error.
pub(crate) fn skip_if_corrupt<T: Default>(result: Result<T, LifecycleError>) -> Result<T, LifecycleError> {
    match result {
        Err(LifecycleError::Metadata(MetadataError::Corrupt { .. })) => Ok(T::default()),
        result => result,
    }
}

/// Updates the journal record of a stream to match its metadata at broker startup. A retired stream may be served even
/// if the disk is full, since its leftover journal rows matter only on revival.
///
/// # Errors
/// Fails if the metadata is unreadable, or as [`reconcile_stream`]. The stream must then not be served.
pub fn reconcile_for_serving(
    root: &Path,
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
) -> Result<(), LifecycleError> {
    let Some(current) = metadata_of(root, record)? else { return Ok(()) };
    let needs_new_log = is_journal_behind(record, &current.metadata);
    match reconcile_stream(root, journal, record, current) {
        Err(LifecycleError::Journal(error)) if error.is_disk_full() && !needs_new_log => {
            tracing::warn!(
                error = %error.coded(),
                help = error.help_text(),
                stream = record.name,
                "disk is full; the retired stream's rows are evicted from the journal at a later startup"
            );
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Reads the stream's metadata from the data root, if its UUID matches `record`.
fn metadata_of(root: &Path, record: &JournalStreamMetadata) -> Result<Option<MetadataVersion>, LifecycleError> {
    // A stream with a reserved name (that of one of the broker's own files) is never served, so it has no metadata to
    // read.
    if check_durable_name(&record.name).is_err() {
        return Ok(None);
    }
    Ok(MetadataStore::read_local(root, &record.name)?.filter(|current| current.metadata.stream_id == record.stream_id))
}

/// Updates the journal record of one stream to match its metadata `current`. Returns the metadata, which changes if the
/// data root was moved.
///
/// # Errors
/// Fails if the metadata belongs to another stream or predates the journal, the data root is a copy of an existing one,
/// or the journal cannot be written.
pub fn reconcile_stream(
    root: &Path,
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    current: MetadataVersion,
) -> Result<MetadataVersion, LifecycleError> {
    check_matches_journal(&current, record)?;
    let metadata_store = MetadataStore::new(root, &record.name, None);
    // Check that this data root owns the stream before changing anything: a copy of a data root must not modify the
    // original's data.
    let current = block_on_local(metadata_store.relocate(root, current)).map_err(|source| MetadataError::Io {
        action: "wait for the metadata lock in",
        path: root.to_owned(),
        source,
    })??;
    if is_journal_behind(record, &current.metadata) || current.metadata.retirement.is_some() {
        metadata_store.fsync_local()?;
    }
    apply_metadata(journal, record, &current.metadata)?;
    Ok(current)
}

/// Gives the journal record of a stream the unique key of its metadata. Returns whether that changed the record, which
/// also detaches the stream from the writer.
///
/// # Errors
/// Fails if the journal cannot be written.
pub fn copy_unique_key(
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    roles: &ColumnRoles,
) -> Result<bool, JournalError> {
    let unique = roles.unique_key();
    let differs = unique != record.unique;
    if differs {
        journal.apply(Command::SetUniqueKey { stream: record.id, unique })?;
    }
    Ok(differs)
}

/// Whether the journal record names a different live log than the stream's metadata.
#[must_use]
pub fn is_journal_behind(record: &JournalStreamMetadata, metadata: &StreamMetadata) -> bool {
    metadata.stream_id == record.stream_id && metadata.live_log.name != record.log
}

/// Advances the end offset of a stream that is not served past its bulk-loaded files, whose rows never pass through the journal.
///
/// # Errors
/// Fails if metadata is unreadable or the journal cannot be written.
pub fn reconcile_with_catalog(
    root: &Path,
    catalog: &ParquetFileCatalog,
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
) -> Result<(), LifecycleError> {
    evict_finished_logs(root, catalog, record)?;
    let Ok(log) = catalog.find(&record.name, &record.log) else { return Ok(()) };
    if !log.belongs_to(&record.stream_id) {
        // Skip a catalog entry left by an earlier stream with the same name.
        return Ok(());
    }
    record_restore_gap(catalog, journal, &log, record)?;
    // Only bulk-loaded files may advance the journal. A sealed file beyond the journal's end means the journal has
    // lost commits, which is reported when the stream is registered.
    let last = log.files.last().filter(|last| last.end > record.end_offset && !is_catalog_ahead(&log, record));
    let Some(last) = last else { return Ok(()) };
    if MetadataStore::read_local(root, &record.name)?
        .is_some_and(|current| current.metadata.stream_id == record.stream_id)
    {
        tracing::info!(stream = record.name, end = last.end, "advancing the journal past bulk-loaded files");
        let last_ts_us = if last.ts_us == UNKNOWN_TIMESTAMPS { 0 } else { last.ts_us.1 };
        journal.apply(Command::AdvanceEnd { stream: record.id, end: last.end, last_ts_us })?;
    }
    Ok(())
}

/// Evicts the files of a stream's finished logs from the local tier. For streams that are not being served.
///
/// # Errors
/// Fails if metadata is unreadable, or on a catalog error other than a full disk.
pub fn evict_finished_logs(
    root: &Path,
    catalog: &ParquetFileCatalog,
    record: &JournalStreamMetadata,
) -> Result<(), LifecycleError> {
    for log in catalog.logs_of(&record.name, &record.stream_id) {
        let starts: Vec<i64> = log.files.iter().filter(|file| file.local).map(|file| file.start).collect();
        // Evict the local files of finished logs and of a retired stream's last log, because their rows are read from
        // the Iceberg tables.
        if !starts.is_empty() && (log.name != record.log || is_retired(root, record)?) {
            match catalog.evict_local(log.id, &starts, now_us()) {
                Err(error) if error.is_disk_full() => {
                    tracing::warn!(
                        error = %error.coded(),
                        help = error.help_text(),
                        stream = record.name,
                        "disk is full; cannot evict the files of a finished log yet"
                    );
                }
                result => drop(result?),
            }
        }
    }
    Ok(())
}

/// Records a restore's offset gap in the catalog, if the restore was interrupted before doing so.
fn record_restore_gap(
    catalog: &ParquetFileCatalog,
    journal: &dyn JournalAccess,
    log: &LogFileListView,
    record: &JournalStreamMetadata,
) -> Result<(), LifecycleError> {
    let (from, end) = (log.sealed_end, record.end_offset);
    // Record the offsets that a restore skipped as sealed only if none of them has a row, because sealed rows are
    // deleted from the journal.
    if end - from >= RESTORE_OFFSET_GAP
        && log.files.iter().all(|file| file.published)
        && JournalRowReader::open(journal.path())?.skipped_between(record.id, from, end)? == end.abs_diff(from)
        && let Err(error) = catalog.skip_to_offset(log.id, end)
    {
        tracing::warn!(
            error = %error.coded(),
            help = error.help_text(),
            stream = record.name,
            "cannot record the skipped offsets in the catalog yet"
        );
    }
    Ok(())
}

/// Whether the log has sealed (not bulk-loaded) files beyond the journal's end offset, which means the journal has lost
/// commits.
pub(crate) fn is_catalog_ahead(log: &LogFileListView, record: &JournalStreamMetadata) -> bool {
    let mut beyond = log.files.iter().rev().take_while(|file| file.end > record.end_offset);
    log.belongs_to(&record.stream_id) && beyond.any(|file| file.tier != ParquetFileOrigin::Ingested)
}

/// Whether the stream's metadata marks it as retired. A stream with a reserved name has no metadata.
fn is_retired(root: &Path, record: &JournalStreamMetadata) -> Result<bool, LifecycleError> {
    let has_ended = |metadata: &StreamMetadata| metadata.stream_id == record.stream_id && metadata.retirement.is_some();
    Ok(check_durable_name(&record.name).is_ok()
        && MetadataStore::read_local(root, &record.name)?.is_some_and(|current| has_ended(&current.metadata)))
}

/// Updates the journal to reflect a migration, revival or retirement that the stream metadata records. The metadata
/// must have passed `check_matches_journal`. Deletes the finished log's journal rows, which are all published.
///
/// # Errors
/// Fails if the journal cannot be written.
pub(crate) fn apply_metadata(
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    metadata: &StreamMetadata,
) -> Result<(), LifecycleError> {
    let live = &metadata.live_log;
    if let Some(retirement) = &metadata.retirement {
        journal.apply(Command::Evict { stream: record.id, below: retirement.end_offset })?;
    }
    if record.log == live.name {
        return Ok(());
    }
    let invalid_schema = |reason: String| LifecycleError::InvalidSchema { stream: record.name.clone(), reason };
    let schema = Schema::compile(&live.schema, true).map_err(|error| invalid_schema(error.to_string()))?;
    tracing::info!(stream = record.name, log = live.name, "starting a new log in the journal");
    journal.apply(Command::Evict { stream: record.id, below: live.start_offset })?;
    let sort_by = live.sort_by.clone().unwrap_or_default();
    journal.apply(Command::BeginLog {
        stream: record.id,
        log: live.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by,
        floor: metadata.floor(),
    })?;
    Ok(())
}
