//! Names of metadata files, and atomic file operations on the local disk.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::future::poll_fn;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_sys::{
    chown_to_parent_owner, create_dir_durable, create_dir_durable_below, nofollow_options, remove_durable,
};
use tokio::runtime::Builder;

use super::error::MetadataError;
use crate::boxed::boxed;

/// Name of the version hint, the file that contains the file name of the current stream metadata version.
pub(crate) const VERSION_HINT_FILE: &str = "version-hint.text";

/// Polling interval while waiting for the metadata lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// File name suffix of a metadata version.
pub(crate) const VERSION_SUFFIX: &str = ".metadata.json";
/// File name suffix of a statistics manifest.
pub(crate) const MANIFEST_SUFFIX: &str = ".manifest.parquet";
/// Suffix of a file that is still being written.
pub(crate) const TEMP_SUFFIX: &str = ".tmp";
/// Name prefix of the directory that holds a local metadata copy.
pub(crate) const COPY_DIR_PREFIX: &str = ".documents-";
/// Name suffix of the directory that holds a stream's metadata versions.
pub(crate) const VERSIONS_DIR_SUFFIX: &str = ".metadata";

/// Paths of one stream's metadata files under a directory or bucket prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MetadataPaths {
    /// Directory that holds the stream's metadata versions and the hint file that names the current one.
    pub versions: String,
    /// Path of the version hint, the file that names the current stream metadata version.
    pub hint: String,
    /// Path of the plain copy, which duplicates the current stream metadata version under a fixed, unversioned name.
    pub plain: String,
    /// Path of a duplicate of the current statistics manifest under a fixed, unversioned name.
    pub plain_manifest: String,
}

impl MetadataPaths {
    /// Builds the paths under `base`, a path or URI without a trailing slash.
    pub(crate) fn new(base: &str, name: &str) -> Self {
        let versions = format!("{base}/{name}{VERSIONS_DIR_SUFFIX}");
        Self {
            hint: format!("{versions}/{VERSION_HINT_FILE}"),
            plain: format!("{base}/{name}{VERSION_SUFFIX}"),
            plain_manifest: format!("{base}/{name}{MANIFEST_SUFFIX}"),
            versions,
        }
    }

    /// Returns the path of the file `name` in the versions directory.
    pub(crate) fn in_versions_dir(&self, name: &str) -> String {
        format!("{}/{name}", self.versions)
    }
}

/// Returns the directory of a stream's metadata copy in the local table directory `directory`, which may be inside a
/// data root that keeps its primary metadata there. The name includes the UUID, so the leftovers of an earlier stream
/// are never mistaken for the copy.
pub(crate) fn metadata_copy_dir(directory: &Path, stream_id: &str) -> PathBuf {
    directory.join(format!("{COPY_DIR_PREFIX}{}", stream_id.replace('/', "-")))
}

/// Returns unique file names for version `number` and its manifest. Both share one random tag.
pub(crate) fn version_names(number: u64) -> (String, String) {
    let tag = uuid::Uuid::new_v4().simple();
    (format!("{number:05}-{tag}{VERSION_SUFFIX}"), format!("{number:05}-{tag}{MANIFEST_SUFFIX}"))
}

/// Parses the number from a version file name: five or more digits, `-`, 32 lower-case hex digits, `.metadata.json`.
pub(crate) fn version_number(name: &str) -> Option<u64> {
    parse_number(name.strip_suffix(VERSION_SUFFIX)?)
}

/// Parses the number from a manifest file name.
pub(crate) fn manifest_number(name: &str) -> Option<u64> {
    parse_number(name.strip_suffix(MANIFEST_SUFFIX)?)
}

/// Whether `name` is the temporary file of an incomplete version or manifest.
pub(crate) fn is_temp_file(name: &str) -> bool {
    name.strip_suffix(TEMP_SUFFIX).is_some_and(|name| version_number(name).or(manifest_number(name)).is_some())
}

fn parse_number(stem: &str) -> Option<u64> {
    let (number, tag) = stem.split_once('-')?;
    let hexadecimal = tag.len() == 32 && tag.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let digits = number.len() >= 5 && number.bytes().all(|byte| byte.is_ascii_digit());
    if hexadecimal && digits { number.parse().ok() } else { None }
}

