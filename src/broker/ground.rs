//! Whether the data root is still the one that was opened. A process goes on writing files that were deleted under it, and says
//! that all is well; and where another data root has taken the place, it would end by writing into that one's tables.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use streamcast_journal::vfs::log_of;

use super::error::BrokerError;

/// The databases as they were when they were opened.
pub(super) struct Ground {
    journal: Opened,
    /// Its write-ahead log, and the other databases with theirs.
    others: Vec<Opened>,
}

impl Ground {
    /// `databases` are the names of those beside the journal that are open.
    pub(super) fn of(journal: &Path, databases: &[&str]) -> Self {
        let databases: Vec<PathBuf> = databases.iter().map(|name| journal.with_file_name(name)).collect();
        let logs = databases.iter().map(PathBuf::as_path).chain([journal]).map(log_of);
        let others = databases.iter().cloned().map(Opened::never_empty).chain(logs.map(Opened::at)).collect();
        Self { journal: Opened::at(journal.to_owned()), others }
    }

    /// # Errors
    /// When the journal is gone from its place.
    pub(super) fn check(&self) -> Result<(), BrokerError> {
        if self.journal.is_gone() { Err(BrokerError::Gone { journal: self.journal.path.clone() }) } else { Ok(()) }
    }

    /// # Errors
    /// When one of the other files is. What is in it can still be read by this process, and by no other.
    pub(super) fn check_others(&self) -> Result<(), BrokerError> {
        let gone = self.others.iter().find(|opened| opened.is_gone());
        gone.map_or(Ok(()), |gone| Err(BrokerError::FileGone { file: gone.path.clone() }))
    }
}

struct Opened {
    path: PathBuf,
    identity: Option<(u64, u64)>,
    least_bytes: u64,
}

impl Opened {
    fn at(path: PathBuf) -> Self {
        Self { identity: path.metadata().ok().as_ref().map(identity), path, least_bytes: 0 }
    }

    /// For a file that is as good as gone when it is emptied.
    fn never_empty(path: PathBuf) -> Self {
        Self { least_bytes: 1, ..Self::at(path) }
    }

    /// One that cannot be looked at for another reason is not.
    fn is_gone(&self) -> bool {
        self.identity.is_some_and(|opened| match self.path.metadata() {
            Ok(found) => identity(&found) != opened || found.len() < self.least_bytes,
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
    fn a_journal_that_is_gone_or_another_one_is_noticed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (root, other) = (dir.path().join("root"), dir.path().join("other"));
        let journal = root.join("journal.db");
        for made in [&root, &other] {
            fs::create_dir(made).expect("made");
            fs::write(made.join("journal.db"), "").expect("written");
        }
        let ground = Ground::of(&journal, &[]);
        ground.check().expect("it is there");
        fs::write(&journal, "more").expect("written");
        ground.check().expect("it is still the same");
        fs::rename(&root, dir.path().join("moved")).expect("moved");
        assert!(matches!(ground.check(), Err(BrokerError::Gone { .. })));
        fs::rename(&other, &root).expect("moved");
        assert!(matches!(ground.check(), Err(BrokerError::Gone { .. })));
        fs::rename(&root, &other).expect("moved");
        fs::rename(dir.path().join("moved"), &root).expect("moved");
        ground.check().expect("it is back");
    }
}
