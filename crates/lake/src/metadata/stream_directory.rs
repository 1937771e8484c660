//! A stream's directory in the data root. The directory may predate the stream and contain unrelated files, such as a
//! backup, other streams' tables or another data root.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use streamcast_proto::KEY_INDEX_FILE;
use streamcast_sys::{
    chown_to_parent_owner, create_dir_durable, ignore_not_found, is_absent_or_inaccessible, sync_directory,
};
use streamcast_table::log_number;

use super::error::MetadataError;
use super::files::{MANIFEST_SUFFIX, TEMP_SUFFIX, VERSION_SUFFIX, VERSIONS_DIR_SUFFIX};
use super::publisher_files::PUBLISHERS_SUFFIX;
use crate::ownership::OWNERSHIP_FILE;

/// Staging directory names for the metadata of a deleted stream, during and after copying. Neither is a valid stream
/// name.
const PARTIAL_COPY_DIR: &str = ".partial";
const COMPLETE_COPY_DIR: &str = ".complete";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamDirEntryKind {
    Log,
    Metadata,
    Foreign,
}

impl StreamDirEntryKind {
    fn classify(stream: &str, name: &OsStr) -> Self {
        let name = name.to_str().unwrap_or_default();
        match name.strip_prefix(stream).map(|rest| rest.trim_end_matches(TEMP_SUFFIX)) {
            Some(VERSIONS_DIR_SUFFIX | VERSION_SUFFIX | MANIFEST_SUFFIX | PUBLISHERS_SUFFIX) => Self::Metadata,
            _ if log_number(stream, name).is_some() => Self::Log,
            _ if [OWNERSHIP_FILE, KEY_INDEX_FILE].contains(&name.trim_end_matches(TEMP_SUFFIX)) => Self::Metadata,
            _ => Self::Foreign,
        }
    }
}

/// Removes a deleted stream's files from its directory in `root`, leaving unrelated files in place.
///
/// The metadata moves to `<trash>/<stream>`. The logs move with it if the whole directory can be renamed, and are
/// deleted otherwise. An interrupted call can be repeated; calls must not run concurrently.
///
/// # Errors
/// Fails on an I/O error.
pub fn vacate_stream_directory(root: &Path, stream: &str, trash: &Path) -> io::Result<()> {
    let (stream_dir, target) = (root.join(stream), trash.join(stream));
    let (partial, complete) = (trash.join(PARTIAL_COPY_DIR), trash.join(COMPLETE_COPY_DIR));
    let entries = match entries(root, stream) {
        // Treat a missing stream directory as empty, but fail on a dangling symlink, whose target may be on an
        // unmounted volume.
        Err(error) if error.kind() == ErrorKind::NotFound && !stream_dir.is_symlink() => Vec::new(),
        Err(error) if error.kind() == ErrorKind::NotADirectory => Vec::new(),
        entries => entries?,
    };
    let all = |wanted| entries.iter().filter(move |(kind, _)| *kind == wanted).map(|(_, path)| path);
    if all(StreamDirEntryKind::Foreign).count() == entries.len() && !complete.exists() {
        return Ok(());
    }
    let remove_logs = || all(StreamDirEntryKind::Log).try_for_each(|log| remove(log));
    match create_dir_durable(trash) {
        // On a full disk, delete the stream's log directories first to make space for the trash directory.
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            remove_logs().and_then(|()| create_dir_durable(trash))?
        }
        made => made?,
    }
    if let Some(other) = all(StreamDirEntryKind::Foreign).next() {
        tracing::warn!(
            stream,
            first = %other.display(),
            "keeping the directory of a deleted stream because it contains unrelated files"
        );
    } else if !stream_dir.is_symlink() && !complete.exists() {
        match fs::rename(&stream_dir, &target) {
            // If the stream directory is a mount point or in a lower overlayfs layer, it cannot be renamed into the
            // trash, so fall through to copying its metadata.
            Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
            moved => return moved.and_then(|()| sync_directory(trash)).and_then(|()| sync_directory(root)),
        }
    }
    remove_logs()?;
    if !complete.exists() {
        remove(&partial)?;
        copy(all(StreamDirEntryKind::Metadata).cloned().collect(), &partial)?;
        fs::rename(&partial, &complete).and_then(|()| sync_directory(trash))?;
    }
    all(StreamDirEntryKind::Metadata).try_for_each(|entry| remove(entry))?;
    if stream_dir.is_dir() {
        sync_directory(&stream_dir)?;
    }
    fs::rename(&complete, &target).and_then(|()| sync_directory(trash))?;
    // Ignore a failure to remove the directory: the deleted stream's files are already gone, and unrelated files may
    // remain.
    let _ = fs::remove_dir(&stream_dir);
    Ok(())
}

/// Returns an existing file that a new stream would mistake for part of one of its logs.
pub(crate) fn find_conflicting_file(root: &Path, stream: &str) -> Result<Option<PathBuf>, MetadataError> {
    let found = ignore_inaccessible(&root.join(stream), entries(root, stream))?.unwrap_or_default();
    found
        .into_iter()
        .filter(|(kind, _)| *kind == StreamDirEntryKind::Log)
        .find_map(|(_, log)| find_nonempty_file(&log).transpose())
        .transpose()
}

/// Returns a non-empty file at or under `path`, without following symlinks. Empty files, such as locks, are ignored.
pub(crate) fn find_nonempty_file(path: &Path) -> Result<Option<PathBuf>, MetadataError> {
    let Some(found) = ignore_inaccessible(path, path.symlink_metadata())? else { return Ok(None) };
    if !found.is_dir() {
        return Ok((found.len() > 0).then(|| path.to_owned()));
    }
    let below = ignore_inaccessible(path, path.read_dir().and_then(Iterator::collect::<io::Result<Vec<_>>>))?
        .unwrap_or_default();
    below.into_iter().find_map(|entry| find_nonempty_file(&entry.path()).transpose()).transpose()
}

