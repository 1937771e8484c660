//! VFS shim for the writer's connection: WAL write coalescing.
//!
//! SQLite writes each WAL frame with two unaligned calls, one for the page and one for its 24-byte header, and each
//! call locks and dirties one or two file system blocks. This shim buffers contiguous writes and issues them in chunks
//! of up to [`MAX_WRITE_BYTES`]. A small transaction takes one write instead of four, and a 100 kB batch one or two
//! instead of fifty.
//!
//! The file's contents and the order of frames are unchanged. The buffer is flushed before any sync, read, truncation
//! or size query. With `synchronous=FULL` every transaction ends in a sync, and SQLite publishes the new frames to
//! other connections only after that sync.

use std::ffi::{CStr, c_int, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::{BorrowedFd, FromRawFd as _};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rusqlite::ffi;
use streamcast_sys::record_writer_io;

use super::checkpoint_buffer::FRAME_HEADER_BYTES;
use super::direct_commit::DirectWal;
use super::shim::{DefaultVfsIoMethods, VfsFileShim};
use super::{checkpoint_io, fatal, shim, truncation_guard, wal_index};

/// Name under which the WAL coalescing VFS is registered with SQLite.
const VFS_NAME: &CStr = c"streamcast-journal";

/// Largest coalesced write. SQLite's unix VFS handles less than 128 KiB per call.
const MAX_WRITE_BYTES: usize = 120 << 10;

/// Size of a WAL frame header.
const HEADER_BYTES: usize = FRAME_HEADER_BYTES as usize;

/// SQLite's smallest page size. Every WAL write at least this long is a page.
const MIN_PAGE_BYTES: usize = 512;

/// Interval between checks for a truncated WAL during commits. Checking on every commit costs closed-loop publishers 2
/// %.
const TRUNCATION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

static WAL_SHIM: VfsFileShim<WalWriteBuffer> = VfsFileShim::new(|base| ffi::sqlite3_io_methods {
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    ..base
});

/// Buffered WAL bytes that are not yet written to the file. Bytes still buffered on close belong to an aborted
/// transaction and are discarded, since another connection may have written there.
struct WalWriteBuffer {
    offset: i64,
    bytes: Vec<u8>,
    /// Position in the write buffer reserved for the WAL frame header of the last page. SQLite writes no header when a
    /// page overwrites a frame of the same transaction; the header already in the file must then be preserved.
    header_gap: Option<usize>,
    /// Time of the next check for whether another process has truncated the WAL file.
    next_check: Instant,
    /// Descriptor of the WAL file, if it could be determined.
    descriptor: Option<c_int>,
    /// Whether SQLite has synced the file since it was opened.
    was_synced: bool,
    /// Whether the page cache may hold writes that are not durable.
    is_dirty: bool,
    direct: Option<DirectWal>,
}

impl Default for WalWriteBuffer {
    fn default() -> Self {
        Self {
            offset: 0,
            bytes: Vec::with_capacity(MAX_WRITE_BYTES),
            header_gap: None,
            next_check: Instant::now(),
            descriptor: None,
            was_synced: false,
            is_dirty: true,
            direct: None,
        }
    }
}

impl WalWriteBuffer {
    fn before_buffered_write(&mut self) {
        self.is_dirty = true;
        self.direct.iter_mut().for_each(DirectWal::forget);
    }

    /// Makes the buffered frames durable with a direct write, if they are a whole, small commit. Returns `None` if they
    /// are still to be written.
    fn commit_directly(&mut self) -> Option<c_int> {
        let (direct, descriptor) = self.direct.as_mut().zip(self.descriptor)?;
        // The WAL's own header, at offset 0, is no frame.
        if !direct.is_suitable(&self.bytes) || self.is_dirty || self.header_gap.is_some() || self.offset == 0 {
            return None;
        }
        // SAFETY: the descriptor stays open until SQLite closes the file, and `ManuallyDrop` leaves it open.
        let wal = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
        let code = match direct.commit(&wal, self.offset as u64, &self.bytes).map_err(|error| error.raw_os_error()) {
            Ok(()) => ffi::SQLITE_OK,
            // The buffered write reports a lack of space or a truncated file in SQLite's terms.
            Err(None | Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG)) => return None,
            Err(Some(libc::EINVAL | libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM)) => {
                self.direct = None;
                return None;
            }
            Err(_) => ffi::SQLITE_IOERR_FSYNC,
        };
        self.bytes.clear();
        Some(progressed(code))
    }
}

