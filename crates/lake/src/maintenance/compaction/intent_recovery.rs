//! Resolves write intents left by a crash or a failed compaction: each file is either recorded in the catalog or
//! deleted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::{may_exist, now_us};
use streamcast_table::{DataFile, IcebergTable};

use crate::catalog::{FileWriteIntent, LogFileListView, NewParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::{is_kept_for_recovery, remove_file_durably};
use crate::maintenance::gc::eviction::{LOCAL_DELETE_DELAY, deadline_us};
use crate::maintenance::pipeline::publishing::commit_options;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Whether recovery of interrupted compactions and purges may read the Iceberg table, or only the local disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteIntentRecoveryScope {
    /// Read the Iceberg table to find out whether an interrupted compaction or purge was committed.
    CheckTable,
    /// Do not read the Iceberg table. Write intents whose table commit has an unknown outcome stay unresolved.
    LocalOnly,
}

/// Time for which the output of a failed merge is kept, because a request to a struggling store may still take effect.
const FAILED_MERGE_GRACE: Duration = Duration::from_secs(120);

/// Resolves the log's write intents from earlier processes and failed merges. Must precede any compaction, since the
/// table may have a merge that the catalog lacks. Returns false while a table commit may still take effect.
///
/// The caller holds `rewrite_lock`.
pub(crate) async fn recover_intents(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    mode: WriteIntentRecoveryScope,
) -> Result<bool, MaintenanceError> {
    let mut resolved = true;
    if unresolved_intents(context, stream)?.is_empty() {
        return Ok(resolved);
    }
    // Take the Iceberg table's lock in addition to `rewrite_lock`, so that no compaction is running while its write
    // intent is resolved.
    let _table = stream.table.lock().await;
    for intent in unresolved_intents(context, stream)? {
        if mode == WriteIntentRecoveryScope::CheckTable || (intent.file.is_none() && !may_be_in_table(stream, &intent))
        {
            resolved &= resolve_intent(context, stream, &intent).await?;
        }
    }
    Ok(resolved)
}

/// Returns the log's write intents that need recovery: all left by earlier processes, plus those of this process's
/// compactions. This process's seal intents are excluded, since the seal may still be running.
pub(crate) fn unresolved_intents(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<Vec<FileWriteIntent>, MaintenanceError> {
    let mut intents = context.catalog.intents()?;
    intents.retain(|intent| {
        intent.log == stream.log && (intent.from_previous_process || intent.tier == ParquetFileOrigin::Compacted)
    });
    Ok(intents)
}

/// Whether a local Iceberg table may reference a Parquet file although the file's write intent records no commit
/// attempt. This happens if the data root was restored from a disk snapshot taken while the file was being written.
pub(crate) fn may_be_in_table(stream: &StreamMaintenanceState, intent: &FileWriteIntent) -> bool {
    intent.from_previous_process && stream.is_local() && may_exist(&intent.path)
}

/// Replaces the inputs of a compaction or purge (the offsets in `range`) with its output file in the catalog, after the
/// Iceberg commit has succeeded. The output's local copy is kept if any input was still in the local tier.
pub(crate) fn record_replacement(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    range: (i64, i64),
    (file, origin, path): (DataFile, ParquetFileOrigin, &Path),
    grace: Duration,
) -> Result<Arc<LogFileListView>, MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let mut replaced = view.files.iter().filter(|file| file.start < range.1 && file.end > range.0);
    let local = replaced.any(|file| file.local);
    let kept = local || stream.is_local();
    let new = NewParquetFileEntry { file, path: kept.then(|| path.to_owned()), tier: origin, local, published: true };
    let view = context.catalog.replace(stream.log, range, &[new], deadline_us(grace))?;
    if !kept {
        remove_file_durably(path)?;
        context.catalog.remove_intent(path)?;
    }
    Ok(view)
}

async fn resolve_intent(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    intent: &FileWriteIntent,
) -> Result<bool, MaintenanceError> {
    // Keep the write intent while the table's volume is unmounted. Otherwise its file would reappear unrecorded after
    // the mount, and the catalog would look outdated.
    context.store.check_available(&stream.location)?;
    if let Some(file) = &intent.file {
        // The write intent has file statistics, which are stored just before an Iceberg commit is attempted. Read the
        // table to find out whether that commit succeeded.
        let mut table = IcebergTable::open_for_write(&context.store, &stream.location, stream.owner.as_ref()).await?;
        let mut is_committed = table_has_file(table.as_mut(), &file.uri).await?;
        if !is_committed && !stream.is_local() {
            if !intent.from_previous_process
                && Duration::from_micros(now_us().abs_diff(intent.created_us)) < FAILED_MERGE_GRACE
            {
                return Ok(false);
            }
            // An in-flight commit request to the object store can take effect at any later time, even after its process
            // died. Commit a new table version to fence it, then check the table again.
            if let Some(table) = &mut table {
                table.fence(&commit_options(stream)).await?;
            }
            is_committed = table_has_file(table.as_mut(), &file.uri).await?;
        }
        let (start, end) = intent.range;
        let is_left_to_table = if is_committed {
            // Do not add the compaction's output to the catalog if its inputs are no longer there: retention has
            // expired them and will remove the output from the Iceberg table too.
            stream.view(&context.catalog)?.files.iter().all(|file| file.end <= start || file.start >= end)
        } else if let Some(table) = table.as_ref().filter(|table| table.check_owner(stream.owner.as_ref()).is_err()) {
            // Another data root now owns the Iceberg table. Do not delete the compaction's output while any snapshot of
            // that table references it.
            table.refers_to(&file.uri).await?
        } else {
            false
        };
        if is_left_to_table {
            if !stream.is_local() {
                remove_file_durably(&intent.path)?;
            }
            context.catalog.remove_intent(&intent.path)?;
            return Ok(true);
        }
        if is_committed {
            record_replacement(
                context,
                stream,
                intent.range,
                (file.clone(), intent.tier, &intent.path),
                LOCAL_DELETE_DELAY,
            )?;
            tracing::info!(stream = stream.name, file = file.uri, "completed an interrupted compaction");
            return Ok(true);
        }
        if !stream.is_local() {
            match context.store.delete(&file.uri).await {
                // Only warn if the uncommitted file cannot be deleted, since the object store credentials may lack that
                // permission. Failing would block all compactions and purges, and each retry would add a table version.
                Err(error) if table.is_some() => {
                    tracing::warn!(
                        stream = stream.name,
                        error = %error.coded(),
                        help = error.help_text(),
                        "cannot delete an uncommitted file; leaving it to orphan removal"
                    );
                }
                deleted => deleted?,
            }
        }
    } else if may_be_in_table(stream, intent) {
        let mut table = IcebergTable::open_for_read(&context.store, &stream.location).await?;
        if table_has_file(table.as_mut(), &stream.uri(intent.tier, &intent.path)).await? {
            context.catalog.remove_intent(&intent.path)?;
            return Ok(true);
        }
    }
    let recorded = stream.view(&context.catalog)?.files.iter().any(|file| file.path.as_ref() == Some(&intent.path));
    // Keep the leftover file if it may hold the only copy of a missing file's rows. Orphan file removal deletes it
    // later.
    if !recorded && !is_kept_for_recovery(context, stream, &intent.path).await? {
        remove_file_durably(&intent.path)?;
        tracing::info!(stream = stream.name, path = %intent.path.display(), "deleted a leftover file");
    }
    context.catalog.remove_intent(&intent.path)?;
    Ok(true)
}

async fn table_has_file(table: Option<&mut IcebergTable>, uri: &str) -> Result<bool, MaintenanceError> {
    let Some(table) = table else { return Ok(false) };
    Ok(table.files().await?.iter().any(|file| file.uri == uri))
}
