//! Lets a client wait until its rows are in the Iceberg table, where they survive the loss of this machine.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::{metadata_sync, publishing, sealing};
use crate::boxed::boxed;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;

/// Delay before retrying a failed flush.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Waits until the stream's rows below `end`, which must be in the journal, are published, or until `deadline`. Callers
/// that arrive during a flush share the next one.
pub(crate) async fn wait_until_published(
    context: Arc<SharedMaintenanceResources>,
    stream: Arc<StreamMaintenanceState>,
    end: i64,
    deadline: Instant,
) -> Result<(), MaintenanceError> {
    let mut last_error = None;
    loop {
        let timed_out = || MaintenanceError::PublishTimeout { stream: stream.name.clone() };
        let Ok(guard) = timeout_at(deadline, Arc::clone(&stream.awaited_flush_lock).lock_owned()).await else {
            return Err(last_error.unwrap_or_else(timed_out));
        };
        // Report the rows as published only if the stream metadata next to the tables is up to date too, because a
        // restore needs it to find them.
        if stream.view(&context.catalog)?.published_end >= end && !stream.metadata_dirty.is_set() {
            return Ok(());
        }
        match timeout_at(deadline, spawn_flush(&context, &stream, end, guard)).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(Ok(Err(error))) => last_error = Some(error),
            // The flush task ended without a result, because it panicked or the stream was unregistered. Retry unless
            // the stream has stopped.
            Ok(Err(_)) => {
                last_error = Some(timed_out());
                if !stream.stopped.load(SeqCst) {
                    sleep(RETRY_DELAY).await;
                }
            }
            Err(_) => return Err(last_error.unwrap_or_else(timed_out)),
        }
        if stream.stopped.load(SeqCst) {
            return Err(last_error.unwrap_or_else(timed_out));
        }
    }
}

/// Spawns the flush as a task of the stream, so that it finishes even if the caller times out.
pub(crate) fn spawn_flush(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    end: i64,
    guard: OwnedMutexGuard<()>,
) -> oneshot::Receiver<Result<(), MaintenanceError>> {
    let (sender, receiver) = oneshot::channel();
    let mut flush_task = stream.awaited_flush_task.lock().unwrap_or_else(PoisonError::into_inner);
    // Unregistering a stream sets `stopped` before it takes the flush task's join handle, so no flush task is spawned
    // without being joined.
    if !stream.stopped.load(SeqCst) {
        let (context, domain, stream) = (Arc::clone(context), &stream.domain, Arc::clone(stream));
        *flush_task = Some(domain.spawn(async move {
            let result = boxed(flush_through(&context, &stream, end)).await;
            let failed = result.is_err();
            // Ignore a send error: the caller may have timed out and dropped the receiver.
            let _ = sender.send(result);
            if failed {
                sleep(RETRY_DELAY).await;
            }
            drop(guard);
        }));
    }
    receiver
}

/// Seals and publishes all current rows, at least up to `end`, and syncs the metadata copy. Later rows are left to the
/// next flush, or a fast publisher would keep this one running forever.
async fn flush_through(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    end: i64,
) -> Result<(), MaintenanceError> {
    metadata_sync::sync_metadata(context, stream).await?;
    sealing::seal_all(context, stream, end.max(stream.shared.end_offset.load(SeqCst)), true).await?;
    publishing::publish(context, stream).await?;
    // Sync the stream metadata again: if publishing had to recreate a deleted table, the metadata copy next to it may
    // be gone too.
    metadata_sync::sync_metadata(context, stream).await
}