/// Registers the WAL coalescing VFS on first use and returns its name; `None` if SQLite has no default VFS.
pub(crate) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| shim::register(VFS_NAME, on_open))
}

/// Installs the coalescing shim on a WAL, and the WAL index shim on a main file.
///
/// # Safety
/// Same contract as [`VfsFileShim::install`].
unsafe fn on_open(file: *mut ffi::sqlite3_file, name: ffi::sqlite3_filename, flags: c_int) {
    // SAFETY: the caller upholds the contract of `install`.
    unsafe {
        if flags & ffi::SQLITE_OPEN_WAL == 0 {
            return wal_index::on_open(file, name, flags);
        }
        let base = (*file).pMethods;
        WAL_SHIM.install(file);
        if (*file).pMethods != base
            && let Some((_, buffer)) = WAL_SHIM.state(file)
        {
            buffer.descriptor = checkpoint_io::verified_descriptor(file, name);
            buffer.direct = buffer.descriptor.and_then(|wal| DirectWal::open(BorrowedFd::borrow_raw(wal)));
        }
    }
}

/// Passes on the result of an I/O call, whose return shows that the disk does not hang.
fn progressed(code: c_int) -> c_int {
    record_writer_io();
    code
}

/// An open WAL file together with its write buffer.
struct BufferedWalFile<'a> {
    calls: &'static DefaultVfsIoMethods,
    file: *mut ffi::sqlite3_file,
    buffer: &'a mut WalWriteBuffer,
}

impl<'a> BufferedWalFile<'a> {
    /// # Safety
    /// Same contract as [`VfsFileShim::state`].
    unsafe fn of(file: *mut ffi::sqlite3_file) -> Option<Self> {
        // SAFETY: the caller upholds the contract of `state`.
        let (calls, buffer) = unsafe { WAL_SHIM.state(file) }?;
        Some(Self { calls, file, buffer })
    }

    /// Writes the buffered WAL frames to the file. The buffer is emptied even on failure, because SQLite then rewrites
    /// the frames or aborts the transaction.
    fn flush(&mut self) -> c_int {
        if !self.buffer.bytes.is_empty() {
            self.buffer.before_buffered_write();
        }
        let (until, from) =
            self.buffer.header_gap.take().map_or((0, 0), |header_gap| (header_gap, header_gap + HEADER_BYTES));
        let code = match self.write_through(&self.buffer.bytes[..until], self.buffer.offset) {
            ffi::SQLITE_OK => self.write_through(&self.buffer.bytes[from..], self.buffer.offset + from as i64),
            code => code,
        };
        self.buffer.bytes.clear();
        code
    }

    fn write_through(&self, bytes: &[u8], offset: i64) -> c_int {
        if bytes.is_empty() {
            return ffi::SQLITE_OK;
        }
        // SAFETY: the file is open, and `bytes` outlives the call.
        progressed(unsafe { (self.calls.write)(self.file, bytes.as_ptr().cast(), bytes.len() as c_int, offset) })
    }

