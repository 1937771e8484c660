//! Files. Everything here blocks; what it has written is on disk when it returns, and a crash leaves the old file, the
//! new one, or a temporary one whose name starts with a dot and ends in `.tmp`.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use streamcast_sys::disk::{hand_over, no_link};
use streamcast_sys::{disk, writeback};

use super::error::StoreError;
use super::objects::{MAX_WHOLE_BYTES, Object};
use super::uri;

/// How long a lock is waited for. Most holders make a few requests; a deletion or a restore may outlast it, and the other is repeated.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(30);
const LOCK_POLL: Duration = Duration::from_millis(5);

fn fail(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let uri = uri::local_uri(path);
    move |source| StoreError::Io { action, uri, source }
}

pub(super) fn get(path: &Path) -> Result<Option<Bytes>, StoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if absent(&error) => return Ok(None),
        Err(error) => return Err(fail("read", path)(error)),
    };
    let size_bytes = file.metadata().map_err(fail("read", path))?.len();
    if size_bytes > MAX_WHOLE_BYTES {
        return Err(StoreError::TooLarge { uri: uri::of_path(path)?, size_bytes, max_bytes: MAX_WHOLE_BYTES });
    }
    let mut bytes = Vec::with_capacity(usize::try_from(size_bytes).unwrap_or(0) + 1);
    file.read_to_end(&mut bytes).map_err(fail("read", path))?;
    Ok(Some(bytes.into()))
}

pub(super) fn get_range(path: &Path, range: &Range<u64>) -> Result<Bytes, StoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if absent(&error) => return Err(StoreError::NotFound { uri: uri::of_path(path)? }),
        Err(error) => return Err(fail("read", path)(error)),
    };
    let length = range.end.saturating_sub(range.start).min(MAX_WHOLE_BYTES);
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.seek(SeekFrom::Start(range.start)).map_err(fail("read", path))?;
    file.read_exact(&mut bytes).map_err(fail("read", path))?;
    Ok(bytes.into())
}

pub(super) fn head(path: &Path) -> Result<Option<Object>, StoreError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(object(path, &metadata)?)),
        Ok(_) => Ok(None),
        Err(error) if absent(&error) => Ok(None),
        Err(error) => Err(fail("look at", path)(error)),
    }
}

/// Writes a file that is not there yet; `false` if it is.
pub fn put_if_absent(path: &Path, bytes: &[u8]) -> Result<bool, StoreError> {
    let is_linked = fill(path, |file| file.write_all(bytes))?.link(path)?;
    if is_linked { sync_parent(path).map(|()| true) } else { Ok(false) }
}

/// A copy of a file beside `to`, and its size in bytes.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(Temporary, u64), StoreError> {
    let source = File::open(from).map_err(fail("read", from))?;
    let mut copied = 0;
    let temporary = fill(to, |file| {
        copied = writeback::copy(&source, file)?;
        Ok(())
    })?;
    Ok((temporary, copied))
}

/// A file that is deleted when this is dropped, unless it has another name by then.
#[derive(Debug)]
pub(super) struct Temporary(PathBuf);

/// A URI, or if it is that of a [`Temporary`] one with the ending that the file was to have.
pub fn without_temporary_ending(uri: &str) -> &str {
    uri.strip_suffix(".tmp").and_then(|rest| rest.rsplit_once('.')).map_or(uri, |(name, _)| name)
}

impl Temporary {
    /// An empty file beside `path`.
    pub(super) fn beside(path: &Path) -> Result<(Self, File), StoreError> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(StoreError::Uri { uri: uri::local_uri(path), why: "it names no file" });
        };
        let temporary = Self(directory.join(format!(".{name}.{}.tmp", uuid::Uuid::new_v4().simple())));
        let file = File::create_new(&temporary.0).map_err(fail("write", path))?;
        hand_over(&temporary.0);
        Ok((temporary, file))
    }

    /// Puts it in the place of `path`. That lasts once the directory is [synced](sync_parent).
    pub(super) fn rename(self, path: &Path) -> Result<(), StoreError> {
        fs::rename(&self.0, path).map_err(fail("write", path))
    }

    /// The same, but `false` if something is there, which stays.
    pub(super) fn link(self, path: &Path) -> Result<bool, StoreError> {
        match fs::hard_link(&self.0, path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            linked => linked.map(|()| true).map_err(fail("write", path)),
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// A temporary file beside `path`, filled and synced.
pub(super) fn fill(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> Result<Temporary, StoreError> {
    let (temporary, mut file) = Temporary::beside(path)?;
    write(&mut file).and_then(|()| file.sync_all()).map_err(fail("write", path))?;
    Ok(temporary)
}

/// Deletes files, those that are gone already included, and makes it last. One that stays keeps no other: they may have erased rows.
pub(super) fn delete(paths: &[PathBuf]) -> Result<(), StoreError> {
    let (mut touched, mut outcome) = (BTreeSet::new(), Ok(()));
    for path in paths {
        match fs::remove_file(path) {
            Err(error) if !absent(&error) => outcome = outcome.and(Err(fail("delete", path)(error))),
            // Whoever was first may not have come to the sync.
            _ => touched.extend(path.parent()),
        }
    }
    for directory in touched {
        match disk::sync_directory(directory) {
            Err(error) if !absent(&error) => return Err(fail("sync", directory)(error)),
            _ => {}
        }
    }
    outcome
}

/// Removes `path` and the directories below it that hold nothing.
pub(super) fn delete_empty_directories(path: &Path) -> Result<(), StoreError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if absent(&error) => return Ok(()),
        Err(error) => return Err(fail("list", path)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(fail("list", path))?;
        if entry.file_type().map_err(fail("list", path))?.is_dir() {
            delete_empty_directories(&entry.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty && !absent(&error) => {
            Err(fail("delete", path)(error))
        }
        _ => Ok(()),
    }
}

/// Waits until nobody else holds the lock file at `path`, half a minute at most, and holds it until the value is dropped.
pub(super) fn lock(path: &Path) -> Result<File, StoreError> {
    let file = match no_link().create(true).truncate(false).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(StoreError::NotFound { uri: uri::of_path(path)? });
        }
        open => open.map_err(fail("open", path))?,
    };
    hand_over(path);
    wait_for_lock(file, path)
}

/// The same of a file that is not made for it; `None` if it is not there.
pub(super) fn lock_if_there(path: &Path) -> Result<Option<File>, StoreError> {
    // NFS locks only what is open for writing. Others lock the file of another user, too.
    match no_link().write(true).open(path).or_else(|_| no_link().read(true).open(path)) {
        Err(error) if absent(&error) => Ok(None),
        open => wait_for_lock(open.map_err(fail("open", path))?, path).map(Some),
    }
}

fn wait_for_lock(file: File, path: &Path) -> Result<File, StoreError> {
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if began.elapsed() < MAX_LOCK_WAIT => thread::sleep(LOCK_POLL),
            Err(TryLockError::WouldBlock) => {
                let why = format!("another process has held the lock for over {} s", MAX_LOCK_WAIT.as_secs());
                return Err(StoreError::Unavailable { action: "lock", uri: uri::of_path(path)?, why });
            }
            Err(TryLockError::Error(error)) => return Err(fail("lock", path)(error)),
        }
    }
}

