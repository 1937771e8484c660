//! Writes a backup of a data root, whether or not a broker serves it.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::{Component, Path, PathBuf};

use streamcast_journal::{JournalAccess, JournalRowReader};
use streamcast_sys::{create_dir_durable, failpoint, is_empty_directory, nofollow_options, now_us, remove_durable};

use super::error::BackupError;
use super::format::{BackupProgress, BackupSummary, OmittedStream, STREAMS_DIRECTORY};
use super::manifest::{BackupManifest, MANIFEST_FILE};
use super::stream_copy::{CopyOutcome, StreamCopy};
use crate::TableMaintenanceService;

/// File that exists, and is locked, while a backup is written. A later backup may replace a directory that has it.
const INCOMPLETE_MARKER: &str = "backup.incomplete";

/// Writes a backup of `streams`, or of all streams if it is empty, to `directory`, which must be absolute. Blocks, and
/// takes no lock that a publisher, a subscriber or maintenance waits for.
///
/// Each stream is copied as of one journal commit after the call began. A stream that is deleted meanwhile is left out.
/// The files of the streams in `unreadable` are not touched, and count as damaged. `report` is called after each file,
/// and can cancel the backup.
///
/// # Errors
/// [`BackupError::Partial`] if some streams are damaged; the backup of the others is then complete. Also fails if no
/// stream can be copied, if the directory has other contents or is inside the data root, or on an I/O error. After
/// those failures, and after a crash, the call can be repeated with the same directory.
pub fn write_backup(
    lake: &TableMaintenanceService,
    journal: &dyn JournalAccess,
    directory: &Path,
    mut streams: Vec<String>,
    unreadable: &[OmittedStream],
    report: &mut dyn FnMut(&BackupProgress) -> ControlFlow<()>,
) -> Result<BackupSummary, BackupError> {
    // Read the declarations first. One that is older than its stream is updated at startup.
    let mut registry = journal.registry()?;
    if streams.is_empty() {
        streams.extend(journal.streams()?.into_iter().map(|record| record.name));
    } else if let Some(registry) = &mut registry {
        registry.retain(|declared| streams.contains(&declared.name));
    }
    streams.sort_unstable();
    streams.dedup();
    let reader = JournalRowReader::open(journal.path())?;
    let _lock = claim_directory(directory, lake.root())?;
    failpoint("backup: directory claimed");
    let id = uuid::Uuid::new_v4().to_string();
    let mut manifest = BackupManifest { id, created_us: now_us(), streams: Vec::new(), registry, omitted: Vec::new() };
    let mut progress = BackupProgress { streams: streams.len() as u64, ..BackupProgress::default() };
    for stream in &streams {
        let mut copied = |bytes| {
            progress.bytes += bytes;
            if report(&progress).is_break() { Err(BackupError::Cancelled) } else { Ok(()) }
        };
        let outcome = match unreadable.iter().find(|known| known.stream == *stream) {
            Some(known) => CopyOutcome::Failed(known.reason.clone()),
            None => StreamCopy::new(lake, &reader, directory, stream, &mut copied).run()?,
        };
        match outcome {
            CopyOutcome::Copied(entry) => manifest.streams.push(entry),
            CopyOutcome::Deleted => {}
            CopyOutcome::Failed(reason) => manifest.omitted.push(OmittedStream { stream: stream.clone(), reason }),
        }
        progress.streams_done += 1;
        failpoint("backup: stream copied");
    }
    if manifest.streams.is_empty() && !manifest.omitted.is_empty() {
        return Err(BackupError::NothingCopied { omitted: manifest.omitted });
    }
    if let Some(registry) = &mut manifest.registry {
        // Leave out the declarations of streams that are damaged, or were deleted meanwhile.
        let is_copied = |name: &String| manifest.streams.binary_search_by(|entry| entry.name.cmp(name)).is_ok();
        registry.retain(|declared| declared.stream_id.is_none() || is_copied(&declared.name));
    }
    manifest.write(directory)?;
    let marker = directory.join(INCOMPLETE_MARKER);
    remove_durable(&marker, fs::remove_file).map_err(BackupError::io("delete", &marker))?;
    manifest.check_not_partial(directory)?;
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
