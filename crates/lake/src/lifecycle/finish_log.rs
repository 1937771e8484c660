//! Finishes a log: publishes all its rows, collects its statistics and marks its table as retired.

use std::collections::BTreeMap;

use streamcast_columnar::TableLayout;
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_store::{ObjectStoreClient, StoreError};
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{
    DataFile, IcebergTable, LiveLogMetadata, LogRetirementMarker, LogStatistics, OwnerFencingToken, StoredLayout as _,
    StreamMetadata, TableSpec, UNKNOWN_TIMESTAMPS, log_statistics, read_manifest_parquet, write_manifest_parquet,
};

use super::context::{DataRootStorageHandles, StreamLifecycleDependencies};
use super::error::LifecycleError;
use super::timestamp;
use crate::metadata::{MetadataStore, MetadataVersion, StatisticsManifestUpdate};

/// End offset and statistics of a log whose rows are all published.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FinishedLogSummary {
    /// Offset after the log's last row.
    pub end: i64,
    /// Minimum and maximum row timestamp in Unix microseconds, if known.
    pub ts_us: Option<(i64, i64)>,
    /// Statistics of the finished log, stored as one row of the stream's statistics manifest.
    pub statistics: LogStatistics,
}

/// Publishes all rows of the live log, creates its table if needed, and verifies the table's row count.
pub(crate) async fn finish_live_log(
    context: &mut StreamLifecycleDependencies<'_>,
    record: &JournalStreamMetadata,
    metadata: &StreamMetadata,
) -> Result<FinishedLogSummary, LifecycleError> {
    let live = &metadata.live_log;
    if metadata.bucket_prefix().is_some() && !metadata.sealed_logs.is_empty() {
        // Update the stream metadata in the bucket, which may not list the live log yet. A restore from outdated
        // metadata would reject the previous log's retired table and miss the live log's table.
        context.storage.metadata_store(&record.name).sync_copies().await?;
    }
    // Mark the previous log's table as retired, in case a crash prevented that. This is the last chance, because only
    // the most recently finished log is ever checked.
    if let Err(error) = mark_finished_table(context.storage.store, metadata, now_us()).await {
        tracing::warn!(
            stream = record.name,
            error = %error.coded(),
            help = error.help_text(),
            "cannot mark the table of the previous log as finished"
        );
    }
    context.flusher.flush(&record.name).await?;
    failpoint("rows published");
    let layout = layout(&record.name, live)?;
    let mut table = open_live_table(context.storage, metadata, &layout).await?;
    failpoint("table opened");
    let files = table.files_with_columns().await?;
    let known = context.storage.catalog.find(&record.name, &live.name)?;
    let (published, sealed) = (files.iter().map(|file| file.rows).sum::<u64>(), known.rows());
    if published < sealed || known.files.iter().any(|file| !file.published) {
        return Err(LifecycleError::RowCountMismatch { location: table.location().to_owned(), published, sealed });
    }
    // Only warn about missing files: no other copy exists, and failing would prevent the stream from ever being
    // migrated or retired.
    match missing(context.storage.store, table.location(), &files).await.as_deref() {
        Ok([]) => {}
        Ok(missing @ [first, ..]) => tracing::warn!(
            stream = record.name,
            first = first.uri,
            files = missing.len(),
            rows = missing.iter().map(|file| file.rows).sum::<u64>(),
            help = "Reads of these rows fail until the files are restored from a backup.",
            "finishing a log whose table has missing or truncated files"
        ),
        Err(error) => tracing::warn!(
            stream = record.name,
            error = %error.coded(),
            help = error.help_text(),
            "cannot verify the table's data files"
        ),
    }
    let end = record.end_offset;
    let statistics = log_statistics(&layout, &live.name, live.start_offset, Some(end), &files);
    Ok(FinishedLogSummary { end, ts_us: timestamp_range(&files), statistics })
}

/// Opens or creates the Iceberg table of the live log. Fails if another data root owns it.
pub(crate) async fn open_live_table(
    storage: DataRootStorageHandles<'_>,
    metadata: &StreamMetadata,
    layout: &TableLayout,
) -> Result<IcebergTable, LifecycleError> {
    let (store, live, owner) = (storage.store, &metadata.live_log, metadata.owner.as_ref());
    let table = match IcebergTable::open_for_write(store, &live.table(), owner).await? {
        Some(table) => table,
        None => {
            let metadata_store = storage.metadata_store(&metadata.stream);
            // Check that this data root still owns the stream before creating the missing table. Another data root may
            // have restored the stream and expired the table, and a recreated one would never be deleted.
            metadata_store.check_epoch(metadata).await?;
            // Update the copy of the stream metadata next to the tables before creating the table. Once the table
            // exists, rows are published without waiting for that copy, and a restore from an outdated copy would miss
            // them.
            metadata_store.sync_copies().await?;
            IcebergTable::create_or_open(store, &table_spec(layout, live)?).await?
        }
    };
    table.check_owner(owner)?;
    Ok(table)
}

/// Maximum number of data files absent from a directory listing that are looked up one by one. Further absent files are
/// assumed to be missing.
const MAX_VERIFIED_MISSING: usize = 16;

/// Returns the data files of the table at `location` that are missing or have the wrong size.
async fn missing(store: &ObjectStoreClient, location: &str, files: &[DataFile]) -> Result<Vec<DataFile>, StoreError> {
    let mut listed = BTreeMap::new();
    store
        .list(&format!("{location}/data"))?
        .for_each(|object| _ = listed.insert(object.uri, object.size_bytes))
        .await?;
    let mut missing = Vec::new();
    for file in files {
        // Look up a data file individually if the listing of `data/` lacks it: other Iceberg writers can use another
        // directory or path spelling.
        if listed.get(&file.uri) != Some(&file.size_bytes)
            && (missing.len() >= MAX_VERIFIED_MISSING || store.size(&file.uri).await? != Some(file.size_bytes))
        {
            missing.push(file.clone());
        }
    }
    Ok(missing)
}

