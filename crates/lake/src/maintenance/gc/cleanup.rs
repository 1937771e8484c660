//! Garbage collection: deletes trashed files, expires Iceberg snapshots, applies retention and removes orphan files.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use streamcast_columnar::TableLayout;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_store::{StoreError, local_uri};
use streamcast_sys::{now_us, remove_durable, should_log_blocker};
use streamcast_table::{
    FileNameFormat, IcebergTable, OrphanScanOptions, OrphanScanResult, ParquetCodecError, ParquetSource,
    SnapshotExpiryOptions, TEMP_FILE_SUFFIX, TableError, read_data_file,
};
use tokio::time::timeout;

use super::eviction::deadline_us;
use crate::catalog::{LogFileListView, ParquetFileOrigin, TrashEntry};
use crate::lifecycle::{
    DataRootStorageHandles, LifecycleError, RetentionOutcome, delete_expired_files, expire_rows, read_retention,
};
use crate::maintenance::consistency::startup_check::check_before_metadata_write;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::failure_domain::FailureDomain;
use crate::maintenance::pipeline::publishing::commit_options;
use crate::maintenance::pipeline::republish;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::metadata::file_uri_to_path;

/// Maximum number of trashed files deleted in one pass.
const MAX_DELETES_PER_PASS: usize = 500;

/// Delay before retrying a trashed file that could not be deleted.
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Task name under which failed deletions appear in the stream's status.
const DELETE_TASK: &str = "deleting";

/// Minimum age of an orphan file. Younger files may still be being written.
pub(crate) const ORPHAN_MIN_AGE: Duration = Duration::from_secs(3600);

/// Result of one run that deletes the trashed files that are due.
#[derive(Debug, Default)]
pub(crate) struct TrashDeletionOutcome {
    /// Number of files deleted.
    pub deleted: usize,
    /// Whether more trashed files may be due: this run reached its file limit and deleted at least one.
    pub more: bool,
    /// First deletion error, not counting files on an unmounted volume.
    pub first_error: Option<StoreError>,
}

/// Deletes the trashed files of a failure domain that are due, unless another task is already doing so. A file that
/// cannot be deleted is rescheduled and does not fail the call.
pub(crate) async fn empty_trash(
    context: &Arc<SharedMaintenanceResources>,
    domain: &FailureDomain,
) -> Result<TrashDeletionOutcome, MaintenanceError> {
    let mut summary = TrashDeletionOutcome::default();
    let Ok(mut stuck) = domain.trash_lock.try_lock() else { return Ok(summary) };
    let mut due = context.catalog.due_trash(isize::MAX as usize)?;
    due.retain(|trash| context.domains.has_file(domain, &context.catalog, trash));
    // Check the read leases after reading the trash: a lease taken later cannot refer to these files.
    for (stream, horizon) in if due.is_empty() { Vec::new() } else { context.leases.horizons() } {
        let leased = context.catalog.trash_due_within(&stream, horizon)?;
        due.retain(|trash| !leased.contains(&trash.uri));
    }
    due.truncate(MAX_DELETES_PER_PASS);
    let is_full = due.len() == MAX_DELETES_PER_PASS;
    for trash in due {
        if is_input_of_missing_file(context, &trash).await? {
            context.catalog.add_to_trash(&trash, deadline_us(DELETE_RETRY_DELAY))?;
            continue;
        }
        let owner = || context.all_streams().into_iter().find(|stream| stream.log == trash.log);
        let Err(error) = context.store.delete(&trash.uri).await else {
            context.catalog.remove_from_trash(&trash.uri)?;
            summary.deleted += 1;
            if stuck.get(&trash.log) == Some(&trash.uri) {
                stuck.remove(&trash.log);
                owner().inspect(|stream| stream.shared.lake.record_success(DELETE_TASK));
            }
            continue;
        };
        context.catalog.add_to_trash(&trash, deadline_us(DELETE_RETRY_DELAY))?;
        // Do not report a failed deletion on an unmounted volume; the stream's other tasks report the missing mount.
        if matches!(error, StoreError::DirectoryMissing { .. } | StoreError::DirectoryReplaced { .. }) {
            continue;
        }
        if *stuck.entry(trash.log).or_insert_with(|| trash.uri.clone()) == trash.uri {
            tracing::warn!(
                error = %error.coded(),
                help = error.help_text(),
                "cannot delete obsolete files; retrying in a minute"
            );
            owner().inspect(|stream| stream.shared.lake.record_failure(DELETE_TASK, error.with_help().to_string()));
        }
        summary.first_error.get_or_insert(error);
    }
    Ok(TrashDeletionOutcome { more: is_full && summary.deleted > 0, ..summary })
}

