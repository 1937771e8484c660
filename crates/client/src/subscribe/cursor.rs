//! Cursor files, which store the offset of the last row that a consumer has processed. Updates are atomic.
//!
//! The file holds only the offset, for compatibility with the Python client, which ignores any other content and starts
//! at the newest row. The stream's id is stored next to it in `PATH.id`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use streamcast_proto::json;

/// Maximum number of bytes read from a cursor file.
const MAX_FILE_BYTES: u64 = 4_096;

/// Maximum number of symlinks followed, the same as in Linux path resolution.
const MAX_LINKS: usize = 40;

/// A consumer's position as stored in a cursor file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct SavedConsumerOffset {
    /// Offset of the last processed row. Resume at the following offset.
    pub offset: u64,
    /// UUID of the stream that the offset belongs to, if known.
    pub stream_id: Option<String>,
}

/// Error from reading, writing or locking a cursor file.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum SavedOffsetFileError {
    /// Error: the cursor file, which stores a consumer's offset, could not be read.
    #[error("cannot read cursor file {}: {source}", .path.display())]
    #[diagnostic(
        code(cursor_io),
        help("Check the permissions and free space of the directory that contains the cursor file.")
    )]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// Error: the cursor file, which stores a consumer's offset, could not be written.
    #[error("cannot write cursor file {}: {source}", .path.display())]
    #[diagnostic(
        code(cursor_io),
        help("Check the permissions and free space of the directory that contains the cursor file.")
    )]
    Write {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// Error: another client has locked the cursor file, which stores a consumer's offset.
    #[error("cursor file {} is in use by another client", .path.display())]
    #[diagnostic(code(cursor_in_use), help("Give each client its own cursor file."))]
    InUse {
        /// Path of the cursor file.
        path: PathBuf,
    },
    /// Error: the cursor file does not contain a valid consumer offset.
    #[error("{} is not a cursor file", .path.display())]
    #[diagnostic(code(cursor_malformed), help("Choose another path, or remove the file to start over."))]
    Malformed {
        /// Path of the cursor file.
        path: PathBuf,
    },
    /// Error: the `.id` file, which records the stream that a saved offset belongs to, exists but is empty.
    #[error("stream id file {} is empty", .path.display())]
    #[diagnostic(
        code(cursor_stream_id_empty),
        help("The cursor cannot be matched to a stream. Remove the empty file to resume on the current stream.")
    )]
    EmptyStreamId {
        /// Path of the empty `.id` file, which should hold the stream's UUID.
        path: PathBuf,
    },
}

/// A file that stores a consumer's position in a stream.
#[derive(Debug, Clone)]
pub struct SavedOffsetFile {
    path: PathBuf,
    stream_id_path: PathBuf,
    temporary: PathBuf,
    lock: PathBuf,
}

/// Exclusive lock on a cursor file, released on drop or process exit. A lock file left by a crash is harmless.
#[derive(Debug)]
pub struct SavedOffsetFileLock {
    path: PathBuf,
    file: File,
}

impl Drop for SavedOffsetFileLock {
    fn drop(&mut self) {
        // Delete the lock file before releasing the lock, so that a file locked by another client is never deleted.
        // Lock files are empty, so a non-empty file is unrelated and is kept.
        if self.file.metadata().is_ok_and(|found| found.len() == 0) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl SavedOffsetFile {
    /// Creates a handle for the cursor file at `path`, resolving symlinks. Does not read or write the file.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let followed = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
        let path = std::iter::successors(Some(path.to_owned()), followed).take(MAX_LINKS).last().unwrap_or_default();
        let sibling = |end: &str| {
            let mut name = path.as_os_str().to_owned();
            name.push(end);
            name.into()
        };
        Self { stream_id_path: sibling(".id"), temporary: sibling(".new"), lock: sibling(".lock"), path }
    }

    /// Locks the cursor, so that two clients cannot overwrite each other's position. The lock is on `PATH.lock`,
    /// because every save replaces the cursor file itself.
    ///
    /// # Errors
    /// [`SavedOffsetFileError::InUse`] if another client holds the lock, or [`SavedOffsetFileError::Write`] if the lock file cannot be
    /// created.
    pub fn lock(&self) -> Result<SavedOffsetFileLock, SavedOffsetFileError> {
        let failed = |source| SavedOffsetFileError::Write { path: self.path.clone(), source };
        loop {
            let file = write_options().open(&self.lock).map_err(failed)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => return Err(SavedOffsetFileError::InUse { path: self.path.clone() }),
                // If the file system does not support locks, continue without one rather than fail.
                Ok(()) | Err(TryLockError::Error(_)) => {}
            }
            // The previous lock holder may have deleted the lock file after we opened it. Retry unless the path still
            // names the inode that we locked.
            let locked = file.metadata().map_err(failed)?;
            if fs::metadata(&self.lock).is_ok_and(|found| is_same_file(&found, &locked)) {
                return Ok(SavedOffsetFileLock { path: self.lock.clone(), file });
            }
        }
    }

