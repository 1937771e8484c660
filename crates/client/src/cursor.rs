//! A cursor file: the last row a consumer has handled, replaced as a whole so that a crash leaves the old or the new.
//!
//! It holds a number and nothing else, as those of the Python client do: that takes any other file for none, and starts at the
//! newest row. Which stream the number belongs to is in a second file beside it.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use streamcast_proto::schema::json;

/// Largest cursor file that is read, in bytes.
const MAX_FILE_BYTES: u64 = 4_096;

/// Links that are followed, as many as Linux does.
const MAX_LINKS: usize = 40;

/// What a cursor file holds.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Position {
    /// Offset of the last row that was handled; the next one to ask for is one above.
    pub offset: u64,
    /// The stream it belongs to.
    pub stream_id: Option<String>,
}

/// Why a cursor file could not be used.
#[derive(Debug, thiserror::Error)]
pub enum CursorError {
    /// Reading failed.
    #[error("cursor file {}: cannot be read: {source}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Writing failed.
    #[error("cursor file {}: cannot be written: {source}", .path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Somebody else goes on from it.
    #[error("cursor file {}: another client keeps its place in it; give each one its own", .path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// Something else is in the file.
    #[error("{} is no cursor file; name another, or remove it to start over", .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The file of the stream's identity is there and names none.
    #[error(
        "{} is empty, so nothing tells which stream the cursor is of; remove it to go on in the one that is there now",
        .path.display()
    )]
    NoIdentity {
        /// The file.
        path: PathBuf,
    },
}

/// A cursor file.
#[derive(Debug, Clone)]
pub struct Cursor {
    path: PathBuf,
    identity: PathBuf,
    temporary: PathBuf,
    lock: PathBuf,
}

/// Keeps a cursor for one client. Ends with the process, however that ends; only then the lock's file may stay, and
/// hinders nobody.
#[derive(Debug)]
pub struct CursorLock {
    path: PathBuf,
    file: File,
}

impl Drop for CursorLock {
    fn drop(&mut self) {
        // Still locked, so it is no other client's. One with something in it only has the name of a lock.
        if self.file.metadata().is_ok_and(|found| found.len() == 0) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Cursor {
    /// A cursor kept in this file, or where this link leads; nothing is read or written yet.
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let followed = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
        let path = std::iter::successors(Some(path.to_owned()), followed).take(MAX_LINKS).last().unwrap_or_default();
        let beside = |end: &str| {
            let mut name = path.as_os_str().to_owned();
            name.push(end);
            name.into()
        };
        Self { identity: beside(".id"), temporary: beside(".new"), lock: beside(".lock"), path }
    }

    /// Keeps others from using the cursor: each of two would set it back or ahead to where it is itself. The cursor's own
    /// file is replaced all the time, so another one beside it is locked.
    ///
    /// # Errors
    /// When somebody else has it, or no file can be made there.
    pub fn lock(&self) -> Result<CursorLock, CursorError> {
        let failed = |source| CursorError::Write { path: self.path.clone(), source };
        loop {
            let file = writing().open(&self.lock).map_err(failed)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => return Err(CursorError::InUse { path: self.path.clone() }),
                // A file system without locks keeps nobody out.
                Ok(()) | Err(TryLockError::Error(_)) => {}
            }
            // The one before may have deleted it since it was opened.
            let locked = file.metadata().map_err(failed)?;
            if fs::metadata(&self.lock).is_ok_and(|found| (found.dev(), found.ino()) == (locked.dev(), locked.ino())) {
                return Ok(CursorLock { path: self.lock.clone(), file });
            }
        }
    }

    /// The saved position, `None` when there is no file yet. The JSON object of earlier versions is taken too.
    ///
    /// # Errors
    /// When the file cannot be read or holds something else.
    pub fn load(&self) -> Result<Option<Position>, CursorError> {
        let Some(text) = read(&self.path)? else { return Ok(None) };
        if let Ok(offset) = text.parse() {
            let stream_id = read(&self.identity)?;
            if stream_id.as_deref() == Some("") {
                return Err(CursorError::NoIdentity { path: self.identity.clone() });
            }
            return Ok(Some(Position { offset, stream_id }));
        }
        let object = text.starts_with('{').then(|| json::deserialize(&text).ok()).flatten();
        object.map(Some).ok_or_else(|| CursorError::Foreign { path: self.path.clone() })
    }

    /// Replaces the saved position; it is on disk when this returns.
    ///
    /// # Errors
    /// When the file cannot be written or synced; it has the old position then, or the new one.
    pub fn save(&self, position: &Position) -> Result<(), CursorError> {
        // First, so that an offset never stands beside the identity that a removed cursor has left.
        if read(&self.identity)? != position.stream_id {
            let changed = match &position.stream_id {
                Some(id) => self.replace(&self.identity, id),
                None => fs::remove_file(&self.identity),
            };
            changed.map_err(|source| CursorError::Write { path: self.identity.clone(), source })?;
        }
        let replaced = self.replace(&self.path, &position.offset.to_string());
        replaced.map_err(|source| CursorError::Write { path: self.path.clone(), source })
    }

