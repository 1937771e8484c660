//! Deletes the Iceberg tables and the metadata copy of a deleted stream.

use std::path::Path;

use streamcast_store::{ObjectStoreClient, is_missing_path, join_uri, local_uri};
use streamcast_sys::{failpoint, may_exist, now_us};
use streamcast_table::{
    IcebergTable, OwnerFencingToken, StreamMetadata, delete_stray_data_files, delete_table, log_number,
};

use super::error::LifecycleError;
use super::finish_log::mark_table_retired;
use crate::metadata::{
    MetadataStore, PublisherFiles, file_uri_to_path, ignore_corrupt_metadata, is_inside, is_inside_log_dir,
};
use crate::ownership::{OwnershipRecord, OwnershipState, OwnershipStore as _};
use crate::{MetadataError, TableLocations as _};

/// Identifies a deleted stream whose published data is still to be removed.
#[derive(Debug, Clone, Copy)]
pub struct StreamDeletionRequest<'a> {
    /// Name of the stream. A new stream may be using it already.
    pub stream: &'a str,
    /// UUID of the deleted stream.
    pub stream_id: &'a str,
    /// Directory that now holds the stream's metadata, in `<trash_dir>/<stream>`.
    pub trash_dir: &'a Path,
    /// Data root that contained the stream.
    pub root: &'a Path,
}

/// Checks that a stream can be deleted: its metadata is readable, and no table in its directory has another owner.
///
/// # Errors
/// Those of [`check_stream_directory_owner`], or missing or corrupt metadata.
pub async fn check_stream_deletable(
    store: &ObjectStoreClient,
    root: &Path,
    stream: &str,
) -> Result<(), LifecycleError> {
    let metadata_store = MetadataStore::new(root, stream, None);
    let current =
        metadata_store.current_or_plain().await?.ok_or_else(|| MetadataError::Missing { path: root.join(stream) })?;
    check_own_tables(store, root, stream, &current.metadata).await
}

/// Fails if the stream's directory contains a table that another data root took over by restoring the stream. Passes if
/// the metadata is missing or corrupt.
///
/// # Errors
/// Those of [`IcebergTable::check_owner_at`], or an I/O error.
pub async fn check_stream_directory_owner(
    store: &ObjectStoreClient,
    root: &Path,
    stream: &str,
) -> Result<(), LifecycleError> {
    let Some(metadata) = MetadataStore::read_local_if_valid(root, stream)? else { return Ok(()) };
    check_own_tables(store, root, stream, &metadata).await
}

async fn check_own_tables(
    store: &ObjectStoreClient,
    root: &Path,
    stream: &str,
    metadata: &StreamMetadata,
) -> Result<(), LifecycleError> {
    let inside = metadata.tables().filter(|(prefix, _)| is_inside(prefix, root, stream));
    // Also check tables that the stream metadata does not list: a data root that restored the stream may have created
    // further logs in the same directory.
    for path in inside.filter_map(|(prefix, _)| file_uri_to_path(prefix)) {
        let entries = match path.read_dir().and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Err(error) if is_missing_path(&error) => continue,
            entries => entries.map_err(|source| MetadataError::Io { action: "list", path, source })?,
        };
        // Only look at log directories; other entries, such as `lost+found`, may be unreadable.
        for entry in entries.iter().filter(|entry| log_number(stream, &entry.file_name().to_string_lossy()).is_some()) {
            IcebergTable::check_owner_at(store, &local_uri(&entry.path()), metadata.owner.as_ref()).await?;
        }
    }
    Ok(())
}

/// Deletes the stream's tables outside its log directories, then its metadata copy. An interrupted call can be
/// repeated.
///
/// Data that belongs to another `stream_id`, or to a data root that has restored the stream, is left untouched.
///
/// # Errors
/// Fails on an I/O or object store error. Completed deletions are not undone.
pub async fn delete_published_data(
    store: &ObjectStoreClient,
    deleted: &StreamDeletionRequest<'_>,
) -> Result<(), LifecycleError> {
    let metadata_store =
        MetadataStore::new(deleted.trash_dir, deleted.stream, Some(std::sync::Arc::new(store.clone())));
    let Some(current) = metadata_store.current_or_plain().await? else { return Ok(()) };
    let metadata = &current.metadata;
    if metadata.stream_id != deleted.stream_id {
        return Ok(());
    }
    metadata.require_directory(store);
    let is_external = metadata.has_external_record(deleted.root);
    if is_external {
        store.check_available(&metadata.live_log.table())?;
        if let Some(owner) = mark_deleted(&metadata_store, metadata).await? {
            tracing::info!(
                stream = deleted.stream,
                owner,
                "keeping the tables of a deleted stream, which has a new owner"
            );
            return Ok(());
        }
    }
    for (prefix, log) in metadata.tables() {
        // Do not delete tables that were inside the deleted stream's log directories. They were removed with those
        // directories, and a new stream may use the same paths by now.
        let is_missing = || file_uri_to_path(prefix).is_some_and(|path| !may_exist(&path));
        let moved = is_inside_log_dir(&format!("{prefix}/{log}"), deleted.root, deleted.stream)
            || is_inside(prefix, deleted.root, deleted.stream) && is_missing();
        if moved
            || metadata.is_in_other_data_root(prefix, deleted.root)
            || belongs_to_successor_stream(store, metadata, prefix, log).await?
        {
            continue;
        }
        let is_own = delete_table_if_owned(store, &join_uri(prefix, log), metadata.owner.as_ref()).await?;
        failpoint("delete: table deleted");
        if is_own && log == metadata.live_log.name {
            PublisherFiles::of(store, metadata).delete().await?;
        }
    }
    if is_external {
        metadata_store.remove_copy(metadata).await?;
        // The record of a stream that has had other owners stays, to keep them fenced.
        if !metadata.owner.as_ref().is_some_and(OwnerFencingToken::is_successor) {
            metadata_store.ownership(metadata)?.delete().await?;
        }
    }
    Ok(())
}