    /// Loads the saved position; `None` if the file does not exist. Also accepts the JSON format of earlier versions.
    ///
    /// # Errors
    /// [`SavedOffsetFileError`] if the file is unreadable or malformed.
    pub fn load(&self) -> Result<Option<SavedConsumerOffset>, SavedOffsetFileError> {
        let Some(text) = read(&self.path)? else { return Ok(None) };
        if let Ok(offset) = text.parse() {
            let stream_id = read(&self.stream_id_path)?;
            if stream_id.as_deref() == Some("") {
                return Err(SavedOffsetFileError::EmptyStreamId { path: self.stream_id_path.clone() });
            }
            return Ok(Some(SavedConsumerOffset { offset, stream_id }));
        }
        let object = text.starts_with('{').then(|| json::deserialize(&text).ok()).flatten();
        object.map(Some).ok_or_else(|| SavedOffsetFileError::Malformed { path: self.path.clone() })
    }

    /// Atomically replaces the saved position and syncs it to disk.
    ///
    /// # Errors
    /// [`SavedOffsetFileError`] if writing or syncing fails. The file then holds either the old or the new position.
    pub fn save(&self, position: &SavedConsumerOffset) -> Result<(), SavedOffsetFileError> {
        // Update the file with the stream's UUID before the offset file. Otherwise a crash in between could pair the
        // new offset with a leftover UUID of another stream.
        if read(&self.stream_id_path)? != position.stream_id {
            let changed = match &position.stream_id {
                Some(id) => self.replace(&self.stream_id_path, id),
                None => fs::remove_file(&self.stream_id_path),
            };
            changed.map_err(|source| SavedOffsetFileError::Write { path: self.stream_id_path.clone(), source })?;
        }
        let replaced = self.replace(&self.path, &position.offset.to_string());
        replaced.map_err(|source| SavedOffsetFileError::Write { path: self.path.clone(), source })
    }

    fn replace(&self, path: &Path, line: &str) -> io::Result<()> {
        let mut file = write_options().truncate(true).open(&self.temporary)?;
        file.write_all(format!("{line}\n").as_bytes())?;
        file.sync_data()?;
        fs::rename(&self.temporary, path)?;
        sync_parent_directory(path)
    }
}

#[cfg(unix)]
fn is_same_file(a: &fs::Metadata, b: &fs::Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

#[cfg(not(unix))]
fn is_same_file(a: &fs::Metadata, b: &fs::Metadata) -> bool {
    a.created().ok() == b.created().ok()
}

/// Returns open options with `O_NOFOLLOW`, so that a symlink planted in a shared directory cannot redirect the write.
fn write_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false);
    #[cfg(unix)]
    options.custom_flags(libc::O_NOFOLLOW);
    options
}

