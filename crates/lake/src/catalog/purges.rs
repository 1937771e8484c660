//! Catalog tables that track the purging of erased rows (docs/internals/storage-format.md#purging).

use rusqlite::{OptionalExtension as _, params};

use super::error::CatalogError;
use super::file_catalog::ParquetFileCatalog;
use super::log_view::LogId;

pub(super) const TABLES: &str = "
    CREATE TABLE purges (
        log INTEGER PRIMARY KEY,
        through INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE condemned (
        log INTEGER NOT NULL,
        uri TEXT NOT NULL,
        marker INTEGER NOT NULL,
        PRIMARY KEY (log, uri)
    ) STRICT, WITHOUT ROWID;
";

impl ParquetFileCatalog {
    /// Returns a log's purge progress: the offset of the latest erasure whose rows are gone from the log's live Parquet
    /// files. Obsolete files that may still hold those rows are already recorded for deletion.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn rewritten_through(&self, log: LogId) -> Result<Option<i64>, CatalogError> {
        let sql = "SELECT through FROM purges WHERE log = ?1";
        self.lock()
            .read("read purge progress", |connection| connection.query_row(sql, [log.0], |row| row.get(0)).optional())
    }

    /// Records that the log's live files are free of rows erased up to offset `through`.
    ///
    /// `uris` are condemned files: obsolete files that may contain erased rows until they are deleted. A newly listed
    /// file can only contain rows of erasures after the previously recorded `through`.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn record_condemned(&self, log: LogId, through: i64, uris: &[String]) -> Result<(), CatalogError> {
        self.lock().write("record files with erased rows", |transaction| {
            let before = "SELECT coalesce(max(through) + 1, 0) FROM purges WHERE log = ?1";
            let marker: i64 = transaction.query_row(before, [log.0], |row| row.get(0))?;
            let mut insert =
                transaction.prepare_cached("INSERT OR IGNORE INTO condemned (log, uri, marker) VALUES (?1, ?2, ?3)")?;
            for uri in uris {
                insert.execute(params![log.0, uri, marker])?;
            }
            transaction.execute(
                "INSERT INTO purges (log, through) VALUES (?1, ?2)
                 ON CONFLICT DO UPDATE SET through = max(through, excluded.through)",
                params![log.0, through],
            )?;
            Ok(())
        })
    }

    /// Returns the URIs of the log's obsolete files that may contain erased rows and are not known to be deleted.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn condemned_files(&self, log: LogId) -> Result<Vec<String>, CatalogError> {
        self.lock().read("read files with erased rows", |connection| {
            let mut statement = connection.prepare_cached("SELECT uri FROM condemned WHERE log = ?1")?;
            statement.query_map([log.0], |row| row.get(0))?.collect()
        })
    }

    /// Returns the lowest erasure offset whose rows may remain in the log's obsolete files, or `None` if no such file
    /// is left.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn oldest_condemned_marker(&self, log: LogId) -> Result<Option<i64>, CatalogError> {
        let sql = "SELECT min(marker) FROM condemned WHERE log = ?1";
        self.lock()
            .read("read files with erased rows", |connection| connection.query_row(sql, [log.0], |row| row.get(0)))
    }

    /// Removes deleted files from the list of obsolete files that may contain erased rows.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn remove_condemned(&self, log: LogId, uris: &[String]) -> Result<(), CatalogError> {
        self.lock().write("remove files with erased rows", |transaction| {
            for uri in uris {
                transaction
                    .prepare_cached("DELETE FROM condemned WHERE log = ?1 AND uri = ?2")?
                    .execute(params![log.0, uri])?;
            }
            Ok(())
        })
    }

    /// Checkpoints, truncates and syncs the WAL, so that deleted catalog rows cannot be recovered from it. Returns
    /// false if another process blocks the checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint or the sync fails.
    pub fn truncate_wal(&self) -> Result<bool, CatalogError> {
        // Seals and all other catalog writes wait for the connection lock until the WAL checkpoint is done.
        self.lock().truncate_wal()
    }
}
