//! VFS shim for the checkpointer's connection: coalesced, incrementally flushed checkpoint I/O.
//!
//! SQLite copies the WAL page by page and syncs once at the end. This shim merges adjacent pages into larger reads and
//! writes ([`CheckpointBuffer`]) and starts writeback while the checkpoint is still running. Otherwise the disk would
//! receive megabytes at once and concurrent commits would queue behind them. The thread is throttled between writes.
//!
//! SQLite has no API for a file's descriptor. In the bundled version the descriptor follows three pointers in
//! `unixFile`. The value found there is checked against the path, and a file that fails the check is written page by
//! page.

use std::cell::RefCell;
use std::ffi::{CStr, c_int, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rusqlite::ffi;
use streamcast_sys::{IncrementalWriteback, enable_throttle, throttle};

use super::checkpoint_buffer::{CheckpointBuffer, CheckpointDestinationFile};
use super::fatal;
use super::shim::{self, DefaultVfsIoMethods, VfsFileShim};

/// Name under which the checkpoint VFS is registered with SQLite.
const VFS_NAME: &CStr = c"streamcast-checkpoint";

/// Byte offset of the file descriptor in SQLite's `unixFile` structure.
const DESCRIPTOR_OFFSET: usize = 3 * size_of::<*const c_void>();

/// Attempts to write the last pages of a checkpoint before the process aborts.
const FINAL_WRITE_ATTEMPTS: usize = 50;
const FINAL_WRITE_RETRY_DELAY: Duration = Duration::from_millis(20);

static MAIN_FILE_SHIM: VfsFileShim<()> =
    VfsFileShim::new(|base| ffi::sqlite3_io_methods { xWrite: Some(write), xFileControl: Some(control), ..base });
static WAL_SHIM: VfsFileShim<()> = VfsFileShim::new(|base| ffi::sqlite3_io_methods { xRead: Some(read), ..base });

/// Per-thread I/O state of the WAL checkpointer.
struct CheckpointIo {
    buffer: CheckpointBuffer,
    writeback: IncrementalWriteback,
    /// Set while another thread waits for the checkpoint, which disables throttling.
    is_awaited: Arc<AtomicBool>,
    /// Ends the process when SQLite is about to treat pages as checkpointed that could not be written. Tests replace
    /// this function.
    abort: fn(&str),
}

impl Default for CheckpointIo {
    fn default() -> Self {
        Self {
            buffer: CheckpointBuffer::default(),
            writeback: IncrementalWriteback::default(),
            is_awaited: Arc::default(),
            abort: abort_checkpoint,
        }
    }
}

thread_local! {
    static CHECKPOINT_IO: RefCell<CheckpointIo> = RefCell::default();
}

/// Registers the checkpoint VFS on first use and returns its name; `None` if SQLite has no default VFS.
pub(crate) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| shim::register(VFS_NAME, on_open))
}

/// Makes the calling checkpoint thread pause between writes to leave CPU time to other threads, except while
/// `is_awaited` shows that a thread is waiting for the checkpoint.
pub(crate) fn throttle_unless(is_awaited: Arc<AtomicBool>) {
    CHECKPOINT_IO.with_borrow_mut(|io| io.is_awaited = is_awaited);
    enable_throttle();
}

/// Raises a fatal fault, because SQLite now considers unwritten pages checkpointed: readers would see stale data, and the WAL
/// could be reset. The next start checkpoints the whole WAL again.
fn abort_checkpoint(path: &str) {
    let advice = "exiting so that the next start recovers them from the WAL";
    fatal::abort(path, "cannot write the last pages of a checkpoint", advice);
}

/// Installs the write shim on a main database file, and the read shim on a WAL.
///
/// # Safety
/// Same contract as [`VfsFileShim::install`]; `file` was opened under `name`.
unsafe fn on_open(file: *mut ffi::sqlite3_file, name: ffi::sqlite3_filename, flags: c_int) {
    // SAFETY: the file is open, and its name is a NUL-terminated string.
    let has_descriptor = || unsafe { verified_descriptor(file, name) }.is_some();
    let shim = if flags & ffi::SQLITE_OPEN_WAL != 0 {
        &WAL_SHIM
    } else if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 && has_descriptor() {
        &MAIN_FILE_SHIM
    } else {
        return;
    };
    // SAFETY: the caller upholds the contract of `install`.
    unsafe { shim.install(file) };
}

