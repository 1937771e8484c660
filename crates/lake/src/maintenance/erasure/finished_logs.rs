//! Opens finished logs for purging: loads their files into the catalog and keeps their manifest statistics in sync.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use streamcast_proto::{JournalStreamMetadata, Schema};
use streamcast_sys::{SharedStreamState, may_exist, now_us};
use streamcast_table::{FinishedLogMetadata, IcebergTable, StreamMetadata};

use super::purging::list_table_data;
use crate::catalog::{NewParquetFileEntry, ParquetFileOrigin};
use crate::lifecycle::{self, LifecycleError};
use crate::maintenance::consistency::fencing::confirm_ownership;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::{StreamMaintenanceParams, StreamMaintenanceState};
use crate::metadata::{MetadataStore, file_uri_to_path};

/// A stream's finished logs and retention state, as a purge needs them.
#[derive(Default)]
pub(crate) struct FinishedLogsToPurge {
    /// Finished logs whose files may contain erased rows.
    pub logs: Vec<Arc<StreamMaintenanceState>>,
    /// Whether the stream is retired, so its last log is finished too.
    pub is_retired: bool,
    /// Whether retention has expired logs or files that are not deleted yet.
    pub has_pending_deletion: bool,
    /// Offset below which retention is currently deleting files.
    pub deleting_below: Option<i64>,
    /// Error explaining why some finished logs cannot be purged: the stream metadata omits a cataloged log, or data
    /// files remain without their Iceberg table.
    pub incomplete: Option<MaintenanceError>,
}

/// Opens the stream's finished logs that may still contain rows erased at or before the offset `newest`.
pub(crate) async fn find_unpurged(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    newest: i64,
) -> Result<FinishedLogsToPurge, MaintenanceError> {
    let metadata_store = MetadataStore::new(&context.root, &stream.name, None);
    let mut current = metadata_store.current().await.map_err(MaintenanceError::metadata)?;
    let mut _rewrite_guard = None;
    // Take `rewrite_lock` only if the stream has finished logs, because the task holding it may be waiting for a slow
    // bucket.
    if current.as_ref().is_some_and(|current| !current.metadata.sealed_logs.is_empty()) {
        // Hold `rewrite_lock`, so that two tasks cannot add the same finished log's files to the catalog.
        _rewrite_guard = Some(stream.rewrite_lock.lock().await);
        // Read the metadata again: retention may have dropped logs while waiting for the lock.
        current = metadata_store.current().await.map_err(MaintenanceError::metadata)?;
    }
    let Some(metadata) = current.map(|current| current.metadata) else {
        // Only a stream's first log is named after the stream. If that log is still live, no finished logs exist, so
        // the missing metadata does not matter.
        if stream.log_name == stream.name {
            return Ok(FinishedLogsToPurge::default());
        }
        return Err(MaintenanceError::EarlierLogsUnknown { stream: stream.name.clone() });
    };
    let (mut logs, mut orphaned) = (Vec::new(), None);
    for log in &metadata.sealed_logs {
        if !is_purged(context, &stream.name, &log.name, newest)? {
            match open_finished_log(context, stream, log).await {
                // Report a log whose Iceberg table is missing later, so that the other logs are still purged.
                Err(error @ MaintenanceError::FilesWithoutTable { .. }) => orphaned = Some(error),
                found => logs.push(found?),
            }
        }
    }
    let incomplete = check_unlisted_logs(context, stream, &metadata).or(orphaned);
    // Note whether retention is deleting files: it removes them from the catalog before the Iceberg table, and a purge
    // must not mistake them for unknown files in between.
    let deleting_below =
        metadata.pending.as_ref().filter(|pending| pending.is_due(now_us())).map(|pending| pending.floor);
    let has_pending_deletion =
        metadata.pending.is_some_and(|pending| !pending.dropped.is_empty()) || deleting_below.is_some();
    Ok(FinishedLogsToPurge {
        logs,
        is_retired: metadata.retirement.is_some(),
        has_pending_deletion,
        deleting_below,
        incomplete,
    })
}

/// Returns an error for a cataloged log with files that the metadata does not list, unless its table was deleted.
fn check_unlisted_logs(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    metadata: &StreamMetadata,
) -> Option<MaintenanceError> {
    let log = context.catalog.logs_of(&stream.name, &stream.stream_id).find(|log| {
        !log.files.is_empty()
            && metadata.tables().all(|(_, name)| name != log.name)
            && file_uri_to_path(&log.location).is_none_or(|table| may_exist(&table))
    })?;
    Some(MaintenanceError::UnlistedLog { log: log.name.clone(), table: log.location.clone() })
}

