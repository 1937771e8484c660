//! WAL preallocation. Overwriting a file is cheaper than extending it, so the WAL is filled with zeros in advance;
//! SQLite treats zeros as the end of the WAL.
//!
//! Writing all the zeros takes as long as a hundred commits. So only the first step runs at startup, and the writer
//! runs the others when idle.
//!
//! SQLite holds no locks on the WAL file. The main file must never be opened this way: closing the descriptor would
//! release SQLite's POSIX locks.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rustix::fs::FallocateFlags;
use streamcast_sys::{nofollow_options, sync_directory};

use super::file::{wal_index_path, wal_path};
use crate::error::JournalError;
use crate::vfs::shim::call_on_main_file;
use crate::vfs::wal_index::REGION_BYTES;

/// Bytes of zeros written and synced per step. A commit may wait for one step.
const STEP_BYTES: u64 = 1 << 20;

/// Minimum number of WAL frames that one region of the WAL index covers (sqlite.org/walformat.html).
const REGION_PAGES: u64 = 4_062;

/// Extends the WAL file with zeros, step by step, to its configured size.
pub(crate) struct WalPreallocator {
    wal: PathBuf,
    target_bytes: u64,
    is_due: bool,
    /// Whether preallocation is paused because the disk is full.
    is_disk_full: bool,
}

impl WalPreallocator {
    /// Creates a preallocator that extends the WAL of `journal` to at least `bytes`.
    pub(crate) fn new(journal: &Path, bytes: u64) -> Self {
        Self { wal: wal_path(journal), target_bytes: bytes, is_due: false, is_disk_full: false }
    }

    /// Runs the first preallocation step for a WAL that was just opened or truncated.
    pub(crate) fn begin(&mut self) -> Result<(), JournalError> {
        let begun = self.extend().and_then(|()| {
            // The WAL's directory entry must be durable before commits rely on the file.
            self.wal.parent().map_or(Ok(()), sync_directory)
        });
        begun.map_err(|source| JournalError::Io { action: "preallocate the WAL", path: self.wal.clone(), source })
    }

    /// Appends the next chunk of zeros to preallocate the WAL file; returns false if there was nothing to do. Called
    /// between two transactions. An error ends the preallocation.
    pub(crate) fn step(&mut self) -> bool {
        let was_due = self.is_due;
        if was_due && let Err(error) = self.extend() {
            tracing::warn!(%error, "cannot preallocate the WAL; commits will be slower");
        }
        was_due
    }

    /// Resumes a preallocation that a full disk paused, once twice the target size is free.
    pub(crate) fn resume(&mut self) {
        self.is_due |= self.is_disk_full && require_free_space(&self.wal, self.target_bytes.saturating_mul(2)).is_ok();
    }

    fn extend(&mut self) -> io::Result<()> {
        (self.is_due, self.is_disk_full) = (false, false);
        // Append mode guarantees that zeros never overwrite a WAL frame.
        let mut file = nofollow_options().append(true).create(true).open(&self.wal)?;
        let missing = self.target_bytes.saturating_sub(file.metadata()?.len());
        let zeros = vec![0; missing.min(STEP_BYTES) as usize];
        let has_more = match require_free_space(&self.wal, missing).and_then(|()| file.write_all(&zeros)) {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(
                    %error,
                    "not enough disk space to preallocate the WAL; commits will fail if it cannot grow"
                );
                self.is_disk_full = true;
                false
            }
            appended => appended.map(|()| missing > STEP_BYTES)?,
        };
        // Sync the WAL even if no zeros were appended, because a previous process that was killed may have left
        // unsynced frames in it.
        file.sync_all()?;
        self.is_due = has_more;
        Ok(())
    }
}

