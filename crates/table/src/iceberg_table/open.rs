//! Opens Iceberg tables, including ones whose `version-hint.text` is missing.
//!
//! A missing hint must not be taken for a missing table. That mistake would drop all rows, count erasures as purged,
//! reissue offsets, or delete the old table's files as orphans.

use super::error::TableError;
use super::format::{paths, version};
use super::handle::IcebergTable;
use crate::owner::OwnerFencingToken;
use streamcast_store::{ObjectStoreClient, StoreError};

/// Tolerance for modification times: listings have millisecond precision, HEAD responses whole seconds.
const MTIME_TOLERANCE_MS: i64 = 1000;

impl IcebergTable {
    /// Opens the table at `location` without writing anything; `None` if there is no table.
    ///
    /// # Errors
    /// As for [`IcebergTable::open_for_read`], or [`TableError::VersionHintMissing`].
    pub async fn open(store: &ObjectStoreClient, location: &str) -> Result<Option<Self>, TableError> {
        Self::open_for_read(store, location).await?.map(Self::require_hint).transpose()
    }

    /// Opens an Iceberg table for which the broker has no local state. Unlike [`IcebergTable::open`], also fails on an
    /// incomplete table without `version-hint.text`, since its files may be the only copy of its rows.
    ///
    /// # Errors
    /// As for [`IcebergTable::open`].
    pub async fn open_strict(store: &ObjectStoreClient, location: &str) -> Result<Option<Self>, TableError> {
        let has_changed = |table: &Self| !table.lacks_hint || table.version_number() > 0;
        Self::open_partial(store, location).await?.filter(has_changed).map(Self::require_hint).transpose()
    }

    /// Opens a table that `owner` writes to, restoring a missing version hint.
    ///
    /// # Errors
    /// As for [`IcebergTable::open_for_read`]. If the hint is missing, also [`TableError::OwnerMismatch`], or
    /// [`TableError::VersionHintMissing`] if a lower version is newer than the highest, which suggests two tables at
    /// one location.
    pub async fn open_for_write(
        store: &ObjectStoreClient,
        location: &str,
        owner: Option<&OwnerFencingToken>,
    ) -> Result<Option<Self>, TableError> {
        let table = match Self::open_partial(store, location).await? {
            Some(table) if table.lacks_hint => table,
            other => return Ok(other),
        };
        // Check the Iceberg table's fencing token first, so that a fenced-out broker is rejected even if the table is
        // empty.
        table.check_owner(owner)?;
        let Some(table) = table.if_readable().await? else { return Ok(None) };
        let written_ms = store.head(&table.metadata_uri()).await?.map_or(i64::MIN, |object| object.modified_ms);
        let later = version::highest_stem(store, &table.location, |object| {
            object.modified_ms > written_ms + MTIME_TOLERANCE_MS
        });
        if later.await?.is_some() {
            return table.require_hint().map(Some);
        }
        table.restore_hint().await?;
        tracing::warn!(table = table.location, "restored the missing version-hint.text");
        Self::open(store, location).await
    }

    /// Opens a table without writing anything. If `version-hint.text` is missing, uses the highest metadata version,
    /// provided it has a snapshot with readable manifests; a partly deleted table gives `None`.
    ///
    /// # Errors
    /// If the store fails or the table is corrupt or unsupported.
    pub async fn open_for_read(store: &ObjectStoreClient, location: &str) -> Result<Option<Self>, TableError> {
        match Self::open_partial(store, location).await? {
            Some(table) if table.lacks_hint => table.if_readable().await,
            other => Ok(other),
        }
    }

    /// Runs [`IcebergTable::check_owner`] on the local table at `location`. For a corrupt table, uses the last readable
    /// metadata version; without one, the check passes.
    ///
    /// # Errors
    /// [`TableError::OwnerMismatch`], or an I/O error that leaves the owner unknown.
    pub async fn check_owner_at(
        store: &ObjectStoreClient,
        location: &str,
        owner: Option<&OwnerFencingToken>,
    ) -> Result<(), TableError> {
        let found = match Self::open_for_read(store, location).await {
            Err(
                TableError::Corrupt { .. } | TableError::CorruptVersionHint { .. } | TableError::Unsupported { .. },
            ) => {
                let last = version::read_highest_valid(store, location).await;
                last.map(|last| last.map(|last| Self::at_version(store, location, last)))
            }
            found => found,
        };
        match found {
            Ok(Some(table)) => table.check_owner(owner),
            Err(error @ TableError::Store(StoreError::Io { .. })) => Err(error),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Opens a table's latest metadata version, even if `version-hint.text` is missing, without checking that its
    /// manifests exist. Writes nothing.
    ///
    /// # Errors
    /// As for [`IcebergTable::open_for_read`].
    pub async fn open_partial(store: &ObjectStoreClient, location: &str) -> Result<Option<Self>, TableError> {
        let location = location.trim_end_matches('/');
        let mut found = version::find_current(store, location).await?;
        if found.is_none() {
            let Some(last) = version::read_highest(store, location).await? else { return Ok(None) };
            // Look for `version-hint.text` again, since the table may have been created concurrently.
            found = version::find_current(store, location).await?;
            if found.is_none() {
                return Ok(Some(Self { lacks_hint: true, ..Self::at_version(store, location, last) }));
            }
        }
        Ok(found.map(|found| Self {
            hint_is_stale: found.version.stem != found.hinted_stem,
            ..Self::at_version(store, location, found.version)
        }))
    }

    /// Recreates `version-hint.text` if it was missing when the table was opened and still is.
    ///
    /// # Errors
    /// A store error.
    pub async fn restore_hint(&self) -> Result<(), TableError> {
        if self.lacks_hint {
            self.store.put_if_absent(&paths::hint(&self.location), self.version.stem.clone().into()).await?;
        }
        Ok(())
    }

    /// Returns `self` if the Iceberg table has a current snapshot whose manifests can be read, otherwise `None`.
    async fn if_readable(mut self) -> Result<Option<Self>, TableError> {
        match self.index().await.map(drop) {
            Ok(()) => Ok(self.current_snapshot().is_some().then_some(self)),
            Err(TableError::Store(error)) if !error.is_not_found() => Err(error.into()),
            Err(_) => Ok(None),
        }
    }

    fn require_hint(self) -> Result<Self, TableError> {
        if self.lacks_hint {
            return Err(TableError::VersionHintMissing { hint: paths::hint(&self.location), stem: self.version.stem });
        }
        Ok(self)
    }
}