/// The descriptor of a `unixFile`, if it refers to the file at the path `name`.
///
/// # Safety
/// `file` is open, and `name` is null or a NUL-terminated string.
pub(super) unsafe fn verified_descriptor(file: *mut ffi::sqlite3_file, name: ffi::sqlite3_filename) -> Option<c_int> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        descriptor(file).filter(|descriptor| !name.is_null() && refers_to_path(*descriptor, CStr::from_ptr(name)))
    }
}

/// Reads the descriptor field of a `unixFile`; `None` if the value is negative.
///
/// # Safety
/// `file` is open.
unsafe fn descriptor(file: *mut ffi::sqlite3_file) -> Option<c_int> {
    // SAFETY: a `unixFile` is larger than three pointers and an `int`.
    let number = unsafe { file.cast::<u8>().add(DESCRIPTOR_OFFSET).cast::<c_int>().read() };
    (number >= 0).then_some(number)
}

/// Whether `descriptor` refers to the same inode as the path `name`.
fn refers_to_path(descriptor: c_int, name: &CStr) -> bool {
    // SAFETY: the descriptor is only passed to `fstat`, and `ManuallyDrop` keeps it open.
    let open = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    let path = Path::new(std::ffi::OsStr::from_bytes(name.to_bytes()));
    match (open.metadata(), path.metadata()) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

/// The main database file as the destination of a checkpoint.
struct MainDatabaseFile<'a> {
    calls: &'static DefaultVfsIoMethods,
    file: *mut ffi::sqlite3_file,
    descriptor: BorrowedFd<'a>,
    /// Incremental writeback state of the database file; `None` for the final write of a checkpoint. SQLite ignores
    /// errors from that write, so a writeback error must be left for the following fsync to report.
    writeback: Option<&'a mut IncrementalWriteback>,
}

impl MainDatabaseFile<'_> {
    /// Runs `action` with the calling thread's checkpoint buffer and the main file.
    ///
    /// # Safety
    /// `file` is an open main file on which [`on_open`] installed the shim.
    unsafe fn with(
        file: *mut ffi::sqlite3_file,
        action: impl FnOnce(&mut CheckpointBuffer, &mut MainDatabaseFile<'_>) -> c_int,
    ) -> c_int {
        // SAFETY: the caller guarantees that the file is open and has the shim installed.
        let Some(((calls, ()), descriptor)) = (unsafe { MAIN_FILE_SHIM.state(file).zip(descriptor(file)) }) else {
            return ffi::SQLITE_IOERR_WRITE;
        };
        // SAFETY: SQLite closes the descriptor only after its last call on the file.
        let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
        CHECKPOINT_IO.with_borrow_mut(|CheckpointIo { buffer, writeback, .. }| {
            action(buffer, &mut MainDatabaseFile { calls, file, descriptor, writeback: Some(writeback) })
        })
    }
}

impl CheckpointDestinationFile for MainDatabaseFile<'_> {
    fn write(&mut self, bytes: &[u8], offset: i64) -> i32 {
        // SAFETY: the file is open, and `bytes` outlives the call.
        let code = unsafe { (self.calls.write)(self.file, bytes.as_ptr().cast(), bytes.len() as c_int, offset) };
        let Some(writeback) = self.writeback.as_mut().filter(|_| code == ffi::SQLITE_OK) else { return code };
        match writeback.on_write(self.descriptor, bytes.len()) {
            Ok(()) => code,
            // Report a writeback error to SQLite as a failed fsync. The kernel reports the error only once, so a later
            // fsync could succeed although data was lost.
            Err(error) => {
                tracing::error!(%error, "writeback of the journal failed");
                ffi::SQLITE_IOERR_FSYNC
            }
        }
    }

    fn reserve(&mut self, range: &Range<i64>) -> bool {
        let (descriptor, count) = (self.descriptor.as_raw_fd(), range.end - range.start);
        fallocate_modes(self.descriptor).is_some_and(|modes| {
            // SAFETY: `fallocate` takes only a descriptor and integers.
            modes.iter().all(|mode| unsafe { libc::fallocate(descriptor, *mode, range.start, count) } == 0)
        })
    }
}

