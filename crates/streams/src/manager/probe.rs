//! Detects hung directories, such as those on a lost NFS server, without blocking the caller.
//!
//! A system call on such a directory cannot be cancelled. A probe therefore runs on its own thread, which is left
//! behind on timeout. The directory counts as unresponsive, without further probes, until that thread ends.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use streamcast_lake::{MetadataStore, external_table_prefix, file_uri_to_path};
use streamcast_store::join_uri;

use crate::error::ServiceError;

/// Timeout of a probe before a stream is opened or changed. It is short, because it delays the broker's start and a
/// false alarm only delays this stream.
pub const OPEN_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A timeout is waited for in this many parts, so that a pause of the whole process uses up only one of them.
const WAIT_PARTS: u32 = 10;

/// Checks that the directory of the stream `name` in the data root, and its local table directory, respond within
/// `timeout` each. `published` is the configured table prefix, used if the stream has no metadata. I/O errors count as
/// responses.
///
/// # Errors
/// [`ServiceError::DirectoryUnresponsive`].
pub fn check_responsive(
    root: &Path,
    name: &str,
    published: Option<&str>,
    timeout: Duration,
) -> Result<(), ServiceError> {
    let (owned_root, owned_name) = (root.to_owned(), name.to_owned());
    let configured = published.map(|prefix| join_uri(&join_uri(prefix, name), name));
    let read_home = move || {
        let live = MetadataStore::read_local(&owned_root, &owned_name).ok().flatten().map(|it| it.metadata.live_log);
        let table = live.and_then(|live| Some(join_uri(&live.published?, &live.name))).or(configured)?;
        let (prefix, table) = (external_table_prefix(&owned_root, &owned_name, &table), file_uri_to_path(&table)?);
        if prefix.is_none() {
            read_table(&table);
        }
        Some((prefix?, table))
    };
    let Some((prefix, table)) = probe(&root.join(name), timeout, read_home)?.flatten() else { return Ok(()) };
    // Probe the shared prefix first, so that all its streams cost one timeout and one thread. NFS never answers
    // `statfs` from its cache.
    probe(&prefix.clone(), timeout, move || rustix::fs::statfs(&prefix).is_ok())?;
    probe(&table.clone(), timeout, move || read_table(&table)).map(drop)
}

/// Makes the first system calls of every access to a table.
fn read_table(table: &Path) {
    let _ = table.parent().map(Path::metadata);
    let _ = std::fs::read(table.join("metadata/version-hint.text"));
}

/// Runs `read` on a new thread. Returns `None` if that thread cannot be spawned or panics.
fn probe<T: Send + 'static>(
    directory: &Path,
    timeout: Duration,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<Option<T>, ServiceError> {
    let unresponsive = || ServiceError::DirectoryUnresponsive { directory: directory.to_owned() };
    if blocked_probes().iter().any(|(blocked, _)| blocked == directory) {
        return Err(unresponsive());
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let spawned = thread::Builder::new().name("probe".to_owned()).spawn(move || drop(sender.send(read())));
    let Ok(thread) = spawned else { return Ok(None) };
    for _ in 0..WAIT_PARTS {
        match receiver.recv_timeout(timeout / WAIT_PARTS) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            // Join the thread, so that it no longer counts against the thread limit.
            result => return Ok(thread.join().ok().and(result.ok())),
        }
    }
    blocked_probes().push((directory.to_owned(), thread));
    Err(unresponsive())
}

/// The probes of this process that have timed out and are still blocked, with their directories.
fn blocked_probes() -> MutexGuard<'static, Vec<(PathBuf, JoinHandle<()>)>> {
    static BLOCKED: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());
    let mut blocked = BLOCKED.lock().unwrap_or_else(PoisonError::into_inner);
    blocked.retain(|(_, thread)| !thread.is_finished());
    blocked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_not_probed_again_until_the_blocked_probe_ends() {
        let (directory, long) = (Path::new("/blocked"), Duration::from_secs(60));
        let (release, blocked) = mpsc::channel::<()>();
        assert!(probe(directory, Duration::from_millis(1), move || blocked.recv()).is_err());
        assert!(probe(directory, long, || ()).is_err());
        assert_eq!(probe(Path::new("/other"), long, || 1).expect("responds"), Some(1));
        drop(release);
        while probe(directory, long, || ()).is_err() {
            thread::yield_now();
        }
    }
}
