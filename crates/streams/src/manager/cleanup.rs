//! Garbage collection of deleted streams. A stream's directory is first moved to the trash, which frees its name, and
//! removed later. The deletion is committed to the journal before any file is touched, so every step can be retried
//! after a crash or on a full disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use streamcast_config::BrokerConfig;
use streamcast_journal::{DeletedStream, Journal, JournalAccess};
use streamcast_lake::{
    CATALOG_FILE, MaintenanceError, MetadataError, MetadataStore, ParquetFileCatalog, StreamDeletionRequest,
    TABLE_SUBDIRS, TableLocations as _, TableMaintenanceService, check_stream_directory_owner, delete_published_data,
    file_uri_to_path, vacate_stream_directory,
};
use streamcast_proto::{DiagnosticDisplayExt as _, TRASH_DIRECTORY};
use streamcast_store::{ObjectStoreClient, StoreConfig, join_uri};
use streamcast_sys::{block_on, ignore_not_found, may_exist, now_us, remove_durable, sync_directory};
use streamcast_table::StreamMetadata;

use super::probe::{OPEN_PROBE_TIMEOUT, check_responsive};
use crate::error::ServiceError;

/// Temporary name that a deleted stream's directory gets in the trash directory while its files are being removed.
const REMOVING_DIR: &str = ".doomed";

/// The trash directory of a deleted stream: `<root>/.deleted/<stream id>`.
pub(crate) fn trash(root: &Path, deleted: &DeletedStream) -> PathBuf {
    root.join(TRASH_DIRECTORY).join(&deleted.stream_id)
}

/// Makes the name of a deleted stream reusable: removes the stream from the file catalog and moves its directory to the
/// trash. If the journal already has a new stream of the same name (`is_recorded`), the catalog is left alone.
pub(crate) fn vacate_name<'a>(
    root: &Path,
    catalog: &ParquetFileCatalog,
    deletions: impl IntoIterator<Item = &'a DeletedStream>,
    is_recorded: bool,
) -> Result<(), ServiceError> {
    let deletions: Vec<_> = deletions.into_iter().collect();
    if !is_recorded {
        deletions.iter().try_for_each(|deleted| remove_from_catalog(catalog, deleted))?;
    }
    move_to_trash(root, deletions, is_recorded)
}

/// Removes a deleted stream's logs from the file catalog. They are matched by stream id, because after a restore of an
/// older journal the catalog may also hold logs of a newer stream with the same name.
pub(crate) fn remove_from_catalog(catalog: &ParquetFileCatalog, deleted: &DeletedStream) -> Result<(), ServiceError> {
    for log in catalog.logs_of(&deleted.name, &deleted.stream_id) {
        catalog.remove_log(log.id).map_err(MaintenanceError::from)?;
    }
    Ok(())
}

/// The record of deleting, at this time, the stream with this journal id, UUID and name.
pub(crate) fn tombstone(stream: u32, stream_id: &str, name: &str) -> DeletedStream {
    DeletedStream {
        stream_id: stream_id.to_owned(),
        stream,
        name: name.to_owned(),
        deleted_us: now_us(),
        purged_us: None,
    }
}

/// Removes everything that a deleted stream has stored outside the journal. `lock_name` keeps a stream of the same name
/// from being created while its guard lives; it is not held while tables are deleted.
///
/// # Errors
/// Fails on an I/O error; the call can be repeated.
pub(crate) fn remove_storage<Guard>(
    lake: &TableMaintenanceService,
    journal: &impl JournalAccess,
    deleted: &DeletedStream,
    lock_name: impl Fn() -> Result<Guard, ServiceError>,
) -> Result<(), ServiceError> {
    let (root, name) = (lake.root(), deleted.name.as_str());
    lake.wait_until_replicated()?;
    let name_lock = lock_name()?;
    lake.ensure_deletion_taken_over(deleted)?;
    move_to_trash(root, &journal.deletions_of(name)?, journal.record(name)?.is_some())?;
    drop(name_lock);
    let trash = trash(root, deleted);
    let target = StreamDeletionRequest { stream: name, stream_id: &deleted.stream_id, trash_dir: &trash, root };
    lake.block_on(delete_published_data(lake.store(), &target))?;
    remove_trash(&trash, name).map_err(|source| MetadataError::Io { action: "delete", path: trash.clone(), source })?;
    // Remove the deleted stream from the file catalog too, because per-file minimum and maximum column values are user
    // data. Do this last: on a full disk it needs the space freed by deleting the files.
    let name_lock = lock_name()?;
    if journal.record(name)?.is_none() {
        remove_from_catalog(lake.catalog(), deleted)?;
    }
    drop(name_lock);
    match lake.catalog().truncate_wal().map_err(MaintenanceError::from)? {
        true => Ok(()),
        false => Err(ServiceError::PurgeBlocked { database: CATALOG_FILE }),
    }
}

