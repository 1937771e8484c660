//! Sealing: writes the oldest journal rows to a Parquet file.
//!
//! The file is written and synced under a temporary name, recorded as a write intent, and renamed. One catalog
//! transaction then adds the file and removes the intent, after which the rows may be evicted from the journal.
//! Leftovers of a crash are deleted at the next startup, those of an error by the next seal.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use streamcast_journal::WRITE_BURST_GRACE;
use streamcast_proto::{DiagnosticDisplayExt as _, row_frame_bytes};
use streamcast_sys::{ProcessState, StreamParquetFileStats, ThrottlePriority, failpoint, with_priority};
use streamcast_table::{FileNameFormat, IcebergTable, JsonToParquetWriter};

use crate::catalog::{LogFileListView, NewParquetFileEntry, ParquetFileOrigin};
use crate::maintenance::compaction::intent_recovery::may_be_in_table;
use crate::maintenance::consistency::fencing;
use crate::maintenance::context::{SharedMaintenanceResources, run_blocking};
use crate::maintenance::error::MaintenanceError;
use crate::maintenance::gc::cleanup::remove_file_durably;
use crate::maintenance::stream_state::StreamMaintenanceState;
use crate::maintenance::tasks::SEAL_TASK;

/// Bytes of rows read from the journal per transaction.
const READ_BYTES: usize = 1 << 20;

/// Seal backlog across all streams, in frame bytes, above which the writer is throttled.
const BACKLOG_THRESHOLD_BYTES: i64 = 1 << 30;

/// Approximate size of a row frame's header and envelope, in bytes.
const FRAME_OVERHEAD_BYTES: i64 = 34;

/// Estimated ratio of frame bytes to Arrow bytes, used to decide when a file's worth of rows is available.
const FRAME_BYTES_PER_ARROW_BYTE: f64 = 1.5;

/// Result of sealing one Parquet file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SealedFileSummary {
    pub rows: u64,
    /// Whether the file reached its size limit, so more rows may be waiting.
    pub full: bool,
}

/// Returns the approximate frame bytes of the stream's unsealed rows.
pub(crate) fn unsealed_bytes(stream: &StreamMaintenanceState) -> i64 {
    stream.shared.frame_bytes_total.load(Relaxed) as i64 - stream.sealed_frame_bytes.load(Relaxed)
}

/// Returns a stream's seal backlog: its unsealed bytes minus the size of one full Parquet file, negative if there are
/// fewer. Rows that do not fill a file may wait indefinitely, so they do not count.
fn excess_bytes(stream: &StreamMaintenanceState) -> i64 {
    unsealed_bytes(stream)
        .saturating_sub((stream.settings.target_seal_bytes as f64 * FRAME_BYTES_PER_ARROW_BYTE) as i64)
}

/// Whether enough rows or bytes are unsealed to fill a file.
pub(crate) fn has_full_file(stream: &StreamMaintenanceState) -> bool {
    let enough_rows = stream.settings.target_seal_rows.is_some_and(|rows| {
        let sealed_end = stream.shared.lake.sealed_end().unwrap_or(0);
        stream.shared.end_offset.load(Relaxed) - sealed_end >= i64::try_from(rows).unwrap_or(i64::MAX)
    });
    enough_rows || excess_bytes(stream) >= 0
}

/// Initializes the unsealed byte count from the journal when a stream is registered.
pub(crate) fn measure_unsealed(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    let sealed_end = stream.view(&context.catalog)?.sealed_end;
    let (rows, bytes) = if stream.has_unsealed() {
        context.read_journal(|reader| Ok(reader.size_from(stream.id, sealed_end)?))?
    } else {
        (0, 0)
    };
    let counted = stream.shared.frame_bytes_total.load(Relaxed) as i64;
    stream.sealed_frame_bytes.store(counted - bytes - rows * FRAME_OVERHEAD_BYTES, Relaxed);
    Ok(())
}

