//! The commit path shared by all table changes: locking, fencing, snapshots and metadata versions.

use std::collections::{BTreeMap, HashMap};

use iceberg::spec::{MAIN_BRANCH, ManifestFile, Operation, Snapshot, Summary, TableMetadata, TableMetadataBuilder};
use serde_json::json;
use streamcast_sys::{failpoint, now_us};
use uuid::Uuid;

use crate::iceberg_table::error::TableError;
use crate::iceberg_table::file_index::{SnapshotDataFile, SnapshotFileIndex};
use crate::iceberg_table::format::metadata_json::TableMetadataJson;
use crate::iceberg_table::format::{manifests, paths, version};
use crate::iceberg_table::handle::IcebergTable;
use crate::iceberg_table::properties::{ISSUED_THROUGH, OWNER, PropertyChanges};
use crate::iceberg_table::spec::{MAX_RECENT_ENTRIES, METADATA_RETENTION_PROPERTIES};
use crate::owner::OwnerFencingToken;
use streamcast_store::{AdvisoryFileLockGuard, StoreError};

/// Maximum commit attempts when concurrent writers keep winning.
pub(crate) const MAX_ATTEMPTS: usize = 5;

/// Snapshot summary key for the offset range that the snapshot added or replaced, as `start-end`.
pub(crate) const OFFSETS_SUMMARY_KEY: &str = "streamcast.offsets";

/// Fencing token and table properties that accompany a commit.
#[derive(Debug, Clone, Default)]
pub struct CommitOptions {
    /// Highest offset that the log has issued (`litelink.issued_through`). The recorded value never decreases.
    pub issued_through: Option<i64>,
    /// Fencing token of the writer. The commit is rejected if the table records a later epoch.
    pub owner: Option<OwnerFencingToken>,
    /// Additional table properties to set in the same commit.
    pub properties: BTreeMap<String, String>,
    /// Commit time in Unix milliseconds; defaults to now. Adjusted so that snapshot times never decrease.
    pub now_ms: Option<i64>,
}

/// The result of a table commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableCommitResult {
    /// Version number of the Iceberg table metadata after the commit.
    pub version: u64,
    /// Id of the new snapshot; `None` if no files changed.
    pub snapshot_id: Option<i64>,
    /// Number of data files added.
    pub added: usize,
    /// Number of data files removed.
    pub removed: usize,
    /// The table's offset range `[start, end)` after the commit; `None` if it has no files.
    pub extent: Option<(i64, i64)>,
}

/// Ids and file names of an Iceberg snapshot that is not yet committed. Each commit retry generates new ones.
pub(crate) struct PendingIcebergSnapshot {
    pub snapshot_id: i64,
    parent_id: Option<i64>,
    sequence_number: i64,
    attempt: Uuid,
    timestamp_ms: i64,
    manifest_count: usize,
}

/// The manifests and file changes that make up a new snapshot.
pub(crate) struct SnapshotChange {
    pub operation: Operation,
    pub manifests: Vec<ManifestFile>,
    pub added: Vec<SnapshotDataFile>,
    pub removed: Vec<SnapshotDataFile>,
    /// All data files of the new Iceberg snapshot, including unchanged ones.
    pub files: Vec<SnapshotDataFile>,
    /// Range `[start, end)` of stream offsets whose data files the new Iceberg snapshot adds, replaces or removes.
    pub range: (i64, i64),
}

impl PendingIcebergSnapshot {
    pub(crate) fn new(metadata: &TableMetadata, commit: &CommitOptions) -> Self {
        let attempt = Uuid::new_v4();
        let (high, low) = Uuid::new_v4().as_u64_pair();
        Self {
            // Snapshot ids are positive 63-bit random numbers; collisions within a table are negligible.
            snapshot_id: i64::try_from((high ^ low) >> 1).unwrap_or(1).max(1),
            parent_id: metadata.current_snapshot_id(),
            sequence_number: metadata.next_sequence_number(),
            attempt,
            timestamp_ms: monotonic_time_ms(metadata.last_updated_ms(), commit.now_ms.unwrap_or_else(now_ms)),
            manifest_count: 0,
        }
    }

    pub(crate) fn manifest_uri(&mut self, location: &str) -> String {
        let uri = paths::manifest(location, self.attempt, self.manifest_count);
        self.manifest_count += 1;
        uri
    }
}

