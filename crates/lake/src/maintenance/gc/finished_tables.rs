//! Garbage collection for finished logs: expires their snapshots and removes orphan files. A fully collected table gets
//! a `cleared` property, after which only its metadata is read, once per process.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::failpoint;
use streamcast_table::{FinishedLogMetadata, IcebergTable};

use super::cleanup::{
    ORPHAN_MIN_AGE, empty_trash, expire_snapshots, files_kept_for_recovery, sweep_local, sweep_table,
};
use crate::maintenance::compaction::intent_recovery::{WriteIntentRecoveryScope, recover_intents};
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::erasure::finished_logs::open_finished_log;
use crate::maintenance::erasure::purging::remove_emptied_files;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::maintenance::stream_table::remove_copies_of_replaced_files;
use crate::metadata::MetadataStore;

/// Collects garbage in the stream's finished logs, including the last log of a retired stream. Errors are logged and
/// retried on the next pass.
pub(crate) async fn collect_garbage(context: &Arc<SharedMaintenanceResources>, stream: &Arc<StreamMaintenanceState>) {
    if let Err(error) = collect_all(context, stream, ORPHAN_MIN_AGE).await {
        tracing::warn!(
            stream = stream.name,
            error = %error.coded(),
            help = error.help_text(),
            "garbage collection of finished logs failed; will retry"
        );
    }
}

/// Collects garbage in all finished logs. A log is complete only when its table has been unchanged for `min_age`,
/// because younger files may still be being written.
pub(crate) async fn collect_all(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    min_age: Duration,
) -> Result<(), MaintenanceError> {
    // Also delete the trashed files that are due; if background maintenance is disabled for the stream, no other task
    // does.
    empty_trash(context, &stream.domain).await?;
    let current =
        MetadataStore::new(&context.root, &stream.name, None).current().await.map_err(MaintenanceError::metadata)?;
    let Some(metadata) = current.map(|current| current.metadata) else { return Ok(()) };
    let last = metadata.retirement.is_some().then_some((&stream.log_name, None));
    let mut failed = None;
    for (name, log) in metadata.sealed_logs.iter().map(|log| (&log.name, Some(log))).chain(last) {
        if stream.stopped.load(Relaxed) {
            break;
        }
        if stream.collected_logs().contains(name) {
            continue;
        }
        match collect_log(context, stream, log, min_age).await {
            Ok(true) => drop(stream.collected_logs().insert(name.clone())),
            Ok(false) => {}
            // Stop collecting garbage on a transient error, because the stream's other logs most likely use the same
            // store and would fail too.
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => failed = Some(error),
        }
    }
    remove_copies_of_replaced_files(context, stream).await?;
    failed.map_or(Ok(()), Err)
}

/// Collects garbage in the log `sealed`, or in the last log if `None`. Returns whether this process can skip the log
/// from now on.
async fn collect_log(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    sealed: Option<&FinishedLogMetadata>,
    min_age: Duration,
) -> Result<bool, MaintenanceError> {
    // Hold `rewrite_lock`, so that retention cannot truncate the finished log's table during garbage collection.
    let _rewrite_guard = stream.rewrite_lock.lock().await;
    let location = sealed.map_or_else(|| stream.location.clone(), FinishedLogMetadata::table);
    let Some(mut table) = IcebergTable::open_for_write(&context.store, &location, stream.owner.as_ref()).await? else {
        return Ok(true);
    };
    if table.is_cleared() {
        return Ok(true);
    }
    // Postpone garbage collection until the Iceberg table's last change is older than the snapshot retention period, so
    // that all old snapshots expire in one commit.
    let unchanged = table.unchanged_for().await?;
    let retention = stream.settings.snapshot_retention;
    let is_last = unchanged > retention.max(min_age);
    if !is_last && (unchanged <= retention || table.snapshot_count() <= 1) && !table.has_future_timestamp().await? {
        return Ok(false);
    }
    let log = match sealed {
        Some(sealed) => open_finished_log(context, stream, sealed).await?,
        None => Arc::clone(stream),
    };
    // Resolve interrupted purges before expiring snapshots, or the catalog could still list a file after the last
    // snapshot that references it is gone.
    if !recover_intents(context, &log, WriteIntentRecoveryScope::CheckTable).await? {
        return Ok(false);
    }
    remove_emptied_files(context, &log).await?;
    if !expire_snapshots(context, &log).await? {
        return Ok(false);
    }
    if is_last {
        sweep_local(context, &log, min_age, false).await?;
        while sweep_table(context, &log, false).await?.is_truncated {}
        // Do not set the table's `cleared` property while an Iceberg tag or a missing file prevents deleting garbage.
        // Removing the tag or restoring the file creates no snapshot that would reset the property, so the next startup
        // must check again.
        if table.is_expiry_blocked()? || !files_kept_for_recovery(context, &log).await?.is_empty() {
            return Ok(true);
        }
        failpoint("gc: finished log collected");
        table.set_cleared(stream.owner.as_ref()).await?;
    }
    Ok(is_last)
}
