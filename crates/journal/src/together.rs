//! The write-ahead log as the writer's connection writes it: the pages of a transaction together.
//!
//! SQLite writes each page to the log with two calls, the page and then the 24 bytes of header before it, none of which begins
//! at a block of the file: every call finds, locks and dirties one or two blocks. What follows on what was written before
//! is kept here and handed over in pieces of [`PIECE_BYTES`] at most: a group of small rows is one write instead of four,
//! a batch of 100 kB one or two instead of fifty.
//!
//! Nothing else about the file changes, and the order of the pages stays. What is kept goes to the file before
//! anything else is done to it: a sync, a look at its length, a read. With `synchronous=FULL` each transaction ends with
//! a sync, and only then does SQLite tell other connections, which read the file by themselves, that it is longer.

use std::ffi::{CStr, c_int, c_void};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rusqlite::ffi;

use super::pass::FRAME_HEADER_BYTES;
use crate::vfs::layer::{Calls, Kind};
use crate::vfs::{emptied, index, layer};

/// The file system's name for [`rusqlite::Connection::open_with_flags_and_vfs`].
const NAME: &CStr = c"streamcast-journal";

/// Most bytes that one write takes. SQLite's own layer takes less than 128 KiB at once.
const PIECE_BYTES: usize = 120 << 10;

/// What stands before each page.
const HEADER_BYTES: usize = FRAME_HEADER_BYTES as usize;

/// The smallest page there is. Nothing else that is written to a log is as long.
const LEAST_PAGE_BYTES: usize = 512;

/// How long commits go without a look whether the log was [`emptied`]. One for each would cost waiting publishers 2 %.
const LOOK_EVERY: Duration = Duration::from_millis(10);

static LOG: Kind<Kept> = Kind::new(|theirs| ffi::sqlite3_io_methods {
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    ..theirs
});

/// Bytes of a log that are not yet in the file. What is still kept when that is closed belongs to a transaction that was given
/// up: it is dropped, not written over what others may have written since.
struct Kept {
    at: i64,
    bytes: Vec<u8>,
    /// Where in `bytes` room is left for the header of the last page. None comes if the page replaces one of the same transaction:
    /// the file has that header, and must keep it.
    gap: Option<usize>,
    /// When the next look is due.
    look_at: Instant,
}

impl Default for Kept {
    fn default() -> Self {
        Self { at: 0, bytes: Vec::with_capacity(PIECE_BYTES), gap: None, look_at: Instant::now() }
    }
}

/// The name to open the writer's connection with; `None` where SQLite has no file system to build on.
pub(super) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| layer::register(NAME, opened))
}

/// Has a log go through this module, and a main file through [`index`].
///
/// # Safety
/// As [`Kind::take`].
unsafe fn opened(file: *mut ffi::sqlite3_file, name: ffi::sqlite3_filename, flags: c_int) {
    // SAFETY: the caller says so.
    unsafe { if flags & ffi::SQLITE_OPEN_WAL != 0 { LOG.take(file) } else { index::opened(file, name, flags) } }
}

/// An open log: how its file is reached, and what is kept of it.
struct Log<'a> {
    calls: &'static Calls,
    file: *mut ffi::sqlite3_file,
    kept: &'a mut Kept,
}

impl<'a> Log<'a> {
    /// # Safety
    /// As [`Kind::parts`].
    unsafe fn of(file: *mut ffi::sqlite3_file) -> Option<Self> {
        // SAFETY: the caller says so.
        let (calls, kept) = unsafe { LOG.parts(file) }?;
        Some(Self { calls, file, kept })
    }

    /// Writes what is kept. If that fails, it is gone: whoever is told writes it again or gives the transaction up.
    fn hand_over(&mut self) -> c_int {
        let (until, from) = self.kept.gap.take().map_or((0, 0), |gap| (gap, gap + HEADER_BYTES));
        let code = match self.put(&self.kept.bytes[..until], self.kept.at) {
            ffi::SQLITE_OK => self.put(&self.kept.bytes[from..], self.kept.at + from as i64),
            code => code,
        };
        self.kept.bytes.clear();
        code
    }

