//! Detection of lost acknowledged rows, and the repair that lets a stream continue without them.

use streamcast_proto::{EmptyOffsetRange, RowErasureRecord};

use super::Journal;
use super::adopt::{advance_stream_end, write_holes};
use crate::admin::transaction::in_transaction;
use crate::error::JournalError;
use crate::storage::high_watermark::LostAcknowledgedOffsetRange;
use crate::storage::{database, high_watermark};

/// Input to [`Journal::repair_loss`]: the holes and the end offset with which a stream continues after committed rows
/// were lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataLossRepairPlan {
    /// Offset ranges that the data loss repair records as holes (offsets without rows), in addition to the stream's
    /// existing holes.
    pub holes: Vec<EmptyOffsetRange>,
    /// Row erasures that account for some of the offset ranges in `holes`.
    pub erasures: Vec<RowErasureRecord>,
    /// Offset that the next row will get.
    pub end_offset: i64,
    /// Timestamp of the last known row, in microseconds.
    pub last_ts_us: Option<i64>,
}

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

    /// Atomically records the holes and the new end offset of a stream that lost commits.
    ///
    /// # Errors
    /// Fails if the stream is unknown or SQLite fails.
    pub fn repair_loss(&mut self, stream: u32, repair: &DataLossRepairPlan) -> Result<(), JournalError> {
        let name = self.stream_name(stream)?;
        let recorded = in_transaction(&mut self.connection, |transaction| {
            write_holes(transaction, stream.into(), &repair.holes, &repair.erasures)?;
            advance_stream_end(transaction, stream, repair.end_offset, repair.last_ts_us)
        });
        recorded.map_err(|failed| JournalError::sql("record lost rows", &self.path, failed.source))?;
        self.reload(&name).map(drop)
    }
}
