//! The index of a write-ahead log (`-shm`), and what it takes from one run to the next: its room, and nothing that is untrue.
//!
//! Whoever opens a database first clears its index. SQLite does so by cutting the file and letting it grow again, which on a full disk
//! is a bet on getting the same blocks back: another process may take them, and ext4 has them free only some time later. The start
//! fails then or, because the index is mapped, ends with SIGBUS. Here the file is overwritten with zeros instead. For the same reason it stays
//! when the database is closed.
//!
//! The index says how far the log is moved into the main file. A pass that ends at a reader raises that without a sync, and when a
//! later sync fails, the system may have dropped these pages. SQLite would go on behind them, in this process or in any other that has
//! the database open, and then give the log up. So a failed sync sets the number back to none.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Once, OnceLock};

use rusqlite::{Connection, OpenFlags, ffi};
use streamcast_sys::disk::owner::no_link;

use super::layer::{self, Kind};
use super::log::check_writable;

/// The index grows by regions of this size (sqlite.org/walformat.html).
pub(crate) const REGION_BYTES: i32 = 32 << 10;

/// The length that SQLite cuts an index to, and no other file (`unixLockSharedMemory`).
const CLEARED_BYTES: libc::off_t = 3;

/// Where the first region says how many pages of the log are in the main file (`nBackfill`).
const MOVED_AT: usize = 96;

static MAIN: Kind<()> = Kind::new(|theirs| ffi::sqlite3_io_methods { xSync: Some(sync), ..theirs });

type Truncate = unsafe extern "C" fn(c_int, libc::off_t) -> c_int;
type Unlink = unsafe extern "C" fn(*const c_char) -> c_int;

/// Holds for every database that the process opens afterwards.
pub(crate) fn keep_room() {
    static REPLACED: Once = Once::new();
    REPLACED.call_once(|| {
        // SAFETY: without a name the default file system is found, or none; what is registered stays.
        let vfs = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
        // SAFETY: as above.
        let Some(replace) = unsafe { vfs.as_ref() }.and_then(|vfs| vfs.xSetSystemCall) else { return };
        // SAFETY: SQLite keeps its calls under one type, and calls those of these names as a `Truncate` and an `Unlink`.
        unsafe {
            let call = std::mem::transmute::<Truncate, unsafe extern "C" fn()>(truncate);
            replace(vfs, c"ftruncate".as_ptr(), Some(call));
            let call = std::mem::transmute::<Unlink, unsafe extern "C" fn()>(unlink);
            replace(vfs, c"unlink".as_ptr(), Some(call));
        }
    });
}

/// As `ftruncate`, which includes `errno`.
unsafe extern "C" fn truncate(descriptor: c_int, length: libc::off_t) -> c_int {
    if length != CLEARED_BYTES {
        // SAFETY: the arguments are passed on as they came.
        return unsafe { libc::ftruncate(descriptor, length) };
    }
    // SAFETY: the file is open during the call, and is not closed here.
    let index = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    clear(&index).map_or(-1, |()| 0)
}

/// As `unlink`, but an index stays, and so does a log, emptied. A backup has one then, which replaces what a crash has left where it is
/// put back: SQLite would write that into the older file. `SQLITE_FCNTL_PERSIST_WAL` would empty the log that is open, and not one
/// that somebody has put in its place.
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: SQLite gives a C string.
    let name = unsafe { CStr::from_ptr(path) }.to_bytes();
    let empty = || no_link().write(true).truncate(true).open(OsStr::from_bytes(name));
    if name.ends_with(b"-shm") || (name.ends_with(b"-wal") && empty().is_ok()) {
        return 0;
    }
    // SAFETY: it is passed on as it came.
    unsafe { libc::unlink(path) }
}

/// A new index gets its first region, without the holes that SQLite would leave where blocks are smaller than pages of memory.
fn clear(index: &File) -> io::Result<()> {
    let zeros = vec![0; REGION_BYTES as usize];
    (0..index.metadata()?.len().max(1)).step_by(zeros.len()).try_for_each(|at| index.write_all_at(&zeros, at))
}

/// Opens a database so that its index keeps its room, and forgets when a sync of the file fails. Whoever is going to change it calls
/// [`write_log_again`](super::write_log_again) first.
///
/// # Errors
/// When SQLite refuses, or one of its files may not be written.
pub fn open_database(path: &Path) -> rusqlite::Result<Connection> {
    check_writable(path).map_err(|(file, error)| {
        let why = format!("cannot write {}: {error}", file.display());
        rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_READONLY), Some(why))
    })?;
    open_with(path, OpenFlags::default())
}

/// As [`open_database`], but none is made, and one that may not be written is opened for reading.
///
/// # Errors
/// When SQLite refuses, or it is missing.
pub fn open_existing_database(path: &Path) -> rusqlite::Result<Connection> {
    open_with(path, OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE))
}

fn open_with(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    layer::connect(path, flags, *REGISTERED.get_or_init(|| layer::register(c"streamcast-index", opened)))
}

/// Has a main file synced through this module.
///
/// # Safety
/// As [`Kind::take`].
pub(crate) unsafe fn opened(file: *mut ffi::sqlite3_file, _: ffi::sqlite3_filename, flags: c_int) {
    if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
        // SAFETY: the caller says so.
        unsafe { MAIN.take(file) };
    }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this for main files that came to `opened`.
    let Some((calls, ())) = (unsafe { MAIN.parts(file) }) else { return ffi::SQLITE_IOERR_FSYNC };
    // SAFETY: the arguments are passed on as they came, and the file is open.
    unsafe {
        let code = (calls.sync)(file, flags);
        if code != ffi::SQLITE_OK {
            forget(file);
        }
        code
    }
}

/// For a connection that meets a failed sync in another way.
pub(crate) fn forget_moved(connection: &Connection) {
    // SAFETY: the file is open during the call, which only fails without one.
    let _ = layer::call_on_main_file(connection, |file, _| unsafe {
        forget(file);
        None
    });
}

/// Has whoever moves the log next begin with its first page.
///
/// # Safety
/// `file` is an open main file.
unsafe fn forget(file: *mut ffi::sqlite3_file) {
    let mut region = std::ptr::null_mut();
    // SAFETY: the method is that of this open file, and is asked as SQLite asks it. After a failure there is no region.
    unsafe { (*(*file).pMethods).xShmMap.map(|map| map(file, 0, REGION_BYTES, 0, &raw mut region)) };
    if !region.is_null() {
        // SAFETY: the number is within the region and aligned, and everybody reads and writes it as a whole.
        unsafe { AtomicU32::from_ptr(region.byte_add(MOVED_AT).cast()) }.store(0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::config::DbConfig;

    use super::*;

    #[test]
    fn an_index_that_was_left_is_cleared_and_keeps_its_length() {
        let directory = tempfile::tempdir().unwrap();
        let (path, index) = (directory.path().join("any.db"), directory.path().join("any.db-shm"));
        let open = || {
            let connection = open_database(&path).unwrap();
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
            connection
        };
        open().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let mut stale = std::fs::read(&index).unwrap();
        stale.resize(3 * REGION_BYTES as usize, 7);
        open().execute_batch("INSERT INTO t VALUES (5)").unwrap();
        // Its header is valid, and knows nothing of the row.
        std::fs::write(&index, &stale).unwrap();
        let connection = open();
        assert_eq!(connection.query_row("SELECT x FROM t", [], |row| row.get(0)), Ok(5));
        assert!(std::fs::read(&index).unwrap()[REGION_BYTES as usize..] == [0; 2 * REGION_BYTES as usize]);
    }
}
