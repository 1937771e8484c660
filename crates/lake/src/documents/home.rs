//! The directory of a stream in the data root. It has the stream's name, but may have been there before it, and have what is not
//! the stream's: a backup, the tables of others, another data root.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use streamcast_sys::disk::{hand_over, is_out_of_sight, make_directory, sync_directory, unless_gone};

use super::files::{MANIFEST, TEMPORARY, VERSION, VERSIONS};
use super::model::log_number;
use crate::error::LakeError;

/// A copy of the documents while it is made, and when it is complete. No stream is called like them.
const PARTIAL: &str = ".partial";
const COMPLETE: &str = ".complete";

const BEHIND: &str = ".behind";

/// The file that says that the data root was found to be an older copy. It has where the log ended when that was put back, or is
/// empty if the stream was refused before it took a row.
pub(crate) fn note_of(root: &Path, stream: &str, log: &str) -> PathBuf {
    root.join(stream).join(format!("{log}{BEHIND}"))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Log,
    Documents,
    Foreign,
}

impl Kind {
    fn of(stream: &str, name: &OsStr) -> Self {
        let name = name.to_str().unwrap_or_default();
        match name.strip_prefix(stream).map(|rest| rest.trim_end_matches(TEMPORARY)) {
            Some(VERSIONS | VERSION | MANIFEST) => Self::Documents,
            _ if log_number(stream, name).is_some() => Self::Log,
            _ if name.strip_suffix(BEHIND).is_some_and(|log| log_number(stream, log).is_some()) => Self::Documents,
            _ => Self::Foreign,
        }
    }
}

/// Takes all of a deleted stream out of its directory below `root`. Afterwards `<trash>/<stream>` has its documents, and perhaps its
/// logs; otherwise these are deleted. What is not the stream's stays. A call that was cut off is made again, but no two at once.
///
/// # Errors
/// When the file system refuses.
pub fn vacate(root: &Path, stream: &str, trash: &Path) -> io::Result<()> {
    let (home, target) = (root.join(stream), trash.join(stream));
    let (partial, complete) = (trash.join(PARTIAL), trash.join(COMPLETE));
    let entries = match entries(root, stream) {
        // Behind a link to nothing there is a disk to wait for.
        Err(error) if error.kind() == ErrorKind::NotFound && !home.is_symlink() => Vec::new(),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Vec::new(),
        entries => entries?,
    };
    let all = |wanted| entries.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, path)| path);
    if all(Kind::Foreign).count() == entries.len() && !complete.exists() {
        return Ok(());
    }
    let remove_logs = || all(Kind::Log).try_for_each(|log| remove(log));
    match make_directory(trash) {
        // A deletion is how room is made.
        Err(error) if error.kind() == ErrorKind::StorageFull => remove_logs().and_then(|()| make_directory(trash))?,
        made => made?,
    }
    if let Some(other) = all(Kind::Foreign).next() {
        tracing::warn!(stream, first = %other.display(), "the directory of a deleted stream stays, with what is not the stream's");
    } else if !home.is_symlink() && !complete.exists() {
        match fs::rename(&home, &target) {
            // A mount point, or a lower layer of an overlay.
            Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
            moved => return moved.and_then(|()| sync_directory(trash)).and_then(|()| sync_directory(root)),
        }
    }
    remove_logs()?;
    if !complete.exists() {
        remove(&partial)?;
        copy(all(Kind::Documents).cloned().collect(), &partial)?;
        fs::rename(&partial, &complete).and_then(|()| sync_directory(trash))?;
    }
    all(Kind::Documents).try_for_each(|documents| remove(documents))?;
    if home.is_dir() {
        sync_directory(&home)?;
    }
    fs::rename(&complete, &target).and_then(|()| sync_directory(trash))?;
    // Nothing of the stream is in one that stays.
    let _ = fs::remove_dir(&home);
    Ok(())
}

/// A file that a new stream would take for part of a log of its own.
pub(crate) fn in_the_way(root: &Path, stream: &str) -> Result<Option<PathBuf>, LakeError> {
    let found = seen(&root.join(stream), entries(root, stream))?.unwrap_or_default();
    found.into_iter().filter(|(kind, _)| *kind == Kind::Log).find_map(|(_, log)| any_file(&log).transpose()).transpose()
}

/// A file that is `path` or below it, and is not empty as a lock is. No link is followed.
pub(super) fn any_file(path: &Path) -> Result<Option<PathBuf>, LakeError> {
    let Some(found) = seen(path, path.symlink_metadata())? else { return Ok(None) };
    if !found.is_dir() {
        return Ok((found.len() > 0).then(|| path.to_owned()));
    }
    let below = seen(path, path.read_dir().and_then(Iterator::collect::<io::Result<Vec<_>>>))?.unwrap_or_default();
    below.into_iter().find_map(|entry| any_file(&entry.path()).transpose()).transpose()
}

