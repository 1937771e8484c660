//! Retires and revives streams.

use streamcast_sys::{failpoint, now_us};
use streamcast_table::{IcebergTable, LiveLogMetadata, RetiredStreamMetadata, StreamMetadata};

use super::context::{DataRootStorageHandles, StreamLifecycleDependencies};
use super::delete::check_stream_directory_owner;
use super::error::LifecycleError;
use super::{finish_log, reconciliation};
use crate::metadata::{MetadataCopyWriteOrder, StatisticsManifestUpdate};
use crate::{MetadataError, TableLocations as _};

/// Retires a stream, so that it accepts no more rows. Idempotent.
///
/// Steps: publish all rows, commit the metadata (the commit point), delete the journal's rows, mark the table as
/// retired.
///
/// # Errors
/// Fails if the stream does not exist or a step fails.
pub async fn retire_stream(
    context: &mut StreamLifecycleDependencies<'_>,
    stream: &str,
) -> Result<RetiredStreamMetadata, LifecycleError> {
    let (record, metadata_store, current) = context.load_stream(stream).await?;
    if let Some(retirement) = &current.metadata.retirement {
        // The stream is already retired, but that operation may have crashed after committing the stream metadata, so
        // repeat its remaining steps.
        metadata_store.sync_copies().await?;
        reconciliation::apply_metadata(context.journal, &record, &current.metadata)?;
        finish_log::mark_finished_table(context.storage.store, &current.metadata, now_us()).await?;
        return Ok(retirement.clone());
    }
    let live = current.metadata.live_log.clone();
    let finished = finish_log::finish_live_log(context, &record, &current.metadata).await?;
    let manifest = finish_log::manifest_with(&metadata_store, &current, finished.statistics).await?;
    let retirement = RetiredStreamMetadata {
        at: now_us(),
        end_offset: finished.end,
        sort_by: live.sort_by.clone().filter(|columns| !columns.is_empty()),
        start_ts: live.start_ts.or(finished.ts_us.map(|ts| ts.0)),
        end_ts: finished.ts_us.map(|ts| ts.1),
    };
    let metadata = StreamMetadata { retirement: Some(retirement.clone()), ..current.metadata.clone() };
    let committed =
        metadata_store.commit(metadata, manifest, Some(&current), MetadataCopyWriteOrder::DataRootFirst).await?;
    failpoint("metadata committed");
    reconciliation::apply_metadata(context.journal, &record, &committed.metadata)?;
    failpoint("journal updated");
    finish_log::mark_finished_table(context.storage.store, &committed.metadata, now_us()).await?;
    Ok(retirement)
}

/// Revives a retired stream with a new log that has the same schema and starts where the stream ended. Publishers
/// keep their marks. Returns the new log.
///
/// # Errors
/// Fails if the stream is missing, not retired or fenced, the new log's location has a table with rows, or the metadata
/// cannot be written.
pub(crate) async fn revive_stream(
    context: &mut StreamLifecycleDependencies<'_>,
    stream: &str,
) -> Result<LiveLogMetadata, LifecycleError> {
    let (record, metadata_store, current) = context.load_stream(stream).await?;
    // Check the fencing token of every table in the stream's directory. A data root that restored the stream may have
    // expired the table it took over, but its later tables carry the token too.
    check_stream_directory_owner(context.storage.store, context.storage.root, stream).await?;
    // Finish the steps of any interrupted retirement or revival first, so that they cannot block the revived stream's
    // new log later.
    metadata_store.sync_copies().await?;
    finish_log::mark_finished_table(context.storage.store, &current.metadata, now_us()).await?;
    let metadata = revived_metadata(context.storage, &current.metadata)?;
    // Check the owner of the new log's table too: an interrupted restore by another data root may have taken over only
    // that table.
    if let Some(table) = IcebergTable::open_partial(context.storage.store, &metadata.live_log.table()).await? {
        table.check_owner(metadata.owner.as_ref())?;
        if table.snapshot_count() > 0 {
            return Err(LifecycleError::NextTableExists { location: metadata.live_log.table() });
        }
    }
    if metadata.has_copy(context.storage.root) {
        // Create the new log's Iceberg table before committing the revival. If the metadata copy next to the tables is
        // never updated, only this table shows a later restore that the stream was revived and may have assigned more
        // offsets.
        let layout = finish_log::layout(stream, &metadata.live_log)?;
        finish_log::open_live_table(context.storage, &metadata, &layout).await?;
    }
    let committed = metadata_store
        .commit(metadata, StatisticsManifestUpdate::Keep, Some(&current), MetadataCopyWriteOrder::DataRootFirst)
        .await?;
    failpoint("metadata committed");
    reconciliation::apply_metadata(context.journal, &record, &committed.metadata)?;
    failpoint("journal updated");
    Ok(committed.metadata.live_log)
}

/// Returns the metadata of a retired stream with a new live log appended.
pub(crate) fn revived_metadata(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
) -> Result<StreamMetadata, LifecycleError> {
    let stream = &metadata.stream;
    let Some(retirement) = metadata.retirement.clone() else {
        return Err(LifecycleError::NotRetired { stream: stream.clone() });
    };
    let mut next = metadata.clone();
    let old = metadata.live_log.clone();
    let name = metadata.next_log_name().ok_or_else(|| MetadataError::no_log_number(&metadata.stream))?;
    let published = metadata.next_prefix(storage.root, &name)?;
    next.live_log = LiveLogMetadata {
        name,
        published: Some(published),
        start_offset: retirement.end_offset,
        start_ts: None,
        schema: old.schema.clone(),
        system_schema: old.successor_system_schema(),
        sort_by: Some(retirement.sort_by.unwrap_or_default()),
    };
    next.sealed_logs.push(old.seal(retirement.end_offset, retirement.start_ts, retirement.end_ts));
    next.retirement = None;
    Ok(next)
}
