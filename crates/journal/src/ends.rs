//! Where each stream ended when somebody was last told of its rows, kept beside the journal as a witness.
//!
//! SQLite takes a missing write-ahead log for an empty one, and a damaged page in it for its end. The journal alone cannot tell
//! then that acknowledged rows are gone, and would give their offsets out again.
//!
//! The writer stores an end into mapped memory after the sync of its transaction, and never syncs that. So the file is never ahead
//! of a journal that is whole. It is exact after the death of the process; after a loss of power it is as old as the kernel's last
//! writing of it, and tells of less.
//!
//! When a stream's table is found not to be ahead, the identity of this file is noted beside its end. In a data root that was put
//! back from a backup the file has another identity, however many rows it has taken since.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use memmap2::MmapRaw;
use streamcast_proto::stream::record::StreamRecord;
use streamcast_sys::disk::{hand_over, no_link};

use super::error::JournalError;

/// The file's name below the data root.
pub const ENDS_FILE: &str = "journal.ends";

/// A stream has the slot of its number: its end, that once more mixed with its [`Tag`], and the [`identity`] of the file.
type Slot = [[u8; 8]; 4];

/// The front of a [`Slot`], which is all that rows change.
type End = [[u8; 8]; 2];

const SLOT_BYTES: usize = size_of::<Slot>();

/// The file grows by this much.
const STEP_BYTES: usize = 4096;

/// How long the file is left alone when it could not grow.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Tells a stream's slot from one that is damaged, half written, or left by a stream of another journal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tag(i64);

impl Tag {
    pub(super) fn of(record: &StreamRecord) -> Self {
        Self(i64::from(crc32fast::hash(record.stream_id.as_bytes())) << 1 | 1)
    }

    fn slot(self, end: i64, identity: i64) -> Slot {
        [end, end ^ self.0, identity, 0].map(i64::to_le_bytes)
    }
}

/// Tells a file from its copies: by its inode, and by its birth where the file system knows that, as numbers of inodes are used again.
fn identity(file: &File) -> io::Result<i64> {
    let found = file.metadata()?;
    let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(found.ino() as i64 ^ born.as_nanos() as i64)
}

/// The end that is noted for a stream, if one is, and the identity that goes with it.
fn noted(file: &File, record: &StreamRecord) -> io::Result<Option<(i64, i64)>> {
    let mut slot = Slot::default();
    match file.read_exact_at(slot.as_flattened_mut(), u64::from(record.id) * SLOT_BYTES as u64) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let [end, mixed, identity, _] = slot.map(i64::from_le_bytes);
    Ok((end ^ mixed == Tag::of(record).0).then_some((end, identity)))
}

/// Whether a stream may have gone on in a data root of which this one is a copy: its table was compared elsewhere, or never.
#[must_use]
pub fn may_be_copied(root: &Path, record: &StreamRecord) -> bool {
    let Ok(file) = File::open(root.join(ENDS_FILE)) else { return true };
    !matches!((noted(&file, record), identity(&file)), (Ok(Some((_, then))), Ok(now)) if then == now)
}

/// Notes that a stream has not gone on elsewhere, so that nobody has to ask again. It takes no rows meanwhile.
pub fn note_original(root: &Path, record: &StreamRecord) {
    write_slot(root, record.id, |file, at| {
        let end = noted(file, record)?.map_or(record.end_offset, |(end, _)| end);
        file.write_all_at(Tag::of(record).slot(end, identity(file)?).as_flattened(), at)
    });
}

/// As [`note_original`], for a stream that may take rows meanwhile: its end is left to the writer.
pub fn note_original_in_service(root: &Path, stream: u32) {
    write_slot(root, stream, |file, at| {
        file.write_all_at(&identity(file)?.to_le_bytes(), at + size_of::<End>() as u64)
    });
}

/// Gives `write` the file and where the slot of a stream begins in it.
fn write_slot(root: &Path, stream: u32, write: impl FnOnce(&File, u64) -> io::Result<()>) {
    let at = u64::from(stream) * SLOT_BYTES as u64;
    if let Err(error) = open(&root.join(ENDS_FILE)).and_then(|file| write(&file, at)) {
        tracing::debug!(%error, stream, "the next start may ask again whether the data root is an older copy");
    }
}