/// Returns `Pending` once and wakes immediately. Needs no runtime.
async fn yield_once() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs a future that only accesses the local disk, from any thread. If the future has to wait for the metadata lock,
/// it is finished on a temporary thread with its own runtime.
///
/// # Errors
/// Fails if that thread or runtime cannot be started.
pub(crate) fn block_on_local<T: Send>(work: impl Future<Output = T> + Send) -> std::io::Result<T> {
    let mut work = boxed(work);
    if let Some(done) = work.as_mut().now_or_never() {
        return Ok(done);
    }
    std::thread::scope(|scope| {
        let wait = || Ok(Builder::new_current_thread().enable_time().build()?.block_on(work));
        match std::thread::Builder::new().spawn_scoped(scope, wait)?.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Reads a file, returning `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, MetadataError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(MetadataError::Io { action: "read", path: path.to_owned(), source }),
    }
}

/// Atomically and durably replaces a file, creating its parent directories. The directory that contains a metadata copy
/// is never created: if its volume is unmounted, a new directory would mask that.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<(), MetadataError> {
    if let Some(directory) = path.parent()
        && !directory.is_dir()
    {
        let is_copy = |above: &&Path| {
            above.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(COPY_DIR_PREFIX))
        };
        create_dir_durable_below(directory.ancestors().find(is_copy).and_then(Path::parent), directory)
            .map_err(|source| MetadataError::Io { action: "create", path: directory.to_owned(), source })?;
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(TEMP_SUFFIX);
    let temporary = PathBuf::from(temporary);
    let fill = || -> std::io::Result<()> {
        let mut file = nofollow_options().write(true).create(true).truncate(true).open(&temporary)?;
        chown_to_parent_owner(&temporary);
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    if let Err(source) = fill() {
        // Ignore a failure to delete the temporary file, so that the original write error is the one returned.
        let _ = fs::remove_file(&temporary);
        return Err(MetadataError::Io { action: "write", path: path.to_owned(), source });
    }
    path.parent().map_or(Ok(()), sync_directory)
}

/// Durably deletes a file. A missing file is not an error.
pub(crate) fn delete(path: &Path) -> Result<(), MetadataError> {
    remove_durable(path, fs::remove_file).map_err(|source| MetadataError::Io {
        action: "delete",
        path: path.to_owned(),
        source,
    })
}

/// Lists the names in a directory, skipping names that are not UTF-8. A missing directory is empty.
pub(crate) fn list_names(directory: &Path) -> Result<Vec<String>, MetadataError> {
    let fail = |source| MetadataError::Io { action: "list", path: directory.to_owned(), source };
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

/// Creates a directory and its missing ancestors.
pub(crate) fn make_directory(path: &Path) -> Result<(), MetadataError> {
    create_dir_durable(path).map_err(|source| MetadataError::Io { action: "create", path: path.to_owned(), source })
}

/// Acquires the file lock of a stream's metadata. Dropping the returned file releases it.
///
/// Polls instead of blocking, because the holder may need this thread to finish a bucket request. A runtime is needed
/// only under contention; see [`block_on_local`].
pub(crate) async fn lock(versions: &Path) -> Result<File, MetadataError> {
    if !versions.is_dir() {
        make_directory(versions)?;
    }
    lock_in(versions).await
}

/// Like [`lock`], but returns `None` instead of creating the directory, so that the mount point of an unmounted volume
/// stays empty.
pub(crate) async fn lock_if_exists(versions: &Path) -> Result<Option<File>, MetadataError> {
    match lock_in(versions).await {
        Err(MetadataError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        lock => lock.map(Some),
    }
}

async fn lock_in(versions: &Path) -> Result<File, MetadataError> {
    let path = versions.join(".lock");
    let opened = nofollow_options().write(true).create(true).truncate(false).open(&path);
    chown_to_parent_owner(&path);
    let failed = |source| MetadataError::Io { action: "lock", path: path.clone(), source };
    let file = opened.map_err(failed)?;
    let mut has_yielded = false;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if !has_yielded => {
                has_yielded = true;
                yield_once().await;
            }
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
    }
}

pub(crate) fn sync_directory(path: &Path) -> Result<(), MetadataError> {
    streamcast_sys::sync_directory(path).map_err(|source| MetadataError::Io {
        action: "sync",
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_leaves_no_temp_file() {
        let directory = tempfile::tempdir().expect("a directory");
        fs::create_dir(directory.path().join("taken")).expect("created");
        write(&directory.path().join("taken"), b"1").expect_err("a directory is in the way");
        assert_eq!(list_names(directory.path()).expect("listed"), ["taken"]);
    }

    #[test]
    fn version_number_parses_only_version_names() {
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
    fn lock_can_be_awaited_without_a_runtime() {
        let dir = tempfile::tempdir().expect("a directory");
        let held = block_on_local(lock(dir.path())).expect("a thread").expect("free");
        let (begun, waits) = std::sync::mpsc::channel();
        let path = dir.path().to_owned();
        let other = std::thread::spawn(move || {
            begun.send(()).expect("the receiver is alive");
            block_on_local(lock(&path)).expect("a thread").map(drop)
        });
        waits.recv().expect("it runs");
        std::thread::sleep(Duration::from_millis(50));
        assert!(!other.is_finished(), "acquired a lock that is already held");
        drop(held);
        other.join().expect("no panic").expect("locked");
    }

    #[test]
    fn writing_a_copy_does_not_recreate_its_parent() {
        let dir = tempfile::tempdir().expect("a directory");
        let (tables, path) = (dir.path().join("t"), dir.path().join("t/.documents-id/t.metadata/file"));
        write(&path, b"1").expect_err("its volume is unmounted");
        fs::create_dir(tables).expect("the parent was not recreated");
        write(&path, b"1").expect("written");
    }

    #[test]
    fn write_creates_missing_directories() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a/b/c.json");
        assert_eq!(read(&path).expect("nothing there"), None);
        write(&path, b"1").expect("written");
        write(&path, b"2").expect("written again");
        assert_eq!(read(&path).expect("present"), Some(b"2".to_vec()));
        assert_eq!(list_names(&dir.path().join("a/b")).expect("listed"), ["c.json"]);
        assert!(list_names(&dir.path().join("x")).expect("listed").is_empty());
        delete(&path).expect("deleted");
        delete(&path).expect("deleted already");
    }
}