    fn put(&self, bytes: &[u8], at: i64) -> c_int {
        if bytes.is_empty() {
            return ffi::SQLITE_OK;
        }
        // SAFETY: the file is open, and the bytes are there for the call.
        unsafe { (self.calls.write)(self.file, bytes.as_ptr().cast(), bytes.len() as c_int, at) }
    }

    fn write(&mut self, bytes: &[u8], at: i64) -> c_int {
        if let Some(gap) = self.kept.gap
            && (at, bytes.len()) == (self.kept.at + gap as i64, HEADER_BYTES)
        {
            self.kept.bytes[gap..gap + HEADER_BYTES].copy_from_slice(bytes);
            self.kept.gap = None;
            return ffi::SQLITE_OK;
        }
        let room = if bytes.len() >= LEAST_PAGE_BYTES { HEADER_BYTES } else { 0 };
        let (start, length) = (at - room as i64, room + bytes.len());
        let follows = self.kept.gap.is_none() && start == self.kept.at + self.kept.bytes.len() as i64;
        if !follows || self.kept.bytes.len() + length > PIECE_BYTES {
            let code = self.hand_over();
            if code != ffi::SQLITE_OK {
                return code;
            }
            self.kept.at = start;
        }
        if length > PIECE_BYTES {
            return self.put(bytes, at);
        }
        if room > 0 {
            self.kept.gap = Some(self.kept.bytes.len());
            self.kept.bytes.extend_from_slice(&[0; HEADER_BYTES]);
        }
        self.kept.bytes.extend_from_slice(bytes);
        ffi::SQLITE_OK
    }

