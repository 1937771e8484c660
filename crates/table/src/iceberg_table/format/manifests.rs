//! Reads and writes Iceberg manifests and manifest lists. The iceberg crate's writers cannot sync, so they write to
//! memory and the object store client persists the bytes.

use std::collections::HashMap;

use futures_util::stream::{self, StreamExt as _};
use iceberg::io::FileIO;
use iceberg::spec::{
    DataContentType, DataFile as Entry, DataFileBuilder, DataFileFormat, Datum, FormatVersion, Manifest,
    ManifestContentType, ManifestEntry, ManifestFile, ManifestList, ManifestListWriter, ManifestStatus,
    ManifestWriterBuilder, Schema, Snapshot, Struct, TableMetadata,
};

use super::avro;
use super::parse::parse_blocking;
use crate::data_file::{ColumnStats, DataFile, UNKNOWN_TIMESTAMPS};
use crate::iceberg_table::error::TableError;
use crate::iceberg_table::file_index::{SnapshotDataFile, SnapshotFileIndex};
use crate::iceberg_table::spec::{OFFSET_COLUMN, TIMESTAMP_COLUMN};
use crate::iceberg_table::write::commit::is_our_snapshot;
use streamcast_store::{ObjectStoreClient, strip_temp_suffix};

/// Maximum number of entries in a manifest that this crate writes.
pub(crate) const MAX_FILES_PER_MANIFEST: usize = 512;
/// Size in bytes at which a manifest counts as full; wide tables reach it before the file count limit.
pub(crate) const FULL_MANIFEST_BYTES: i64 = 1 << 20;

/// Number of manifests fetched and parsed concurrently; trades S3 latency against memory.
const MANIFEST_READ_CONCURRENCY: usize = 2;

/// An entry for a manifest that is being written, with its Iceberg status.
pub(crate) enum NewManifestEntry {
    Added(Entry),
    Existing(ManifestEntry),
    Deleted(ManifestEntry),
}

impl NewManifestEntry {
    /// Returns a lower bound on an Iceberg manifest entry's encoded size. An overestimate would close manifests before
    /// they are [full](is_full), and each later commit would merge and rewrite them.
    pub(crate) fn min_encoded_bytes(&self) -> i64 {
        let file = match self {
            Self::Added(file) => file,
            Self::Existing(entry) => &entry.data_file,
            Self::Deleted(entry) => return entry.file_path().len() as i64,
        };
        // Each column statistic in a manifest entry takes at least two bytes: a field id, and a number or length.
        let counts = file.column_sizes().len() + file.value_counts().len() + file.null_value_counts().len();
        let bounds = file.lower_bounds().values().chain(file.upper_bounds().values());
        let bound_bytes: usize = bounds.map(|bound| 2 + bound.to_bytes().map_or(0, |bytes| bytes.len())).sum();
        (file.file_path().len() + 2 * counts + bound_bytes) as i64
    }
}

/// Reads a snapshot's manifest list. Rejects row-level deletes, which this crate does not apply.
pub(crate) async fn read_list(
    store: &ObjectStoreClient,
    location: &str,
    snapshot: &Snapshot,
) -> Result<Vec<ManifestFile>, TableError> {
    find_list(store, location, snapshot).await?.ok_or_else(|| missing(snapshot.manifest_list()))
}

/// Reads the manifest list of a snapshot that may have expired; `None` if the file is missing.
pub(crate) async fn find_list(
    store: &ObjectStoreClient,
    location: &str,
    snapshot: &Snapshot,
) -> Result<Option<Vec<ManifestFile>>, TableError> {
    let uri = snapshot.manifest_list();
    let Some(listed) = parse_list_at(store, location, uri).await? else { return Ok(None) };
    // A manifest list still parses if it was truncated between Avro blocks or replaced by another, so compare its file
    // and row counts with the snapshot summary. Summaries of other programs are not trusted.
    let summary = &snapshot.summary().additional_properties;
    let total = |key: &str| summary.get(key)?.parse::<u64>().ok();
    let totals = total("total-data-files").zip(total("total-records")).filter(|_| is_our_snapshot(snapshot));
    let files: u64 = listed.iter().map(live_file_count).sum();
    let rows = listed.iter().filter_map(live_row_count).fold(0, u64::saturating_add);
    if let Some((total_files, total_rows)) = totals.filter(|totals| *totals != (files, rows)) {
        let reason =
            format!("found {files} files with {rows} rows, but the snapshot records {total_files} with {total_rows}");
        return Err(TableError::Corrupt { uri: uri.to_owned(), reason });
    }
    Ok(Some(listed))
}

