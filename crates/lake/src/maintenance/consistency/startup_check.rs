//! Consistency check of a stream's journal, catalog and table. Detects that one of them was deleted or restored from an
//! older backup, before an offset is reused or a file is deleted as an orphan.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_proto::JournalStreamMetadata;
use streamcast_table::{IcebergTable, TableError};
use tokio::time::timeout;

use super::fencing::{RECORD_TIMEOUT, confirm_ownership, fence_if_lost, mark_verified, update_note};
use super::newer_files::find_newer_file;
use crate::MetadataError;
use crate::boxed::boxed;
use crate::catalog::LogFileListView;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::{list_data_files, recorded_local_paths};
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::metadata::{MetadataStaleness, MetadataStore, MetadataVersion, is_inside};

/// Checks that the catalog is not ahead of the journal and has not lost files whose rows were evicted from the journal.
pub(crate) fn check_catalog(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    record: &JournalStreamMetadata,
) -> Result<(), MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let (sealed_end, end) = (view.sealed_end, record.end_offset);
    if sealed_end > end {
        // Refuse to serve a journal that is older than the catalog: new rows would get offsets that already count as
        // sealed, and be deleted from the journal without reaching a Parquet file.
        return Err(MaintenanceError::CatalogAhead { stream: stream.name.clone(), sealed_end, end });
    }
    let from = sealed_end.max(record.floor.unwrap_or(i64::MIN));
    if from >= end {
        return Ok(());
    }
    let (to, skipped) = context.read_journal(|reader| {
        let to = reader.first_offset(stream.id)?.unwrap_or(end).max(from);
        Ok((to, reader.skipped_between(stream.id, from, to)?))
    })?;
    if skipped == to.abs_diff(from) {
        return Ok(());
    }
    let known = recorded_local_paths(context, stream)?;
    let mut files = list_data_files(&stream.data_dir)?.into_iter().map(|(path, _)| path);
    if let Some(file) = files.find(|path| path.extension() == Some("parquet".as_ref()) && !known.contains(path)) {
        return Err(MaintenanceError::CatalogBehind { stream: stream.name.clone(), from, to, file });
    }
    // The rows in `from..to` are in neither the journal nor a local file, possibly because a volume is not mounted yet.
    // Continue the startup; sealing reports the gap.
    let _ = stream.uncataloged_range.set(from..to);
    Ok(())
}

/// Checks that no uncataloged file has offsets at or above `end`. Such a file would otherwise be deleted as an orphan.
pub(crate) fn check_no_newer_files(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    end: i64,
) -> Result<(), MaintenanceError> {
    let newer = find_newer_file(&context.catalog, Some(stream.log), &stream.data_dir, &stream.layout, end)?;
    newer.map_or(Ok(()), |(file, issued)| Err(offsets_ahead(stream, &file.display().to_string(), issued, end)))
}

fn offsets_ahead(stream: &StreamMaintenanceState, source: &str, issued: i64, end: i64) -> MaintenanceError {
    MaintenanceError::stale(&stream.name, format!("{source} has offsets up to {issued}, but the next here is {end}"))
}

fn log_ended(stream: &StreamMaintenanceState) -> MaintenanceError {
    MaintenanceError::stale(&stream.name, format!("log {:?} was already migrated or retired", stream.log_name))
}

/// Logs a warning if cataloged files are missing. The stream is still served; only reads of those rows fail.
pub(crate) fn warn_missing_files(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    view: &LogFileListView,
) {
    let mut missing = view.files.iter().filter_map(|file| {
        let path = file.path.as_deref().filter(|path| matches!(path.try_exists(), Ok(false)))?;
        // Do not warn about files on an unmounted volume; the missing mount is reported separately.
        context.store.check_available(&file.uri).is_ok().then_some(path)
    });
    if let Some(first) = missing.next() {
        tracing::warn!(
            stream = stream.name,
            first = %first.display(),
            files = 1 + missing.count(),
            help = "Recover the files or the matching lake.db, or `restore` the stream into a new data root.",
            "files listed in lake.db are missing; their rows cannot be replayed"
        );
    }
}

