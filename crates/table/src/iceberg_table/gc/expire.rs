//! Snapshot expiry: deletes old snapshots, the files that only they reference, and old metadata versions.
//!
//! Age counts from when a snapshot was superseded, so a reader that opened the table just before a commit gets the full
//! retention period. Metadata versions are deleted last, so a run that crashes is completed by the next one.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use iceberg::spec::SnapshotRef;
use streamcast_sys::{failpoint, should_log_blocker};

use crate::iceberg_table::error::TableError;
use crate::iceberg_table::format::manifests;
use crate::iceberg_table::format::metadata_json::TableMetadataJson;
use crate::iceberg_table::handle::IcebergTable;
use crate::iceberg_table::history::{ExpiredMetadataVersions, sort_snapshots};
use crate::iceberg_table::write::commit::{MAX_ATTEMPTS, now_ms};
use crate::owner::OwnerFencingToken;

/// Options for [`IcebergTable::expire`].
#[derive(Debug, Clone)]
pub struct SnapshotExpiryOptions {
    /// Time for which a superseded snapshot stays readable. Defaults to one hour.
    pub retention: Duration,
    /// URIs of data files to keep even if no retained snapshot references them.
    pub keep: HashSet<String>,
    /// The caller's fencing token. Expiry fails if the table has a different owner.
    pub owner: Option<OwnerFencingToken>,
    /// Current time in Unix milliseconds; defaults to the system clock.
    pub now_ms: Option<i64>,
}

impl Default for SnapshotExpiryOptions {
    fn default() -> Self {
        Self { retention: Duration::from_secs(3600), keep: HashSet::new(), owner: None, now_ms: None }
    }
}

/// The snapshots and files removed by one expiry run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotExpiryResult {
    /// Number of snapshots expired.
    pub snapshots: usize,
    /// URIs of the deleted data files.
    pub data_files: Vec<String>,
    /// Number of manifests, manifest lists and metadata versions deleted.
    pub metadata_files: usize,
}

/// URIs of the data and metadata files that only expired snapshots reference.
#[derive(Default)]
struct ExpiredFiles {
    data: BTreeSet<String>,
    metadata: BTreeSet<String>,
}

impl IcebergTable {
    /// Expires the snapshots superseded longer than the retention ago and deletes the files that only they reference.
    /// The next call completes an interrupted run. No snapshots expire while the table has branches or tags.
    ///
    /// # Errors
    /// If the table has another owner, commits keep conflicting, or the store fails.
    pub async fn expire(&mut self, options: &SnapshotExpiryOptions) -> Result<SnapshotExpiryResult, TableError> {
        let lock = self.lock().await?;
        let retention_ms = i64::try_from(options.retention.as_millis()).unwrap_or(i64::MAX);
        let at_ms = options.now_ms.unwrap_or_else(now_ms);
        for _ in 0..MAX_ATTEMPTS {
            self.repair_locked().await?;
            self.check_owner(options.owner.as_ref())?;
            // If the last commit is dated in the future, make an empty commit, so that snapshot ages can be measured
            // from the new metadata file's modification time.
            if self.has_future_timestamp().await? && !self.commit_properties(&BTreeMap::new(), Some(at_ms)).await? {
                continue;
            }
            let cutoff_ms = self.cutoff_in_table_time(at_ms.saturating_sub(retention_ms), at_ms).await?;
            let mut json = TableMetadataJson::from_metadata(self.metadata_uri(), self.metadata())?;
            let branches = json.has_branches();
            if branches && should_log_blocker("branches", &self.location) {
                let names = json.branches().join(", ");
                tracing::warn!(
                    table = self.location,
                    names,
                    help = "remove the tags and branches with the program that created them",
                    "tags or branches block snapshot expiry: replaced files are kept and erasures are not purged"
                );
            }
            let history = self.expired_history(cutoff_ms).await?;
            // Commit the removal of expired snapshots before deleting their files, so that readers never see a snapshot
            // with missing files.
            let expired_current = if branches { Vec::new() } else { self.old_snapshots(cutoff_ms) };
            let expired_versions = json.expire_metadata_log(cutoff_ms);
            if expired_current.is_empty() && expired_versions.is_empty() && history.versions.is_empty() {
                return Ok(SnapshotExpiryResult::default());
            }
            let (old, all_snapshots) =
                if branches { (HashSet::new(), Vec::new()) } else { self.classify_snapshots(&history, cutoff_ms) };
            // Do nothing if only one Iceberg metadata version is due to expire. Expiry itself commits a new version, so
            // on an idle table it would otherwise repeat forever.
            let is_single = expired_versions.len() == 1 && history.versions.len() == 1 && !history.has_corrupt;
            if is_single && expired_current.is_empty() && old.is_empty() {
                return Ok(SnapshotExpiryResult::default());
            }
            let mut garbage = self.find_expired_files(&all_snapshots, &old).await?;
            self.exclude_current_files(&mut garbage).await?;
            if !expired_current.is_empty() || !expired_versions.is_empty() {
                json.remove_snapshots(&expired_current);
                json.advance_version(at_ms);
                let index = self.index.clone();
                if !self.commit_version(json.into_metadata()?, index).await? {
                    continue;
                }
            }
            drop(lock);
            return self.delete_expired(garbage, history, old.len(), &options.keep).await;
        }
        Err(self.contended())
    }

