//! How far the erased rows of a log are purged from files (docs/storage.md, "Purging").

use rusqlite::{OptionalExtension as _, params};

use super::error::CatalogError;
use super::store::Catalog;
use super::view::LogId;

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

impl Catalog {
    /// The latest erasure of whose rows no file of the log holds any, and whose left-over files are all condemned.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn rewritten_through(&self, log: LogId) -> Result<Option<i64>, CatalogError> {
        let sql = "SELECT through FROM purges WHERE log = ?1";
        self.lock().read("read how far a log is purged", |connection| {
            connection.query_row(sql, [log.0], |row| row.get(0)).optional()
        })
    }

    /// No file of the log holds rows that erasures up to `through` took; `uris` are files that are not the log's any more
    /// and may hold some until they are deleted. Those of erasures that the log was rewritten for before are in none that
    /// was not listed then.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn condemn(&self, log: LogId, through: i64, uris: &[String]) -> Result<(), CatalogError> {
        self.lock().write("note files with erased rows", |transaction| {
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

    /// The condemned files of a log that are not known to be deleted.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn condemned(&self, log: LogId) -> Result<Vec<String>, CatalogError> {
        self.lock().read("read files with erased rows", |connection| {
            let mut statement = connection.prepare_cached("SELECT uri FROM condemned WHERE log = ?1")?;
            statement.query_map([log.0], |row| row.get(0))?.collect()
        })
    }

    /// The offset from which on the erasures are whose rows the condemned files of a log may hold.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn first_condemned(&self, log: LogId) -> Result<Option<i64>, CatalogError> {
        let sql = "SELECT min(marker) FROM condemned WHERE log = ?1";
        self.lock()
            .read("read files with erased rows", |connection| connection.query_row(sql, [log.0], |row| row.get(0)))
    }

    /// Condemned files are deleted.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn forget_condemned(&self, log: LogId, uris: &[String]) -> Result<(), CatalogError> {
        self.lock().write("forget files with erased rows", |transaction| {
            for uri in uris {
                transaction
                    .prepare_cached("DELETE FROM condemned WHERE log = ?1 AND uri = ?2")?
                    .execute(params![log.0, uri])?;
            }
            Ok(())
        })
    }

    /// Moves the write-ahead log into the file and empties it: nothing of what was deleted is in it after a loss of power either.
    /// False if another process is in the way.
    ///
    /// # Errors
    /// When SQLite or the disk refuses.
    pub fn empty_log(&self) -> Result<bool, CatalogError> {
        // Seals and replays wait for the catalog meanwhile.
        self.lock().empty_log()
    }
}