/// Returns the URIs of all files that [`empty_trash`] would delete now.
pub(crate) async fn due_trash(context: &SharedMaintenanceResources) -> Result<Vec<String>, MaintenanceError> {
    let mut uris = Vec::new();
    let due = context.catalog.due_trash(isize::MAX as usize)?;
    for trash in due {
        if !is_input_of_missing_file(context, &trash).await? {
            uris.push(trash.uri);
        }
    }
    Ok(uris)
}

/// Whether a trashed compaction input must be kept, because the compaction's output is missing and has no copy in a
/// bucket. The input's offset is taken from its file name, because the stream may not be registered.
async fn is_input_of_missing_file(
    context: &SharedMaintenanceResources,
    trash: &TrashEntry,
) -> Result<bool, MaintenanceError> {
    let (Some(view), Some(part)) = (context.catalog.log(trash.log), file_uri_to_path(&trash.uri)) else {
        return Ok(false);
    };
    let Some(start) = FileNameFormat::first_offset(&part) else { return Ok(false) };
    let whole = view.files.get(view.files.partition_point(|file| file.end <= start));
    let only_local = whole.filter(|file| file.start <= start && (!file.published || file.is_in_local_table()));
    let Some(path) = only_local.and_then(|file| file.path.clone()) else { return Ok(false) };
    run_blocking(move || {
        // Keep the compaction input only if it exists and the output does not. If both are missing, the volume may just
        // be unmounted.
        let is_needed = !path.exists() && part.exists();
        if is_needed && should_log_blocker("parts", &view.location) {
            tracing::warn!(
                stream = view.stream,
                kept = %part.display(),
                missing = %path.display(),
                help = "Put the missing file back.",
                "compacted file is missing; keeping its input files, which blocks purging"
            );
        }
        Ok(is_needed)
    })
    .await
}

/// A snapshot expiry that takes this long and fails to delete files pauses expiry for `EXPIRY_BACKOFF_FACTOR` times its
/// duration. Each attempt rereads all leftovers and blocks publishing.
const SLOW_EXPIRY_THRESHOLD: Duration = Duration::from_secs(1);
const EXPIRY_BACKOFF_FACTOR: u32 = 9;

/// Task name under which a paused snapshot expiry appears in the stream's status.
const EXPIRY_TASK: &str = "expiry";

pub(crate) fn is_expiry_paused(stream: &StreamMaintenanceState) -> bool {
    stream.expiry_paused_until().is_some_and(|until| Instant::now() < until)
}

