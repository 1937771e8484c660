//! Local file system backend. All functions block. Writes are atomic and synced: a crash leaves the old file, the new
//! file, or a temporary file named `.<name>.<id>.tmp`.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use streamcast_sys::{
    chown_to_parent_owner, copy_with_writeback, create_dir_durable_below, nofollow_options, sync_directory,
};

use super::client::{MAX_GET_BYTES, ObjectMetadata};
use super::error::StoreError;
use super::uri;

/// Timeout for acquiring a lock file. A table deletion or restore may hold the lock for longer; the waiter then fails
/// with a transient error.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let uri = uri::local_uri(path);
    move |source| StoreError::Io { action, uri, source }
}

pub(super) fn get(path: &Path) -> Result<Option<Bytes>, StoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if is_missing_path(&error) => return Ok(None),
        Err(error) => return Err(io_error("read", path)(error)),
    };
    let size_bytes = file.metadata().map_err(io_error("read", path))?.len();
    if size_bytes > MAX_GET_BYTES {
        return Err(StoreError::TooLarge { uri: uri::from_path(path)?, size_bytes, max_bytes: MAX_GET_BYTES });
    }
    let mut bytes = Vec::with_capacity(usize::try_from(size_bytes).unwrap_or(0) + 1);
    file.read_to_end(&mut bytes).map_err(io_error("read", path))?;
    Ok(Some(bytes.into()))
}

/// Returns the UTF-8 names of the directories in `path`, including symbolic links to directories.
pub(super) fn list_directories(path: &Path) -> Result<Vec<String>, StoreError> {
    let entries = match fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if is_missing_path(&error) => return Ok(Vec::new()),
        entries => entries.map_err(io_error("list", path))?,
    };
    let directories = entries.iter().filter(|entry| entry.path().is_dir());
    Ok(directories.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

pub(super) fn get_range(path: &Path, range: &Range<u64>) -> Result<Bytes, StoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if is_missing_path(&error) => return Err(StoreError::NotFound { uri: uri::from_path(path)? }),
        Err(error) => return Err(io_error("read", path)(error)),
    };
    let length = range.end.saturating_sub(range.start).min(MAX_GET_BYTES);
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.seek(SeekFrom::Start(range.start)).map_err(io_error("read", path))?;
    file.read_exact(&mut bytes).map_err(io_error("read", path))?;
    Ok(bytes.into())
}

pub(super) fn head(path: &Path) -> Result<Option<ObjectMetadata>, StoreError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(object(path, &metadata)?)),
        Ok(_) => Ok(None),
        Err(error) if is_missing_path(&error) => Ok(None),
        Err(error) => Err(io_error("stat", path)(error)),
    }
}

/// Atomically and durably creates a file with `bytes`. Returns `false` if the file already exists.
///
/// # Errors
/// [`StoreError::Io`] if the file cannot be written or synced.
pub fn put_file_if_absent(path: &Path, bytes: &[u8]) -> Result<bool, StoreError> {
    let is_linked = write_temp_file(path, |file| file.write_all(bytes))?.link(path)?;
    if is_linked { sync_parent(path).map(|()| true) } else { Ok(false) }
}

/// Copies `from` to a temporary file next to `to`; also returns the size in bytes.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(TempFile, u64), StoreError> {
    let source = File::open(from).map_err(io_error("read", from))?;
    let mut copied = 0;
    let temporary = write_temp_file(to, |file| {
        copied = copy_with_writeback(&source, file)?;
        Ok(())
    })?;
    Ok((temporary, copied))
}

/// A temporary file that is deleted on drop unless it was renamed.
#[derive(Debug)]
pub(crate) struct TempFile(PathBuf);

/// Strips the `.<id>.tmp` suffix from a temporary file's URI, exposing the target's extension. Other URIs are
/// unchanged.
pub fn strip_temp_suffix(uri: &str) -> &str {
    uri.strip_suffix(".tmp").and_then(|rest| rest.rsplit_once('.')).map_or(uri, |(name, _)| name)
}

