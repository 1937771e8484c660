//! Walks the history of a table's metadata versions.
//!
//! Each version lists a bounded number of recent versions and snapshots, so its size is constant. Its oldest metadata
//! log entry leads to the previous page of history, so all retained versions are reachable from the current one.

use std::collections::BTreeMap;

use iceberg::spec::{SnapshotRef, TableMetadata};

use super::error::TableError;
use super::format::{paths, version};
use super::handle::IcebergTable;
use super::write::commit::now_ms;

/// Tolerated clock skew of a file server in milliseconds.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// The metadata versions superseded before a cutoff time, and their snapshots.
#[derive(Debug, Default)]
pub(crate) struct ExpiredMetadataVersions {
    /// URIs of the expired Iceberg metadata files that still exist, oldest first.
    pub versions: Vec<String>,
    /// Iceberg snapshots listed in the expired metadata files, without those that an earlier expiry run already
    /// removed.
    pub snapshots: Vec<SnapshotRef>,
    /// Whether any of the expired Iceberg metadata files is corrupt.
    pub has_corrupt: bool,
}

impl IcebergTable {
    /// Collects the metadata versions superseded before `cutoff_ms`, with their snapshots.
    pub(crate) async fn expired_history(&self, cutoff_ms: i64) -> Result<ExpiredMetadataVersions, TableError> {
        let mut history = ExpiredMetadataVersions::default();
        let Some((mut older, after)) = self.newest_versions_before(cutoff_ms).await? else { return Ok(history) };
        let mut by_id: BTreeMap<_, _> = after.into_iter().map(|snapshot| (snapshot.snapshot_id(), snapshot)).collect();
        let mut oldest = i64::MAX;
        while let Some(next) = older.pop() {
            let metadata = match self.read_old_version(&next).await {
                Ok(Some(metadata)) => metadata,
                Ok(None) => break,
                // Skip a corrupt metadata file, which would otherwise block snapshot expiry forever. Its predecessors
                // are still found through the metadata logs of later versions.
                Err(TableError::Corrupt { uri, reason }) => {
                    tracing::warn!(uri, reason, "skipping a corrupt expired metadata version");
                    history.versions.push(next);
                    history.has_corrupt = true;
                    continue;
                }
                Err(error) => return Err(error),
            };
            oldest = metadata.current_snapshot().map_or(i64::MIN, |snapshot| snapshot.sequence_number());
            by_id.extend(metadata.snapshots().map(|snapshot| (snapshot.snapshot_id(), snapshot.clone())));
            older = metadata.metadata_log().iter().map(|entry| entry.metadata_file.clone()).collect();
            older.retain(|before| is_before(before, &next));
            history.versions.push(next);
        }
        history.versions.reverse();
        // Ignore Iceberg snapshots older than the oldest remaining metadata version, because an earlier run of snapshot
        // expiry has already removed them.
        history.snapshots = sort_snapshots(by_id.values().filter(|snapshot| snapshot.sequence_number() >= oldest));
        Ok(history)
    }

    /// Converts a wall-clock expiry cutoff to one comparable with the table's commit timestamps. The two differ only if
    /// a fast clock dated commits in the future; the metadata files' modification times then decide.
    pub(crate) async fn cutoff_in_table_time(&self, cutoff_ms: i64, now_ms: i64) -> Result<i64, TableError> {
        if self.metadata().last_updated_ms() <= now_ms {
            return Ok(cutoff_ms);
        }
        let newest =
            version::highest_stem(&self.store, &self.location, |object| object.modified_ms < cutoff_ms).await?;
        let Some(stem) = newest else { return Ok(cutoff_ms) };
        let found = self.read_old_version(&paths::metadata(&self.location, &stem)).await?;
        // Put the expiry cutoff 1 ms after the metadata version's commit time, so that everything it superseded counts
        // as expired.
        Ok(found.map_or(cutoff_ms, |version| version.last_updated_ms().saturating_add(1).max(cutoff_ms)))
    }

    /// Whether a local Iceberg table's last commit timestamp and its metadata file's modification time are both in the
    /// future, so that snapshot ages cannot be measured. [`IcebergTable::expire`] fixes this with an empty commit.
    ///
    /// # Errors
    /// A store error.
    pub async fn has_future_timestamp(&self) -> Result<bool, TableError> {
        let limit_ms = now_ms().saturating_add(MAX_CLOCK_SKEW_MS);
        if self.metadata().last_updated_ms() <= limit_ms || !self.location.starts_with("file://") {
            return Ok(false);
        }
        Ok(self.store.head(&self.metadata_uri()).await?.is_some_and(|version| version.modified_ms > limit_ms))
    }