/// Reads back a just-written manifest list that no snapshot references yet.
pub(crate) async fn read_new_list(
    store: &ObjectStoreClient,
    location: &str,
    uri: &str,
) -> Result<Vec<ManifestFile>, TableError> {
    parse_list_at(store, location, uri).await?.ok_or_else(|| missing(uri))
}

async fn parse_list_at(
    store: &ObjectStoreClient,
    location: &str,
    uri: &str,
) -> Result<Option<Vec<ManifestFile>>, TableError> {
    let Some(bytes) = store.get(uri).await? else { return Ok(None) };
    let parse = move || avro::read(&bytes, |file| ManifestList::parse_with_version(file, FormatVersion::V2));
    let list = parse_blocking(uri, parse).await?;
    let manifests: Vec<_> = list.consume_entries().into_iter().collect();
    if manifests.iter().any(|manifest| manifest.content != ManifestContentType::Data) {
        let reason = "row-level deletes".to_owned();
        return Err(TableError::Unsupported { location: location.to_owned(), feature: reason });
    }
    Ok(Some(manifests))
}

/// Reads all entries of a manifest, including deleted ones, and fills in inherited snapshot ids and sequence numbers.
pub(crate) async fn read_manifest(
    store: &ObjectStoreClient,
    manifest: &ManifestFile,
) -> Result<Vec<ManifestEntry>, TableError> {
    find_manifest(store, manifest).await?.ok_or_else(|| missing(&manifest.manifest_path))
}

/// Reads a manifest of a snapshot that may have expired; `None` if the file is missing.
pub(crate) async fn find_manifest(
    store: &ObjectStoreClient,
    manifest: &ManifestFile,
) -> Result<Option<Vec<ManifestEntry>>, TableError> {
    let Some(bytes) = store.get(&manifest.manifest_path).await? else { return Ok(None) };
    let parse = move || avro::read(&bytes, Manifest::parse_avro);
    let (entries, _) = parse_blocking(&manifest.manifest_path, parse).await?.into_parts();
    let make_error = |reason: String| TableError::Corrupt { uri: manifest.manifest_path.clone(), reason };
    // A manifest still parses if it was truncated between Avro blocks or replaced by another, so compare its file and
    // row counts with those in the manifest list.
    let alive = || entries.iter().filter(|entry| entry.is_alive());
    let found = (alive().count() as u64, alive().fold(0, |rows: u64, entry| rows.saturating_add(entry.record_count())));
    if let Some(listed) =
        live_row_count(manifest).map(|rows| (live_file_count(manifest), rows)).filter(|listed| *listed != found)
    {
        let ((files, rows), (listed_files, listed_rows)) = (found, listed);
        return Err(make_error(format!(
            "found {files} files with {rows} rows, but the manifest list records {listed_files} with {listed_rows}"
        )));
    }
    let entries = entries.into_iter().map(|entry| {
        let mut entry = std::sync::Arc::unwrap_or_clone(entry);
        entry.snapshot_id.get_or_insert(manifest.added_snapshot_id);
        entry.sequence_number.get_or_insert(manifest.sequence_number);
        entry.file_sequence_number.get_or_insert(manifest.sequence_number);
        entry
    });
    Ok(Some(entries.collect()))
}