fn is_purged(
    context: &SharedMaintenanceResources,
    stream: &str,
    log: &str,
    newest: i64,
) -> Result<bool, MaintenanceError> {
    let Ok(known) = context.catalog.find(stream, log) else { return Ok(false) };
    let rewritten = context.catalog.rewritten_through(known.id)?.is_some_and(|through| through >= newest);
    Ok(rewritten && context.catalog.oldest_condemned_marker(known.id)?.is_none())
}

/// Builds the maintenance state of a finished log, so that its files can be rewritten. The caller holds the stream's
/// `rewrite_lock`.
pub(crate) async fn open_finished_log(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    log: &FinishedLogMetadata,
) -> Result<Arc<StreamMaintenanceState>, MaintenanceError> {
    let published = log.published.as_deref().unwrap_or_default();
    confirm_ownership(context, stream).await?;
    let table = IcebergTable::open_for_write(&context.store, &log.table(), stream.owner.as_ref()).await?;
    let files = match table {
        Some(mut table) => table.files().await?,
        None if context.catalog.find(&stream.name, &log.name).is_ok_and(|known| !known.files.is_empty()) => Vec::new(),
        // Fail if data files remain without their Iceberg table. After a restore the catalog does not list them, so an
        // erasure by filter would silently miss their rows.
        None => match list_table_data(context, &log.table()).await?.pop() {
            Some(uri) => return Err(MaintenanceError::FilesWithoutTable { location: log.table(), uri }),
            None => Vec::new(),
        },
    };
    // The first file can start below the retention floor, because retention deletes only whole files.
    let start_offset = files.first().map_or(log.start_offset, |file| file.start.min(log.start_offset));
    let schema = Schema::compile(&log.schema, true).map_err(|error| {
        MaintenanceError::finished_log(LifecycleError::InvalidSchema {
            stream: stream.name.clone(),
            reason: error.to_string(),
        })
    })?;
    let record = JournalStreamMetadata {
        id: stream.id,
        name: stream.name.clone(),
        stream_id: stream.stream_id.clone(),
        log: log.name.clone(),
        schema_canonical: schema.canonical().to_owned(),
        sort_by: log.sort_by.clone().unwrap_or_default(),
        exactly_once: false,
        unique: None,
        view: None,
        first_offset: log.start_offset,
        floor: None,
        end_offset: log.end_offset,
        created_us: 0,
    };
    let state = Arc::new(StreamMaintenanceState::new(
        context,
        &StreamMaintenanceParams {
            record: &record,
            schema: &schema,
            published,
            start_offset,
            replay_published: false,
            settings: stream.settings.clone(),
            shared: Arc::new(SharedStreamState::new(&stream.name, true, Some(log.end_offset))),
        },
    )?);
    // Skip the check for a stale data root: a finished log accepts no rows, and the check runs for the stream's live
    // log.
    state.mark_verified();
    state.stopped.store(stream.stopped.load(Relaxed), Relaxed);
    let known = state.view(&context.catalog)?;
    let files = files.into_iter().filter(|file| file.start >= known.sealed_end);
    let new: Vec<NewParquetFileEntry> = files
        .map(|file| NewParquetFileEntry {
            file,
            path: None,
            tier: ParquetFileOrigin::Ingested,
            local: false,
            published: true,
        })
        .collect();
    if !new.is_empty() {
        context.catalog.append(state.log, &new)?;
    }
    Ok(state)
}

/// Clears a finished log's row count in the manifest before a purge, so readers do not report missing rows.
pub(crate) async fn before_purge(
    context: &Arc<SharedMaintenanceResources>,
    log: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    lifecycle::clear_row_count(context.storage(), &log.name, &log.log_name)
        .await
        .map_err(MaintenanceError::finished_log)
}

/// Recomputes a finished log's manifest statistics after a purge.
pub(crate) async fn after_purge(
    context: &Arc<SharedMaintenanceResources>,
    log: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    lifecycle::refresh_log_statistics(context.storage(), &log.name, &log.log_name)
        .await
        .map_err(MaintenanceError::finished_log)
}
