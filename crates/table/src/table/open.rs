//! Opening a table, which may have lost its hint (docs/storage.md, "A table that has only lost its hint").
//!
//! A place without a hint is no place without a table. Whoever took it for one would cut off every row, count erasures as purged,
//! give offsets out again, or make a new table and sweep the files of the old one away.

use super::error::TableError;
use super::live::Table;
use super::{names, version};
use crate::owner::Owner;
use crate::store::{Store, StoreError};

/// By how much the time of an object may differ between a listing and a request for it, which gives whole seconds.
const ROUNDING_MS: i64 = 1000;

impl Table {
    /// Opens the table at `location`; `None` where there is none. Writes nothing.
    ///
    /// # Errors
    /// As [`Table::look`], and [`TableError::NoHint`].
    pub async fn open(store: &Store, location: &str) -> Result<Option<Self>, TableError> {
        Self::look(store, location).await?.map(Self::hinted).transpose()
    }

    /// Opens a table of which nothing is known but where it is: there even the remains of one are refused, which may be all that
    /// is left of its rows.
    ///
    /// # Errors
    /// As [`Table::open`].
    pub async fn open_unknown(store: &Store, location: &str) -> Result<Option<Self>, TableError> {
        let has_changed = |table: &Self| !table.lacks_hint || table.version_number() > 0;
        Self::remains(store, location).await?.filter(has_changed).map(Self::hinted).transpose()
    }

    /// Opens a table that `owner` writes to, and writes its hint if that is missing.
    ///
    /// # Errors
    /// As [`Table::look`]. Without a hint [`TableError::Owned`], and [`TableError::NoHint`] if a lower version was written later
    /// than the highest: then two tables may be at the place.
    pub async fn open_own(store: &Store, location: &str, owner: Option<&Owner>) -> Result<Option<Self>, TableError> {
        let table = match Self::remains(store, location).await? {
            Some(table) if table.lacks_hint => table,
            other => return Ok(other),
        };
        // Even one without a row keeps others out.
        table.check_owner(owner)?;
        let Some(table) = table.whole().await? else { return Ok(None) };
        let written_ms = store.head(&table.metadata_uri()).await?.map_or(i64::MIN, |object| object.modified_ms);
        let later = version::highest(store, &table.location, |object| object.modified_ms > written_ms + ROUNDING_MS);
        if later.await?.is_some() {
            return table.hinted().map(Some);
        }
        table.put_hint_back().await?;
        tracing::warn!(table = table.location, "version-hint.text was missing; it is there again");
        Self::open(store, location).await
    }

    /// Opens the table at `location` to be read, with or without a hint. Without, it is the highest version, if that has a snapshot
    /// whose manifests can be read: what a deletion leaves, or what arrives after one, is no table. Writes nothing.
    ///
    /// # Errors
    /// When the store cannot be read, or the table is damaged or of a kind that this program cannot work with.
    pub async fn look(store: &Store, location: &str) -> Result<Option<Self>, TableError> {
        match Self::remains(store, location).await? {
            Some(table) if table.lacks_hint => table.whole().await,
            other => Ok(other),
        }
    }

    /// [`Table::check_owner`] of the table on this machine at `location`. Of one that is damaged the last version that makes
    /// sense tells; without any it is nobody else's.
    ///
    /// # Errors
    /// Also when the disk does not tell: it may well be somebody else's then.
    pub async fn check_owner_at(store: &Store, location: &str, owner: Option<&Owner>) -> Result<(), TableError> {
        let found = match Self::look(store, location).await {
            Err(TableError::Damaged { .. } | TableError::Foreign { .. }) => {
                // It may be from before `owner` took the table over.
                let may_be_later = |table: &Self| table.owner().map(|it| it.at) > owner.map(|it| it.at.clone());
                let last = version::last_sound(store, location).await;
                last.map(|last| last.map(|last| Self::at(store, location, last)).filter(may_be_later))
            }
            found => found,
        };
        match found {
            Ok(Some(table)) => table.check_owner(owner),
            Err(error @ TableError::Store(StoreError::Io { .. })) => Err(error),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Opens the version that the hint leads to, or else the highest one, whatever is left of its files. Writes nothing.
    ///
    /// # Errors
    /// As [`Table::look`].
    pub async fn remains(store: &Store, location: &str) -> Result<Option<Self>, TableError> {
        let location = location.trim_end_matches('/');
        let mut found = version::find(store, location).await?;
        if found.is_none() {
            let Some(last) = version::last(store, location).await? else { return Ok(None) };
            // The table may have been made since.
            found = version::find(store, location).await?;
            if found.is_none() {
                return Ok(Some(Self { lacks_hint: true, ..Self::at(store, location, last) }));
            }
        }
        Ok(found.map(|found| Self {
            hint_is_behind: found.version.stem != found.hinted,
            ..Self::at(store, location, found.version)
        }))
    }

    /// Writes a hint that names this version, if there was none and is none by now.
    ///
    /// # Errors
    /// The store's.
    pub async fn put_hint_back(&self) -> Result<(), TableError> {
        if self.lacks_hint {
            self.store.put_if_absent(&names::hint(&self.location), self.version.stem.clone().into()).await?;
        }
        Ok(())
    }

    /// Itself, if it has a snapshot whose manifests can be read.
    async fn whole(mut self) -> Result<Option<Self>, TableError> {
        match self.index().await.map(drop) {
            Ok(()) => Ok(self.current_snapshot().is_some().then_some(self)),
            Err(TableError::Store(error)) if !error.is_not_found() => Err(error.into()),
            Err(_) => Ok(None),
        }
    }

    fn hinted(self) -> Result<Self, TableError> {
        if self.lacks_hint {
            return Err(TableError::NoHint { hint: names::hint(&self.location), stem: self.version.stem });
        }
        Ok(self)
    }
}