    /// Does something to the file that must find all of it there.
    fn after(&mut self, act: impl FnOnce(&Calls, *mut ffi::sqlite3_file) -> c_int) -> c_int {
        match self.hand_over() {
            ffi::SQLITE_OK => act(self.calls, self.file),
            code => code,
        }
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite calls this for logs that came to `opened`.
    let Some(mut log) = (unsafe { Log::of(file) }) else { return ffi::SQLITE_IOERR_WRITE };
    // SAFETY: SQLite gives `count` bytes.
    log.write(unsafe { std::slice::from_raw_parts(data.cast(), count.max(0) as usize) }, at)
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: as in `write`.
    let Some(mut log) = (unsafe { Log::of(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: the arguments are passed on as they came.
    log.after(|calls, file| unsafe { (calls.read)(file, data, count, at) })
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, length: i64) -> c_int {
    // SAFETY: as in `write`.
    let Some(mut log) = (unsafe { Log::of(file) }) else { return ffi::SQLITE_IOERR_TRUNCATE };
    // SAFETY: as in `read`.
    log.after(|calls, file| unsafe { (calls.truncate)(file, length) })
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: as in `write`.
    let Some(mut log) = (unsafe { Log::of(file) }) else { return ffi::SQLITE_IOERR_FSYNC };
    let now = Instant::now();
    // A checkpoint begins with a sync and looks then: nothing is kept, but for what a transaction that was just given up has left.
    if !log.kept.bytes.is_empty() && now < log.kept.look_at {
        // SAFETY: as in `read`.
        return log.after(|_, file| unsafe { emptied::sync_unwatched(file, flags) });
    }
    log.kept.look_at = now + LOOK_EVERY;
    // SAFETY: as in `read`.
    log.after(|calls, file| unsafe { (calls.sync)(file, flags) })
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, length: *mut i64) -> c_int {
    // SAFETY: as in `write`.
    let Some(mut log) = (unsafe { Log::of(file) }) else { return ffi::SQLITE_IOERR_FSTAT };
    // SAFETY: as in `read`.
    log.after(|calls, file| unsafe { (calls.file_size)(file, length) })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rusqlite::{Connection, OpenFlags};
    use streamcast_faults::Call;

    use super::*;
    use crate::settings::JournalSettings;
    use crate::sql;

    fn rows(connection: &Connection) -> (i64, i64) {
        connection
            .query_row("SELECT count(*), coalesce(sum(length(body)), 0) FROM t", [], |row| {
                Ok((row.get(0)?, row.get(1)?))
            })
            .unwrap()
    }

    fn writer(path: &Path, cache_bytes: u64) -> Connection {
        let settings = JournalSettings { cache_bytes, ..JournalSettings::default() };
        let connection = sql::open_writer(path, &settings).unwrap();
        connection.execute_batch("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        connection
    }

    fn insert(connection: &Connection, bytes: usize) {
        connection.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(bytes)]).unwrap();
    }

    /// What a process would find that opened copies of the files now.
    fn found_after_crash(path: &Path) -> (i64, i64) {
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join("copy.db");
        for suffix in ["", "-wal"] {
            std::fs::copy(format!("{}{suffix}", path.display()), format!("{}{suffix}", copy.display())).unwrap();
        }
        let connection = Connection::open(&copy).unwrap();
        let verdict: String = connection.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
        assert_eq!(verdict, "ok");
        rows(&connection)
    }

    #[test]
    fn a_commit_is_in_the_file_and_for_other_connections_when_it_returns() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 16 << 20);
        let other = Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        let mut sum = 0;
        // Around the size of a piece as well, and far beyond.
        for (count, bytes) in [1, 100, 4_096, 60_000, 122_000, 122_880, 131_072, 1 << 20].into_iter().enumerate() {
            insert(&connection, bytes);
            sum += bytes as i64;
            assert_eq!(rows(&other), (count as i64 + 1, sum));
            assert_eq!(found_after_crash(&path), (count as i64 + 1, sum));
        }
        assert!(LOG.has_taken_any(), "the log was not opened through this module");
    }

    #[test]
    fn the_pages_of_a_commit_take_one_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 16 << 20);
        let _second =
            streamcast_faults::arm_after(1, Call::Write, &directory.path().join("journal.db-wal"), libc::EIO, 1);
        insert(&connection, 60_000);
    }

    #[test]
    fn a_transaction_larger_than_the_cache_reads_and_overwrites_its_own_pages() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 64 << 10);
        for round in 0..4_i64 {
            connection.execute_batch("BEGIN IMMEDIATE").unwrap();
            let before = rows(&connection).0;
            for _ in 0..100 {
                insert(&connection, 3_000);
            }
            // Pages that were put into the log to make room are read back, and changed once more.
            assert_eq!(rows(&connection).0, before + 100);
            connection.execute("UPDATE t SET body = body || 'y' WHERE id % 3 = 0", []).unwrap();
            let all = rows(&connection);
            connection.execute_batch(if round % 2 == 0 { "COMMIT" } else { "ROLLBACK" }).unwrap();
            let expected = if round % 2 == 0 { all } else { rows(&connection) };
            assert_eq!(rows(&connection), expected);
            assert_eq!(found_after_crash(&path), expected);
            // Whatever the rollback has left is not in the way of the next ones.
            insert(&connection, 10);
            assert_eq!(found_after_crash(&path).0, expected.0 + 1);
        }
        assert_eq!(rows(&connection).0, 204);
    }

    #[test]
    fn a_log_that_begins_anew_is_written_from_its_beginning() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 16 << 20);
        for round in 1..=5 {
            insert(&connection, 10_000);
            insert(&connection, 10);
            connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |_| Ok(())).unwrap();
            insert(&connection, 100);
            assert_eq!(found_after_crash(&path).0, 3 * round);
        }
        drop(connection);
        assert_eq!(rows(&Connection::open(&path).unwrap()).0, 15);
    }
}
