//! Earlier versions of a table's metadata, as long as they are there.
//!
//! A version names the newest of those before it, and the newest snapshots ([`RECENT`](super::spec::RECENT)). The oldest
//! that it names tells what came before that, and so on. So a version is of one size however many there are, and all
//! that are kept can be found from the current one.

use std::collections::BTreeMap;

use iceberg::spec::{SnapshotRef, TableMetadata};

use super::commit::now_ms;
use super::error::TableError;
use super::live::Table;
use super::{names, version};

/// By how much the clock of a file server may be ahead without being wrong, in milliseconds.
const CLOCKS_DIFFER_MS: i64 = 60_000;

/// What lies before a point in time.
#[derive(Debug, Default)]
pub(super) struct Passed {
    /// Versions that were superseded before it and are still there, oldest first, by URI.
    pub versions: Vec<String>,
    /// Snapshots from the current one of the oldest of these on, as far as they tell.
    pub snapshots: Vec<SnapshotRef>,
    /// Whether one of the versions is damaged.
    pub has_damaged: bool,
}

impl Table {
    /// The versions that were superseded before `cutoff_ms`, and their snapshots.
    pub(super) async fn passed(&self, cutoff_ms: i64) -> Result<Passed, TableError> {
        let mut passed = Passed::default();
        let Some((mut older, after)) = self.newest_before(cutoff_ms).await? else { return Ok(passed) };
        let mut by_id: BTreeMap<_, _> = after.into_iter().map(|snapshot| (snapshot.snapshot_id(), snapshot)).collect();
        let mut oldest = i64::MAX;
        while let Some(next) = older.pop() {
            let metadata = match self.earlier(&next).await {
                Ok(Some(metadata)) => metadata,
                Ok(None) => break,
                // It would keep itself and all states for ever. A later one names those before it as well.
                Err(TableError::Damaged { uri, what }) => {
                    tracing::warn!(uri, what, "an expired version of a table is damaged, and is passed over");
                    passed.versions.push(next);
                    passed.has_damaged = true;
                    continue;
                }
                Err(error) => return Err(error),
            };
            oldest = metadata.current_snapshot().map_or(i64::MIN, |snapshot| snapshot.sequence_number());
            by_id.extend(metadata.snapshots().map(|snapshot| (snapshot.snapshot_id(), snapshot.clone())));
            older = metadata.metadata_log().iter().map(|entry| entry.metadata_file.clone()).collect();
            older.retain(|before| is_before(before, &next));
            passed.versions.push(next);
        }
        passed.versions.reverse();
        // The oldest also names some whose own versions are gone, and they with them.
        passed.snapshots = ordered(by_id.values().filter(|snapshot| snapshot.sequence_number() >= oldest));
        Ok(passed)
    }

    /// The time of the table that was `cutoff_ms` by a clock that shows `now_ms`. They are the same unless the table has a later
    /// time: a clock ran ahead once, and what was changed since is stamped with no time that ever was. When its versions were
    /// written the store knows.
    pub(super) async fn table_time(&self, cutoff_ms: i64, now_ms: i64) -> Result<i64, TableError> {
        if self.metadata().last_updated_ms() <= now_ms {
            return Ok(cutoff_ms);
        }
        let newest = version::highest(&self.store, &self.location, |object| object.modified_ms < cutoff_ms).await?;
        let Some(stem) = newest else { return Ok(cutoff_ms) };
        let found = self.earlier(&names::metadata(&self.location, &stem)).await?;
        // Behind it: what it has superseded is old enough as well.
        Ok(found.map_or(cutoff_ms, |version| version.last_updated_ms().saturating_add(1).max(cutoff_ms)))
    }