/// Syncs the directory that contains `path`, making a rename or file creation durable. Does nothing if the directory is
/// unreadable or its file system cannot sync directories.
///
/// # Errors
/// If `fsync` fails for any other reason.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    match File::open(directory.unwrap_or(Path::new("."))).map_or(Ok(()), |directory| directory.sync_all()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Reads a small text file and trims whitespace; `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<String>, SavedOffsetFileError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SavedOffsetFileError::Read { path: path.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinked_cursor_stays_a_symlink() {
        let directory = tempfile::tempdir().expect("a directory");
        let (link, position) = (directory.path().join("link"), SavedConsumerOffset { offset: 7, stream_id: None });
        std::os::unix::fs::symlink("c", &link).expect("linked");
        SavedOffsetFile::new(&link).save(&position).expect("saved");
        assert!(link.is_symlink());
        assert_eq!(SavedOffsetFile::new(&directory.path().join("c")).load().expect("read"), Some(position));
    }

    #[test]
    fn sibling_symlinks_are_not_followed() {
        let directory = tempfile::tempdir().expect("a directory");
        let (cursor, other) = (SavedOffsetFile::new(&directory.path().join("c")), directory.path().join("other"));
        for link in [&cursor.lock, &cursor.temporary] {
            std::os::unix::fs::symlink(&other, link).expect("linked");
        }
        assert!(matches!(cursor.lock(), Err(SavedOffsetFileError::Write { .. })));
        assert!(!other.exists());
        fs::write(&other, "kept").expect("written");
        assert!(matches!(
            cursor.save(&SavedConsumerOffset { offset: 1, stream_id: None }),
            Err(SavedOffsetFileError::Write { .. })
        ));
        assert_eq!(fs::read_to_string(&other).expect("read"), "kept");
    }

    #[test]
    fn position_round_trips() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        let cursor = SavedOffsetFile::new(&path);
        assert_eq!(cursor.load().expect("no file is fine"), None);
        for (offset, stream_id) in [(0, None), (41, Some("x".to_owned())), (7, None)] {
            let position = SavedConsumerOffset { offset, stream_id };
            cursor.save(&position).expect("saved");
            assert_eq!(cursor.load().expect("loaded"), Some(position));
            assert_eq!(fs::read_to_string(&path).expect("read"), format!("{offset}\n"));
        }
        fs::write(&path, "400").expect("written");
        assert_eq!(cursor.load().expect("a plain number"), Some(SavedConsumerOffset { offset: 400, stream_id: None }));
        let left: Vec<_> = fs::read_dir(directory.path()).expect("listed").collect();
        assert_eq!(left.len(), 1);
    }

    #[test]
    fn stream_id_survives_external_offset_update_but_not_deletion() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        let cursor = SavedOffsetFile::new(&path);
        let at = |offset, id: &str| SavedConsumerOffset { offset, stream_id: Some(id.to_owned()) };
        fs::write(&path, r#"{"offset":3,"stream_id":"x"}"#).expect("written");
        assert_eq!(cursor.load().expect("an earlier version's"), Some(at(3, "x")));
        cursor.save(&at(4, "x")).expect("saved");
        fs::write(&path, "9").expect("written");
        assert_eq!(cursor.load().expect("read"), Some(at(9, "x")));
        fs::remove_file(&path).expect("removed");
        assert_eq!(cursor.load().expect("no file is fine"), None);
        cursor.save(&at(1, "y")).expect("saved");
        assert_eq!(cursor.load().expect("read"), Some(at(1, "y")));
    }

    #[test]
    fn empty_stream_id_file_is_an_error() {
        let directory = tempfile::tempdir().expect("a directory");
        let cursor = SavedOffsetFile::new(&directory.path().join("c"));
        cursor.save(&SavedConsumerOffset { offset: 4, stream_id: Some("x".to_owned()) }).expect("saved");
        fs::write(&cursor.stream_id_path, "").expect("emptied");
        assert!(
            matches!(cursor.load(), Err(SavedOffsetFileError::EmptyStreamId { path }) if path == cursor.stream_id_path)
        );
        fs::remove_file(&cursor.stream_id_path).expect("removed");
        assert_eq!(cursor.load().expect("read"), Some(SavedConsumerOffset { offset: 4, stream_id: None }));
    }

    #[test]
    fn lock_is_exclusive() {
        let directory = tempfile::tempdir().expect("a directory");
        let cursor = SavedOffsetFile::new(&directory.path().join("c"));
        for _ in 0..2 {
            let lock = cursor.lock().expect("free");
            cursor.save(&SavedConsumerOffset { offset: 1, stream_id: None }).expect("saved");
            assert!(matches!(cursor.lock(), Err(SavedOffsetFileError::InUse { .. })));
            drop(lock);
            assert_eq!(fs::read_dir(directory.path()).expect("listed").count(), 1);
        }
        // Simulate the lock file left by a killed client.
        fs::write(&cursor.lock, "").expect("written");
        cursor.lock().expect("free");
        fs::write(&cursor.lock, "another program's").expect("written");
        cursor.lock().expect("free");
        assert!(cursor.lock.exists());
    }

    #[test]
    fn malformed_cursor_is_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        for bad in ["", "-1", "{}", "1.5", "[1]", "trades\n", "{\"offset\":-1}"] {
            fs::write(&path, bad).expect("written");
            assert!(matches!(SavedOffsetFile::new(&path).load(), Err(SavedOffsetFileError::Malformed { .. })), "{bad}");
        }
        assert!(matches!(SavedOffsetFile::new(directory.path()).load(), Err(SavedOffsetFileError::Read { .. })));
        let nowhere = SavedOffsetFile::new(&directory.path().join("no/such"));
        assert!(matches!(
            nowhere.save(&SavedConsumerOffset { offset: 1, stream_id: None }),
            Err(SavedOffsetFileError::Write { .. })
        ));
    }
}