/// Seals the journal rows below `until`; the last file may include later rows too. `awaited` means a caller is blocked
/// on the result. A background seal counts as awaited after [`WRITE_BURST_GRACE`].
pub(crate) async fn seal_all(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    until: i64,
    awaited: bool,
) -> Result<u64, MaintenanceError> {
    let (awaited_from, mut rows) = ((!awaited).then(|| Instant::now() + WRITE_BURST_GRACE), 0);
    while stream.view(&context.catalog)?.sealed_end < until
        && let Some(sealed) = seal_one(context, stream, awaited_from).await?
    {
        rows += sealed.rows;
        if !sealed.full {
            break;
        }
    }
    Ok(rows)
}

/// Seals files for as long as enough rows are available to fill one.
pub(crate) async fn seal_full(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
) -> Result<(), MaintenanceError> {
    let awaited_from = Some(Instant::now() + WRITE_BURST_GRACE);
    while has_full_file(stream) && seal_one(context, stream, awaited_from).await?.is_some() {}
    Ok(())
}

/// Seals one file. Returns `None` if there are no rows, or if this is a background seal and the stream is stopping or
/// the disk is full.
async fn seal_one(
    context: &Arc<SharedMaintenanceResources>,
    stream: &Arc<StreamMaintenanceState>,
    awaited_from: Option<Instant>,
) -> Result<Option<SealedFileSummary>, MaintenanceError> {
    let _background_permit =
        if awaited_from.is_some() { stream.domain.background_seal_permits.acquire().await.ok() } else { None };
    // panics: never, the semaphore is never closed
    let _permit = stream.domain.seal_permits.acquire().await.expect("the semaphore is never closed");
    if awaited_from.is_some() && stream.stopped.load(Relaxed) {
        // Skip background seals once the stream is stopping. Thousands may be queued, and would use up the shutdown
        // timeout before any row is published.
        return Ok(None);
    }
    if awaited_from.is_some() && context.headroom_bytes(stream) == 0 {
        // A seal frees no disk space, so it must not use a released reserve.
        return Ok(None);
    }
    check_directory(context, stream).await?;
    let (context, stream) = (Arc::clone(context), Arc::clone(stream));
    run_blocking(move || {
        let backlog = backlog_bytes(&context, &stream);
        let _throttle =
            context.process.get().map(|process| WriterThrottleGuard::begin(process, &context.throttle_guards, backlog));
        // Choose the seal's CPU priority only after acquiring the semaphore permit: with many streams, most of a seal's
        // time is spent waiting for the permit.
        let awaited = awaited_from.is_none_or(|from| Instant::now() >= from);
        with_priority(seal_priority(backlog, awaited), || seal(&context, &stream))
    })
    .await
}

/// Checks the target directory before sealing, because sealed rows leave the journal. Fails if the volume is unmounted,
/// or a local table has a new owner that would delete the files as orphans.
async fn check_directory(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<(), MaintenanceError> {
    stream.check_directory_mounted(context)?;
    if !stream.is_local() {
        return Ok(());
    }
    context.store.check_available(&stream.location)?;
    fencing::confirm_ownership(context, stream).await?;
    // A takeover by an earlier release shows only in the table. Publishing reports the table's other problems.
    if !stream.is_verified() {
        IcebergTable::check_owner_at(&context.store, &stream.location, stream.owner.as_ref()).await?;
    }
    Ok(())
}

/// Returns the unsealed backlog of all streams minus [`BACKLOG_THRESHOLD_BYTES`], in frame bytes; the journal writer is
/// throttled while it is positive. Other streams whose seals are failing are left out, since throttling would not help
/// them.
pub(crate) fn backlog_bytes(context: &SharedMaintenanceResources, sealed: &StreamMaintenanceState) -> i64 {
    let streams = context.streams.read().unwrap_or_else(PoisonError::into_inner);
    let due = streams.values().filter(|stream| stream.settings.maintain && excess_bytes(stream) > 0);
    let counted = due.filter(|stream| stream.id == sealed.id || !stream.shared.lake.is_failing(SEAL_TASK));
    counted.map(|stream| excess_bytes(stream)).sum::<i64>() - BACKLOG_THRESHOLD_BYTES
}

/// Chooses a seal's CPU priority: low in the background, normal if awaited, and unthrottled once the backlog exceeds
/// the threshold.
pub(crate) fn seal_priority(backlog: i64, awaited: bool) -> ThrottlePriority {
    match awaited {
        _ if backlog >= 0 => ThrottlePriority::Unthrottled,
        true => ThrottlePriority::Normal,
        false => ThrottlePriority::Low,
    }
}

/// Reports the seal backlog to the writer, which throttles itself while it is positive. Needed because a seal on a
/// shared core gets less CPU than publishers. The backlog is reset when the last guard drops, so failing seals throttle
/// nothing.
pub(crate) struct WriterThrottleGuard<'s> {
    process: &'s ProcessState,
    /// Number of running seals that throttle the writer. Locked while the seal backlog is updated, so a finishing seal
    /// cannot reset the value that a new one has set.
    count: &'s Mutex<usize>,
}

