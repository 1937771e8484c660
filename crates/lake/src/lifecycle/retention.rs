//! Retention by age and by size.
//!
//! Retention takes two passes, a grace period apart. The first commits a new floor to the metadata, so readers stop seeing the
//! rows below it. The second deletes the files, after running queries have had time to finish.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use streamcast_columnar::TableLayout;
use streamcast_proto::{RetentionPolicy, RetentionUpdate};
use streamcast_sys::{failpoint, now_us, release_disk_reserve, remove_durable, should_log_blocker};
use streamcast_table::{
    CommitOptions, ExpiredLogAwaitingDeletion, FinishedLogMetadata, IcebergTable, PendingRetentionDeletion,
    StoredLayout as _, StreamMetadata, delete_table,
};

use super::conflict_retry::retry_on_conflict;
use super::context::DataRootStorageHandles;
use super::delete::belongs_to_successor_stream;
use super::error::LifecycleError;
use super::finish_log::{manifest_rows, manifest_update, mark_table_retired, partly_expired_log, set_count};
use super::retention_floor::{
    AgeCutoff, first_offset_newer_than, floor_permitted_by_views, live_log_floor, size_floor,
};
use super::timestamp::format_iso8601;
use crate::metadata::{
    MetadataCopyWriteOrder, MetadataStore, MetadataVersion, StatisticsManifestUpdate, file_uri_to_path, is_inside,
};
use crate::{MetadataError, TableLocations as _};

/// Result of one retention pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RetentionOutcome {
    /// Retention changed nothing: no rows expired and no files were due for deletion.
    Unchanged,
    /// The retention floor advanced. Rows below it are hidden from readers but not deleted yet.
    Expired {
        /// First offset that retention keeps.
        floor: i64,
        /// Names of the logs that expired completely.
        dropped: Vec<String>,
    },
    /// The files of previously expired rows were deleted.
    Deleted {
        /// First offset that retention keeps.
        floor: i64,
        /// Names of the logs that were deleted completely.
        dropped: Vec<String>,
    },
}

/// Changes the stream's retention policy. Only the metadata changes.
///
/// # Errors
/// Fails if the metadata is missing or cannot be written.
pub async fn set_retention(
    metadata_store: &MetadataStore,
    stream: &str,
    update: RetentionUpdate,
) -> Result<(), LifecycleError> {
    release_disk_reserve(&metadata_store.root);
    update_metadata(metadata_store, stream, |metadata| metadata.retention = update.apply(metadata.retention)).await
}

/// Applies `change` to the stream metadata and commits the result, retrying on conflict.
pub(crate) async fn update_metadata(
    metadata_store: &MetadataStore,
    stream: &str,
    change: impl Fn(&mut StreamMetadata),
) -> Result<(), LifecycleError> {
    retry_on_conflict(|| async {
        let missing = || LifecycleError::StreamNotFound { stream: stream.to_owned() };
        let current = metadata_store.current().await?.ok_or_else(missing)?;
        let mut metadata = current.metadata.clone();
        change(&mut metadata);
        if metadata == current.metadata {
            metadata_store.fsync_local()?;
            // The data root already has the requested retention policy, but an earlier failed request may have written
            // another one to the metadata copy in the bucket. Sync the copy to undo that.
            return Ok(metadata_store.sync_copies().await?);
        }
        // Write the stream metadata to the bucket before the data root, so that a bucket failure changes nothing
        // locally and the request can be retried.
        metadata_store
            .commit(metadata, StatisticsManifestUpdate::Keep, Some(&current), MetadataCopyWriteOrder::CopyFirst)
            .await?;
        Ok(())
    })
    .await
}

/// Returns the stream's retention policy.
///
/// # Errors
/// Fails if the metadata cannot be read.
pub(crate) async fn read_retention(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
) -> Result<RetentionPolicy, LifecycleError> {
    Ok(storage.metadata_store(stream).current().await?.map(|current| current.metadata.retention).unwrap_or_default())
}

/// Runs one retention pass: deletes the files of a pending expiry whose grace period has ended or, if none is pending,
/// expires the rows that exceed the retention policy at `now_us`.
///
/// # Errors
/// Fails on a metadata, table or I/O error. The next pass continues the work.
pub(crate) async fn run_retention(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    now_us: i64,
) -> Result<RetentionOutcome, LifecycleError> {
    run_retention_if(storage, stream, now_us, PendingRetentionDeletion::GRACE, |_| true).await
}

/// Runs only the expiry half of [`run_retention`]. Does nothing while a deletion is pending.
///
/// # Errors
/// See [`run_retention`].
pub(crate) async fn expire_rows(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    now_us: i64,
) -> Result<RetentionOutcome, LifecycleError> {
    run_retention_if(storage, stream, now_us, PendingRetentionDeletion::GRACE, |metadata| metadata.pending.is_none())
        .await
}

