//! Checks the ownership records of registered streams, and refuses the rows of a stream that this data root has lost.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::OptionFuture;
use streamcast_journal::was_copied_before_upgrade;
use streamcast_proto::{DiagnosticDisplayExt as _, JournalStreamMetadata};
use streamcast_table::StreamMetadata;
use tokio::sync::watch;

use super::startup_check::open_and_verify;
use crate::TableLocations as _;
use crate::boxed::boxed;
use crate::catalog::ClaimNote;
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::ownership::LocalClaim;

/// Interval between checks of an ownership record outside the data root.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which an ownership record counts as unreachable.
pub(crate) const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of intervals within which every stream without new rows is checked.
const IDLE_INTERVALS: usize = 3;

/// Bounds of the number of such checks per interval. The maximum limits the request rate to a bucket.
const MIN_IDLE_CHECKS: usize = 32;
const MAX_IDLE_CHECKS: usize = 512;

/// Name of the ownership check in the stream's status.
const OWNERSHIP_TASK: &str = "ownership";

/// Ownership state of a registered stream.
pub(crate) struct StreamOwnership {
    /// The claim as of the registration.
    pub claim: LocalClaim,
    /// URI of the directory that holds the record.
    prefix: String,
    note: Mutex<ClaimNote>,
    /// The stream's end offset at its last periodic check.
    checked_end: AtomicI64,
    is_checking: AtomicBool,
}

/// Whether the data root is a copy of the one that last wrote the stream.
pub(crate) fn is_copy(
    context: &SharedMaintenanceResources,
    record: &JournalStreamMetadata,
    metadata: &StreamMetadata,
) -> bool {
    match metadata.owner.as_ref().filter(|owner| !owner.holder.is_empty()) {
        Some(owner) => owner.holder != context.this_root().holder,
        None => was_copied_before_upgrade(&context.root, record),
    }
}

/// Collects the data root's knowledge of a stream. May block on the table directory.
pub(crate) fn local_claim(
    context: &SharedMaintenanceResources,
    record: &JournalStreamMetadata,
    metadata: &StreamMetadata,
    note: ClaimNote,
) -> LocalClaim {
    LocalClaim {
        stream: record.name.clone(),
        stream_id: record.stream_id.clone(),
        owner: metadata.owner.clone().unwrap_or_default(),
        end: note.unverified_end.unwrap_or(i64::MAX).min(record.end_offset),
        is_copy: is_copy(context, record, metadata),
        may_be_released: note.released_end == Some(record.end_offset),
        is_external: metadata.has_external_record(&context.root),
    }
}

impl StreamOwnership {
    pub(crate) fn new(
        context: &SharedMaintenanceResources,
        record: &JournalStreamMetadata,
        metadata: &StreamMetadata,
    ) -> Result<Self, MaintenanceError> {
        let note = context.catalog.claim_note(&record.stream_id)?;
        let claim = local_claim(context, record, metadata, note);
        Ok(Self {
            prefix: metadata.ownership_prefix(),
            note: Mutex::new(ClaimNote { released_end: note.released_end.filter(|_| claim.may_be_released), ..note }),
            checked_end: AtomicI64::new(record.end_offset),
            is_checking: AtomicBool::new(false),
            claim,
        })
    }

