//! The journal operations that lifecycle operations need. Offline, [`Journal`] implements them directly; in a running
//! broker they are forwarded to the writer thread.

use streamcast_journal::{Journal, JournalError, RestoredStreamDescriptor};
use streamcast_proto::JournalStreamMetadata;

/// Administrative journal operations. Each change is idempotent, and durable when the call returns.
pub trait JournalAdminOperations: Send {
    /// Returns the journal record of the stream with this name.
    ///
    /// # Errors
    /// Fails if the journal cannot be read.
    fn record(&mut self, stream: &str) -> Result<Option<JournalStreamMetadata>, JournalError>;

    /// Deletes the stream's rows below the offset `below`, which must already be sealed.
    ///
    /// # Errors
    /// Fails if the journal cannot be written.
    fn evict(&mut self, stream: u32, below: i64) -> Result<(), JournalError>;

    /// Starts a new log at the stream's current end offset. The previous log's rows must be evicted first.
    ///
    /// # Errors
    /// Fails if rows remain or the journal cannot be written.
    fn begin_log(
        &mut self,
        stream: u32,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<(), JournalError>;

    /// Deletes the stream's publisher marks, so that sequence numbers restart at 1.
    ///
    /// # Errors
    /// Fails if the journal cannot be written.
    fn forget_marks(&mut self, stream: u32) -> Result<(), JournalError>;

    /// Records a restored stream.
    ///
    /// # Errors
    /// Fails if a stream with that name has rows or the journal cannot be written.
    fn adopt(&mut self, adopted: &RestoredStreamDescriptor) -> Result<(), JournalError>;
}

impl JournalAdminOperations for Journal {
    fn record(&mut self, stream: &str) -> Result<Option<JournalStreamMetadata>, JournalError> {
        Ok(self.streams().into_iter().find(|record| record.name == stream))
    }

    fn evict(&mut self, stream: u32, below: i64) -> Result<(), JournalError> {
        Journal::evict(self, stream, below)
    }

    fn begin_log(
        &mut self,
        stream: u32,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<(), JournalError> {
        Journal::begin_log(self, stream, log, schema_canonical, sort_by, floor).map(|_| ())
    }

    fn forget_marks(&mut self, stream: u32) -> Result<(), JournalError> {
        Journal::clear_marks(self, stream)
    }

    fn adopt(&mut self, adopted: &RestoredStreamDescriptor) -> Result<(), JournalError> {
        Journal::adopt(self, adopted).map(|_| ())
    }
}
