//! The index of a write-ahead log (`-shm`) keeps its room from one run to the next.
//!
//! Whoever opens a database first clears its index. SQLite does so by cutting the file and letting it grow again, which on a full disk
//! is a bet on getting the same blocks back: another process may take them, and ext4 has them free only some time later. The start
//! fails then or, because the index is mapped, ends with SIGBUS. Here the file is overwritten with zeros instead.

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Once;

use rusqlite::ffi;

/// The index grows by regions of this size (sqlite.org/walformat.html).
pub(super) const REGION_BYTES: i32 = 32 << 10;

/// The length that SQLite cuts an index to, and no other file (`unixLockSharedMemory`).
const CLEARED_BYTES: libc::off_t = 3;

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
