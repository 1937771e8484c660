//! Detects that the data root's files were deleted or replaced while the broker runs. Writes to an unlinked file still
//! succeed and would be acknowledged, and a broker whose root was swapped would commit to the other root's tables.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use streamcast_journal::wal_path;

use super::error::BrokerError;

/// Remembers the device and inode of each open database file, to detect deletion or replacement.
pub(crate) struct DataRootWatchdog {
    journal: WatchedFile,
    /// The files watched for deletion besides the journal: its WAL, and the other SQLite databases with their WALs.
    others: Vec<WatchedFile>,
}

impl DataRootWatchdog {
    /// Starts watching the journal, the SQLite files named in `databases` (in the same directory), and all their WALs.
    pub(crate) fn new(journal: &Path, databases: &[&str]) -> Self {
        let databases: Vec<PathBuf> = databases.iter().map(|name| journal.with_file_name(name)).collect();
        let wals = databases.iter().map(PathBuf::as_path).chain([journal]).map(wal_path);
        let others =
            databases.iter().cloned().map(WatchedFile::never_empty).chain(wals.map(WatchedFile::new)).collect();
        Self { journal: WatchedFile::new(journal.to_owned()), others }
    }

    /// Fails if the journal's path no longer refers to the file that was opened.
    pub(crate) fn check_journal(&self) -> Result<(), BrokerError> {
        if self.journal.is_gone() {
            Err(BrokerError::DataRootGone { journal: self.journal.path.clone() })
        } else {
            Ok(())
        }
    }

    /// Fails if a WAL, or a database other than the journal, was deleted, emptied or replaced. A deleted file is then
    /// readable only through this process's open descriptor.
    pub(crate) fn check_other_files(&self) -> Result<(), BrokerError> {
        let gone = self.others.iter().find(|watched| watched.is_gone());
        gone.map_or(Ok(()), |gone| Err(BrokerError::FileGone { file: gone.path.clone() }))
    }
}

struct WatchedFile {
    path: PathBuf,
    identity: Option<(u64, u64)>,
    min_bytes: u64,
}

impl WatchedFile {
    fn new(path: PathBuf) -> Self {
        Self { identity: path.metadata().ok().as_ref().map(identity), path, min_bytes: 0 }
    }

    /// Watches a file for which truncation to zero bytes also counts as deletion.
    fn never_empty(path: PathBuf) -> Self {
        Self { min_bytes: 1, ..Self::new(path) }
    }

    /// Whether the file was deleted, replaced or emptied. `stat` errors other than `ENOENT` do not count.
    fn is_gone(&self) -> bool {
        self.identity.is_some_and(|watched| match self.path.metadata() {
            Ok(found) => identity(&found) != watched || found.len() < self.min_bytes,
            Err(error) => error.kind() == ErrorKind::NotFound,
        })
    }
}

fn identity(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn moved_or_replaced_journal_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let (root, other) = (dir.path().join("root"), dir.path().join("other"));
        let journal = root.join("journal.db");
        for made in [&root, &other] {
            fs::create_dir(made).expect("made");
            fs::write(made.join("journal.db"), "").expect("written");
        }
        let watchdog = DataRootWatchdog::new(&journal, &[]);
        watchdog.check_journal().expect("it is there");
        fs::write(&journal, "more").expect("written");
        watchdog.check_journal().expect("it is still the same");
        fs::rename(&root, dir.path().join("moved")).expect("moved");
        assert!(matches!(watchdog.check_journal(), Err(BrokerError::DataRootGone { .. })));
        fs::rename(&other, &root).expect("moved");
        assert!(matches!(watchdog.check_journal(), Err(BrokerError::DataRootGone { .. })));
        fs::rename(&root, &other).expect("moved");
        fs::rename(dir.path().join("moved"), &root).expect("moved");
        watchdog.check_journal().expect("it is back");
    }
}
