//! The files of a stream's metadata: their places and names, and writing one so that a crash leaves old or new.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::future::poll_fn;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_sys::disk;
use streamcast_sys::disk::{hand_over, no_link, remove_for_good};
use tokio::runtime::Builder;

use crate::boxed::boxed;
use crate::error::LakeError;

/// The file in the directory of versions that names the current one.
pub(super) const HINT: &str = "version-hint.text";

/// How often it is looked whether a lock is free.
const LOCK_AGAIN: Duration = Duration::from_millis(10);

/// The end of a version's name.
pub(super) const VERSION: &str = ".metadata.json";
/// The end of a manifest's name.
pub(super) const MANIFEST: &str = ".manifest.parquet";
/// What is behind the name of a file while it is written.
pub(super) const TEMPORARY: &str = ".tmp";
/// How the name of the directory with a copy on disk begins.
pub(super) const COPY: &str = ".documents-";
/// How the name of the directory of versions ends.
pub(super) const VERSIONS: &str = ".metadata";

/// Where the documents of one stream are: below a directory of the data root, or below a prefix of a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Places {
    /// The directory of versions and hint.
    pub versions: String,
    /// The file that names the current version.
    pub hint: String,
    /// The copy of the current version.
    pub plain: String,
    /// The copy of the current manifest.
    pub plain_manifest: String,
}

impl Places {
    /// The places below `home`, a path or a URI without a slash at its end.
    pub(super) fn new(home: &str, name: &str) -> Self {
        let versions = format!("{home}/{name}{VERSIONS}");
        Self {
            hint: format!("{versions}/{HINT}"),
            plain: format!("{home}/{name}{VERSION}"),
            plain_manifest: format!("{home}/{name}{MANIFEST}"),
            versions,
        }
    }

    /// A file beside the hint.
    pub(super) fn beside_hint(&self, name: &str) -> String {
        format!("{}/{name}", self.versions)
    }
}

/// The name of a version and that of its manifest: one tag for both.
pub(super) fn version_names(number: u64) -> (String, String) {
    let tag = uuid::Uuid::new_v4().simple();
    (format!("{number:05}-{tag}{VERSION}"), format!("{number:05}-{tag}{MANIFEST}"))
}

/// The number in the name of a version: five or more digits, `-`, 32 lower-case hexadecimal digits,
/// `.metadata.json`.
pub(super) fn version_number(name: &str) -> Option<u64> {
    numbered(name.strip_suffix(VERSION)?)
}

/// The same of a manifest.
pub(super) fn manifest_number(name: &str) -> Option<u64> {
    numbered(name.strip_suffix(MANIFEST)?)
}

/// Whether it is the name of a version or a manifest that was never written to its end.
pub(super) fn is_half_written(name: &str) -> bool {
    name.strip_suffix(TEMPORARY).is_some_and(|name| version_number(name).or(manifest_number(name)).is_some())
}

fn numbered(stem: &str) -> Option<u64> {
    let (number, tag) = stem.split_once('-')?;
    let hexadecimal = tag.len() == 32 && tag.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let digits = number.len() >= 5 && number.bytes().all(|byte| byte.is_ascii_digit());
    if hexadecimal && digits { number.parse().ok() } else { None }
}