/// Offsets of a stream that were given out, and of which the journal knows nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    /// The stream's number in the journal.
    pub stream: u32,
    /// Its name.
    pub name: String,
    /// The first of them.
    pub first: i64,
    /// The offset after the last that is known of.
    pub end: i64,
}

impl std::fmt::Display for Lost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "offsets {} to {} of stream {:?}", self.first, self.end - 1, self.name)
    }
}

/// What `streams` have had beyond their ends.
pub(super) fn lost(root: &Path, streams: &[StreamRecord]) -> Result<Vec<Lost>, JournalError> {
    let path = root.join(ENDS_FILE);
    let fail = |source| JournalError::Io { action: "read", path: path.clone(), source };
    match path.metadata() {
        Ok(found) if found.is_file() => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(fail(error)),
        _ => return Ok(Vec::new()),
    }
    let file = File::open(&path).map_err(fail)?;
    let mut lost = Vec::new();
    for record in streams {
        if let Some((end, _)) = noted(&file, record).map_err(fail)?.filter(|(end, _)| *end > record.end_offset) {
            lost.push(Lost { stream: record.id, name: record.name.clone(), first: record.end_offset, end });
        }
    }
    Ok(lost)
}

/// The writer's side of the file.
pub(super) struct Ends {
    path: PathBuf,
    map: Option<MmapRaw>,
    /// When the file last could not grow, unless it has since. Rows are committed without it, and it is not tried for each of them.
    failed: Option<Instant>,
}

impl Ends {
    /// Notes the ends of those `streams` that have none yet. They are on disk.
    pub(super) fn open(root: &Path, streams: &[StreamRecord]) -> Self {
        let mut ends = Self { path: root.join(ENDS_FILE), map: None, failed: None };
        ends.slot(streams.iter().map(|record| record.id).max().unwrap_or(0));
        let Ok(file) = File::open(&ends.path) else { return ends };
        for record in streams.iter().filter(|record| matches!(noted(&file, record), Ok(None))) {
            // Nobody knows yet where it has gone on, even if it has no row here.
            if let Some(slot) = ends.slot(record.id) {
                // SAFETY: the slot is within the mapping, and nobody has a reference to that.
                unsafe { slot.write_volatile(Tag::of(record).slot(record.end_offset, 0)) };
            }
        }
        ends
    }

    /// The rows of a stream before `end` are on disk. No system call, but for a number beyond those so far.
    pub(super) fn note(&mut self, stream: u32, tag: Tag, end: i64) {
        if let Some(slot) = self.slot(stream) {
            let [end, mixed, ..] = tag.slot(end, 0);
            // SAFETY: the slot is within the mapping, and nobody has a reference to that.
            unsafe { slot.cast::<End>().write_volatile([end, mixed]) };
        }
    }

    fn slot(&mut self, stream: u32) -> Option<*mut Slot> {
        let at = stream as usize * SLOT_BYTES;
        let has_it = |map: &&MmapRaw| at + SLOT_BYTES <= map.len();
        if self.map.as_ref().filter(has_it).is_none() && self.failed.is_none_or(|at| at.elapsed() >= RETRY_AFTER) {
            let file = extended(&self.path, (at + SLOT_BYTES).next_multiple_of(STEP_BYTES));
            match file.and_then(|file| MmapRaw::map_raw(&file)) {
                Ok(map) => (self.map, self.failed) = (Some(map), None),
                Err(error) => {
                    if self.failed.is_none() {
                        tracing::warn!(%error, path = %self.path.display(), "the loss of the write-ahead log may go unnoticed until this file can grow");
                    }
                    self.failed = Some(Instant::now());
                }
            }
        }
        self.map.as_ref().filter(has_it).map(|map| map.as_mut_ptr().wrapping_add(at).cast())
    }
}

