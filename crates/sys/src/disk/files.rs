//! Durable directory operations that preserve ownership.
//!
//! Files under a data root get the owner of their parent directory, so that the broker can still use them after an
//! offline command was run as root. SQLite does the same for its WAL files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, lchown};
use std::path::Path;

/// When running as root, changes the owner of `path` to that of its parent directory. A missing file is ignored; other
/// failures are logged.
pub fn chown_to_parent_owner(path: &Path) {
    // SAFETY: `geteuid` takes no arguments and cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        return;
    }
    let Some(Ok(directory)) = path.parent().map(Path::metadata) else { return };
    if directory.uid() != 0
        && let Err(error) = ignore_not_found(lchown(path, Some(directory.uid()), Some(directory.gid())))
    {
        tracing::warn!(%error, path = %path.display(), "cannot change the owner of a file created as root; the broker may be unable to use it");
    }
}

/// Returns open options with `O_NOFOLLOW`. Otherwise the directory's owner could use a symlink to redirect a command
/// run as root to any file.
#[must_use]
pub fn nofollow_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.custom_flags(libc::O_NOFOLLOW);
    options
}

/// Creates a directory and any missing ancestors, and fsyncs the parent of each so that they survive a crash. Other
/// users, except for the group, get no access to the directory itself.
///
/// # Errors
/// If a directory cannot be created or synced.
pub fn create_dir_durable(path: &Path) -> io::Result<()> {
    create_dir_durable_below(None, path)
}

/// Like [`create_dir_durable`], but creates only directories below `required`, which must already exist.
///
/// # Errors
/// If `required` is missing, or a directory cannot be created or synced.
pub fn create_dir_durable_below(required: Option<&Path>, path: &Path) -> io::Result<()> {
    let is_missing =
        |directory: &&Path| !directory.as_os_str().is_empty() && Some(*directory) != required && !directory.is_dir();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    for directory in missing.into_iter().rev() {
        let created = fs::DirBuilder::new().mode(if directory == path { 0o770 } else { 0o777 }).create(directory);
        let was_created = created.is_ok();
        match created {
            Ok(()) => chown_to_parent_owner(directory),
            // Not an error: another thread or process created the directory concurrently.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_dir() => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_symlink() => {
                let message = format!("{} is a dangling symlink; its volume may not be mounted", directory.display());
                return Err(io::Error::new(error.kind(), message));
            }
            Err(error) => return Err(error),
        }
        let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        sync_directory(parent).inspect_err(|error| {
            // The parent's fsync failed, so remove the new directory; otherwise a retry would find it and assume that
            // it is durable. Keep it if the fsync can never succeed.
            let permanent = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput, ErrorKind::Unsupported];
            if was_created && !permanent.contains(&error.kind()) {
                let _ = fs::remove_dir(directory);
            }
        })?;
    }
    Ok(())
}

/// Fsyncs a directory, which makes changes to its entries durable.
///
/// # Errors
/// If the directory cannot be opened or synced.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns whether `error` means that the path does not exist or that this process may not access it.
#[must_use]
pub fn is_absent_or_inaccessible(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
}

/// Returns `false` only if `path` is known to be absent or inaccessible. Use it where mistaking an I/O error for
/// absence would be harmful.
#[must_use]
pub fn may_exist(path: &Path) -> bool {
    !path.metadata().is_err_and(|error| is_absent_or_inaccessible(&error))
}

/// Returns whether `path` is an empty directory, as an unmounted mount point is.
#[must_use]
pub fn is_empty_directory(path: &Path) -> bool {
    path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
}

/// Returns whether `path` is missing or an empty directory, which suggests an unmounted volume. Returns `false` on a
/// permission error, which later access reports more precisely.
#[must_use]
pub fn is_missing_or_empty(path: &Path) -> bool {
    path.metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied) || is_empty_directory(path)
}

/// Treats `NotFound` as success, for idempotent deletes and renames.
///
/// # Errors
/// Any other error in `result`.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Deletes `path` with `remove` and fsyncs its parent directory. Succeeds if the path is already gone.
///
/// # Errors
/// If the removal or the sync fails.
pub fn remove_durable<'p>(path: &'p Path, remove: impl FnOnce(&'p Path) -> io::Result<()>) -> io::Result<()> {
    ignore_not_found(remove(path))?;
    ignore_not_found(path.parent().map_or(Ok(()), sync_directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_missing_directories_and_rejects_files_and_dangling_links() {
        let dir = tempfile::tempdir().expect("a directory");
        let deep = dir.path().join("a/b/c");
        for _ in 0..2 {
            create_dir_durable(&deep).expect("created");
            assert!(deep.is_dir());
        }
        fs::write(dir.path().join("file"), "").expect("written");
        assert!(create_dir_durable(&dir.path().join("file/below")).is_err());
        assert!(create_dir_durable(&dir.path().join("file")).is_err());
        std::os::unix::fs::symlink("away", dir.path().join("link")).expect("created");
        let error =
            create_dir_durable(&dir.path().join("link/below")).expect_err("the symlink is dangling").to_string();
        assert!(error.contains("/link is a dangling symlink"), "{error}");
        create_dir_durable(Path::new("")).expect("the working directory exists");
    }

    #[test]
    fn required_directory_is_not_created() {
        let dir = tempfile::tempdir().expect("a directory");
        let (required, deep) = (dir.path().join("a/b"), dir.path().join("a/b/c/d"));
        assert!(create_dir_durable_below(Some(&required), &deep).is_err() && !dir.path().join("a").exists());
        create_dir_durable(&required).expect("created");
        create_dir_durable_below(Some(&required), &deep).expect("created");
        assert!(deep.is_dir());
    }

    #[test]
    fn files_created_by_root_get_parent_owner() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = dir.path().join("home");
        fs::create_dir(&home).expect("created");
        // Only root can change a file's owner; skip the test otherwise.
        if lchown(&home, Some(12_345), Some(54_321)).is_err() {
            return;
        }
        create_dir_durable(&home.join("a/b")).expect("created");
        fs::write(home.join("a/b/file"), "").expect("written");
        chown_to_parent_owner(&home.join("a/b/file"));
        for created in ["a", "a/b", "a/b/file"] {
            let found = home.join(created).metadata().expect("there");
            assert_eq!((found.uid(), found.gid()), (12_345, 54_321), "{created}");
        }
    }
}
