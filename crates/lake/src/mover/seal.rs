//! Sealing: the oldest rows of the journal become a file.
//!
//! The file is written and synced under a temporary name; its path is noted in the catalog; it gets its name; the
//! catalog records it and drops the note, in one transaction. From then on its rows are sealed and may leave the
//! journal. A crash before leaves a file that the next start deletes, and an error one that the next seal does.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use streamcast_journal::BURST;
use streamcast_proto::wire::row::row_frame_bytes;
use streamcast_sys::manner::{Manner, in_manner};
use streamcast_sys::steps::step;
use streamcast_sys::telemetry::Telemetry;
use streamcast_table::columns::{FileName, Sealer};
use streamcast_table::table::Table;

use super::clean::remove;
use super::error::MoverError;
use super::in_step;
use super::repair::may_be_named;
use super::shared::{Shared, blocking};
use super::stream::Moved;
use super::tasks::SEALING;
use crate::catalog::{NewFile, Tier};

/// Bytes of rows that are read from the journal in one transaction.
const READ_BYTES: usize = 1 << 20;

/// Bytes of frames, over all streams, that may be due for a seal before rows that come have to wait for those that go.
const PATIENT_BYTES: i64 = 1 << 30;

/// Bytes that a row's frame has beyond the row, about.
const FRAME_OVERHEAD_BYTES: i64 = 34;

/// Rows are sealed by size when their frames have this many times the bytes that they take as Arrow.
const FRAME_BYTES_PER_ARROW_BYTE: f64 = 1.5;

/// What a seal did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sealed {
    pub rows: u64,
    /// Whether it ended because the file was full, so that there may be more rows.
    pub full: bool,
}

/// Bytes of frames that are not sealed yet, about.
fn unsealed_bytes(stream: &Moved) -> i64 {
    stream.counters.frame_bytes_total.load(Relaxed) as i64 - stream.sealed_frame_bytes.load(Relaxed)
}

/// Those beyond a whole file; negative while there is none. A stream may wait with less for an hour, and slows nobody by that.
fn due_bytes(stream: &Moved) -> i64 {
    unsealed_bytes(stream)
        .saturating_sub((stream.settings.target_seal_bytes as f64 * FRAME_BYTES_PER_ARROW_BYTE) as i64)
}

/// Whether there are rows for a whole file.
pub(super) fn is_enough(stream: &Moved) -> bool {
    let enough_rows = stream.settings.target_seal_rows.is_some_and(|rows| {
        let sealed_end = stream.counters.lake.sealed_end().unwrap_or(0);
        stream.counters.end_offset.load(Relaxed) - sealed_end >= i64::try_from(rows).unwrap_or(i64::MAX)
    });
    enough_rows || due_bytes(stream) >= 0
}

/// Finds out how much is unsealed, when the stream comes into the lake.
pub(super) fn measure(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    let sealed_end = stream.view(&shared.catalog)?.sealed_end;
    let (rows, bytes) = if stream.has_unsealed() {
        shared.read(|reader| Ok(reader.size_from(stream.id, sealed_end)?))?
    } else {
        (0, 0)
    };
    let counted = stream.counters.frame_bytes_total.load(Relaxed) as i64;
    stream.sealed_frame_bytes.store(counted - bytes - rows * FRAME_OVERHEAD_BYTES, Relaxed);
    Ok(())
}

/// Seals the rows below `until` that are in the journal, in files of the usual size: the last may have later ones too. `awaited` says
/// whether somebody waits for it; after a [`BURST`] the publishers do.
pub(super) async fn seal_all(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    until: i64,
    awaited: bool,
) -> Result<u64, MoverError> {
    let (awaited_from, mut rows) = ((!awaited).then(|| Instant::now() + BURST), 0);
    while stream.view(&shared.catalog)?.sealed_end < until
        && let Some(sealed) = seal_one(shared, stream, awaited_from).await?
    {
        rows += sealed.rows;
        if !sealed.full {
            break;
        }
    }
    Ok(rows)
}

/// Seals as long as there are rows for a whole file.
pub(super) async fn seal_full(shared: &Arc<Shared>, stream: &Arc<Moved>) -> Result<(), MoverError> {
    let awaited_from = Some(Instant::now() + BURST);
    while is_enough(stream) && seal_one(shared, stream, awaited_from).await?.is_some() {}
    Ok(())
}

