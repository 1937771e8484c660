//! Finds orphan files: unreferenced files left under a table by failed commits and crashes.

use std::collections::HashSet;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash as _, Hasher as _};
use std::time::Duration;

use iceberg::spec::SnapshotRef;

use crate::iceberg_table::error::TableError;
use crate::iceberg_table::format::{manifests, paths};
use crate::iceberg_table::handle::IcebergTable;
use crate::iceberg_table::write::commit::now_ms;
use streamcast_store::{ObjectMetadata, ObjectStoreClient, StoreError};

/// Options for [`IcebergTable::find_orphans`].
#[derive(Debug, Clone)]
pub struct OrphanScanOptions {
    /// Minimum age of an orphan; younger files may belong to a commit in progress. Defaults to one hour.
    pub min_age: Duration,
    /// URIs to keep even if unreferenced, such as sealed files that are not yet committed.
    pub keep: HashSet<String>,
    /// URIs of unreferenced files to treat as orphans before they reach `min_age`, provided that a newer metadata
    /// version exists, so that no pending commit can still add them.
    pub urgent: HashSet<String>,
    /// Maximum number of orphan (unreferenced) files that one scan of an Iceberg table returns.
    pub max_files: usize,
    /// Current time in Unix milliseconds; defaults to the system clock.
    pub now_ms: Option<i64>,
}

impl Default for OrphanScanOptions {
    fn default() -> Self {
        let min_age = Duration::from_secs(3600);
        Self { min_age, keep: HashSet::new(), urgent: HashSet::new(), max_files: 1000, now_ms: None }
    }
}

/// The result of an orphan scan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OrphanScanResult {
    /// Unreferenced files that are safe to delete.
    pub orphans: Vec<ObjectMetadata>,
    /// Whether the list of orphan files is incomplete, because the scan found more than `max_files`.
    pub is_truncated: bool,
    /// Whether a file in [`OrphanScanOptions::urgent`] was kept because a pending commit could still add it. It becomes
    /// an orphan after the table's next commit.
    pub needs_commit: bool,
    /// Number of files that the orphan scan listed under the Iceberg table.
    pub scanned: usize,
}

impl OrphanScanResult {
    /// Deletes the orphans found by the scan.
    ///
    /// # Errors
    /// If the store fails; some files may already be deleted.
    pub async fn delete(&self, store: &ObjectStoreClient) -> Result<(), StoreError> {
        let uris: Vec<String> = self.orphans.iter().map(|orphan| orphan.uri.clone()).collect();
        store.delete_many(&uris).await
    }
}

/// Set of referenced files, stored as 64-bit hashes; a collision only keeps an orphan.
///
/// Only the file name, which has a random part, is hashed, because the table may have been opened through a different
/// path.
#[derive(Default)]
struct ReachableFiles(HashSet<u64>);

impl ReachableFiles {
    fn add(&mut self, uri: &str) -> bool {
        self.0.insert(hash(uri))
    }

    fn contains(&self, uri: &str) -> bool {
        self.0.contains(&hash(uri))
    }
}

fn hash(uri: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    uri.rsplit('/').next().hash(&mut hasher);
    hasher.finish()
}