impl<'s> WriterThrottleGuard<'s> {
    pub(crate) fn begin(process: &'s ProcessState, count: &'s Mutex<usize>, backlog: i64) -> Self {
        let mut seals = count.lock().unwrap_or_else(PoisonError::into_inner);
        *seals += 1;
        process.load.seal_backlog_bytes.store(backlog.max(0), Relaxed);
        Self { process, count }
    }
}

impl Drop for WriterThrottleGuard<'_> {
    fn drop(&mut self) {
        let mut seals = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        *seals -= 1;
        if *seals == 0 {
            self.process.load.seal_backlog_bytes.store(0, Relaxed);
        }
    }
}

/// Deletes the files of failed seals, which could otherwise keep rows that are erased later. `_guard` proves that no
/// seal is running. Files that the table may reference are left to intent recovery.
pub(crate) fn delete_failed_seals(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    _guard: &MutexGuard<'_, ()>,
) -> Result<(), MaintenanceError> {
    for intent in context.catalog.intents()? {
        if intent.log == stream.log && intent.tier == ParquetFileOrigin::Sealed && !may_be_in_table(stream, &intent) {
            remove_file_durably(&intent.path)?;
            context.catalog.remove_intent(&intent.path)?;
        }
    }
    Ok(())
}

fn seal(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
) -> Result<Option<SealedFileSummary>, MaintenanceError> {
    let guard = stream.seal_lock.lock().unwrap_or_else(PoisonError::into_inner);
    // Read the stream's byte counter before reading the journal, so that every row it counts is already committed and
    // visible to this seal.
    let counted_bytes = stream.shared.frame_bytes_total.load(Relaxed) as i64;
    if let Err(error) = delete_failed_seals(context, stream, &guard) {
        tracing::warn!(
            stream = stream.name,
            error = %error.coded(),
            help = error.help_text(),
            "cannot delete the file of a failed seal; will retry"
        );
    }
    super::loading::attach_committed(context, stream)?;
    let view = stream.view(&context.catalog)?;
    let mut first = None;
    context.read_journal(|reader| {
        Ok(reader.rows(stream.id, view.sealed_end, i64::MAX, |offset, _, _| {
            first = Some(offset);
            false
        })?)
    })?;
    // If the journal has no rows to seal, reset the count of unsealed bytes: any rows it still includes were erased.
    let none = || {
        stream.sealed_frame_bytes.store(counted_bytes, Relaxed);
        Ok(None)
    };
    if first.is_none() {
        return none();
    }
    let directory = stream.directory(ParquetFileOrigin::Sealed);
    let mut sealer = JsonToParquetWriter::create(&stream.layout, &directory, &stream.options)?;
    let read = fill_sealer(context, stream, &mut sealer, view.sealed_end)?;
    if sealer.rows() == 0 {
        return none();
    }
    let staged = sealer.finish()?;
    let (start, end) = (staged.file().start, staged.file().end);
    let name = FileNameFormat::StartAndEnd.new_name(start, end);
    let path = directory.join(&name);
    context.catalog.record_intent(stream.log, ParquetFileOrigin::Sealed, &path, (start, end))?;
    failpoint("seal: intent recorded");
    let mut file = staged.persist(&name)?;
    failpoint("seal: file renamed");
    file.uri = stream.uri(ParquetFileOrigin::Sealed, &path);
    let rows = file.rows;
    let new =
        NewParquetFileEntry { file, path: Some(path), tier: ParquetFileOrigin::Sealed, local: true, published: false };
    let view = context.catalog.append(stream.log, &[new])?;
    failpoint("seal: catalog updated");
    if read.full {
        stream.sealed_frame_bytes.fetch_add(read.frame_bytes as i64, Relaxed);
    } else {
        stream.sealed_frame_bytes.store(counted_bytes, Relaxed);
    }
    stream.shared.metrics.sealed_rows_total.fetch_add(rows, Relaxed);
    stream.shared.lake.update(&view_metrics(&view));
    context.evict_journal(stream, &view);
    stream.record_activity();
    Ok(Some(SealedFileSummary { rows, full: read.full }))
}

