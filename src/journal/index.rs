//! The index of a write-ahead log (`-shm`), and what it takes from one run to the next: its room, and nothing that is untrue.
//!
//! Whoever opens a database first clears its index. SQLite does so by cutting the file and letting it grow again, which on a full disk
//! is a bet on getting the same blocks back: another process may take them, and ext4 has them free only some time later. The start
//! fails then or, because the index is mapped, ends with SIGBUS. Here the file is overwritten with zeros instead.

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use rusqlite::{Connection, ffi};

use super::layer::call_on_main_file;

/// The index grows by regions of this size (sqlite.org/walformat.html).
pub(super) const REGION_BYTES: i32 = 32 << 10;

/// The length that SQLite cuts an index to, and no other file (`unixLockSharedMemory`).
const CLEARED_BYTES: libc::off_t = 3;

/// Where the first region says how many pages of the log are in the main file (`nBackfill`).
const MOVED_AT: usize = 96;

type Truncate = unsafe extern "C" fn(c_int, libc::off_t) -> c_int;

/// Holds for every database that the process opens afterwards; the journal is the first.
pub(super) fn keep_room() {
    static REPLACED: Once = Once::new();
    REPLACED.call_once(|| {
        // SAFETY: without a name the default file system is found, or none; what is registered stays.
        let vfs = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
        // SAFETY: as above.
        let Some(replace) = unsafe { vfs.as_ref() }.and_then(|vfs| vfs.xSetSystemCall) else { return };
        // SAFETY: SQLite keeps its calls under one type, and calls the one of this name as a `Truncate`.
        unsafe {
            let call = std::mem::transmute::<Truncate, unsafe extern "C" fn()>(truncate);
            replace(vfs, c"ftruncate".as_ptr(), Some(call));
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

/// A new index gets its first region, without the holes that SQLite would leave where blocks are smaller than pages of memory.
fn clear(index: &File) -> io::Result<()> {
    let zeros = vec![0; REGION_BYTES as usize];
    (0..index.metadata()?.len().max(1)).step_by(zeros.len()).try_for_each(|at| index.write_all_at(&zeros, at))
}

/// The memory of a region, which is made if it is not there. It is mapped for as long as the connection is open.
pub(super) fn region(connection: &Connection, number: u16) -> rusqlite::Result<*mut c_void> {
    let mut region = std::ptr::null_mut();
    // SAFETY: the method is that of this open file, and is asked as SQLite asks it. The region goes with SQLite's own.
    call_on_main_file(connection, |file, methods| unsafe {
        Some(methods.xShmMap?(file, number.into(), REGION_BYTES, 1, &raw mut region))
    })?;
    Ok(region)
}

/// Has whoever moves the log next begin with its first page. The next start would do so only if it were the first to open the
/// database, and another process that is the last to close it deletes the log.
pub(super) fn forget_moved(connection: &Connection) -> rusqlite::Result<()> {
    let moved = region(connection, 0)?.wrapping_byte_add(MOVED_AT);
    // SAFETY: the number is within the region and aligned, and everybody reads and writes it as a whole.
    unsafe { AtomicU32::from_ptr(moved.cast()) }.store(0, SeqCst);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::settings::JournalSettings;
    use crate::journal::sql;

    #[test]
    fn an_index_that_was_left_is_cleared_and_keeps_its_length() {
        let directory = tempfile::tempdir().unwrap();
        let (path, index) = (directory.path().join("journal.db"), directory.path().join("journal.db-shm"));
        let open = || sql::open_writer(&path, &JournalSettings::default()).unwrap();
        open().execute_batch("CREATE TABLE t (x)").unwrap();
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
