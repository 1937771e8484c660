//! Schema migration: finishes the live log and starts a new one at the next offset.

use std::path::Path;

use streamcast_columnar::TableLayout;
use streamcast_proto::Schema;
use streamcast_sys::{failpoint, now_us};
use streamcast_table::{IcebergTable, StreamMetadata};

use super::context::StreamLifecycleDependencies;
use super::error::LifecycleError;
use super::stored_values::check_stored_values;
use super::{finish_log, migration_plan, reconciliation};
use crate::TableLocations as _;
use crate::metadata::{MetadataCopyWriteOrder, MetadataStore};

/// Result of a schema migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationOutcome {
    /// Name of the live log after the migration.
    pub log: String,
    /// First offset of the live log.
    pub start_offset: i64,
    /// Whether a new log was started. False if the stream already had this schema and sort order.
    pub changed: bool,
}

/// Validates a migration against the metadata in the data root, without changing anything. For a stream without
/// metadata only the schema is checked.
///
/// # Errors
/// Those errors of [`migrate_stream`] that a retry cannot resolve.
pub fn check_migration(
    root: &Path,
    stream: &str,
    schema: &Schema,
    sort_by: Option<&[String]>,
) -> Result<(), LifecycleError> {
    match MetadataStore::read_local(root, stream)? {
        Some(current) => migration_plan::plan_migration(&current.metadata, schema, sort_by, 0).map(drop),
        None => Ok(TableLayout::for_new_log(schema).map(drop)?),
    }
}

/// Starts a new log with `schema`, sorted by `sort_by` (`None` keeps the sort order). Does nothing if both are
/// unchanged.
///
/// Steps: publish all rows, commit the metadata (the commit point), update the journal, mark the old table as retired.
///
/// # Errors
/// Fails if the stream is missing or retired, the change is not allowed, or a step fails.
pub async fn migrate_stream(
    context: &mut StreamLifecycleDependencies<'_>,
    stream: &str,
    schema: &Schema,
    sort_by: Option<&[String]>,
) -> Result<MigrationOutcome, LifecycleError> {
    let (record, metadata_store, current) = context.load_stream(stream).await?;
    let Some(plan) = migration_plan::plan_migration(&current.metadata, schema, sort_by, record.end_offset)? else {
        // The schema is unchanged, but an earlier migration may have crashed after committing the stream metadata, so
        // repeat its remaining steps.
        metadata_store.sync_copies().await?;
        reconciliation::apply_metadata(context.journal, &record, &current.metadata)?;
        finish_log::mark_finished_table(context.storage.store, &current.metadata, now_us()).await?;
        let live = current.metadata.live_log;
        return Ok(MigrationOutcome { log: live.name, start_offset: live.start_offset, changed: false });
    };
    let live = current.metadata.live_log.clone();
    let finished = finish_log::finish_live_log(context, &record, &current.metadata).await?;
    check_stored_values(context.storage.store, &current.metadata, schema).await?;
    let manifest = finish_log::manifest_with(&metadata_store, &current, finished.statistics.clone()).await?;
    let mut next = plan.live_log;
    next.start_offset = finished.end;
    next.published = Some(current.metadata.next_prefix(context.storage.root, &next.name)?);
    // Refuse to start the new log if its location already has a non-empty Iceberg table, including one that another
    // program created.
    if IcebergTable::open_partial(context.storage.store, &next.table())
        .await?
        .is_some_and(|table| table.snapshot_count() > 0)
    {
        return Err(LifecycleError::NextTableExists { location: next.table() });
    }
    let mut metadata: StreamMetadata = current.metadata.clone();
    let ts_range = finished.ts_us;
    metadata.sealed_logs.push(live.seal(finished.end, ts_range.map(|ts| ts.0), ts_range.map(|ts| ts.1)));
    metadata.live_log = next;
    let committed =
        metadata_store.commit(metadata, manifest, Some(&current), MetadataCopyWriteOrder::DataRootFirst).await?;
    failpoint("metadata committed");
    reconciliation::apply_metadata(context.journal, &record, &committed.metadata)?;
    failpoint("journal updated");
    finish_log::mark_finished_table(context.storage.store, &committed.metadata, now_us()).await?;
    let live = committed.metadata.live_log;
    Ok(MigrationOutcome { log: live.name, start_offset: live.start_offset, changed: true })
}
