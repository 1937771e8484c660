//! Fencing during a restore, against a data root that is still running and against concurrent restores.
//!
//! The owner of the live log's table owns the stream. Every other table, and the metadata copy, is taken over in three
//! steps: read it, verify that this restore still owns the live table, then write it conditionally.

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_table::{
    AdvisoryFileLockGuard, CommitOptions, IcebergTable, ObjectStoreClient, OwnerFencingToken, TableError, TableSpec,
    finish_table_deletion,
};

use super::restore::RestoreOptions;
use super::source::find_source;
use crate::MetadataError;
use crate::lifecycle::conflict_retry::retry_on_conflict;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::delete::delete_table_if_owned;
use crate::lifecycle::error::LifecycleError;
use crate::metadata::{MetadataVersion, StreamMetadata};

/// Waits for a running deletion of local tables, and blocks new ones until the returned lock is dropped.
///
/// # Errors
/// Fails if the stream changed since it was `found`, or the lock times out.
pub(crate) async fn lock_out_deletion(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
    found: &StreamMetadata,
) -> Result<Option<AdvisoryFileLockGuard>, LifecycleError> {
    let lock = found.lock_claim(storage.root).await?;
    if lock.is_some() {
        check_unchanged(found, &find_source(storage, options).await?.current.metadata)?;
    }
    Ok(lock)
}

/// Creates the live log's table, which did not exist when the restore read its source.
///
/// # Errors
/// [`MetadataError::Conflict`] if the table was created concurrently.
pub(crate) async fn create_live_table(
    store: &ObjectStoreClient,
    found: &StreamMetadata,
    spec: &TableSpec,
) -> Result<IcebergTable, LifecycleError> {
    match IcebergTable::create(store, spec).await {
        Err(TableError::AlreadyExists { .. }) => Err(conflict(found)),
        made => Ok(made?),
    }
}

/// Fences the previous owner by committing this restore's fencing token to the live log's table.
///
/// If the stream was deleted meanwhile and the table was never used, the table is deleted: its fencing token would
/// block a future stream with the same name.
///
/// # Errors
/// [`MetadataError::Conflict`] if the previous owner has ended the log or deleted the stream.
pub(crate) async fn take_over_live_table(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
    found: &StreamMetadata,
    table: &mut IcebergTable,
    commit: &CommitOptions,
) -> Result<(), LifecycleError> {
    let was_unused = table.issued_through().is_none();
    if !table.take_over(commit).await? {
        return Err(conflict(found));
    }
    // Read the stream metadata again to detect a concurrent migration or retirement. Those commit the metadata first,
    // so the Iceberg table may not show them yet.
    let now = find_source(storage, options).await.map(|origin| origin.current.metadata);
    let is_deleted = match &now {
        Ok(now) => now.stream_id != found.stream_id,
        Err(error) => matches!(error, LifecycleError::MetadataNotFound { .. }),
    };
    if is_deleted
        && was_unused
        && table.snapshot_count() == 0
        && let Err(error) = delete_if_no_data(storage.store, table.location(), commit.owner.as_ref()).await
    {
        tracing::warn!(
            table = table.location(),
            error = %error.coded(),
            help = error.help_text(),
            "cannot delete the empty table of a deleted stream; delete it by hand"
        );
    }
    check_unchanged(found, &now?)
}

/// Deletes a table unless its `data` directory has files. Uncommitted files may belong to a new stream with this name,
/// or to this stream if its metadata was only temporarily invisible.
async fn delete_if_no_data(
    store: &ObjectStoreClient,
    location: &str,
    owner: Option<&OwnerFencingToken>,
) -> Result<(), LifecycleError> {
    let mut data = store.list(&format!("{location}/data"))?;
    if data.next_page().await?.is_empty() {
        delete_table_if_owned(store, location, owner).await?;
    }
    Ok(())
}

fn check_unchanged(found: &StreamMetadata, now: &StreamMetadata) -> Result<(), LifecycleError> {
    if now.stream_id != found.stream_id || found.live_log_ended_in(now) { Err(conflict(found)) } else { Ok(()) }
}

/// Takes over the table of a finished log, which purging and retention will modify later.
pub(crate) async fn take_over_finished_table(
    store: &ObjectStoreClient,
    metadata: &StreamMetadata,
    location: &str,
    commit: &CommitOptions,
) -> Result<(), LifecycleError> {
    retry_on_conflict(|| async {
        let Some(mut table) = IcebergTable::open(store, location).await? else {
            return Ok(finish_table_deletion(store, location).await?);
        };
        check_owns_live_table(store, metadata).await?;
        match table.take_over(commit).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(TableError::OwnerMismatch { .. }) => Err(conflict(metadata)),
            Err(error) => Err(error.into()),
        }
    })
    .await
}

/// Overwrites the metadata copy with the version that the restore committed to the data root.
pub(crate) async fn take_over_metadata_copy(
    storage: DataRootStorageHandles<'_>,
    written: &MetadataVersion,
) -> Result<(), LifecycleError> {
    let metadata_store = storage.metadata_store(&written.metadata.stream);
    retry_on_conflict(|| {
        metadata_store.take_over_copy(written, check_owns_live_table(storage.store, &written.metadata))
    })
    .await
}

async fn check_owns_live_table(store: &ObjectStoreClient, metadata: &StreamMetadata) -> Result<(), LifecycleError> {
    let location = metadata.live_log.table();
    let table = IcebergTable::open(store, &location).await?.ok_or(TableError::NotFound { location })?;
    Ok(table.check_owner(metadata.owner.as_ref())?)
}

fn conflict(metadata: &StreamMetadata) -> LifecycleError {
    MetadataError::Conflict { stream: metadata.stream.clone() }.into()
}