/// Summary of the journal rows read for one sealed file.
struct JournalReadSummary {
    /// Size of the rows read, in wire frame bytes. Must be computed exactly as the journal writer does, or the count of
    /// unsealed bytes would drift while every file is full.
    frame_bytes: usize,
    full: bool,
}

/// Rows copied out of one journal read transaction, so they can be encoded after it ends.
#[derive(Default)]
struct JournalRowBuffer {
    bytes: Vec<u8>,
    /// For each buffered row: the index in `bytes` at which it ends, its stream offset and its timestamp.
    rows: Vec<(usize, i64, i64)>,
}

impl JournalRowBuffer {
    fn clear(&mut self) {
        self.bytes.clear();
        self.rows.clear();
    }

    /// Appends a row and returns the total bytes buffered.
    fn push(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> usize {
        self.bytes.extend_from_slice(line);
        self.rows.push((self.bytes.len(), offset, ts_us));
        self.bytes.len()
    }

    /// Iterates over the offset, timestamp and bytes of each row.
    fn iter(&self) -> impl Iterator<Item = (i64, i64, &[u8])> {
        let mut start = 0;
        self.rows
            .iter()
            .map(move |&(end, offset, ts_us)| (offset, ts_us, &self.bytes[std::mem::replace(&mut start, end)..end]))
    }
}

/// Feeds journal rows from `next` into `sealer` until the file is full, using short transactions. Fails on a missing
/// offset that is not a hole.
fn fill_sealer(
    context: &SharedMaintenanceResources,
    stream: &StreamMaintenanceState,
    sealer: &mut JsonToParquetWriter,
    mut next: i64,
) -> Result<JournalReadSummary, MaintenanceError> {
    let (max_bytes, max_rows) =
        (stream.settings.target_seal_bytes, stream.settings.target_seal_rows.unwrap_or(u64::MAX));
    let mut frame_bytes = 0;
    let mut lines = JournalRowBuffer::default();
    // Set once the file is full. An insert with an idempotency key is not split, because its receipt would be wrong
    // either way for a table that has only some of its rows.
    let mut file_end = None;
    context.read_journal(|reader| {
        loop {
            lines.clear();
            // Copy the rows out and encode them after the read transaction ends, because a long-running reader keeps
            // SQLite from resetting the WAL.
            reader
                .rows(stream.id, next, i64::MAX, |offset, ts_us, line| lines.push(offset, ts_us, line) < READ_BYTES)?;
            if lines.rows.is_empty() {
                return Ok(JournalReadSummary { frame_bytes, full: false });
            }
            for (offset, ts_us, line) in lines.iter() {
                if offset != next && reader.skipped_between(stream.id, next, offset)? != offset.abs_diff(next) {
                    return Err(MaintenanceError::RowsMissing { stream: stream.name.clone(), from: next, to: offset });
                }
                sealer.push(offset, ts_us, line)?;
                next = offset + 1;
                frame_bytes += row_frame_bytes(Some(offset), ts_us, line.len());
                if file_end.is_none() && (sealer.bytes() >= max_bytes || sealer.rows() >= max_rows) {
                    file_end = Some(reader.keyed_insert_end(stream.id, offset)?.unwrap_or(next));
                }
                if file_end.is_some_and(|end| next >= end) {
                    return Ok(JournalReadSummary { frame_bytes, full: true });
                }
            }
        }
    })
}

/// Computes the stream's file metrics from a catalog view.
pub(crate) fn view_metrics(view: &LogFileListView) -> StreamParquetFileStats {
    let unpublished = view.files.iter().find(|file| !file.published);
    StreamParquetFileStats {
        sealed_end: view.sealed_end,
        published_end: view.published_end,
        files: view.files.len() as u64,
        bytes: view.bytes(),
        unpublished_since_us: unpublished.map(|file| file.ts_us.0),
    }
}
