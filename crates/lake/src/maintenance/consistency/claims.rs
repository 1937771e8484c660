//! Claims a data root's streams before they are served, and releases them at shutdown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use streamcast_journal::{Command, DataLossRepairPlan, JournalAccess};
use streamcast_proto::{
    DiagnosticDisplayExt as _, EmptyOffsetRange, JournalStreamMetadata, Schema, check_durable_name,
};
use streamcast_sys::{SharedStreamState, failpoint, now_us};
use streamcast_table::{CommitOptions, IcebergTable, StreamMetadata, TableError};

use super::fencing::{RECORD_TIMEOUT, is_copy, local_claim};
use super::startup_check::{check_catalog, verify_copy};
use crate::TableLocations as _;
use crate::catalog::{ClaimNote, LogFileListView};
use crate::maintenance::context::SharedMaintenanceResources;
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::stream_state::{StreamMaintenanceParams, StreamMaintenanceState};
use crate::maintenance::{MaintenanceSettings, TableMaintenanceService};
use crate::metadata::{MetadataError, MetadataStore, MetadataVersion};
use crate::ownership::{OwnershipState, unrecorded_gap};

/// Time for which a shutdown waits without any release completing.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for checking or adopting one stream of a copied data root.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);

/// A stream whose ownership record is to be written.
#[derive(Clone)]
struct RecordedStream {
    record: JournalStreamMetadata,
    metadata: StreamMetadata,
    note: ClaimNote,
}

impl TableMaintenanceService {
    /// Prepares the streams `records` for serving. None of them may be registered or served. Their journal records may
    /// change.
    ///
    /// A copied data root takes a new epoch, and released streams are made active again. If the record of a released
    /// stream is unreachable, another data root may have continued at its end offset, so this one skips offsets.
    ///
    /// # Errors
    /// Fails if the data root is a copy that is stale, cannot be checked, or whose original may be running.
    pub fn claim_streams(
        &self,
        journal: &mut dyn JournalAccess,
        records: &[JournalStreamMetadata],
    ) -> Result<(), MaintenanceError> {
        let adopted = self.adopt_copied_streams(journal, records, false)?;
        let context = self.context();
        let mut released = Vec::new();
        for record in records {
            let Some(record) = (if adopted { journal.record(&record.name)? } else { Some(record.clone()) }) else {
                continue;
            };
            let note = context.catalog.claim_note(&record.stream_id)?;
            if note.released_end == Some(record.end_offset)
                && let Some(current) = read_metadata(&context, &record)
            {
                released.push(RecordedStream { record, metadata: current.metadata, note });
            }
        }
        let results = write_records(&context, &released, OwnershipState::Active, RECORD_TIMEOUT, None);
        let mut notes = Vec::new();
        for (RecordedStream { record, metadata, note }, result) in released.iter().zip(results) {
            match result {
                Ok(()) => notes.push((record.stream_id.as_str(), ClaimNote { released_end: None, ..*note })),
                Err(error) if error.is_fenced() || error.is_stale_data_root() => {
                    notes.push((record.stream_id.as_str(), ClaimNote { is_lost: true, ..*note }));
                }
                // These streams accept no rows, so they can wait for the record.
                Err(_) if metadata.retirement.is_some() || note.is_lost => {}
                Err(error) => {
                    if let Err(error) = skip_unrecorded(&context, journal, record, *note, &error) {
                        tracing::warn!(stream = record.name, error = %error.coded(), "cannot skip offsets");
                    }
                }
            }
        }
        // With the old notes, each stream repeats its claim when it is registered.
        if let Err(error) = context.catalog.set_claim_notes(&notes) {
            tracing::warn!(error = %error.coded(), "cannot store the results of the ownership checks");
        }
        Ok(())
    }

