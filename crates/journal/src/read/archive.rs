//! The interface through which replays read rows that were evicted from the journal.

use std::ops::Range;

use arrow::array::RecordBatch;
use streamcast_proto::{CompiledFilter, EventTimeWindow};

/// A [`RowArchive`] could not be read. The message is passed on to the replay that needed the rows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
#[error("{message}")]
#[diagnostic(code(archive_read_failed), help("Check that the stream's Parquet files are reachable and intact."))]
pub struct ArchiveReadError {
    message: String,
}

impl From<String> for ArchiveReadError {
    fn from(message: String) -> Self {
        Self { message }
    }
}

/// Receives the rows of a [`RowArchive`] in offset order. Implemented by closures that match [`RowVisitor::row`].
pub trait RowVisitor {
    /// Receives the offset, timestamp in microseconds and canonical JSON of a row. Returns false to end the read before
    /// this row.
    fn row(&mut self, offset: i64, ts_us: i64, json: &[u8]) -> bool;

    /// The event times of the wanted rows. The archive may pass the offsets of other rows to [`RowVisitor::skip`].
    fn time_window(&self) -> Option<&EventTimeWindow> {
        None
    }

    /// The filter that the wanted rows match, unless the next row would end the read. The archive may pass the offsets of
    /// other rows to [`RowVisitor::reject`].
    fn predicate(&self) -> Option<&CompiledFilter> {
        None
    }

    /// Receives consecutive offsets whose rows were read and fail the predicate. Returns false to end the read before
    /// them.
    fn reject(&mut self, _offsets: Range<i64>) -> bool {
        true
    }

    /// Receives offsets whose rows are all outside the window. Returns false to end the read before them.
    fn skip(&mut self, _offsets: Range<i64>) -> bool {
        true
    }

    /// Whether the archive may pass rows to [`RowVisitor::batch`] instead.
    fn accepts_batches(&self) -> bool {
        false
    }

    /// Receives rows with the columns of their log's table; the first column is the offset. Returns the number of
    /// leading rows that it consumed. The read ends if that is not all of them.
    fn batch(&mut self, _batch: &RecordBatch) -> usize {
        0
    }
}

impl<F: FnMut(i64, i64, &[u8]) -> bool> RowVisitor for F {
    fn row(&mut self, offset: i64, ts_us: i64, json: &[u8]) -> bool {
        self(offset, ts_us, json)
    }
}

/// Rows that a stream has but that replays cannot read, such as those in a table that replays are configured to leave
/// alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableRows {
    /// Their offsets, which may include holes and expired rows.
    pub offsets: Range<i64>,
    /// Upper bound on their timestamps, in microseconds since the Unix epoch.
    pub max_ts_us: i64,
}

/// Source of rows that were sealed and evicted from the journal. Called on the reader threads.
///
/// A row is in the archive before it is deleted from the journal, so a reader that queries the journal first and the
/// archive second never misses a row.
pub trait RowArchive: Send + Sync {
    /// Returns the first archived offset range `(start, end)` that contains `offset` or starts above it; `end` is
    /// exclusive. The range may contain holes.
    ///
    /// # Errors
    /// Fails if the archive cannot be queried.
    fn range_at_or_above(&self, stream: u32, offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError>;

    /// Returns the offset below which the stream's rows have expired. Replays omit them, wherever they are still stored.
    fn retention_floor(&self, _stream: u32) -> i64 {
        i64::MIN
    }

    /// Returns the stream's oldest rows, if [`RowArchive::range_at_or_above`] omits them although they exist.
    fn unreadable_rows(&self, _stream: u32) -> Option<UnreadableRows> {
        None
    }

    /// Returns a value that changes whenever the encoding of the stream's archived rows may change, as in a migration.
    /// Pages cached under another value are not reused.
    fn generation(&self, _stream: u32) -> i64 {
        0
    }

    /// Whether rows from `offset` on are in remote storage, where a read can block indefinitely.
    fn is_remote(&self, stream: u32, offset: i64) -> bool {
        let _ = (stream, offset);
        false
    }

    /// Name of the remote location that holds the rows from `offset` on. A location is a failure domain: the number of
    /// reader threads per location is limited.
    fn remote_location(&self, stream: u32, _offset: i64) -> String {
        stream.to_string()
    }

    /// Passes the archived rows in `[from, until)` to `visit`. Stops when `visit` declines a row, at the end of a
    /// contiguous range, or where local rows end and remote rows begin.
    ///
    /// # Errors
    /// Fails if the rows cannot be read.
    fn read_rows(&self, stream: u32, from: i64, until: i64, visit: &mut dyn RowVisitor)
    -> Result<(), ArchiveReadError>;
}

/// A [`RowArchive`] without rows, for a journal from which nothing is evicted.
#[derive(Debug, Clone, Copy, Default)]
pub struct EmptyArchive;

impl RowArchive for EmptyArchive {
    fn range_at_or_above(&self, _stream: u32, _offset: i64) -> Result<Option<(i64, i64)>, ArchiveReadError> {
        Ok(None)
    }

    fn read_rows(
        &self,
        _stream: u32,
        _from: i64,
        _until: i64,
        _visit: &mut dyn RowVisitor,
    ) -> Result<(), ArchiveReadError> {
        Ok(())
    }
}
