//! Writes the metadata and the manifest list of a [`StreamTable`]. The list names the manifests of the logs' tables.
//!
//! Both files are named after a digest of the logs' snapshots, so they are written once per state that a reader asks for.

use std::time::Duration;

use bytes::Bytes;
use iceberg::spec::{ManifestFile, TableMetadata};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use streamcast_store::{ObjectMetadata, ObjectStoreClient};

use super::STREAM_TABLE_DIRECTORY;
use super::plan::StreamTable;
use crate::iceberg_table::format::{manifests, version};
use crate::iceberg_table::spec::NAME_MAPPING;
use crate::iceberg_table::write::commit::now_ms;
use crate::iceberg_table::{IcebergTable, TableError};

const METADATA_SUFFIX: &str = ".metadata.json";
const LIST_SUFFIX: &str = ".avro";

/// Result of [`StreamTable::metadata`].
#[derive(Debug)]
pub enum StreamTableMetadata {
    /// The table is readable.
    Ready {
        /// URI of the metadata file; `None` if no log has a snapshot.
        uri: Option<String>,
        /// The table metadata as a JSON object.
        json: Bytes,
    },
    /// A [`ConvertedLog`](super::ConvertedLog) has files without a copy.
    NeedsCopies,
    /// A log's table has other columns or field ids than the stream metadata declares.
    Incompatible,
}

impl StreamTable {
    /// Returns the table's metadata at the current snapshots of `tables`, and writes its files unless they exist.
    /// `tables` follow [`StreamTable::locations`]; only the last may be absent. Deletes the files that were superseded
    /// more than `retention` ago.
    ///
    /// # Errors
    /// If a manifest list cannot be read, or a write fails.
    pub async fn metadata(
        &self,
        store: &ObjectStoreClient,
        tables: &mut [IcebergTable],
        retention: Duration,
    ) -> Result<StreamTableMetadata, TableError> {
        if self.logs.iter().zip(&*tables).any(|(log, table)| log.schema.as_struct() != table.schema().as_struct()) {
            return Ok(StreamTableMetadata::Incompatible);
        }
        let location = self.locations().last().unwrap_or_default();
        let mut document = self.empty_document(location);
        let Some(newest) = tables.iter().rfind(|table| table.current_snapshot().is_some()) else {
            let json = version::encode(location, &parse(location, document)?)?;
            return Ok(StreamTableMetadata::Ready { uri: None, json });
        };
        // The files go into an existing table, whose deletion then removes them.
        let directory = format!("{}/{STREAM_TABLE_DIRECTORY}metadata", newest.location());
        let snapshot_id = self.snapshot_id(&document, tables);
        let uri = format!("{directory}/{snapshot_id}{METADATA_SUFFIX}");
        let list_uri = format!("{directory}/{snapshot_id}{LIST_SUFFIX}");
        if let Some(json) = store.get(&uri).await? {
            return Ok(StreamTableMetadata::Ready { uri: Some(uri), json });
        }
        let Some(listed) = self.manifests(store, tables).await? else { return Ok(StreamTableMetadata::NeedsCopies) };
        let snapshots = || tables.iter().filter_map(IcebergTable::current_snapshot);
        let sequence_number = snapshots().map(|it| it.sequence_number()).fold(0, i64::saturating_add);
        let timestamp_ms = snapshots().map(|it| it.timestamp_ms()).max().unwrap_or_default();
        document["last-sequence-number"] = sequence_number.into();
        document["last-updated-ms"] = timestamp_ms.into();
        document["current-snapshot-id"] = snapshot_id.into();
        document["refs"] = json!({"main": {"snapshot-id": snapshot_id, "type": "branch"}});
        document["snapshot-log"] = json!([{"snapshot-id": snapshot_id, "timestamp-ms": timestamp_ms}]);
        document["snapshots"] = json!([{
            "snapshot-id": snapshot_id,
            "sequence-number": sequence_number,
            "timestamp-ms": timestamp_ms,
            "manifest-list": list_uri,
            "schema-id": self.schema.schema_id(),
            "summary": summary(&listed),
        }]);
        let metadata = parse(&uri, document)?;
        let json = version::encode(&uri, &metadata)?;
        manifests::write_list(store, &metadata, (snapshot_id, None, sequence_number), &list_uri, &listed).await?;
        store.put(&uri, json.clone()).await?;
        remove_superseded(store, &directory, retention).await?;
        Ok(StreamTableMetadata::Ready { uri: Some(uri), json })
    }

