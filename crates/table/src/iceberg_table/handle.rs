//! The handle to an open Iceberg table.

use std::collections::HashMap;

use bytes::Bytes;
use iceberg::spec::{Schema, SnapshotRef, TableMetadata};
use streamcast_sys::failpoint;

use super::error::TableError;
use super::file_index::SnapshotFileIndex;
use super::format::version::MetadataVersion;
use super::format::{manifests, paths, version};
use super::spec::TableSpec;
use super::write::commit::is_our_snapshot;
use crate::data_file::DataFile;
use streamcast_store::{ObjectStoreClient, PutOutcome};

/// Handle to the Iceberg table of one log, at the metadata version it last read.
///
/// Reads are cached. Commits call [`IcebergTable::refresh`] first, so a handle can be kept indefinitely. One writer is
/// expected; concurrent writers are serialized by optimistic commits (docs/internals/storage-format.md, "Table
/// commits").
#[derive(Debug)]
pub struct IcebergTable {
    pub(crate) store: ObjectStoreClient,
    pub(crate) location: String,
    pub(crate) version: MetadataVersion,
    /// Whether the Iceberg table's `version-hint.text` names an older metadata version than the one this handle has
    /// loaded.
    pub(crate) hint_is_stale: bool,
    /// Whether `version-hint.text` was missing when the table was opened.
    pub(crate) lacks_hint: bool,
    /// Live files of the current snapshot, loaded lazily.
    pub(crate) index: Option<SnapshotFileIndex>,
    /// Lowest and highest file start offset per manifest URI, cached so that replacements can skip manifests.
    pub(crate) manifest_spans: HashMap<String, (i64, i64)>,
}

impl IcebergTable {
    /// Creates a table handle at the metadata version `version`, assuming that `version-hint.text` names that version.
    pub(crate) fn at_version(store: &ObjectStoreClient, location: &str, version: MetadataVersion) -> Self {
        let (store, location) = (store.clone(), location.to_owned());
        Self {
            store,
            location,
            version,
            hint_is_stale: false,
            lacks_hint: false,
            index: None,
            manifest_spans: HashMap::new(),
        }
    }

    /// Creates a table. Of two concurrent creations at one location, only one succeeds.
    ///
    /// # Errors
    /// [`TableError::AlreadyExists`], [`TableError::InvalidSpec`] or a store error.
    pub async fn create(store: &ObjectStoreClient, spec: &TableSpec) -> Result<Self, TableError> {
        let location = spec.location.trim_end_matches('/').to_owned();
        let exists = || TableError::AlreadyExists { location: location.clone() };
        if version::read_hint(store, &location).await?.is_some() {
            return Err(exists());
        }
        let metadata = TableSpec { location: location.clone(), ..spec.clone() }.metadata()?;
        let stem = paths::first_stem();
        let uri = paths::metadata(&location, &stem);
        store.put_if_absent(&uri, version::encode(&uri, &metadata)?).await?;
        failpoint("first table metadata version written");
        let hint = Bytes::copy_from_slice(stem.as_bytes());
        match store.put_if_absent(&paths::hint(&location), hint).await? {
            PutOutcome::Written => {}
            PutOutcome::Conflict => return Err(exists()),
        }
        let version = MetadataVersion { stem, metadata };
        Ok(Self { index: Some(SnapshotFileIndex::default()), ..Self::at_version(store, &location, version) })
    }

    /// Creates a table, or opens the existing one if it was created concurrently.
    ///
    /// # Errors
    /// As for [`IcebergTable::create`] and [`IcebergTable::open`].
    pub async fn create_or_open(store: &ObjectStoreClient, spec: &TableSpec) -> Result<Self, TableError> {
        match Self::create(store, spec).await {
            Err(TableError::AlreadyExists { location }) => {
                Self::open(store, &location).await?.ok_or(TableError::NotFound { location })
            }
            created => created,
        }
    }