/// Fails if a deleted stream called `name` may still have Iceberg tables under the URI prefix `published`, where a new
/// stream would put its own.
pub(crate) fn check_location_free(
    root: &Path,
    deletions: &[DeletedStream],
    name: &str,
    published: Option<&str>,
) -> Result<(), ServiceError> {
    if published.is_some_and(|published| deletions.iter().any(|deleted| may_have_tables_at(root, deleted, published))) {
        return Err(ServiceError::DeletionPending { name: name.to_owned() });
    }
    Ok(())
}

/// The deleted streams called `name` whose files have not been purged yet.
pub(crate) fn unfinished(journal: &impl JournalAccess, name: &str) -> Result<Vec<DeletedStream>, ServiceError> {
    Ok(journal.deletions_of(name)?.into_iter().filter(|deleted| deleted.purged_us.is_none()).collect())
}

/// Whether a deleted stream may still have Iceberg tables under the URI prefix `published`. Cleanup deletes the stream
/// metadata last, so the metadata lists every table that may remain.
fn may_have_tables_at(root: &Path, deleted: &DeletedStream, published: &str) -> bool {
    let (trash, location) = (trash(root, deleted), join_uri(published, &deleted.name));
    deleted.purged_us.is_none()
        && match MetadataStore::read_local_if_valid(&trash, &deleted.name) {
            Ok(Some(metadata)) => {
                metadata.tables().any(|(prefix, _)| prefix == location) || contains_new_table(&metadata, published)
            }
            Ok(None) => may_exist(&trash.join(&deleted.name)),
            Err(_) => true,
        }
}

/// Whether the unfinished cleanup of a deleted stream prevents a new stream of the same name from using the URI prefix
/// `published`, even if it looks empty. Cleanup would delete the new table, or is waiting for that location to be
/// mounted.
pub(crate) fn blocks_location(root: &Path, deleted: &DeletedStream, published: &str) -> bool {
    let Ok(Some(metadata)) = MetadataStore::read_local_if_valid(&trash(root, deleted), &deleted.name) else {
        return false;
    };
    let location = join_uri(published, &deleted.name);
    let same_location = metadata.has_copy(root) && metadata.tables().any(|(prefix, _)| prefix == location);
    contains_new_table(&metadata, published)
        || same_location && file_uri_to_path(&location).is_some_and(|directory| !may_exist(&directory))
}

/// Whether a new stream's table under the URI prefix `published` would lie inside a table of a deleted stream, and so
/// be deleted with it. This happens for a stream called `data` with the locations `PREFIX` and `PREFIX/data`.
fn contains_new_table(metadata: &StreamMetadata, published: &str) -> bool {
    let next = Path::new(published).join(&metadata.stream).join(&metadata.stream);
    let is_in = |table: PathBuf| TABLE_SUBDIRS.iter().any(|part| next.starts_with(table.join(part)));
    metadata.tables().any(|(prefix, log)| is_in(Path::new(prefix).join(log)))
}

/// At startup, makes the names of all deleted streams reusable (see `vacate_name`). A failure is fatal only for names
/// that `config` declares; others are logged.
pub fn vacate_all_names(
    config: &BrokerConfig,
    lake: &TableMaintenanceService,
    journal: &Journal,
    deletions: &[DeletedStream],
) -> Result<(), ServiceError> {
    let mut by_name: BTreeMap<&str, Vec<&DeletedStream>> = BTreeMap::new();
    for deleted in deletions {
        by_name.entry(&deleted.name).or_default().push(deleted);
    }
    for (name, same) in by_name {
        let cleared = vacate_name(lake.root(), lake.catalog(), same, journal.record(name).is_some());
        // A configured stream whose directory hangs has failed already, and its next start moves the files.
        let hangs = matches!(cleared, Err(ServiceError::DirectoryUnresponsive { .. }));
        if !hangs && config.streams.iter().any(|declared| declared.name == name) {
            cleared?;
        } else if let Err(error) = cleared {
            tracing::warn!(error = %error.coded(), stream = name, "cannot move the files of a deleted stream to the trash");
        }
    }
    Ok(())
}

/// Lists the streams that have metadata in the data root but are unknown to the journal, each with the path of that
/// metadata. The directory is the only trace of a stream whose creation was lost with the WAL.
pub(crate) fn orphaned_streams(journal: &Journal, deletions: &[DeletedStream]) -> Vec<(String, PathBuf)> {
    let names =
        journal.root().read_dir().into_iter().flatten().filter_map(|home| home.ok()?.file_name().into_string().ok());
    let orphan = |stream: String| {
        check_responsive(journal.root(), &stream, None, OPEN_PROBE_TIMEOUT).ok()?;
        let found = MetadataStore::read_local(journal.root(), &stream).ok()??;
        let is_deleted = deletions.iter().any(|deleted| deleted.stream_id == found.metadata.stream_id);
        (!is_deleted).then(|| (stream, found.source.into()))
    };
    names.filter(|name| journal.record(name).is_none()).filter_map(orphan).collect()
}