/// Runs only the deletion half of [`run_retention`], also for guarded streams. Files are deleted `grace`
/// after their rows expired.
///
/// # Errors
/// See [`run_retention`].
pub(crate) async fn delete_expired_files(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    now_us: i64,
    grace: Duration,
) -> Result<RetentionOutcome, LifecycleError> {
    run_retention_if(storage, stream, now_us, grace, |metadata| metadata.pending.is_some()).await
}

/// Runs a retention pass if the stream's metadata satisfies `condition`.
async fn run_retention_if(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    now_us: i64,
    grace: Duration,
    condition: impl Fn(&StreamMetadata) -> bool,
) -> Result<RetentionOutcome, LifecycleError> {
    let metadata_store = storage.metadata_store(stream);
    retry_on_conflict(|| async {
        match metadata_store.current().await? {
            Some(current) if condition(&current.metadata) => {
                run_pass(storage, &metadata_store, &current, now_us, grace, false).await
            }
            _ => Ok(RetentionOutcome::Unchanged),
        }
    })
    .await
}

/// Returns what a retention pass would do if `update` were applied to the stored policy.
///
/// # Errors
/// As [`run_retention`], or if the stream does not exist.
pub(crate) async fn preview_retention(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    update: RetentionUpdate,
    now_us: i64,
) -> Result<RetentionOutcome, LifecycleError> {
    let metadata_store = storage.metadata_store(stream);
    let missing = || LifecycleError::StreamNotFound { stream: stream.to_owned() };
    let mut current = metadata_store.current().await?.ok_or_else(missing)?;
    current.metadata.retention = update.apply(current.metadata.retention);
    run_pass(storage, &metadata_store, &current, now_us, PendingRetentionDeletion::GRACE, true).await
}

async fn run_pass(
    storage: DataRootStorageHandles<'_>,
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
    now_us: i64,
    grace: Duration,
    dry_run: bool,
) -> Result<RetentionOutcome, LifecycleError> {
    current.metadata.require_directory(storage.store);
    let policy = current.metadata.retention;
    if let Some(pending) = current.metadata.pending.clone() {
        if pending.is_due(now_us) {
            return delete_pending(storage, metadata_store, current, pending, dry_run).await;
        }
        if let Some(due) = pending.expedited(now_us, grace).filter(|_| !dry_run) {
            // Record that the deletion is due before starting it, so that purges and later passes see that too.
            release_disk_reserve(storage.root);
            let metadata = StreamMetadata { pending: Some(due.clone()), ..current.metadata.clone() };
            let order = MetadataCopyWriteOrder::CopyFirst;
            let current = metadata_store.commit(metadata, StatisticsManifestUpdate::Keep, Some(current), order).await?;
            return delete_pending(storage, metadata_store, &current, due, false).await;
        }
        // If the clock was ahead when rows were expired, their deletion is scheduled too far in the future and would
        // block all later retention. Cap the recorded expiry time at one retention period from now. Expiry by size
        // does not depend on the clock.
        let period_us = policy.max_age_us.or(policy.max_bytes.map(|_| 0));
        let latest_us = now_us.saturating_add(period_us.unwrap_or(i64::MAX));
        let stream = current.metadata.stream.as_str();
        if policy.is_unlimited() && pending.at > now_us && should_log_blocker("future expiry", stream) {
            tracing::warn!(
                stream,
                until = format_iso8601(pending.at),
                help = "Set a retention period; the files are deleted when it has elapsed.",
                "rows were expired by a clock that ran ahead; their files stay until then, which may delay purges"
            );
        }
        if pending.at > latest_us && !dry_run {
            let metadata = StreamMetadata {
                pending: Some(PendingRetentionDeletion { at: latest_us, ..pending }),
                ..current.metadata.clone()
            };
            metadata_store
                .commit(metadata, StatisticsManifestUpdate::Keep, Some(current), MetadataCopyWriteOrder::DataRootFirst)
                .await?;
        }
        return Ok(RetentionOutcome::Unchanged);
    }
    if policy.is_unlimited() || storage.guarded_streams.contains(&current.metadata.stream) {
        return Ok(RetentionOutcome::Unchanged);
    }
    advance_floor(storage, metadata_store, current, now_us, dry_run).await
}