    /// Loads the latest metadata version and returns whether it is newer than the handle's.
    ///
    /// # Errors
    /// As for [`IcebergTable::open`]. [`TableError::NotFound`] if the table was deleted, and [`TableError::Diverged`]
    /// if it was replaced or may have lost rows; discard the handle after either.
    pub async fn refresh(&mut self) -> Result<bool, TableError> {
        let missing = || TableError::NotFound { location: self.location.clone() };
        let hinted = version::read_hint(&self.store, &self.location).await?.ok_or_else(missing)?;
        let table = self.metadata().uuid();
        let known = paths::version_number(&self.version.stem);
        let mut later = version::follow_chain(&self.store, &self.location, table, &self.version.stem).await?;
        // Reload the table from `version-hint.text` if that file unexpectedly names a different metadata version, as
        // after an external commit, a rollback or a replacement of the table.
        if later.is_none()
            && hinted != self.version.stem
            && (paths::version_number(&hinted) > known || !self.hint_is_stale)
        {
            let found = version::find_current(&self.store, &self.location).await?.ok_or_else(missing)?;
            let number = paths::version_number(&found.version.stem);
            let is_rolled_back = number < known || (number > known && self.may_lack_rows(&found.version.metadata));
            // Fail if the table was replaced or rolled back. A replacement may belong to another stream; after a
            // rollback the cached file list is invalid, and only reopening the table checks for lost rows.
            if found.version.metadata.uuid() != table || is_rolled_back {
                return Err(TableError::Diverged { location: self.location.clone() });
            }
            later = (number > known).then_some(found.version);
        }
        self.hint_is_stale = hinted != later.as_ref().map_or(&self.version.stem, |later| &later.stem).as_str();
        let Some(current) = later else { return Ok(false) };
        if current.metadata.current_snapshot_id() != self.metadata().current_snapshot_id() {
            self.index = None;
        }
        self.version = current;
        Ok(true)
    }

    /// Whether the table may have lost rows in the metadata version `later`: it was rolled back, or its current
    /// snapshot is new and comes from another program.
    fn may_lack_rows(&self, later: &TableMetadata) -> bool {
        let state = |metadata: &TableMetadata| metadata.current_snapshot().map(|it| it.sequence_number());
        let (known_sequence, later_sequence) = (state(self.metadata()), state(later));
        later_sequence < known_sequence
            || (later_sequence > known_sequence && later.current_snapshot().is_some_and(|it| !is_our_snapshot(it)))
    }

    /// Whether the stored Iceberg table still matches this handle: there is no newer metadata version, and all cached
    /// manifests exist with their recorded sizes.
    pub async fn is_unchanged(&mut self) -> bool {
        if !matches!(self.refresh().await, Ok(false)) {
            return false;
        }
        let Some(index) = &self.index else { return true };
        for manifest in &index.manifests {
            let size = self.store.size(&manifest.manifest_path).await.ok().flatten();
            if size != u64::try_from(manifest.manifest_length).ok() {
                return false;
            }
        }
        true
    }

    /// Checks that a new reader could load the Iceberg table's current metadata file and manifest list. On failure the
    /// caller should keep this handle, because its next snapshot commit rewrites both files and so repairs the table.
    ///
    /// # Errors
    /// If either file is missing or corrupt, or the store fails.
    pub async fn check_readable(&self) -> Result<(), TableError> {
        version::find_current(&self.store, &self.location).await?;
        if let Some(snapshot) = self.current_snapshot() {
            manifests::read_list(&self.store, &self.location, snapshot).await?;
        }
        Ok(())
    }

    /// Completes an interrupted commit by pointing a stale version hint at the latest version. Returns whether the hint
    /// was stale. Call it when taking over a stream.
    ///
    /// # Errors
    /// As for [`IcebergTable::refresh`], or if the hint cannot be written.
    pub async fn repair(&mut self) -> Result<bool, TableError> {
        let _lock = self.lock().await?;
        self.repair_locked().await
    }

    /// Whether `version-hint.text` lagged behind the latest metadata version when last read. See
    /// [`IcebergTable::repair`].
    #[must_use]
    pub fn is_hint_stale(&self) -> bool {
        self.hint_is_stale
    }

