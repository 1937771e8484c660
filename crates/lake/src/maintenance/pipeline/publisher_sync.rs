//! Publishes a stream's validator, exactly-once marks and idempotency receipts next to its tables, for a restore.

use std::sync::{Arc, PoisonError};

use streamcast_journal::{JournalError, JournalRowReader, PublisherState};
use streamcast_sys::now_us;

use super::metadata_sync;
use super::publishing::{has_backlog, next_commit};
use crate::maintenance::consistency::startup_check::check_before_metadata_write;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::metadata::PublisherFiles;

/// Number of receipts in a segment, and thus about the most that the state file holds.
const RECEIPTS_PER_SEGMENT: usize = 1024;

/// Time after its expiry by which a receipt is removed from an idle stream's files, in microseconds.
const EXPIRY_DELAY_US: i64 = 3_600_000_000;

/// The parts of a stream's publisher state that change without a table commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PublisherStateVersion {
    validator: Option<i64>,
    /// End of the last hole, which every erasure increases.
    last_hole: Option<i64>,
}

/// This process's cached view of a stream's published publisher state.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PublisherSyncStatus {
    version: Option<PublisherStateVersion>,
    /// Whether the files are known to hold no marks, receipts or loads.
    has_no_entries: bool,
    /// Time at which an expired receipt must be removed, in Unix microseconds.
    expiry_due_us: Option<i64>,
}

/// Publishes the state if the validator changed, rows were erased or receipts expired. A stream that has no state
/// causes no I/O outside the journal.
pub(crate) async fn sync_if_changed(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let status = *stream.publisher_sync.lock().unwrap_or_else(PoisonError::into_inner);
    let version = context.read_journal(|reader| Ok(read_version(reader, stream.id)?))?;
    if status.version == Some(version) && status.expiry_due_us.is_none_or(|due_us| now_us() < due_us) {
        return Ok(());
    }
    if status.expiry_due_us.is_none() && version.validator.is_none() && !read(context, stream, has_entries).await? {
        stream.publisher_sync.lock().unwrap_or_else(PoisonError::into_inner).version = Some(version);
        return Ok(());
    }
    sync(context, stream).await
}

/// Publishes the state, and replaces any that a former owner left.
pub(crate) async fn sync(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let _table = stream.table.lock().await;
    sync_before_commit(context, stream).await
}

/// Publishes the state for the table as it is, and as it will be after the next commit. The caller holds the table
/// lock.
pub(crate) async fn sync_before_commit(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let status = *stream.publisher_sync.lock().unwrap_or_else(PoisonError::into_inner);
    let version = context.read_journal(|reader| Ok(read_version(reader, stream.id)?))?;
    if status.has_no_entries && status.version == Some(version) && !read(context, stream, has_entries).await? {
        return Ok(());
    }
    let view = stream.view(&context.catalog)?;
    // An earlier commit with an unknown outcome may have added the first few of these files.
    let ends: Vec<i64> = [view.published_end].into_iter().chain(next_commit(&view).map(|file| file.end)).collect();
    let receipts_end = ends.last().copied().filter(|_| has_backlog(&view)).unwrap_or(i64::MAX);
    let published = stream.location.strip_suffix(stream.log_name.as_str()).unwrap_or_default().trim_end_matches('/');
    let files = PublisherFiles::new(&context.store, &stream.name, &stream.stream_id, published);
    let stored = files.read().await.map_err(MaintenanceError::metadata)?;
    let (mut state, now_us) = (stored.state.clone(), now_us());
    state.segments.retain(|segment| segment.kept_until_us > now_us);
    let has_expired_segments = state.segments.len() < stored.state.segments.len();
    let mut is_owner_checked = false;
    let from = loop {
        let offsets = state.segments.last().map_or(i64::MIN, |last| last.end_offset)..view.published_end;
        let from = offsets.start;
        let full = read(context, stream, move |reader, id| reader.receipts(id, offsets, RECEIPTS_PER_SEGMENT, now_us));
        let full = full.await?;
        if full.len() < RECEIPTS_PER_SEGMENT || full.last().is_some_and(|last| last.end_offset() > view.published_end) {
            break from;
        }
        if !std::mem::replace(&mut is_owner_checked, true) {
            check_may_write(context, stream).await?;
        }
        state.segments.push(files.write_segment(&full).await.map_err(MaintenanceError::metadata)?);
    };
    state.recent = read(context, stream, move |reader, id| {
        let receipts = reader.receipts(id, from..receipts_end, usize::MAX, now_us)?;
        let (loads, view) = (reader.exported_loads(id)?, reader.exported_view(id, false)?);
        Ok(PublisherState { validator: reader.validator(id)?, marks: reader.marks(id, &ends)?, receipts, loads, view })
    })
    .await?;
    if state != stored.state {
        check_may_write(context, stream).await?;
        if has_expired_segments {
            files.delete_segments_except(&state.segments).await.map_err(MaintenanceError::metadata)?;
        }
        files.replace(&stored, &state).await.map_err(MaintenanceError::metadata)?;
    }
    let expiries = state.segments.iter().map(|segment| segment.kept_until_us);
    let first_expiry_us = expiries.chain(state.recent.receipts.iter().map(|receipt| receipt.kept_until_us)).min();
    *stream.publisher_sync.lock().unwrap_or_else(PoisonError::into_inner) = PublisherSyncStatus {
        version: Some(version),
        has_no_entries: state.recent.marks.is_empty() && state.recent.loads.is_empty() && first_expiry_us.is_none(),
        expiry_due_us: first_expiry_us.map(|at_us| at_us.saturating_add(EXPIRY_DELAY_US)),
    };
    Ok(())
}

/// Checks that this data root owns the stream. Call this after reading the state file, so that the compare-and-swap
/// fails if a new owner has written it since.
async fn check_may_write(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    stream.check_directory_mounted(context)?;
    // The metadata copy reserves the location for this stream, and lets its deletion remove the files.
    metadata_sync::sync_copy_before_table(context, stream).await?;
    check_before_metadata_write(context, stream).await
}

fn read_version(reader: &JournalRowReader, stream: u32) -> Result<PublisherStateVersion, JournalError> {
    let validator = reader.validator(stream)?.map(|validator| validator.version);
    Ok(PublisherStateVersion { validator, last_hole: reader.last_hole(stream)? })
}

fn has_entries(reader: &JournalRowReader, stream: u32) -> Result<bool, JournalError> {
    Ok(!reader.receipts(stream, i64::MIN..i64::MAX, 1, now_us())?.is_empty()
        || !reader.marks(stream, &[])?.is_empty()
        || !reader.loads(stream, i64::MIN)?.is_empty()
        || reader.view_definition(stream)?.is_some())
}

/// Runs a journal query for the stream on the blocking pool.
async fn read<T: Send + 'static>(
    context: &Arc<SharedMaintenanceResources>,
    stream: &StreamMaintenanceState,
    query: impl FnOnce(&JournalRowReader, u32) -> Result<T, JournalError> + Send + 'static,
) -> Result<T, MaintenanceError> {
    let (context, id) = (Arc::clone(context), stream.id);
    run_blocking(move || context.read_journal(|reader| Ok(query(reader, id)?))).await
}
