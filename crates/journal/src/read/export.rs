//! Reads of a stream's state, for a backup and for publishing it next to the tables.

use std::ops::Range;

use streamcast_proto::JournalStreamMetadata;

use super::row_reader::JournalRowReader;
use crate::error::JournalError;
use crate::storage::publisher_state::{self, IdempotencyReceiptRecord, PublisherMarkRecord, ValidatorRecord};
use crate::storage::{mark_history, publisher_owners, stream_records};

impl JournalRowReader {
    /// Runs `read` in one read transaction, so that all its calls on this reader see the same commit. The writer goes
    /// on, but the WAL cannot restart until `read` returns.
    ///
    /// # Errors
    /// The error of `read`, or a SQLite failure.
    pub fn in_snapshot<T, E: From<JournalError>>(&self, read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        if !self.connection.is_autocommit() {
            return read();
        }
        let _transaction = self.connection.unchecked_transaction().map_err(|source| self.sql_error(source))?;
        read()
    }

    /// Reads the record of the stream `name` with its current end offset, and the timestamp of its last row.
    ///
    /// # Errors
    /// Fails if SQLite fails or the stream's last batch is corrupt.
    pub fn stream(&self, name: &str) -> Result<Option<(JournalStreamMetadata, Option<i64>)>, JournalError> {
        self.in_snapshot(|| stream_records::find(&self.connection, &self.path, name))
    }

    /// Reads a stream's validator; `None` if it never had one.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn validator(&self, stream: u32) -> Result<Option<ValidatorRecord>, JournalError> {
        publisher_state::validator(&self.connection, stream).map_err(|source| self.sql_error(source))
    }

    /// Reads each publisher's latest mark, and the marks that it had when the stream ended at each of the ascending,
    /// unpublished offsets `ends`. The result is in offset order.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn marks(&self, stream: u32, ends: &[i64]) -> Result<Vec<PublisherMarkRecord>, JournalError> {
        let fail = |source| self.sql_error(source);
        self.in_snapshot(|| {
            let mut marks = publisher_state::marks(&self.connection, stream).map_err(fail)?;
            if !marks.is_empty() {
                for mut mark in mark_history::superseded_marks(&self.connection, stream, ends).map_err(fail)? {
                    mark.owner = publisher_owners::read(&self.connection, stream, &mark.publisher).map_err(fail)?;
                    marks.push(mark);
                }
            }
            marks.sort_unstable_by_key(|mark| mark.last_offset);
            Ok(marks)
        })
    }

    /// Reads the first `limit` receipts that start in `offsets` and have not expired at `now_us`, in offset order.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn receipts(
        &self,
        stream: u32,
        offsets: Range<i64>,
        limit: usize,
        now_us: i64,
    ) -> Result<Vec<IdempotencyReceiptRecord>, JournalError> {
        publisher_state::receipts(&self.connection, stream, offsets, limit, now_us)
            .map_err(|source| self.sql_error(source))
    }

    /// Returns the offset after the rows of the insert that wrote `offset`, or `None` if that insert has no receipt.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn keyed_insert_end(&self, stream: u32, offset: i64) -> Result<Option<i64>, JournalError> {
        publisher_state::keyed_insert_end(&self.connection, stream, offset).map_err(|source| self.sql_error(source))
    }
}
