//! Adds logs to the catalog and removes them. Stream names can be reused, so a log is tied to its stream by
//! `stream_id`.

use std::path::Path;
use std::sync::Arc;

use rusqlite::{Transaction, params};
use streamcast_store::local_uri;
use streamcast_sys::now_us;

use super::error::CatalogError;
use super::file_catalog::{ParquetFileCatalog, insert_trash};
use super::log_view::{LogFileListView, LogId};

/// Description of a log to record in the catalog.
#[derive(Debug, Clone)]
pub(crate) struct NewCatalogLogEntry<'a> {
    /// Name of the stream.
    pub stream: &'a str,
    /// UUID of the stream.
    pub stream_id: &'a str,
    /// Name of the log.
    pub name: &'a str,
    /// URI of the log's Iceberg table: `<published prefix>/<log name>`.
    pub location: &'a str,
    /// Lowest offset the log may contain.
    pub start_offset: i64,
}

impl ParquetFileCatalog {
    /// Returns the catalog entry of a log, creating it or updating its location as needed.
    ///
    /// Logs of an earlier stream with the same name are removed, and local copies of their published files move to the
    /// trash.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn ensure_log(&self, log: &NewCatalogLogEntry<'_>) -> Result<Arc<LogFileListView>, CatalogError> {
        let mut database = self.lock();
        let known = self.logs(log.stream);
        // Fast path: the log is already recorded, so no transaction is needed.
        if known.iter().all(|known| known.stream_id.as_deref() == Some(log.stream_id))
            && let Some(found) = known.iter().find(|known| known.name == log.name && known.location == log.location)
        {
            return Ok(Arc::clone(found));
        }
        let (own, others): (Vec<_>, Vec<_>) = known.iter().partition(|known| known.belongs_to(log.stream_id));
        let (view, own) = database.write("record a log", |transaction| {
            let id = upsert_log(transaction, &self.root, log, &others)?;
            let own: rusqlite::Result<Vec<_>> = own.iter().map(|known| self.load_view(transaction, known.id)).collect();
            Ok((self.load_view(transaction, id)?, own?))
        })?;
        others.iter().for_each(|other| self.remove_view(other.id));
        for known in own {
            self.install_view(known);
        }
        Ok(self.install_view(view))
    }

    /// Removes a log and its file entries from the catalog. The caller deletes the files themselves.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub fn remove_log(&self, log: LogId) -> Result<(), CatalogError> {
        let mut database = self.lock();
        database.write("remove a log", |transaction| delete_log_rows(transaction, log))?;
        self.remove_view(log);
        Ok(())
    }
}

/// Inserts or updates `log` and removes `others`, the logs of earlier streams with the same name.
fn upsert_log(
    transaction: &Transaction<'_>,
    root: &Path,
    log: &NewCatalogLogEntry<'_>,
    others: &[&Arc<LogFileListView>],
) -> rusqlite::Result<LogId> {
    for other in others {
        for file in other.files.iter().filter(|file| file.published && !file.is_in_local_table()) {
            if let Some(path) = &file.path {
                insert_trash(transaction, other.id, &local_uri(path), now_us())?;
            }
        }
        delete_log_rows(transaction, other.id)?;
    }
    // Backfill `stream_id` for logs recorded before the column existed.
    transaction.execute("UPDATE logs SET stream_id = ?2 WHERE stream = ?1", [log.stream, log.stream_id])?;
    // If the data root was moved before the Iceberg table was created, point the URIs of unpublished files at the new
    // path.
    transaction.execute(
        "UPDATE files SET uri = ?4 || '/' || path WHERE NOT published AND uri LIKE 'file://%' AND path NOT LIKE '/%'
         AND log IN (SELECT id FROM logs WHERE stream = ?1 AND name = ?2 AND location <> ?3)",
        [log.stream, log.name, log.location, &local_uri(root)],
    )?;
    let sql =
        "INSERT INTO logs (stream, stream_id, name, location, start_offset, sealed_end, published_end, created_us)
               VALUES (?1, ?2, ?3, ?4, ?5, ?5, ?5, ?6)
               ON CONFLICT (stream, name) DO UPDATE SET location = excluded.location RETURNING id";
    let values = params![log.stream, log.stream_id, log.name, log.location, log.start_offset, now_us()];
    transaction.query_row(sql, values, |row| row.get(0)).map(LogId)
}

fn delete_log_rows(transaction: &Transaction<'_>, log: LogId) -> rusqlite::Result<()> {
    for sql in [
        "DELETE FROM files WHERE log = ?1",
        "DELETE FROM intents WHERE log = ?1",
        "DELETE FROM purges WHERE log = ?1",
        "DELETE FROM condemned WHERE log = ?1",
        "DELETE FROM logs WHERE id = ?1",
    ] {
        transaction.execute(sql, [log.0])?;
    }
    Ok(())
}