    /// Takes a new epoch for each of `records` that was last written by a data root of which this one is a copy. With `force`,
    /// also fences an original on another host or path that has not released the stream. Returns whether there was one.
    ///
    /// # Errors
    /// As [`TableMaintenanceService::claim_streams`].
    pub(crate) fn adopt_copied_streams(
        &self,
        journal: &mut dyn JournalAccess,
        records: &[JournalStreamMetadata],
        force: bool,
    ) -> Result<bool, MaintenanceError> {
        let context = self.context();
        // A copy of a replicated data root gets its streams only by claiming the replication log.
        if context.is_replicated() {
            return Ok(false);
        }
        let mut copied = Vec::new();
        // Check all streams first: an outdated backup must not fence the current data root from the unchanged ones.
        for record in records.iter().cloned() {
            let Some(current) = read_metadata(&context, &record).filter(|it| is_copy(&context, &record, &it.metadata))
            else {
                continue;
            };
            let stream = Arc::new(unregistered_state(&context, &record, &current.metadata)?);
            check_catalog(&context, &stream, &record)?;
            match self.block_on(within_copy_timeout(&stream, verify_copy(&context, &stream))) {
                Err(error) if error.is_fenced() => {}
                verified => copied.push(verified.map(|()| (record, stream))?),
            }
        }
        for (record, stream) in &copied {
            self.block_on(within_copy_timeout(stream, adopt_copy(&context, journal, record, force)))?;
        }
        Ok(!copied.is_empty())
    }
}

/// Reads a stream's metadata. A stream without readable metadata is not served, and reports that when it is opened.
fn read_metadata(context: &SharedMaintenanceResources, record: &JournalStreamMetadata) -> Option<MetadataVersion> {
    check_durable_name(&record.name).ok()?;
    let current = MetadataStore::read_local(&context.root, &record.name).ok()??;
    (current.metadata.stream_id == record.stream_id).then_some(current)
}

fn unregistered_state(
    context: &SharedMaintenanceResources,
    record: &JournalStreamMetadata,
    metadata: &StreamMetadata,
) -> Result<StreamMaintenanceState, MaintenanceError> {
    let live = &metadata.live_log;
    let schema = Schema::compile(&live.schema, true).map_err(|error| MaintenanceError::Aborted(error.to_string()))?;
    let params = StreamMaintenanceParams {
        record,
        schema: &schema,
        published: live.published.as_deref().unwrap_or_default(),
        start_offset: live.start_offset,
        replay_published: false,
        settings: MaintenanceSettings { maintain: false, purge: false, ..MaintenanceSettings::default() },
        shared: Arc::new(SharedStreamState::new(&record.name, true, Some(record.end_offset))),
    };
    StreamMaintenanceState::new(context, &params)
}

async fn within_copy_timeout(
    stream: &StreamMaintenanceState,
    work: impl Future<Output = Result<(), MaintenanceError>>,
) -> Result<(), MaintenanceError> {
    let timed_out = |_| Err(unresponsive(stream.location.clone(), COPY_TIMEOUT));
    tokio::time::timeout(COPY_TIMEOUT, Box::pin(work)).await.unwrap_or_else(timed_out)
}

fn unresponsive(location: String, timeout: Duration) -> MaintenanceError {
    MaintenanceError::BucketUnresponsive { location, seconds: timeout.as_secs() }
}

/// Takes a new epoch for one stream of a copied data root. The commit point is the metadata; until then the data root
/// remains a copy, and the next start repeats the steps.
async fn adopt_copy(
    context: &SharedMaintenanceResources,
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    force: bool,
) -> Result<(), MaintenanceError> {
    let Some(current) = read_metadata(context, record) else { return Ok(()) };
    let (store, failed) = (context.storage().metadata_store(&record.name), MaintenanceError::metadata);
    let claim = local_claim(context, record, &current.metadata, ClaimNote::default());
    let (file, gap) =
        (store.ownership(&current.metadata).map_err(failed)?, unrecorded_gap(record.created_us, now_us()));
    let (owner, next_offset) = claim.adopt_copy(&file, &context.this_root(), gap, force).await.map_err(failed)?;
    skip_to(journal, record, next_offset)?;
    failpoint("copy: offsets skipped");
    let note = ClaimNote { released_end: claim.is_external.then_some(next_offset), ..ClaimNote::default() };
    context.catalog.set_claim_notes(&[(&record.stream_id, note)])?;
    let metadata = StreamMetadata { owner: Some(owner.clone()), ..current.metadata.clone() };
    let manifest = store.carry_over_manifest(&current).await.map_err(failed)?;
    store.commit_local(metadata, manifest, None).await.map_err(failed)?;
    tracing::warn!(
        stream = record.name,
        epoch = owner.epoch,
        next_offset,
        skipped = next_offset - record.end_offset,
        "this data root is a copy; it continues the stream in a new epoch"
    );
    if claim.is_external {
        // Fence the original's commits now. If this fails, this data root's first commit does so.
        let commit = CommitOptions { owner: Some(owner), ..CommitOptions::default() };
        let take_over = async {
            match IcebergTable::open(&context.store, &current.metadata.live_log.table()).await? {
                Some(mut table) => table.take_over(&commit).await,
                None => Ok::<_, TableError>(true),
            }
        };
        if let Err(error) = take_over.await {
            tracing::warn!(stream = record.name, error = %error.coded(), "cannot record the new epoch in the table yet");
        }
    }
    Ok(())
}