/// Marks the stream as deleted in its ownership record, which a restore then refuses. If another data root or stream
/// owns the location, returns its description instead.
async fn mark_deleted(
    metadata_store: &MetadataStore,
    metadata: &StreamMetadata,
) -> Result<Option<String>, LifecycleError> {
    let (file, id, ours) = (metadata_store.ownership(metadata)?, &metadata.stream_id, metadata.owner.as_ref());
    match file.read().await? {
        Some(record) if record.fences(id, ours) => Ok(Some(record.describe(id))),
        Some(record) if record.state == OwnershipState::Deleted => Ok(None),
        Some(record) => {
            let state = OwnershipState::Deleted;
            let new = OwnershipRecord::after(Some(&record), (id, &record.owner), record.issued_through, state);
            let conflict = || MetadataError::Conflict { stream: metadata.stream.clone() }.into();
            file.swap(Some(&record), &new).await?.then_some(None).ok_or_else(conflict)
        }
        // An earlier release wrote no record. Its metadata copy names the owner.
        None => {
            let copy = ignore_corrupt_metadata(metadata_store.read_copy(metadata).await)?.map(|copy| copy.metadata);
            let is_other = |copy: &StreamMetadata| {
                copy.stream_id != *id || !OwnerFencingToken::permits_write(copy.owner.as_ref(), ours)
            };
            Ok(copy.filter(is_other).map(|copy| copy.owner.unwrap_or_default().to_string()))
        }
    }
}

/// Whether the table location of `log` has been reused by a newer stream with the same name, in the data root that this
/// stream was restored from.
///
/// A `--table-only` restore also changes the stream's UUID, but is recognized by the fencing token on its table.
pub(crate) async fn belongs_to_successor_stream(
    store: &ObjectStoreClient,
    metadata: &StreamMetadata,
    prefix: &str,
    log: &str,
) -> Result<bool, LifecycleError> {
    if !metadata.is_referenced_by_other_stream(prefix, log)? {
        return Ok(false);
    }
    let location = format!("{prefix}/{log}");
    Ok(IcebergTable::open_partial(store, &location)
        .await?
        .and_then(|table| table.owner())
        .is_none_or(|it| !it.is_successor()))
}

/// Deletes a table. Returns false, and keeps the table, if it has another owner.
pub(crate) async fn delete_table_if_owned(
    store: &ObjectStoreClient,
    location: &str,
    owner: Option<&OwnerFencingToken>,
) -> Result<bool, LifecycleError> {
    let is_own = mark_table_if_owned(store, location, owner).await?;
    if is_own {
        delete_table(store, location, false).await?;
    }
    Ok(is_own)
}

/// Marks an Iceberg table as retired, which is a precondition for deleting it. Returns false if another data root owns
/// the table.
async fn mark_table_if_owned(
    store: &ObjectStoreClient,
    location: &str,
    owner: Option<&OwnerFencingToken>,
) -> Result<bool, LifecycleError> {
    match IcebergTable::open_partial(store, location).await? {
        Some(table) if table.check_owner(owner).is_err() => return Ok(false),
        // Recreate the table's Iceberg version hint file first: an interrupted deletion may have removed it, and the
        // table cannot be marked as retired without it.
        Some(table) if table.retired().is_none() => {
            table.restore_hint().await?;
            mark_table_retired(store, location, owner, 0, now_us()).await?;
        }
        Some(_) => {}
        // No Iceberg table exists, so delete any data files that were uploaded before it could be created.
        None => delete_stray_data_files(store, location).await?,
    }
    Ok(true)
}