    fn note(&self) -> MutexGuard<'_, ClaimNote> {
        self.note.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Changes the stream's note, stores it, and refuses or admits rows accordingly.
pub(crate) fn update_note(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    change: impl FnOnce(&mut ClaimNote),
) {
    let Some(ownership) = &stream.ownership else { return };
    let mut note = ownership.note();
    let before = *note;
    change(&mut note);
    stream.shared.status.update(|status| status.is_fenced = note.is_lost || note.released_end.is_some());
    if *note != before
        && let Err(error) = context.catalog.set_claim_notes(&[(&stream.stream_id, *note)])
    {
        tracing::warn!(stream = stream.name, error = %error.coded(), "cannot store the result of an ownership check");
    }
}

/// Takes the stream out of service for publishers if `error` shows that this data root may not write it. A later
/// complete check that passes puts it back.
pub(crate) fn fence_if_lost(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    error: &MaintenanceError,
) {
    if !error.is_fenced() && !error.is_stale_data_root() {
        return;
    }
    let end = stream.mark_unverified();
    if context.jobs.get().is_some() || stream.has_tasks() {
        if !stream.shared.lake.is_failing(OWNERSHIP_TASK) {
            tracing::error!(
                stream = stream.name,
                error = %error.coded(),
                help = error.help_text(),
                "this broker may not write the stream and refuses its publishers"
            );
        }
        stream.shared.lake.record_failure(OWNERSHIP_TASK, error.coded().to_string());
    }
    // Only rows accepted by a running broker could hide the finding from the next startup.
    let unverified_end = context.stream(stream.id).map(|_| end);
    update_note(context, stream, |note| {
        (note.is_lost, note.unverified_end) = (true, note.unverified_end.or(unverified_end));
    });
}

/// Records that the data root has passed all checks against the record and the tables.
pub(crate) fn mark_verified(context: &SharedMaintenanceResources, stream: &StreamMaintenanceState) {
    stream.mark_verified();
    stream.shared.lake.record_success(OWNERSHIP_TASK);
    update_note(context, stream, |note| (note.is_lost, note.unverified_end) = (false, None));
}

/// Reads the ownership record and checks that this data root owns the stream. Makes a released record active.
///
/// # Errors
/// Fails if the stream is fenced, the data root is stale or a copy, or the record is unreachable or corrupt.
pub(crate) async fn confirm_ownership(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    let Some(ownership) = &stream.ownership else { return Ok(()) };
    context.store.check_available(&stream.location)?;
    let may_be_released = ownership.note().released_end.is_some();
    let claim = LocalClaim { end: stream.trusted_end(), may_be_released, ..ownership.claim.clone() };
    let metadata_store = context.storage().metadata_store(&stream.name);
    let record = metadata_store.ownership_at(&ownership.prefix).map_err(MaintenanceError::metadata)?;
    let confirmed = boxed(claim.confirm(&record, &context.this_root())).await.map_err(MaintenanceError::metadata);
    confirmed.inspect_err(|error| fence_if_lost(context, stream, error))?;
    if may_be_released {
        update_note(context, stream, |note| note.released_end = None);
    }
    Ok(())
}

/// Returns how many of `count` streams are checked per interval even without new rows. They take turns.
fn idle_checks(count: usize) -> usize {
    count.div_ceil(IDLE_INTERVALS).clamp(MIN_IDLE_CHECKS, MAX_IDLE_CHECKS)
}

/// Checks the ownership records outside the data root until `stop` is set. A stream that gets rows is checked at every
/// interval. A record inside the data root is checked before each seal instead, because a restore refuses a data root
/// that is in use.
pub(crate) async fn watch_ownership(context: Arc<SharedMaintenanceResources>, mut stop: watch::Receiver<bool>) {
    let mut turn = 0;
    while tokio::time::timeout(CHECK_INTERVAL, stop.wait_for(|stop| *stop)).await.is_err() {
        let is_watched = |stream: &&Arc<StreamMaintenanceState>| {
            let is_external = stream.ownership.as_ref().is_some_and(|ownership| ownership.claim.is_external);
            stream.has_tasks() && (is_external || stream.shared.status.get().is_fenced)
        };
        let watched: Vec<_> = {
            let streams = context.streams.read().unwrap_or_else(PoisonError::into_inner);
            streams.values().filter(is_watched).cloned().collect()
        };
        let count = watched.len().max(1);
        let idle_checks = idle_checks(count);
        turn = (turn + idle_checks) % count;
        for (index, stream) in watched.into_iter().enumerate() {
            let Some(ownership) = &stream.ownership else { continue };
            let end = stream.shared.end_offset.load(Relaxed);
            let is_due = ownership.checked_end.load(Relaxed) != end || (index + turn) % count < idle_checks;
            if is_due && !ownership.is_checking.swap(true, SeqCst) {
                stream.domain.spawn(check_once(Arc::clone(&context), Arc::clone(&stream), end));
            }
        }
    }
}

async fn check_once(context: Arc<SharedMaintenanceResources>, stream: Arc<StreamMaintenanceState>, end: i64) {
    let Some(ownership) = &stream.ownership else { return };
    let limits = stream.bucket().map(|bucket| context.bucket_limits(bucket));
    let _permit = OptionFuture::from(limits.as_ref().map(|limits| limits.ownership_checks.acquire())).await;
    let check = async {
        if stream.stopped.load(SeqCst) {
            return Ok(());
        }
        confirm_ownership(&context, &stream).await?;
        if stream.is_verified() { Ok(()) } else { open_and_verify(&context, &stream).await }
    };
    // A hung directory blocks this check even if the stream has nothing to publish, and must be noticed.
    context.pending_passes.begin(stream.id, OWNERSHIP_TASK);
    // An unreachable record does not stop the stream. Publishing reports the outage.
    if let Ok(Ok(())) = tokio::time::timeout(RECORD_TIMEOUT, boxed(check)).await {
        ownership.checked_end.store(end, Relaxed);
    }
    context.pending_passes.end(stream.id, OWNERSHIP_TASK);
    ownership.is_checking.store(false, SeqCst);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_1536_idle_streams_are_checked_within_six_seconds() {
        for count in 1..=1536 {
            let intervals = usize::div_ceil(count, idle_checks(count));
            assert!(CHECK_INTERVAL * intervals as u32 <= Duration::from_secs(6), "{count} streams");
        }
        assert_eq!(idle_checks(100_000), MAX_IDLE_CHECKS);
    }
}
