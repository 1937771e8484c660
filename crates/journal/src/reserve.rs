//! Giving the write-ahead log its length before commits need it: they overwrite it then, which costs the disk less than extending
//! it. SQLite takes zeros for no pages at all.
//!
//! Writing all of them takes as long as the rest of a start, or as a hundred commits. So a log begins with one step, and the writer
//! takes the others when it has nothing else to do.
//!
//! The log's file carries no locks. The main file must never be opened like this: closing it again would drop SQLite's.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rustix::fs::FallocateFlags;
use streamcast_sys::disk::{no_link, sync_directory};

use super::error::JournalError;
use crate::vfs::index::REGION_BYTES;
use crate::vfs::layer::call_on_main_file;
use crate::vfs::{index_of, log_of};

/// Zeros that are written and synced at once. A commit may have to wait for as many.
const STEP_BYTES: u64 = 1 << 20;

/// A region of the log's index is for at least so many pages (sqlite.org/walformat.html).
const REGION_PAGES: u64 = 4_062;

/// A write-ahead log on the way to its length.
pub(super) struct Reserve {
    log: PathBuf,
    bytes: u64,
    is_due: bool,
    /// Whether a full disk has ended the steps.
    lacks_room: bool,
}

impl Reserve {
    /// For the log of `journal`, which is to have at least `bytes`.
    pub(super) fn new(journal: &Path, bytes: u64) -> Self {
        Self { log: log_of(journal), bytes, is_due: false, lacks_room: false }
    }

    /// Takes the first step for a log that was just opened or truncated.
    pub(super) fn begin(&mut self) -> Result<(), JournalError> {
        let begun = self.extend().and_then(|()| {
            // The log's name must be on disk before commits rely on what is in it.
            self.log.parent().map_or(Ok(()), sync_directory)
        });
        begun.map_err(|source| JournalError::Io {
            action: "extend the write-ahead log",
            path: self.log.clone(),
            source,
        })
    }

    /// Takes another step, between two transactions; false if none was left. One that fails is the last.
    pub(super) fn step(&mut self) -> bool {
        let was_due = self.is_due;
        if was_due && let Err(error) = self.extend() {
            tracing::warn!(%error, "the write-ahead log cannot be extended ahead of commits, which take longer for that");
        }
        was_due
    }

    /// Has the steps go on that a full disk has ended, once that has room for others as well.
    pub(super) fn resume(&mut self) {
        self.is_due |= self.lacks_room && require_room(&self.log, self.bytes.saturating_mul(2)).is_ok();
    }

    fn extend(&mut self) -> io::Result<()> {
        (self.is_due, self.lacks_room) = (false, false);
        // Appended, so that no zero can land on a page, whoever has written it and when.
        let mut file = no_link().append(true).create(true).open(&self.log)?;
        let missing = self.bytes.saturating_sub(file.metadata()?.len());
        let zeros = vec![0; missing.min(STEP_BYTES) as usize];
        let goes_on = match require_room(&self.log, missing).and_then(|()| file.write_all(&zeros)) {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(%error, "no room for the whole write-ahead log; commits fail when it is used up");
                self.lacks_room = true;
                false
            }
            appended => appended.map(|()| missing > STEP_BYTES)?,
        };
        // Also where nothing was missing: a process that was killed may have left pages that are not on disk.
        file.sync_all()?;
        self.is_due = goes_on;
        Ok(())
    }
}

/// Has the disk set `bytes` aside for the write-ahead log of an open `database`, unless it has. The log keeps its length, and
/// nothing is written.
///
/// # Errors
/// When the disk would not have `spare_bytes` left for others, or its file system cannot do that.
pub fn keep_room_for_log(database: &Path, bytes: u64, spare_bytes: u64) -> io::Result<()> {
    let log = log_of(database);
    let missing = bytes.saturating_sub(std::fs::metadata(&log)?.blocks() * 512);
    if missing > 0 {
        require_room(&log, missing + spare_bytes)?;
        rustix::fs::fallocate(no_link().write(true).open(&log)?, FallocateFlags::KEEP_SIZE, 0, bytes)?;
    }
    Ok(())
}

/// Gives the index of an open log room for `bytes` of it, and a region more. A commit that fits into the log and not into the index
/// fails when it is on disk already; on a full disk it can neither be made void then, nor recovered by the next start.
pub(super) fn extend_index(connection: &Connection, journal: &Path, bytes: u64) -> io::Result<()> {
    let page_bytes: u32 =
        connection.pragma_query_value(None, "page_size", |row| row.get(0)).map_err(io::Error::other)?;
    let regions = u16::try_from((bytes / u64::from(page_bytes)).div_ceil(REGION_PAGES) + 1).unwrap_or(u16::MAX);
    let length = std::fs::metadata(index_of(journal))?.len();
    require_room(journal, (u64::from(regions) * REGION_BYTES as u64).saturating_sub(length))?;
    for number in 0..regions {
        let mut region = std::ptr::null_mut();
        // SAFETY: the method is that of this open file, and is asked as SQLite asks it. The region goes with SQLite's own.
        let mapped = call_on_main_file(connection, |file, methods| unsafe {
            Some(methods.xShmMap?(file, number.into(), REGION_BYTES, 1, &raw mut region))
        });
        mapped.map_err(io::Error::other)?;
        // SQLite writes one byte in 4,096. That leaves holes where blocks are smaller, and a store into one on a full disk is a
        // SIGBUS. This is refused for a region that begins within a page of memory, which was seen to with the one before.
        // SAFETY: the region is mapped, and no byte of it changes.
        unsafe { libc::madvise(region, REGION_BYTES as usize, libc::MADV_POPULATE_WRITE) };
    }
    Ok(())
}

/// Fails unless a file's disk has room for all of so many `bytes`, or does not tell: the last of it is of more use to the main file.
pub(super) fn require_room(file: &Path, bytes: u64) -> io::Result<()> {
    match rustix::fs::statvfs(file) {
        Ok(disk) if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < bytes => {
            Err(ErrorKind::StorageFull.into())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    fn begun(bytes: u64) -> (tempfile::TempDir, Reserve, File) {
        let directory = tempfile::tempdir().unwrap();
        let mut reserve = Reserve::new(&directory.path().join("journal.db"), bytes);
        reserve.begin().unwrap();
        let log = no_link().write(true).open(&reserve.log).unwrap();
        (directory, reserve, log)
    }

    #[test]
    fn steps_leave_alone_what_commits_have_written_between_them() {
        let (_directory, mut reserve, log) = begun(3 * STEP_BYTES);
        assert_eq!(log.metadata().unwrap().len(), STEP_BYTES);
        let mut wanted = vec![7; STEP_BYTES as usize + 100];
        log.write_all_at(&wanted, 0).unwrap();
        assert_eq!([reserve.step(), reserve.step(), reserve.step()], [true, true, false]);
        wanted.resize(3 * STEP_BYTES as usize, 0);
        assert!(std::fs::read(&reserve.log).unwrap() == wanted);
    }

    #[test]
    fn a_log_that_does_not_fit_takes_no_room() {
        let (_directory, mut reserve, log) = begun(u64::MAX);
        assert_eq!((reserve.step(), log.metadata().unwrap().len()), (false, 0));
    }

    #[test]
    fn a_step_that_fails_is_not_tried_for_ever() {
        let (directory, mut reserve, _) = begun(9 * STEP_BYTES);
        drop(directory);
        assert_eq!([reserve.step(), reserve.step()], [true, false]);
    }
}
