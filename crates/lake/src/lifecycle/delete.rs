//! Deletes the Iceberg tables and the metadata copy of a deleted stream.

use std::path::Path;

use streamcast_sys::{failpoint, may_exist, now_us};
use streamcast_table::{
    IcebergTable, ObjectStoreClient, OwnerFencingToken, delete_stray_data_files, delete_table, is_missing_path,
    local_uri,
};

use super::error::LifecycleError;
use super::finish_log::mark_table_retired;
use crate::MetadataError;
use crate::metadata::{
    MetadataStore, PublisherFiles, StreamMetadata, file_uri_to_path, is_inside, is_inside_log_dir, join_uri, log_number,
};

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
    let _claim = metadata.lock_claim(deleted.root).await?;
    let is_claimed_by_other = metadata.is_claimed_by_other(deleted.root)?;
    let (mut owned, mut owns_all) = (Vec::new(), true);
    for (prefix, log) in metadata.tables() {
        // Do not delete tables that were inside the deleted stream's log directories. They were removed with those
        // directories, and a new stream may use the same paths by now.
        let is_missing = || file_uri_to_path(prefix).is_some_and(|path| !may_exist(&path));
        let moved = is_inside_log_dir(&format!("{prefix}/{log}"), deleted.root, deleted.stream)
            || is_inside(prefix, deleted.root, deleted.stream) && is_missing();
        if moved || is_claimed_by_other || metadata.is_in_other_data_root(prefix, deleted.root) {
            continue;
        }
        if belongs_to_successor_stream(store, metadata, prefix, log).await? {
            continue;
        }
        if metadata_store.owns_prefix(prefix, metadata).await? {
            owned.push(join_uri(prefix, log));
        } else {
            owns_all = false;
        }
    }
    let owns_live_table = owned.contains(&metadata.live_log.table());
    if metadata.has_copy(deleted.root) && owns_live_table && !block_restores(store, metadata).await? {
        let published = metadata.live_log.published.as_deref();
        tracing::warn!(
            stream = deleted.stream,
            published,
            help = "Finish the restore, then delete the stream in the new data root.",
            "a restore has started to take over the tables, so they are not deleted"
        );
        return Ok(());
    }
    for location in owned {
        owns_all &= delete_table_if_owned(store, &location, metadata.owner.as_ref()).await?;
        failpoint("delete: table deleted");
    }
    if owns_all && owns_live_table {
        PublisherFiles::of(store, metadata).delete().await?;
    }
    // Write the tombstone before removing the metadata copy, which has fenced former owners until now.
    if owns_all && !is_claimed_by_other && metadata.has_copy(deleted.root) {
        metadata_store.write_tombstone(metadata).await?;
    }
    for (prefix, _) in metadata.tables() {
        metadata_store.remove_bucket_copy(prefix, metadata).await?;
    }
    if owns_all {
        metadata.release_claim(|claimant| claimant == metadata.stream_id)?;
    }
    Ok(())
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
    Ok(IcebergTable::open_partial(store, &location).await?.is_none_or(|table| table.check_owner(None).is_ok()))
}

/// Blocks concurrent restores of a stream being deleted, by marking its last Iceberg table as retired: a restore takes
/// over that table first and rejects a marked one. Returns false if a restore has already taken over or revived the
/// stream.
async fn block_restores(store: &ObjectStoreClient, metadata: &StreamMetadata) -> Result<bool, LifecycleError> {
    let (live, owner) = (&metadata.live_log, metadata.owner.as_ref());
    let name = metadata.next_log_name().ok().filter(|_| metadata.retirement.is_some());
    let next = match live.published.as_deref().zip(name) {
        Some((published, name)) => IcebergTable::open_partial(store, &join_uri(published, &name)).await?,
        None => None,
    };
    let is_revived = next.as_ref().is_some_and(|next| next.check_owner(owner).is_err());
    if is_revived || !mark_table_if_owned(store, &live.table(), owner).await? {
        return Ok(false);
    }
    // An interrupted restore may have created an empty table for the next log. Delete it, or it would block a schema
    // migration of a future stream with the same name.
    let Some(next) = next.filter(|next| next.snapshot_count() == 0) else { return Ok(true) };
    delete_table_if_owned(store, next.location(), owner).await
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
