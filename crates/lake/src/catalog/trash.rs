//! Files that nobody names any more and that readers of an older state may still have open: deleted when they are due.

use rusqlite::params;
use streamcast_sys::telemetry::now_us;

use super::error::CatalogError;
use super::store::Catalog;
use super::view::LogId;

/// No file is given longer than this, in microseconds. One that has longer to wait was dated by a clock that was ahead.
const LONGEST_WAIT_US: i64 = 600_000_000;

/// A file to be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trash {
    /// Where it is.
    pub uri: String,
    /// The log it belonged to.
    pub log: LogId,
}

impl Catalog {
    /// Files that are due, at most `count` of them, those that wait longest first.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn due_trash(&self, count: usize) -> Result<Vec<Trash>, CatalogError> {
        self.lock().read("read what is to be deleted", |connection| {
            let sql = "SELECT uri, log FROM trash WHERE due_us NOT BETWEEN ?1 + 1 AND ?1 + ?3 ORDER BY due_us LIMIT ?2";
            let mut statement = connection.prepare_cached(sql)?;
            let rows = statement.query_map(params![now_us(), count as i64, LONGEST_WAIT_US], |row| {
                Ok(Trash { uri: row.get(0)?, log: LogId(row.get(1)?) })
            })?;
            rows.collect()
        })
    }

    /// Everything of a log that waits to be deleted, due or not.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn trash_of(&self, log: LogId) -> Result<Vec<Trash>, CatalogError> {
        self.lock().read("read what is to be deleted", |connection| {
            let mut statement = connection.prepare_cached("SELECT uri FROM trash WHERE log = ?1")?;
            let rows = statement.query_map([log.0], |row| Ok(Trash { uri: row.get(0)?, log }))?;
            rows.collect()
        })
    }

    /// Has a file deleted from `due_us` on.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn discard(&self, trash: &Trash, due_us: i64) -> Result<(), CatalogError> {
        let sql = "INSERT OR REPLACE INTO trash (uri, log, due_us) VALUES (?1, ?2, ?3)";
        self.execute("note what is to be deleted", sql, params![trash.uri, trash.log.0, due_us])
    }

    /// A file is deleted.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn forget_trash(&self, uri: &str) -> Result<(), CatalogError> {
        self.execute("forget what was deleted", "DELETE FROM trash WHERE uri = ?1", [uri])
    }
}
