//! What a data root of the Python package has of a log beside its table, for a restore from there.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, OptionalExtension as _};
use streamcast_journal::is_locked;
use streamcast_journal::vfs::log_of;
use streamcast_sys::disk::may_exist;

use super::error::LifeError;
use super::restore::Wanted;

/// Refuses a stream whose directory `home` is such a server's, while that runs or has rows from `published_end` on.
pub(super) fn check_buffer(home: &Path, log: &str, published_end: i64, wanted: &Wanted<'_>) -> Result<(), LifeError> {
    let stream = wanted.stream.to_owned();
    if is_locked(&home.join(format!(".streamcast-log-owners/{log}.lock"))) {
        return Err(LifeError::Alive { stream, root: home.parent().unwrap_or(home).to_owned() });
    }
    let path = home.join(log).join("buffer.db");
    if wanted.ignore_replica || !may_exist(&path) {
        return Ok(());
    }
    let why = match last_offset(&path) {
        Ok(last) if last < Some(published_end) => return Ok(()),
        Ok(_) => format!("has had rows from offset {published_end} on, which are not published"),
        Err(error) => format!("cannot be asked for rows that are not published ({error})"),
    };
    Err(LifeError::Buffered { stream, path, why })
}

/// The highest offset that was ever given out, whether its row is still in there or in a file by now.
fn last_offset(buffer: &Path) -> rusqlite::Result<Option<i64>> {
    // Where there is no log SQLite would make one, in a directory that may not be ours to write.
    let options = if may_exist(&log_of(buffer)) { "" } else { "?immutable=1" };
    let path = buffer.to_string_lossy().replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(format!("file://{path}{options}"), flags)?;
    connection.query_row("SELECT seq FROM sqlite_sequence WHERE name = 'buffer'", [], |row| row.get(0)).optional()
}