/// Reads a snapshot's manifests and builds the index of its live files.
pub(crate) async fn read_index(
    store: &ObjectStoreClient,
    metadata: &TableMetadata,
    manifests: Vec<ManifestFile>,
) -> Result<SnapshotFileIndex, TableError> {
    let (mut files, mut rows, mut bytes) = (Vec::new(), 0_u64, 0_u64);
    let nonempty: Vec<ManifestFile> =
        manifests.iter().filter(|manifest| live_file_count(manifest) > 0).cloned().collect();
    let mut read = stream::iter(nonempty)
        .map(|manifest| {
            let store = store.clone();
            async move { read_manifest(&store, &manifest).await }
        })
        .buffered(MANIFEST_READ_CONCURRENCY);
    while let Some(entries) = read.next().await {
        for entry in entries?.iter().filter(|entry| entry.is_alive()) {
            let file = to_live_file(metadata, &entry.data_file)?;
            (rows, bytes) = (rows.saturating_add(file.rows), bytes.saturating_add(file.size_bytes));
            // Reject totals that overflow, because callers sum sizes and row counts unchecked.
            if i64::try_from(rows.max(bytes)).is_err() {
                let reason = format!("table totals overflow: {rows} rows in {bytes} bytes");
                return Err(TableError::Corrupt { uri: file.uri.to_string(), reason });
            }
            files.push(file);
        }
    }
    let mut index = SnapshotFileIndex { files, manifests };
    index.files.sort_by_key(|file| file.start);
    match index.find_overlap() {
        Some((one, two)) => Err(TableError::Corrupt {
            uri: two.uri.to_string(),
            reason: format!("offsets {} to {} overlap with {}", two.start, two.end, one.uri),
        }),
        None => Ok(index),
    }
}

/// Returns the number of live files in a manifest. A missing count is taken as 1, so that the manifest is read.
pub(crate) fn live_file_count(manifest: &ManifestFile) -> u64 {
    u64::from(manifest.added_files_count.unwrap_or(1)) + u64::from(manifest.existing_files_count.unwrap_or(1))
}

/// Returns the number of live rows in a manifest, if the manifest list records it.
pub(crate) fn live_row_count(manifest: &ManifestFile) -> Option<u64> {
    manifest.added_rows_count.zip(manifest.existing_rows_count).map(|(added, kept)| added.saturating_add(kept))
}

fn missing(uri: &str) -> TableError {
    TableError::Corrupt { uri: uri.to_owned(), reason: "the file does not exist".to_owned() }
}

/// Whether a manifest has reached the size or file count limit and is no longer merged.
pub(crate) fn is_full(manifest: &ManifestFile) -> bool {
    manifest.manifest_length >= FULL_MANIFEST_BYTES || live_file_count(manifest) >= MAX_FILES_PER_MANIFEST as u64
}

/// Removes and returns the small manifests to merge with `new` added files, oldest first.
///
/// Size-tiered policy: merging starts at the first manifest with no more files than all later ones together. Few small
/// manifests remain, and each entry is rewritten O(log n) times.
pub(crate) fn take_mergeable(listed: &mut Vec<ManifestFile>, new: usize) -> Vec<ManifestFile> {
    let (mut after, mut from) = (new as u64, listed.len());
    for (at, manifest) in listed.iter().enumerate().rev().filter(|(_, manifest)| !is_full(manifest)) {
        let file_count = live_file_count(manifest);
        if file_count <= after {
            from = at;
        }
        after += file_count;
    }
    let (full, small): (Vec<_>, Vec<_>) = listed.drain(from..).partition(is_full);
    listed.extend(full);
    small
}

/// Converts a manifest entry to a [`SnapshotDataFile`], taking its offset and timestamp ranges from the column bounds.
pub(crate) fn to_live_file(metadata: &TableMetadata, entry: &Entry) -> Result<SnapshotDataFile, TableError> {
    let make_error =
        |reason: &str| TableError::Corrupt { uri: entry.file_path().to_owned(), reason: reason.to_owned() };
    if entry.file_format() != DataFileFormat::Parquet {
        return Err(make_error("not a Parquet file"));
    }
    let bounds = |column: &str| {
        let id = metadata.current_schema().field_id_by_name(column)?;
        Some((integer_bound(entry.lower_bounds().get(&id)?)?, integer_bound(entry.upper_bounds().get(&id)?)?))
    };
    let Some((first, last)) = bounds(OFFSET_COLUMN) else {
        return Err(make_error("the manifest entry has no offset bounds"));
    };
    Ok(SnapshotDataFile {
        uri: entry.file_path().into(),
        start: first,
        end: last.saturating_add(1),
        rows: entry.record_count(),
        size_bytes: entry.file_size_in_bytes(),
        ts_us: bounds(TIMESTAMP_COLUMN).unwrap_or(UNKNOWN_TIMESTAMPS),
        split_offsets: entry.split_offsets().unwrap_or_default().into(),
    })
}