impl TempFile {
    /// Creates an empty temporary file in the directory of `path`.
    pub(super) fn create_beside(path: &Path) -> Result<(Self, File), StoreError> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(StoreError::InvalidUri {
                uri: uri::local_uri(path),
                reason: "the path has no file name".into(),
            });
        };
        let temporary = Self(directory.join(format!(".{name}.{}.tmp", uuid::Uuid::new_v4().simple())));
        let file = File::create_new(&temporary.0).map_err(io_error("write", path))?;
        chown_to_parent_owner(&temporary.0);
        Ok((temporary, file))
    }

    /// Renames the file to `path`, replacing any existing file. Durable only after [`sync_parent`].
    pub(super) fn rename(self, path: &Path) -> Result<(), StoreError> {
        fs::rename(&self.0, path).map_err(io_error("write", path))
    }

    /// Hard-links the file to `path`. Returns `false` if `path` already exists.
    pub(super) fn link(self, path: &Path) -> Result<bool, StoreError> {
        match fs::hard_link(&self.0, path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            linked => linked.map(|()| true).map_err(io_error("write", path)),
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Creates a temporary file next to `path`, fills it with `write` and syncs it.
pub(super) fn write_temp_file(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<TempFile, StoreError> {
    let (temporary, mut file) = TempFile::create_beside(path)?;
    write(&mut file).and_then(|()| file.sync_all()).map_err(io_error("write", path))?;
    Ok(temporary)
}

/// Deletes files durably, ignoring missing ones. Continues after a failure, because the other files may contain erased
/// rows.
pub(super) fn delete(paths: &[PathBuf]) -> Result<(), StoreError> {
    let (mut touched, mut result) = (BTreeSet::new(), Ok(()));
    for path in paths {
        match fs::remove_file(path) {
            Err(error) if !is_missing_path(&error) => result = result.and(Err(io_error("delete", path)(error))),
            // Sync the parent directory even if the file was already gone: an earlier deletion may not have been
            // synced.
            _ => touched.extend(path.parent()),
        }
    }
    for directory in touched {
        match sync_directory(directory) {
            Err(error) if !is_missing_path(&error) => return Err(io_error("sync", directory)(error)),
            _ => {}
        }
    }
    result
}

/// Recursively removes the empty directories under `path`, and `path` itself if it ends up empty.
pub(super) fn delete_empty_directories(path: &Path) -> Result<(), StoreError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if is_missing_path(&error) => return Ok(()),
        Err(error) => return Err(io_error("list", path)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(io_error("list", path))?;
        if entry.file_type().map_err(io_error("list", path))?.is_dir() {
            delete_empty_directories(&entry.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty && !is_missing_path(&error) => {
            Err(io_error("delete", path)(error))
        }
        _ => Ok(()),
    }
}

/// Creates and exclusively locks the file at `path`, waiting up to [`LOCK_TIMEOUT`]. Dropping the file unlocks it.
pub(super) fn lock(path: &Path) -> Result<File, StoreError> {
    let file = match nofollow_options().create(true).truncate(false).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(StoreError::NotFound { uri: uri::from_path(path)? });
        }
        open => open.map_err(io_error("open", path))?,
    };
    chown_to_parent_owner(path);
    wait_for_lock(file, path)
}

/// Exclusively locks an existing file; `None` if it does not exist.
pub(super) fn lock_existing(path: &Path) -> Result<Option<File>, StoreError> {
    // NFS needs a writable descriptor for locking. Fall back to read-only for another user's file.
    match nofollow_options().write(true).open(path).or_else(|_| nofollow_options().read(true).open(path)) {
        Err(error) if is_missing_path(&error) => Ok(None),
        open => wait_for_lock(open.map_err(io_error("open", path))?, path).map(Some),
    }
}

fn wait_for_lock(file: File, path: &Path) -> Result<File, StoreError> {
    let started = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::WouldBlock) => {
                let reason = format!("another process has held the lock for over {} s", LOCK_TIMEOUT.as_secs());
                return Err(StoreError::Unavailable { action: "lock", uri: uri::from_path(path)?, reason });
            }
            Err(TryLockError::Error(error)) => return Err(io_error("lock", path)(error)),
        }
    }
}