    fn replace(&self, path: &Path, line: &str) -> io::Result<()> {
        let mut file = writing().truncate(true).open(&self.temporary)?;
        file.write_all(format!("{line}\n").as_bytes())?;
        file.sync_data()?;
        fs::rename(&self.temporary, path)?;
        sync_name(path)
    }
}

/// Options for a file beside a cursor. They open no link: whoever else has the directory could lead to any file with one.
fn writing() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
    options
}

/// Waits until the name of a file is on disk, unless its directory cannot be synced: one that may be written and not read, or
/// one of a file system that has no such call.
///
/// # Errors
/// When the file system refuses.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    match File::open(directory.unwrap_or(Path::new("."))).map_or(Ok(()), |directory| directory.sync_all()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// The text of a small file without the space around it; `None` when there is no such file.
fn read(path: &Path) -> Result<Option<String>, CursorError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(CursorError::Read { path: path.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_stays_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let (link, position) = (directory.path().join("link"), Position { offset: 7, stream_id: None });
        std::os::unix::fs::symlink("c", &link).expect("linked");
        Cursor::new(&link).save(&position).expect("saved");
        assert!(link.is_symlink());
        assert_eq!(Cursor::new(&directory.path().join("c")).load().expect("read"), Some(position));
    }

    #[test]
    fn nothing_is_written_by_way_of_a_link_beside_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let (cursor, other) = (Cursor::new(&directory.path().join("c")), directory.path().join("other"));
        for link in [&cursor.lock, &cursor.temporary] {
            std::os::unix::fs::symlink(&other, link).expect("linked");
        }
        assert!(matches!(cursor.lock(), Err(CursorError::Write { .. })));
        assert!(!other.exists());
        fs::write(&other, "kept").expect("written");
        assert!(matches!(cursor.save(&Position { offset: 1, stream_id: None }), Err(CursorError::Write { .. })));
        assert_eq!(fs::read_to_string(&other).expect("read"), "kept");
    }

    #[test]
    fn what_is_saved_is_loaded() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        let cursor = Cursor::new(&path);
        assert_eq!(cursor.load().expect("no file is fine"), None);
        for (offset, stream_id) in [(0, None), (41, Some("x".to_owned())), (7, None)] {
            let position = Position { offset, stream_id };
            cursor.save(&position).expect("saved");
            assert_eq!(cursor.load().expect("loaded"), Some(position));
            assert_eq!(fs::read_to_string(&path).expect("read"), format!("{offset}\n"));
        }
        fs::write(&path, "400").expect("written");
        assert_eq!(cursor.load().expect("a plain number"), Some(Position { offset: 400, stream_id: None }));
        let left: Vec<_> = fs::read_dir(directory.path()).expect("listed").collect();
        assert_eq!(left.len(), 1);
    }

    #[test]
    fn the_identity_outlasts_another_client_s_number_but_not_the_cursor() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        let cursor = Cursor::new(&path);
        let at = |offset, id: &str| Position { offset, stream_id: Some(id.to_owned()) };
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
    fn an_emptied_identity_is_not_that_of_another_stream() {
        let directory = tempfile::tempdir().expect("a directory");
        let cursor = Cursor::new(&directory.path().join("c"));
        cursor.save(&Position { offset: 4, stream_id: Some("x".to_owned()) }).expect("saved");
        fs::write(&cursor.identity, "").expect("emptied");
        assert!(matches!(cursor.load(), Err(CursorError::NoIdentity { path }) if path == cursor.identity));
        fs::remove_file(&cursor.identity).expect("removed");
        assert_eq!(cursor.load().expect("read"), Some(Position { offset: 4, stream_id: None }));
    }

    #[test]
    fn a_cursor_is_one_client_s_at_a_time() {
        let directory = tempfile::tempdir().expect("a directory");
        let cursor = Cursor::new(&directory.path().join("c"));
        for _ in 0..2 {
            let lock = cursor.lock().expect("free");
            cursor.save(&Position { offset: 1, stream_id: None }).expect("saved");
            assert!(matches!(cursor.lock(), Err(CursorError::InUse { .. })));
            drop(lock);
            assert_eq!(fs::read_dir(directory.path()).expect("listed").count(), 1);
        }
        // What a killed client leaves.
        fs::write(&cursor.lock, "").expect("written");
        cursor.lock().expect("free");
        fs::write(&cursor.lock, "another program's").expect("written");
        cursor.lock().expect("free");
        assert!(cursor.lock.exists());
    }

    #[test]
    fn what_is_no_cursor_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("c");
        for bad in ["", "-1", "{}", "1.5", "[1]", "trades\n", "{\"offset\":-1}"] {
            fs::write(&path, bad).expect("written");
            assert!(matches!(Cursor::new(&path).load(), Err(CursorError::Foreign { .. })), "{bad}");
        }
        assert!(matches!(Cursor::new(directory.path()).load(), Err(CursorError::Read { .. })));
        let nowhere = Cursor::new(&directory.path().join("no/such"));
        assert!(matches!(nowhere.save(&Position { offset: 1, stream_id: None }), Err(CursorError::Write { .. })));
    }
}