/// Warns of each of the `orphaned_streams`.
pub fn warn_of_orphaned_streams(journal: &Journal, deletions: &[DeletedStream]) {
    for (stream, path) in orphaned_streams(journal, deletions) {
        let error = MetadataError::NotInJournal { stream, path };
        tracing::warn!(error = %error.coded(), help = error.help_text(), "not serving a stream that the journal does not know; if journal.db-wal was lost, so were its unsealed rows");
    }
}

/// Moves the directory of a deleted stream to the trash directory, unless it already belongs to a newer stream of the
/// same name. In a running broker the caller holds the lock on the stream's name.
///
/// # Errors
/// Fails on I/O errors, and if the directory holds tables owned by another data root.
pub(crate) fn move_to_trash<'a>(
    root: &Path,
    deletions: impl IntoIterator<Item = &'a DeletedStream>,
    is_recorded: bool,
) -> Result<(), ServiceError> {
    let mut unfinished = deletions.into_iter().filter(|deleted| deleted.purged_us.is_none()).peekable();
    let Some(&DeletedStream { name, .. }) = unfinished.peek() else { return Ok(()) };
    check_responsive(root, name, None, OPEN_PROBE_TIMEOUT)?;
    let owner = match MetadataStore::read_local_if_valid(root, name) {
        Ok(Some(metadata)) => unfinished.find(|deleted| deleted.stream_id == metadata.stream_id),
        // No valid stream metadata says which stream owns the directory, so assume the most recently deleted stream of
        // this name: the directories of earlier ones were moved to the trash before the name was reused.
        _ => unfinished.max_by_key(|deleted| deleted.stream).filter(|_| !is_recorded),
    };
    let Some(trash) = owner.map(|deleted| trash(root, deleted)).filter(|trash| !trash.join(name).exists()) else {
        return Ok(());
    };
    let failed = |source| MetadataError::Io { action: "move", path: root.join(name), source };
    if may_exist(&root.join(name)) && !root.join(name).is_file() {
        // Do not move Iceberg tables to the trash if another broker's data root has taken them over with `restore`. The
        // ownership check reads only local files, so it needs no S3 settings.
        block_on(check_stream_directory_owner(&ObjectStoreClient::new(StoreConfig::default()), root, name))
            .map_err(failed)??;
    }
    Ok(vacate_stream_directory(root, name, &trash).map_err(failed)?)
}

/// Durably removes a deleted stream's directory from the trash, where [`move_to_trash`] put it.
pub(crate) fn remove_trash(trash: &Path, name: &str) -> io::Result<()> {
    // Rename the deleted stream's directory before removing its files, so that its metadata disappears atomically.
    // After a crash, partly deleted metadata would look corrupt to every retry.
    let removing = trash.join(REMOVING_DIR);
    ignore_not_found(fs::remove_dir_all(&removing))?;
    ignore_not_found(fs::rename(trash.join(name), &removing).and_then(|()| sync_directory(trash)))?;
    remove_durable(trash, fs::remove_dir_all)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn directory_without_metadata_belongs_to_latest_deletion() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("t/t/data")).expect("made");
        let deleted = |stream: u32| DeletedStream {
            stream_id: stream.to_string(),
            stream,
            name: "t".to_owned(),
            deleted_us: 1,
            purged_us: None,
        };
        move_to_trash(root.path(), &[deleted(1), deleted(3), deleted(2)], false).expect("moved");
        assert!(trash(root.path(), &deleted(3)).join("t/t/data").is_dir());
    }

    #[test]
    fn metadata_is_renamed_before_it_is_deleted() {
        let root = tempfile::tempdir().expect("a directory");
        let (trash, versions) = (root.path().join("id"), root.path().join("id/t/t.metadata"));
        for directory in [&versions, &trash.join(REMOVING_DIR).join("of an earlier attempt")] {
            fs::create_dir_all(directory).expect("made");
        }
        let hint = fs::File::create(versions.join("version-hint.text")).expect("made");
        remove_trash(&trash, "t").expect("removed");
        assert!(!trash.exists());
        let last_seen = fs::read_link(format!("/proc/self/fd/{}", hint.as_raw_fd())).expect("it is open");
        assert!(!last_seen.to_string_lossy().contains("/id/t/"), "{}", last_seen.display());
        remove_trash(&trash, "t").expect("nothing is left");
    }
}