impl IcebergTable {
    /// Lists the table's data and metadata files and returns those that no retained snapshot or metadata log
    /// references, subject to `options`.
    ///
    /// # Errors
    /// If the table cannot be read or listed.
    pub async fn find_orphans(&mut self, options: &OrphanScanOptions) -> Result<OrphanScanResult, TableError> {
        // Read the clock before the table metadata, so that files written during the scan are too young to count as
        // orphans.
        let now_ms = options.now_ms.unwrap_or_else(now_ms);
        let min_age_ms = i64::try_from(options.min_age.as_millis()).unwrap_or(i64::MAX);
        self.repair().await?;
        let reachable = self.reachable_files().await?;
        let version_ms = self.store.head(&self.metadata_uri()).await?.map_or(i64::MIN, |version| version.modified_ms);
        let mut result = OrphanScanResult::default();
        for directory in ["metadata", "data"] {
            let mut listing = self.store.list(&format!("{}/{directory}", self.location))?;
            loop {
                let page = listing.next_page().await?;
                if page.is_empty() {
                    break;
                }
                result.scanned += page.len();
                for object in page {
                    // No in-flight Iceberg commit can add a file that is older than the last commit or dated far in the
                    // future, so such a file may be deleted early if its removal is urgent.
                    let cannot_be_committed =
                        object.modified_ms < version_ms || object.modified_ms > now_ms.saturating_add(min_age_ms);
                    let old = object.modified_ms.saturating_add(min_age_ms) < now_ms
                        || (cannot_be_committed && options.urgent.contains(&object.uri));
                    let marker = object.uri.ends_with("/.lock") || object.uri.ends_with('/');
                    if marker || options.keep.contains(&object.uri) || reachable.contains(&object.uri) {
                        continue;
                    }
                    if !old {
                        result.needs_commit |= options.urgent.contains(&object.uri);
                        continue;
                    }
                    if result.orphans.len() == options.max_files {
                        result.is_truncated = true;
                        break;
                    }
                    result.orphans.push(object);
                }
                if result.is_truncated {
                    break;
                }
            }
        }
        Ok(result)
    }

    /// Whether any retained snapshot references a file with the same name as `uri`.
    ///
    /// # Errors
    /// If the table cannot be read.
    pub async fn refers_to(&self, uri: &str) -> Result<bool, TableError> {
        Ok(self.reachable_files().await?.contains(uri))
    }

    async fn reachable_files(&self) -> Result<ReachableFiles, TableError> {
        let mut reachable = ReachableFiles::default();
        reachable.add(&paths::hint(&self.location));
        reachable.add(&self.metadata_uri());
        // Collect the current snapshot's files first: each manifest is read only once, and a missing manifest is an
        // error only for the current snapshot.
        if let Some(current) = self.current_snapshot() {
            self.add_snapshot_files(&mut reachable, current).await?;
        }
        for page in self.history_pages().await? {
            for entry in page.metadata_log() {
                reachable.add(&entry.metadata_file);
            }
            for snapshot in page.snapshots() {
                self.add_snapshot_files(&mut reachable, snapshot).await?;
                // Keep the statistics files that other engines write for query planning.
                let id = snapshot.snapshot_id();
                if let Some(file) = page.statistics_for_snapshot(id) {
                    reachable.add(&file.statistics_path);
                }
                if let Some(file) = page.partition_statistics_for_snapshot(id) {
                    reachable.add(&file.statistics_path);
                }
            }
        }
        Ok(reachable)
    }

    /// Marks an Iceberg snapshot's manifests and data files as referenced, so that orphan cleanup keeps them. A missing
    /// manifest is an error only for the current snapshot.
    async fn add_snapshot_files(
        &self,
        reachable: &mut ReachableFiles,
        snapshot: &SnapshotRef,
    ) -> Result<(), TableError> {
        if !reachable.add(snapshot.manifest_list()) {
            return Ok(());
        }
        let is_current = Some(snapshot.snapshot_id()) == self.metadata().current_snapshot_id();
        let listed = if is_current {
            Some(manifests::read_list(&self.store, &self.location, snapshot).await?)
        } else {
            manifests::find_list(&self.store, &self.location, snapshot).await?
        };
        for manifest in listed.into_iter().flatten() {
            if !reachable.add(&manifest.manifest_path) {
                continue;
            }
            let entries = if is_current {
                Some(manifests::read_manifest(&self.store, &manifest).await?)
            } else {
                manifests::find_manifest(&self.store, &manifest).await?
            };
            for entry in entries.iter().flatten().filter(|entry| entry.is_alive()) {
                reachable.add(entry.file_path());
            }
        }
        Ok(())
    }
}
