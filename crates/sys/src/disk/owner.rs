//! Files and directories below a data root belong to whoever has the directory that they are in, also where a command that
//! root has run made them: the broker, which is somebody else, goes on with them. SQLite does the same for its logs.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown};
use std::path::Path;

/// Gives what is at `path`, if it is there, to the owner of its directory, if this process is root's and may.
pub fn hand_over(path: &Path) {
    // SAFETY: the call takes nothing and cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        return;
    }
    let Some(Ok(directory)) = path.parent().map(Path::metadata) else { return };
    if directory.uid() != 0
        && let Err(error) = unless_gone(lchown(path, Some(directory.uid()), Some(directory.gid())))
    {
        tracing::warn!(%error, path = %path.display(), "a file stays root's, and the broker may not be able to use it");
    }
}

/// Options that open no link: whoever has the directory could lead a command of root's to any file with one.
#[must_use]
pub fn no_link() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.custom_flags(libc::O_NOFOLLOW);
    options
}

/// Makes a directory and those above it, each of them synced into the one above: a file in it is of no use if they are
/// gone after a crash.
///
/// # Errors
/// When the file system refuses.
pub fn make_directory(path: &Path) -> io::Result<()> {
    make_directory_below(None, path)
}

/// As [`make_directory`], but `required` is not made, nor anything above it.
///
/// # Errors
/// As there, and when that one is missing.
pub fn make_directory_below(required: Option<&Path>, path: &Path) -> io::Result<()> {
    let is_to_make =
        |directory: &&Path| !directory.as_os_str().is_empty() && Some(*directory) != required && !directory.is_dir();
    let missing: Vec<&Path> = path.ancestors().take_while(is_to_make).collect();
    for directory in missing.into_iter().rev() {
        let made = fs::create_dir(directory);
        let is_made = made.is_ok();
        match made {
            Ok(()) => hand_over(directory),
            // Somebody else was faster.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_dir() => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists && directory.is_symlink() => {
                let why = format!("{} is a link that leads to no directory; is its disk mounted?", directory.display());
                return Err(io::Error::new(error.kind(), why));
            }
            Err(error) => return Err(error),
        }
        let above = directory.parent().filter(|above| !above.as_os_str().is_empty()).unwrap_or(Path::new("."));
        sync_directory(above).inspect_err(|error| {
            // The next attempt would find it, and take it for synced. That is as well where it never can be.
            let never = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput, ErrorKind::Unsupported];
            if is_made && !never.contains(&error.kind()) {
                let _ = fs::remove_dir(directory);
            }
        })?;
    }
    Ok(())
}

/// Waits until the names in a directory are on disk.
///
/// # Errors
/// When the file system refuses.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Whether `error` says that nothing is there, or nothing that may be looked for, which is somebody else's then.
#[must_use]
pub fn is_out_of_sight(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
}

/// Whether something is at `path`, or the disk does not tell: for whoever would do harm by taking it for missing.
#[must_use]
pub fn may_exist(path: &Path) -> bool {
    !path.metadata().is_err_and(|error| is_out_of_sight(&error))
}

/// Whether a directory is there and has nothing, as a mount point without its disk.
#[must_use]
pub fn is_empty_directory(path: &Path) -> bool {
    path.read_dir().is_ok_and(|mut entries| entries.next().is_none())
}

/// Whether a directory looks as it does while its disk is away. One that may not be looked for does not: its use says what is wrong.
#[must_use]
pub fn is_missing_or_empty(path: &Path) -> bool {
    path.metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied) || is_empty_directory(path)
}

/// What came of deleting or moving something, for those to whom it is as good that it was not there.
///
/// # Errors
/// Any other of `done`.
pub fn unless_gone(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Has `path` deleted by `remove`, and waits until no loss of power brings it back. It may be gone already.
///
/// # Errors
/// When the file system refuses.
pub fn remove_for_good<'p>(path: &'p Path, remove: impl FnOnce(&'p Path) -> io::Result<()>) -> io::Result<()> {
    unless_gone(remove(path))?;
    unless_gone(path.parent().map_or(Ok(()), sync_directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_made_as_they_are_needed_and_a_file_is_in_the_way() {
        let dir = tempfile::tempdir().expect("a directory");
        let deep = dir.path().join("a/b/c");
        for _ in 0..2 {
            make_directory(&deep).expect("made");
            assert!(deep.is_dir());
        }
        fs::write(dir.path().join("file"), "").expect("written");
        assert!(make_directory(&dir.path().join("file/below")).is_err());
        assert!(make_directory(&dir.path().join("file")).is_err());
        std::os::unix::fs::symlink("away", dir.path().join("link")).expect("made");
        let error = make_directory(&dir.path().join("link/below")).expect_err("it leads nowhere").to_string();
        assert!(error.contains("/link is a link"), "{error}");
        make_directory(Path::new("")).expect("the present one is there");
    }

    #[test]
    fn a_directory_that_is_required_is_not_made() {
        let dir = tempfile::tempdir().expect("a directory");
        let (required, deep) = (dir.path().join("a/b"), dir.path().join("a/b/c/d"));
        assert!(make_directory_below(Some(&required), &deep).is_err() && !dir.path().join("a").exists());
        make_directory(&required).expect("made");
        make_directory_below(Some(&required), &deep).expect("made");
        assert!(deep.is_dir());
    }

    #[test]
    fn what_root_makes_belongs_to_the_owner_of_the_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = dir.path().join("home");
        fs::create_dir(&home).expect("made");
        // Only root can give away what it has.
        if lchown(&home, Some(12_345), Some(54_321)).is_err() {
            return;
        }
        make_directory(&home.join("a/b")).expect("made");
        fs::write(home.join("a/b/file"), "").expect("written");
        hand_over(&home.join("a/b/file"));
        for made in ["a", "a/b", "a/b/file"] {
            let found = home.join(made).metadata().expect("there");
            assert_eq!((found.uid(), found.gid()), (12_345, 54_321), "{made}");
        }
    }
}