/// Checks that the table records no offset the journal has yet to assign, and is not marked as retired while the log is
/// live.
pub(crate) fn check_table_not_ahead(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    table: &IcebergTable,
) -> Result<(), MaintenanceError> {
    let (issued, end) = (table.issued_through().unwrap_or(i64::MIN), stream.trusted_end());
    if issued >= end {
        return Err(offsets_ahead(stream, &format!("table {}", stream.location), issued, end));
    }
    // A table marked as retired shows that the data root is an outdated backup only if the table is outside it. A table
    // inside is backed up with the data root, so there the mark means lost metadata, which the `retire` command
    // repairs.
    if table.retired().is_none() || is_inside(&stream.location, &context.root, &stream.name) {
        return Ok(());
    }
    // An Iceberg table is marked as retired only after the stream metadata records the end of its log. If the metadata
    // still lists that log as live, the data root is an outdated backup.
    match MetadataStore::read_local(&context.root, &stream.name).map_err(MaintenanceError::metadata)? {
        Some(MetadataVersion { metadata, .. })
            if metadata.retirement.is_none() && metadata.live_log.name == stream.log_name =>
        {
            Err(log_ended(stream))
        }
        _ => Ok(()),
    }
}

/// Checks that this data root may write the newly opened `table`: it owns the stream and, once per registration, is not
/// an outdated backup. Otherwise the stream's publishers are refused.
pub(crate) async fn verify_writer(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: Option<&IcebergTable>,
) -> Result<(), MaintenanceError> {
    confirm_ownership(context, stream).await?;
    let check = async {
        table.map_or(Ok(()), |table| table.check_owner(stream.owner.as_ref()))?;
        if stream.is_verified() {
            return Ok(());
        }
        check_not_stale(context, stream, table).await.map(|()| mark_verified(context, stream))
    };
    check.await.inspect_err(|error| fence_if_lost(context, stream, error))
}

/// Compares the data root with the Iceberg table, the metadata versions, the metadata copy and the data files.
async fn check_not_stale(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: Option<&IcebergTable>,
) -> Result<(), MaintenanceError> {
    table.map_or(Ok(()), |table| check_table_not_ahead(context, stream, table))?;
    check_local_versions(context, stream, table).await?;
    check_metadata_copy(context, stream).await?;
    check_table_directory(context, stream).await
}

/// Checks that a copied data root lacks nothing that the stream's ownership record, table and files show. Afterwards
/// it may skip offsets, which would hide that.
pub(crate) async fn verify_copy(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    match confirm_ownership(context, stream).await {
        Err(MaintenanceError::Metadata(error)) if matches!(*error, MetadataError::NotReleased { .. }) => {}
        confirmed => confirmed?,
    }
    let table = IcebergTable::open_for_read(&context.store, &stream.location).await?;
    table.as_ref().map_or(Ok(()), |table| table.check_owner(stream.owner.as_ref()))?;
    check_not_stale(context, stream, table.as_ref()).await?;
    if stream.is_local() { Ok(()) } else { check_no_newer_files(context, stream, stream.trusted_end()) }
}

/// Detects a backup that was copied over the data root, by looking for a newer metadata version that records a
/// migration. Applies only to streams without a metadata copy next to their tables.
async fn check_local_versions(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    table: Option<&IcebergTable>,
) -> Result<(), MaintenanceError> {
    if stream.has_copy {
        return Ok(());
    }
    let metadata_store = context.storage().metadata_store(&stream.name);
    let is_marked = table.is_some_and(|table| table.retired().is_some());
    if metadata_store.has_newer_local_version(&stream.log_name, is_marked).await.map_err(MaintenanceError::metadata)? {
        return Err(log_ended(stream));
    }
    Ok(())
}

