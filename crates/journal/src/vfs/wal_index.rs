//! VFS shim that protects the WAL index (the `-shm` file) against full disks and failed syncs.
//!
//! The first connection to a database clears the index by truncating and regrowing it. On a full disk the blocks may
//! not come back: another process can take them, and ext4 frees them with a delay. Startup then fails, or dies of
//! `SIGBUS` because the index is memory-mapped. This shim zeroes the file instead, and keeps it when the database is
//! closed.
//!
//! The index also records how much of the WAL is checkpointed. A checkpoint that stops at a reader advances that count
//! without a sync. If a later sync fails, the kernel may have dropped those pages, yet any connection would continue
//! after them and then reset the WAL. So a failed sync resets the count to zero.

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
use streamcast_sys::nofollow_options;

use super::shim;
use super::shim::VfsFileShim;
use crate::wal::file::check_database_writable;

/// Size of one region of the WAL index (sqlite.org/walformat.html).
pub(crate) const REGION_BYTES: i32 = 32 << 10;

/// The length to which SQLite truncates a WAL index, and no other file (`unixLockSharedMemory`).
const CLEARED_BYTES: libc::off_t = 3;

/// Byte offset of `nBackfill`, the number of checkpointed frames, in the first region of the WAL index.
const BACKFILL_COUNT_OFFSET: usize = 96;

static MAIN_FILE_SHIM: VfsFileShim<()> = VfsFileShim::new(|base| ffi::sqlite3_io_methods { xSync: Some(sync), ..base });

type FtruncateFn = unsafe extern "C" fn(c_int, libc::off_t) -> c_int;
type UnlinkFn = unsafe extern "C" fn(*const c_char) -> c_int;

/// Replaces SQLite's `ftruncate` and `unlink` process-wide, so that a WAL index keeps its disk blocks.
pub(crate) fn override_system_calls() {
    static REPLACED: Once = Once::new();
    REPLACED.call_once(|| {
        // SAFETY: a null name selects the default VFS, and the call returns null if there is none.
        let vfs = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
        // SAFETY: the pointer is null or refers to a registered VFS, which is never freed.
        let Some(replace) = unsafe { vfs.as_ref() }.and_then(|vfs| vfs.xSetSystemCall) else { return };
        // SAFETY: SQLite stores all system calls under one pointer type, and casts these two back to `FtruncateFn` and
        // `UnlinkFn`.
        unsafe {
            let call = std::mem::transmute::<FtruncateFn, unsafe extern "C" fn()>(truncate);
            replace(vfs, c"ftruncate".as_ptr(), Some(call));
            let call = std::mem::transmute::<UnlinkFn, unsafe extern "C" fn()>(unlink);
            replace(vfs, c"unlink".as_ptr(), Some(call));
        }
    });
}

/// Replacement for `ftruncate` that zeroes a WAL index instead of truncating it. Sets `errno` on failure.
unsafe extern "C" fn truncate(descriptor: c_int, length: libc::off_t) -> c_int {
    if length != CLEARED_BYTES {
        // SAFETY: SQLite's arguments are forwarded unchanged.
        return unsafe { libc::ftruncate(descriptor, length) };
    }
    // SAFETY: the descriptor is open during the call, and `ManuallyDrop` keeps it open.
    let index = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    clear(&index).map_or(-1, |()| 0)
}

/// Replacement for `unlink` that keeps a WAL index and truncates a WAL instead of deleting it.
///
/// A backup then includes an empty WAL, which on restore replaces any stale WAL that SQLite would otherwise apply to
/// the older file. `SQLITE_FCNTL_PERSIST_WAL` is not enough, because it truncates the open file rather than the file
/// now at that path.
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: SQLite passes a NUL-terminated path.
    let name = unsafe { CStr::from_ptr(path) }.to_bytes();
    let empty = || nofollow_options().write(true).truncate(true).open(OsStr::from_bytes(name));
    if name.ends_with(b"-shm") || (name.ends_with(b"-wal") && empty().is_ok()) {
        return 0;
    }
    // SAFETY: SQLite's argument is forwarded unchanged.
    unsafe { libc::unlink(path) }
}