/// Seals one file; `None` if there are no rows. A seal that nobody awaits yet is left out once the stream stops.
async fn seal_one(
    shared: &Arc<Shared>,
    stream: &Arc<Moved>,
    awaited_from: Option<Instant>,
) -> Result<Option<Sealed>, MoverError> {
    let _turn = if awaited_from.is_some() { shared.routine_seals.acquire().await.ok() } else { None };
    // panics: never, the semaphore is not closed
    let _permit = shared.seals.acquire().await.expect("the semaphore is open");
    if awaited_from.is_some() && stream.stopped.load(Relaxed) {
        // Thousands may have waited here, and would use up the time of a stop without a row being published.
        return Ok(None);
    }
    check_directory(shared, stream).await?;
    let (shared, stream) = (Arc::clone(shared), Arc::clone(stream));
    blocking(move || {
        let overdue_bytes = overdue_bytes(&shared, &stream);
        let _slowed = shared.telemetry.get().map(|telemetry| Slowed::begin(telemetry, &shared.slowing, overdue_bytes));
        // Not before its turn: with many streams most of the time goes into waiting for that.
        let awaited = awaited_from.is_none_or(|from| Instant::now() >= from);
        in_manner(manner(overdue_bytes, awaited), || seal(&shared, &stream))
    })
    .await
}

/// Files of a table on disk are sealed right into its directory, and their rows leave the journal for that. So they stay in the
/// journal while the directory is away, and if the table or its place has become somebody else's, who would delete the files as leftovers.
async fn check_directory(shared: &Shared, stream: &Moved) -> Result<(), MoverError> {
    stream.check_home(shared)?;
    if !stream.is_local() {
        return Ok(());
    }
    shared.store.check_there(&stream.location)?;
    in_step::check_place(shared, stream).await?;
    // What else may be wrong with the table is for publishing to tell of.
    Ok(Table::check_owner_at(&shared.store, &stream.location, stream.owner.as_ref()).await?)
}

/// Bytes of frames that are due, of what is to be sealed, beyond [`PATIENT_BYTES`]; negative as long as they are not. Other
/// streams than the one that is `sealed` now do not count while their seals fail: no haste here would help them.
pub(super) fn overdue_bytes(shared: &Shared, sealed: &Moved) -> i64 {
    let streams = shared.streams.read().unwrap_or_else(PoisonError::into_inner);
    let due = streams.values().filter(|stream| stream.settings.maintain && due_bytes(stream) > 0);
    let helped = due.filter(|stream| stream.id == sealed.id || !stream.counters.lake.is_failing(SEALING));
    helped.map(|stream| due_bytes(stream)).sum::<i64>() - PATIENT_BYTES
}

/// Whoever publishes comes first, until too much is unsealed.
pub(super) fn manner(overdue_bytes: i64, awaited: bool) -> Manner {
    match awaited {
        _ if overdue_bytes >= 0 => Manner::Hurried,
        true => Manner::Brisk,
        false => Manner::Patient,
    }
}

/// As long as one of these is there the writer makes pauses, if anything is overdue: a seal that shares a core gets less of it
/// than whoever publishes, whatever its manner. Where seals fail nobody is slowed down.
pub(super) struct Slowed<'s> {
    telemetry: &'s Telemetry,
    /// How many there are. Held while the writer is told: the last to go must not take back what the next has said.
    count: &'s Mutex<usize>,
}

impl<'s> Slowed<'s> {
    pub(super) fn begin(telemetry: &'s Telemetry, count: &'s Mutex<usize>, overdue_bytes: i64) -> Self {
        let mut seals = count.lock().unwrap_or_else(PoisonError::into_inner);
        *seals += 1;
        telemetry.writer.overdue_bytes.store(overdue_bytes.max(0), Relaxed);
        Self { telemetry, count }
    }
}

impl Drop for Slowed<'_> {
    fn drop(&mut self) {
        let mut seals = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        *seals -= 1;
        if *seals == 0 {
            self.telemetry.writer.overdue_bytes.store(0, Relaxed);
        }
    }
}

/// Deletes the files of seals that have failed, which may have rows that are erased later. Whoever has `_sealing` knows that none is
/// under way. One that the table may name is left to the repair, which a start may have had to put off.
pub(super) fn delete_failed(shared: &Shared, stream: &Moved, _sealing: &MutexGuard<'_, ()>) -> Result<(), MoverError> {
    for intent in shared.catalog.intents()? {
        if intent.log == stream.log && intent.tier == Tier::Sealed && !may_be_named(stream, &intent) {
            remove(&intent.path)?;
            shared.catalog.forget_intent(&intent.path)?;
        }
    }
    Ok(())
}