/// Detects a stale data root by comparing its stream metadata with the copy next to the tables. The Iceberg table alone
/// is not enough: retention may have deleted it, and it shows retention changes and erasures late or never.
async fn check_metadata_copy(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    if stream.is_copy_verified.load(Relaxed) {
        return Ok(());
    }
    let metadata_store = context.storage().metadata_store(&stream.name);
    let Some(current) = metadata_store.current().await.map_err(MaintenanceError::metadata)? else { return Ok(()) };
    match metadata_store.staleness(&current, stream.trusted_end()).await {
        // Adopt a newer retention policy from the metadata copy only if this data root is a copy too. Otherwise the
        // difference comes from a failed request, and the metadata copy is overwritten later.
        Ok(MetadataStaleness::RetentionChanged(retention)) if stream.is_copy() => {
            metadata_store.adopt_retention(retention).await.map_err(MaintenanceError::metadata)?;
            tracing::warn!(
                stream = stream.name,
                old = ?current.metadata.retention,
                new = ?retention,
                "retention was changed after this data root was copied; adopting the newer value"
            );
        }
        // An unreadable local metadata copy must not block publishing, retention or purging.
        Err(MetadataError::Io { .. }) if !stream.is_copy() => {}
        staleness => drop(staleness.map_err(MaintenanceError::metadata)?),
    }
    stream.is_copy_verified.store(true, Relaxed);
    Ok(())
}

/// Fails if a local table's directory has Parquet files with offsets that the journal has not assigned yet. Call this
/// after the ownership check, because such files could belong to a data root that restored the stream.
async fn check_table_directory(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if !stream.is_local() {
        return Ok(());
    }
    let (lake, worker, end) = (Arc::clone(context), Arc::clone(stream), stream.trusted_end());
    let checked = run_blocking(move || check_no_newer_files(&lake, &worker, end)).await;
    // Discard this search for newer Parquet files if another task has meanwhile verified that the data root is not
    // stale: files written since then would be false positives.
    if stream.is_verified() { Ok(()) } else { checked }
}

/// Opens the table for reading and runs [`verify_writer`].
pub(crate) async fn open_and_verify(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let error = match IcebergTable::open_for_read(&context.store, &stream.location).await {
        Ok(table) => return verify_writer(context, stream, table.as_ref()).await,
        Err(error) => error,
    };
    // If the table is corrupt but its location is reachable, the record and the metadata copy can still be checked.
    if stream.is_local() || !matches!(error, TableError::Store(_)) {
        confirm_ownership(context, stream).await?;
        check_metadata_copy(context, stream).await.inspect_err(|error| fence_if_lost(context, stream, error))?;
    }
    Err(error.into())
}

/// Checks that the data root owns the stream and is not stale, before stream metadata is written. A corrupt table or an
/// unmounted volume is left for publishing to report.
pub(crate) async fn check_before_metadata_write(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let checked = if stream.is_verified() {
        confirm_ownership(context, stream).await
    } else {
        open_and_verify(context, stream).await
    };
    match checked {
        Err(error) if error.is_fenced() => Err(error),
        Err(MaintenanceError::Table(error)) if stream.is_local() || !matches!(error, TableError::Store(_)) => Ok(()),
        Err(MaintenanceError::Store(_)) if stream.is_local() => Ok(()),
        result => result,
    }
}

/// Checks a stream before it accepts rows. A fenced stream is served to subscribers only. The check waits for a bucket
/// only if the stream could not accept rows without it. An unreadable table is left for publishing to report.
/// `was_checked` is whether the stream was served until an upgrade.
pub(crate) async fn check_before_serving(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    was_checked: bool,
) -> Result<(), MaintenanceError> {
    update_note(context, stream, |_| {});
    let (is_refusing, location) = (stream.shared.status.get().is_fenced, stream.location.clone());
    let result = if was_checked && !is_refusing && !stream.is_copy() {
        Ok(())
    } else if stream.is_local() {
        open_and_verify(context, stream).await
    } else if stream.is_copy() || is_refusing && stream.has_tasks() && context.jobs.get().is_some() {
        let timed_out = |_| Err(MaintenanceError::BucketUnresponsive { location, seconds: RECORD_TIMEOUT.as_secs() });
        timeout(RECORD_TIMEOUT, boxed(open_and_verify(context, stream))).await.unwrap_or_else(timed_out)
    } else {
        Ok(())
    };
    match result {
        Err(error) if error.is_fenced() => Ok(()),
        Err(error) if error.is_stale_data_root() || stream.is_copy() => Err(error),
        // The search for Parquet files with newer offsets failed, so the data root may be an outdated backup.
        Err(
            error @ (MaintenanceError::UnreadableFile { .. }
            | MaintenanceError::Io { .. }
            | MaintenanceError::Catalog(_)),
        ) => Err(error),
        _ => Ok(()),
    }
}