/// Overwrites the WAL index (the `-shm` file) with zeros, covering at least one whole region, so that all its disk
/// blocks are allocated. SQLite itself would leave the file sparse if file system blocks are smaller than memory pages.
fn clear(index: &File) -> io::Result<()> {
    let zeros = vec![0; REGION_BYTES as usize];
    (0..index.metadata()?.len().max(1)).step_by(zeros.len()).try_for_each(|at| index.write_all_at(&zeros, at))
}

/// Opens or creates a SQLite database through the WAL index shim, which protects it against full disks and failed
/// syncs. Call [`rewrite_wal`](crate::wal::file::rewrite_wal) before the first write.
///
/// # Errors
/// Fails if SQLite fails or one of the database's files is not writable.
pub fn open_sqlite_database(path: &Path) -> rusqlite::Result<Connection> {
    check_database_writable(path).map_err(|(file, error)| {
        let message = format!("cannot write {}: {error}", file.display());
        rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_READONLY), Some(message))
    })?;
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    shim::connect(path, OpenFlags::default(), *REGISTERED.get_or_init(|| shim::register(c"streamcast-index", on_open)))
}

/// Installs the sync shim on a main database file.
///
/// # Safety
/// Same contract as [`VfsFileShim::install`].
pub(crate) unsafe fn on_open(file: *mut ffi::sqlite3_file, _: ffi::sqlite3_filename, flags: c_int) {
    if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
        // SAFETY: the caller upholds the contract of `install`.
        unsafe { MAIN_FILE_SHIM.install(file) };
    }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method only for main files on which `on_open` installed the shim.
    let Some((calls, ())) = (unsafe { MAIN_FILE_SHIM.state(file) }) else { return ffi::SQLITE_IOERR_FSYNC };
    // SAFETY: the file is open, and SQLite's arguments are forwarded unchanged.
    unsafe {
        let code = (calls.sync)(file, flags);
        if code != ffi::SQLITE_OK {
            reset_backfill_count_of(file);
        }
        code
    }
}

/// Resets SQLite's count of checkpointed WAL frames (`nBackfill`), so that the next checkpoint copies all frames again.
/// For callers that see an fsync failure which the VFS shim did not intercept.
pub(crate) fn reset_backfill_count(connection: &Connection) {
    // SAFETY: `call_on_main_file` passes an open main file, and fails only if there is none.
    let _ = shim::call_on_main_file(connection, |file, _| unsafe {
        reset_backfill_count_of(file);
        None
    });
}

/// Sets `nBackfill` to zero, so that the next checkpoint starts from the first WAL frame.
///
/// # Safety
/// `file` is an open main database file.
unsafe fn reset_backfill_count_of(file: *mut ffi::sqlite3_file) {
    let mut region = std::ptr::null_mut();
    // SAFETY: the method belongs to this open file and is called as SQLite calls it. On failure `region` stays null.
    unsafe { (*(*file).pMethods).xShmMap.map(|map| map(file, 0, REGION_BYTES, 0, &raw mut region)) };
    if !region.is_null() {
        // SAFETY: the field is aligned and lies within the mapped region, and SQLite accesses it as a whole 32-bit
        // word.
        unsafe { AtomicU32::from_ptr(region.byte_add(BACKFILL_COUNT_OFFSET).cast()) }.store(0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::config::DbConfig;

    use super::*;

    #[test]
    fn stale_index_is_cleared_without_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let (path, index) = (directory.path().join("any.db"), directory.path().join("any.db-shm"));
        let open = || {
            let connection = open_sqlite_database(&path).unwrap();
            connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
            connection
        };
        open().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let mut stale = std::fs::read(&index).unwrap();
        stale.resize(3 * REGION_BYTES as usize, 7);
        open().execute_batch("INSERT INTO t VALUES (5)").unwrap();
        // The stale index has a valid header that predates the inserted row.
        std::fs::write(&index, &stale).unwrap();
        let connection = open();
        assert_eq!(connection.query_row("SELECT x FROM t", [], |row| row.get(0)), Ok(5));
        assert!(std::fs::read(&index).unwrap()[REGION_BYTES as usize..] == [0; 2 * REGION_BYTES as usize]);
    }
}
