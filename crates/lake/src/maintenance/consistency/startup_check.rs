//! Consistency check of a stream's journal, catalog and table. Detects that one of them was deleted or restored from an
//! older backup, before an offset is reused or a file is deleted as an orphan.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use streamcast_journal::{mark_not_stale, mark_not_stale_while_serving};
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_sys::{is_missing_or_empty, may_exist};
use streamcast_table::{IcebergTable, StoreError, TableError, is_missing_path, put_file_if_absent};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::newer_files::find_newer_file;
use crate::MetadataError;
use crate::boxed::boxed;
use crate::catalog::LogFileListView;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::{list_data_files, recorded_local_paths, remove_file_durably};
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::metadata::{MetadataStaleness, MetadataStore, MetadataVersion, is_inside, stale_marker_path};

/// Total time, across all streams, that the startup of a possibly copied data root waits for buckets.
const BUCKET_WAIT_BUDGET: Duration = Duration::from_secs(10);

/// After startup the wait budget is renewed at this interval, since an unresponsive bucket may have recovered.
const BUDGET_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Time spent waiting for buckets during staleness checks.
#[derive(Default)]
pub(crate) struct StalenessCheckTimeBudget {
    spent: Duration,
    since: Option<Instant>,
}

impl StalenessCheckTimeBudget {
    /// Returns how long the next staleness check may wait for a bucket to respond.
    fn remaining(&mut self, now: Instant, is_startup: bool) -> Duration {
        if self.since.is_none_or(|since| !is_startup && now >= since + BUDGET_RENEWAL_INTERVAL) {
            *self = Self { spent: Duration::ZERO, since: Some(now) };
        }
        BUCKET_WAIT_BUDGET.saturating_sub(self.spent)
    }
}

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
    newer.map_or(Ok(()), |(file, issued)| Err(MaintenanceError::FileAhead { file, issued, end }))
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

/// Reads the end offset from the marker file that flags the data root as stale. An earlier broker writes that file when
/// it finds the Iceberg table ahead of the journal.
pub(crate) fn read_stale_marker(root: &Path, stream: &str, log: &str) -> Result<Option<i64>, MaintenanceError> {
    let path = stale_marker_path(root, stream, log);
    match std::fs::read(&path) {
        Ok(marker) => Ok(String::from_utf8_lossy(&marker).strip_suffix('\n').and_then(|end| end.parse().ok())),
        Err(error) if is_missing_path(&error) => Ok(None),
        // Fail if the marker file that flags this data root as an outdated backup is unreadable. Without the offset in
        // it, the data root could wrongly pass the staleness check.
        Err(source) => Err(MaintenanceError::Io { action: "read", path, source }),
    }
}

/// Builds the error for an Iceberg table whose offsets are ahead of the journal. A running broker also records the
/// journal's end in a marker file, because rows accepted from now on could hide the gap from the next startup.
fn table_ahead_error(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    issued: i64,
    end: i64,
) -> MaintenanceError {
    if context.jobs.get().is_some() && !stream.is_verified() {
        write_stale_marker(context, stream, &format!("{end}\n"));
    }
    MaintenanceError::TableAhead { location: stream.location.clone(), issued, end }
}

/// Creates the marker file that flags the data root as stale, unless it exists. Skipped if the stream's volume is
/// unmounted, since the file would make the mount point look mounted.
fn write_stale_marker(context: &SharedMaintenanceResources, stream: &StreamMaintenanceState, text: &str) {
    let marker = stale_marker_path(&context.root, &stream.name, &stream.log_name);
    if !marker.exists()
        && !is_missing_or_empty(&context.root.join(&stream.name))
        && let Err(error) = put_file_if_absent(&marker, text.as_bytes())
    {
        tracing::warn!(
            error = %error.coded(),
            help = error.help_text(),
            stream = stream.name,
            "cannot write the stale marker; the next startup may miss the outdated backup"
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
        return Err(table_ahead_error(context, stream, issued, end));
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
            Err(MaintenanceError::LogEnded { location: stream.location.clone() })
        }
        _ => Ok(()),
    }
}

