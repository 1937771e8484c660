//! Finds the source of a restore: the metadata at the given prefix, its copy next to the tables, or a table without
//! metadata.

use std::path::Path;

use streamcast_table::{IcebergTable, ObjectStoreClient, is_same_directory};

use super::restore::RestoreOptions;
use super::roll_forward::live_log_from_table;
use crate::lifecycle::context::DataRootStorageHandles;
use crate::lifecycle::error::LifecycleError;
use crate::metadata::{
    MetadataStore, MetadataVersion, OffsetHolesFile, StreamMetadata, file_uri_to_path, has_table,
    ignore_corrupt_metadata, join_uri,
};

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
    /// Whether the metadata was derived from the Iceberg table, because none was found.
    pub from_table_only: bool,
}

/// Finds the newest stream metadata to restore from. The prefix in `options` may point at a backup, so the metadata
/// copy next to the tables is considered too.
pub(crate) async fn find_source(
    storage: DataRootStorageHandles<'_>,
    options: &RestoreOptions<'_>,
) -> Result<RestoreSource, LifecycleError> {
    let metadata_store = storage.metadata_store(options.stream);
    let Some((source, is_copy)) = read_source_metadata(&metadata_store, options).await? else {
        return Ok(RestoreSource {
            current: metadata_from_table(storage.store, options).await?,
            holes: OffsetHolesFile::default(),
            from_table_only: true,
        });
    };
    let copy = ignore_corrupt_metadata(metadata_store.read_copy(&source.metadata).await)?
        .filter(|copy| copy.source != source.source);
    let is_replaced = copy.as_ref().is_some_and(|copy| copy.metadata.stream_id != source.metadata.stream_id);
    if is_replaced || source.metadata.is_claimed_by_other(storage.root)? {
        let published = source.metadata.live_log.published.unwrap_or_default();
        return Err(LifecycleError::StreamReplaced { stream: options.stream.to_owned(), published });
    }
    let holes = metadata_store.read_holes(&source).await;
    // With `--table-only`, ignore a corrupt `holes.json` (the list of erased offsets) if it is only the copy stored
    // next to the tables. Corruption of the primary file still fails the restore.
    let mut holes =
        if is_copy && options.table_only { ignore_corrupt_metadata(holes)? } else { holes? }.unwrap_or_default();
    let Some(copy) = copy else { return Ok(RestoreSource { current: source, holes, from_table_only: false }) };
    // Also read `holes.json` next to the tables. It may list erasures that a backup lacks and whose rows are still in
    // the tables.
    let copy_holes = metadata_store.read_holes(&copy).await;
    let copy_holes = if options.table_only { ignore_corrupt_metadata(copy_holes)? } else { copy_holes? };
    if let Some(copy_holes) = copy_holes.filter(|copy_holes| copy_holes.end() > holes.end()) {
        holes = copy_holes;
    }
    let current = if metadata_store.is_copy_newer(&copy, &source).await? { copy } else { source };
    Ok(RestoreSource { current, holes, from_table_only: false })
}

/// Reads the stream metadata at the prefix to restore from. The returned flag is true if it is the secondary copy in a
/// local table directory, located through that directory's `.claim` file.
async fn read_source_metadata(
    metadata_store: &MetadataStore,
    options: &RestoreOptions<'_>,
) -> Result<Option<(MetadataVersion, bool)>, LifecycleError> {
    for prefix in candidate_prefixes(options) {
        if let Some(found) = metadata_store.current_at_prefix(&prefix).await? {
            return Ok(Some((found, false)));
        }
        let Some(directory) = file_uri_to_path(&prefix) else { continue };
        let copy = metadata_store.read_claimant_copy(&directory).await;
        if let Some(found) = if options.table_only { ignore_corrupt_metadata(copy)? } else { copy? } {
            let live = &found.metadata.live_log;
            if !live.published.as_deref().is_some_and(|made| resolves_to(made, &directory)) {
                return Err(LifecycleError::TableMoved {
                    found: join_uri(&prefix, &live.name),
                    recorded: live.table(),
                });
            }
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
            return Err(LifecycleError::TableMoved { found: table.location().to_owned(), recorded });
        };
        let start_offset = table.extent().await?.map_or(1, |(start, _)| start);
        let live = live_log_from_table(stream, stream.to_owned(), Some(published.to_owned()), start_offset, &table)?;
        let (metadata, source) = (StreamMetadata::new(stream, &table.uuid(), live), format!("{directory}/{stream}"));
        return Ok(MetadataVersion { version: None, metadata, source });
    }
    Err(LifecycleError::MetadataNotFound { stream: stream.to_owned(), published: options.published.to_owned() })
}

/// Whether the stream metadata being restored comes from a backup and may be outdated, with no copy next to the tables
/// to check it against. The original data root may since have revived the stream or assigned more offsets.
pub(crate) fn may_be_outdated_backup(root: &Path, options: &RestoreOptions<'_>, metadata: &StreamMetadata) -> bool {
    let is_named = |own: &str| {
        let stream_dir = Path::new(own).join(options.stream);
        candidate_prefixes(options)
            .iter()
            .filter_map(|prefix| file_uri_to_path(prefix))
            .any(|prefix| is_same_directory(&prefix, &stream_dir))
    };
    !metadata.has_copy(root) && metadata.data_root.as_deref().is_some_and(|own| !is_named(own))
}

/// Fails the restore if the live log's table is missing and the stream metadata was found outside the data root it
/// names. The table was then probably moved too, and the restore would produce an empty stream.
pub(crate) async fn check_table_not_moved(
    store: &ObjectStoreClient,
    options: &RestoreOptions<'_>,
    metadata: &StreamMetadata,
) -> Result<(), LifecycleError> {
    let table = metadata.live_log.table();
    let is_below = |prefix: &str| table.starts_with(&format!("{}/", prefix.trim_end_matches('/')));
    let is_in_root = metadata.data_root.as_ref().is_some_and(|root| is_below(&format!("file://{root}")));
    if !is_in_root || is_below(options.published) || IcebergTable::open(store, &table).await?.is_some() {
        return Ok(());
    }
    // Allow the restore if the previous log's table is still in place: then nothing was moved, and the newest log's
    // table is missing only because it was never created.
    let log = &metadata.live_log.name;
    if let Some(before) = metadata.sealed_logs.last()
        && !candidate_prefixes(options)
            .iter()
            .any(|stream_dir| has_table(&format!("{stream_dir}/{log}/published"), log))
        && IcebergTable::open(store, &before.table()).await?.is_some()
    {
        return Ok(());
    }
    Err(LifecycleError::TableNotAtRecordedPath { published: options.published.to_owned(), table })
}