/// Allocates `bytes` of disk space for the WAL of an open `database` with `fallocate`, without changing the file's
/// length or contents.
///
/// # Errors
/// Fails if less than `spare_bytes` would remain free, or if the file system does not support `fallocate`.
pub fn reserve_wal_space(database: &Path, bytes: u64, spare_bytes: u64) -> io::Result<()> {
    let wal = wal_path(database);
    let missing = bytes.saturating_sub(std::fs::metadata(&wal)?.blocks() * 512);
    if missing > 0 {
        require_free_space(&wal, missing + spare_bytes)?;
        rustix::fs::fallocate(nofollow_options().write(true).open(&wal)?, FallocateFlags::KEEP_SIZE, 0, bytes)?;
    }
    Ok(())
}

/// Preallocates the WAL index (the `-shm` file) for a WAL of `bytes`, plus one region. A commit that fits in the WAL
/// but not in the index fails after it is already durable, and on a full disk it can then be neither undone nor
/// recovered.
pub(crate) fn extend_wal_index(connection: &Connection, journal: &Path, bytes: u64) -> io::Result<()> {
    let page_bytes: u32 =
        connection.pragma_query_value(None, "page_size", |row| row.get(0)).map_err(io::Error::other)?;
    let regions = u16::try_from((bytes / u64::from(page_bytes)).div_ceil(REGION_PAGES) + 1).unwrap_or(u16::MAX);
    let length = std::fs::metadata(wal_index_path(journal))?.len();
    require_free_space(journal, (u64::from(regions) * REGION_BYTES as u64).saturating_sub(length))?;
    for number in 0..regions {
        let mut region = std::ptr::null_mut();
        // SAFETY: the method belongs to this open file and is called as SQLite calls it. SQLite unmaps the region with
        // its own.
        let mapped = call_on_main_file(connection, |file, methods| unsafe {
            Some(methods.xShmMap?(file, number.into(), REGION_BYTES, 1, &raw mut region))
        });
        mapped.map_err(io::Error::other)?;
        // SQLite touches only one byte per 4,096, which leaves the file sparse if blocks are smaller, and a store into
        // a sparse block on a full disk raises `SIGBUS`. `madvise` fails for a region that is not page-aligned, but the
        // previous region has covered that page.
        // SAFETY: the region is mapped, and populating it changes no byte.
        unsafe { libc::madvise(region, REGION_BYTES as usize, libc::MADV_POPULATE_WRITE) };
    }
    Ok(())
}

/// Fails with `StorageFull` if the file system of `file` reports less than `bytes` free. The last free space is more
/// useful to the main file than to a partial preallocation.
pub(crate) fn require_free_space(file: &Path, bytes: u64) -> io::Result<()> {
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

    fn begun(bytes: u64) -> (tempfile::TempDir, WalPreallocator, File) {
        let directory = tempfile::tempdir().unwrap();
        let mut preallocator = WalPreallocator::new(&directory.path().join("journal.db"), bytes);
        preallocator.begin().unwrap();
        let wal = nofollow_options().write(true).open(&preallocator.wal).unwrap();
        (directory, preallocator, wal)
    }

    #[test]
    fn steps_preserve_concurrently_written_frames() {
        let (_directory, mut preallocator, wal) = begun(3 * STEP_BYTES);
        assert_eq!(wal.metadata().unwrap().len(), STEP_BYTES);
        let mut expected = vec![7; STEP_BYTES as usize + 100];
        wal.write_all_at(&expected, 0).unwrap();
        assert_eq!([preallocator.step(), preallocator.step(), preallocator.step()], [true, true, false]);
        expected.resize(3 * STEP_BYTES as usize, 0);
        assert!(std::fs::read(&preallocator.wal).unwrap() == expected);
    }

    #[test]
    fn nothing_is_allocated_if_the_target_does_not_fit() {
        let (_directory, mut preallocator, wal) = begun(u64::MAX);
        assert_eq!((preallocator.step(), wal.metadata().unwrap().len()), (false, 0));
    }

    #[test]
    fn failed_step_is_not_retried() {
        let (directory, mut preallocator, _) = begun(9 * STEP_BYTES);
        drop(directory);
        assert_eq!([preallocator.step(), preallocator.step()], [true, false]);
    }
}
