//! The high-watermark file, which records each stream's acknowledged end offset outside SQLite.
//!
//! SQLite treats a missing WAL as empty and a corrupt WAL frame as the end of the WAL. The journal alone therefore
//! cannot detect that acknowledged rows were lost, and would assign their offsets again.
//!
//! The writer stores the end offset through a memory map after the transaction's sync, and never syncs the map. So the
//! file is never ahead of an intact journal. It is exact after a process crash; after a power loss it may lag and
//! detect fewer losses.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use memmap2::MmapRaw;
use streamcast_proto::JournalStreamMetadata;
use streamcast_sys::{chown_to_parent_owner, nofollow_options};

use crate::error::JournalError;

/// Name of the high-watermark file in the data root.
pub const HIGH_WATERMARK_FILE: &str = "journal.ends";

/// A stream's record in the high-watermark file, indexed by stream id: the end offset, the end offset XOR the
/// [`StreamUuidHash`], the file's [`identity`] if an earlier release wrote it, and padding.
type HighWatermarkFileRecord = [[u8; 8]; 4];

/// The first two words of a stream's slot in the high-watermark file: the end offset and its check word. A commit
/// updates only these.
type EndOffsetWithChecksumBytes = [[u8; 8]; 2];

const SLOT_BYTES: usize = size_of::<HighWatermarkFileRecord>();

/// Granularity in which the high-watermark file grows.
const GROWTH_BYTES: usize = 4096;

/// Delay before retrying after the high-watermark file could not be extended.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Hash of a stream's UUID, used to verify the stream's slot in the high-watermark file. Detects a slot that is
/// corrupt, torn, or was written for a stream of another journal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamUuidHash(i64);

impl StreamUuidHash {
    pub(crate) fn of(record: &JournalStreamMetadata) -> Self {
        Self(i64::from(crc32fast::hash(record.stream_id.as_bytes())) << 1 | 1)
    }

    fn slot(self, end: i64) -> HighWatermarkFileRecord {
        [end, end ^ self.0, 0, 0].map(i64::to_le_bytes)
    }
}

/// Distinguishes a file from its copies by inode number and, because inode numbers are reused, by birth time where
/// available.
fn identity(file: &File) -> io::Result<i64> {
    let metadata = file.metadata()?;
    let birth_time =
        metadata.created().ok().and_then(|birth_time| birth_time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(metadata.ino() as i64 ^ birth_time.as_nanos() as i64)
}

/// Reads the end offset and the file identity from a stream's slot in the high-watermark file; `None` if the slot is
/// missing or invalid.
fn read_slot(file: &File, record: &JournalStreamMetadata) -> io::Result<Option<(i64, i64)>> {
    let mut slot = HighWatermarkFileRecord::default();
    match file.read_exact_at(slot.as_flattened_mut(), u64::from(record.id) * SLOT_BYTES as u64) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let [end, check, identity, _] = slot.map(i64::from_le_bytes);
    Ok((end ^ check == StreamUuidHash::of(record).0).then_some((end, identity)))
}

/// Whether the data root is a copy of one last written by a release without ownership records. Those releases stored
/// the identity of the high-watermark file in each slot.
#[must_use]
pub fn was_copied_before_upgrade(root: &Path, record: &JournalStreamMetadata) -> bool {
    let Ok(file) = File::open(root.join(HIGH_WATERMARK_FILE)) else { return false };
    matches!((read_slot(&file, record), identity(&file)), (Ok(Some((_, then))), Ok(now)) if then != 0 && then != now)
}

/// A range of acknowledged offsets that is missing from the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostAcknowledgedOffsetRange {
    /// Journal id of the stream.
    pub stream: u32,
    /// Name of the stream.
    pub name: String,
    /// First lost offset.
    pub first: i64,
    /// Offset after the last row known to be lost.
    pub end: i64,
}

impl std::fmt::Display for LostAcknowledgedOffsetRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "offsets {} to {} of stream {:?}", self.first, self.end - 1, self.name)
    }
}

/// Compares `streams` with the high-watermark file and returns the acknowledged offsets beyond their ends.
pub(crate) fn lost(
    root: &Path,
    streams: &[JournalStreamMetadata],
) -> Result<Vec<LostAcknowledgedOffsetRange>, JournalError> {
    let path = root.join(HIGH_WATERMARK_FILE);
    let fail = |source| JournalError::Io { action: "read", path: path.clone(), source };
    match path.metadata() {
        Ok(found) if found.is_file() => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(fail(error)),
        _ => return Ok(Vec::new()),
    }
    let file = File::open(&path).map_err(fail)?;
    let mut lost = Vec::new();
    for record in streams {
        if let Some((end, _)) = read_slot(&file, record).map_err(fail)?.filter(|(end, _)| *end > record.end_offset) {
            lost.push(LostAcknowledgedOffsetRange {
                stream: record.id,
                name: record.name.clone(),
                first: record.end_offset,
                end,
            });
        }
    }
    Ok(lost)
}

/// The writer's memory map of the high-watermark file.
pub(crate) struct HighWatermarkFile {
    path: PathBuf,
    map: Option<MmapRaw>,
    /// Time of the last failed attempt to extend the high-watermark file, cleared on success. Commits continue without
    /// the file, and retries are rate-limited.
    failed_at: Option<Instant>,
}

