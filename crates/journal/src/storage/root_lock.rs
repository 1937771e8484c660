//! Exclusive lock on a data root. Both a lock file and the directory are locked, because operators delete lock files
//! that look stale.

use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use streamcast_proto::DATA_ROOT_FILES;
use streamcast_sys::{chown_to_parent_owner, create_dir_durable, nofollow_options};

use crate::error::JournalError;

/// Name of the lock file in the data root.
pub const ROOT_LOCK_FILE: &str = "journal.lock";

/// Exclusive advisory lock on a data root, released on drop or when the process exits.
#[derive(Debug)]
pub struct DataRootLock(Arc<LockedFiles>);

/// Keeps a data root locked against other processes while this one closes and reopens its journal, or executes another
/// program.
#[derive(Debug)]
pub struct ReservedDataRoot(Arc<LockedFiles>);

/// The data roots that this process has locked.
static LOCKED_ROOTS: Mutex<Vec<(PathBuf, Weak<LockedFiles>)>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct LockedFiles {
    /// Whether a [`DataRootLock`] exists for these files.
    is_acquired: AtomicBool,
    root: PathBuf,
    file: File,
    /// Lock on the directory itself; `None` if the file system cannot lock directories.
    directory: Option<File>,
}

impl LockedFiles {
    fn register(self) -> Arc<Self> {
        let (files, mut roots) = (Arc::new(self), LOCKED_ROOTS.lock().unwrap_or_else(PoisonError::into_inner));
        roots.retain(|(_, other)| other.strong_count() > 0);
        roots.push((files.root.clone(), Arc::downgrade(&files)));
        files
    }

    fn find(root: &Path) -> Option<Arc<Self>> {
        let roots = LOCKED_ROOTS.lock().unwrap_or_else(PoisonError::into_inner);
        roots.iter().rev().filter(|(path, _)| path == root).find_map(|(_, files)| files.upgrade())
    }
}

impl ReservedDataRoot {
    /// Extends the lock that this process holds on the canonical path `root`. Returns `None` if it holds none.
    #[must_use]
    pub fn of(root: &Path) -> Option<Self> {
        LockedFiles::find(root).map(Self)
    }

    /// Takes over the [`Self::files`] of the program that this process ran before.
    #[must_use]
    pub fn inherit(root: PathBuf, file: File, directory: Option<File>) -> Self {
        Self(LockedFiles { is_acquired: AtomicBool::new(false), root, file, directory }.register())
    }

    /// The canonical path, the lock file and the locked directory.
    #[must_use]
    pub fn files(&self) -> (&Path, &File, Option<&File>) {
        (&self.0.root, &self.0.file, self.0.directory.as_ref())
    }
}

impl DataRootLock {
    /// Creates `root` if needed and locks it for this process.
    ///
    /// # Errors
    /// [`JournalError::InUse`] if another process holds the lock, [`JournalError::Symlink`] if one of the data root's
    /// files is a symbolic link, and [`JournalError::Io`] if the file system fails.
    pub(crate) fn acquire(root: &Path) -> Result<Self, JournalError> {
        let fail = |action, path: &Path| {
            let path = path.to_owned();
            move |source| JournalError::Io { action, path, source }
        };
        create_dir_durable(root).map_err(fail("create the data root", root))?;
        let root = fs::canonicalize(root).map_err(fail("resolve the data root", root))?;
        // With symlinks, two data roots could share one database, and SQLite would put the WAL next to the link target,
        // outside the data root.
        if let Some(path) = DATA_ROOT_FILES.iter().map(|file| root.join(file)).find(|path| path.is_symlink()) {
            return Err(JournalError::Symlink { path });
        }
        if let Some(reserved) = LockedFiles::find(&root).filter(|files| !files.is_acquired.swap(true, SeqCst)) {
            return Ok(Self(reserved));
        }
        let path = root.join(ROOT_LOCK_FILE);
        let mut file = nofollow_options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(fail("open the lock file", &path))?;
        chown_to_parent_owner(&path);
        match lock_with_retry(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(JournalError::InUse { root, holder: holder(&mut file) }),
            Err(TryLockError::Error(source)) => return Err(fail("lock", &path)(source)),
        }
        let directory = match File::open(&root).map(|directory| lock_with_retry(&directory).map(|()| directory)) {
            Ok(Err(TryLockError::WouldBlock)) => return Err(JournalError::InUse { root, holder: holder(&mut file) }),
            locked => locked.ok().and_then(Result::ok),
        };
        let pid = format!("{}\n", std::process::id());
        // Overwrite the pid in the lock file in place: on a full disk, a block freed by truncation may not be available
        // again. The pid is only informational, so a failure is not fatal.
        if let Err(error) = file.write_all(pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64)) {
            tracing::warn!(%error, path = %path.display(), "cannot write the process id to the lock file");
        }
        Ok(Self(LockedFiles { is_acquired: AtomicBool::new(true), root, file, directory }.register()))
    }

    /// Whether any process holds the lock on `root`. Creates no files.
    #[must_use]
    pub fn is_held(root: &Path) -> bool {
        is_file_locked(&root.join(ROOT_LOCK_FILE)) || is_file_locked(root)
    }

    /// Canonical absolute path of the data root.
    #[must_use]
    pub(crate) fn root(&self) -> &Path {
        &self.0.root
    }
}

