//! The folder of a demo: the one it was given, or one of its own that goes with it.

use std::fs::{DirBuilder, File, ReadDir};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Names tried before giving up.
const MAX_TRIES: u32 = 16;

/// The file by which a demo knows a data root that one has made. No stream is called like it.
const MARK: &str = ".demo";

/// A folder; a temporary one is removed with everything in it when this is dropped.
pub struct Root {
    path: PathBuf,
    /// The folder that was made, kept open so that no other gets its number.
    temporary: Option<File>,
}

impl Root {
    /// The given folder (made when it is first used), or a new one below the system's temporary folder that only
    /// this user can enter.
    ///
    /// # Errors
    /// If no folder can be made.
    pub fn new(given: Option<PathBuf>) -> io::Result<Self> {
        if let Some(path) = given {
            return Ok(Self { path, temporary: None });
        }
        let below = std::env::temp_dir();
        let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.subsec_nanos());
        let mut tries = 0;
        loop {
            let path = below.join(format!("streamcast-demo-{}-{:06x}", std::process::id(), (nanos >> 4) + tries));
            match DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self { temporary: Some(File::open(&path)?), path }),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && tries < MAX_TRIES => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether it is removed at the end.
    pub fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Whether made-up rows may go into it: it has nothing in it, or is a demo's. A broker says why one cannot be read.
    pub(super) fn is_for_a_demo(&self) -> bool {
        let is_used = |mut entries: ReadDir| entries.any(|entry| !entry.is_ok_and(|it| it.file_name() == "lost+found"));
        self.path.join(MARK).exists() || !self.path.read_dir().is_ok_and(is_used)
    }

    /// Notes that it is a demo's.
    pub(super) fn mark(&self) {
        if let Err(error) = File::create(self.path.join(MARK)) {
            tracing::warn!(%error, root = %self.path.display(), "the next demo will not take this folder");
        }
    }

    /// Removes it now, if it is temporary.
    pub fn remove(&self) {
        // Somebody may have moved it away, and put another in its place.
        let number = |found: io::Result<std::fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
        let made = self.temporary.as_ref().and_then(|made| number(made.metadata()));
        if made.is_some()
            && made == number(self.path.symlink_metadata())
            // A broker that is ended at once may be making a file.
            && let Err(error) = std::fs::remove_dir_all(&self.path).or_else(|_| std::fs::remove_dir_all(&self.path))
        {
            tracing::warn!(%error, root = %self.path.display(), "the demo's folder stays behind");
        }
    }
}

impl Drop for Root {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_own_folder_goes_and_a_given_one_stays() {
        let own = Root::new(None).expect("a folder");
        let (path, other) = (own.path().to_owned(), Root::new(None).expect("another folder"));
        assert!(own.is_temporary() && path.is_dir() && other.path() != path);
        std::fs::write(path.join("journal"), "rows").expect("written");
        drop(own);
        assert!(!path.exists());
        let given = Root::new(Some(other.path().to_owned())).expect("given");
        assert!(!given.is_temporary());
        drop(given);
        assert!(other.path().is_dir());
    }

    #[test]
    fn a_folder_in_the_place_of_its_own_stays() {
        let own = Root::new(None).expect("a folder");
        let path = own.path().to_owned();
        std::fs::remove_dir(&path).expect("removed");
        std::fs::create_dir(&path).expect("another");
        drop(own);
        std::fs::remove_dir(&path).expect("it is still there");
    }
}
