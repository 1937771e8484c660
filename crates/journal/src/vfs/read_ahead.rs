//! VFS shim for reader connections: read-ahead on the main database file.
//!
//! SQLite issues one read per page, and those system calls are a third of the cost of a replay. This shim detects
//! sequential access and reads several pages per call. The buffer is valid for one read transaction: while the
//! transaction holds its lock, a checkpoint changes only pages that the transaction reads from the WAL anyway.

use std::ffi::{CStr, c_int, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

use super::shim;
use super::shim::VfsFileShim;

/// Name under which the read-ahead VFS is registered with SQLite.
const VFS_NAME: &CStr = c"streamcast-reader";

/// Largest read-ahead per system call. SQLite's unix VFS handles less than 128 KiB per call.
const MAX_READ_BYTES: usize = 64 << 10;

/// Largest gap between two page reads that still counts as sequential, and the run length at which read-ahead starts.
const SEQUENTIAL_GAP_BYTES: usize = 16 << 10;

static MAIN_FILE_SHIM: VfsFileShim<ReadAheadBuffer> =
    VfsFileShim::new(|base| ffi::sqlite3_io_methods { xRead: Some(read), xShmLock: Some(lock), ..base });

/// Per-file read-ahead buffer, valid for the current read transaction.
#[derive(Default)]
struct ReadAheadBuffer {
    /// Whether a read transaction is open.
    is_locked: bool,
    /// Read-ahead data: the first `valid_bytes` hold the database file's contents starting at `buffer_offset`.
    buffer: Vec<u8>,
    valid_bytes: usize,
    buffer_offset: i64,
    /// File offset of the previous read; `run_bytes` is the length of the current sequential run.
    last_offset: i64,
    run_bytes: usize,
}

impl ReadAheadBuffer {
    /// Fills `page` from file offset `offset`, reading ahead if access is sequential. The read-ahead never exceeds the
    /// bytes read sequentially so far, so at most half of the bytes read are wasted.
    fn read(&mut self, page: &mut [u8], offset: i64, mut read: impl FnMut(&mut [u8], i64) -> c_int) -> c_int {
        let is_sequential =
            offset.abs_diff(std::mem::replace(&mut self.last_offset, offset)) <= SEQUENTIAL_GAP_BYTES as u64;
        self.run_bytes = page.len() + if is_sequential { self.run_bytes.min(MAX_READ_BYTES) } else { 0 };
        let buffered = usize::try_from(offset - self.buffer_offset)
            .ok()
            .and_then(|from| self.buffer[..self.valid_bytes].get(from..));
        if let Some(buffered) = buffered.and_then(|buffered| buffered.get(..page.len())) {
            page.copy_from_slice(buffered);
            return ffi::SQLITE_OK;
        }
        let bytes = self.run_bytes.min(MAX_READ_BYTES);
        let is_behind = self.valid_bytes > 0 && is_sequential && offset < self.buffer_offset;
        if !self.is_locked || is_behind || bytes <= SEQUENTIAL_GAP_BYTES.max(page.len()) {
            return read(page, offset);
        }
        self.buffer.resize(MAX_READ_BYTES, 0);
        if read(&mut self.buffer[..bytes], offset) != ffi::SQLITE_OK {
            // The read-ahead failed or hit the end of the file. The requested database page may still be readable, so
            // retry with that page only.
            (self.valid_bytes, self.run_bytes) = (0, 0);
            return read(page, offset);
        }
        (self.buffer_offset, self.valid_bytes) = (offset, bytes);
        page.copy_from_slice(&self.buffer[..page.len()]);
        ffi::SQLITE_OK
    }
}

/// Registers the read-ahead VFS on first use and returns its name; `None` if SQLite has no default VFS.
pub(crate) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| shim::register(VFS_NAME, on_open))
}