    /// Finds where the expired part of an Iceberg table's history ends. Returns the URIs of the newest metadata files
    /// superseded before `cutoff_ms`, oldest first, and the snapshots of the first version that is retained.
    async fn newest_versions_before(
        &self,
        cutoff_ms: i64,
    ) -> Result<Option<(Vec<String>, Vec<SnapshotRef>)>, TableError> {
        let mut page = self.metadata().clone();
        loop {
            let log = page.metadata_log();
            // Compute when each Iceberg metadata version was superseded, since expiry counts from then: at the
            // timestamp of the next metadata log entry or, for the last entry, of the version that contains the log.
            let until = log.iter().skip(1).map(|entry| entry.timestamp_ms).chain([page.last_updated_ms()]);
            if let Some(at) = until.enumerate().filter(|(_, until_ms)| *until_ms < cutoff_ms).map(|(at, _)| at).last() {
                let after = match log.get(at + 1) {
                    Some(after) => self.read_old_version(&after.metadata_file).await?,
                    None => Some(page.clone()),
                };
                let after = after.map(|after| after.snapshots().cloned().collect()).unwrap_or_default();
                let older: Vec<String> = log.iter().take(at + 1).map(|entry| entry.metadata_file.clone()).collect();
                return Ok((!older.is_empty()).then_some((older, after)));
            }
            let Some(earlier) = self.previous_page(&page).await? else { return Ok(None) };
            page = earlier;
        }
    }

    /// Returns enough of the Iceberg table's metadata versions, newest first, to cover all retained snapshots; each
    /// version lists only a limited number of them.
    pub(crate) async fn history_pages(&self) -> Result<Vec<TableMetadata>, TableError> {
        let mut pages = vec![self.metadata().clone()];
        while let Some(last) = pages.last()
            && let Some(earlier) = self.previous_page(last).await?
        {
            pages.push(earlier);
        }
        Ok(pages)
    }

    /// Reads the oldest Iceberg metadata version that the metadata log of `page` lists, to page backwards through the
    /// table's history; `None` if it no longer exists.
    async fn previous_page(&self, page: &TableMetadata) -> Result<Option<TableMetadata>, TableError> {
        let Some(first) = page.metadata_log().first() else { return Ok(None) };
        let Some(earlier) = self.read_old_version(&first.metadata_file).await? else { return Ok(None) };
        // Require decreasing version numbers, so that a cyclic metadata log cannot cause an endless loop.
        let is_older =
            earlier.metadata_log().first().is_none_or(|it| is_before(&it.metadata_file, &first.metadata_file));
        Ok(is_older.then_some(earlier))
    }

    /// Reads an earlier metadata version; `None` if it is missing or belongs to another table.
    async fn read_old_version(&self, uri: &str) -> Result<Option<TableMetadata>, TableError> {
        // Ignore metadata log entries that point outside this table's directory.
        if paths::stem_of(uri).is_none_or(|stem| paths::metadata(&self.location, stem) != uri) {
            return Ok(None);
        }
        let Some(bytes) = self.store.get(uri).await? else { return Ok(None) };
        // Do not check an old metadata version for unsupported Iceberg features: another program may have used one and
        // reverted it since.
        let metadata = version::parse(uri, bytes).await?;
        Ok(Some(metadata).filter(|metadata| metadata.uuid() == self.metadata().uuid()))
    }
}

/// Whether the Iceberg metadata file at the URI `one` has a lower version number than the one at `other`.
fn is_before(one: &str, other: &str) -> bool {
    let number = |uri| paths::stem_of(uri).map(paths::version_number);
    number(one) < number(other)
}

/// Deduplicates snapshots and sorts them in commit order.
pub(crate) fn sort_snapshots<'a>(snapshots: impl Iterator<Item = &'a SnapshotRef>) -> Vec<SnapshotRef> {
    let by_id: BTreeMap<i64, &SnapshotRef> = snapshots.map(|snapshot| (snapshot.snapshot_id(), snapshot)).collect();
    let mut all: Vec<SnapshotRef> = by_id.into_values().cloned().collect();
    all.sort_by_key(|snapshot| (snapshot.sequence_number(), snapshot.timestamp_ms()));
    all
}
