//! One owner per data root: the serving process holds a lock file for its life, and the directory itself, because lock files get
//! deleted by whoever takes them for stale.

use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use streamcast_proto::stream::name::ROOT_FILES;
use streamcast_sys::disk::{hand_over, make_directory, no_link};

use super::error::JournalError;

/// The lock file's name below the data root.
pub const LOCK_FILE: &str = "journal.lock";

/// Holds a data root; released when dropped or when the process ends, however it ends.
#[derive(Debug)]
pub struct RootLock {
    root: PathBuf,
    file: File,
    /// `None` where the file system locks no directories.
    directory: Option<File>,
}

impl RootLock {
    /// Creates `root` if needed and takes it for this process.
    ///
    /// # Errors
    /// [`JournalError::InUse`] when another process holds it, [`JournalError::Link`], and [`JournalError::Io`] when the file system refuses.
    pub fn acquire(root: &Path) -> Result<Self, JournalError> {
        let fail = |action, path: &Path| {
            let path = path.to_owned();
            move |source| JournalError::Io { action, path, source }
        };
        make_directory(root).map_err(fail("create the data root", root))?;
        let root = fs::canonicalize(root).map_err(fail("resolve the data root", root))?;
        // Two roots could lead to one database, and SQLite keeps its log beside the file, where nobody looks after it.
        if let Some(path) = ROOT_FILES.iter().map(|file| root.join(file)).find(|path| path.is_symlink()) {
            return Err(JournalError::Link { path });
        }
        let path = root.join(LOCK_FILE);
        let mut file = no_link()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(fail("open the lock file", &path))?;
        hand_over(&path);
        match lock_soon(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(JournalError::InUse { root, holder: holder(&mut file) }),
            Err(TryLockError::Error(source)) => return Err(fail("lock", &path)(source)),
        }
        let directory = match File::open(&root).map(|directory| lock_soon(&directory).map(|()| directory)) {
            Ok(Err(TryLockError::WouldBlock)) => return Err(JournalError::InUse { root, holder: holder(&mut file) }),
            locked => locked.ok().and_then(Result::ok),
        };
        let pid = format!("{}\n", std::process::id());
        // Written over the old one: a full disk may not give back the block of a file that was emptied. It is only there to be
        // told, so the root is served without it, too.
        if let Err(error) = file.write_all(pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64)) {
            tracing::warn!(%error, path = %path.display(), "the lock file does not name this process");
        }
        Ok(Self { root, file, directory })
    }

    /// Whether a process holds `root`. Nothing is made there.
    #[must_use]
    pub fn is_held(root: &Path) -> bool {
        is_locked(&root.join(LOCK_FILE)) || is_locked(root)
    }

    /// The data root as an absolute path without links.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }
}

/// Locks a file, unless somebody has it for longer than [`is_locked`] does.
fn lock_soon(file: &File) -> Result<(), TryLockError> {
    for _ in 0..5 {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(std::time::Duration::from_millis(20)),
            done => return done,
        }
    }
    file.try_lock()
}

/// Whether a process holds the lock on the file at `path`. None is made there.
#[must_use]
pub fn is_locked(path: &Path) -> bool {
    matches!(File::open(path).map(|file| file.try_lock()), Ok(Err(TryLockError::WouldBlock)))
}

impl Drop for RootLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that is just being started holds the same open file.
        if let Err(error) = self.directory.iter().chain([&self.file]).try_for_each(File::unlock) {
            let root = self.root.display();
            tracing::warn!(%error, %root, "the data root is not given up before the process ends");
        }
    }
}

/// The process that wrote the lock file, for the error text.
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
    fn a_second_owner_is_told_the_root_and_the_process() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("deep/root");
        let held = RootLock::acquire(&root).expect("free");
        let error = RootLock::acquire(&root).expect_err("held").to_string();
        assert!(error.contains(&held.root().display().to_string()), "{error}");
        assert!(error.contains(&format!("process {}:", std::process::id())), "{error}");
        fs::remove_file(root.join(LOCK_FILE)).expect("taken for a stale one");
        assert!(RootLock::is_held(&root));
        assert!(matches!(RootLock::acquire(&root), Err(JournalError::InUse { .. })));
        drop(held);
        RootLock::acquire(&root).expect("free again");
    }

    #[test]
    fn no_file_of_a_root_is_a_link() {
        for file in ["journal.db", "journal.db-wal", "journal.ends", LOCK_FILE, "lake.db", "registry.db"] {
            let dir = tempfile::tempdir().expect("a directory");
            let other = dir.path().join("other");
            fs::write(&other, "precious").expect("written");
            std::os::unix::fs::symlink(&other, dir.path().join(file)).expect("made");
            assert!(matches!(RootLock::acquire(dir.path()), Err(JournalError::Link { path }) if path.ends_with(file)));
            assert_eq!(fs::read_to_string(&other).expect("read"), "precious");
            assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 2);
        }
    }
}