/// Checks, once per registration, that the data root is not an outdated backup, using the Iceberg table, the metadata
/// versions, the metadata copy and the data files.
///
/// A table owned by another data root is left for publishing to report, unless this data root is a backup copied over
/// that owner's path.
pub(crate) async fn verify_not_stale(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: Option<&IcebergTable>,
) -> Result<(), MaintenanceError> {
    if stream.is_verified() {
        return Ok(());
    }
    if let Some(Err(TableError::OwnerMismatch { location, owner })) =
        table.map(|table| table.check_owner(stream.owner.as_ref()))
    {
        let is_backup = stream.may_be_copied && owner.was_at(&context.root);
        return if is_backup { Err(MaintenanceError::RestoredOverDataRoot { location, at: owner.at }) } else { Ok(()) };
    }
    table.map_or(Ok(()), |table| check_table_not_ahead(context, stream, table))?;
    check_local_versions(context, stream, table).await?;
    check_metadata_copy(context, stream).await?;
    check_table_directory(context, stream).await?;
    let (root, name, log) = (&context.root, &stream.name, &stream.log_name);
    if stale_marker_path(root, name, log).exists() && (table.is_some() || read_stale_marker(root, name, log)?.is_none())
    {
        // The data root is not stale, so remove the marker file that says it is. If no table was found, keep a marker
        // that records an offset, since the wrong bucket may be configured.
        remove_file_durably(&stale_marker_path(root, name, log))?;
    }
    stream.mark_verified();
    if stream.may_be_copied {
        mark_not_stale_while_serving(&context.root, stream.id);
    }
    Ok(())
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
        return Err(MaintenanceError::LogEnded { location: stream.location.clone() });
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
    let (metadata_store, location) = (context.storage().metadata_store(&stream.name), stream.location.clone());
    let current = match metadata_store.current().await {
        Ok(Some(current)) => current,
        // Fail if the stream metadata of a possibly copied data root is unreadable. If the staleness check were
        // skipped, the copy would be trusted as the original from now on.
        Err(error @ MetadataError::Io { .. }) if stream.may_be_copied => return Err(MaintenanceError::metadata(error)),
        _ => return Ok(()),
    };
    let end = stream.trusted_end();
    let staleness = match metadata_store.staleness(&current, end).await {
        // Tolerate an unreadable metadata copy, which publishing does not need, unless this data root may be a backup:
        // the copy is then its only source for the current retention period.
        Err(MetadataError::Io { .. }) if !stream.may_be_copied => MetadataStaleness::UpToDate,
        staleness => staleness.map_err(MaintenanceError::from_location_check)?,
    };
    match staleness {
        MetadataStaleness::UnknownErasure(issued) => return Err(table_ahead_error(context, stream, issued, end)),
        MetadataStaleness::LogEnded => return Err(MaintenanceError::LogEnded { location }),
        // Adopt a newer retention period from the metadata copy next to the tables only if this data root may be a
        // backup. Otherwise the difference comes from a failed request, and the copy is overwritten later.
        MetadataStaleness::RetentionChanged(retention) if stream.may_be_copied => {
            metadata_store.adopt_retention(retention).await.map_err(MaintenanceError::metadata)?;
            tracing::warn!(
                stream = stream.name,
                old = ?current.metadata.retention,
                new = ?retention,
                "retention was changed after this data root was copied; adopting the newer value"
            );
        }
        MetadataStaleness::RetentionChanged(_) | MetadataStaleness::UpToDate => {}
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
    if stream.is_verified() {
        return Ok(());
    }
    checked.inspect_err(|error| {
        // If the stream is already accepting rows, record in a marker file that the data root is stale, because new
        // rows could hide that from the next startup. A stream that is not registered yet is simply rejected.
        if error.is_stale_data_root() && context.stream(stream.id).is_some() {
            write_stale_marker(context, stream, &format!("{end}\n"));
        }
    })
}

/// Checks that the table location still belongs to the stream. Another data root may have restored and deleted the
/// stream while this broker was running.
pub(crate) async fn check_location_owner(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    if !stream.has_copy {
        return Ok(());
    }
    let (metadata_store, is_local) = (context.storage().metadata_store(&stream.name), stream.is_local());
    let check = boxed(async move {
        let Ok(Some(ours)) = metadata_store.current().await else { return Ok(()) };
        metadata_store.check_location_owner(&ours.metadata).await.map_err(MaintenanceError::from_location_check)
    });
    // Check a local directory on the blocking pool, because a hung mount blocks the calling thread.
    if is_local { run_blocking(move || Handle::current().block_on(check)).await } else { check.await }
}

async fn open_and_verify(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let error = match IcebergTable::open_for_read(&context.store, &stream.location).await {
        Ok(table) => return verify_not_stale(context, stream, table.as_ref()).await,
        Err(error) => error,
    };
    // If the table is corrupt but its location is reachable, the metadata copy can still reveal a stale data root.
    let is_reachable = if stream.is_local() {
        context.store.check_available(&stream.location).is_ok()
    } else {
        !matches!(error, TableError::Store(_))
    };
    if is_reachable {
        check_metadata_copy(context, stream).await?;
    }
    Err(error.into())
}

/// Checks that the data root is not stale before stream metadata is written. A corrupt table or an unmounted volume is
/// left for publishing to report. For a stream without a metadata copy, only table ownership is checked.
pub(crate) async fn check_before_metadata_write(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if !stream.has_copy {
        return Ok(IcebergTable::check_owner_at(&context.store, &stream.location, stream.owner.as_ref()).await?);
    }
    if stream.is_verified() {
        return Ok(());
    }
    match open_and_verify(context, stream).await {
        Err(MaintenanceError::Table(error)) if stream.is_local() || !matches!(error, TableError::Store(_)) => Ok(()),
        result => result,
    }
}

/// Checks that the data root is not an outdated backup before the stream accepts rows. The check waits for a bucket, or
/// requires the table volume to be mounted, only if the data root may have been copied. An unreadable table is left for
/// publishing to report.
pub(crate) async fn check_before_serving(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    record: &JournalStreamMetadata,
) -> Result<(), MaintenanceError> {
    let marker = stale_marker_path(&context.root, &stream.name, &stream.log_name);
    let is_marked_stale = may_exist(&marker);
    let may_be_copied = stream.may_be_copied || is_marked_stale;
    let result = if stream.is_local() {
        if may_be_copied
            && let Err(StoreError::DirectoryMissing { directory }) = context.store.check_available(&stream.location)
        {
            return Err(MaintenanceError::StalenessUnverifiable { directory, location: stream.location.clone() });
        }
        Some(open_and_verify(context, stream).await)
    } else if may_be_copied && stream.has_tasks() {
        let (began, is_startup) = (Instant::now(), context.jobs.get().is_none());
        let budget = || context.bucket_wait_budget.lock().unwrap_or_else(PoisonError::into_inner);
        let remaining = budget().remaining(began, is_startup);
        let result = timeout(remaining, boxed(open_and_verify(context, stream))).await.ok();
        let is_answered =
            result.as_ref().is_some_and(|it| it.as_ref().err().is_none_or(MaintenanceError::is_consistency_verdict));
        // Charge the elapsed time to the shared budget for waiting on buckets. After startup, only checks that got no
        // answer are charged.
        if is_startup || !is_answered {
            budget().spent += began.elapsed();
        }
        if !is_answered && !is_marked_stale {
            tracing::warn!(
                stream = stream.name,
                table = stream.location,
                "cannot check whether the table is ahead; if this data root is an outdated backup, offsets will be \
                 reused"
            );
        }
        result
    } else {
        None
    };
    match result {
        Some(Ok(())) if may_be_copied => mark_not_stale(&context.root, record),
        Some(Err(error)) if error.is_stale_data_root() => {
            // Flag the data root as stale in a marker file, because a service manager may restart the broker while the
            // table is unreachable. The file needs no offset, as no row was accepted.
            if stream.has_tasks() {
                write_stale_marker(context, stream, "");
            }
            return Err(error);
        }
        // Reject the stream: the search for Parquet files with newer offsets failed, so the data root may be an
        // outdated backup.
        Some(Err(
            error @ (MaintenanceError::UnreadableFile { .. }
            | MaintenanceError::Io { .. }
            | MaintenanceError::Catalog(_)),
        )) => {
            return Err(error);
        }
        // If an earlier run found the data root to be an outdated backup, keep rejecting the stream until a new check
        // against its Iceberg table passes.
        Some(Err(error)) if is_marked_stale && stream.has_tasks() && error.is_consistency_verdict() => {
            return Err(error);
        }
        result if is_marked_stale && stream.has_tasks() => {
            if let Some(Err(error)) = result {
                tracing::warn!(
                    stream = stream.name,
                    error = %error.coded(),
                    help = error.help_text(),
                    "cannot check whether the table is ahead"
                );
            }
            return Err(MaintenanceError::MarkedStale { location: stream.location.clone(), marker });
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_wait_budget_renews_only_after_startup() {
        let (mut budget, began) = (StalenessCheckTimeBudget::default(), Instant::now());
        assert_eq!(budget.remaining(began, true), BUCKET_WAIT_BUDGET);
        budget.spent += BUCKET_WAIT_BUDGET;
        assert_eq!(budget.remaining(began + BUDGET_RENEWAL_INTERVAL / 2, false), Duration::ZERO);
        assert_eq!(budget.remaining(began + BUDGET_RENEWAL_INTERVAL, true), Duration::ZERO);
        assert_eq!(budget.remaining(began + BUDGET_RENEWAL_INTERVAL, false), BUCKET_WAIT_BUDGET);
    }
}
