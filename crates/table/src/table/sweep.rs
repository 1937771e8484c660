//! Finding files below a table that nothing refers to: what attempts, crashes and lost races have left.

use std::collections::HashSet;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash as _, Hasher as _};
use std::time::Duration;

use iceberg::spec::SnapshotRef;

use super::commit::now_ms;
use super::error::TableError;
use super::live::Table;
use super::{manifests, names};
use crate::store::{Object, Store, StoreError};

/// What [`Table::orphans`] takes for left over.
#[derive(Debug, Clone)]
pub struct Sweep {
    /// Files younger than this stay: they may belong to a change that is under way. At least an hour.
    pub min_age: Duration,
    /// Files that stay although the table does not refer to them, such as sealed ones that are not published yet.
    pub keep: HashSet<String>,
    /// Files that go at any age, once a version was written after them: the change that they were for has lost its place.
    pub condemned: HashSet<String>,
    /// The most files found at once.
    pub max_files: usize,
    /// The time in milliseconds since 1970; without it, now.
    pub now_ms: Option<i64>,
}

impl Default for Sweep {
    fn default() -> Self {
        let min_age = Duration::from_secs(3600);
        Self { min_age, keep: HashSet::new(), condemned: HashSet::new(), max_files: 1000, now_ms: None }
    }
}

/// What was found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Swept {
    /// Files that nothing refers to and that are old enough.
    pub orphans: Vec<Object>,
    /// Whether there are more than `max_files`.
    pub more: bool,
    /// Whether a condemned file stays only because no version was written after it.
    pub wants_version: bool,
    /// Files that were looked at.
    pub seen: usize,
}

impl Swept {
    /// Deletes the orphans.
    ///
    /// # Errors
    /// When the store refuses; some may be gone then.
    pub async fn delete(&self, store: &Store) -> Result<(), StoreError> {
        let uris: Vec<String> = self.orphans.iter().map(|orphan| orphan.uri.clone()).collect();
        store.delete_many(&uris).await
    }
}

/// Files by a hash of 64 bits. Should two be the same, a file that could go stays.
///
/// It is of the name alone, which has a random part: the table may spell its directory in another way than whoever has opened it.
#[derive(Default)]
struct Reachable(HashSet<u64>);

impl Reachable {
    fn add(&mut self, uri: &str) -> bool {
        self.0.insert(hash(uri))
    }

    fn has(&self, uri: &str) -> bool {
        self.0.contains(&hash(uri))
    }
}

fn hash(uri: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    uri.rsplit('/').next().hash(&mut hasher);
    hasher.finish()
}

impl Table {
    /// Looks at every file below the table and finds those that are in none of its states, that are older than
    /// `min_age` or `condemned`, and that `keep` does not have. Versions of the metadata in the log stay.
    ///
    /// # Errors
    /// When the table or the store cannot be read.
    pub async fn orphans(&mut self, sweep: &Sweep) -> Result<Swept, TableError> {
        // Looked at first: what is written from now on is younger than the minimum age.
        let now_ms = sweep.now_ms.unwrap_or_else(now_ms);
        let min_age_ms = i64::try_from(sweep.min_age.as_millis()).unwrap_or(i64::MAX);
        self.repair().await?;
        let reachable = self.reachable().await?;
        let version_ms = self.store.head(&self.metadata_uri()).await?.map_or(i64::MIN, |version| version.modified_ms);
        let mut swept = Swept::default();
        for directory in ["metadata", "data"] {
            let mut listing = self.store.list(&format!("{}/{directory}", self.location))?;
            loop {
                let page = listing.next_page().await?;
                if page.is_empty() {
                    break;
                }
                swept.seen += page.len();
                for object in page {
                    // No change can come of what is older than the last one, or dated by a clock that ran ahead.
                    let is_settled =
                        object.modified_ms < version_ms || object.modified_ms > now_ms.saturating_add(min_age_ms);
                    let old = object.modified_ms.saturating_add(min_age_ms) < now_ms
                        || (is_settled && sweep.condemned.contains(&object.uri));
                    let marker = object.uri.ends_with("/.lock") || object.uri.ends_with('/');
                    if marker || sweep.keep.contains(&object.uri) || reachable.has(&object.uri) {
                        continue;
                    }
                    if !old {
                        swept.wants_version |= sweep.condemned.contains(&object.uri);
                        continue;
                    }
                    if swept.orphans.len() == sweep.max_files {
                        swept.more = true;
                        break;
                    }
                    swept.orphans.push(object);
                }
                if swept.more {
                    break;
                }
            }
        }
        Ok(swept)
    }

    /// Whether a file is in any state of the table that is kept, as far as its name tells.
    ///
    /// # Errors
    /// When the table or the store cannot be read.
    pub async fn refers_to(&self, uri: &str) -> Result<bool, TableError> {
        Ok(self.reachable().await?.has(uri))
    }

    async fn reachable(&self) -> Result<Reachable, TableError> {
        let mut reachable = Reachable::default();
        reachable.add(&names::hint(&self.location));
        reachable.add(&self.metadata_uri());
        // The current one first: a manifest is read once, and only for this one is it an error that one is missing.
        if let Some(current) = self.current_snapshot() {
            self.reach(&mut reachable, current).await?;
        }
        for page in self.pages().await? {
            for entry in page.metadata_log() {
                reachable.add(&entry.metadata_file);
            }
            for snapshot in page.snapshots() {
                self.reach(&mut reachable, snapshot).await?;
                // Other programs write these, and plan their queries by them.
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

    /// Adds what a snapshot has. One that is deleted, or half deleted, has less; the current one must be whole.
    async fn reach(&self, reachable: &mut Reachable, snapshot: &SnapshotRef) -> Result<(), TableError> {
        if !reachable.add(snapshot.manifest_list()) {
            return Ok(());
        }
        let whole = Some(snapshot.snapshot_id()) == self.metadata().current_snapshot_id();
        let listed = if whole {
            Some(manifests::read_list(&self.store, &self.location, snapshot).await?)
        } else {
            manifests::find_list(&self.store, &self.location, snapshot).await?
        };
        for manifest in listed.into_iter().flatten() {
            if !reachable.add(&manifest.manifest_path) {
                continue;
            }
            let entries = if whole {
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