/// Installs the read-ahead shim on a main database file.
///
/// # Safety
/// Same contract as [`VfsFileShim::install`].
unsafe fn on_open(file: *mut ffi::sqlite3_file, _: ffi::sqlite3_filename, flags: c_int) {
    if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
        // SAFETY: the caller upholds the contract of `install`.
        unsafe { MAIN_FILE_SHIM.install(file) };
    }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite calls this method only for files on which `on_open` installed the shim.
    let Some((calls, read_ahead)) = (unsafe { MAIN_FILE_SHIM.state(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite passes a writable buffer of `count` bytes.
    let page = unsafe { std::slice::from_raw_parts_mut(data.cast::<u8>(), count.max(0) as usize) };
    // SAFETY: the file is open, and the length passed is that of the destination slice.
    read_ahead.read(page, offset, |into, offset| unsafe {
        (calls.read)(file, into.as_mut_ptr().cast(), into.len() as c_int, offset)
    })
}

/// `xShmLock` override. A read transaction starts by taking a shared lock in the WAL index and ends by releasing it;
/// both invalidate the read-ahead buffer.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, first: c_int, count: c_int, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method only for files on which `on_open` installed the shim.
    let Some((calls, read_ahead)) = (unsafe { MAIN_FILE_SHIM.state(file) }) else { return ffi::SQLITE_IOERR_SHMLOCK };
    // SAFETY: SQLite's arguments are forwarded unchanged.
    let code = unsafe { (calls.lock)(file, first, count, flags) };
    read_ahead.is_locked = code == ffi::SQLITE_OK && flags == ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
    (read_ahead.valid_bytes, read_ahead.run_bytes) = (0, 0);
    if read_ahead.is_locked {
        super::direct_commit::record_read();
    }
    code
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::settings::JournalSettings;
    use crate::storage::database;

    const PAGE_BYTES: usize = 4096;

    /// Reads and verifies `pages` of a 200-page file. Returns the number of read calls and of pages read.
    fn cost(pages: impl IntoIterator<Item = usize>) -> (usize, usize) {
        let file: Vec<u8> = (0..200).flat_map(|page| [page; PAGE_BYTES]).collect();
        let (mut read_ahead, mut cost) = (ReadAheadBuffer { is_locked: true, ..ReadAheadBuffer::default() }, (0, 0));
        for number in pages {
            let mut page = [0xff; PAGE_BYTES];
            let code = read_ahead.read(&mut page, (number * PAGE_BYTES) as i64, |into, offset| {
                cost = (cost.0 + 1, cost.1 + into.len() / PAGE_BYTES);
                into.fill(0xfe);
                let source = file[offset as usize..].get(..into.len());
                source
                    .map(|source| into.copy_from_slice(source))
                    .map_or(ffi::SQLITE_IOERR_SHORT_READ, |()| ffi::SQLITE_OK)
            });
            assert!(code == ffi::SQLITE_OK && page == [number as u8; PAGE_BYTES], "page {number}");
        }
        cost
    }

    #[test]
    fn sequential_reads_are_batched_and_random_reads_are_not_amplified() {
        assert!(cost(0..160).0 <= 16);
        assert_eq!(cost((0..160).filter(|page| page % 20 < 3)), (24, 24));
    }

    proptest! {
        #[test]
        fn any_read_pattern_returns_the_file_contents(steps in prop::collection::vec(prop_oneof![9 => 1_usize..3, 1 => 0_usize..200], 0..300)) {
            cost(steps.iter().scan(0, |page, step| Some(std::mem::replace(page, (*page + step) % 200))));
        }
    }

    #[test]
    fn transactions_keep_their_snapshot_during_checkpoints() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let writer = database::open_writer(&path, &JournalSettings::default()).unwrap();
        writer.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        let write = |round: u8| {
            let body = char::from(b'a' + round).to_string().repeat(3_000);
            for id in 0..100 {
                let sql = "INSERT INTO t VALUES (?1, ?2) ON CONFLICT DO UPDATE SET body = ?2";
                writer.execute(sql, (id, &body)).unwrap();
            }
            writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
        };
        write(0);
        let reader = database::open_reader(&path).unwrap();
        // Each transaction starts inside the range that the previous transaction read ahead.
        for round in 0..9 {
            let mut statement = reader.prepare("SELECT body FROM t WHERE id >= ?1 ORDER BY id LIMIT 10").unwrap();
            let bodies = statement.query_map([round * 10], |row| row.get::<_, String>(0)).unwrap();
            for (number, body) in bodies.enumerate() {
                assert!(body.unwrap().bytes().all(|byte| byte == b'a' + round), "round {round}, row {number}");
                if number == 7 {
                    write(round + 1);
                }
            }
            writer.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        }
    }
}