/// Returns a directory's files, sorted by name, and its subdirectories. A missing directory is empty.
pub(super) fn read_directory(path: &Path) -> Result<(Vec<ObjectMetadata>, Vec<PathBuf>), StoreError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if is_missing_path(&error) => return Ok((Vec::new(), Vec::new())),
        Err(error) => return Err(io_error("list", path)(error)),
    };
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    for entry in entries {
        let entry = entry.map_err(io_error("list", path))?;
        // Leave files with non-UTF-8 names out of the listing: they have no URI, so they cannot belong to an Iceberg
        // table.
        if entry.file_name().to_str().is_none() {
            continue;
        }
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            Err(error) if is_missing_path(&error) => continue, // Skip a file that was deleted during the listing.
            Err(error) => return Err(io_error("list", path)(error)),
        };
        if metadata.is_dir() {
            directories.push(entry.path());
        } else if metadata.is_file() {
            files.push(object(&entry.path(), &metadata)?);
        }
    }
    files.sort_by(|a, b| a.uri.cmp(&b.uri));
    directories.sort_by(|a, b| b.cmp(a));
    Ok((files, directories))
}

fn object(path: &Path, metadata: &fs::Metadata) -> Result<ObjectMetadata, StoreError> {
    let modified = metadata.modified().map_err(io_error("stat", path))?;
    let modified_ms = modified.duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis());
    Ok(ObjectMetadata {
        uri: uri::from_path(path)?,
        size_bytes: metadata.len(),
        modified_ms: i64::try_from(modified_ms).unwrap_or(i64::MAX),
    })
}

/// Creates the parent directories of `path`, but never the directory `required` or its ancestors, whose absence
/// indicates an unmounted volume.
pub(super) fn create_parent(required: Option<&Path>, path: &Path) -> Result<(), StoreError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    create_dir_durable_below(required, parent).map_err(io_error("create", parent))
}

pub(super) fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    sync_directory(parent).map_err(io_error("sync", parent))
}

/// Whether an I/O error means that the path does not exist (`ENOENT` or `ENOTDIR`).
pub fn is_missing_path(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        write_temp_file(path, |file| file.write_all(bytes))?.rename(path)
    }

    #[test]
    fn put_replaces_atomically_and_put_if_absent_creates_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a b/é%41/x.bin");
        assert_eq!(get(&path).expect("read"), None);
        create_parent(None, &path).expect("created");
        assert!(put_file_if_absent(&path, b"one").expect("written"));
        assert!(!put_file_if_absent(&path, b"two").expect("rejected"));
        assert_eq!(get(&path).expect("read").as_deref(), Some(&b"one"[..]));
        put(&path, b"three").expect("written");
        assert_eq!(get_range(&path, &(1..3)).expect("read"), &b"hr"[..]);
        assert_eq!(head(&path).expect("succeeds").map(|object| object.size_bytes), Some(5));
        let (files, _) = read_directory(path.parent().expect("a parent")).expect("listed");
        assert_eq!(files.len(), 1, "no temporary file is left: {files:?}");
        delete(&[path.clone(), path.clone()]).expect("deleted");
        assert_eq!(get(&path).expect("read"), None);
        delete_empty_directories(&dir.path().join("a b")).expect("deleted");
        assert!(!dir.path().join("a b").exists());
    }

    #[test]
    fn delete_continues_after_a_failure() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = ["stuck", "other"].map(|name| dir.path().join(name));
        fs::create_dir(&paths[0]).and_then(|()| fs::write(&paths[1], "")).expect("created");
        let error = delete(&paths).expect_err("the directory is not deleted").to_string();
        assert!(error.contains("stuck") && !paths[1].exists(), "{error}");
    }

    #[test]
    fn non_utf8_names_are_not_listed() {
        use std::os::unix::ffi::OsStrExt as _;
        let dir = tempfile::tempdir().expect("a directory");
        for name in [&b"caf\xe9"[..], b"tea"] {
            fs::write(dir.path().join(std::ffi::OsStr::from_bytes(name)), "").expect("written");
        }
        assert_eq!(read_directory(dir.path()).expect("listed").0.len(), 1);
    }

    #[test]
    fn failed_write_keeps_the_old_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        put(&path, b"old").expect("written");
        let failed = write_temp_file(&path, |_| Err(io::Error::other("no")));
        assert!(matches!(failed, Err(StoreError::Io { action: "write", .. })));
        assert_eq!(get(&path).expect("read").as_deref(), Some(&b"old"[..]));
        let (files, _) = read_directory(dir.path()).expect("listed");
        assert_eq!(files.len(), 1);
    }
}