    fn write(&mut self, bytes: &[u8], offset: i64) -> c_int {
        if let Some(header_gap) = self.buffer.header_gap
            && (offset, bytes.len()) == (self.buffer.offset + header_gap as i64, HEADER_BYTES)
        {
            self.buffer.bytes[header_gap..header_gap + HEADER_BYTES].copy_from_slice(bytes);
            self.buffer.header_gap = None;
            return ffi::SQLITE_OK;
        }
        let header_bytes = if bytes.len() >= MIN_PAGE_BYTES { HEADER_BYTES } else { 0 };
        let (start, length) = (offset - header_bytes as i64, header_bytes + bytes.len());
        let is_contiguous =
            self.buffer.header_gap.is_none() && start == self.buffer.offset + self.buffer.bytes.len() as i64;
        if !is_contiguous || self.buffer.bytes.len() + length > MAX_WRITE_BYTES {
            let code = self.flush();
            if code != ffi::SQLITE_OK {
                return code;
            }
            self.buffer.offset = start;
        }
        if length > MAX_WRITE_BYTES {
            self.buffer.before_buffered_write();
            return self.write_through(bytes, offset);
        }
        if header_bytes > 0 {
            self.buffer.header_gap = Some(self.buffer.bytes.len());
            self.buffer.bytes.extend_from_slice(&[0; HEADER_BYTES]);
        }
        self.buffer.bytes.extend_from_slice(bytes);
        ffi::SQLITE_OK
    }

    /// Flushes the buffer and, if that succeeds, runs `action` on the underlying file.
    fn flush_then(&mut self, action: impl FnOnce(&DefaultVfsIoMethods, *mut ffi::sqlite3_file) -> c_int) -> c_int {
        match self.flush() {
            ffi::SQLITE_OK => progressed(action(self.calls, self.file)),
            code => code,
        }
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some(mut wal) = (unsafe { BufferedWalFile::of(file) }) else { return ffi::SQLITE_IOERR_WRITE };
    // SAFETY: SQLite passes `count` readable bytes.
    wal.write(unsafe { std::slice::from_raw_parts(data.cast(), count.max(0) as usize) }, offset)
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some(mut wal) = (unsafe { BufferedWalFile::of(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite's arguments are forwarded unchanged.
    wal.flush_then(|calls, file| unsafe { (calls.read)(file, data, count, offset) })
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, length: i64) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some(mut wal) = (unsafe { BufferedWalFile::of(file) }) else { return ffi::SQLITE_IOERR_TRUNCATE };
    // SAFETY: SQLite's arguments are forwarded unchanged.
    let code = wal.flush_then(|calls, file| unsafe { (calls.truncate)(file, length) });
    wal.buffer.before_buffered_write();
    code
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some(mut wal) = (unsafe { BufferedWalFile::of(file) }) else { return ffi::SQLITE_IOERR_FSYNC };
    // SAFETY: the file is open through a shim VFS.
    fatal::block_if_frozen(|| unsafe { shim::name_of(file) });
    let now = Instant::now();
    // To keep commits cheap, check only periodically whether the WAL file was truncated externally. A sync with an
    // empty write buffer, which normally precedes a checkpoint, always checks.
    let is_check_due = wal.buffer.bytes.is_empty() || now >= wal.buffer.next_check;
    let direct = wal.buffer.commit_directly();
    let code = direct.unwrap_or_else(|| wal.flush());
    if code != ffi::SQLITE_OK {
        return code;
    }
    if is_check_due {
        wal.buffer.next_check = now + TRUNCATION_CHECK_INTERVAL;
        // SAFETY: the file is an open WAL.
        unsafe { truncation_guard::check(file) };
    }
    if direct.is_some() {
        return code;
    }
    // SQLite uses the slower `fsync` unless it was compiled with `HAVE_FDATASYNC`, which a dependent crate's build does
    // not set. The first sync is left to SQLite, because it also syncs the directory.
    if let Some(descriptor) = wal.buffer.descriptor.filter(|_| wal.buffer.was_synced) {
        // SAFETY: `fdatasync` takes no pointers, and the descriptor stays open until SQLite closes the file.
        let is_synced = unsafe { libc::fdatasync(descriptor) } == 0;
        wal.buffer.is_dirty = !is_synced;
        return progressed(if is_synced { ffi::SQLITE_OK } else { ffi::SQLITE_IOERR_FSYNC });
    }
    // SAFETY: the file is an open WAL, and SQLite's arguments are forwarded unchanged.
    let code = unsafe { truncation_guard::sync_unchecked(file, flags) };
    wal.buffer.was_synced = code == ffi::SQLITE_OK;
    progressed(code)
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, length: *mut i64) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some(mut wal) = (unsafe { BufferedWalFile::of(file) }) else { return ffi::SQLITE_IOERR_FSTAT };
    // SAFETY: SQLite's arguments are forwarded unchanged.
    wal.flush_then(|calls, file| unsafe { (calls.file_size)(file, length) })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rusqlite::{Connection, OpenFlags};
    use streamcast_faults::FaultyCall;

    use super::*;
    use crate::settings::JournalSettings;
    use crate::storage::database;

    fn rows(connection: &Connection) -> (i64, i64) {
        connection
            .query_row("SELECT count(*), coalesce(sum(length(body)), 0) FROM t", [], |row| {
                Ok((row.get(0)?, row.get(1)?))
            })
            .unwrap()
    }

    fn writer(path: &Path, cache_bytes: u64) -> Connection {
        let settings = JournalSettings { cache_bytes, ..JournalSettings::default() };
        let connection = database::open_writer(path, &settings).unwrap();
        connection.execute_batch("CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        connection
    }

    fn insert(connection: &Connection, bytes: usize) {
        connection.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(bytes)]).unwrap();
    }

    /// Simulates a crash by opening a copy of the files. Returns the recovered row count and total length.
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
    fn commit_is_written_and_visible_on_return() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 16 << 20);
        let other = Connection::open_with_flags(&path, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        let mut sum = 0;
        // The sizes include values around the coalescing limit and far above it.
        for (count, bytes) in [1, 100, 4_096, 60_000, 122_000, 122_880, 131_072, 1 << 20].into_iter().enumerate() {
            insert(&connection, bytes);
            sum += bytes as i64;
            assert_eq!(rows(&other), (count as i64 + 1, sum));
            assert_eq!(found_after_crash(&path), (count as i64 + 1, sum));
        }
        assert!(WAL_SHIM.was_installed(), "the shim was not installed on the WAL");
    }

