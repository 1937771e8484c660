//! Keeps the metadata copy and `holes.json` next to the tables up to date, so that a restore sees all logs and
//! erasures.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::now_us;
use streamcast_table::OffsetHolesFile;

use crate::boxed::boxed;
use crate::lifecycle::mark_finished_table;
use crate::maintenance::compaction::intent_recovery::{WriteIntentRecoveryScope, recover_intents};
use crate::maintenance::consistency::startup_check::check_before_metadata_write;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// If the metadata is flagged dirty: syncs the metadata copy, recovers write intents in the bucket and marks finished
/// tables. Startup defers this work so that it does not wait for a bucket.
pub(crate) async fn sync_metadata(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if !stream.metadata_dirty.is_set() {
        return Ok(());
    }
    let ticket = stream.metadata_dirty.begin_work();
    // Hold `rewrite_lock`, so that retention cannot commit stream metadata during the sync.
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    match sync_copy(context, stream).await {
        // Another data root now owns the Iceberg table, so treat the metadata sync as done. With no metadata copy to
        // update, all that remained was marking a finished table as retired, which is left to the new owner.
        Err(error) if error.is_fenced() && !stream.has_copy => {
            stream.metadata_dirty.complete(&ticket);
            return Ok(());
        }
        completed => completed?,
    }
    // Recover interrupted compactions and purges only for a table in a bucket. For a local table this was done when the
    // stream was registered.
    if !stream.is_local() {
        recover_intents(context, stream, WriteIntentRecoveryScope::CheckTable).await?;
    }
    if let Some(current) =
        context.storage().metadata_store(&stream.name).current().await.map_err(MaintenanceError::metadata)?
    {
        mark_finished_table(&context.store, &current.metadata, now_us())
            .await
            .map_err(MaintenanceError::finished_log)?;
    }
    stream.metadata_dirty.complete(&ticket);
    Ok(())
}

async fn sync_copy(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    // The check below passes while the volume is unmounted. Mounting it before the write would let a stale data root
    // overwrite the copy.
    if stream.is_local() && !stream.is_verified() {
        context.store.check_available(&stream.location)?;
    }
    check_before_metadata_write(context, stream).await?;
    let limits = stream.bucket().map(|bucket| context.bucket_limits(bucket));
    let _permit = OptionFuture::from(limits.as_ref().map(|limits| limits.metadata_syncs.acquire())).await;
    context.storage().metadata_store(&stream.name).sync_copies().await.map_err(MaintenanceError::metadata)
}

/// Syncs the metadata copy before a log's table is created. A restore reads the copy, and would miss the rows of a log
/// it does not list.
pub(crate) async fn sync_copy_before_table(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if stream.metadata_dirty.is_set() { boxed(sync_copy(context, stream)).await } else { Ok(()) }
}

/// Syncs a local metadata copy, which can miss any change because publishing continues when the copy cannot be written.
pub(crate) async fn sync_local_copy(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    if stream.has_copy && stream.is_local() { sync_copy(context, stream).await } else { Ok(()) }
}

/// Writes `holes.json` if the journal has new holes or the file may be missing.
pub(crate) async fn publish_holes(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let id = stream.id;
    let mut published = stream.holes_published.lock().await;
    let Some(last) = context.read_journal(|reader| Ok(reader.last_hole(id)?))? else { return Ok(()) };
    if *published == last && !stream.holes_dirty.is_set() {
        return Ok(());
    }
    let ticket = stream.holes_dirty.begin_work();
    check_before_metadata_write(context, stream).await?;
    let metadata_store = context.storage().metadata_store(&stream.name);
    let Some(current) = metadata_store.current().await.map_err(MaintenanceError::metadata)? else { return Ok(()) };
    let worker = Arc::clone(context);
    let (holes, erasures) = run_blocking(move || worker.read_journal(|reader| Ok(reader.holes(id)?))).await?;
    context.wait_until_replicated().await?;
    let holes = OffsetHolesFile { stream_id: current.metadata.stream_id.clone(), holes, erasures };
    metadata_store.write_holes(&current.metadata, &holes).await.map_err(MaintenanceError::metadata)?;
    *published = last;
    stream.holes_dirty.complete(&ticket);
    if let Err(error) = sync_local_copy(context, stream).await {
        tracing::warn!(
            stream = stream.name,
            error = %error.coded(),
            help = error.help_text(),
            "cannot write holes to the metadata copy; will retry"
        );
    }
    Ok(())
}
