//! Publishing: commits sealed files to the Iceberg table.
//!
//! Files are uploaded if the table is in a bucket, added in one commit, and then marked as published in the catalog.
//! Each step is idempotent: an upload writes the same bytes, and the table skips files whose offsets it already has.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_sys::failpoint;
use streamcast_table::{CommitOptions, IcebergTable, ParquetSource, read_data_file};

use super::sealing::view_metrics;
use super::{metadata_sync, publisher_sync, republish};
use crate::boxed::boxed;
use crate::catalog::{LogFileListView, ParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::consistency::fencing::fence_if_lost;
use crate::maintenance::consistency::startup_check::check_table_not_ahead;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Maximum number of files added by one table commit.
const MAX_FILES_PER_COMMIT: usize = 512;

/// Approximate byte limit of one table commit. No file of a commit can be evicted until all of them are uploaded.
const MAX_BYTES_PER_COMMIT: u64 = 1 << 30;

/// Publishes all files that are sealed when the table lock is acquired, then updates the lag metrics.
pub(crate) async fn publish(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let mut table = stream.table.lock().await;
    // Publish only up to the current sealed offset. Files may be sealed faster than they are committed, so the loop
    // might otherwise never end.
    let end = stream.view(&context.catalog)?.sealed_end;
    while stream.view(&context.catalog)?.files.iter().any(|file| !file.published && file.start < end) {
        let result = publish_next(context, stream, &mut table).await;
        stream.reachable.store(result.is_ok(), Relaxed);
        // On any error, drop the cached Iceberg table, so that the next publish attempt reopens it.
        result.inspect_err(|_| *table = None)?;
        // Release the lock between commits: the backlog of an outage can take hours, and evictions must be able to free
        // disk space.
        drop(table);
        table = stream.table.lock().await;
    }
    stream.reachable.store(true, Relaxed);
    update_lag_metrics(context, stream)
}

/// Returns the oldest unpublished files that fit in one commit.
pub(super) fn next_commit(view: &LogFileListView) -> impl Iterator<Item = &Arc<ParquetFileEntry>> {
    let mut bytes = 0;
    let mut count = 0;
    let mut load_ts_us = None;
    let fits = move |file: &&Arc<ParquetFileEntry>| {
        bytes += file.size_bytes;
        count += 1;
        // The files of a load, which share a timestamp, enter the table together.
        let continues_load = load_ts_us == Some(file.ts_us);
        load_ts_us = (file.tier == ParquetFileOrigin::Ingested).then_some(file.ts_us);
        continues_load || count == 1 || (bytes <= MAX_BYTES_PER_COMMIT && count <= MAX_FILES_PER_COMMIT)
    };
    view.files.iter().filter(|file| !file.published).take_while(fits)
}

/// Whether the unpublished files need more than one commit.
pub(crate) fn has_backlog(view: &LogFileListView) -> bool {
    view.files.iter().filter(|file| !file.published).count() > next_commit(view).count()
}

/// Uploads and commits the next batch of unpublished files.
async fn publish_next(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    slot: &mut Option<IcebergTable>,
) -> Result<(), MaintenanceError> {
    // Opening the Iceberg table detects published files that it has lost. Do that first, so they are published again
    // before newer files.
    republish::open_table(context, stream, slot).await?;
    let view = stream.view(&context.catalog)?;
    let batch: Vec<_> = next_commit(&view).cloned().collect();
    let Some(last) = batch.last() else { return Ok(()) };
    let published_end = last.end;
    let starts: Vec<i64> = batch.iter().map(|file| file.start).collect();
    // Validate before uploading, so nothing is uploaded to a table that has another owner or cannot be created.
    if let Some(table) = slot.as_ref() {
        table.check_owner(stream.owner.as_ref())?;
        check_table_not_ahead(context, stream, table).inspect_err(|error| fence_if_lost(context, stream, error))?;
    } else {
        metadata_sync::sync_copy_before_table(context, stream).await?;
    }
    for file in &batch {
        // Verify each Parquet file before the commit, because one missing file or corrupt footer would make the whole
        // Iceberg table unreadable.
        if file.is_in_local_table() && context.store.size(&file.uri).await? != Some(file.size_bytes) {
            return Err(MaintenanceError::UnpublishedFileMissing { uri: file.uri.clone() });
        }
        let Some(path) = &file.path else { continue };
        let (worker, local_path) = (Arc::clone(stream), path.clone());
        run_blocking(move || Ok(read_data_file(ParquetSource::from_path(&local_path)?, &worker.layout, "")?)).await?;
        // Skip files that an earlier attempt already uploaded, because failed publishing is retried every few seconds.
        let may_be_uploaded = file.end <= stream.commit_attempted_end.load(Relaxed) || !stream.reachable.load(Relaxed);
        if !(file.is_in_local_table()
            || may_be_uploaded && context.store.size(&file.uri).await? == Some(file.size_bytes))
        {
            context.store.upload_with_priority(path, &file.uri, stream.awaited_flush_lock.try_lock().is_err()).await?;
            failpoint("publish: file uploaded");
        }
    }
    let mut files = context.catalog.data_files(stream.log, &starts)?;
    for (file, known) in files.iter_mut().zip(&batch) {
        file.uri.clone_from(&known.uri);
    }
    if files.len() != batch.len() {
        return Err(MaintenanceError::Aborted(format!(
            "the catalog has statistics for only {} of {} files of log {:?}",
            files.len(),
            batch.len(),
            stream.log_name
        )));
    }
    context.wait_until_replicated().await?;
    let table = open_or_create_table(context, stream, slot).await?;
    boxed(publisher_sync::sync_before_commit(context, stream)).await?;
    stream.commit_attempted_end.fetch_max(published_end, Relaxed);
    table.append(&files, &commit_options(stream)).await?;
    failpoint("publish: table committed");
    let view = context.catalog.mark_published(stream.log, &starts, published_end)?;
    failpoint("publish: catalog updated");
    stream.shared.lake.update(&view_metrics(&view));
    if context.is_replicated() {
        context.evict_journal(stream, &view);
    }
    if stream.exceeds_size_limit(&context.catalog) {
        stream.retention_due.store(true, Relaxed);
    }
    stream.record_activity();
    Ok(())
}

/// Returns the stream's Iceberg table from the cache `slot`, first opening or creating the table if it is not cached.
pub(crate) async fn open_or_create_table<'a>(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    slot: &'a mut Option<IcebergTable>,
) -> Result<&'a mut IcebergTable, MaintenanceError> {
    republish::open_table(context, stream, slot).await?;
    let table = match slot.take() {
        Some(table) => table,
        None => {
            stream.check_directory_mounted(context)?;
            metadata_sync::sync_copy_before_table(context, stream).await?;
            IcebergTable::create_or_open(&context.store, &stream.table_spec()?).await?
        }
    };
    Ok(slot.insert(table))
}

/// Checks that this data root still owns the table, before a file is written for it.
pub(crate) async fn check_owner(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    Ok(open_or_create_table(context, stream, &mut *stream.table.lock().await)
        .await?
        .check_owner(stream.owner.as_ref())?)
}

/// Returns the values recorded with every table commit: highest assigned offset and fencing token.
pub(crate) fn commit_options(stream: &StreamMaintenanceState) -> CommitOptions {
    CommitOptions {
        issued_through: Some(stream.trusted_end() - 1).filter(|issued| *issued >= 0),
        owner: stream.owner.clone(),
        ..CommitOptions::default()
    }
}

/// Updates the stream's file metrics, including the timestamp of its oldest unpublished row.
pub(crate) fn update_lag_metrics(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let mut numbers = view_metrics(&view);
    if numbers.unpublished_since_us.is_none() {
        let sealed_end = view.sealed_end;
        let since_us = if stream.has_unsealed() {
            context.read_journal(|reader| Ok(reader.ts_us_at(stream.id, sealed_end)?))?
        } else {
            None
        };
        numbers.unpublished_since_us = Some(since_us.unwrap_or(0));
    }
    stream.shared.lake.update(&numbers);
    Ok(())
}
