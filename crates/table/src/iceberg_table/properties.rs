//! Table properties that record offsets, retirement and ownership.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamcast_proto::json;

use super::error::TableError;
use super::handle::IcebergTable;
use super::spec::{ARROW_SCHEMA, SORT_BY};
use super::write::commit::{CommitOptions, MAX_ATTEMPTS, now_ms};
use crate::owner::OwnerFencingToken;

pub(crate) const ISSUED_THROUGH: &str = "litelink.issued_through";
pub(crate) const RETIRED: &str = "litelink.retired";
pub(crate) const OWNER: &str = "streamcast.owner";
const CLEARED: &str = "streamcast.cleared";

/// Table property updates by name: `Some` sets a value and `None` removes the property.
pub(crate) type PropertyChanges = BTreeMap<String, Option<String>>;

/// The value of the table property `litelink.retired`, which marks a log as finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRetirementMarker {
    /// Last offset of the log; `None` if it never had a row.
    pub through: Option<i64>,
    /// Retirement time in ISO 8601 with a UTC offset, such as `2026-11-29T19:17:55+00:00`.
    pub at: String,
}

impl IcebergTable {
    /// Returns the highest offset that the log had issued at its last commit.
    #[must_use]
    pub fn issued_through(&self) -> Option<i64> {
        self.properties().get(ISSUED_THROUGH)?.parse().ok()
    }

    /// Returns the hex-encoded Arrow IPC schema of all columns except the offset.
    #[must_use]
    pub fn arrow_schema(&self) -> Option<&str> {
        self.properties().get(ARROW_SCHEMA).map(String::as_str)
    }

    /// Returns the sort columns from the property `litelink.sort_by`, if it is set.
    #[must_use]
    pub fn sort_by(&self) -> Option<Vec<String>> {
        json::deserialize(self.properties().get(SORT_BY)?).ok()
    }

    /// Returns the column names of the table's default Iceberg sort order; empty if unsorted.
    #[must_use]
    pub fn sort_order(&self) -> Vec<String> {
        let name = |id| self.schema().field_by_id(id).map(|field| field.name.clone());
        self.metadata().default_sort_order().fields.iter().filter_map(|field| name(field.source_id)).collect()
    }

    /// Returns the table property that marks the table's log as retired; `None` if it is absent or unparsable.
    #[must_use]
    pub fn retired(&self) -> Option<LogRetirementMarker> {
        json::deserialize(self.properties().get(RETIRED)?).ok()
    }

    /// Whether [`IcebergTable::set_cleared`] recorded that the table has no old files left to clean up, only those of
    /// its current snapshot.
    #[must_use]
    pub fn is_cleared(&self) -> bool {
        self.properties().get(CLEARED) == Some(&self.snapshot_token())
    }

    /// Returns the current snapshot id as the value for the Iceberg table property `streamcast.cleared`, which records
    /// that garbage collection left no obsolete files. A new snapshot thus invalidates the property.
    fn snapshot_token(&self) -> String {
        self.metadata().current_snapshot_id().unwrap_or(-1).to_string()
    }

    /// Returns the time since the last commit. Uses the store's modification time if the commit is dated in the future.
    ///
    /// # Errors
    /// A store error.
    pub async fn unchanged_for(&self) -> Result<Duration, TableError> {
        let (now_ms, mut since_ms) = (now_ms(), self.metadata().last_updated_ms());
        if since_ms > now_ms {
            since_ms = self.store.head(&self.metadata_uri()).await?.map_or(now_ms, |version| version.modified_ms);
        }
        Ok(Duration::from_millis(u64::try_from(now_ms - since_ms).unwrap_or(0)))
    }

    /// Returns the fencing token of the highest epoch that has committed to the table.
    #[must_use]
    pub fn owner(&self) -> Option<OwnerFencingToken> {
        json::deserialize(self.properties().get(OWNER)?).ok()
    }

    /// Checks the caller's fencing token `ours` against the one in the cached table metadata, without a request to the
    /// store.
    ///
    /// # Errors
    /// [`TableError::OwnerMismatch`] if the table has a different owner.
    pub fn check_owner(&self, ours: Option<&OwnerFencingToken>) -> Result<(), TableError> {
        match self.owner() {
            Some(owner) if !OwnerFencingToken::permits_write(Some(&owner), ours) => {
                Err(TableError::OwnerMismatch { location: self.location.clone(), owner: Box::new(owner) })
            }
            _ => Ok(()),
        }
    }