/// Returns the minimum and maximum row timestamp of `files`, or `None` if any file lacks timestamp bounds.
pub(crate) fn timestamp_range(files: &[DataFile]) -> Option<(i64, i64)> {
    let all = files.iter().map(|file| file.ts_us).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    all.filter(|all| *all != UNKNOWN_TIMESTAMPS)
}

/// Returns the statistics manifest with the row of a finished log added or replaced.
pub(crate) async fn manifest_with(
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
    statistics: LogStatistics,
) -> Result<StatisticsManifestUpdate, LifecycleError> {
    let mut rows = manifest_rows(metadata_store, current).await?;
    rows.retain(|row| row.log != statistics.log);
    rows.push(statistics);
    manifest_update(&current.metadata, rows)
}

/// Reads the rows of the statistics manifest. A missing or corrupt manifest has none.
pub(crate) async fn manifest_rows(
    metadata_store: &MetadataStore,
    current: &MetadataVersion,
) -> Result<Vec<LogStatistics>, LifecycleError> {
    let Some(bytes) = metadata_store.manifest(current).await? else { return Ok(Vec::new()) };
    let name = current.metadata.manifest.as_deref().unwrap_or_default();
    Ok(read_manifest_parquet(name, bytes.into())?)
}

/// Encodes per-log statistics as a new Parquet manifest for the stream metadata. The row count of a partly expired log
/// is omitted, because its table is about to shrink and readers would report missing rows.
pub(crate) fn manifest_update(
    metadata: &StreamMetadata,
    mut rows: Vec<LogStatistics>,
) -> Result<StatisticsManifestUpdate, LifecycleError> {
    if rows.is_empty() {
        return Ok(StatisticsManifestUpdate::Clear);
    }
    if let Some((expired_log, _)) = partly_expired_log(metadata) {
        set_count(&mut rows, expired_log, None);
    }
    Ok(StatisticsManifestUpdate::Replace(write_manifest_parquet(&rows)?))
}

/// Returns the name and table URI of the log whose first rows are expired but not deleted yet.
pub(crate) fn partly_expired_log(metadata: &StreamMetadata) -> Option<(&str, String)> {
    let floor = metadata.pending.as_ref()?.floor;
    let (start, name, table) = match metadata.sealed_logs.first() {
        Some(log) => (log.start_offset, &log.name, log.table()),
        None => (metadata.live_log.start_offset, &metadata.live_log.name, metadata.live_log.table()),
    };
    (start == floor).then_some((name.as_str(), table))
}

/// Sets the row count of `log` in the manifest rows. `None` means unknown.
pub(crate) fn set_count(rows: &mut [LogStatistics], log: &str, count: Option<i64>) {
    for row in rows.iter_mut().filter(|row| row.log == log) {
        row.record_count = count;
    }
}

/// Marks the table of a finished log as retired; other programs delete or truncate only marked tables. Fails if `owner`
/// is fenced, even if the mark is already set.
pub(crate) async fn mark_table_retired(
    store: &ObjectStoreClient,
    location: &str,
    owner: Option<&OwnerFencingToken>,
    through: i64,
    at_us: i64,
) -> Result<(), LifecycleError> {
    let Some(mut table) = IcebergTable::open_for_write(store, location, owner).await? else { return Ok(()) };
    table.check_owner(owner)?;
    if table.retired().is_none() {
        table
            .retire(
                &LogRetirementMarker {
                    through: (through > 1).then(|| through - 1),
                    at: timestamp::format_iso8601(at_us),
                },
                owner,
            )
            .await?;
        failpoint("table marked");
    } else if table.is_hint_stale() {
        table.repair().await?;
    }
    Ok(())
}

/// Marks the table of the most recently finished log as retired, in case a crash prevented that.
pub(crate) async fn mark_finished_table(
    store: &ObjectStoreClient,
    metadata: &StreamMetadata,
    now_us: i64,
) -> Result<(), LifecycleError> {
    let (location, through, at_us) = match (&metadata.retirement, metadata.sealed_logs.last()) {
        (Some(retirement), _) => (metadata.live_log.table(), retirement.end_offset, retirement.at),
        (None, Some(sealed)) => (sealed.table(), sealed.end_offset, now_us),
        (None, None) => return Ok(()),
    };
    mark_table_retired(store, &location, metadata.owner.as_ref(), through, at_us).await
}

/// Returns the Parquet column layout of a log.
pub(crate) fn layout(stream: &str, live: &LiveLogMetadata) -> Result<TableLayout, LifecycleError> {
    TableLayout::from_stream_metadata(&live.schema, &live.system_schema)
        .map_err(|error| LifecycleError::InvalidSchema { stream: stream.to_owned(), reason: error.to_string() })
}

/// Returns the specification for creating a log's Iceberg table.
pub(crate) fn table_spec(layout: &TableLayout, live: &LiveLogMetadata) -> Result<TableSpec, LifecycleError> {
    Ok(TableSpec {
        location: live.table(),
        schema: layout.iceberg_schema()?,
        sort_by: live.sort_by.clone().unwrap_or_default(),
        arrow_schema: Some(layout.arrow_schema_hex()?),
        properties: BTreeMap::new(),
    })
}