/// Opens the file for writing, or makes it.
fn open(path: &Path) -> io::Result<File> {
    no_link().read(true).write(true).create(true).truncate(false).open(path).inspect(|_| hand_over(path))
}

/// Opens the file with at least so many `bytes`. All of them are written: a store into a hole on a full disk is a SIGBUS.
fn extended(path: &Path, bytes: usize) -> io::Result<File> {
    let file = open(path)?;
    let mut content = fs::read(path)?;
    content.resize(content.len().max(bytes), 0);
    file.write_all_at(&content, 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: u32, stream_id: &str) -> StreamRecord {
        StreamRecord {
            id,
            name: "t".to_owned(),
            log: "t".to_owned(),
            stream_id: stream_id.to_owned(),
            schema_canonical: String::new(),
            sort_by: Vec::new(),
            exactly_once: false,
            first_offset: 1,
            floor: None,
            end_offset: 5,
            created_us: 0,
        }
    }

    fn ends_lost(root: &Path, streams: &[StreamRecord]) -> Vec<i64> {
        lost(root, streams).unwrap().iter().map(|lost| lost.end).collect()
    }

    #[test]
    fn the_file_grows_with_the_numbers_and_keeps_what_it_has() {
        let root = tempfile::tempdir().unwrap();
        let streams = [record(1, "a"), record(2, "b"), record(127, "c"), record(128, "d"), record(9_000, "e")];
        for (record, end) in streams.iter().zip([6, 5, 7, 8, 1 << 60]) {
            Ends::open(root.path(), &[]).note(record.id, Tag::of(record), end);
        }
        assert_eq!(ends_lost(root.path(), &streams), [6, 7, 8, 1 << 60]);
    }

    #[test]
    fn a_slot_that_is_damaged_or_of_another_stream_says_nothing() {
        let root = tempfile::tempdir().unwrap();
        let (stream, path) = ([record(1, "a")], root.path().join(ENDS_FILE));
        Ends::open(root.path(), &[]).note(1, Tag::of(&stream[0]), 9);
        assert_eq!(ends_lost(root.path(), &stream), [9]);
        assert_eq!(ends_lost(root.path(), &[record(1, "b"), record(300, "a")]), [0; 0]);
        let whole = fs::read(&path).unwrap();
        for bit in 0..128 {
            let mut damaged = whole.clone();
            damaged[SLOT_BYTES + bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            assert_eq!(ends_lost(root.path(), &stream), [0; 0], "bit {bit}");
        }
    }

    #[test]
    fn a_stream_is_a_copy_until_it_was_asked_about() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let streams = [record(1, "a"), record(2, "b"), record(3, "never served")];
        let copied = |root: &Path| streams.each_ref().map(|record| may_be_copied(root, record));
        assert_eq!(copied(original.path()), [true; 3]);
        Ends::open(original.path(), &[StreamRecord { end_offset: 1, ..record(1, "a") }, record(2, "b")]);
        assert_eq!(copied(original.path()), [true; 3], "one without rows may have some elsewhere");
        streams[..2].iter().for_each(|record| note_original(original.path(), record));
        fs::copy(original.path().join(ENDS_FILE), copy.path().join(ENDS_FILE)).unwrap();
        assert_eq!((copied(original.path()), copied(copy.path())), ([false, false, true], [true; 3]));
        Ends::open(copy.path(), &streams[..2]).note(1, Tag::of(&streams[0]), 6);
        assert_eq!(copied(copy.path()), [true; 3], "a row tells nothing");
        note_original_in_service(copy.path(), 1);
        assert_eq!(copied(copy.path()), [false, true, true]);
        streams.iter().for_each(|record| note_original(copy.path(), record));
        assert_eq!(copied(copy.path()), [false; 3]);
        assert_eq!(ends_lost(copy.path(), &streams), [6]);
    }

    #[test]
    fn a_file_that_cannot_be_made_stops_nothing() {
        let root = tempfile::tempdir().unwrap();
        Ends::open(&root.path().join("missing"), &[]).note(1, Tag(1), 9);
    }
}