    /// Updates a stale `version-hint.text` like [`IcebergTable::repair`], for callers that already hold the table lock.
    pub(crate) async fn repair_locked(&mut self) -> Result<bool, TableError> {
        self.refresh().await?;
        if !self.hint_is_stale {
            return Ok(false);
        }
        version::advance_hint(&self.store, &self.location, &self.version.stem).await?;
        self.hint_is_stale = false;
        Ok(true)
    }

    /// Returns the absolute URI under which the table was opened.
    #[must_use]
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Returns the location recorded in the table metadata, which its file URIs are based on.
    #[must_use]
    pub fn recorded_location(&self) -> &str {
        self.metadata().location().trim_end_matches('/')
    }

    /// Returns the absolute URI of the current metadata file.
    #[must_use]
    pub fn metadata_uri(&self) -> String {
        paths::metadata(&self.location, &self.version.stem)
    }

    /// Serializes the current metadata as in its `metadata.json` file.
    ///
    /// # Errors
    /// If the metadata cannot be serialized.
    pub fn metadata_json(&self) -> Result<Bytes, TableError> {
        version::encode(&self.metadata_uri(), self.metadata())
    }

    /// Returns the current metadata version number, which grows with every commit.
    #[must_use]
    pub fn version_number(&self) -> u64 {
        paths::version_number(&self.version.stem)
    }

    /// Returns the table's current Iceberg schema.
    #[must_use]
    pub fn schema(&self) -> &Schema {
        self.version.metadata.current_schema()
    }

    /// Returns the UUID assigned to the table at creation.
    #[must_use]
    pub fn uuid(&self) -> String {
        self.version.metadata.uuid().to_string()
    }

    /// Returns all table properties.
    #[must_use]
    pub(crate) fn properties(&self) -> &HashMap<String, String> {
        self.version.metadata.properties()
    }

    /// Returns the live data files in offset order, with timestamp bounds but no column statistics.
    ///
    /// # Errors
    /// If the manifests cannot be read or files overlap.
    pub async fn files(&mut self) -> Result<Vec<DataFile>, TableError> {
        Ok(self.index().await?.files.iter().map(super::file_index::SnapshotDataFile::to_data_file).collect())
    }

    /// Returns the live data files in offset order, with column statistics. Re-reads all manifests on each call.
    ///
    /// # Errors
    /// As for [`IcebergTable::files`].
    pub async fn files_with_columns(&mut self) -> Result<Vec<DataFile>, TableError> {
        let listed = self.index().await?.manifests.clone();
        let mut files = Vec::new();
        for manifest in listed.iter().filter(|manifest| manifests::live_file_count(manifest) > 0) {
            for entry in manifests::read_manifest(&self.store, manifest).await?.iter().filter(|it| it.is_alive()) {
                let live = manifests::to_live_file(&self.version.metadata, &entry.data_file)?;
                files.push(DataFile { columns: manifests::column_stats(&entry.data_file), ..live.to_data_file() });
            }
        }
        files.sort_by_key(|file| file.start);
        Ok(files)
    }

    /// Returns the table's offset range `[start, end)`; `None` if it has no files.
    ///
    /// # Errors
    /// As for [`IcebergTable::files`].
    pub async fn extent(&mut self) -> Result<Option<(i64, i64)>, TableError> {
        Ok(self.index().await?.extent())
    }

    /// Returns the number of rows in the current snapshot.
    ///
    /// # Errors
    /// As for [`IcebergTable::files`].
    pub async fn row_count(&mut self) -> Result<u64, TableError> {
        Ok(self.index().await?.rows())
    }

    pub(crate) fn current_snapshot(&self) -> Option<&SnapshotRef> {
        self.version.metadata.current_snapshot()
    }

    pub(crate) fn metadata(&self) -> &TableMetadata {
        &self.version.metadata
    }

    pub(crate) async fn index(&mut self) -> Result<&mut SnapshotFileIndex, TableError> {
        if self.index.is_none() {
            let listed = match self.current_snapshot() {
                Some(snapshot) => manifests::read_list(&self.store, &self.location, snapshot).await?,
                None => Vec::new(),
            };
            self.index = Some(manifests::read_index(&self.store, &self.version.metadata, listed).await?);
        }
        Ok(self.index.get_or_insert_default())
    }
}