/// The files in a directory, by name, and its directories. Nothing there is nothing found.
pub(super) fn read_directory(path: &Path) -> Result<(Vec<Object>, Vec<PathBuf>), StoreError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if absent(&error) => return Ok((Vec::new(), Vec::new())),
        Err(error) => return Err(fail("list", path)(error)),
    };
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    for entry in entries {
        let entry = entry.map_err(fail("list", path))?;
        // No URI names it, so it is nothing of a table.
        if entry.file_name().to_str().is_none() {
            continue;
        }
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            Err(error) if absent(&error) => continue, // deleted meanwhile
            Err(error) => return Err(fail("list", path)(error)),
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

fn object(path: &Path, metadata: &fs::Metadata) -> Result<Object, StoreError> {
    let modified = metadata.modified().map_err(fail("look at", path))?;
    let modified_ms = modified.duration_since(UNIX_EPOCH).map_or(0, |age| age.as_millis());
    Ok(Object {
        uri: uri::of_path(path)?,
        size_bytes: metadata.len(),
        modified_ms: i64::try_from(modified_ms).unwrap_or(i64::MAX),
    })
}

/// Makes the directory of a file that is going to be written, as far as it is below `required`.
pub(super) fn make_parent(required: Option<&Path>, path: &Path) -> Result<(), StoreError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    disk::make_directory_below(required, parent).map_err(fail("create", parent))
}

pub(super) fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let Some(parent) = path.parent() else { return Ok(()) };
    disk::sync_directory(parent).map_err(fail("sync", parent))
}

/// Not there, or below something that is not a directory.
pub fn absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        fill(path, |file| file.write_all(bytes))?.rename(path)
    }

    #[test]
    fn a_file_is_replaced_whole_and_created_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a b/é%41/x.bin");
        assert_eq!(get(&path).expect("read"), None);
        make_parent(None, &path).expect("made");
        assert!(put_if_absent(&path, b"one").expect("written"));
        assert!(!put_if_absent(&path, b"two").expect("refused"));
        assert_eq!(get(&path).expect("read").as_deref(), Some(&b"one"[..]));
        put(&path, b"three").expect("written");
        assert_eq!(get_range(&path, &(1..3)).expect("read"), &b"hr"[..]);
        assert_eq!(head(&path).expect("looked").map(|object| object.size_bytes), Some(5));
        let (files, _) = read_directory(path.parent().expect("a parent")).expect("listed");
        assert_eq!(files.len(), 1, "no temporary file is left: {files:?}");
        delete(&[path.clone(), path.clone()]).expect("deleted");
        assert_eq!(get(&path).expect("read"), None);
        delete_empty_directories(&dir.path().join("a b")).expect("deleted");
        assert!(!dir.path().join("a b").exists());
    }

    #[test]
    fn a_file_that_stays_keeps_no_other() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = ["stuck", "other"].map(|name| dir.path().join(name));
        fs::create_dir(&paths[0]).and_then(|()| fs::write(&paths[1], "")).expect("made");
        let refusal = delete(&paths).expect_err("it stays").to_string();
        assert!(refusal.contains("stuck") && !paths[1].exists(), "{refusal}");
    }

    #[test]
    fn a_name_that_is_no_text_is_not_listed() {
        use std::os::unix::ffi::OsStrExt as _;
        let dir = tempfile::tempdir().expect("a directory");
        for name in [&b"caf\xe9"[..], b"tea"] {
            fs::write(dir.path().join(std::ffi::OsStr::from_bytes(name)), "").expect("written");
        }
        assert_eq!(read_directory(dir.path()).expect("listed").0.len(), 1);
    }

    #[test]
    fn a_failed_write_leaves_what_was_there() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        put(&path, b"old").expect("written");
        let failed = fill(&path, |_| Err(io::Error::other("no")));
        assert!(matches!(failed, Err(StoreError::Io { action: "write", .. })));
        assert_eq!(get(&path).expect("read").as_deref(), Some(&b"old"[..]));
        let (files, _) = read_directory(dir.path()).expect("listed");
        assert_eq!(files.len(), 1);
    }
}