/// Maps a missing or inaccessible path to `None`. An inaccessible directory such as `lost+found` cannot be deleted by
/// mistake either.
fn ignore_inaccessible<T>(path: &Path, found: io::Result<T>) -> Result<Option<T>, MetadataError> {
    match found {
        Err(error) if is_absent_or_inaccessible(&error) => Ok(None),
        found => found.map(Some).map_err(|source| MetadataError::Io { action: "stat", path: path.to_owned(), source }),
    }
}

fn entries(root: &Path, stream: &str) -> io::Result<Vec<(StreamDirEntryKind, PathBuf)>> {
    let entries = fs::read_dir(root.join(stream))?;
    entries
        .map(|entry| entry.map(|entry| (StreamDirEntryKind::classify(stream, &entry.file_name()), entry.path())))
        .collect()
}

/// Deletes a file or directory tree if it exists, without following symlinks.
fn remove(path: &Path) -> io::Result<()> {
    let remove = |found: fs::Metadata| if found.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    ignore_not_found(path.symlink_metadata().and_then(remove))
}

/// Durably copies files and directories into the new directory `into`, skipping symlinks.
fn copy(paths: Vec<PathBuf>, into: &Path) -> io::Result<()> {
    create_dir_durable(into)?;
    for path in paths {
        let (found, to) = (path.symlink_metadata()?, into.join(path.file_name().unwrap_or_default()));
        if found.is_dir() {
            copy(fs::read_dir(&path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?, &to)?;
        } else if found.is_file() {
            let mut file = File::create_new(&to)?;
            chown_to_parent_owner(&to);
            io::copy(&mut File::open(&path)?, &mut file).and_then(|_| file.sync_all())?;
        }
    }
    sync_directory(into)
}

#[cfg(test)]
mod tests {
    use super::*;

    const METADATA_FILES: [&str; 3] = ["t.manifest.parquet.tmp", "t.metadata.json", "t.metadata/version-hint.text"];
    const LOGS: [&str; 2] = ["t-v2/data/f", "t/published/t/data/f"];

    fn write(directory: &Path, files: &[&str]) {
        for file in files {
            let path = directory.join(file);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, file)).unwrap();
        }
    }

    /// Returns the sorted contents of all files under `directory`. Each test file contains its own relative path.
    fn files(directory: &Path) -> Vec<String> {
        let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![fs::read_to_string(path).unwrap()] };
        let mut all: Vec<_> = fs::read_dir(directory).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect();
        all.sort();
        all
    }

    fn root_with(stream_dir: &str) -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let (stream_dir, trash) = (root.path().join(stream_dir), root.path().join(".deleted/id"));
        write(&stream_dir, &[&METADATA_FILES[..], &LOGS].concat());
        (root, stream_dir, trash)
    }

    #[test]
    fn directory_without_foreign_files_is_renamed() {
        let (root, stream_dir, trash) = root_with("t");
        let before = files(&stream_dir);
        vacate_stream_directory(root.path(), "t", &trash).unwrap();
        assert!(!stream_dir.exists());
        assert_eq!(files(&trash.join("t")), before);
    }

    #[test]
    fn foreign_files_are_kept() {
        let others = ["journal.db", "t-very/f", "t.bak/f", "u/u/data/f"];
        let (root, stream_dir, trash) = root_with("t");
        write(&stream_dir, &others);
        write(root.path(), &["notes"]);
        vacate_stream_directory(root.path(), "t", &trash).unwrap();
        vacate_stream_directory(root.path(), "notes", &trash).unwrap();
        assert_eq!(files(&stream_dir), others);
        assert_eq!(files(&trash.join("t")), METADATA_FILES);
        assert!(root.path().join("notes").is_file());
        fs::remove_dir_all(&trash).unwrap();
        vacate_stream_directory(root.path(), "t", &trash).unwrap();
        assert!(!trash.exists(), "a repeated call must not recreate the trash directory");
    }

    #[test]
    fn symlinked_directory_is_vacated_once_mounted() {
        let (root, disk, trash) = root_with("away");
        let mounted = root.path().join("disk");
        std::os::unix::fs::symlink(&mounted, root.path().join("t")).unwrap();
        vacate_stream_directory(root.path(), "t", &trash).expect_err("the symlink dangles");
        fs::rename(disk, &mounted).unwrap();
        vacate_stream_directory(root.path(), "t", &trash).unwrap();
        assert!(streamcast_sys::is_empty_directory(&root.path().join("t")));
        assert_eq!(files(&trash.join("t")), METADATA_FILES);
    }

    #[test]
    fn interrupted_vacate_loses_no_metadata() {
        // Simulate a crash while copying the metadata, and one while deleting the originals.
        for (copy, copied, deleted) in [(PARTIAL_COPY_DIR, 1, 0), (COMPLETE_COPY_DIR, 3, 2)] {
            let (root, stream_dir, trash) = root_with("t");
            write(&trash.join(copy), &METADATA_FILES[..copied]);
            write(&stream_dir, if deleted == 0 { &["other"] } else { &[] });
            METADATA_FILES[..deleted].iter().for_each(|file| fs::remove_file(stream_dir.join(file)).unwrap());
            vacate_stream_directory(root.path(), "t", &trash).unwrap();
            assert_eq!(files(&trash), METADATA_FILES);
            assert_eq!(files(&trash.join("t")), METADATA_FILES);
        }
    }
}