/// The `fallocate` modes after which overwriting a range cannot fail with `ENOSPC`; `None` on file systems not known to
/// overwrite in place.
fn fallocate_modes(file: BorrowedFd<'_>) -> Option<&'static [c_int]> {
    const ALLOCATE: c_int = libc::FALLOC_FL_KEEP_SIZE;
    match rustix::fs::fstatfs(file).ok()?.f_type {
        libc::EXT4_SUPER_MAGIC | libc::TMPFS_MAGIC => Some(&[ALLOCATE]),
        // On XFS the file may share blocks with a reflink copy. Unshare them, or overwriting them would need new disk
        // space.
        libc::XFS_SUPER_MAGIC => Some(&[ALLOCATE, ALLOCATE | libc::FALLOC_FL_UNSHARE_RANGE]),
        _ => None,
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes `count` readable bytes.
    let page = unsafe { std::slice::from_raw_parts(data.cast(), count.max(0) as usize) };
    // SAFETY: SQLite calls this method only for main files on which `on_open` installed the shim.
    let code = unsafe { MainDatabaseFile::with(file, |buffer, file| buffer.write(page, offset, file)) };
    if !CHECKPOINT_IO.with_borrow(|io| io.is_awaited.load(Ordering::Relaxed)) {
        throttle();
    }
    code
}

/// `xFileControl` override that detects the start and the end of a checkpoint.
unsafe extern "C" fn control(file: *mut ffi::sqlite3_file, opcode: c_int, argument: *mut c_void) -> c_int {
    match opcode {
        ffi::SQLITE_FCNTL_CKPT_START => CHECKPOINT_IO.with_borrow_mut(|io| io.buffer.begin()),
        // SAFETY: SQLite calls this method only for main files on which `on_open` installed the shim.
        ffi::SQLITE_FCNTL_CKPT_DONE => unsafe { finish_checkpoint(file) },
        _ => {}
    }
    // SAFETY: SQLite calls this method only for main files on which `on_open` installed the shim.
    let Some((calls, ())) = (unsafe { MAIN_FILE_SHIM.state(file) }) else { return ffi::SQLITE_NOTFOUND };
    // SAFETY: SQLite's arguments are forwarded unchanged.
    unsafe { (calls.control)(file, opcode, argument) }
}

/// Flushes the last pages of a checkpoint, whose disk space is already allocated. SQLite ignores the result, so
/// failures are retried and finally abort the process.
///
/// # Safety
/// Same contract as [`MainDatabaseFile::with`].
unsafe fn finish_checkpoint(file: *mut ffi::sqlite3_file) {
    for _ in 0..FINAL_WRITE_ATTEMPTS {
        let last = |buffer: &mut CheckpointBuffer, file: &mut MainDatabaseFile<'_>| {
            file.writeback = None;
            buffer.end(file)
        };
        // SAFETY: the caller upholds the contract of `MainDatabaseFile::with`.
        if unsafe { MainDatabaseFile::with(file, last) } == ffi::SQLITE_OK {
            return;
        }
        std::thread::sleep(FINAL_WRITE_RETRY_DELAY);
    }
    let abort = CHECKPOINT_IO.with_borrow_mut(|io| {
        io.buffer = CheckpointBuffer::default();
        io.abort
    });
    // SAFETY: the file is open through the checkpoint VFS.
    abort(&unsafe { shim::name_of(file) });
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite calls this method only for WALs on which `on_open` installed the shim.
    let Some((calls, ())) = (unsafe { WAL_SHIM.state(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite passes a writable buffer of `count` bytes.
    let into = unsafe { std::slice::from_raw_parts_mut(data.cast::<u8>(), count.max(0) as usize) };
    // SAFETY: the file is open, and the length passed is that of the destination slice.
    let read =
        |into: &mut [u8], offset| unsafe { (calls.read)(file, into.as_mut_ptr().cast(), into.len() as c_int, offset) };
    CHECKPOINT_IO.with_borrow_mut(|io| io.buffer.read(into, offset, read))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rusqlite::Connection;
    use streamcast_faults::{FaultyCall, inject_fault_after};

    use super::*;
    use crate::settings::JournalSettings;
    use crate::storage::database;
    use crate::wal::checkpointer;

    /// Creates a journal with one table. Returns its directory, its path, a writer connection and a checkpointer
    /// connection.
    fn journal() -> (tempfile::TempDir, PathBuf, Connection, Connection) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let writer = database::open_writer(&path, &JournalSettings::default()).unwrap();
        let checkpointer = database::open_checkpointer(&path).unwrap();
        writer.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        (directory, path, writer, checkpointer)
    }

    /// Total length of the table's values in the main file alone, ignoring the WAL.
    fn stored_bytes(path: &Path) -> rusqlite::Result<Option<i64>> {
        let copy = path.with_file_name("copy.db");
        std::fs::copy(path, &copy).unwrap();
        Connection::open(&copy).unwrap().query_row("SELECT sum(length(body)) FROM t", [], |row| row.get(0))
    }

    #[test]
    fn coalesced_checkpoint_writes_reach_the_main_file() {
        let (_directory, path, writer, checkpointer) = journal();
        let before = CHECKPOINT_IO.with_borrow(|io| format!("{:?}", io.writeback));
        for _ in 0..3 {
            writer.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(700_001)]).unwrap();
            let (pages, checkpointed) = checkpointer::checkpoint_passive(&checkpointer).unwrap();
            assert_eq!(pages, checkpointed);
        }
        let after = CHECKPOINT_IO.with_borrow(|io| format!("{:?}", io.writeback));
        assert_ne!(before, after, "the shim was not installed on the main file");
        assert_eq!(stored_bytes(&path).unwrap(), Some(3 * 700_001));
    }

    thread_local! {
        static ABORTED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    }

    /// Runs a checkpoint in which `times` writes fail after `skipped` successful writes. Returns whether SQLite
    /// reported an error, whether the shim aborted, and whether the main file has the data; `None` if no write failed.
    fn with_failures(skipped: usize, times: usize) -> Option<(bool, bool, bool)> {
        let (_directory, path, writer, checkpointer) = journal();
        checkpointer::checkpoint_passive(&checkpointer).unwrap();
        writer.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(30_000)]).unwrap();
        ABORTED.set(false);
        CHECKPOINT_IO.with_borrow_mut(|io| io.abort = |_| ABORTED.set(true));
        let fault = inject_fault_after(skipped, FaultyCall::Write, &path, libc::EIO, times);
        let noticed = checkpointer::checkpoint_passive(&checkpointer).is_err();
        let left = fault.remaining();
        drop(fault);
        let is_stored = stored_bytes(&path).is_ok_and(|sum| sum == Some(30_000));
        (left < times).then(|| (noticed, ABORTED.get(), is_stored))
    }

    #[test]
    fn failed_write_is_reported_retried_or_aborts() {
        let outcomes: Vec<_> = (0..).map_while(|skipped| with_failures(skipped, usize::MAX)).collect();
        if fallocate_modes(std::os::fd::AsFd::as_fd(&tempfile::tempfile().unwrap())).is_none() {
            // On file systems such as overlayfs and btrfs, the shim buffers no pages.
            return assert!(
                !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == (true, false, false)),
                "{outcomes:?}"
            );
        }
        let (last, others) = outcomes.split_last().unwrap();
        assert_eq!(*last, (false, true, false), "SQLite ignores a failure of the last write");
        assert!(!others.is_empty() && others.iter().all(|outcome| *outcome == (true, false, false)), "{outcomes:?}");
        assert_eq!(with_failures(others.len(), 3), Some((false, false, true)));
    }

    #[test]
    fn descriptor_of_another_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let (one, other) = (directory.path().join("one"), directory.path().join("other"));
        let (file, _other) = (File::create(&one).unwrap(), File::create(&other).unwrap());
        let name = |path: &Path| std::ffi::CString::new(path.as_os_str().as_bytes()).unwrap();
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&file);
        assert!(refers_to_path(descriptor, &name(&one)));
        assert!(!refers_to_path(descriptor, &name(&other)) && !refers_to_path(c_int::MAX, &name(&one)));
    }
}