fn integer_bound(bound: &Datum) -> Option<i64> {
    let bytes = bound.to_bytes().ok()?;
    match bytes.len() {
        4 => Some(i64::from(i32::from_le_bytes(bytes.as_ref().try_into().ok()?))),
        8 => Some(i64::from_le_bytes(bytes.as_ref().try_into().ok()?)),
        _ => None,
    }
}

/// Extracts the column statistics from a manifest entry.
pub(crate) fn column_stats(entry: &Entry) -> Vec<ColumnStats> {
    let bound = |bounds: &HashMap<i32, Datum>, id| {
        bounds.get(&id).and_then(|bound| bound.to_bytes().ok()).map(|it| it.to_vec())
    };
    let mut ids: Vec<i32> = entry.value_counts().keys().chain(entry.lower_bounds().keys()).copied().collect();
    ids.sort_unstable();
    ids.dedup();
    let stats = ids.into_iter().map(|id| ColumnStats {
        field_id: id,
        size_bytes: entry.column_sizes().get(&id).copied().unwrap_or(0),
        values: entry.value_counts().get(&id).copied().unwrap_or(entry.record_count()),
        nulls: entry.null_value_counts().get(&id).copied().unwrap_or(0),
        lower: bound(entry.lower_bounds(), id),
        upper: bound(entry.upper_bounds(), id),
    });
    stats.collect()
}

/// Strips the column statistics from a deleted file's entry, because its bounds could reveal erased values.
fn without_bounds(mut entry: ManifestEntry) -> Result<ManifestEntry, iceberg::Error> {
    let file = &entry.data_file;
    let stripped = DataFileBuilder::default()
        .content(file.content_type())
        .file_path(file.file_path().to_owned())
        .file_format(file.file_format())
        .partition(Struct::empty())
        .record_count(file.record_count())
        .file_size_in_bytes(file.file_size_in_bytes())
        .build();
    entry.data_file =
        stripped.map_err(|error| iceberg::Error::new(iceberg::ErrorKind::DataInvalid, error.to_string()))?;
    Ok(entry)
}

/// Builds the manifest entry of a new data file. Offset and timestamp bounds come from the file's recorded ranges.
pub(crate) fn to_manifest_entry(location: &str, schema: &Schema, file: &DataFile) -> Result<Entry, TableError> {
    let make_error = |reason: String| TableError::FileConflict {
        uri: file.uri.clone(),
        start: file.start,
        end: file.end,
        location: location.to_owned(),
        reason,
    };
    let (mut lower, mut upper) = (HashMap::new(), HashMap::new());
    for column in &file.columns {
        let field = schema.field_by_id(column.field_id);
        let field = field.ok_or_else(|| make_error(format!("the table has no field {}", column.field_id)))?;
        let Some(primitive) = field.field_type.as_primitive_type() else { continue };
        for (bound, bounds) in [(&column.lower, &mut lower), (&column.upper, &mut upper)] {
            if let Some(bytes) = bound {
                let datum = Datum::try_from_bytes(bytes, primitive.clone());
                let datum = datum.map_err(|error| make_error(format!("invalid bound for {} ({error})", field.name)))?;
                bounds.insert(column.field_id, datum);
            }
        }
    }
    for (name, (first, last)) in [(OFFSET_COLUMN, (file.start, file.end - 1)), (TIMESTAMP_COLUMN, file.ts_us)] {
        if let Some(id) = schema.field_id_by_name(name) {
            lower.insert(id, Datum::long(first));
            upper.insert(id, Datum::long(last));
        }
    }
    let counts = |count: fn(&ColumnStats) -> u64| file.columns.iter().map(|it| (it.field_id, count(it))).collect();
    DataFileBuilder::default()
        .content(DataContentType::Data)
        .file_path(file.uri.clone())
        .file_format(DataFileFormat::Parquet)
        .partition(Struct::empty())
        .record_count(file.rows)
        .file_size_in_bytes(file.size_bytes)
        .column_sizes(counts(|column| column.size_bytes))
        .value_counts(counts(|column| column.values))
        .null_value_counts(counts(|column| column.nulls))
        .lower_bounds(lower)
        .upper_bounds(upper)
        .split_offsets((!file.split_offsets.is_empty()).then(|| file.split_offsets.clone()))
        .build()
        .map_err(|error| make_error(error.to_string()))
}

