//! Writes a backup of a data root, whether or not a broker serves it.

use std::fs::{self, File};
use std::path::{Component, Path, PathBuf};

use streamcast_journal::{JOURNAL_FILE, JournalRowReader};
use streamcast_sys::{create_dir_durable, failpoint, is_empty_directory, nofollow_options, now_us, remove_durable};

use super::error::BackupError;
use super::format::{BackupProgress, BackupSummary, STREAMS_DIRECTORY, stream_not_found};
use super::manifest::{BackupManifest, MANIFEST_FILE};
use super::stream_copy::StreamCopy;
use crate::TableMaintenanceService;

/// File that exists, and is locked, while a backup is written. A later backup may replace a directory that has it.
const INCOMPLETE_MARKER: &str = "backup.incomplete";

/// Writes a backup of `streams` to `directory`, which must be absolute. Blocks, and takes no lock that a publisher, a
/// subscriber or maintenance waits for.
///
/// Each stream is copied as of one journal commit after the call began. A stream that is deleted meanwhile is left out.
/// After a failure or a crash, the call can be repeated with the same directory.
///
/// # Errors
/// Fails if the directory has other contents or is inside the data root, if a stream is unknown, if a stream's files
/// are missing or unreadable, or on an I/O error.
pub fn write_backup(
    lake: &TableMaintenanceService,
    directory: &Path,
    mut streams: Vec<String>,
    report: &mut dyn FnMut(&BackupProgress),
) -> Result<BackupSummary, BackupError> {
    streams.sort_unstable();
    streams.dedup();
    let reader = JournalRowReader::open(&lake.root().join(JOURNAL_FILE))?;
    for stream in &streams {
        reader.stream(stream)?.ok_or_else(|| stream_not_found(stream))?;
    }
    let _lock = claim_directory(directory, lake.root())?;
    failpoint("backup: directory claimed");
    let mut manifest =
        BackupManifest { id: uuid::Uuid::new_v4().to_string(), created_us: now_us(), streams: Vec::new() };
    let mut progress = BackupProgress { streams: streams.len() as u64, ..BackupProgress::default() };
    for stream in &streams {
        let mut copied = |bytes| {
            progress.bytes += bytes;
            report(&progress);
        };
        manifest.streams.extend(StreamCopy::new(lake, &reader, directory, stream, &mut copied).run()?);
        progress.streams_done += 1;
        failpoint("backup: stream copied");
    }
    manifest.write(directory)?;
    let marker = directory.join(INCOMPLETE_MARKER);
    remove_durable(&marker, fs::remove_file).map_err(BackupError::io("delete", &marker))?;
    Ok(manifest.summary(directory))
}

/// Creates the backup directory with its marker, or empties that of an interrupted backup. Returns the locked marker.
fn claim_directory(directory: &Path, root: &Path) -> Result<File, BackupError> {
    let unusable = |reason| BackupError::DirectoryUnusable { path: directory.to_owned(), reason };
    if !directory.is_absolute() || directory.to_str().is_none() {
        return Err(unusable("the path is relative or not UTF-8"));
    }
    if resolve(directory).starts_with(root) {
        return Err(unusable("it is inside the data root"));
    }
    create_dir_durable(directory).map_err(BackupError::io("create", directory))?;
    let path = directory.join(INCOMPLETE_MARKER);
    let check_no_backup = || match directory.join(MANIFEST_FILE).exists() {
        true => Err(unusable("it already holds a backup")),
        false => Ok(()),
    };
    check_no_backup()?;
    if !path.exists() && !is_empty_directory(directory) {
        return Err(unusable("it is not empty"));
    }
    let marker = nofollow_options().write(true).create(true).open(&path).map_err(BackupError::io("create", &path))?;
    marker.try_lock().map_err(|_| unusable("another backup is being written to it"))?;
    // Another backup may have finished before the lock was taken.
    check_no_backup()?;
    let streams = directory.join(STREAMS_DIRECTORY);
    remove_durable(&streams, fs::remove_dir_all).map_err(BackupError::io("delete", &streams))?;
    Ok(marker)
}

/// Makes `path` absolute and resolves its symbolic links. The path need not exist.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    absolute.components().fold(PathBuf::new(), |mut resolved, component| {
        match component {
            Component::ParentDir => _ = resolved.pop(),
            component => resolved.push(component),
        }
        resolved.canonicalize().unwrap_or(resolved)
    })
}
