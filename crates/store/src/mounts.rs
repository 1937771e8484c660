//! Detects unmounted table directories.
//!
//! An unmounted directory looks empty: its tables would count as missing and its files as deleted, and new files would
//! be hidden by the next mount.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use streamcast_sys::is_empty_directory;

use super::client::{ObjectStoreClient, run_blocking};
use super::error::StoreError;
use super::local;
use super::uri::{self, ObjectLocation};

/// Local table directories that are checked before each access, so that an unmounted volume is not mistaken for deleted
/// files.
#[derive(Debug, Default)]
pub(crate) struct MountCheckedDirectories(RwLock<HashMap<PathBuf, MountCheckedDirectory>>);

#[derive(Debug, Default, Clone)]
struct MountCheckedDirectory {
    /// If the table directory is reached through a symlink, the path to which it first resolved.
    target: Option<PathBuf>,
    /// Whether the table directory may itself be a mount point, so that finding it empty is treated as an unmounted
    /// volume.
    must_be_nonempty: bool,
}

impl ObjectStoreClient {
    /// Protects a local table directory against an unmounted volume. The client never creates the directory, and fails
    /// all operations under it while it is missing or its symlink resolves elsewhere.
    pub fn require_directory(&self, directory: PathBuf) {
        let target = directory.canonicalize().ok().filter(|target| *target != directory);
        let mut all = self.required().0.write().unwrap_or_else(PoisonError::into_inner);
        let known = all.entry(directory).or_default();
        known.target = known.target.take().or(target);
    }

    /// Like [`ObjectStoreClient::require_directory`], for a table directory that may itself be a mount point: it also
    /// counts as unmounted while it is empty.
    pub fn require_nonempty_directory(&self, directory: PathBuf) {
        self.require_directory(directory.clone());
        let mut all = self.required().0.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(directory).or_default().must_be_nonempty = true;
    }

    /// Checks that `uri` is not in a table directory that was unmounted or replaced, for callers that write files
    /// directly.
    ///
    /// # Errors
    /// [`StoreError::DirectoryMissing`], [`StoreError::DirectoryReplaced`] or [`StoreError::InvalidUri`].
    pub fn check_available(&self, uri: &str) -> Result<(), StoreError> {
        self.resolve(uri).map(drop)
    }

    /// Returns the ancestor of `path` that [`ObjectStoreClient::require_directory`] protects against unmounting, if
    /// any.
    #[must_use]
    pub fn required_ancestor(&self, path: &Path) -> Option<PathBuf> {
        self.find_required(path).map(|(directory, _)| directory)
    }

    fn find_required(&self, path: &Path) -> Option<(PathBuf, MountCheckedDirectory)> {
        let all = self.required().0.read().unwrap_or_else(PoisonError::into_inner);
        path.ancestors().find_map(|ancestor| Some((ancestor.to_owned(), all.get(ancestor)?.clone())))
    }

    /// Parses an object URI, and fails if it lies in a local table directory that was unmounted or replaced.
    pub(super) fn resolve(&self, uri: &str) -> Result<ObjectLocation, StoreError> {
        let location = uri::parse(uri)?;
        if let ObjectLocation::Local(path) = &location
            && let Some((directory, MountCheckedDirectory { target, must_be_nonempty })) = self.find_required(path)
        {
            check_mounted(&directory)?;
            if must_be_nonempty && is_empty_directory(&directory) {
                return Err(StoreError::DirectoryMissing { directory });
            }
            if let Some(target) = target.filter(|target| !is_same_directory(&directory, target)) {
                return Err(StoreError::DirectoryReplaced { directory, target });
            }
        }
        Ok(location)
    }

    /// Creates the parent directory of `path` and runs `write` on a blocking thread. Never recreates a registered table
    /// directory, whose volume may have just been unmounted.
    pub(super) async fn write_local<T: Send + 'static>(
        &self,
        path: PathBuf,
        write: impl FnOnce(&Path) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let required = self.required_ancestor(&path);
        run_blocking(move || local::create_parent(required.as_deref(), &path).and_then(|()| write(&path))).await
    }
}

/// Checks that a local table directory exists; if it does not, its volume is probably not mounted.
///
/// # Errors
/// [`StoreError::DirectoryMissing`] if it does not exist.
pub fn check_mounted(directory: &Path) -> Result<(), StoreError> {
    match directory.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Err(StoreError::DirectoryMissing { directory: directory.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Whether two paths are equal or resolve to the same device and inode.
pub fn is_same_directory(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    a == b || identity(a).is_some_and(|a| identity(b) == Some(a))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn operations_fail_under_a_missing_required_directory() {
        let mount = tempfile::tempdir().expect("a directory");
        let (store, directory) = (ObjectStoreClient::default(), mount.path().join("r"));
        let (inside, beside) =
            (uri::local_uri(&directory.join("r/data/f")), uri::local_uri(&mount.path().join("rr/f")));
        store.require_directory(directory.clone());
        let results = [
            store.get(&inside).await.map(drop),
            store.head(&inside).await.map(drop),
            store.put(&inside, "x".into()).await,
            store.lock(&inside).await.map(drop),
            store.delete(&inside).await,
            store.list(&inside).map(drop),
        ];
        assert!(results.iter().all(|result| matches!(result, Err(StoreError::DirectoryMissing { .. }))), "{results:?}");
        // Simulates an unmount between the availability check and the write.
        store
            .write_local(directory.join("r/data/f"), |path| local::put_file_if_absent(path, b"x"))
            .await
            .expect_err("no directory");
        assert!(!directory.exists());
        store.put(&beside, "x".into()).await.expect("write outside the required directory");
        std::fs::create_dir(&directory).expect("mounted");
        store.put(&inside, "x".into()).await.expect("write after the remount");
    }

    #[test]
    fn cancelled_write_never_takes_effect() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, old) = (directory.path().join("hint"), directory.path().join("old"));
        std::fs::write(&old, "old").expect("written");
        let (store, uri) = (ObjectStoreClient::new(Default::default()), uri::local_uri(&path));
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().expect("a runtime");
        runtime.block_on(async {
            let (release, blocked) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || blocked.recv());
            assert!(store.put(&uri, "old".into()).now_or_never().is_none());
            assert!(store.put_if_absent(&format!("{uri}-next"), "old".into()).now_or_never().is_none());
            assert!(store.upload(&old, &uri).now_or_never().is_none());
            assert!(store.download(&uri::local_uri(&old), &path).now_or_never().is_none());
            std::fs::write(&path, "new").expect("written");
            drop(release);
            assert_eq!(store.get(&uri).await.expect("read"), Some("new".into()));
        });
        assert_eq!(std::fs::read_dir(directory.path()).expect("listed").count(), 2);
    }
}