/// Writes one manifest to `uri` and returns its manifest list entry.
pub(crate) async fn write_manifest(
    store: &ObjectStoreClient,
    metadata: &TableMetadata,
    snapshot_id: i64,
    uri: &str,
    entries: Vec<NewManifestEntry>,
) -> Result<ManifestFile, TableError> {
    let memory = FileIO::new_with_memory();
    let write = async {
        let spec = metadata.default_partition_spec().as_ref().clone();
        let output = memory.new_output(uri)?;
        let mut writer = ManifestWriterBuilder::new(output, Some(snapshot_id), metadata.current_schema().clone(), spec)
            .build_v2_data();
        for entry in entries {
            match entry {
                // Sequence number -1 makes the entry inherit the snapshot's sequence number from the manifest list.
                NewManifestEntry::Added(file) => writer.add_file(file, -1)?,
                NewManifestEntry::Existing(entry) => {
                    let sequence = entry.sequence_number.unwrap_or(0);
                    let snapshot = entry.snapshot_id.unwrap_or(0);
                    writer.add_existing_file(
                        entry.data_file,
                        snapshot,
                        sequence,
                        entry.file_sequence_number.or(Some(sequence)),
                    )?;
                }
                NewManifestEntry::Deleted(entry) => {
                    let entry = without_bounds(entry)?;
                    let sequence = entry.sequence_number.unwrap_or(0);
                    writer.add_delete_file(entry.data_file, sequence, entry.file_sequence_number.or(Some(sequence)))?;
                }
            }
        }
        let manifest = writer.write_manifest_file().await?;
        Ok((manifest, memory.new_input(uri)?.read().await?))
    };
    let (manifest, bytes) = write.await.map_err(TableError::iceberg("write a manifest", metadata.location()))?;
    store.put(uri, bytes).await?;
    Ok(manifest)
}

/// Writes a snapshot's manifest list to `uri`.
pub(crate) async fn write_list(
    store: &ObjectStoreClient,
    metadata: &TableMetadata,
    (snapshot_id, parent_id, sequence_number): (i64, Option<i64>, i64),
    uri: &str,
    manifests: &[ManifestFile],
) -> Result<(), TableError> {
    let memory = FileIO::new_with_memory();
    let write = async {
        let output = memory.new_output(uri)?.writer().await?;
        let mut writer = ManifestListWriter::v2(output, snapshot_id, parent_id, sequence_number);
        writer.add_manifests(manifests.iter().cloned())?;
        writer.close().await?;
        memory.new_input(uri)?.read().await
    };
    let bytes = write.await.map_err(TableError::iceberg("write a manifest list", metadata.location()))?;
    Ok(store.put(uri, bytes).await?)
}

/// Whether a table file may contain row values or their bounds: Parquet files and Avro files, including temporary Avro
/// files left by a crash.
pub(crate) fn may_contain_row_values(uri: &str) -> bool {
    uri.ends_with(".parquet") || strip_temp_suffix(uri).ends_with(".avro")
}

/// Whether `entry` records a file deletion by the snapshot `snapshot_id`.
pub(crate) fn deleted_by(entry: &ManifestEntry, snapshot_id: i64) -> bool {
    entry.status == ManifestStatus::Deleted && entry.snapshot_id == Some(snapshot_id)
}
