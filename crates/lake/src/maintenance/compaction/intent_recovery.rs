//! Resolves write intents left by a crash or a failed compaction: each file is either recorded in the catalog or
//! deleted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamcast_proto::ErrorExt as _;
use streamcast_sys::{may_exist, now_us};
use streamcast_table::{DataFile, IcebergTable};

use crate::catalog::{FileOrigin, LogView, NewCatalogFile, WriteIntent};
use crate::maintenance::context::MaintenanceContext;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::{is_kept_for_recovery, remove_file_durably};
use crate::maintenance::gc::eviction::{LOCAL_DELETE_DELAY, deadline_us};
use crate::maintenance::pipeline::publishing::commit_options;
use crate::maintenance::stream_state::MaintainedStream;

/// Whether intent recovery may read the Iceberg table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IntentRecoveryMode {
    /// Read the table to resolve commits that are in doubt.
    CheckTable,
    /// Do not read the table. Intents that need it stay unresolved.
    LocalOnly,
}

/// Time for which the output of a failed merge is kept, because a request to a struggling store may still take effect.
const FAILED_MERGE_GRACE: Duration = Duration::from_secs(120);

/// Resolves the log's write intents from earlier processes and failed merges. Must precede any compaction, since the
/// table may have a merge that the catalog lacks. Returns false while a table commit may still take effect.
///
/// The caller holds `rewrite_lock`.
pub(crate) async fn recover_intents(
    context: &Arc<MaintenanceContext>,
    stream: &Arc<MaintainedStream>,
    mode: IntentRecoveryMode,
) -> Result<bool, MaintenanceError> {
    let mut resolved = true;
    if unresolved_intents(context, stream)?.is_empty() {
        return Ok(resolved);
    }
    // Holding both the table lock and `rewrite_lock` guarantees that no merge is running.
    let _table = stream.table.lock().await;
    for intent in unresolved_intents(context, stream)? {
        if mode == IntentRecoveryMode::CheckTable || (intent.file.is_none() && !may_be_in_table(stream, &intent)) {
            resolved &= resolve_intent(context, stream, &intent).await?;
        }
    }
    Ok(resolved)
}

/// Returns the intents to resolve: all from earlier processes, plus this process's compaction intents. Its own seal
/// intents may belong to a running seal.
pub(crate) fn unresolved_intents(
    context: &MaintenanceContext,
    stream: &MaintainedStream,
) -> Result<Vec<WriteIntent>, MaintenanceError> {
    let mut intents = context.catalog.intents()?;
    intents.retain(|intent| {
        intent.log == stream.log && (intent.from_previous_process || intent.tier == FileOrigin::Compacted)
    });
    Ok(intents)
}

/// Whether a local table may reference the file although its intent shows no commit. This happens if the data root is a
/// disk snapshot taken while the intent was pending.
pub(crate) fn may_be_in_table(stream: &MaintainedStream, intent: &WriteIntent) -> bool {
    intent.from_previous_process && stream.is_local() && may_exist(&intent.path)
}

/// Records in the catalog a file that replaced the offsets in `range` in the table. The local copy is kept if any input
/// is still in the local tier; others may have been evicted while the commit was in doubt.
pub(crate) fn record_replacement(
    context: &MaintenanceContext,
    stream: &MaintainedStream,
    range: (i64, i64),
    (file, origin, path): (DataFile, FileOrigin, &Path),
    grace: Duration,
) -> Result<Arc<LogView>, MaintenanceError> {
    let view = stream.view(&context.catalog)?;
    let mut replaced = view.files.iter().filter(|file| file.start < range.1 && file.end > range.0);
    let local = replaced.any(|file| file.local);
    let kept = local || stream.is_local();
    let new = NewCatalogFile { file, path: kept.then(|| path.to_owned()), tier: origin, local, published: true };
    let view = context.catalog.replace(stream.log, range, &[new], deadline_us(grace))?;
    if !kept {
        remove_file_durably(path)?;
        context.catalog.remove_intent(path)?;
    }
    Ok(view)
}

async fn resolve_intent(
    context: &Arc<MaintenanceContext>,
    stream: &Arc<MaintainedStream>,
    intent: &WriteIntent,
) -> Result<bool, MaintenanceError> {
    // Keep the intent while the volume is unmounted, or the file would reappear without it and look newer than the
    // catalog.
    context.store.check_available(&stream.location)?;
    if let Some(file) = &intent.file {
        // A described intent means a table commit may have been attempted; only the table shows whether it succeeded.
        let mut table = IcebergTable::open_for_write(&context.store, &stream.location, stream.owner.as_ref()).await?;
        let mut is_committed = table_has_file(table.as_mut(), &file.uri).await?;
        if !is_committed && !stream.is_local() {
            if !intent.from_previous_process
                && Duration::from_micros(now_us().abs_diff(intent.created_us)) < FAILED_MERGE_GRACE
            {
                return Ok(false);
            }
            // A request in flight can take effect at any later time, even after its process died. Commit a new version
            // to fence it, then check again.
            if let Some(table) = &mut table {
                table.fence(&commit_options(context, stream)).await?;
            }
            is_committed = table_has_file(table.as_mut(), &file.uri).await?;
        }
        let (start, end) = intent.range;
        let is_left_to_table = if is_committed {
            // Retention has removed the inputs from the catalog and is about to remove this file from the table.
            stream.view(&context.catalog)?.files.iter().all(|file| file.end <= start || file.start >= end)
        } else if let Some(table) = table.as_ref().filter(|table| table.check_owner(stream.owner.as_ref()).is_err()) {
            // A new owner may have replaced the file since, and keeps it for readers of older snapshots.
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
                // Tolerate credentials without delete permission. Failing would block all merges and purges, and each
                // retry would add a table version.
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
    // A file kept to recover missing rows is deleted later, as an orphan.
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
