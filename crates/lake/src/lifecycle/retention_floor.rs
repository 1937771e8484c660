//! Finds the retention floor: the first offset whose timestamp is after a cutoff.

use streamcast_table::{DataFile, IcebergTable, ObjectStoreClient, TableLayout, first_offset_after};

use super::context::DataRootStorageHandles;
use super::error::LifecycleError;
use super::file_reader::read_data_file;
use super::finish_log::layout;
use crate::metadata::{LiveLogMetadata, StreamMetadata};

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