/// Records the offsets from the stream's end to `end_offset` as a hole.
fn skip_to(
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    end_offset: i64,
) -> Result<(), MaintenanceError> {
    if end_offset > record.end_offset {
        let holes = vec![EmptyOffsetRange { first: record.end_offset, end: end_offset, marker: None }];
        let plan = DataLossRepairPlan { holes, end_offset, ..DataLossRepairPlan::default() };
        journal.apply(Command::RepairLoss { stream: record.id, plan })?;
    }
    Ok(())
}

/// Moves a released stream, whose record is unreachable because of `cause`, to offsets that no other data root uses.
fn skip_unrecorded(
    context: &SharedMaintenanceResources,
    journal: &mut dyn JournalAccess,
    record: &JournalStreamMetadata,
    note: ClaimNote,
    cause: &MaintenanceError,
) -> Result<(), MaintenanceError> {
    let exhausted = || MaintenanceError::metadata(MetadataError::OffsetsExhausted { stream: record.name.clone() });
    let next_offset =
        record.end_offset.checked_add(unrecorded_gap(record.created_us, now_us())).ok_or_else(exhausted)?;
    let note = ClaimNote { unverified_end: note.unverified_end.or(Some(record.end_offset)), ..note };
    context.catalog.set_claim_notes(&[(&record.stream_id, note)])?;
    skip_to(journal, record, next_offset)?;
    tracing::warn!(
        stream = record.name,
        error = %cause.coded(),
        next_offset,
        "cannot reclaim the released stream yet; skipping offsets in case it was restored elsewhere"
    );
    Ok(())
}

/// Releases the streams accepted by `is_included` whose rows and erasures are all published. They must accept no more
/// rows. A stream that is not released only needs `--take-over` to be restored, so failures are merely logged.
pub(crate) fn release_streams(
    context: &Arc<SharedMaintenanceResources>,
    is_included: impl Fn(&JournalStreamMetadata) -> bool,
    deadline: Option<Instant>,
) {
    // The streams of a replication group pass to its next leader, which a restore must not compete with unnoticed.
    if context.is_replicated() {
        return;
    }
    let prepare = || {
        let mut streams = Vec::new();
        for record in context.read_journal(|reader| Ok(reader.streams()?))? {
            if is_included(&record) {
                streams.extend(prepare_release(context, record)?);
            }
        }
        let note = |it: &RecordedStream| ClaimNote { released_end: Some(it.record.end_offset), ..it.note };
        let notes: Vec<_> = streams.iter().map(|it| (it.record.stream_id.as_str(), note(it))).collect();
        context.catalog.set_claim_notes(&notes)?;
        Ok::<_, MaintenanceError>(streams)
    };
    let streams = prepare().unwrap_or_else(|error| {
        tracing::warn!(error = %error.coded(), "cannot release the streams");
        Vec::new()
    });
    let results = write_records(context, &streams, OwnershipState::Released, RELEASE_TIMEOUT, deadline);
    for (stream, error) in streams.iter().zip(results).filter_map(|(stream, result)| Some((stream, result.err()?))) {
        tracing::info!(stream = stream.record.name, error = %error.coded(), "cannot release the stream");
    }
}

