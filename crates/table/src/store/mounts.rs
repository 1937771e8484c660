//! Directories for tables that have to be there. One on a disk that is not mounted looks like one that nothing was ever written
//! to: its tables would count as missing, their files as deleted, and new files would lie where the mount hides them later.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use streamcast_sys::disk::is_empty_directory;

use super::error::StoreError;
use super::local;
use super::objects::{Store, blocking};
use super::uri::{self, Place};

/// The directories that a store was told of.
#[derive(Debug, Default)]
pub(super) struct Required(RwLock<HashMap<PathBuf, Known>>);

#[derive(Debug, Default, Clone)]
struct Known {
    /// Where it led at that time, if it was reached by a link.
    target: Option<PathBuf>,
    /// Whether it is empty only without its disk.
    is_filled: bool,
}

impl Store {
    /// From now on nothing below `directory` is read, written or deleted while that is missing, and nobody makes it. Nor
    /// while something else has taken the place of a link that leads to it.
    pub fn require(&self, directory: PathBuf) {
        let target = directory.canonicalize().ok().filter(|target| *target != directory);
        let mut all = self.required().0.write().unwrap_or_else(PoisonError::into_inner);
        let known = all.entry(directory).or_default();
        known.target = known.target.take().or(target);
    }

    /// The same of a directory that may be a mount point: it counts as missing while it is empty.
    pub fn require_filled(&self, directory: PathBuf) {
        self.require(directory.clone());
        let mut all = self.required().0.write().unwrap_or_else(PoisonError::into_inner);
        all.entry(directory).or_default().is_filled = true;
    }

    /// Whether a file may be written at `uri` by other means than the store.
    ///
    /// # Errors
    /// [`StoreError::Away`] when it is below a required directory that is missing, [`StoreError::Replaced`], and when it is no
    /// URI of a store.
    pub fn check_there(&self, uri: &str) -> Result<(), StoreError> {
        self.place(uri).map(drop)
    }

    /// The required directory that `path` is in, if it is in one.
    #[must_use]
    pub fn required_above(&self, path: &Path) -> Option<PathBuf> {
        self.known_above(path).map(|(directory, _)| directory)
    }

    fn known_above(&self, path: &Path) -> Option<(PathBuf, Known)> {
        let all = self.required().0.read().unwrap_or_else(PoisonError::into_inner);
        path.ancestors().find_map(|above| Some((above.to_owned(), all.get(above)?.clone())))
    }

    /// Where a URI points, if that is not away.
    pub(super) fn place(&self, uri: &str) -> Result<Place, StoreError> {
        let place = uri::parse(uri)?;
        if let Place::Local(path) = &place
            && let Some((directory, Known { target, is_filled })) = self.known_above(path)
        {
            check_mounted(&directory)?;
            if is_filled && is_empty_directory(&directory) {
                return Err(StoreError::Away { directory });
            }
            if let Some(target) = target.filter(|target| !is_same(&directory, target)) {
                return Err(StoreError::Replaced { directory, target });
            }
        }
        Ok(place)
    }

    /// Has a file written in a directory that is made for it. A disk may go at any moment, so a required one is not.
    pub(super) async fn write<T: Send + 'static>(
        &self,
        path: PathBuf,
        write: impl FnOnce(&Path) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let required = self.required_above(&path);
        blocking(move || local::make_parent(required.as_deref(), &path).and_then(|()| write(&path))).await
    }
}

/// Looks whether a directory that has to be there is.
///
/// # Errors
/// [`StoreError::Away`].
pub fn check_mounted(directory: &Path) -> Result<(), StoreError> {
    match directory.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::Away { directory: directory.to_owned() }),
        _ => Ok(()),
    }
}

/// Whether two paths lead to the same directory, over links or mounts.
pub fn is_same(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    a == b || identity(a).is_some_and(|a| identity(b) == Some(a))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn nothing_is_done_below_a_required_directory_that_is_missing() {
        let mount = tempfile::tempdir().expect("a directory");
        let (store, directory) = (Store::default(), mount.path().join("r"));
        let (inside, beside) =
            (uri::local_uri(&directory.join("r/data/f")), uri::local_uri(&mount.path().join("rr/f")));
        store.require(directory.clone());
        let outcomes = [
            store.get(&inside).await.map(drop),
            store.head(&inside).await.map(drop),
            store.put(&inside, "x".into()).await,
            store.lock(&inside).await.map(drop),
            store.delete(&inside).await,
            store.list(&inside).map(drop),
        ];
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(StoreError::Away { .. }))), "{outcomes:?}");
        // For whoever has looked just before it went.
        store
            .write(directory.join("r/data/f"), |path| local::put_if_absent(path, b"x"))
            .await
            .expect_err("no directory");
        assert!(!directory.exists());
        store.put(&beside, "x".into()).await.expect("another stream's");
        std::fs::create_dir(&directory).expect("mounted");
        store.put(&inside, "x".into()).await.expect("it is there again");
    }

    #[test]
    fn a_write_that_was_given_up_replaces_nothing_later() {
        let directory = tempfile::tempdir().expect("a directory");
        let (path, old) = (directory.path().join("hint"), directory.path().join("old"));
        std::fs::write(&old, "old").expect("written");
        let (store, uri) = (Store::new(Default::default()), uri::local_uri(&path));
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().expect("a runtime");
        runtime.block_on(async {
            let (go_on, held) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || held.recv());
            assert!(store.put(&uri, "old".into()).now_or_never().is_none());
            assert!(store.put_if_absent(&format!("{uri}-next"), "old".into()).now_or_never().is_none());
            assert!(store.upload(&old, &uri).now_or_never().is_none());
            assert!(store.download(&uri::local_uri(&old), &path).now_or_never().is_none());
            std::fs::write(&path, "new").expect("written");
            drop(go_on);
            assert_eq!(store.get(&uri).await.expect("read"), Some("new".into()));
        });
        assert_eq!(std::fs::read_dir(directory.path()).expect("listed").count(), 2);
    }
}
