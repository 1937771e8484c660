//! Giving the write-ahead log its length before commits need it: they overwrite it then, which costs the disk less than extending
//! it. SQLite takes zeros for no pages at all.
//!
//! Writing all of them takes as long as the rest of a start, or as a hundred commits. So a log begins with one step, and the writer
//! takes the others when it has nothing else to do.
//!
//! The log's file carries no locks. The main file must never be opened like this: closing it again would drop SQLite's.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use super::error::JournalError;

/// Zeros that are written and synced at once. A commit may have to wait for as many.
const STEP_BYTES: u64 = 1 << 20;

/// A write-ahead log on the way to its length.
pub(super) struct Reserve {
    log: PathBuf,
    bytes: u64,
    is_due: bool,
}

impl Reserve {
    /// For the log of `journal`, which is to have at least `bytes`.
    pub(super) fn new(journal: &Path, bytes: u64) -> Self {
        let mut log = journal.as_os_str().to_owned();
        log.push("-wal");
        Self { log: log.into(), bytes, is_due: false }
    }

    /// Takes the first step for a log that was just opened or truncated.
    pub(super) fn begin(&mut self) -> Result<(), JournalError> {
        let begun = self.extend().and_then(|()| {
            // The log's name must be on disk before commits rely on what is in it.
            self.log.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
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

    fn extend(&mut self) -> io::Result<()> {
        self.is_due = false;
        // Appended, so that no zero can land on a page, whoever has written it and when.
        let file = OpenOptions::new().append(true).create(true).open(&self.log)?;
        let missing = self.bytes.saturating_sub(file.metadata()?.len());
        let goes_on = match append_zeros(&file, missing) {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(%error, "no room for the whole write-ahead log; commits fail when it is used up");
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

/// Appends one step of `missing` zeros, if there is room for all: the last of a disk is of more use to the main file.
fn append_zeros(mut file: &File, missing: u64) -> io::Result<()> {
    if free_bytes(file).is_some_and(|free| free < missing) {
        return Err(ErrorKind::StorageFull.into());
    }
    file.write_all(&vec![0; missing.min(STEP_BYTES) as usize])
}

/// The room on a file's disk, where that is told.
fn free_bytes(file: &File) -> Option<u64> {
    let found = rustix::fs::fstatvfs(file).ok()?;
    (found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    fn begun(bytes: u64) -> (tempfile::TempDir, Reserve, File) {
        let directory = tempfile::tempdir().unwrap();
        let mut reserve = Reserve::new(&directory.path().join("journal.db"), bytes);
        reserve.begin().unwrap();
        let log = OpenOptions::new().write(true).open(&reserve.log).unwrap();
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