impl HighWatermarkFile {
    /// Memory-maps the high-watermark file and initialises a slot for each of `streams` that has none. The end offsets
    /// of `streams` must be durable.
    pub(crate) fn open(root: &Path, streams: &[JournalStreamMetadata]) -> Self {
        let mut ends = Self { path: root.join(HIGH_WATERMARK_FILE), map: None, failed_at: None };
        ends.slot(streams.iter().map(|record| record.id).max().unwrap_or(0));
        let Ok(file) = File::open(&ends.path) else { return ends };
        for record in streams.iter().filter(|record| matches!(read_slot(&file, record), Ok(None))) {
            if let Some(slot) = ends.slot(record.id) {
                // SAFETY: the slot lies within the mapping, to which no Rust reference exists.
                unsafe { slot.write_volatile(StreamUuidHash::of(record).slot(record.end_offset)) };
            }
        }
        ends
    }

    /// Records that a stream's rows below `end` are durable. Makes no system call unless the file must grow.
    pub(crate) fn record(&mut self, stream: u32, tag: StreamUuidHash, end: i64) {
        if let Some(slot) = self.slot(stream) {
            let [end, check, ..] = tag.slot(end);
            // SAFETY: the slot lies within the mapping, to which no Rust reference exists.
            unsafe { slot.cast::<EndOffsetWithChecksumBytes>().write_volatile([end, check]) };
        }
    }

    fn slot(&mut self, stream: u32) -> Option<*mut HighWatermarkFileRecord> {
        let position = stream as usize * SLOT_BYTES;
        let covers_slot = |map: &&MmapRaw| position + SLOT_BYTES <= map.len();
        if self.map.as_ref().filter(covers_slot).is_none()
            && self.failed_at.is_none_or(|position| position.elapsed() >= RETRY_AFTER)
        {
            let file = open_with_length(&self.path, (position + SLOT_BYTES).next_multiple_of(GROWTH_BYTES));
            match file.and_then(|file| MmapRaw::map_raw(&file)) {
                Ok(map) => (self.map, self.failed_at) = (Some(map), None),
                Err(error) => {
                    if self.failed_at.is_none() {
                        tracing::warn!(
                            %error,
                            path = %self.path.display(),
                            "cannot extend the high-watermark file; a lost WAL may go undetected"
                        );
                    }
                    self.failed_at = Some(Instant::now());
                }
            }
        }
        self.map.as_ref().filter(covers_slot).map(|map| map.as_mut_ptr().wrapping_add(position).cast())
    }
}

/// Opens the high-watermark file for writing, creating it if needed.
fn open(path: &Path) -> io::Result<File> {
    nofollow_options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .inspect(|_| chown_to_parent_owner(path))
}

/// Opens the file and extends it to at least `bytes`. Every byte is written, because storing into a sparse mapping on a
/// full disk raises `SIGBUS`.
fn open_with_length(path: &Path, bytes: usize) -> io::Result<File> {
    let file = open(path)?;
    let mut content = fs::read(path)?;
    content.resize(content.len().max(bytes), 0);
    file.write_all_at(&content, 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u32, stream_id: &str) -> JournalStreamMetadata {
        JournalStreamMetadata {
            id,
            name: "t".to_owned(),
            log: "t".to_owned(),
            stream_id: stream_id.to_owned(),
            schema_canonical: String::new(),
            sort_by: Vec::new(),
            exactly_once: false,
            unique: None,
            view: None,
            first_offset: 1,
            floor: None,
            end_offset: 5,
            created_us: 0,
        }
    }

    fn lost_ends(root: &Path, streams: &[JournalStreamMetadata]) -> Vec<i64> {
        lost(root, streams).unwrap().iter().map(|lost| lost.end).collect()
    }

    #[test]
    fn file_grows_with_stream_ids_and_keeps_existing_slots() {
        let root = tempfile::tempdir().unwrap();
        let streams = [record(1, "a"), record(2, "b"), record(127, "c"), record(128, "d"), record(9_000, "e")];
        for (record, end) in streams.iter().zip([6, 5, 7, 8, 1 << 60]) {
            HighWatermarkFile::open(root.path(), &[]).record(record.id, StreamUuidHash::of(record), end);
        }
        assert_eq!(lost_ends(root.path(), &streams), [6, 7, 8, 1 << 60]);
    }

    #[test]
    fn corrupt_or_foreign_slot_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let (stream, path) = ([record(1, "a")], root.path().join(HIGH_WATERMARK_FILE));
        HighWatermarkFile::open(root.path(), &[]).record(1, StreamUuidHash::of(&stream[0]), 9);
        assert_eq!(lost_ends(root.path(), &stream), [9]);
        assert_eq!(lost_ends(root.path(), &[record(1, "b"), record(300, "a")]), [0; 0]);
        let intact = fs::read(&path).unwrap();
        for bit in 0..128 {
            let mut corrupt = intact.clone();
            corrupt[SLOT_BYTES + bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, corrupt).unwrap();
            assert_eq!(lost_ends(root.path(), &stream), [0; 0], "bit {bit}");
        }
    }

    #[test]
    fn copy_is_recognized_by_the_identity_that_an_earlier_release_stored() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let streams = [record(1, "a"), record(2, "b")];
        HighWatermarkFile::open(original.path(), &streams);
        let file = open(&original.path().join(HIGH_WATERMARK_FILE)).unwrap();
        let position = SLOT_BYTES + size_of::<EndOffsetWithChecksumBytes>();
        file.write_all_at(&identity(&file).unwrap().to_le_bytes(), position as u64).unwrap();
        fs::copy(original.path().join(HIGH_WATERMARK_FILE), copy.path().join(HIGH_WATERMARK_FILE)).unwrap();
        let copied = |root: &Path| streams.each_ref().map(|record| was_copied_before_upgrade(root, record));
        assert_eq!((copied(original.path()), copied(copy.path())), ([false, false], [true, false]));
    }

    #[test]
    fn failure_to_create_the_file_is_not_fatal() {
        let root = tempfile::tempdir().unwrap();
        HighWatermarkFile::open(&root.path().join("missing"), &[]).record(1, StreamUuidHash(1), 9);
    }
}
