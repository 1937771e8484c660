//! The interface through which the engine reads streams.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use streamcast_columnar::{ColumnarError, TableLayout};
use streamcast_proto::Schema;
use streamcast_store::ObjectStoreClient;
use streamcast_table::DataFile;

use crate::error::QueryError;

/// A set of streams that queries can read: a broker, a stopped data root or a published location.
///
/// The engine calls these methods on its own Tokio runtime, so they must not block. A future is dropped when its query
/// is cancelled.
#[async_trait]
pub trait StreamSource: Send + Sync {
    /// Returns the name of a stream's event-time column, if it has one, and a text that changes when the stream is
    /// recreated or, as a view, rebuilt.
    ///
    /// # Errors
    /// Fails if the source does not know.
    async fn time_column_and_generation(&self, _stream: &str) -> Result<(Option<String>, String), QueryError> {
        Err(QueryError::Invalid("a merged replay needs a running broker".to_owned()))
    }

    /// Returns the names of the streams that may have a table, whether or not the caller may read them.
    ///
    /// # Errors
    /// [`QueryError::Read`] if the streams cannot be listed.
    async fn stream_names(&self) -> Result<Vec<String>, QueryError>;

    /// Confirms a name from [`stream_names`](Self::stream_names), for `SHOW TABLES`. A source implements this if it is
    /// too expensive to do for all names in every query.
    ///
    /// # Errors
    /// [`QueryError::Read`] if the stream's metadata cannot be read.
    async fn has_table(&self, _stream: &str) -> Result<bool, QueryError> {
        Ok(true)
    }

    /// Returns a consistent view of `stream`. Called once per query and stream, after authorization.
    ///
    /// # Errors
    /// [`QueryError::UnknownTable`] if the stream no longer exists, or [`QueryError::Read`].
    async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError>;

    /// Like [`snapshot`](Self::snapshot), for a listing of columns. No rows are read from the result.
    ///
    /// # Errors
    /// As for [`snapshot`](Self::snapshot).
    async fn snapshot_for_schema(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
        self.snapshot(stream).await
    }
}

/// The rows of one stream at one moment. Each offset is in at most one file or unsealed range.
pub struct StreamSnapshot {
    /// Current schema, which determines the table's columns.
    pub schema: Arc<Schema>,
    /// From the first unexpired offset to the end offset. Rows outside this range are ignored.
    pub offsets: Range<i64>,
    /// Offsets of erased rows, in any order. Files and unsealed ranges may still contain them.
    pub erased: Vec<Range<i64>>,
    /// If set, the table has only the last row for each value of these columns.
    pub latest_by: Option<Vec<String>>,
    /// The stream's logs, oldest first.
    pub logs: Vec<LogSnapshot>,
    /// Client for the files in a bucket. `file://` URIs are read directly.
    pub store: ObjectStoreClient,
    /// Dropped when the query has ended. Until then the files and the unsealed rows should stay readable.
    pub guard: Option<Box<dyn Any + Send + Sync>>,
}

/// The rows of one log, which all have the same schema.
#[derive(Clone)]
pub struct LogSnapshot {
    /// Schema with which the rows were written.
    pub schema: Arc<Schema>,
    /// Field ids of the files, as for [`TableLayout::with_field_ids`]; empty for the default ones.
    pub field_ids: Vec<i32>,
    /// Parquet files, local or in a bucket, with disjoint offset ranges. `columns` and `split_offsets` may be empty.
    pub files: Vec<DataFile>,
    /// Rows that are in none of `files`.
    pub unsealed: Option<UnsealedRows>,
}

impl LogSnapshot {
    /// Returns the columns of the log's files.
    pub(crate) fn layout(&self) -> Result<TableLayout, ColumnarError> {
        TableLayout::new(&self.schema)?.with_field_ids(&self.field_ids)
    }
}

/// The rows of a log that are not in a Parquet file yet.
#[derive(Clone)]
pub struct UnsealedRows {
    /// Offsets of the rows. The range may contain holes.
    pub offsets: Range<i64>,
    /// Reads the rows, possibly several times and concurrently.
    pub reader: Arc<dyn RowPageReader>,
}

/// Reads rows as canonical JSON, one page at a time.
#[async_trait]
pub trait RowPageReader: Send + Sync {
    /// Returns the first rows of the non-empty range `offsets`, about a megabyte of them. Rows outside the range are
    /// ignored, so a page may consist of whole batches.
    ///
    /// # Errors
    /// [`QueryError::Read`] if the rows cannot be read. Unavailable rows must be an error, never a gap.
    async fn read_page(&self, offsets: Range<i64>) -> Result<RowPage, QueryError>;

    /// Whether every offset that is not [erased](StreamSnapshot::erased) has a row. Such rows can be counted unread.
    fn is_dense(&self) -> bool {
        false
    }

    /// Returns an offset below which all rows of `offsets` have a stamp before `ts_us`. A tight bound speeds up queries
    /// on recent rows; `offsets.start` is always correct.
    ///
    /// # Errors
    /// [`QueryError::Read`] if the rows cannot be read.
    async fn skip_before(&self, offsets: Range<i64>, _ts_us: i64) -> Result<i64, QueryError> {
        Ok(offsets.start)
    }
}

/// Rows in ascending offset order.
#[derive(Debug, Clone, Default)]
pub struct RowPage {
    /// Offset at which the next page starts: above the requested start, and the requested end if no rows are left.
    pub next_offset: i64,
    text: Vec<u8>,
    /// Offset, stamp and end position in `text` of each row.
    rows: Vec<(i64, i64, usize)>,
}

impl RowPage {
    /// Appends a row and sets [`next_offset`](Self::next_offset) to the offset after it. `json` is the row's canonical
    /// text without a newline, and `ts_us` its stamp in Unix microseconds.
    pub fn push(&mut self, offset: i64, ts_us: i64, json: &[u8]) {
        self.text.extend_from_slice(json);
        self.rows.push((offset, ts_us, self.text.len()));
        self.next_offset = offset.saturating_add(1);
    }

    /// Returns the total size of the rows' JSON text.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Iterates over the offset, stamp and JSON text of each row.
    pub fn iter(&self) -> impl Iterator<Item = (i64, i64, &[u8])> {
        let starts = std::iter::once(0).chain(self.rows.iter().map(|row| row.2));
        self.rows.iter().zip(starts).map(|(&(offset, ts_us, end), start)| (offset, ts_us, &self.text[start..end]))
    }
}
