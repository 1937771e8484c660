//! A journal that has lost rows which were acknowledged: finding it out, and going on without them.

use streamcast_proto::stream::holes::{Erasure, Hole};

use super::adopt::{move_end, write_holes};
use super::ends::{self, Lost};
use super::error::JournalError;
use super::registry::Journal;
use super::sql;
use super::transaction::in_transaction;

/// What a journal is told in place of the commits that it has lost of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mended {
    /// Offsets that hold no row, beside those that it knows.
    pub holes: Vec<Hole>,
    /// The erasures that left some of them.
    pub erasures: Vec<Erasure>,
    /// The offset of the next row.
    pub end_offset: i64,
    /// The stamp of the last row that is known, in microseconds.
    pub last_ts_us: Option<i64>,
}

impl Journal {
    /// The offsets that were given out beyond the ends of the streams.
    ///
    /// # Errors
    /// When the file that tells of them cannot be read.
    pub fn lost(&self) -> Result<Vec<Lost>, JournalError> {
        ends::lost(self.root(), &self.streams)
    }

    /// Reads all of the journal, and makes it ready for commits. A log that is lost while it is being moved leaves pages of two times.
    ///
    /// # Errors
    /// When SQLite finds it damaged.
    pub fn check_whole(&self) -> Result<(), JournalError> {
        let found = self.connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0));
        match found.unwrap_or_else(|error| error.to_string()) {
            found if found == "ok" => sql::settle(&self.connection, &self.path, &self.settings),
            found => Err(JournalError::Damaged { path: self.path.clone(), what: found.replace('\n', " ") }),
        }
    }

    /// Records, all at once, what a stream that has lost commits goes on with.
    ///
    /// # Errors
    /// When the stream is unknown or SQLite refuses.
    pub fn mend(&mut self, stream: u32, mended: &Mended) -> Result<(), JournalError> {
        let name = self.name(stream)?;
        let recorded = in_transaction(&mut self.connection, |transaction| {
            write_holes(transaction, stream.into(), &mended.holes, &mended.erasures)?;
            move_end(transaction, stream, mended.end_offset, mended.last_ts_us)
        });
        recorded.map_err(|failed| JournalError::Sql {
            action: "give up rows",
            path: self.path.clone(),
            source: failed.source,
        })?;
        self.reload(&name).map(drop)
    }
}
