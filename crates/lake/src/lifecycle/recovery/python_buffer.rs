//! Checks the row buffer (`buffer.db`) of the Python server before restoring a stream from its data root.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, OptionalExtension as _};
use streamcast_journal::{is_file_locked, wal_path};
use streamcast_sys::may_exist;

use super::restore::RestoreOptions;
use crate::lifecycle::error::LifecycleError;

/// Rejects the restore if a Python server is running in `stream_dir` or its buffer has rows at or above
/// `published_end`.
pub(crate) fn check_python_buffer(
    stream_dir: &Path,
    log: &str,
    published_end: i64,
    options: &RestoreOptions<'_>,
) -> Result<(), LifecycleError> {
    let stream = options.stream.to_owned();
    if is_file_locked(&stream_dir.join(format!(".streamcast-log-owners/{log}.lock"))) {
        return Err(LifecycleError::SourceInUse { stream, root: stream_dir.parent().unwrap_or(stream_dir).to_owned() });
    }
    let path = stream_dir.join(log).join("buffer.db");
    if options.ignore_replica || !may_exist(&path) {
        return Ok(());
    }
    let reason = match last_offset(&path) {
        Ok(last) if last < Some(published_end) => return Ok(()),
        Ok(_) => format!("has unpublished rows from offset {published_end} on"),
        Err(error) => format!("cannot be checked for unpublished rows: {error}"),
    };
    Err(LifecycleError::UnpublishedBuffer { stream, path, reason })
}

/// Returns the highest offset the Python server ever assigned, even if that row has left the buffer.
fn last_offset(buffer: &Path) -> rusqlite::Result<Option<i64>> {
    // Open a database that has no WAL as `immutable`. Otherwise SQLite would try to create the WAL, and the directory
    // may be read-only.
    let query = if may_exist(&wal_path(buffer)) { "" } else { "?immutable=1" };
    let path = buffer.to_string_lossy().replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(format!("file://{path}{query}"), flags)?;
    connection.query_row("SELECT seq FROM sqlite_sequence WHERE name = 'buffer'", [], |row| row.get(0)).optional()
}