/// Returns the stream if its record is outside the data root and a restore would lose nothing.
fn prepare_release(
    context: &SharedMaintenanceResources,
    record: JournalStreamMetadata,
) -> Result<Option<RecordedStream>, MaintenanceError> {
    let own_prefix = format!("file://{}/{}/", context.root.display(), record.name);
    // The catalog has no entry for a log that has not been registered since its migration.
    let view = context.catalog.find(&record.name, &record.log).ok().filter(|view| view.belongs_to(&record.stream_id));
    let is_held = |view: &Arc<LogFileListView>| {
        view.location.starts_with(&own_prefix) || view.files.iter().any(|file| !file.published)
    };
    if view.as_ref().is_some_and(is_held) {
        return Ok(None);
    }
    let (id, end, note) = (record.id, record.end_offset, context.catalog.claim_note(&record.stream_id)?);
    let registered = context.stream(id);
    // A stream whose record this process never reached is left as it is.
    let is_unreached = registered.as_ref().is_some_and(|stream| !stream.is_verified());
    if note.is_lost || note.unverified_end.is_some() || note.released_end == Some(end) || is_unreached {
        return Ok(None);
    }
    let holes_end = registered.and_then(|stream| stream.holes_published.try_lock().ok().map(|end| *end));
    let is_published = context.read_journal(|reader| {
        let from = view.map_or(record.floor.unwrap_or(record.first_offset), |view| view.sealed_end).min(end);
        let has_holes = reader.last_unpurged(id)?.is_none() || holes_end == reader.last_hole(id)?;
        Ok(has_holes && reader.skipped_between(id, from, end)? == end.abs_diff(from))
    })?;
    let current = if is_published { read_metadata(context, &record) } else { None };
    let current = current.filter(|current| !current.metadata.live_log.table().starts_with(&own_prefix));
    Ok(current.map(|current| RecordedStream { record, metadata: current.metadata, note }))
}

/// Concurrently gives the streams' records the `state`. Stops waiting at `deadline`, or when none has completed for
/// `stall_timeout`.
fn write_records(
    context: &Arc<SharedMaintenanceResources>,
    streams: &[RecordedStream],
    state: OwnershipState,
    stall_timeout: Duration,
    deadline: Option<Instant>,
) -> Vec<Result<(), MaintenanceError>> {
    let (sender, receiver) = crossbeam_channel::bounded(streams.len());
    let (mut results, mut tasks) = (Vec::new(), Vec::new());
    for (index, stream) in streams.iter().cloned().enumerate() {
        let (context, sender, table) = (Arc::clone(context), sender.clone(), stream.metadata.live_log.table());
        tasks.push(context.domains.of_table(&stream.record.name, &table).spawn(async move {
            // The receiver is gone if this write took too long.
            let _ = sender.send((index, write_record(&context, &stream, state).await));
        }));
        results.push(Err(unresponsive(table, stall_timeout)));
    }
    drop(sender);
    let limit = deadline.map(|deadline| deadline.max(Instant::now() + stall_timeout));
    let next_timeout = || limit.into_iter().fold(Instant::now() + stall_timeout, Instant::min);
    while let Ok((index, result)) = receiver.recv_deadline(next_timeout()) {
        results[index] = result;
    }
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    results
}

async fn write_record(
    context: &SharedMaintenanceResources,
    RecordedStream { record, metadata, note }: &RecordedStream,
    state: OwnershipState,
) -> Result<(), MaintenanceError> {
    let bucket = metadata.bucket_prefix().and_then(streamcast_proto::split_s3_uri);
    let limits = bucket.map(|(bucket, _)| context.bucket_limits(bucket));
    let _permit = OptionFuture::from(limits.as_ref().map(|limits| limits.ownership_checks.acquire())).await;
    metadata.require_directory(&context.store);
    context.store.check_available(&metadata.live_log.table())?;
    let (claim, store) =
        (local_claim(context, record, metadata, *note), context.storage().metadata_store(&record.name));
    let written = match (store.ownership(metadata), state) {
        (Ok(_), _) if !claim.is_external => Ok(()),
        (Ok(file), OwnershipState::Released) => claim.release(&file, &context.this_root()).await,
        (Ok(file), _) => claim.confirm(&file, &context.this_root()).await,
        (Err(error), _) => Err(error),
    };
    written.map_err(MaintenanceError::metadata)
}
