//! The demo's data root: a given directory, or a temporary one that is removed on exit.

use std::fs::{DirBuilder, File, ReadDir};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Number of temporary directory names to try before giving up.
const MAX_TRIES: u32 = 16;

/// Marker file that identifies a data root created by a demo with the current schemas. It is not a valid stream name.
const MARKER_FILE: &str = ".demo-3";

/// The demo's data root. A temporary one is removed recursively on drop.
pub(crate) struct DemoDataRoot {
    path: PathBuf,
    /// Open handle to the demo's data root if that is a temporary directory. It keeps the inode number from being
    /// reused, so that cleanup can recognise the directory.
    temporary: Option<File>,
}

impl DemoDataRoot {
    /// Chooses the demo's data root: the `given` path, or a new private directory (mode 0700) in the system's temporary
    /// directory.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be created.
    pub(crate) fn new(given: Option<PathBuf>) -> io::Result<Self> {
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

    /// Path of the data root.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the demo's data root is temporary, and so is removed on drop.
    pub(crate) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Whether the demo may use this data root: it is empty or was created by an earlier demo. An unreadable directory
    /// counts as usable, so that the broker reports the real error.
    pub(super) fn is_empty_or_demo(&self) -> bool {
        let is_used = |mut entries: ReadDir| entries.any(|entry| !entry.is_ok_and(|it| it.file_name() == "lost+found"));
        self.path.join(MARKER_FILE).exists() || !self.path.read_dir().is_ok_and(is_used)
    }

    /// Writes the marker file, so that a later demo may reuse the directory.
    pub(super) fn mark(&self) {
        if let Err(error) = File::create(self.path.join(MARKER_FILE)) {
            tracing::warn!(%error, root = %self.path.display(), "cannot write the marker file; a later demo will reject this directory");
        }
    }

    /// Removes the demo's data root now if it is temporary.
    pub(crate) fn remove(&self) {
        // Remove the directory only if it still has the inode that the demo created: it may have been moved and
        // replaced by another.
        let inode = |found: io::Result<std::fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
        let made = self.temporary.as_ref().and_then(|made| inode(made.metadata()));
        if made.is_some()
            && made == inode(self.path.symlink_metadata())
            // Retry the removal once, because a broker that is being killed may still be creating a file in the
            // directory.
            && let Err(error) = std::fs::remove_dir_all(&self.path).or_else(|_| std::fs::remove_dir_all(&self.path))
        {
            tracing::warn!(%error, root = %self.path.display(), "cannot remove the demo's temporary directory");
        }
    }
}

impl Drop for DemoDataRoot {
    fn drop(&mut self) {
        self.remove();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_temporary_directory_is_removed() {
        let own = DemoDataRoot::new(None).expect("a directory");
        let (path, other) = (own.path().to_owned(), DemoDataRoot::new(None).expect("another directory"));
        assert!(own.is_temporary() && path.is_dir() && other.path() != path);
        std::fs::write(path.join("journal"), "rows").expect("written");
        drop(own);
        assert!(!path.exists());
        let given = DemoDataRoot::new(Some(other.path().to_owned())).expect("given");
        assert!(!given.is_temporary());
        drop(given);
        assert!(other.path().is_dir());
    }

    #[test]
    fn replaced_directory_is_not_removed() {
        let own = DemoDataRoot::new(None).expect("a directory");
        let path = own.path().to_owned();
        std::fs::remove_dir(&path).expect("removed");
        std::fs::create_dir(&path).expect("another");
        drop(own);
        std::fs::remove_dir(&path).expect("it is still there");
    }
}
