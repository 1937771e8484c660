//! The data root's notes about its streams' ownership records, for startups at which a record is unreachable.

use rusqlite::{OptionalExtension as _, params};

use super::error::CatalogError;
use super::file_catalog::ParquetFileCatalog;

/// Schema migration that adds the notes. A stream without a row has the default [`ClaimNote`].
pub(super) const TABLES: &str = "
    DROP TABLE meta;
    CREATE TABLE claims (
        stream_id TEXT PRIMARY KEY,
        released_end INTEGER,
        unverified_end INTEGER,
        is_lost INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
";

/// Last known state of one stream's ownership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ClaimNote {
    /// End offset at which the stream may be released. Another data root may continue from there.
    pub released_end: Option<i64>,
    /// End offset at which the data root must still be compared with the tables. Later rows could hide that it is stale.
    pub unverified_end: Option<i64>,
    /// Whether the last check found the stream fenced or the data root stale.
    pub is_lost: bool,
}

impl ParquetFileCatalog {
    /// Returns the note of the stream with this UUID.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub(crate) fn claim_note(&self, stream_id: &str) -> Result<ClaimNote, CatalogError> {
        self.lock().read("read an ownership note", |connection| {
            let sql = "SELECT released_end, unverified_end, is_lost FROM claims WHERE stream_id = ?1";
            let note = connection.prepare_cached(sql)?.query_row([stream_id], |row| {
                Ok(ClaimNote { released_end: row.get(0)?, unverified_end: row.get(1)?, is_lost: row.get(2)? })
            });
            Ok(note.optional()?.unwrap_or_default())
        })
    }

    /// Stores notes by stream UUID, in one transaction.
    ///
    /// # Errors
    /// Fails if the SQLite transaction fails.
    pub(crate) fn set_claim_notes(&self, notes: &[(&str, ClaimNote)]) -> Result<(), CatalogError> {
        if notes.is_empty() {
            return Ok(());
        }
        self.lock().write("record ownership notes", |transaction| {
            for (stream_id, note) in notes {
                if *note == ClaimNote::default() {
                    transaction.execute("DELETE FROM claims WHERE stream_id = ?1", [stream_id])?;
                } else {
                    let values = params![stream_id, note.released_end, note.unverified_end, note.is_lost];
                    transaction.execute("INSERT OR REPLACE INTO claims VALUES (?1, ?2, ?3, ?4)", values)?;
                }
            }
            Ok(())
        })
    }
}
