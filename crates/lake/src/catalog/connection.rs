//! The catalog's SQLite connection, with durable rollback of failed commits.
//!
//! When the fsync of a COMMIT fails, SQLite continues without the transaction, but its frames may be complete in the
//! WAL and be recovered at the next start. Files deleted or published in between would then contradict the catalog. The
//! next transaction overwrites those frames; until one has succeeded, every read and write of the catalog fails.

use std::path::PathBuf;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, Transaction};
use streamcast_journal::{checkpoint_with_timeout, reserve_wal_space, sync_wal};

use super::error::CatalogError;
use super::schema;

/// Disk space preallocated for the catalog's WAL: twice the size at which SQLite checkpoints automatically.
pub(super) const WAL_RESERVE_BYTES: u64 = 8 << 20;

/// SQLite connection to `lake.db`.
pub(super) struct CatalogConnection {
    connection: Connection,
    path: PathBuf,
    /// Set while the frames of a failed COMMIT may still be in the WAL, where crash recovery would replay them.
    commit_in_doubt: bool,
    /// Whether the last attempt to preallocate WAL space succeeded.
    wal_reserved: bool,
}

impl CatalogConnection {
    pub(super) fn open(path: PathBuf) -> Result<Self, CatalogError> {
        Ok(Self { connection: schema::open(&path)?, path, commit_in_doubt: false, wal_reserved: false })
    }

    /// Runs a read-only query. `action` names the operation in the error message.
    pub(super) fn read<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, CatalogError> {
        self.resolve_failed_commit()
            .and_then(|()| work(&self.connection))
            .map_err(|source| self.sql_error(action, source))
    }

    /// Runs `work` in a synced transaction. A failed transaction has no effect, even after a crash, unless the error is
    /// [`CatalogError::CommitInDoubt`].
    pub(super) fn write<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, CatalogError> {
        self.reserve_wal_space();
        let result = self.resolve_failed_commit().and_then(|()| {
            let transaction = self.connection.transaction()?;
            let value = work(&transaction)?;
            Ok(transaction.commit().map(|()| value))
        });
        result.map_err(|source| self.sql_error(action, source))?.map_err(|source| {
            // A COMMIT that failed on a full disk is not in doubt: its commit frame never reached the WAL. There would
            // also be no space for a transaction to overwrite its frames.
            self.commit_in_doubt = source.sqlite_error_code() != Some(ErrorCode::DiskFull);
            match self.resolve_failed_commit() {
                Ok(()) => self.sql_error(action, source),
                Err(_) => CatalogError::CommitInDoubt { action, path: self.path.clone(), source },
            }
        })
    }

    /// Checkpoints and truncates the WAL. Returns false if another process blocks the checkpoint.
    pub(super) fn truncate_wal(&mut self) -> Result<bool, CatalogError> {
        let emptied =
            self.read("truncate the WAL", |connection| checkpoint_with_timeout(connection, "TRUNCATE", Duration::ZERO));
        self.reserve_wal_space();
        let is_empty = emptied?;
        sync_wal(&self.path)?;
        Ok(is_empty)
    }

    /// Preallocates WAL space. Freeing a full disk requires catalog writes: a file is deleted only after it is recorded
    /// as published and then as trash.
    pub(super) fn reserve_wal_space(&mut self) {
        // Normally preallocate only if the disk keeps a free-space margin. Skip the margin when taking back space that
        // truncating the WAL has just released.
        let reserved =
            reserve_wal_space(&self.path, WAL_RESERVE_BYTES, if self.wal_reserved { 0 } else { WAL_RESERVE_BYTES });
        self.wal_reserved = reserved.is_ok();
        if let Err(error) = reserved {
            tracing::debug!(%error, "cannot preallocate the catalog's WAL");
        }
    }

    fn resolve_failed_commit(&mut self) -> rusqlite::Result<()> {
        if self.commit_in_doubt {
            schema::commit_noop(&self.connection)?;
            self.commit_in_doubt = false;
        }
        Ok(())
    }

    fn sql_error(&self, action: &'static str, source: rusqlite::Error) -> CatalogError {
        CatalogError::from_sqlite(action, &self.path, source)
    }
}