async fn advance_floor(
    storage: DataRootStorageHandles<'_>,
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
    now_us: i64,
    dry_run: bool,
) -> Result<RetentionOutcome, LifecycleError> {
    let before = &current.metadata;
    let mut metadata = before.clone();
    let cutoff = AgeCutoff::of(before, now_us);
    let by_size = size_floor(storage, before).await?;
    let (mut floor, mut expired_logs) = (None, 0);
    for oldest in &before.sealed_logs {
        floor = match cutoff {
            _ if by_size.is_some_and(|floor| floor >= oldest.end_offset) => None,
            Some(cutoff) => first_retained_offset(storage, oldest, cutoff).await?,
            None => Some(oldest.start_offset),
        };
        if floor.is_some() {
            break;
        }
        expired_logs += 1;
    }
    let floor = match (floor, cutoff) {
        (Some(floor), _) => floor,
        (None, Some(cutoff)) => live_log_floor(storage, &metadata, cutoff).await?,
        (None, None) => metadata.live_log.start_offset,
    };
    // The erasures of a retired stream take offsets beyond the end of its last log.
    let retired_end = before.retirement.as_ref().map_or(i64::MAX, |retirement| retirement.end_offset);
    let floor = floor.max(by_size.unwrap_or(floor)).min(retired_end);
    let wanted = floor;
    let floor = floor_permitted_by_views(storage, &before.stream, wanted, before.first_offset()).await?;
    if floor < wanted {
        expired_logs = expired_logs.min(before.sealed_logs.partition_point(|log| log.end_offset <= floor));
    }
    let expired = metadata.sealed_logs.drain(..expired_logs);
    let dropped: Vec<_> =
        expired.map(|log| ExpiredLogAwaitingDeletion { name: log.name, published: log.published }).collect();
    let mut rows = manifest_rows(metadata_store, current).await?;
    rows.retain(|row| !dropped.iter().any(|log| log.name == row.log));
    let start =
        metadata.sealed_logs.first_mut().map_or(&mut metadata.live_log.start_offset, |log| &mut log.start_offset);
    if dropped.is_empty() && floor <= *start {
        return Ok(RetentionOutcome::Unchanged);
    }
    *start = floor.max(*start);
    let floor = *start;
    let dropped_names: Vec<String> = dropped.iter().map(|log| log.name.clone()).collect();
    if dry_run {
        return Ok(RetentionOutcome::Expired { floor, dropped: dropped_names });
    }
    release_disk_reserve(storage.root);
    metadata.pending = Some(PendingRetentionDeletion { floor, at: now_us, dropped });
    let manifest = manifest_update(&metadata, rows)?;
    if let Some(served) = storage.retention_floor {
        served.set(floor);
    }
    let committed = metadata_store.commit(metadata, manifest, Some(current), MetadataCopyWriteOrder::CopyFirst).await;
    // A commit that fails may or may not have taken effect.
    if let Some(served) = storage.retention_floor
        && committed.is_err()
        && let Ok(Some(now)) = metadata_store.current().await
    {
        served.set(now.metadata.first_offset());
    }
    committed?;
    failpoint("floor committed");
    Ok(RetentionOutcome::Expired { floor, dropped: dropped_names })
}

/// Returns the first unexpired offset of a finished log, or `None` if the whole log has expired.
async fn first_retained_offset(
    storage: DataRootStorageHandles<'_>,
    log: &FinishedLogMetadata,
    cutoff: AgeCutoff<'_>,
) -> Result<Option<i64>, LifecycleError> {
    if log.start_offset == log.end_offset || log.end_ts.is_some_and(|end_ts| cutoff.covers(end_ts)) {
        return Ok(None);
    }
    if !log.has_timestamps() {
        return Ok(Some(log.start_offset));
    }
    let location = log.table();
    let Some(mut table) = IcebergTable::open_for_read(storage.store, &location).await? else {
        return Err(LifecycleError::TableMissing { location });
    };
    let files = table.files().await?;
    let layout = TableLayout::from_stream_metadata(&log.schema, &log.system_schema)?;
    let first = first_offset_newer_than(storage.store, &layout, &files, log.start_offset, cutoff).await?;
    // If the Iceberg table was rolled back and lacks the log's last rows, stop expiring at the first missing row: its
    // age is unknown.
    let end = files.last().map_or(log.start_offset, |file| file.end);
    let first_missing = (log.end_ts.is_some() && end < log.end_offset).then_some(end);
    Ok(first.or(first_missing).map(|offset| offset.max(log.start_offset)))
}