/// Whether streamcast-uring created the snapshot, judged by its summary keys.
pub(crate) fn is_our_snapshot(snapshot: &Snapshot) -> bool {
    snapshot.summary().additional_properties.contains_key(OFFSETS_SUMMARY_KEY)
}

/// Returns [`now_us`] in milliseconds.
pub(crate) fn now_ms() -> i64 {
    now_us() / 1000
}

/// Returns `now_ms`, or `before_ms + 1` if the clock went backwards, so that commit times stay ordered.
pub(crate) fn monotonic_time_ms(before_ms: i64, now_ms: i64) -> i64 {
    if now_ms < before_ms { before_ms.saturating_add(1) } else { now_ms }
}

impl IcebergTable {
    /// Locks the table against other processes on this machine. Does nothing for a table in a bucket.
    pub(crate) async fn lock(&self) -> Result<AdvisoryFileLockGuard, TableError> {
        match self.store.lock(&format!("{}/.lock", paths::metadata_directory(&self.location))).await {
            Err(StoreError::NotFound { .. }) => Err(TableError::NotFound { location: self.location.clone() }),
            lock => Ok(lock?),
        }
    }

    pub(crate) fn contended(&self) -> TableError {
        TableError::Contended { location: self.location.clone(), attempts: MAX_ATTEMPTS }
    }

    /// The epoch check: fails if the table records a later epoch than that of `commit`.
    pub(crate) fn check_writer(&self, commit: &CommitOptions) -> Result<(), TableError> {
        self.check_owner(commit.owner.as_ref())
    }

    /// Returns the Iceberg table properties that `commit` would set and that differ from their current values.
    pub(crate) fn changed_properties(&self, commit: &CommitOptions) -> PropertyChanges {
        let mut changes = commit.properties.clone();
        if let Some(through) = commit.issued_through {
            let through = self.issued_through().map_or(through, |recorded| recorded.max(through));
            changes.insert(ISSUED_THROUGH.to_owned(), through.to_string());
        }
        if let Some(owner) = &commit.owner {
            changes.insert(OWNER.to_owned(), json!(owner).to_string());
        }
        changes.retain(|key, value| self.properties().get(key) != Some(value));
        changes.into_iter().map(|(key, value)| (key, Some(value))).collect()
    }

    /// Commits a metadata version that only changes properties. Returns `false` if a concurrent writer committed first.
    pub(crate) async fn commit_properties(
        &mut self,
        changes: &PropertyChanges,
        at_ms: Option<i64>,
    ) -> Result<bool, TableError> {
        let mut json = TableMetadataJson::from_metadata(self.metadata_uri(), self.metadata())?;
        json.advance_version(at_ms.unwrap_or_else(now_ms));
        json.set_properties(changes);
        let metadata = json.into_metadata()?;
        let index = self.index.clone();
        self.commit_version(metadata, index).await
    }

