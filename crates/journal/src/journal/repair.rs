//! Detection of lost acknowledged rows, and the integrity check that precedes their repair.

use super::Journal;
use crate::error::JournalError;
use crate::storage::high_watermark;
use crate::storage::high_watermark::LostAcknowledgedOffsetRange;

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
    pub fn check_integrity(&mut self) -> Result<(), JournalError> {
        let found = self.connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get::<_, String>(0));
        match found.unwrap_or_else(|error| error.to_string()) {
            found if found == "ok" => self.prepare_for_commits(),
            found => Err(JournalError::Corrupt { path: self.path.clone(), detail: found.replace('\n', " ") }),
        }
    }
}
