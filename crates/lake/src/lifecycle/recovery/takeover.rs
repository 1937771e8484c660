//! Fencing during a restore, against a data root that is still running and against concurrent restores.
//!
//! The restore first takes the next epoch in the ownership record. It then writes that epoch to each table and to the
//! metadata copy, which rejects commits of the previous owner that are already under way.

use std::fs::File;
use std::path::Path;

use streamcast_journal::{ROOT_LOCK_FILE, end_offset_if_closed};
use streamcast_store::ObjectStoreClient;
use streamcast_sys::now_us;
use streamcast_table::{CommitOptions, IcebergTable, OwnerFencingToken, StreamMetadata, finish_table_deletion};

use super::restore::RestoreOptions;
use super::source::{RestoreSource, find_source};
use crate::lifecycle::conflict_retry::retry_on_conflict;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::error::LifecycleError;
use crate::metadata::file_uri_to_path;
use crate::ownership::protocol::Takeover;
use crate::ownership::{OwnershipRecord, OwnershipState, RESTORE_OFFSET_GAP, root_identity, this_root, unrecorded_gap};
use crate::{MetadataError, TableLocations as _};

/// Takes the next epoch of the stream `source`, and returns the new ownership record. `known_end` is the offset after
/// the last one that its tables and holes show, and `table_owner` is the token in its live table.
///
/// # Errors
/// [`MetadataError::NotReleased`], [`MetadataError::Conflict`] if the record changed since it was read, or a write
/// error.
pub(crate) async fn take_epoch(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
    source: &RestoreSource,
    (known_end, table_owner): (i64, Option<OwnerFencingToken>),
    begins_log: bool,
) -> Result<OwnershipRecord, LifecycleError> {
    let (metadata, record) = (&source.current.metadata, source.ownership.as_ref());
    let tokens = [metadata.owner.as_ref(), table_owner.as_ref(), record.map(|record| &record.owner)];
    let owner = tokens.into_iter().flatten().reduce(|one, other| if other.supersedes(one) { other } else { one });
    let this = this_root(storage.root)?;
    let stopped_root = owner.and_then(|owner| lock_if_stopped_at(metadata, owner, known_end));
    // The Python server keeps no record, and `--table-only` has a warning of its own.
    let is_unrecorded = record.is_none() && metadata.owner.is_none();
    let force = options.take_over || stopped_root.is_some() || is_unrecorded;
    if let Some(owner) = owner.filter(|_| record.is_none() && !force) {
        return Err(MetadataError::NotReleased { stream: metadata.stream.clone(), owner: owner.to_string() }.into());
    }
    let is_copy = record.is_some_and(|record| record.is_copy);
    let gap = if stopped_root.is_some() || is_unrecorded && begins_log {
        0
    } else if is_copy {
        unrecorded_gap(0, now_us())
    } else {
        RESTORE_OFFSET_GAP
    };
    let takeover = Takeover {
        stream: &metadata.stream,
        stream_id: &metadata.stream_id,
        known_epoch: owner.map_or(0, |owner| owner.epoch).max(1),
        known_end,
        gap,
        trusts_release: !is_copy,
        force,
        state: if metadata.has_external_record(storage.root) {
            OwnershipState::Released
        } else {
            OwnershipState::Active
        },
    };
    let metadata_store = storage.metadata_store(&metadata.stream);
    metadata_store.record_location(metadata).await?;
    Ok(takeover.commit(&metadata_store.ownership(metadata)?, &this, record).await?)
}

/// Checks whether the tables are inside the data root of `owner`, and that root was stopped gracefully with `end` as the
/// stream's next offset. Such an owner releases its streams by closing its journal, without a write per stream. Returns
/// a lock that keeps its broker from starting.
fn lock_if_stopped_at(metadata: &StreamMetadata, owner: &OwnerFencingToken, end: i64) -> Option<File> {
    let directory = file_uri_to_path(&metadata.ownership_prefix())?;
    let root = directory.ancestors().find(|above| root_identity(above).is_ok_and(|it| it == owner.holder));
    let root: &Path = root.filter(|root| !owner.holder.is_empty() && !metadata.has_external_record(root))?;
    let lock = File::open(root.join(ROOT_LOCK_FILE)).ok().filter(|lock| lock.try_lock().is_ok())?;
    (end_offset_if_closed(root, &metadata.stream, &metadata.stream_id) == Some(end)).then_some(lock)
}

/// Writes the new epoch to the live log's table.
///
/// # Errors
/// [`MetadataError::Conflict`] if the previous owner has ended the log since the stream was `found`.
pub(crate) async fn take_over_live_table(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
    found: &StreamMetadata,
    table: &mut IcebergTable,
    commit: &CommitOptions,
) -> Result<(), LifecycleError> {
    let is_live = table.take_over(commit).await?;
    // Read the stream metadata again to detect a concurrent migration or retirement. Those commit the metadata first,
    // so the Iceberg table may not show them yet.
    let now = find_source(storage, options).await?.current.metadata;
    if is_live && now.stream_id == found.stream_id && !found.live_log_ended_in(&now) {
        Ok(())
    } else {
        Err(conflict(found))
    }
}

/// Writes the new epoch to the table of a finished log, which purging and retention will modify later.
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
        table.take_over(commit).await?.then_some(()).ok_or_else(|| conflict(metadata))
    })
    .await
}

fn conflict(metadata: &StreamMetadata) -> LifecycleError {
    MetadataError::Conflict { stream: metadata.stream.clone() }.into()
}
