//! What a table says of itself besides its files.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamcast_proto::schema::json;

use super::commit::{Commit, MAX_ATTEMPTS, now_ms};
use super::error::TableError;
use super::live::Table;
use super::spec::{ARROW_SCHEMA, SORT_BY};
use crate::owner::Owner;

pub(super) const ISSUED_THROUGH: &str = "litelink.issued_through";
pub(super) const RETIRED: &str = "litelink.retired";
pub(super) const WRITER_EPOCH: &str = "streamcast.writer-epoch";
pub(super) const OWNER: &str = "streamcast.owner";
const CLEARED: &str = "streamcast.cleared";

/// Properties by name: the value to be set, or `None` for one to be removed.
pub type Changes = BTreeMap<String, Option<String>>;

/// That a log is finished, as its table says it (`litelink.retired`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// The last offset of the log; `None` if it never had one.
    pub through: Option<i64>,
    /// When, in ISO 8601 with an offset: `2026-11-29T19:17:55+00:00`.
    pub at: String,
}

impl Table {
    /// The last offset that the log had given out when it was last published.
    #[must_use]
    pub fn issued_through(&self) -> Option<i64> {
        self.properties().get(ISSUED_THROUGH)?.parse().ok()
    }

    /// The Arrow schema of the columns without the offset: an IPC message in hexadecimal digits.
    #[must_use]
    pub fn arrow_schema(&self) -> Option<&str> {
        self.properties().get(ARROW_SCHEMA).map(String::as_str)
    }

    /// The columns that rows are sorted by in a file; `None` if the table does not say.
    #[must_use]
    pub fn sort_by(&self) -> Option<Vec<String>> {
        json::deserialize(self.properties().get(SORT_BY)?).ok()
    }

    /// The columns of the declared sort order; empty if there is none.
    #[must_use]
    pub fn sort_order(&self) -> Vec<String> {
        let name = |id| self.schema().field_by_id(id).map(|field| field.name.clone());
        self.metadata().default_sort_order().fields.iter().filter_map(|field| name(field.source_id)).collect()
    }

    /// The mark of a finished log. One that cannot be read counts as none.
    #[must_use]
    pub fn retired(&self) -> Option<Retired> {
        json::deserialize(self.properties().get(RETIRED)?).ok()
    }

    /// Whether nothing is left below the table of a finished log that its current snapshot does not need, as
    /// [`Table::set_cleared`] noted.
    #[must_use]
    pub fn is_cleared(&self) -> bool {
        self.properties().get(CLEARED) == Some(&self.state())
    }

    /// The current snapshot: another one has left something behind again.
    fn state(&self) -> String {
        self.metadata().current_snapshot_id().unwrap_or(-1).to_string()
    }

    /// For how long the table has been as it is. Where a clock ran ahead once, only the store knows.
    ///
    /// # Errors
    /// The store's.
    pub async fn unchanged_for(&self) -> Result<Duration, TableError> {
        let (now_ms, mut since_ms) = (now_ms(), self.metadata().last_updated_ms());
        if since_ms > now_ms {
            since_ms = self.store.head(&self.metadata_uri()).await?.map_or(now_ms, |version| version.modified_ms);
        }
        Ok(Duration::from_millis(u64::try_from(now_ms - since_ms).unwrap_or(0)))
    }

    /// The highest epoch of a server that changed the table.
    #[must_use]
    pub fn writer_epoch(&self) -> Option<u64> {
        self.properties().get(WRITER_EPOCH)?.parse().ok()
    }

