//! Rollback of a stream creation that failed before the stream was served.

use super::context::WriterAdminHandle;
use crate::error::JournalError;

impl WriterAdminHandle<'_> {
    /// Detaches a newly created stream that never had a row, and removes its record and its table.
    ///
    /// # Errors
    /// Fails if SQLite fails. The stream then stays recorded but detached.
    pub fn undo_create(&mut self, stream: u32) -> Result<(), JournalError> {
        self.detach(stream);
        self.transact("undo a stream's creation", |connection| {
            connection.execute("DELETE FROM validators WHERE stream = ?1", [stream])?;
            connection.execute("DELETE FROM streams WHERE id = ?1", [stream])?;
            connection.execute_batch(&format!("DROP TABLE batches_{stream}"))
        })
    }
}
