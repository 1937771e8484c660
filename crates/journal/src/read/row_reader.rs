//! Bulk reads of journal rows for maintenance tasks such as sealing.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags, OptionalExtension as _};
use streamcast_proto::{EmptyOffsetRange, JournalStreamMetadata, RowErasureRecord};

use super::scan::{BatchScanError, scan};
use crate::admin::erase;
use crate::error::JournalError;
use crate::storage::holes::OffsetHoleCursor;
use crate::storage::loads::{self, LoadRecord};
use crate::storage::{database, eviction, high_watermark, holes, stream_records};
use crate::unique::UniqueKeyFilter;
use crate::wal::file::wal_path;

/// Returns a stream's end offset in another data root, if that root's journal was closed gracefully and so has an empty
/// WAL. Creates no files. The caller keeps the data root from being opened.
#[must_use]
pub fn end_offset_if_closed(root: &Path, stream: &str, stream_id: &str) -> Option<i64> {
    let path = root.join(database::JOURNAL_FILE);
    let escaped = path.to_str()?.replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    if wal_path(&path).metadata().map_or_else(|error| error.kind() != ErrorKind::NotFound, |wal| wal.len() > 0) {
        return None;
    }
    let connection = Connection::open_with_flags(format!("file://{escaped}?immutable=1"), flags).ok()?;
    let (record, _) = stream_records::find(&connection, &path, stream).ok()??;
    let is_complete = high_watermark::lost(root, std::slice::from_ref(&record)).ok()?.is_empty();
    (is_complete && record.stream_id == stream_id).then_some(record.end_offset)
}

/// Read-only connection for bulk reads of the journal. Each call is one short transaction, except within
/// [`JournalRowReader::in_snapshot`].
pub struct JournalRowReader {
    pub(crate) path: PathBuf,
    pub(crate) connection: Connection,
}

impl std::fmt::Debug for JournalRowReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JournalRowReader").field("path", &self.path).finish_non_exhaustive()
    }
}

impl JournalRowReader {
    /// Opens the existing journal at `path` for reading.
    ///
    /// # Errors
    /// Fails if SQLite cannot open the file.
    pub fn open(path: &Path) -> Result<Self, JournalError> {
        let connection = database::open_reader(path)
            .map_err(|source| JournalError::sql("open the file for reading", path, source))?;
        Ok(Self { path: path.to_owned(), connection })
    }

