//! Logs as they come into the catalog and leave it. A name may be another stream's by then, and its files are none of the
//! next one's: a log belongs to the stream whose `stream_id` it has.

use std::path::Path;
use std::sync::Arc;

use rusqlite::{Transaction, params};
use streamcast_sys::telemetry::now_us;
use streamcast_table::store::local_uri;

use super::error::CatalogError;
use super::store::{Catalog, discard};
use super::view::{LogId, LogView};

/// A log that comes into the catalog.
#[derive(Debug, Clone)]
pub struct NewLog<'a> {
    /// The stream.
    pub stream: &'a str,
    /// Its UUID.
    pub stream_id: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Where its table is: the published prefix and the name.
    pub location: &'a str,
    /// The first offset it may hold.
    pub start_offset: i64,
}

impl Catalog {
    /// Records a log, or finds it. A location that differs takes the place of the recorded one. Logs of another stream that
    /// had the name are forgotten, and copies that it had of its table's files are deleted soon.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn ensure_log(&self, log: &NewLog<'_>) -> Result<Arc<LogView>, CatalogError> {
        let mut database = self.lock();
        let known = self.logs(log.stream);
        // Most often it is there, and nothing has to be written.
        if known.iter().all(|known| known.stream_id.as_deref() == Some(log.stream_id))
            && let Some(found) = known.iter().find(|known| known.name == log.name && known.location == log.location)
        {
            return Ok(Arc::clone(found));
        }
        let (own, others): (Vec<_>, Vec<_>) = known.iter().partition(|known| known.is_of(log.stream_id));
        let (view, own) = database.write("record a log", |transaction| {
            let id = record(transaction, &self.root, log, &others)?;
            let own: rusqlite::Result<Vec<_>> = own.iter().map(|known| self.view(transaction, known.id)).collect();
            Ok((self.view(transaction, id)?, own?))
        })?;
        others.iter().for_each(|other| self.forget_view(other.id));
        for known in own {
            self.show(known);
        }
        Ok(self.show(view))
    }

    /// Forgets a log with all its files, which somebody else has deleted.
    ///
    /// # Errors
    /// When SQLite refuses.
    pub fn remove_log(&self, log: LogId) -> Result<(), CatalogError> {
        let mut database = self.lock();
        database.write("remove a log", |transaction| forget(transaction, log))?;
        self.forget_view(log);
        Ok(())
    }
}

/// Writes a log down, and `others` of its name out.
fn record(
    transaction: &Transaction<'_>,
    root: &Path,
    log: &NewLog<'_>,
    others: &[&Arc<LogView>],
) -> rusqlite::Result<LogId> {
    for other in others {
        for file in other.files.iter().filter(|file| file.published && !file.is_shared()) {
            if let Some(path) = &file.path {
                discard(transaction, other.id, &local_uri(path), now_us())?;
            }
        }
        forget(transaction, other.id)?;
    }
    // Logs that were recorded before there were ids here.
    transaction.execute("UPDATE logs SET stream_id = ?2 WHERE stream = ?1", [log.stream, log.stream_id])?;
    // A table that was not begun moves with its data root, and so have the files that wait for it.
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

fn forget(transaction: &Transaction<'_>, log: LogId) -> rusqlite::Result<()> {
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
