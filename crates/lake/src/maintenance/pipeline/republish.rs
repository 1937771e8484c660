//! Handles a table that was deleted or rolled back. Files that still exist locally are published again; if any rows are
//! unrecoverable, publishing stops.

use std::sync::Arc;

use streamcast_sys::failpoint;
use streamcast_table::{IcebergTable, ParquetSource, TableError, read_data_file};

use super::sealing::view_metrics;
use crate::maintenance::consistency::startup_check;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Opens the stream's table into `slot` if it exists and is not open yet. Published files that the table lacks are
/// marked as unpublished.
///
/// # Errors
/// [`MaintenanceError::TableLostRows`] if such a file has no local copy, a stale data root, or a read error.
pub(crate) async fn open_table(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    slot: &mut Option<IcebergTable>,
) -> Result<(), MaintenanceError> {
    if slot.is_none() {
        let mut table = IcebergTable::open_for_write(&context.store, &stream.location, stream.owner.as_ref()).await?;
        startup_check::verify_writer(context, stream, table.as_ref()).await?;
        if stream.log_name != stream.name && table.as_ref().is_some_and(|it| it.has_other_field_ids(&stream.layout)) {
            let reason = "its field ids differ from those in the stream metadata".to_owned();
            return Err(TableError::Corrupt { uri: stream.location.clone(), reason }.into());
        }
        unpublish_lost_files(context, stream, table.as_mut()).await?;
        *slot = table;
    }
    Ok(())
}

/// Verifies that the bucket has every published file starting at or below `through`, before its local copy is evicted.
/// Missing or truncated objects are uploaded again. The caller holds `rewrite_lock`.
///
/// # Errors
/// As [`open_table`], or if the table is fenced, is corrupt or lacks an object that has no local copy.
pub(crate) async fn verify_uploaded(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    through: i64,
) -> Result<(), MaintenanceError> {
    if stream.is_local() {
        return Ok(());
    }
    let table_files = {
        let mut slot = stream.table.lock().await;
        if let Some(table) = slot.as_mut()
            && !table.is_unchanged().await
        {
            *slot = None;
        }
        open_table(context, stream, &mut slot).await?;
        let Some(table) = slot.as_mut() else { return Ok(()) };
        table.check_owner(stream.owner.as_ref())?;
        table.check_readable().await?;
        table.files().await?
    };
    let view = stream.view(&context.catalog)?;
    for file in view.files.iter().filter(|file| file.start <= through && file.published) {
        let Some(path) = file.path.as_deref() else { continue };
        // Find the Iceberg data files that cover the local file's offsets. Normally that is just its uploaded copy,
        // unless another program rewrote or rolled back the table.
        let first = table_files.partition_point(|table_file| table_file.end <= file.start);
        for table_file in table_files[first..].iter().take_while(|table_file| table_file.start < file.end) {
            if context.store.size(&table_file.uri).await? == Some(table_file.size_bytes) {
                continue;
            }
            if table_file.uri != file.uri || !path.metadata().is_ok_and(|found| found.len() == table_file.size_bytes) {
                let reason =
                    format!("the object is missing or truncated, so the local file {} is kept", path.display());
                return Err(TableError::Corrupt { uri: table_file.uri.clone(), reason }.into());
            }
            context.store.upload(path, &file.uri).await?;
            tracing::warn!(stream = stream.name, file = file.uri, "uploaded a missing or truncated table file again");
        }
    }
    Ok(())
}

async fn unpublish_lost_files(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    table: Option<&mut IcebergTable>,
) -> Result<(), MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let Some(published) = view.files.iter().rev().find(|file| file.published).map(|file| file.end) else {
        return Ok(());
    };
    let extent = match table {
        Some(table) => table.extent().await?,
        None => None,
    };
    let end = extent.map_or(i64::MIN, |(_, end)| end);
    if end >= published {
        return Ok(());
    }
    let missing: Vec<_> = view.files.iter().filter(|file| file.published && file.end > end).cloned().collect();
    let (worker, lake) = (Arc::clone(stream), Arc::clone(context));
    let (recoverable, lost) = run_blocking(move || {
        // Do not count a file that the Iceberg table lacks as lost if all its rows were erased.
        let missing = lake.read_journal(|reader| {
            let mut with_rows = Vec::new();
            for file in missing {
                let start = file.start.max(end);
                if reader.skipped_between(worker.id, start, file.end)? < file.end.abs_diff(start) {
                    with_rows.push(file);
                }
            }
            Ok(with_rows)
        })?;
        let (mut recoverable, mut lost) = (Vec::new(), None);
        for file in missing {
            match file.path.as_deref().filter(|path| file.start >= end && path.exists()) {
                Some(path) => recoverable
                    .push((file.start, read_data_file(ParquetSource::from_path(path)?, &worker.layout, &file.uri)?)),
                None => lost = Some((lost.map_or(file.start.max(end), |(from, _)| from), file.end)),
            }
        }
        Ok((recoverable, lost))
    })
    .await?;
    if !recoverable.is_empty() {
        let view = context.catalog.mark_unpublished(stream.log, &recoverable)?;
        failpoint("republish: files marked unpublished");
        stream.shared.lake.update(&view_metrics(&view));
        // Schedule a rewrite of `holes.json` and the metadata copy: whatever deleted the table's files may have deleted
        // them too.
        stream.holes_dirty.set();
        stream.mark_metadata_dirty();
        let (table, files) = (&stream.location, recoverable.len());
        tracing::warn!(stream = stream.name, table, files, "table has lost published files; publishing them again");
    }
    match lost {
        Some((from, to)) => Err(MaintenanceError::TableLostRows { location: stream.location.clone(), from, to }),
        None => Ok(()),
    }
}