fn seal(shared: &Shared, stream: &Moved) -> Result<Option<Sealed>, MoverError> {
    let sealing = stream.sealing.lock().unwrap_or_else(PoisonError::into_inner);
    // Rows that are counted by now are in the journal by now.
    let counted_bytes = stream.counters.frame_bytes_total.load(Relaxed) as i64;
    if let Err(error) = delete_failed(shared, stream, &sealing) {
        tracing::warn!(stream = stream.name, %error, "what a seal has left that failed is deleted later");
    }
    let view = stream.view(&shared.catalog)?;
    let mut first = None;
    shared.read(|reader| {
        Ok(reader.rows(stream.id, view.sealed_end, i64::MAX, |offset, _, _| {
            first = Some(offset);
            false
        })?)
    })?;
    // Whatever is still counted was erased.
    let none = || {
        stream.sealed_frame_bytes.store(counted_bytes, Relaxed);
        Ok(None)
    };
    if first.is_none() {
        return none();
    }
    let directory = stream.directory(Tier::Sealed);
    let mut sealer = Sealer::create(&stream.layout, &directory, &stream.options)?;
    let read = fill(shared, stream, &mut sealer, view.sealed_end)?;
    if sealer.rows() == 0 {
        return none();
    }
    let unnamed = sealer.finish()?;
    let (start, end) = (unnamed.file().start, unnamed.file().end);
    let name = FileName::Extent.new_name(start, end);
    let path = directory.join(&name);
    shared.catalog.intend(stream.log, Tier::Sealed, &path, (start, end))?;
    step("seal: the file is noted");
    let mut file = unnamed.place(&name)?;
    step("seal: the file has its name");
    file.uri = stream.uri(Tier::Sealed, &path);
    let rows = file.rows;
    let new = NewFile { file, path: Some(path), tier: Tier::Sealed, local: true, published: false };
    let view = shared.catalog.append(stream.log, &[new])?;
    step("seal: the file is recorded");
    if read.full {
        stream.sealed_frame_bytes.fetch_add(read.frame_bytes as i64, Relaxed);
    } else {
        stream.sealed_frame_bytes.store(counted_bytes, Relaxed);
    }
    stream.counters.lake.sealed_rows_total.fetch_add(rows, Relaxed);
    stream.counters.lake.saw(&view_numbers(&view));
    shared.evict_journal(stream, view.sealed_end);
    Ok(Some(Sealed { rows, full: read.full }))
}

/// What was read from the journal.
struct Read {
    /// Exactly as the writer has counted them: where every file is full, nothing else would ever correct a difference.
    frame_bytes: usize,
    full: bool,
}

/// Rows that were read in one transaction, which is over when they are sealed.
#[derive(Default)]
struct Lines {
    bytes: Vec<u8>,
    /// Of each row, where it ends, its offset and its stamp.
    rows: Vec<(usize, i64, i64)>,
}

impl Lines {
    fn clear(&mut self) {
        self.bytes.clear();
        self.rows.clear();
    }

    /// Takes a row; returns how many bytes there are now.
    fn push(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> usize {
        self.bytes.extend_from_slice(line);
        self.rows.push((self.bytes.len(), offset, ts_us));
        self.bytes.len()
    }

    /// The offsets, stamps and rows, in order.
    fn iter(&self) -> impl Iterator<Item = (i64, i64, &[u8])> {
        let mut start = 0;
        self.rows
            .iter()
            .map(move |&(end, offset, ts_us)| (offset, ts_us, &self.bytes[std::mem::replace(&mut start, end)..end]))
    }
}

/// Reads rows from `next` on into `sealer` until it is full, in short transactions. Every offset has to be there, unless it was
/// left out on purpose.
fn fill(shared: &Shared, stream: &Moved, sealer: &mut Sealer, mut next: i64) -> Result<Read, MoverError> {
    let (max_bytes, max_rows) =
        (stream.settings.target_seal_bytes, stream.settings.target_seal_rows.unwrap_or(u64::MAX));
    let mut frame_bytes = 0;
    let mut lines = Lines::default();
    shared.read(|reader| {
        loop {
            lines.clear();
            // Nothing else is done meanwhile: as long as somebody reads, the log cannot start over.
            reader
                .rows(stream.id, next, i64::MAX, |offset, ts_us, line| lines.push(offset, ts_us, line) < READ_BYTES)?;
            if lines.rows.is_empty() {
                return Ok(Read { frame_bytes, full: false });
            }
            for (offset, ts_us, line) in lines.iter() {
                if offset != next && reader.skipped_between(stream.id, next, offset)? != offset.abs_diff(next) {
                    return Err(MoverError::RowsMissing { stream: stream.name.clone(), from: next, to: offset });
                }
                sealer.push(offset, ts_us, line)?;
                next = offset + 1;
                frame_bytes += row_frame_bytes(Some(offset), ts_us, line.len());
                if sealer.bytes() >= max_bytes || sealer.rows() >= max_rows {
                    return Ok(Read { frame_bytes, full: true });
                }
            }
        }
    })
}

/// What is counted of a view.
pub(super) fn view_numbers(view: &crate::catalog::LogView) -> streamcast_sys::telemetry::LakeNumbers {
    let unpublished = view.files.iter().find(|file| !file.published);
    streamcast_sys::telemetry::LakeNumbers {
        sealed_end: view.sealed_end,
        published_end: view.published_end,
        files: view.files.len() as u64,
        bytes: view.bytes(),
        unpublished_since_us: unpublished.map(|file| file.ts_us.0),
    }
}
