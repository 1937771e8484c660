//! Taking back the record of a stream that did not come into service.

use super::error::JournalError;
use super::office::Office;

impl Office<'_> {
    /// Forgets a stream that was recorded just now and never had a row: as if it had not been attached.
    ///
    /// # Errors
    /// When SQLite refuses. The stream is recorded then, and takes no rows.
    pub fn forget(&mut self, stream: u32) -> Result<(), JournalError> {
        self.detach(stream);
        self.change("forget a stream", |connection| {
            connection.execute("DELETE FROM validators WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM streams WHERE id = ?1", [stream])?;
            connection.execute_batch(&format!("DROP TABLE batches_{stream}"))
        })
    }
}