    /// Returns the committed records of all streams.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn streams(&self) -> Result<Vec<JournalStreamMetadata>, JournalError> {
        Ok(stream_records::all(&self.connection, &self.path)?.into_iter().map(|(record, _)| record).collect())
    }

    /// Returns the names of all streams. Unlike [`Self::streams`], it reads no batches.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn stream_names(&self) -> Result<Vec<String>, JournalError> {
        let read = || -> rusqlite::Result<_> {
            self.connection.prepare_cached("SELECT name FROM streams")?.query_map([], |row| row.get(0))?.collect()
        };
        read().map_err(|source| self.sql_error(source))
    }

    /// Calls `visit` with the offset, timestamp in microseconds and canonical encoding of each row in `[from, until)`,
    /// in order, until `visit` returns false. Erased rows are skipped. The read transaction stays open for the whole
    /// call and blocks WAL resets, so `visit` should stop early.
    ///
    /// # Errors
    /// Fails if SQLite fails or a batch is corrupt.
    pub fn rows(
        &self,
        stream: u32,
        from: i64,
        until: i64,
        mut visit: impl FnMut(i64, i64, &[u8]) -> bool,
    ) -> Result<(), JournalError> {
        let mut holes = OffsetHoleCursor::new(&self.connection, stream);
        let mut failed = None;
        let scanned = scan(&self.connection, stream, from, until, |offset, ts_us, line| match holes.contains(offset) {
            // Skip rows that are logically erased but still physically stored, so that the caller never sees them.
            Ok(erased) => erased || visit(offset, ts_us, line),
            Err(error) => {
                failed = Some(error);
                false
            }
        });
        if let Some(error) = failed {
            return Err(self.sql_error(error));
        }
        scanned.map_err(|error| match error {
            BatchScanError::Sql(source) => self.sql_error(source),
            corrupt @ BatchScanError::Corrupt(_) => {
                JournalError::Corrupt { path: self.path.clone(), detail: corrupt.to_string() }
            }
        })
    }

    /// First offset of the stream's oldest batch in the journal.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn first_offset(&self, stream: u32) -> Result<Option<i64>, JournalError> {
        eviction::first_stored_offset(&self.connection, stream).map_err(|source| self.sql_error(source))
    }

    /// Total rows and bytes of the batches that start at or above `from`.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn size_from(&self, stream: u32, from: i64) -> Result<(i64, i64), JournalError> {
        let sql = format!(
            "SELECT coalesce(sum(count), 0), coalesce(sum(octet_length(body)), 0) FROM batches_{stream}
             WHERE first_offset >= ?1"
        );
        self.connection.query_row(&sql, [from], |row| row.try_into()).map_err(|source| self.sql_error(source))
    }

    /// Timestamp in microseconds of the batch that contains `offset`, or else of the first batch above it.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn ts_us_at(&self, stream: u32, offset: i64) -> Result<Option<i64>, JournalError> {
        let sql = format!(
            "SELECT ts_us FROM batches_{stream} WHERE first_offset + count > ?1 AND first_offset >=
             coalesce((SELECT max(first_offset) FROM batches_{stream} WHERE first_offset <= ?1), ?1)
             ORDER BY first_offset LIMIT 1"
        );
        self.connection.query_row(&sql, [offset], |row| row.get(0)).optional().map_err(|source| self.sql_error(source))
    }

    /// Counts the offsets in `[start, end)` that are in holes.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn skipped_between(&self, stream: u32, start: i64, end: i64) -> Result<u64, JournalError> {
        holes::count_between(&self.connection, stream, start, end).map_err(|source| self.sql_error(source))
    }

    /// Returns a function that tests whether an offset is in a hole. Offsets must be passed in ascending order.
    pub fn in_hole(&self, stream: u32) -> impl FnMut(i64) -> Result<bool, JournalError> + use<'_> {
        let mut holes = OffsetHoleCursor::new(&self.connection, stream);
        move |offset| holes.contains(offset).map_err(|source| self.sql_error(source))
    }

    /// End offset of the stream's last hole. Every erasure increases it.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn last_hole(&self, stream: u32) -> Result<Option<i64>, JournalError> {
        let sql = "SELECT max(end_offset) FROM skipped WHERE stream = ?1 AND first_offset =
                   (SELECT max(first_offset) FROM skipped WHERE stream = ?1)";
        let last = self.connection.query_row(sql, [stream], |row| row.get(0));
        last.map_err(|source| self.sql_error(source))
    }

    /// Marker of the stream's most recent erasure, if that erasure is not purged yet.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn last_unpurged(&self, stream: u32) -> Result<Option<i64>, JournalError> {
        // Erased rows are physically removed (purged) in the order of their erasures, so if the newest erasure is
        // purged, all are.
        let sql = "SELECT marker, purged_us IS NULL FROM erasures WHERE stream = ?1 ORDER BY marker DESC LIMIT 1";
        let last = self.connection.query_row(sql, [stream], |row| Ok((row.get(0)?, row.get::<_, bool>(1)?)));
        let last = last.optional().map_err(|source| self.sql_error(source))?;
        Ok(last.filter(|(_, unpurged)| *unpurged).map(|(marker, _)| marker))
    }

    /// Reads all holes and erasures of a stream, in order, from one snapshot.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn holes(&self, stream: u32) -> Result<(Vec<EmptyOffsetRange>, Vec<RowErasureRecord>), JournalError> {
        let read = || Ok((holes::all(&self.connection, stream)?, erase::all(&self.connection, stream)?));
        self.in_snapshot(|| read().map_err(|source| self.sql_error(source)))
    }

    /// Reads the stream's bulk loads that start at or above the offset `from`, in offset order.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn loads(&self, stream: u32, from: i64) -> Result<Vec<LoadRecord>, JournalError> {
        loads::read(&self.connection, stream, from).map_err(|source| self.sql_error(source))
    }

    /// Reads all bulk loads of the stream as [`PublisherState::loads`](crate::PublisherState::loads) holds them.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn exported_loads(&self, stream: u32) -> Result<Vec<LoadRecord>, JournalError> {
        Ok(self.loads(stream, i64::MIN)?.into_iter().map(|load| LoadRecord { files: Vec::new(), ..load }).collect())
    }

    /// Reads the last `max_keys` unique keys of the stream `record`. Returns `None` if it has no unique key.
    ///
    /// # Errors
    /// Fails if SQLite fails.
    pub fn unique_keys(
        &self,
        record: &JournalStreamMetadata,
        max_keys: usize,
    ) -> Result<Option<UniqueKeyFilter>, JournalError> {
        UniqueKeyFilter::read(&self.connection, &self.path, record, record.end_offset, max_keys)
    }

    pub(crate) fn sql_error(&self, source: rusqlite::Error) -> JournalError {
        JournalError::sql("read rows", &self.path, source)
    }
}