    /// Whether neither the table nor the store can tell how old the last change is: a disk dates its files by the same clock, and
    /// that ran ahead. [`Table::expire`] ends this.
    ///
    /// # Errors
    /// The store's.
    pub async fn is_dated_ahead(&self) -> Result<bool, TableError> {
        let soon_ms = now_ms().saturating_add(CLOCKS_DIFFER_MS);
        if self.metadata().last_updated_ms() <= soon_ms || !self.location.starts_with("file://") {
            return Ok(false);
        }
        Ok(self.store.head(&self.metadata_uri()).await?.is_some_and(|version| version.modified_ms > soon_ms))
    }

    /// The URIs of the newest versions that were superseded before `cutoff_ms`, oldest first, and the snapshots that
    /// the one after them names.
    async fn newest_before(&self, cutoff_ms: i64) -> Result<Option<(Vec<String>, Vec<SnapshotRef>)>, TableError> {
        let mut page = self.metadata().clone();
        loop {
            let log = page.metadata_log();
            // An entry was superseded when the next one was made, the last one when the page was.
            let until = log.iter().skip(1).map(|entry| entry.timestamp_ms).chain([page.last_updated_ms()]);
            if let Some(at) = until.enumerate().filter(|(_, until_ms)| *until_ms < cutoff_ms).map(|(at, _)| at).last() {
                let after = match log.get(at + 1) {
                    Some(after) => self.earlier(&after.metadata_file).await?,
                    None => Some(page.clone()),
                };
                let after = after.map(|after| after.snapshots().cloned().collect()).unwrap_or_default();
                let older: Vec<String> = log.iter().take(at + 1).map(|entry| entry.metadata_file.clone()).collect();
                return Ok((!older.is_empty()).then_some((older, after)));
            }
            let Some(earlier) = self.page_before(&page).await? else { return Ok(None) };
            page = earlier;
        }
    }

    /// Versions from which, together, all states can be told that are still there: the current one first.
    pub(super) async fn pages(&self) -> Result<Vec<TableMetadata>, TableError> {
        let mut pages = vec![self.metadata().clone()];
        while let Some(last) = pages.last()
            && let Some(earlier) = self.page_before(last).await?
        {
            pages.push(earlier);
        }
        Ok(pages)
    }

    /// The oldest version that `page` names, if it is still there.
    async fn page_before(&self, page: &TableMetadata) -> Result<Option<TableMetadata>, TableError> {
        let Some(first) = page.metadata_log().first() else { return Ok(None) };
        let Some(earlier) = self.earlier(&first.metadata_file).await? else { return Ok(None) };
        // Whatever is written there, this comes to an end.
        let goes_back =
            earlier.metadata_log().first().is_none_or(|it| is_before(&it.metadata_file, &first.metadata_file));
        Ok(goes_back.then_some(earlier))
    }

    /// An earlier version; `None` if it is not there, or not a version of this table.
    async fn earlier(&self, uri: &str) -> Result<Option<TableMetadata>, TableError> {
        // Only what lies in this table's own directory is this table's.
        if names::stem_of(uri).is_none_or(|stem| names::metadata(&self.location, stem) != uri) {
            return Ok(None);
        }
        let Some(bytes) = self.store.get(uri).await? else { return Ok(None) };
        // What another program has made of the table, and has undone since, is in nobody's way.
        let metadata = version::parse(uri, bytes).await?;
        Ok(Some(metadata).filter(|metadata| metadata.uuid() == self.metadata().uuid()))
    }
}

/// Whether a version has a lower number than another.
fn is_before(one: &str, other: &str) -> bool {
    let number = |uri| names::stem_of(uri).map(names::number);
    number(one) < number(other)
}

/// Snapshots by the order of their changes, each once.
pub(super) fn ordered<'a>(snapshots: impl Iterator<Item = &'a SnapshotRef>) -> Vec<SnapshotRef> {
    let by_id: BTreeMap<i64, &SnapshotRef> = snapshots.map(|snapshot| (snapshot.snapshot_id(), snapshot)).collect();
    let mut all: Vec<SnapshotRef> = by_id.into_values().cloned().collect();
    all.sort_by_key(|snapshot| (snapshot.sequence_number(), snapshot.timestamp_ms()));
    all
}