    /// Takes ownership of the table by recording the fencing token of `commit`, which fences out writers of
    /// earlier epochs. Returns false and changes nothing if the table was retired since it was read.
    ///
    /// # Errors
    /// As for [`IcebergTable::set_properties`]; [`TableError::OwnerMismatch`] if a later epoch has taken it over.
    pub async fn take_over(&mut self, commit: &CommitOptions) -> Result<bool, TableError> {
        let was_retired = self.retired().is_some();
        self.update_properties(commit.now_ms, |table| {
            table.check_writer(commit)?;
            Ok((was_retired || table.retired().is_none()).then(|| table.changed_properties(commit)))
        })
        .await
    }

    /// Commits an empty metadata version, so that a delayed in-flight commit can no longer succeed. Does nothing if a
    /// newer writer has already fenced out `commit`.
    ///
    /// # Errors
    /// If commits keep conflicting or the store fails.
    pub async fn fence(&mut self, commit: &CommitOptions) -> Result<(), TableError> {
        let empty_commit = |table: &Self| Ok(table.check_writer(commit).is_ok().then(PropertyChanges::new));
        self.update_properties(commit.now_ms, empty_commit).await.map(drop)
    }

    /// Sets or removes table properties. Commits nothing if no value changes.
    ///
    /// # Errors
    /// [`TableError::OwnerMismatch`] if the table has a different owner, [`TableError::Contended`], or a store error.
    pub async fn set_properties(
        &mut self,
        changes: &PropertyChanges,
        owner: Option<&OwnerFencingToken>,
    ) -> Result<(), TableError> {
        self.update_owned_properties(owner, |_| changes.clone()).await
    }

    /// Records `through` as the highest offset ever assigned to a row of the log (table property
    /// `litelink.issued_through`), unless a higher one is recorded.
    ///
    /// # Errors
    /// As for [`IcebergTable::set_properties`].
    pub async fn issue_through(&mut self, through: i64, owner: Option<&OwnerFencingToken>) -> Result<(), TableError> {
        let commit = CommitOptions { issued_through: Some(through), ..CommitOptions::default() };
        self.update_owned_properties(owner, |table| table.changed_properties(&commit)).await
    }

    /// Records in an Iceberg table property that garbage collection is complete: only the files of the current snapshot
    /// remain.
    ///
    /// # Errors
    /// As for [`IcebergTable::set_properties`].
    pub async fn set_cleared(&mut self, owner: Option<&OwnerFencingToken>) -> Result<(), TableError> {
        self.set_properties(&PropertyChanges::from([(CLEARED.to_owned(), Some(self.snapshot_token()))]), owner).await
    }

    /// Marks the table's log as retired. An existing marker is kept.
    ///
    /// # Errors
    /// As for [`IcebergTable::set_properties`].
    pub async fn retire(
        &mut self,
        marker: &LogRetirementMarker,
        owner: Option<&OwnerFencingToken>,
    ) -> Result<(), TableError> {
        let text = serde_json::json!({"through": marker.through, "at": marker.at}).to_string();
        self.update_owned_properties(owner, |table| match table.retired() {
            Some(_) => PropertyChanges::new(),
            None => PropertyChanges::from([(RETIRED.to_owned(), Some(text.clone()))]),
        })
        .await
    }

    /// Checks the caller's fencing token, then commits the table properties from `compute_changes` that differ from
    /// their current values.
    async fn update_owned_properties(
        &mut self,
        owner: Option<&OwnerFencingToken>,
        compute_changes: impl Fn(&Self) -> PropertyChanges,
    ) -> Result<(), TableError> {
        let decide = |table: &Self| {
            table.check_owner(owner)?;
            let mut changes = compute_changes(table);
            changes.retain(|key, value| table.properties().get(key) != value.as_ref());
            Ok(Some(changes).filter(|changes| !changes.is_empty()))
        };
        self.update_properties(None, decide).await.map(drop)
    }

    /// Commits the Iceberg table property changes that the callback `decide` computes from the latest metadata,
    /// retrying on conflict. Returns false if `decide` returns `None`.
    async fn update_properties(
        &mut self,
        at_ms: Option<i64>,
        decide: impl Fn(&Self) -> Result<Option<PropertyChanges>, TableError>,
    ) -> Result<bool, TableError> {
        let _lock = self.lock().await?;
        for _ in 0..MAX_ATTEMPTS {
            self.repair_locked().await?;
            let Some(changes) = decide(self)? else { return Ok(false) };
            if self.commit_properties(&changes, at_ms).await? {
                return Ok(true);
            }
        }
        Err(self.contended())
    }
}