    /// Writes a snapshot's manifest list and commits it. Returns `None` if a concurrent writer committed first.
    pub(crate) async fn commit_snapshot(
        &mut self,
        draft: PendingIcebergSnapshot,
        change: SnapshotChange,
        commit: &CommitOptions,
    ) -> Result<Option<TableCommitResult>, TableError> {
        // Drop manifests that only record the deletions of earlier snapshots.
        let listed: Vec<_> = change
            .manifests
            .into_iter()
            .filter(|it| manifests::live_file_count(it) > 0 || it.added_snapshot_id == draft.snapshot_id)
            .collect();
        let list = paths::manifest_list(&self.location, draft.snapshot_id, draft.attempt);
        let numbers = (draft.snapshot_id, draft.parent_id, draft.sequence_number);
        manifests::write_list(&self.store, self.metadata(), numbers, &list, &listed).await?;
        failpoint("table manifests written");
        // Read the manifest list back to get the sequence numbers assigned to the new manifests.
        let listed = manifests::read_new_list(&self.store, &self.location, &list).await?;
        let index = SnapshotFileIndex { files: change.files, manifests: listed };
        let mut summary = snapshot_summary(&change.added, &change.removed, &index);
        summary.insert(OFFSETS_SUMMARY_KEY.to_owned(), format!("{}-{}", change.range.0, change.range.1));
        let snapshot = Snapshot::builder()
            .with_snapshot_id(draft.snapshot_id)
            .with_parent_snapshot_id(draft.parent_id)
            .with_sequence_number(draft.sequence_number)
            .with_timestamp_ms(draft.timestamp_ms)
            .with_manifest_list(list)
            .with_summary(Summary { operation: change.operation, additional_properties: summary })
            .with_schema_id(self.metadata().current_schema_id())
            .build();
        let mut properties: HashMap<_, _> =
            self.changed_properties(commit).into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        properties
            .extend(METADATA_RETENTION_PROPERTIES.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        let dropped = self.snapshots_to_drop()?;
        let builder = self.metadata().clone().into_builder(Some(self.metadata_uri()));
        let built = builder
            .remove_snapshots(&dropped)
            .set_properties(properties)
            .and_then(|builder| builder.set_branch_snapshot(snapshot, MAIN_BRANCH))
            .and_then(TableMetadataBuilder::build);
        let metadata = built.map_err(self.iceberg_error("add a snapshot"))?.metadata;
        let extent = index.extent();
        if !self.commit_version(metadata, Some(index)).await? {
            return Ok(None);
        }
        Ok(Some(TableCommitResult {
            version: self.version_number(),
            snapshot_id: Some(draft.snapshot_id),
            added: change.added.len(),
            removed: change.removed.len(),
            extent,
        }))
    }

    /// Writes the next metadata version, then the version hint. Returns `false` if a concurrent writer committed first.
    ///
    /// If only the hint write fails, the commit stands but readers may not see it until the next commit or
    /// [`IcebergTable::repair`].
    pub(crate) async fn commit_version(
        &mut self,
        metadata: TableMetadata,
        index: Option<SnapshotFileIndex>,
    ) -> Result<bool, TableError> {
        let installed = version::try_commit(&self.store, &self.location, &self.version.stem, metadata).await?;
        let Some(version) = installed else { return Ok(false) };
        self.version = version;
        self.index = index;
        self.hint_is_stale = true;
        failpoint("table metadata version written");
        version::advance_hint(&self.store, &self.location, &self.version.stem).await?;
        self.hint_is_stale = false;
        failpoint("table version hint written");
        Ok(true)
    }

    /// Returns the oldest snapshots, which the next metadata file omits to limit its size; earlier metadata files still
    /// list them. Empty if the table has branches or tags.
    fn snapshots_to_drop(&self) -> Result<Vec<i64>, TableError> {
        let ordered = self.ordered_snapshots();
        let excess = ordered.len().saturating_sub(MAX_RECENT_ENTRIES - 1);
        if excess == 0 || TableMetadataJson::from_metadata(self.metadata_uri(), self.metadata())?.has_branches() {
            return Ok(Vec::new());
        }
        let current = self.metadata().current_snapshot_id();
        Ok(ordered[..excess].iter().map(|it| it.snapshot_id()).filter(|id| Some(*id) != current).collect())
    }

    /// Returns the result to report when an Iceberg commit added and removed no data files.
    pub(crate) async fn no_op_result(&mut self) -> Result<TableCommitResult, TableError> {
        let extent = self.extent().await?;
        Ok(TableCommitResult { version: self.version_number(), snapshot_id: None, added: 0, removed: 0, extent })
    }

    pub(crate) fn iceberg_error(&self, action: &'static str) -> impl FnOnce(iceberg::Error) -> TableError + use<> {
        TableError::iceberg(action, &self.location)
    }
}

/// Builds Iceberg's standard snapshot summary counters.
fn snapshot_summary(
    added: &[SnapshotDataFile],
    removed: &[SnapshotDataFile],
    after: &SnapshotFileIndex,
) -> HashMap<String, String> {
    let rows = |files: &[SnapshotDataFile]| files.iter().map(|file| file.rows).sum::<u64>();
    let bytes = |files: &[SnapshotDataFile]| files.iter().map(|file| file.size_bytes).sum::<u64>();
    let mut summary = HashMap::new();
    let mut put = |key: &str, value: u64| summary.insert(key.to_owned(), value.to_string());
    if !added.is_empty() {
        put("added-data-files", added.len() as u64);
        put("added-records", rows(added));
        put("added-files-size", bytes(added));
    }
    if !removed.is_empty() {
        put("deleted-data-files", removed.len() as u64);
        put("deleted-records", rows(removed));
        put("removed-files-size", bytes(removed));
    }
    put("total-data-files", after.files.len() as u64);
    put("total-records", after.rows());
    put("total-files-size", after.size_bytes());
    put("total-delete-files", 0);
    put("total-position-deletes", 0);
    put("total-equality-deletes", 0);
    summary
}
