//! Keeps the statistics manifest of finished logs in sync when a purge removes rows.

use streamcast_sys::failpoint;
use streamcast_table::{IcebergTable, LiveLogMetadata, log_statistics, read_manifest_parquet};

use super::conflict_retry::retry_on_conflict;
use super::context::DataRootStorageHandles;
use super::error::LifecycleError;
use super::finish_log::{layout, manifest_rows, manifest_update};
use crate::metadata::{MetadataCopyWriteOrder, MetadataStore, MetadataVersion, StatisticsManifestUpdate};

/// Sets a log's row count in the statistics manifest to unknown, before a purge reduces it.
///
/// # Errors
/// Fails if the metadata cannot be read or written.
pub(crate) async fn clear_row_count(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    log: &str,
) -> Result<(), LifecycleError> {
    let metadata_store = storage.metadata_store(stream);
    retry_on_conflict(|| async {
        let Some(current) = metadata_store.current().await? else { return Ok(()) };
        let mut rows = manifest_rows(&metadata_store, &current).await?;
        // If the statistics manifest is missing, stop referencing it: should the file reappear, it would have the row
        // count from before the purge.
        let is_lost = rows.is_empty() && current.metadata.manifest.is_some();
        let count = rows.iter_mut().find(|row| row.log == log).and_then(|row| row.record_count.take());
        if is_lost || count.is_some() {
            commit_manifest(&metadata_store, &current, manifest_update(&current.metadata, rows)?).await?;
            failpoint("statistics: row count cleared");
        }
        Ok(())
    })
    .await
}

/// Recomputes a log's manifest statistics from its table. The table is always read, because an earlier purge may have
/// crashed before this step.
///
/// # Errors
/// Fails if the metadata or the table cannot be read or written.
pub(crate) async fn refresh_log_statistics(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    log: &str,
) -> Result<(), LifecycleError> {
    retry_on_conflict(|| refresh_once(storage, stream, log)).await
}

async fn refresh_once(storage: DataRootStorageHandles<'_>, stream: &str, log: &str) -> Result<(), LifecycleError> {
    let metadata_store = storage.metadata_store(stream);
    let Some(current) = metadata_store.current().await? else { return Ok(()) };
    let mut rows = manifest_rows(&metadata_store, &current).await?;
    let Some(index) = rows.iter().position(|row| row.log == log) else { return Ok(()) };
    let metadata = &current.metadata;
    let sealed = metadata.sealed_logs.iter().find(|sealed| sealed.name == log);
    let found: LiveLogMetadata = match sealed {
        Some(sealed) => LiveLogMetadata {
            name: sealed.name.clone(),
            published: sealed.published.clone(),
            start_offset: sealed.start_offset,
            start_ts: sealed.start_ts,
            schema: sealed.schema.clone(),
            system_schema: sealed.system_schema.clone(),
            sort_by: sealed.sort_by.clone(),
        },
        None if metadata.live_log.name == log => metadata.live_log.clone(),
        None => return Ok(()),
    };
    let Some(mut table) = IcebergTable::open_for_read(storage.store, &found.table()).await? else { return Ok(()) };
    let files = table.files_with_columns().await?;
    let (start, end) = (rows[index].start_offset, rows[index].end_offset);
    let counted = log_statistics(&layout(stream, &found)?, log, start, end, &files);
    // If the Iceberg table has fewer rows than the statistics manifest records, keep the recorded count so that readers
    // can detect the loss. A purge cannot cause this, because it clears the count before removing rows.
    if rows[index].record_count > counted.record_count {
        return Ok(());
    }
    let before = rows.clone();
    rows[index] = counted;
    let manifest = manifest_update(metadata, rows)?;
    // Encode and decode the new statistics manifest before comparing it with the old one, because encoding reorders
    // columns and omits some.
    if let StatisticsManifestUpdate::Replace(bytes) = &manifest
        && read_manifest_parquet(log, bytes.clone().into())? != before
    {
        commit_manifest(&metadata_store, &current, manifest).await?;
        failpoint("statistics: refreshed");
    }
    Ok(())
}

async fn commit_manifest(
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
    manifest: StatisticsManifestUpdate,
) -> Result<(), LifecycleError> {
    // Update the metadata copy next to the tables first, so table readers never see a row count that includes rows
    // about to be purged.
    metadata_store.commit(current.metadata.clone(), manifest, Some(current), MetadataCopyWriteOrder::CopyFirst).await?;
    Ok(())
}