    /// Who writes the table since its stream was restored.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        json::deserialize(self.properties().get(OWNER)?).ok()
    }

    /// Whether `ours` may change the table, as far as is known without asking the store.
    ///
    /// # Errors
    /// [`TableError::Owned`] when it may not.
    pub fn check_owner(&self, ours: Option<&Owner>) -> Result<(), TableError> {
        match self.owner() {
            Some(owner) if !Owner::admits(Some(&owner), ours) => {
                Err(TableError::Owned { location: self.location.clone(), owner: Box::new(owner) })
            }
            _ => Ok(()),
        }
    }

    /// Makes the owner and the epoch of `commit` those of the table, whoever is known to have it: from now on all others are refused.
    /// False if it has been marked as finished since it was read, and is left as it is.
    ///
    /// # Errors
    /// As [`Table::set_properties`], with [`TableError::Owned`] if another has taken it over since it was read.
    pub async fn take_over(&mut self, commit: &Commit) -> Result<bool, TableError> {
        let (former, was_marked) = (self.owner(), self.retired().is_some());
        self.change_properties(commit.now_ms, |table| {
            table.check_owner(former.as_ref())?;
            Ok((was_marked || table.retired().is_none()).then(|| table.wanted_properties(commit)))
        })
        .await
    }

    /// Writes a version that changes nothing. It takes the place of any change that is still on its way to the store, so what the
    /// table lacks afterwards it will not get. One that refuses `commit` was written since by its new writer, and is left alone.
    ///
    /// # Errors
    /// When another writer is in the way, or the store fails.
    pub async fn fence(&mut self, commit: &Commit) -> Result<(), TableError> {
        let nothing = |table: &Self| Ok(table.check_writer(commit).is_ok().then(Changes::new));
        self.change_properties(commit.now_ms, nothing).await.map(drop)
    }

    /// Sets properties, and removes those given as `None`. Nothing is written when nothing changes.
    ///
    /// # Errors
    /// When another writer is in the way, or the store fails; [`TableError::Owned`] unless it is `owner`'s to the last.
    pub async fn set_properties(&mut self, changes: &Changes, owner: Option<&Owner>) -> Result<(), TableError> {
        self.change_own(owner, |_| changes.clone()).await
    }

    /// Notes that offsets up to `through` are given out, unless the table knows of later ones.
    ///
    /// # Errors
    /// As [`Table::set_properties`].
    pub async fn issue_through(&mut self, through: i64, owner: Option<&Owner>) -> Result<(), TableError> {
        let commit = Commit { issued_through: Some(through), ..Commit::default() };
        self.change_own(owner, |table| table.wanted_properties(&commit)).await
    }

    /// Notes that nothing is left that the snapshot which is known here does not need.
    ///
    /// # Errors
    /// As [`Table::set_properties`].
    pub async fn set_cleared(&mut self, owner: Option<&Owner>) -> Result<(), TableError> {
        self.set_properties(&Changes::from([(CLEARED.to_owned(), Some(self.state()))]), owner).await
    }

    /// Marks the table as that of a finished log. A mark that is there is kept.
    ///
    /// # Errors
    /// As [`Table::set_properties`].
    pub async fn retire(&mut self, mark: &Retired, owner: Option<&Owner>) -> Result<(), TableError> {
        let text = serde_json::json!({"through": mark.through, "at": mark.at}).to_string();
        self.change_own(owner, |table| match table.retired() {
            Some(_) => Changes::new(),
            None => Changes::from([(RETIRED.to_owned(), Some(text.clone()))]),
        })
        .await
    }

    /// Makes those of the `wanted` changes that change something, in a table of `owner`.
    async fn change_own(&mut self, owner: Option<&Owner>, wanted: impl Fn(&Self) -> Changes) -> Result<(), TableError> {
        let decide = |table: &Self| {
            table.check_owner(owner)?;
            let mut changes = wanted(table);
            changes.retain(|key, value| table.properties().get(key) != value.as_ref());
            Ok(Some(changes).filter(|changes| !changes.is_empty()))
        };
        self.change_properties(None, decide).await.map(drop)
    }

    /// Writes a version with the changes that `decide` makes of the current one, and asks again if another writer was first. False if
    /// it wants no version.
    async fn change_properties(
        &mut self,
        at_ms: Option<i64>,
        decide: impl Fn(&Self) -> Result<Option<Changes>, TableError>,
    ) -> Result<bool, TableError> {
        let _lock = self.lock().await?;
        for _ in 0..MAX_ATTEMPTS {
            self.catch_up().await?;
            let Some(changes) = decide(self)? else { return Ok(false) };
            if self.install_properties(&changes, at_ms).await? {
                return Ok(true);
            }
        }
        Err(self.contended())
    }
}
