//! Finds the retention floor: the first offset that the age limit or the size limit keeps.

use streamcast_columnar::TableLayout;
use streamcast_journal::{JOURNAL_FILE, JournalRowReader};
use streamcast_store::ObjectStoreClient;
use streamcast_table::{
    DataFile, FinishedLogMetadata, IcebergTable, LiveLogMetadata, StreamMetadata, first_offset_after,
    first_offset_after_event_time,
};

use super::context::DataRootStorageHandles;
use super::error::LifecycleError;
use super::file_reader::read_data_file;
use super::finish_log::layout;
use crate::maintenance::context::run_blocking;

/// The time up to which rows have exceeded the age limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AgeCutoff<'a> {
    pub(crate) time_us: i64,
    /// The event-time column, if ages are measured against it.
    pub(crate) column: Option<&'a str>,
}

impl<'a> AgeCutoff<'a> {
    /// Returns the stream's cutoff at `now_us`, if it has an age limit.
    pub(crate) fn of(metadata: &'a StreamMetadata, now_us: i64) -> Option<Self> {
        let policy = metadata.retention;
        let column = if policy.age_by_event_time { metadata.roles.time.as_deref() } else { None };
        Some(Self { time_us: now_us.saturating_sub(policy.max_age_us?), column })
    }

    /// Whether rows whose broker timestamps are at most `max_ts_us` have all exceeded the limit.
    pub(crate) fn covers(self, max_ts_us: i64) -> bool {
        self.column.is_none() && max_ts_us <= self.time_us
    }
}

/// Returns the lowest offset in `files` (in offset order) that is newer than `cutoff`. Rows below `from` have expired
/// already. By the broker's timestamps this normally reads at most one file, and by event time one footer per file.
pub(crate) async fn first_offset_newer_than(
    store: &ObjectStoreClient,
    layout: &TableLayout,
    files: &[DataFile],
    from: i64,
    cutoff: AgeCutoff<'_>,
) -> Result<Option<i64>, LifecycleError> {
    let cutoff_us = cutoff.time_us;
    if let Some(column) = cutoff.column {
        for file in files.iter().filter(|file| file.end > from) {
            let (layout, column) = (layout.clone(), column.to_owned());
            let search = move |source| first_offset_after_event_time(source, &layout, &column, from, cutoff_us);
            if let Some(found) = read_data_file(store, file, search).await? {
                return Ok(Some(found));
            }
        }
        return Ok(None);
    }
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
    cutoff: AgeCutoff<'_>,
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
    let first = first_offset_newer_than(storage.store, &layout, &files, live.start_offset, cutoff).await?;
    // Do not move the retention floor past unexpired rows that the catalog lists but a deleted or rolled-back Iceberg
    // table lacks.
    let end = files.last().map_or(i64::MIN, |file| file.end);
    let mut sealed = known.iter().flat_map(|known| known.files.iter());
    let first_missing = sealed.find(|file| file.end > end && !cutoff.covers(file.ts_us.1)).map(|file| file.start);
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

/// Lowers the floor `wanted` until the stream's views keep the rows that they need. `current` is its present floor.
pub(crate) async fn floor_permitted_by_views(
    storage: DataRootStorageHandles<'_>,
    stream: &str,
    wanted: i64,
    current: i64,
) -> Result<i64, LifecycleError> {
    if wanted <= current {
        return Ok(wanted);
    }
    let (journal, stream) = (storage.root.join(JOURNAL_FILE), stream.to_owned());
    let read = move || Ok(JournalRowReader::open(&journal)?.floor_permitted_by_views(&stream, wanted)?);
    Ok(run_blocking(read).await?)
}