    /// Returns the metadata without a snapshot. The logs may differ in their sort order, so the table declares none.
    fn empty_document(&self, location: &str) -> Value {
        json!({
            "format-version": 2,
            "table-uuid": self.stream_id,
            "location": location,
            "last-sequence-number": 0,
            "last-updated-ms": 0,
            "last-column-id": self.logs.iter().map(|log| log.schema.highest_field_id()).max(),
            "current-schema-id": self.schema.schema_id(),
            "schemas": [self.schema],
            "default-spec-id": 0,
            "partition-specs": [{"spec-id": 0, "fields": []}],
            "last-partition-id": 999,
            "default-sort-order-id": 0,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "properties": {NAME_MAPPING: json!(self.name_mapping).to_string()},
        })
    }

    /// Returns a positive digest of everything that the table's files depend on.
    fn snapshot_id(&self, document: &Value, tables: &[IcebergTable]) -> i64 {
        let mut digest = Sha256::new().chain_update(document.to_string());
        for table in tables {
            digest.update(table.location());
            digest.update(table.current_snapshot().map_or("", |snapshot| snapshot.manifest_list()));
        }
        self.converted_logs().for_each(|log| digest.update(&log.directory));
        digest.finalize().iter().take(8).fold(0, |id: i64, byte| id << 8 | i64::from(*byte)) & i64::MAX
    }

    /// Returns the manifests of all logs, or `None` if a copy is missing.
    async fn manifests(
        &self,
        store: &ObjectStoreClient,
        tables: &mut [IcebergTable],
    ) -> Result<Option<Vec<ManifestFile>>, TableError> {
        let mut listed = Vec::new();
        for (log, table) in self.logs.iter().zip(tables) {
            if let Some(converted) = &log.converted {
                let Some(copies) = converted.manifests(table).await? else { return Ok(None) };
                listed.extend(copies);
            } else if let Some(snapshot) = table.current_snapshot() {
                listed.extend(manifests::read_list(store, &log.location, snapshot).await?);
            }
        }
        listed.retain(|manifest| manifests::live_file_count(manifest) > 0);
        Ok(Some(listed))
    }
}

fn parse(uri: &str, document: Value) -> Result<TableMetadata, TableError> {
    serde_json::from_value(document)
        .map_err(|error| TableError::InvalidSpec { location: uri.to_owned(), reason: error.to_string() })
}

/// Returns the snapshot's summary. Each snapshot replaces the whole table.
fn summary(listed: &[ManifestFile]) -> Value {
    let files: u64 = listed.iter().map(manifests::live_file_count).sum();
    let mut summary =
        json!({"operation": "overwrite", "total-data-files": files.to_string(), "total-delete-files": "0"});
    if let Some(rows) = listed.iter().map(manifests::live_row_count).sum::<Option<u64>>() {
        summary["total-records"] = rows.to_string().into();
    }
    summary
}

/// Deletes the files in `directory` that a metadata file superseded more than `retention` ago.
async fn remove_superseded(store: &ObjectStoreClient, directory: &str, retention: Duration) -> Result<(), TableError> {
    let cutoff_ms = now_ms().saturating_sub(i64::try_from(retention.as_millis()).unwrap_or(i64::MAX));
    let mut objects = Vec::new();
    store.list(directory)?.for_each(|object| objects.push(object)).await?;
    let is_old_metadata = |it: &&ObjectMetadata| it.uri.ends_with(METADATA_SUFFIX) && it.modified_ms < cutoff_ms;
    // This version was current at the cutoff.
    let Some(oldest_kept) = objects.iter().filter(is_old_metadata).max_by_key(|it| it.modified_ms) else {
        return Ok(());
    };
    let is_kept = |uri: &&str| objects.iter().any(|it| it.uri == **uri && it.modified_ms >= oldest_kept.modified_ms);
    let is_superseded = |object: &&ObjectMetadata| {
        let metadata_uri = object.uri.strip_suffix(LIST_SUFFIX).map(|stem| format!("{stem}{METADATA_SUFFIX}"));
        object.modified_ms < oldest_kept.modified_ms && metadata_uri.as_deref().filter(is_kept).is_none()
    };
    let superseded: Vec<String> = objects.iter().filter(is_superseded).map(|object| object.uri.clone()).collect();
    Ok(store.delete_many(&superseded).await?)
}