/// What was `found` at `path`, if anything. What may not be looked at, `lost+found` say, cannot be deleted either.
fn seen<T>(path: &Path, found: io::Result<T>) -> Result<Option<T>, LakeError> {
    match found {
        Err(error) if is_out_of_sight(&error) => Ok(None),
        found => found.map(Some).map_err(|source| LakeError::Io { action: "look at", path: path.to_owned(), source }),
    }
}

fn entries(root: &Path, stream: &str) -> io::Result<Vec<(Kind, PathBuf)>> {
    let entries = fs::read_dir(root.join(stream))?;
    entries.map(|entry| entry.map(|entry| (Kind::of(stream, &entry.file_name()), entry.path()))).collect()
}

/// Deletes a file or a directory, if it is there. No link is followed.
fn remove(path: &Path) -> io::Result<()> {
    let remove = |found: fs::Metadata| if found.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    unless_gone(path.symlink_metadata().and_then(remove))
}

/// Copies files and directories into a new one, so that it lasts. Links are left out.
fn copy(paths: Vec<PathBuf>, into: &Path) -> io::Result<()> {
    make_directory(into)?;
    for path in paths {
        let (found, to) = (path.symlink_metadata()?, into.join(path.file_name().unwrap_or_default()));
        if found.is_dir() {
            copy(fs::read_dir(&path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?, &to)?;
        } else if found.is_file() {
            let mut file = File::create_new(&to)?;
            hand_over(&to);
            io::copy(&mut File::open(&path)?, &mut file).and_then(|_| file.sync_all())?;
        }
    }
    sync_directory(into)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENTS: [&str; 3] = ["t.manifest.parquet.tmp", "t.metadata.json", "t.metadata/version-hint.text"];
    const LOGS: [&str; 2] = ["t-v2/data/f", "t/published/t/data/f"];

    fn write(directory: &Path, files: &[&str]) {
        for file in files {
            let path = directory.join(file);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, file)).unwrap();
        }
    }

    /// What the files below a directory say, which is their names.
    fn files(directory: &Path) -> Vec<String> {
        let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![fs::read_to_string(path).unwrap()] };
        let mut all: Vec<_> = fs::read_dir(directory).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect();
        all.sort();
        all
    }

    fn root_with(home: &str) -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let (home, trash) = (root.path().join(home), root.path().join(".deleted/id"));
        write(&home, &[&DOCUMENTS[..], &LOGS].concat());
        (root, home, trash)
    }

    #[test]
    fn a_directory_that_has_only_the_stream_is_moved() {
        let (root, home, trash) = root_with("t");
        let before = files(&home);
        vacate(root.path(), "t", &trash).unwrap();
        assert!(!home.exists());
        assert_eq!(files(&trash.join("t")), before);
    }

    #[test]
    fn what_is_not_the_streams_stays() {
        let others = ["journal.db", "t-very/f", "t.bak/f", "u/u/data/f"];
        let (root, home, trash) = root_with("t");
        write(&home, &others);
        write(root.path(), &["notes"]);
        vacate(root.path(), "t", &trash).unwrap();
        vacate(root.path(), "notes", &trash).unwrap();
        assert_eq!(files(&home), others);
        assert_eq!(files(&trash.join("t")), DOCUMENTS);
        assert!(root.path().join("notes").is_file());
        fs::remove_dir_all(&trash).unwrap();
        vacate(root.path(), "t", &trash).unwrap();
        assert!(!trash.exists(), "nobody would remove it once more");
    }

    #[test]
    fn rows_behind_a_link_are_deleted_once_their_disk_is_there() {
        let (root, disk, trash) = root_with("away");
        let mounted = root.path().join("disk");
        std::os::unix::fs::symlink(&mounted, root.path().join("t")).unwrap();
        vacate(root.path(), "t", &trash).expect_err("it leads nowhere");
        fs::rename(disk, &mounted).unwrap();
        vacate(root.path(), "t", &trash).unwrap();
        assert!(streamcast_sys::disk::is_empty_directory(&root.path().join("t")));
        assert_eq!(files(&trash.join("t")), DOCUMENTS);
    }

    #[test]
    fn a_call_that_was_cut_off_loses_no_document() {
        // While they were copied, and while they were deleted.
        for (copy, copied, deleted) in [(PARTIAL, 1, 0), (COMPLETE, 3, 2)] {
            let (root, home, trash) = root_with("t");
            write(&trash.join(copy), &DOCUMENTS[..copied]);
            write(&home, if deleted == 0 { &["other"] } else { &[] });
            DOCUMENTS[..deleted].iter().for_each(|file| fs::remove_file(home.join(file)).unwrap());
            vacate(root.path(), "t", &trash).unwrap();
            assert_eq!(files(&trash), DOCUMENTS);
            assert_eq!(files(&trash.join("t")), DOCUMENTS);
        }
    }
}
