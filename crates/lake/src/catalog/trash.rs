//! The trash: unreferenced files whose deletion is delayed because readers of an older view may still open them.

use std::collections::HashSet;
use std::time::Duration;

use rusqlite::params;
use streamcast_sys::now_us;

use super::error::CatalogError;
use super::file_catalog::ParquetFileCatalog;
use super::log_view::LogId;

/// Maximum deletion delay, in microseconds. A deadline further in the future was set by a clock that ran ahead, and
/// counts as due.
const MAX_TRASH_DELAY_US: i64 = 600_000_000;

/// A file that is scheduled for deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TrashEntry {
    /// URI of the file to delete.
    pub uri: String,
    /// Log that the trashed file belonged to.
    pub log: LogId,
}

impl ParquetFileCatalog {
    /// Returns up to `count` trash entries that are due for deletion, earliest deadline first.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn due_trash(&self, count: usize) -> Result<Vec<TrashEntry>, CatalogError> {
        self.lock().read("read the trash", |connection| {
            let sql = "SELECT uri, log FROM trash WHERE due_us NOT BETWEEN ?1 + 1 AND ?1 + ?3 ORDER BY due_us LIMIT ?2";
            let mut statement = connection.prepare_cached(sql)?;
            let rows = statement.query_map(params![now_us(), count as i64, MAX_TRASH_DELAY_US], |row| {
                Ok(TrashEntry { uri: row.get(0)?, log: LogId(row.get(1)?) })
            })?;
            rows.collect()
        })
    }

    /// Returns the URIs of the trashed files of `stream` that were not yet due `age` ago. They include every file that
    /// was trashed since.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn trash_due_within(&self, stream: &str, age: Duration) -> Result<HashSet<String>, CatalogError> {
        let since_us = now_us().saturating_sub(i64::try_from(age.as_micros()).unwrap_or(i64::MAX));
        self.lock().read("read the trash", |connection| {
            let sql = "SELECT uri FROM trash JOIN logs ON logs.id = trash.log WHERE logs.stream = ?1 AND due_us >= ?2";
            let mut statement = connection.prepare_cached(sql)?;
            let rows = statement.query_map(params![stream, since_us], |row| row.get(0))?;
            rows.collect()
        })
    }

    /// Returns all trash entries of a log, including those that are not due yet.
    ///
    /// # Errors
    /// Fails if the SQLite query fails.
    pub(crate) fn trash_of(&self, log: LogId) -> Result<Vec<TrashEntry>, CatalogError> {
        self.lock().read("read the trash", |connection| {
            let mut statement = connection.prepare_cached("SELECT uri FROM trash WHERE log = ?1")?;
            let rows = statement.query_map([log.0], |row| Ok(TrashEntry { uri: row.get(0)?, log }))?;
            rows.collect()
        })
    }

    /// Schedules a file for deletion from `due_us` (Unix microseconds) on.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn add_to_trash(&self, trash: &TrashEntry, due_us: i64) -> Result<(), CatalogError> {
        let sql = "INSERT OR REPLACE INTO trash (uri, log, due_us) VALUES (?1, ?2, ?3)";
        self.execute("add a trash entry", sql, params![trash.uri, trash.log.0, due_us])
    }

    /// Removes the trash entry of a file that has been deleted.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn remove_from_trash(&self, uri: &str) -> Result<(), CatalogError> {
        self.execute("remove a trash entry", "DELETE FROM trash WHERE uri = ?1", [uri])
    }
}