/// Ends the first look at a future, which goes on at once.
async fn give_up_turn() {
    let mut given = false;
    poll_fn(|context| {
        if std::mem::replace(&mut given, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Does what asks the disk alone, on any thread. Only a lock can keep it waiting; that is done on a thread that can wait.
///
/// # Errors
/// When such a thread cannot begin.
pub(crate) fn at_home<T: Send>(work: impl Future<Output = T> + Send) -> std::io::Result<T> {
    let mut work = boxed(work);
    if let Some(done) = work.as_mut().now_or_never() {
        return Ok(done);
    }
    std::thread::scope(|scope| {
        let wait = || Ok(Builder::new_current_thread().enable_time().build()?.block_on(work));
        match std::thread::Builder::new().spawn_scoped(scope, wait)?.join() {
            Ok(outcome) => outcome,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// The bytes of a file, `None` if there is no such file.
pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, LakeError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(LakeError::Io { action: "read", path: path.to_owned(), source }),
    }
}

/// Replaces a file as a whole, and makes its directory: after a crash it has the old bytes or the new. The directory that a copy is in is
/// never made: its disk may go at any moment, and it would hide that.
pub(super) fn write(path: &Path, bytes: &[u8]) -> Result<(), LakeError> {
    if let Some(directory) = path.parent()
        && !directory.is_dir()
    {
        let is_copy =
            |above: &&Path| above.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(COPY));
        disk::make_directory_below(directory.ancestors().find(is_copy).and_then(Path::parent), directory)
            .map_err(|source| LakeError::Io { action: "create", path: directory.to_owned(), source })?;
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(TEMPORARY);
    let temporary = PathBuf::from(temporary);
    let fill = || -> std::io::Result<()> {
        let mut file = no_link().write(true).create(true).truncate(true).open(&temporary)?;
        hand_over(&temporary);
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    if let Err(source) = fill() {
        // Why it could not be written is what matters.
        let _ = fs::remove_file(&temporary);
        return Err(LakeError::Io { action: "write", path: path.to_owned(), source });
    }
    path.parent().map_or(Ok(()), sync_directory)
}

/// Deletes a file if it is there.
pub(super) fn delete(path: &Path) -> Result<(), LakeError> {
    remove_for_good(path, fs::remove_file).map_err(|source| LakeError::Io {
        action: "delete",
        path: path.to_owned(),
        source,
    })
}

/// The names in a directory, but not of what is no UTF-8.
pub(super) fn names(directory: &Path) -> Result<Vec<String>, LakeError> {
    let fail = |source| LakeError::Io { action: "list", path: directory.to_owned(), source };
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(fail(error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry.map_err(fail)?.file_name().into_string());
    }
    Ok(names)
}

/// Makes a directory and those above it.
pub(super) fn make_directory(path: &Path) -> Result<(), LakeError> {
    disk::make_directory(path).map_err(|source| LakeError::Io { action: "create", path: path.to_owned(), source })
}

/// Waits for the lock of a stream's documents. It is released when the file is closed.
///
/// Whoever has it may wait for a bucket and need this thread for that, so it is not waited for in the kernel. Needs a runtime only
/// if it is not free; without one, see [`at_home`].
pub(super) async fn lock(versions: &Path) -> Result<File, LakeError> {
    if !versions.is_dir() {
        make_directory(versions)?;
    }
    lock_in(versions).await
}

/// The same without making the directory; `None` if that is missing. Its disk may be away, and the mount point has to look so.
pub(super) async fn lock_if_there(versions: &Path) -> Result<Option<File>, LakeError> {
    match lock_in(versions).await {
        Err(LakeError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        lock => lock.map(Some),
    }
}

async fn lock_in(versions: &Path) -> Result<File, LakeError> {
    let path = versions.join(".lock");
    let opened = no_link().write(true).create(true).truncate(false).open(&path);
    hand_over(&path);
    let failed = |source| LakeError::Io { action: "lock", path: path.clone(), source };
    let file = opened.map_err(failed)?;
    let mut asked = false;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if !asked => {
                asked = true;
                give_up_turn().await;
            }
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_AGAIN).await,
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
    }
}

pub(super) fn sync_directory(path: &Path) -> Result<(), LakeError> {
    disk::sync_directory(path).map_err(|source| LakeError::Io { action: "sync", path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_fails_leaves_no_file() {
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir(directory.path().join("taken")).expect("made");
        write(&directory.path().join("taken"), b"1").expect_err("a directory is in the way");
        assert_eq!(names(directory.path()).expect("listed"), ["taken"]);
    }

    #[test]
    fn only_names_of_versions_have_a_number() {
        let tag = "064c4fa9037e4d19bba4e06189ccb04a";
        assert_eq!(version_number(&format!("00002-{tag}.metadata.json")), Some(2));
        assert_eq!(version_number(&format!("100000-{tag}.metadata.json")), Some(100_000));
        assert_eq!(manifest_number(&format!("00002-{tag}.manifest.parquet")), Some(2));
        for other in [
            format!("0002-{tag}.metadata.json"),
            format!("00002-{tag}.manifest.parquet"),
            format!("00002-{}.metadata.json", tag.to_uppercase()),
            format!("00002-{tag}0.metadata.json"),
            "version-hint.text".to_owned(),
        ] {
            assert_eq!(version_number(&other), None, "{other}");
        }
        let (version, manifest) = version_names(7);
        assert_eq!((version_number(&version), manifest_number(&manifest)), (Some(7), Some(7)));
        assert_eq!(version.split_once('.').map(|parts| parts.0), manifest.split_once('.').map(|parts| parts.0));
    }

    #[test]
    fn a_lock_is_waited_for_on_a_thread_without_a_runtime() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = at_home(lock(dir.path())).expect("a thread").expect("free");
        let (begun, waits) = std::sync::mpsc::channel();
        let path = dir.path().to_owned();
        let other = std::thread::spawn(move || {
            begun.send(()).expect("somebody listens");
            at_home(lock(&path)).expect("a thread").map(drop)
        });
        waits.recv().expect("it runs");
        std::thread::sleep(Duration::from_millis(50));
        assert!(!other.is_finished(), "it has a lock that another has");
        drop(held);
        other.join().expect("no panic").expect("locked");
    }

    #[test]
    fn a_copy_does_not_bring_back_the_directory_that_it_is_in() {
        let dir = tempfile::tempdir().expect("a directory");
        let (tables, path) = (dir.path().join("t"), dir.path().join("t/.documents-id/t.metadata/file"));
        write(&path, b"1").expect_err("its disk is away");
        fs::create_dir(tables).expect("nobody has made it");
        write(&path, b"1").expect("written");
    }

    #[test]
    fn directories_are_made_as_they_are_needed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a/b/c.json");
        assert_eq!(read(&path).expect("nothing there"), None);
        write(&path, b"1").expect("written");
        write(&path, b"2").expect("written again");
        assert_eq!(read(&path).expect("there"), Some(b"2".to_vec()));
        assert_eq!(names(&dir.path().join("a/b")).expect("listed"), ["c.json"]);
        assert!(names(&dir.path().join("x")).expect("listed").is_empty());
        delete(&path).expect("deleted");
        delete(&path).expect("deleted already");
    }
}
