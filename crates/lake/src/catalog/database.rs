//! The catalog's connection: a change that has failed is undone for good before anything is done on that ground.
//!
//! When the sync of a COMMIT fails, SQLite goes on without the transaction, but all of it may be in the write-ahead log, and then it is
//! there again at the next start. Files that were deleted or published meanwhile, as if it had never been, would be the wrong ones.
//! The next transaction overwrites it. Until one has, the catalog answers nobody, and whoever deletes or publishes asks it first.

use std::path::PathBuf;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, Transaction};
use streamcast_journal::keep_room_for_log;
use streamcast_journal::vfs::{checkpoint_within, sync_log};

use super::error::CatalogError;
use super::sql;

/// Room that is kept for the write-ahead log: twice what it has when SQLite moves it into the file.
pub(super) const LOG_ROOM_BYTES: u64 = 8 << 20;

/// The open file.
pub(super) struct Database {
    connection: Connection,
    path: PathBuf,
    /// Whether a change that has failed may come back.
    is_unsure: bool,
    /// Whether the log had its room when that was last seen to.
    had_room: bool,
}

impl Database {
    pub(super) fn open(path: PathBuf) -> Result<Self, CatalogError> {
        Ok(Self { connection: sql::open(&path)?, path, is_unsure: false, had_room: false })
    }

    /// Carries out what changes nothing; `action` is for the error.
    pub(super) fn read<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, CatalogError> {
        self.make_sure().and_then(|()| work(&self.connection)).map_err(|source| self.refused(action, source))
    }

    /// Does `work` in a synced transaction. After an error nothing of it is there, now or after a crash, unless that is
    /// [`CatalogError::Unsure`].
    pub(super) fn write<T>(
        &mut self,
        action: &'static str,
        work: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, CatalogError> {
        self.keep_room();
        let carried_out = self.make_sure().and_then(|()| {
            let transaction = self.connection.transaction()?;
            let done = work(&transaction)?;
            Ok(transaction.commit().map(|()| done))
        });
        carried_out.map_err(|source| self.refused(action, source))?.map_err(|source| {
            // Without room it has not got to its end, and there would be none for the next one either.
            self.is_unsure = source.sqlite_error_code() != Some(ErrorCode::DiskFull);
            match self.make_sure() {
                Ok(()) => self.refused(action, source),
                Err(_) => CatalogError::Unsure { action, path: self.path.clone(), source },
            }
        })
    }

    /// False if another process is in the way.
    pub(super) fn empty_log(&mut self) -> Result<bool, CatalogError> {
        let emptied = self
            .read("empty the write-ahead log", |connection| checkpoint_within(connection, "TRUNCATE", Duration::ZERO));
        self.keep_room();
        let is_empty = emptied?;
        sync_log(&self.path)?;
        Ok(is_empty)
    }

    /// Files leave a full disk only after the catalog has noted that they are published, and that they go.
    pub(super) fn keep_room(&mut self) {
        // What it has lost by being emptied was not meant for others.
        let kept = keep_room_for_log(&self.path, LOG_ROOM_BYTES, if self.had_room { 0 } else { LOG_ROOM_BYTES });
        self.had_room = kept.is_ok();
        if let Err(error) = kept {
            tracing::debug!(%error, "no room is kept for the catalog");
        }
    }

    fn make_sure(&mut self) -> rusqlite::Result<()> {
        if self.is_unsure {
            sql::void(&self.connection)?;
            self.is_unsure = false;
        }
        Ok(())
    }

    fn refused(&self, action: &'static str, source: rusqlite::Error) -> CatalogError {
        CatalogError::Sql { action, path: self.path.clone(), source }
    }
}