    #[test]
    fn commit_issues_one_wal_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 16 << 20);
        let _second = streamcast_faults::inject_fault_after(
            1,
            FaultyCall::Write,
            &directory.path().join("journal.db-wal"),
            libc::EIO,
            1,
        );
        insert(&connection, 60_000);
    }

    #[test]
    fn transaction_larger_than_the_cache_reads_and_overwrites_its_own_pages() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let connection = writer(&path, 64 << 10);
        for round in 0..4_i64 {
            connection.execute_batch("BEGIN IMMEDIATE").unwrap();
            let before = rows(&connection).0;
            for _ in 0..100 {
                insert(&connection, 3_000);
            }
            // Pages that spilled from the cache into the WAL are read back and modified again.
            assert_eq!(rows(&connection).0, before + 100);
            connection.execute("UPDATE t SET body = body || 'y' WHERE id % 3 = 0", []).unwrap();
            let all = rows(&connection);
            connection.execute_batch(if round % 2 == 0 { "COMMIT" } else { "ROLLBACK" }).unwrap();
            let expected = if round % 2 == 0 { all } else { rows(&connection) };
            assert_eq!(rows(&connection), expected);
            assert_eq!(found_after_crash(&path), expected);
            // Frames left by the rollback must not affect later transactions.
            insert(&connection, 10);
            assert_eq!(found_after_crash(&path).0, expected.0 + 1);
        }
        assert_eq!(rows(&connection).0, 204);
    }

    #[test]
    fn reset_wal_is_rewritten_from_the_start() {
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
