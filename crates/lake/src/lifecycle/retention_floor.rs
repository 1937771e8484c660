//! Finds the retention floor: the first offset that the age limit or the size limit keeps.

use streamcast_columnar::TableLayout;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{
    DataFile, FinishedLogMetadata, IcebergTable, LiveLogMetadata, StreamMetadata, first_offset_after,
};

use super::context::DataRootStorageHandles;
use super::error::LifecycleError;
use super::file_reader::read_data_file;
use super::finish_log::layout;

/// Returns the lowest offset in `files` (in offset order) whose timestamp is above `cutoff_us`. Normally reads at most
/// one file; files without timestamp bounds are all read until a match is found.
pub(crate) async fn first_offset_newer_than(
    store: &ObjectStoreClient,
    layout: &TableLayout,
    files: &[DataFile],
    cutoff_us: i64,
) -> Result<Option<i64>, LifecycleError> {
    for file in files.iter().filter(|file| file.ts_us.1 > cutoff_us) {
        if file.ts_us.0 > cutoff_us {
            return Ok(Some(file.start));
        }
        let layout = layout.clone();
        let found = read_data_file(store, file, move |source| first_offset_after(source, &layout, cutoff_us)).await?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns the retention floor of the live log, or its published offset if no published row is newer than the cutoff.
pub(crate) async fn live_log_floor(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
    cutoff_us: i64,
) -> Result<i64, LifecycleError> {
    let (stream, live): (&str, &LiveLogMetadata) = (&metadata.stream, &metadata.live_log);
    let layout = layout(stream, live)?;
    // Never expire rows that the catalog considers unpublished, even if the table has them: they would be published
    // again after deletion.
    let known = storage.catalog.find(stream, &live.name).ok();
    let files = match IcebergTable::open_for_read(storage.store, &live.table()).await? {
        Some(mut table) => table.files().await?,
        None => Vec::new(),
    };
    let first = first_offset_newer_than(storage.store, &layout, &files, cutoff_us).await?;
    // Do not move the retention floor past unexpired rows that the catalog lists but a deleted or rolled-back Iceberg
    // table lacks.
    let end = files.last().map_or(i64::MIN, |file| file.end);
    let mut sealed = known.iter().flat_map(|known| known.files.iter());
    let first_missing = sealed.find(|file| file.end > end && file.ts_us.1 > cutoff_us).map(|file| file.start);
    let floor = [first, first_missing, known.as_ref().map(|known| known.published_end)].into_iter().flatten().min();
    Ok(floor.map_or(live.start_offset, |floor| floor.max(live.start_offset)))
}

/// Returns the first offset of the fewest newest published files that together reach the stream's size limit, or `None`
/// if it has no limit or is smaller. Files missing from a table do not count, which can only lower the floor.
pub(crate) async fn size_floor(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
) -> Result<Option<i64>, LifecycleError> {
    let Some(mut remaining) = metadata.retention.max_bytes else { return Ok(None) };
    let live = &metadata.live_log;
    // As in `live_log_floor`, rows that the catalog considers unpublished must not expire.
    let published_end = storage.catalog.find(&metadata.stream, &live.name).map_or(i64::MAX, |log| log.published_end);
    let mut locations: Vec<String> = metadata.sealed_logs.iter().map(FinishedLogMetadata::table).collect();
    locations.push(live.table());
    while let Some(location) = locations.pop() {
        let Some(mut table) = IcebergTable::open_for_read(storage.store, &location).await? else { continue };
        for file in table.files().await?.iter().rev() {
            remaining = remaining.saturating_sub(file.size_bytes);
            if remaining == 0 {
                return Ok(Some(file.start.min(published_end)));
            }
        }
    }
    Ok(None)
}