/// Expires Iceberg snapshots older than `snapshot_retention`. Returns false if expiry is paused.
pub(crate) async fn expire_snapshots(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<bool, MaintenanceError> {
    if is_expiry_paused(stream) {
        return Ok(false);
    }
    let view = stream.view(&context.catalog)?;
    let mut slot = stream.table.lock().await;
    republish::open_table(context, stream, &mut slot).await?;
    let Some(table) = slot.as_mut() else { return Ok(true) };
    table.check_owner(stream.owner.as_ref())?;
    let mut keep: HashSet<String> = view.files.iter().map(|file| file.uri.clone()).collect();
    if stream.is_local() {
        keep.extend(files_kept_for_recovery(context, stream).await?);
    }
    let options = SnapshotExpiryOptions {
        retention: context.snapshot_retention(stream).max(context.leases.horizon(&stream.name)),
        keep,
        owner: stream.owner.clone(),
        now_ms: None,
    };
    let began = Instant::now();
    let result = table.expire(&options).await;
    match &result {
        Err(error @ TableError::CleanupFailed(_)) if began.elapsed() >= SLOW_EXPIRY_THRESHOLD => {
            *stream.expiry_paused_until() = Some(Instant::now() + EXPIRY_BACKOFF_FACTOR * began.elapsed());
            stream.shared.lake.record_failure(EXPIRY_TASK, error.with_help().to_string());
        }
        _ => stream.shared.lake.record_success(EXPIRY_TASK),
    }
    if result.is_err() {
        *slot = None;
    }
    let expired = result?;
    if expired.snapshots > 0 {
        tracing::debug!(stream = stream.name, ?expired, "expired table snapshots");
    }
    Ok(true)
}

/// Returns the URIs of uncataloged local files that may hold the only copy of a missing Parquet file's rows, such as
/// its compaction inputs. They are deleted as orphans once the missing file is restored.
pub(crate) async fn files_kept_for_recovery(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<Vec<String>, MaintenanceError> {
    let (context, stream) = (Arc::clone(context), Arc::clone(stream));
    run_blocking(move || {
        let view = stream.view(&context.catalog)?;
        let missing = missing_files(&stream, &view);
        if missing.is_empty() {
            return Ok(Vec::new());
        }
        let known = recorded_local_paths(&context, &stream)?;
        let unknown =
            list_data_files(&stream.data_dir)?.into_iter().map(|(path, _)| path).filter(|path| !known.contains(path));
        Ok(unknown.filter(|path| may_hold_missing_rows(&stream, &missing, path)).map(|path| local_uri(&path)).collect())
    })
    .await
}

/// Whether the uncataloged file at `path` must be kept, because it may hold the only copy of rows whose Parquet file is
/// missing.
pub(crate) async fn is_kept_for_recovery(
    context: &SharedMaintenanceResources,
    stream: &Arc<StreamMaintenanceState>,
    path: &Path,
) -> Result<bool, MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let (stream, path) = (Arc::clone(stream), path.to_owned());
    run_blocking(move || {
        let missing = missing_files(&stream, &view);
        Ok(may_hold_missing_rows(&stream, &missing, &path))
    })
    .await
}

/// Task names under which failures to expire rows, and to delete their files, appear in the stream's status.
pub(crate) const RETENTION_TASK: &str = "retention";
const RETENTION_DELETE_TASK: &str = "deleting expired rows";

/// Maximum wait for a permit to run retention against a bucket. On timeout the next cleanup pass retries.
const RETENTION_PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Expires rows that exceed the retention policy. Errors are logged and retried on the next pass. The purge task deletes
/// the files, so a log is never truncated while a purge counts its rows.
pub(crate) async fn apply_retention(context: &Arc<SharedMaintenanceResources>, stream: &Arc<StreamMaintenanceState>) {
    let policy = read_retention(context.storage(), &stream.name).await;
    if let Ok(policy) = policy {
        stream.retention_us.store(policy.max_age_us.unwrap_or(0), Relaxed);
        stream.retention_bytes.store(policy.max_bytes.unwrap_or(u64::MAX), Relaxed);
    }
    let mut _permit = None;
    if policy.is_ok_and(|policy| !policy.is_unlimited()) {
        if !stream.is_local() {
            // Wait for the retention semaphore only briefly and without holding the stream's locks, so that the
            // stream's other maintenance continues.
            let Ok(permit) = timeout(RETENTION_PERMIT_TIMEOUT, context.bucket_retention_permits.acquire()).await else {
                return stream.retention_due.store(true, Relaxed);
            };
            _permit = Some(permit);
        }
        // Check for a stale data root before expiring rows: an outdated backup may have a retention period that was
        // since removed.
        if let Err(error) = check_before_metadata_write(context, stream).await {
            return report_retention(stream, RETENTION_TASK, Err(error.into()));
        }
    }
    // Lock out compaction, purging and publishing while retention computes the first offset to keep.
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    let _table = stream.table.lock().await;
    let storage = DataRootStorageHandles { retention_floor: Some(&stream.retention_floor), ..context.storage() };
    let previous_floor = stream.retention_floor.get();
    report_retention(stream, RETENTION_TASK, expire_rows(storage, &stream.name, now_us()).await);
    if let Some(replication) = &context.replication
        && stream.retention_floor.get() != previous_floor
    {
        replication.on_rows_expired(stream.id);
    }
}

/// Deletes expired files whose grace period has ended. Errors are logged and retried on the
/// next pass.
pub(crate) async fn delete_expired(context: &Arc<SharedMaintenanceResources>, stream: &Arc<StreamMaintenanceState>) {
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    let _table = stream.table.lock().await;
    let grace = context.retention_grace(stream).max(context.leases.horizon(&stream.name));
    let deleted = delete_expired_files(context.storage(), &stream.name, now_us(), grace).await;
    report_retention(stream, RETENTION_DELETE_TASK, deleted);
}

fn report_retention(
    stream: &StreamMaintenanceState,
    task: &'static str,
    result: Result<RetentionOutcome, LifecycleError>,
) {
    match &result {
        Ok(_) => stream.shared.lake.record_success(task),
        Err(error) => stream.shared.lake.record_failure(task, error.with_help().to_string()),
    }
    match result {
        Ok(RetentionOutcome::Unchanged) => {}
        Ok(RetentionOutcome::Expired { floor, dropped }) => {
            tracing::info!(stream = stream.name, floor, ?dropped, "rows expired; their files are deleted later");
        }
        Ok(RetentionOutcome::Deleted { floor, dropped }) => {
            tracing::info!(stream = stream.name, floor, ?dropped, "deleted the files of expired rows");
            stream.collected_logs().clear();
            // Schedule retention again: more rows may have expired while these files awaited deletion.
            stream.retention_due.store(true, Relaxed);
        }
        Err(error) => {
            stream.mark_metadata_dirty();
            tracing::warn!(
                stream = stream.name,
                error = %error.coded(),
                help = error.help_text(),
                "retention failed; will retry"
            );
        }
    }
}

/// Finds the log's orphan files in the table and on the local disk, and deletes them unless `dry_run` is set.
pub(crate) async fn sweep_orphans(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    dry_run: bool,
) -> Result<(OrphanScanResult, Vec<PathBuf>), MaintenanceError> {
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    let local_orphans = sweep_local(context, stream, ORPHAN_MIN_AGE, dry_run).await?;
    if is_expiry_paused(stream) {
        // While snapshot expiry is paused, skip orphan file removal in the table too: it is equally expensive, and one
        // undeletable orphan would repeat it every few seconds.
        return Ok((OrphanScanResult::default(), local_orphans));
    }
    let swept = sweep_table(context, stream, dry_run).await?;
    stream.sweep_due.store(swept.is_truncated, Relaxed);
    Ok((swept, local_orphans))
}

/// Finds orphan files in the table's directories and deletes them unless `dry_run` is set. The caller holds
/// `rewrite_lock`.
///
/// File age comes from the store's clock and is not enough to protect a new file. A concurrent seal records its intent
/// before naming the file, so the catalog is checked again after the listing.
pub(crate) async fn sweep_table(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    dry_run: bool,
) -> Result<OrphanScanResult, MaintenanceError> {
    let mut slot = stream.table.lock().await;
    if dry_run && slot.is_none() {
        // In a dry run, open the Iceberg table read-only first, so that a missing version hint file is reported instead
        // of repaired.
        IcebergTable::open(&context.store, &stream.location).await?;
    }
    republish::open_table(context, stream, &mut slot).await?;
    let Some(table) = slot.as_mut() else { return Ok(OrphanScanResult::default()) };
    table.check_owner(stream.owner.as_ref())?;
    let (keep, condemned) =
        (referenced_uris(context, stream)?, context.catalog.condemned_files(stream.log)?.into_iter().collect());
    let mut swept = table
        .find_orphans(&OrphanScanOptions {
            min_age: ORPHAN_MIN_AGE,
            keep,
            urgent: condemned,
            ..OrphanScanOptions::default()
        })
        .await?;
    // Check the table's owner again before deleting orphans: if another data root took the table over during the scan,
    // the uncommitted files may be that owner's.
    table.check_owner(stream.owner.as_ref())?;
    let keep = referenced_uris(context, stream)?;
    swept.orphans.retain(|orphan| !keep.contains(&orphan.uri));
    if stream.is_local() && !swept.orphans.is_empty() {
        let (worker, view) = (Arc::clone(stream), stream.view(&context.catalog)?);
        swept = run_blocking(move || {
            let missing = missing_files(&worker, &view);
            let is_needed =
                |uri: &str| file_uri_to_path(uri).is_some_and(|path| may_hold_missing_rows(&worker, &missing, &path));
            swept.orphans.retain(|orphan| !is_needed(&orphan.uri));
            // Some orphan files are kept because they may hold the only copy of missing rows. If no others were found,
            // do not request another scan, which would find the same files.
            swept.is_truncated &= !swept.orphans.is_empty();
            Ok(swept)
        })
        .await?;
    }
    if !dry_run {
        swept.delete(&context.store).await?;
        if swept.needs_commit {
            // An orphan file with erased rows can be deleted only once a newer Iceberg metadata version exists. Commit
            // one, since an idle table would not get one otherwise.
            table.fence(&commit_options(stream)).await?;
        }
    }
    Ok(swept)
}

/// Returns the URIs of the log's write intents, live files and trash. They are read in the order a file passes through
/// these states, so none is missed.
pub(crate) fn referenced_uris(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<HashSet<String>, MaintenanceError> {
    let intents = context.catalog.intents()?.into_iter().filter(|intent| intent.log == stream.log);
    let mut uris: HashSet<String> = intents.map(|intent| stream.uri(intent.tier, &intent.path)).collect();
    uris.extend(stream.view(&context.catalog)?.files.iter().map(|file| file.uri.clone()));
    uris.extend(context.catalog.trash_of(stream.log)?.into_iter().map(|trash| trash.uri));
    Ok(uris)
}

/// Finds orphan files in the log's local data directory and deletes them unless `dry_run` is set. For a local table
/// only temporary files are removed here; [`sweep_table`] handles the others.
pub(crate) async fn sweep_local(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    min_age: Duration,
    dry_run: bool,
) -> Result<Vec<PathBuf>, MaintenanceError> {
    let _table = stream.table.lock().await;
    let (context, stream) = (Arc::clone(context), Arc::clone(stream));
    run_blocking(move || {
        let listed = list_data_files(&stream.data_dir)?;
        let mut known: HashSet<PathBuf> = context.catalog.intents()?.into_iter().map(|intent| intent.path).collect();
        known.extend(recorded_local_paths(&context, &stream)?);
        let view = stream.view(&context.catalog)?;
        // Compute the list of missing Parquet files lazily. It is needed only to decide whether an orphan file must be
        // kept, and most scans find no orphan.
        let missing = LazyCell::new(|| missing_files(&stream, &view));
        let mut orphans = Vec::new();
        for (path, age) in listed {
            let unfinished = path.to_string_lossy().ends_with(TEMP_FILE_SUFFIX);
            let orphan = unfinished
                || (!stream.is_local() && !known.contains(&path) && !may_hold_missing_rows(&stream, &missing, &path));
            if orphan && age >= min_age {
                if !dry_run {
                    remove_file_durably(&path)?;
                }
                orphans.push(path);
            }
        }
        Ok(orphans)
    })
    .await
}

/// Returns the offset ranges whose local Parquet files are missing, each with its expected path. A range that the
/// catalog has no files for is returned with the log's data directory.
fn missing_files<'a>(stream: &'a StreamMaintenanceState, view: &'a LogFileListView) -> Vec<(Range<i64>, &'a Path)> {
    let named = view.files.iter().filter_map(|file| Some((file.start..file.end, file.path.as_deref()?)));
    let forgotten = stream.uncataloged_range.get().map(|offsets| (offsets.clone(), stream.data_dir.as_path()));
    named.filter(|(_, path)| !path.exists()).chain(forgotten).collect()
}

/// Reads the offset range of a Parquet file. Returns `None` if the file is missing or is not a data file of this log.
///
/// # Errors
/// [`MaintenanceError::UnreadableFile`] on an I/O error.
pub(crate) fn read_offset_range(layout: &TableLayout, path: &Path) -> Result<Option<Range<i64>>, MaintenanceError> {
    let unreadable = || MaintenanceError::UnreadableFile { file: path.to_owned() };
    match ParquetSource::from_path(path) {
        Ok(source) => match read_data_file(source.clone(), layout, "") {
            Ok(found) => Ok(Some(found.start..found.end)),
            Err(_) if source.had_io_error() => Err(unreadable()),
            Err(_) => Ok(None),
        },
        Err(ParquetCodecError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(_) => Err(unreadable()),
    }
}

/// Whether the file at `path` may overlap one of the [`missing_files`]. If the catalog is an old backup, this file may
/// be the compaction output and the only copy of those rows.
pub(crate) fn may_hold_missing_rows(
    stream: &StreamMaintenanceState,
    missing: &[(Range<i64>, &Path)],
    path: &Path,
) -> bool {
    if missing.is_empty() {
        return false;
    }
    // Assume that an unreadable file covers all offsets, so that it is kept.
    let Some(found) = read_offset_range(&stream.layout, path).unwrap_or(Some(i64::MIN..i64::MAX)) else { return false };
    let Some((_, missing)) = missing.iter().find(|(offsets, _)| offsets.start < found.end && offsets.end > found.start)
    else {
        return false;
    };
    if should_log_blocker("kept", &stream.location) {
        tracing::warn!(
            stream = stream.name,
            kept = %path.display(),
            missing = %missing.display(),
            help = "Recover the missing files or the matching lake.db, or `restore` the stream into a new data root.",
            "keeping a file unknown to lake.db because it may hold the rows of a missing file; this blocks purging"
        );
    }
    true
}

/// Returns the log's local paths that the catalog records as live or trashed.
pub(crate) fn recorded_local_paths(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<HashSet<PathBuf>, MaintenanceError> {
    let mut paths: HashSet<PathBuf> =
        stream.view(&context.catalog)?.files.iter().filter_map(|file| file.path.clone()).collect();
    let trash = context.catalog.trash_of(stream.log)?;
    paths.extend(trash.iter().filter_map(|trash| trash.uri.strip_prefix("file://")).map(PathBuf::from));
    Ok(paths)
}

/// Lists the files in all subdirectories of a log's `data` directory, with the time since their last modification.
pub(crate) fn list_data_files(data: &Path) -> Result<Vec<(PathBuf, Duration)>, MaintenanceError> {
    let mut files = Vec::new();
    for origin in [ParquetFileOrigin::Sealed, ParquetFileOrigin::Compacted, ParquetFileOrigin::Ingested] {
        files.extend(list_directory(&data.join(origin.as_str()))?);
    }
    Ok(files)
}

/// Lists the files of one directory with their ages. A missing directory is empty.
fn list_directory(directory: &Path) -> Result<Vec<(PathBuf, Duration)>, MaintenanceError> {
    let fail = |source| MaintenanceError::Io { action: "list", path: directory.to_owned(), source };
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(fail(error)),
    };
    let now = SystemTime::UNIX_EPOCH + Duration::from_micros(now_us().unsigned_abs());
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(fail)?;
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            // Skip a file that was deleted after the directory was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(source) => return Err(MaintenanceError::Io { action: "stat", path: entry.path(), source }),
        };
        if metadata.is_file() {
            let age = metadata.modified().ok().and_then(|changed| now.duration_since(changed).ok());
            files.push((entry.path(), age.unwrap_or_default()));
        }
    }
    Ok(files)
}

/// Deletes a file and syncs its directory, because the file may contain erased rows. A missing file is not an error.
pub(crate) fn remove_file_durably(path: &Path) -> Result<(), MaintenanceError> {
    let failed = |source| MaintenanceError::Io { action: "delete", path: path.to_owned(), source };
    remove_durable(path, std::fs::remove_file).map_err(failed)
}