    /// Whether branches or tags prevent old snapshots from expiring.
    ///
    /// # Errors
    /// If the current metadata cannot be serialized.
    pub fn is_expiry_blocked(&self) -> Result<bool, TableError> {
        Ok(self.snapshot_count() > 1
            && TableMetadataJson::from_metadata(self.metadata_uri(), self.metadata())?.has_branches())
    }

    /// Deletes data files, then manifests and manifest lists, then metadata versions.
    async fn delete_expired(
        &self,
        garbage: ExpiredFiles,
        history: ExpiredMetadataVersions,
        snapshots: usize,
        keep: &HashSet<String>,
    ) -> Result<SnapshotExpiryResult, TableError> {
        let data_files: Vec<String> = garbage.data.into_iter().filter(|uri| !keep.contains(uri)).collect();
        self.store.delete_many(&data_files).await.map_err(TableError::CleanupFailed)?;
        failpoint("expired data files deleted");
        let metadata: Vec<String> = garbage.metadata.into_iter().collect();
        self.store.delete_many(&metadata).await.map_err(TableError::CleanupFailed)?;
        failpoint("expired manifests deleted");
        self.store.delete_many(&history.versions).await.map_err(TableError::CleanupFailed)?;
        Ok(SnapshotExpiryResult { snapshots, data_files, metadata_files: metadata.len() + history.versions.len() })
    }

    /// Returns the ids of the current version's snapshots that were superseded before `cutoff_ms`.
    fn old_snapshots(&self, cutoff_ms: i64) -> Vec<i64> {
        let current = self.metadata().current_snapshot_id();
        superseded_before(&self.ordered_snapshots(), cutoff_ms).filter(|id| Some(*id) != current).collect()
    }

    /// Returns the ids of the snapshots superseded before `cutoff_ms`, and all known snapshots, oldest first.
    fn classify_snapshots(
        &self,
        history: &ExpiredMetadataVersions,
        cutoff_ms: i64,
    ) -> (HashSet<i64>, Vec<SnapshotRef>) {
        let all_snapshots = sort_snapshots(history.snapshots.iter().chain(self.metadata().snapshots()));
        let current = self.metadata().current_snapshot_id();
        let old = superseded_before(&all_snapshots.iter().collect::<Vec<_>>(), cutoff_ms)
            .filter(|id| Some(*id) != current)
            .collect();
        (old, all_snapshots)
    }

