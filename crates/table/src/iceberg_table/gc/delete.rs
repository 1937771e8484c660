//! Deletes the Iceberg table of a dropped log.

use streamcast_proto::is_s3_uri;
use streamcast_sys::failpoint;

use crate::iceberg_table::error::TableError;
use crate::iceberg_table::format::{paths, version};
use crate::iceberg_table::handle::IcebergTable;
use crate::iceberg_table::properties::RETIRED;
use crate::stream_table::STREAM_TABLE_DIRECTORY;
use streamcast_store::{ObjectMetadata, ObjectStoreClient};

/// Number of files per bulk delete.
const BATCH_FILES: usize = 1000;

/// Paths besides `data/` that are removed when an Iceberg table is deleted. They include the WAL replica, which
/// contains rows, and the lease files that the Python server keeps in the table directory.
const NON_DATA_PATHS: [&str; 5] = ["metadata/", STREAM_TABLE_DIRECTORY, "_wal/", "_lease.json", "_lease.lock"];

/// Totals of the files that a table deletion removed, or would remove in a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableDeletionStats {
    /// Number of files that deleting the Iceberg table removes.
    pub files: u64,
    /// Total size in bytes of the files that deleting the Iceberg table removes.
    pub bytes: u64,
}

/// Deletes the table at `location`, which must be marked as retired (`litelink.retired`).
///
/// Deletes data files, then metadata, then the version hint, and last the metadata version with the mark, so an
/// interrupted call can be repeated. Succeeds if there is no table. Unrelated files under `location`, such as nested
/// tables, are kept.
///
/// # Errors
/// [`TableError::NotRetired`] or a store error.
pub async fn delete_table(
    store: &ObjectStoreClient,
    location: &str,
    dry_run: bool,
) -> Result<TableDeletionStats, TableError> {
    let location = location.trim_end_matches('/');
    let Some(mut table) = open_retired(store, location).await? else {
        return clean_up_without_metadata(store, location, dry_run).await;
    };
    // Point `version-hint.text` at the latest metadata version before deleting the table. Older versions are deleted
    // before the hint, which must never name a missing file.
    if table.hint_is_stale && !dry_run {
        table.repair().await?;
    }
    let last = table.metadata_uri();
    let (hint, lock) = (paths::hint(location), format!("{}/.lock", paths::metadata_directory(location)));
    let mut stats = TableDeletionStats::default();
    let deleted_last = [hint.clone(), last.clone(), lock.clone()];
    delete_data(store, location, dry_run, &mut stats).await?;
    let own = NON_DATA_PATHS.map(|name| format!("{location}/{name}"));
    let is_deleted_now =
        |uri: &str| own.iter().any(|own| uri.starts_with(own)) && !deleted_last.iter().any(|it| it == uri);
    delete_matching(store, location, is_deleted_now, dry_run, &mut stats).await?;
    for uri in [hint, last, lock] {
        if let Some(object) = store.head(&uri).await? {
            count(&mut stats, &object);
        }
        // Delete the object even if HEAD found nothing: the 404 may come from a gateway, and a leftover
        // `version-hint.text` would block a new table at the same location.
        if !dry_run {
            failpoint("table partly deleted");
            store.delete(&uri).await?;
        }
    }
    if !dry_run {
        store.delete_empty_directories(location).await?;
    }
    Ok(stats)
}

/// Deletes the data files under a location that has no table. Does nothing if metadata versions exist, since
/// [`delete_table`] resumes an interrupted deletion.
///
/// # Errors
/// A store error.
pub async fn delete_stray_data_files(store: &ObjectStoreClient, location: &str) -> Result<(), TableError> {
    if version::find_current(store, location).await?.is_some()
        || version::highest_stem(store, location, |_| true).await?.is_some()
    {
        return Ok(());
    }
    delete_data(store, location, false, &mut TableDeletionStats::default()).await
}

/// Finishes an interrupted deletion of an Iceberg table whose last remaining metadata file holds a fencing token. If
/// left in place, that token would lock out every later writer at the same location.
///
/// # Errors
/// As for [`IcebergTable::open_partial`], or a store error.
pub async fn finish_table_deletion(store: &ObjectStoreClient, location: &str) -> Result<(), TableError> {
    let is_leftover = |table: IcebergTable| table.lacks_hint && table.retired().is_some() && table.owner().is_some();
    if !IcebergTable::open_partial(store, location).await?.is_some_and(is_leftover) {
        return Ok(());
    }
    let mut data = store.list(&format!("{location}/data"))?;
    if data.next_page().await?.is_empty() {
        delete_table(store, location, false).await?;
    }
    Ok(())
}

/// Deletes a table's data files. A local directory gets two passes, because a blocking thread of a cancelled task may
/// rename a temporary file after the first listing.
async fn delete_data(
    store: &ObjectStoreClient,
    location: &str,
    dry_run: bool,
    stats: &mut TableDeletionStats,
) -> Result<(), TableError> {
    let data = format!("{location}/data");
    delete_matching(store, &data, |_| true, dry_run, stats).await?;
    if dry_run || is_s3_uri(location) {
        return Ok(());
    }
    delete_matching(store, &data, |_| true, dry_run, stats).await
}

/// Opens a table and checks that it is retired; `None` if no metadata version exists.
async fn open_retired(store: &ObjectStoreClient, location: &str) -> Result<Option<IcebergTable>, TableError> {
    // Accept an incomplete table, because an interrupted deletion may have left only its last metadata file.
    let Some(table) = IcebergTable::open_partial(store, location).await? else { return Ok(None) };
    if table.properties().contains_key(RETIRED) {
        Ok(Some(table))
    } else {
        Err(TableError::NotRetired { location: location.to_owned() })
    }
}

/// Removes the lock file and empty directories at a location without metadata. Fails if other table files are present.
async fn clean_up_without_metadata(
    store: &ObjectStoreClient,
    location: &str,
    dry_run: bool,
) -> Result<TableDeletionStats, TableError> {
    let lock = format!("{}/.lock", paths::metadata_directory(location));
    for directory in [format!("{location}/data"), paths::metadata_directory(location)] {
        let mut listing = store.list(&directory)?;
        while let page = listing.next_page().await?
            && !page.is_empty()
        {
            if let Some(object) = page.iter().find(|object| object.uri != lock && object.size_bytes > 0) {
                let reason = "refusing to delete files that have no table metadata".to_owned();
                return Err(TableError::Corrupt { uri: object.uri.clone(), reason });
            }
        }
    }
    if !dry_run {
        store.delete(&lock).await?;
        store.delete_empty_directories(location).await?;
    }
    Ok(TableDeletionStats::default())
}

async fn delete_matching(
    store: &ObjectStoreClient,
    prefix: &str,
    filter: impl Fn(&str) -> bool,
    dry_run: bool,
    stats: &mut TableDeletionStats,
) -> Result<(), TableError> {
    let mut listing = store.list(prefix)?;
    let mut batch = Vec::new();
    loop {
        let page = listing.next_page().await?;
        let done = page.is_empty();
        for object in page.into_iter().filter(|object| filter(&object.uri)) {
            count(stats, &object);
            batch.push(object.uri);
        }
        if !dry_run && (done || batch.len() >= BATCH_FILES) {
            store.delete_many(&std::mem::take(&mut batch)).await?;
        }
        if dry_run {
            batch.clear();
        }
        if done {
            return Ok(());
        }
    }
}

fn count(stats: &mut TableDeletionStats, object: &ObjectMetadata) {
    stats.files += 1;
    stats.bytes += object.size_bytes;
}
