//! Copies of a finished log's files with the current column types, for the changes that Iceberg cannot promote.
//!
//! A copy has its source's file name, in a directory that is named after the types. Its manifest is written beside it
//! afterwards, so a copy with a manifest is complete.

use std::collections::{HashMap, HashSet};

use iceberg::spec::{ManifestContentType, ManifestFile};
use sha2::{Digest as _, Sha256};
use streamcast_columnar::TableLayout;
use streamcast_store::ObjectStoreClient;

use super::STREAM_TABLE_DIRECTORY;
use crate::codec::{StagedParquetFile, StoredLayout as _};
use crate::data_file::DataFile;
use crate::iceberg_table::format::manifests::{self, NewManifestEntry};
use crate::iceberg_table::{IcebergTable, TableError, TableSpec};
use crate::metadata::model::LiveLogMetadata;

/// Snapshot id and sequence number of the manifests of copies, which no commit has added.
const FIRST_COMMIT: i64 = 1;

const MANIFEST_SUFFIX: &str = ".avro";

/// A finished log that a [`StreamTable`](super::StreamTable) reads from converted copies.
#[derive(Debug, Clone)]
pub struct ConvertedLog {
    /// URI of the log's table.
    pub location: String,
    /// Columns of the copies. The log's files can be read with it.
    pub layout: TableLayout,
    /// Sort columns of the log's files.
    pub sort_by: Vec<String>,
    pub(super) directory: String,
}

impl ConvertedLog {
    pub(super) fn new(log: &LiveLogMetadata, layout: TableLayout) -> Self {
        let location = log.table();
        // Manifests have absolute paths, so those of a moved table are outdated too.
        let digest = Sha256::new().chain_update(&location).chain_update(layout.schema().canonical()).finalize();
        let directory = format!("{}/{}", copies_directory(&location), data_encoding::HEXLOWER.encode(&digest[..8]));
        Self { location, layout, sort_by: log.sort_by.clone().unwrap_or_default(), directory }
    }

    /// Returns the files of the log's `table` that have no copy yet.
    ///
    /// # Errors
    /// If the table or the directory of the copies cannot be read.
    pub async fn unconverted_files(&self, table: &mut IcebergTable) -> Result<Vec<DataFile>, TableError> {
        let existing = sizes_by_uri(&table.store, &self.directory).await?;
        let mut files = table.files().await?;
        files.retain(|file| {
            !existing.contains_key(&self.copy_uri(file)) || !existing.contains_key(&self.manifest_uri(file))
        });
        Ok(files)
    }

    /// Stores `copy` as the converted form of the log's file `source`.
    ///
    /// # Errors
    /// If the copy has another number of rows, or a write fails.
    pub async fn store_copy(
        &self,
        store: &ObjectStoreClient,
        source: &DataFile,
        copy: &StagedParquetFile,
    ) -> Result<(), TableError> {
        let file = DataFile { uri: self.copy_uri(source), ..copy.file().clone() };
        if file.rows != source.rows {
            let reason = format!("found {} rows, expected {}", file.rows, source.rows);
            return Err(TableError::Corrupt { uri: source.uri.clone(), reason });
        }
        let location = self.location.clone();
        let invalid = |reason| TableError::InvalidSpec { location: location.clone(), reason };
        let schema = self.layout.iceberg_schema().map_err(|error| invalid(error.to_string()))?;
        let entries = vec![NewManifestEntry::Added(manifests::to_manifest_entry(&location, &schema, &file)?)];
        let spec = TableSpec { location, schema, sort_by: Vec::new(), arrow_schema: None, properties: [].into() };
        store.upload(copy.temp_path(), &file.uri).await?;
        manifests::write_manifest(store, &spec.metadata()?, FIRST_COMMIT, &self.manifest_uri(source), entries).await?;
        Ok(())
    }

    /// Returns the manifest list entries of the copies of all files in the log's `table`; `None` if one is missing.
    pub(super) async fn manifests(&self, table: &mut IcebergTable) -> Result<Option<Vec<ManifestFile>>, TableError> {
        let existing = sizes_by_uri(&table.store, &self.directory).await?;
        let entry = |file: &DataFile| {
            existing.get(&self.copy_uri(file))?;
            let manifest_path = self.manifest_uri(file);
            Some(ManifestFile {
                manifest_length: i64::try_from(*existing.get(&manifest_path)?).ok()?,
                manifest_path,
                partition_spec_id: 0,
                content: ManifestContentType::Data,
                sequence_number: FIRST_COMMIT,
                min_sequence_number: FIRST_COMMIT,
                added_snapshot_id: FIRST_COMMIT,
                added_files_count: Some(1),
                existing_files_count: Some(0),
                deleted_files_count: Some(0),
                added_rows_count: Some(file.rows),
                existing_rows_count: Some(0),
                deleted_rows_count: Some(0),
                partitions: Some(Vec::new()),
                key_metadata: None,
                first_row_id: None,
            })
        };
        Ok(table.files().await?.iter().map(entry).collect())
    }

    fn copy_uri(&self, source: &DataFile) -> String {
        format!("{}/{}", self.directory, source.uri.rsplit('/').next().unwrap_or_default())
    }

    fn manifest_uri(&self, source: &DataFile) -> String {
        self.copy_uri(source) + MANIFEST_SUFFIX
    }
}

/// Deletes the copies under the table at `location`, except those that `current` has of the table's present files. No
/// copy may be in progress.
///
/// # Errors
/// If the table cannot be read, or the store fails.
pub async fn remove_outdated_copies(
    store: &ObjectStoreClient,
    location: &str,
    current: Option<&ConvertedLog>,
) -> Result<(), TableError> {
    let mut outdated: HashSet<String> = sizes_by_uri(store, &copies_directory(location)).await?.into_keys().collect();
    if let Some(log) = current
        && !outdated.is_empty()
        && let Some(mut table) = IcebergTable::open_for_read(store, location).await?
    {
        for file in table.files().await? {
            outdated.remove(&log.copy_uri(&file));
            outdated.remove(&log.manifest_uri(&file));
        }
    }
    Ok(store.delete_many(&Vec::from_iter(outdated)).await?)
}

fn copies_directory(location: &str) -> String {
    format!("{location}/{STREAM_TABLE_DIRECTORY}copies")
}

async fn sizes_by_uri(store: &ObjectStoreClient, directory: &str) -> Result<HashMap<String, u64>, TableError> {
    let mut sizes = HashMap::new();
    store.list(directory)?.for_each(|object| _ = sizes.insert(object.uri, object.size_bytes)).await?;
    Ok(sizes)
}