    /// Finds the files that only the `old` snapshots reference. A removed file is never re-added, so comparing each
    /// snapshot with its successor is enough. Missing or corrupt manifests of expired snapshots are skipped; orphan
    /// cleanup finds their files.
    async fn find_expired_files(
        &self,
        all_snapshots: &[SnapshotRef],
        old: &HashSet<i64>,
    ) -> Result<ExpiredFiles, TableError> {
        let mut garbage = ExpiredFiles::default();
        let mut before: Option<HashSet<String>> = None;
        for pair in all_snapshots.windows(2) {
            if !old.contains(&pair[0].snapshot_id()) {
                before = None;
                continue;
            }
            garbage.metadata.insert(pair[0].manifest_list().to_owned());
            let older = match before.take() {
                Some(older) => older,
                None => self.manifest_uris(&pair[0]).await?,
            };
            let id = pair[1].snapshot_id();
            let found = manifests::find_list(&self.store, &self.location, &pair[1]).await;
            let Some(newer_manifests) = skip_if_corrupt(found, old.contains(&id))? else { continue };
            for manifest in newer_manifests.iter().filter(|it| it.added_snapshot_id == id && it.has_deleted_files()) {
                let found = manifests::find_manifest(&self.store, manifest).await;
                let entries = skip_if_corrupt(found, old.contains(&id))?.unwrap_or_default();
                let removed = entries.iter().filter(|entry| manifests::deleted_by(entry, id));
                garbage.data.extend(removed.map(|entry| entry.file_path().to_owned()));
            }
            let newer: HashSet<String> = newer_manifests.into_iter().map(|manifest| manifest.manifest_path).collect();
            garbage.metadata.extend(older.difference(&newer).cloned());
            before = Some(newer);
        }
        self.exclude_external_files(&mut garbage);
        Ok(garbage)
    }

    /// Excludes the files of the current snapshot from deletion. After an external rollback or branch, it may use files
    /// that seem to belong only to expired snapshots.
    async fn exclude_current_files(&mut self, garbage: &mut ExpiredFiles) -> Result<(), TableError> {
        if garbage.metadata.is_empty() {
            return Ok(());
        }
        let index = self.index().await?;
        for manifest in &index.manifests {
            garbage.metadata.remove(&manifest.manifest_path);
        }
        for file in &index.files {
            garbage.data.remove(&*file.uri);
        }
        Ok(())
    }

    /// Excludes files outside the table's directory from deletion, even if the table references them.
    fn exclude_external_files(&self, garbage: &mut ExpiredFiles) {
        let prefix = format!("{}/", self.location);
        garbage.data.retain(|uri| uri.starts_with(&prefix));
        garbage.metadata.retain(|uri| uri.starts_with(&prefix));
    }

    async fn manifest_uris(&self, snapshot: &SnapshotRef) -> Result<HashSet<String>, TableError> {
        let listed = skip_if_corrupt(manifests::find_list(&self.store, &self.location, snapshot).await, true)?;
        Ok(listed.into_iter().flatten().map(|manifest| manifest.manifest_path).collect())
    }
}

/// Treats a corrupt file of an expired snapshot as missing; otherwise it would block expiry forever.
fn skip_if_corrupt<T>(found: Result<Option<T>, TableError>, is_expired: bool) -> Result<Option<T>, TableError> {
    match found {
        Err(TableError::Corrupt { uri, reason }) if is_expired => {
            tracing::warn!(uri, reason, "skipping a corrupt file of an expired snapshot");
            Ok(None)
        }
        found => found,
    }
}

/// Returns the ids of the `ordered` snapshots whose successor was committed before `cutoff_ms`.
fn superseded_before<'a>(ordered: &'a [&'a SnapshotRef], cutoff_ms: i64) -> impl Iterator<Item = i64> + 'a {
    let old = ordered.windows(2).filter(move |pair| pair[1].timestamp_ms() < cutoff_ms);
    old.map(|pair| pair[0].snapshot_id())
}
