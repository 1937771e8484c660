//! Brings stream metadata from a backup up to date using the Iceberg tables. A stream whose tables are inside a data
//! root has no second copy of its metadata, so only the tables show the migrations and purges made after the backup.

use std::path::PathBuf;

use streamcast_columnar::TableLayout;
use streamcast_proto::{DiagnosticDisplayExt as _, EmptyOffsetRange, json};
use streamcast_store::ObjectStoreClient;
use streamcast_table::{
    FinishedLogMetadata, IcebergTable, LiveLogMetadata, LogStatistics, StoredLayout as _, StreamMetadata,
    log_statistics, system_schema_of_table,
};

use super::hole_scan::unknown_holes;
use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::finish_log::{layout, timestamp_range};
use crate::metadata::{file_uri_to_path, has_table};
use crate::{MetadataError, TableLocations as _};

/// Finishes the live log and advances to the next one for as long as its table is retired or has a successor. Adds the
/// holes of those logs to `known` and returns their statistics.
///
/// A successor without a table inherits the previous schema; it may have had rows, so the stream is not treated as
/// retired. Applies only to metadata written by this broker, because other programs may mark the table before
/// committing the metadata.
pub(crate) async fn discover_later_logs(
    store: &ObjectStoreClient,
    metadata: &mut StreamMetadata,
    known: &mut Vec<EmptyOffsetRange>,
) -> Result<Vec<LogStatistics>, LifecycleError> {
    let mut finished = Vec::new();
    let is_on_disk = file_uri_to_path(&metadata.live_log.table()).is_some();
    let Some(root) = metadata.writer_root().filter(|_| is_on_disk).map(PathBuf::from) else { return Ok(finished) };
    while let Some(mut table) = IcebergTable::open_strict(store, &metadata.live_log.table()).await? {
        let (name, mark) =
            (metadata.next_log_name().ok_or_else(|| MetadataError::no_log_number(&metadata.stream))?, table.retired());
        let existing_prefix = metadata.find_successor_prefix(metadata.live_log.published.as_deref(), &name);
        // A log can have a successor although its table is not marked as retired, if a migration crashed between
        // committing the metadata and marking the table.
        if mark.is_none() && (existing_prefix.is_none() || metadata.has_copy(&root)) {
            break;
        }
        let old = metadata.live_log.clone();
        let end = mark
            .and_then(|mark| mark.through)
            .max(table.issued_through())
            .map_or(1, |last| last.saturating_add(1))
            .max(old.start_offset);
        let (layout, files) = (layout(&metadata.stream, &old)?, table.files_with_columns().await?);
        // Add the holes found in this log without discarding known ones, which may belong to later logs: copying a
        // backup over a data root leaves the newer `holes.json` in place.
        let found = unknown_holes(store, &layout, known, &files, (old.start_offset, end)).await?;
        known.extend(found);
        known.sort_unstable_by_key(|hole| hole.first);
        finished.push(log_statistics(&layout, &old.name, old.start_offset, Some(end), &files));
        let published = Some(existing_prefix.map_or_else(|| metadata.next_prefix(&root, &name), Ok)?);
        let next = LiveLogMetadata {
            name,
            published,
            start_offset: end,
            start_ts: None,
            system_schema: old.successor_system_schema(),
            ..old.clone()
        };
        metadata.live_log = match IcebergTable::open_strict(store, &next.table()).await? {
            Some(table) => live_log_from_table(&metadata.stream, next.name, next.published, end, &table)?,
            None => next,
        };
        let ts_us = timestamp_range(&files);
        metadata.sealed_logs.push(old.seal(end, ts_us.map(|ts| ts.0), ts_us.map(|ts| ts.1)));
    }
    Ok(finished)
}

/// Updates the live log's table prefix in `metadata` if another data root has already created that log's Iceberg table.
/// Applies only if the log `is_new` or has no table at its recorded prefix.
pub(crate) fn adopt_existing_table(metadata: &mut StreamMetadata, is_new: bool) {
    let live = &metadata.live_log;
    if (is_new || live.published.as_deref().is_some_and(|prefix| !has_table(prefix, &live.name)))
        && let Some(before) = metadata.sealed_logs.last()
        && let Some(existing_prefix) = metadata.find_successor_prefix(before.published.as_deref(), &live.name)
    {
        metadata.live_log.published = Some(existing_prefix);
    }
}

/// Adds the holes of all finished logs to `known` and returns the logs' statistics. Purging compares row counts with
/// holes, so it needs those created after the metadata was written. A log with a corrupt file is skipped.
pub(crate) async fn discover_purged_holes(
    store: &ObjectStoreClient,
    metadata: &StreamMetadata,
    known: &mut Vec<EmptyOffsetRange>,
) -> Vec<LogStatistics> {
    let mut counted = Vec::new();
    for log in &metadata.sealed_logs {
        match discover_log_holes(store, log, known).await {
            Ok(statistics) => counted.extend(statistics),
            Err(error) => tracing::warn!(
                log = log.name,
                error = %error.coded(),
                help = error.help_text(),
                "cannot determine the holes of a finished log"
            ),
        }
    }
    counted
}

async fn discover_log_holes(
    store: &ObjectStoreClient,
    log: &FinishedLogMetadata,
    known: &mut Vec<EmptyOffsetRange>,
) -> Result<Option<LogStatistics>, LifecycleError> {
    let Some(mut table) = IcebergTable::open_for_read(store, &log.table()).await? else { return Ok(None) };
    let (layout, files) =
        (TableLayout::from_stream_metadata(&log.schema, &log.system_schema)?, table.files_with_columns().await?);
    let Some((first, last)) = files.first().zip(files.last()) else { return Ok(None) };
    let found =
        unknown_holes(store, &layout, known, &files, (first.start.min(log.start_offset), log.end_offset)).await?;
    // Treat only gaps inside the log as erasures. Offsets missing at either end may be lost rows, so in that case keep
    // the log's recorded row count, which lets readers detect the loss.
    let (inside, at_ends): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|hole| (first.start..last.end).contains(&hole.first));
    known.extend(inside);
    known.sort_unstable_by_key(|hole| hole.first);
    Ok(at_ends.is_empty().then(|| log_statistics(&layout, &log.name, log.start_offset, Some(log.end_offset), &files)))
}

/// Builds log metadata from the schema and sort order of an Iceberg table.
pub(crate) fn live_log_from_table(
    stream: &str,
    name: String,
    published: Option<String>,
    start_offset: i64,
    table: &IcebergTable,
) -> Result<LiveLogMetadata, LifecycleError> {
    let layout = match table.arrow_schema() {
        Some(hex) => TableLayout::from_arrow_schema_hex(hex)?,
        None => TableLayout::from_iceberg_schema(table.schema())?,
    };
    let invalid_schema = |error: serde_json::Error| LifecycleError::InvalidSchema {
        stream: stream.to_owned(),
        reason: error.to_string(),
    };
    Ok(LiveLogMetadata {
        name,
        published,
        start_offset,
        start_ts: None,
        schema: json::deserialize(layout.schema().canonical()).map_err(invalid_schema)?,
        system_schema: system_schema_of_table(&layout, table),
        sort_by: Some(table.sort_by().unwrap_or_else(|| table.sort_order())),
    })
}