/// Locks a file, retrying for 100 ms because [`is_file_locked`] holds the lock briefly while probing.
fn lock_with_retry(file: &File) -> Result<(), TryLockError> {
    for _ in 0..5 {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(std::time::Duration::from_millis(20)),
            done => return done,
        }
    }
    file.try_lock()
}

/// Whether any process holds an advisory lock on the file at `path`. Does not create the file.
#[must_use]
pub fn is_file_locked(path: &Path) -> bool {
    matches!(File::open(path).map(|file| file.try_lock()), Ok(Err(TryLockError::WouldBlock)))
}

impl Drop for DataRootLock {
    fn drop(&mut self) {
        self.0.is_acquired.store(false, SeqCst);
    }
}

impl Drop for LockedFiles {
    fn drop(&mut self) {
        // Unlock explicitly: a child process between fork and exec shares the open file, so closing would not release
        // the lock.
        if let Err(error) = self.directory.iter().chain([&self.file]).try_for_each(File::unlock) {
            let root = self.root.display();
            tracing::warn!(%error, %root, "cannot unlock the data root; it stays locked until the process exits");
        }
    }
}

/// Reads the id of the process that holds the data root lock from the lock file, for use in an error message.
fn holder(file: &mut File) -> String {
    let mut text = String::new();
    match file.take(32).read_to_string(&mut text) {
        Ok(_) if !text.trim().is_empty() && text.trim().bytes().all(|byte| byte.is_ascii_digit()) => {
            text.trim().to_owned()
        }
        _ => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_acquire_reports_the_root_and_the_holder() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let root = dir.path().join("deep/root");
        let held = DataRootLock::acquire(&root).expect("free");
        let error = DataRootLock::acquire(&root).expect_err("held").to_string();
        assert!(error.contains(&held.root().display().to_string()), "{error}");
        assert!(error.ends_with(&format!("process {}", std::process::id())), "{error}");
        fs::remove_file(root.join(ROOT_LOCK_FILE)).expect("remove lock file");
        assert!(DataRootLock::is_held(&root));
        assert!(matches!(DataRootLock::acquire(&root), Err(JournalError::InUse { .. })));
        drop(held);
        DataRootLock::acquire(&root).expect("free again");
    }

    #[test]
    fn reserved_root_stays_locked_and_has_one_user_at_a_time() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let first = DataRootLock::acquire(dir.path()).expect("free");
        let reserved = ReservedDataRoot::of(first.root()).expect("held");
        assert!(matches!(DataRootLock::acquire(dir.path()), Err(JournalError::InUse { .. })));
        drop(first);
        assert!(DataRootLock::is_held(dir.path()));
        let second = DataRootLock::acquire(dir.path()).expect("reserved for this process");
        drop(reserved);
        assert!(matches!(DataRootLock::acquire(dir.path()), Err(JournalError::InUse { .. })));
        drop(second);
        assert!(!DataRootLock::is_held(dir.path()));
    }

    #[test]
    fn symlinks_in_the_data_root_are_rejected() {
        for file in ["journal.db", "journal.db-wal", "journal.ends", ROOT_LOCK_FILE, "lake.db", "registry.db"] {
            let dir = tempfile::tempdir().expect("create temp dir");
            let other = dir.path().join("other");
            fs::write(&other, "precious").expect("written");
            std::os::unix::fs::symlink(&other, dir.path().join(file)).expect("create");
            assert!(
                matches!(DataRootLock::acquire(dir.path()), Err(JournalError::Symlink { path }) if path.ends_with(file))
            );
            assert_eq!(fs::read_to_string(&other).expect("read"), "precious");
            assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 2);
        }
    }
}