async fn delete_pending(
    storage: DataRootStorageHandles<'_>,
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
    pending: PendingRetentionDeletion,
    dry_run: bool,
) -> Result<RetentionOutcome, LifecycleError> {
    let dropped_names: Vec<String> = pending.dropped.iter().map(|log| log.name.clone()).collect();
    let floor = pending.floor;
    if dry_run {
        return Ok(RetentionOutcome::Deleted { floor, dropped: dropped_names });
    }
    // Check ownership before deleting files: another data root may have restored and deleted the stream during the
    // retention grace period.
    metadata_store.check_epoch(&current.metadata).await?;
    release_disk_reserve(storage.root);
    let mut metadata = current.metadata.clone();
    for log in &pending.dropped {
        drop_log(storage, &metadata, log, floor, pending.at).await?;
        failpoint("log deleted");
    }
    let mut rows = manifest_rows(metadata_store, current).await?;
    if let Some((expired_log, table)) = partly_expired_log(&metadata) {
        let count = truncate_table(storage, &metadata, &table, expired_log, floor).await?;
        set_count(&mut rows, expired_log, count.and_then(|count| i64::try_from(count).ok()));
    }
    failpoint("table truncated");
    metadata.pending = None;
    let manifest = manifest_update(&metadata, rows)?;
    metadata_store.commit(metadata, manifest, Some(current), MetadataCopyWriteOrder::CopyFirst).await?;
    Ok(RetentionOutcome::Deleted { floor, dropped: dropped_names })
}

/// Deletes a fully expired log: its table, its directory and its catalog entries.
async fn drop_log(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
    log: &ExpiredLogAwaitingDeletion,
    through: i64,
    at_us: i64,
) -> Result<(), LifecycleError> {
    let (stream, published) = (&metadata.stream, log.published.as_deref().unwrap_or_default());
    if !belongs_to_successor_stream(storage.store, metadata, published, &log.name).await? {
        // Mark the expired log's Iceberg table as retired, in case a crash prevented that: only marked tables can be
        // deleted.
        mark_table_retired(storage.store, &log.table(), metadata.owner.as_ref(), through, at_us).await?;
        delete_table(storage.store, &log.table(), false).await?;
    }
    failpoint("table deleted");
    let own = format!("{stream}/{}", log.name);
    let is_inside = |prefix: &str| is_inside(prefix, storage.root, &own);
    // Keep the expired log's directory if it contains the tables of later logs, as it does after a restore or a move of
    // the data root.
    let has_others = metadata.tables().any(|(prefix, other)| other != log.name && is_inside(prefix))
        || may_have_other_entries(&storage.root.join(&own).join("published"), &log.name);
    if log.name.starts_with(stream) && (file_uri_to_path(published).is_none() || is_inside(published)) && !has_others {
        let path = storage.root.join(&own);
        remove_durable(&path, fs::remove_dir_all).map_err(|source| MetadataError::Io {
            action: "delete",
            path,
            source,
        })?;
    }
    if let Ok(known) = storage.catalog.find(stream, &log.name) {
        storage.catalog.remove_log(known.id)?;
    }
    Ok(())
}

/// Whether `directory` contains an entry other than `name`, or cannot be read.
fn may_have_other_entries(directory: &Path, name: &str) -> bool {
    match directory.read_dir() {
        Ok(mut entries) => entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == name)),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Removes the files that lie entirely below `floor` from the catalog and the table. Returns the remaining row count.
async fn truncate_table(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
    location: &str,
    log: &str,
    floor: i64,
) -> Result<Option<u64>, LifecycleError> {
    let Some(mut table) = IcebergTable::open_for_write(storage.store, location, metadata.owner.as_ref()).await? else {
        return Ok(None);
    };
    table.check_owner(metadata.owner.as_ref())?;
    // Remove expired files from the catalog before removing them from the Iceberg table. In the other order they would
    // look lost and be published again.
    if let Ok(known) = storage.catalog.find(&metadata.stream, log) {
        // Also remove a catalog entry whose replacement from an interrupted purge has expired. The replacement lacks
        // the erased rows, so it may end below the retention floor while the entry does not.
        let (table_files, mut purged) = (table.files().await?, storage.catalog.intents()?);
        let is_expired = |uri: &str| table_files.iter().any(|file| file.uri == uri && file.end <= floor);
        purged
            .retain(|intent| intent.log == known.id && intent.file.as_ref().is_some_and(|rest| is_expired(&rest.uri)));
        let is_below = |start: i64, end: i64| end <= floor || purged.iter().any(|intent| intent.range == (start, end));
        let below = known.files.iter().filter(|file| file.published && is_below(file.start, file.end));
        let starts: Vec<i64> = below.map(|file| file.start).collect();
        let now_us = now_us();
        storage.catalog.evict_local(known.id, &starts, now_us)?;
        storage.catalog.remove_files(known.id, &starts)?;
        failpoint("files removed from catalog");
    }
    table.truncate(floor, &CommitOptions { owner: metadata.owner.clone(), ..CommitOptions::default() }).await?;
    failpoint("files removed from table");
    Ok(Some(table.row_count().await?))
}
