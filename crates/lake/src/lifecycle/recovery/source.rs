//! Finds the source of a restore: the metadata at the given prefix, its copy next to the tables, or a table without
//! metadata.

use std::path::Path;

use streamcast_store::{ObjectStoreClient, is_same_directory, join_uri};
use streamcast_table::{IcebergTable, OffsetHolesFile, StreamMetadata};

use super::restore::RestoreOptions;
use super::roll_forward::live_log_from_table;
use crate::TableLocations as _;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::error::LifecycleError;
use crate::metadata::{
    MetadataError, MetadataStore, MetadataVersion, file_uri_to_path, ignore_corrupt_metadata, is_inside,
};
use crate::ownership::{OwnershipRecord, OwnershipState, OwnershipStore as _};

/// Returns the two prefixes at which the stream may be: `<published>/<stream>` and `<published>`.
pub(crate) fn candidate_prefixes(options: &RestoreOptions<'_>) -> [String; 2] {
    let prefix = options.published.trim_end_matches('/');
    [format!("{prefix}/{}", options.stream), prefix.to_owned()]
}

/// Metadata and holes from which a stream is restored.
pub(crate) struct RestoreSource {
    /// Newest metadata version found.
    pub current: MetadataVersion,
    /// Newest `holes.json` found.
    pub holes: OffsetHolesFile,
    /// Ownership record beside the tables, read before them.
    pub ownership: Option<OwnershipRecord>,
    /// Whether the metadata was derived from the Iceberg table, because none was found.
    pub from_table_only: bool,
}

/// Finds the stream at the location in `options`.
///
/// # Errors
/// Fails if it has a table that is neither in that location nor in this data root, or its record names another stream.
pub(crate) async fn find_source(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
) -> Result<RestoreSource, LifecycleError> {
    let (metadata_store, stream) = (storage.metadata_store(options.stream), options.stream.to_owned());
    let found = read_source_metadata(&metadata_store, options).await?;
    let (is_copy, from_table_only) = (found.as_ref().is_some_and(|(_, is_copy)| *is_copy), found.is_none());
    let mut current = match found {
        Some((found, _)) => found,
        None => metadata_from_table(storage.store, options).await?,
    };
    check_tables_given(storage.root, options, &current.metadata)?;
    current.metadata.require_directory(storage.store);
    storage.store.check_available(&current.metadata.live_log.table())?;
    let ownership = metadata_store.ownership(&current.metadata)?.read().await?;
    match &ownership {
        Some(record) if record.state == OwnershipState::Deleted => {
            return Err(MetadataError::Fenced { stream, owner: record.describe(&current.metadata.stream_id) }.into());
        }
        Some(record) if record.stream_id != current.metadata.stream_id && !from_table_only => {
            return Err(LifecycleError::StreamReplaced { stream, published: current.metadata.ownership_prefix() });
        }
        _ => {}
    }
    // With `--table-only`, ignore a corrupt `holes.json` (the list of erased offsets) if it is only the copy stored
    // next to the tables. Corruption of the primary file still fails the restore.
    let holes = if from_table_only { Ok(None) } else { metadata_store.read_holes(&current).await };
    let mut holes =
        if is_copy && options.table_only { ignore_corrupt_metadata(holes)? } else { holes? }.unwrap_or_default();
    // Tables inside a data root have no metadata copy. After a restore their owner has the current metadata.
    let owner_root = ownership.as_ref().map(|record| Path::new(&record.owner.data_root));
    if let Some(root) = owner_root.filter(|root| !current.metadata.has_copy(storage.root) && root.is_absolute())
        && let Ok(Some(newer)) = MetadataStore::read_local(root, options.stream)
        && newer.metadata.stream_id == current.metadata.stream_id
        && newer.metadata.owner.as_ref().map(|owner| owner.epoch) == ownership.as_ref().map(|it| it.owner.epoch)
    {
        check_tables_given(storage.root, options, &newer.metadata)?;
        holes = metadata_store.read_holes(&newer).await?.filter(|newer| newer.end() > holes.end()).unwrap_or(holes);
        current = newer;
    }
    Ok(RestoreSource { current, holes, ownership, from_table_only })
}

/// Checks that each of the stream's tables is in the location in `options` or in the stream's directory in `root`. A
/// restore writes to all of them, and the metadata in a copied directory names the original's tables.
fn check_tables_given(
    root: &Path,
    options: &RestoreOptions<'_>,
    metadata: &StreamMetadata,
) -> Result<(), LifecycleError> {
    let given = options.published.trim_end_matches('/');
    let is_given = |prefix: &str| match file_uri_to_path(given) {
        Some(directory) => is_inside(prefix, &directory, "") || is_inside(prefix, root, options.stream),
        None => prefix.strip_prefix(given).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
    };
    match metadata.tables().find(|(prefix, _)| !is_given(prefix)) {
        Some((prefix, log)) => Err(elsewhere(options, join_uri(prefix, log))),
        None => Ok(()),
    }
}

fn elsewhere(options: &RestoreOptions<'_>, table: String) -> LifecycleError {
    LifecycleError::TableElsewhere { published: options.published.to_owned(), table }
}

/// Reads the stream metadata at the prefix to restore from. The returned flag is true if it is the secondary copy in a
/// local table directory.
async fn read_source_metadata(
    metadata_store: &MetadataStore,
    options: &RestoreOptions<'_>,
) -> Result<Option<(MetadataVersion, bool)>, LifecycleError> {
    for prefix in candidate_prefixes(options) {
        if let Some(found) = metadata_store.current_at_prefix(&prefix).await? {
            return Ok(Some((found, false)));
        }
        let Some(directory) = file_uri_to_path(&prefix) else { continue };
        let copy = metadata_store.read_owner_copy(&directory).await;
        if let Some(found) = if options.table_only { ignore_corrupt_metadata(copy)? } else { copy? } {
            return Ok(Some((found, true)));
        }
    }
    Ok(None)
}

/// Whether the table prefix `published` resolves to `directory`. If not, the table was copied or moved and must not be
/// restored: it references the original's files and would eventually delete them.
fn resolves_to(published: &str, directory: &Path) -> bool {
    file_uri_to_path(published).is_some_and(|made| is_same_directory(&made, directory))
}

/// Derives metadata from a local table that is a stream's first log and is not retired. The table's UUID becomes the
/// stream's UUID, so a repeated restore gets the same one.
async fn metadata_from_table(
    store: &ObjectStoreClient,
    options: &RestoreOptions<'_>,
) -> Result<MetadataVersion, LifecycleError> {
    let stream = options.stream;
    for prefix in candidate_prefixes(options) {
        let Some(directory) = prefix.strip_prefix("file://").filter(|_| options.table_only) else { break };
        let table = IcebergTable::open(store, &format!("{prefix}/{stream}")).await?;
        let Some(mut table) = table.filter(|table| table.retired().is_none()) else { continue };
        let recorded = table.recorded_location().to_owned();
        let is_here = |made: &&str| resolves_to(made, Path::new(directory));
        let Some(published) = recorded.strip_suffix(&format!("/{stream}")).filter(is_here) else {
            return Err(elsewhere(options, recorded));
        };
        let start_offset = table.extent().await?.map_or(1, |(start, _)| start);
        let live = live_log_from_table(stream, stream.to_owned(), Some(published.to_owned()), start_offset, &table)?;
        let (metadata, source) = (StreamMetadata::new(stream, &table.uuid(), live), format!("{directory}/{stream}"));
        return Ok(MetadataVersion { version: None, metadata, source });
    }
    Err(LifecycleError::MetadataNotFound { stream: stream.to_owned(), published: options.published.to_owned() })
}
