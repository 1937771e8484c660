//! Detection of lost acknowledged rows, and the integrity check that precedes their repair.

use super::Journal;
use crate::error::JournalError;
use crate::storage::high_watermark::LostAcknowledgedOffsetRange;
use crate::storage::{database, high_watermark};

impl Journal {
    /// Returns the acknowledged offsets that lie beyond the streams' ends in the journal.
    ///
    /// # Errors
    /// Fails if the high-watermark file cannot be read.
    pub fn lost_offsets(&self) -> Result<Vec<LostAcknowledgedOffsetRange>, JournalError> {
        high_watermark::lost(self.root(), &self.streams)
    }

    /// Runs SQLite's full integrity check and then prepares the journal for commits. Losing the WAL during a checkpoint
    /// leaves a mix of old and new pages.
    ///
    /// # Errors
    /// [`JournalError::Corrupt`] if the check fails.
    pub fn check_integrity(&self) -> Result<(), JournalError> {
        let found = self.connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0));
        match found.unwrap_or_else(|error| error.to_string()) {
            found if found == "ok" => database::prepare_for_commits(&self.connection, &self.path, &self.settings),
            found => Err(JournalError::Corrupt { path: self.path.clone(), detail: found.replace('\n', " ") }),
        }
    }
}
