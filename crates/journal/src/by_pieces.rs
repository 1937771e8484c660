//! The journal's files as the thread uses them that moves the write-ahead log into the main one: piece by piece.
//!
//! SQLite reads and writes page by page, writes all pages of a pass and then syncs. Through this file system pages that
//! follow each other go together ([`Pass`]), and they are sent on their way to the disk while others are still written
//! ([`streamcast_sys::writeback`]): else the disk gets megabytes at once, and the commits of that time wait behind them.
//! In between the thread leaves its core to whoever wants it ([`give_way`]).
//!
//! SQLite has no call for the descriptor of a file. In the structure of an open one it follows three pointers in the version
//! that is built in; a file where a number stands there that is not a descriptor of it is written page by page.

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
use streamcast_sys::manner::{give_way, take_breaks};
use streamcast_sys::writeback::Writeback;

use super::pass::{Pass, Target};
use crate::vfs::emptied::end_at_once;
use crate::vfs::layer;
use crate::vfs::layer::{Calls, Kind};

/// The file system's name for [`rusqlite::Connection::open_with_flags_and_vfs`].
const NAME: &CStr = c"streamcast-checkpoint";

/// Where an open file of SQLite's own has its descriptor.
const DESCRIPTOR_AT: usize = 3 * size_of::<*const c_void>();

/// How often the last pages of a pass are written again before we give up, and how long after the last time.
const TRIES: usize = 50;
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(20);

static MAIN: Kind<()> =
    Kind::new(|theirs| ffi::sqlite3_io_methods { xWrite: Some(write), xFileControl: Some(control), ..theirs });
static LOG: Kind<()> = Kind::new(|theirs| ffi::sqlite3_io_methods { xRead: Some(read), ..theirs });

/// What a thread has in hand that moves a log.
struct Hands {
    pass: Pass,
    writeback: Writeback,
    /// Whether somebody waits for the pass.
    awaited: Arc<AtomicBool>,
    /// What is done when SQLite is about to rely on pages that could not be written.
    give_up: fn(),
}

impl Default for Hands {
    fn default() -> Self {
        Self { pass: Pass::default(), writeback: Writeback::default(), awaited: Arc::default(), give_up: end_process }
    }
}

thread_local! {
    static HANDS: RefCell<Hands> = RefCell::default();
}

/// The name to open the connection with; `None` where SQLite has no file system to build on.
pub(super) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| layer::register(NAME, opened))
}

/// The calling thread, which moves logs, leaves its core to others in between unless `awaited` is set.
pub(super) fn take_breaks_unless(awaited: Arc<AtomicBool>) {
    HANDS.with_borrow_mut(|hands| hands.awaited = awaited);
    take_breaks();
}

/// Nothing that reads the file from here on could be believed, and the log, which has all of it, might begin anew. So nobody gets
/// to do anything; the next start moves the log from its beginning.
fn end_process() {
    end_at_once(
        "the last pages of a pass cannot be written to the journal; the next start has them in the write-ahead log",
    );
}

/// Has the main file written through this module, and the log read.
///
/// # Safety
/// As [`Kind::take`]; `file` was opened as `name`.
unsafe fn opened(file: *mut ffi::sqlite3_file, name: ffi::sqlite3_filename, flags: c_int) {
    // SAFETY: the file is open, and its name ends with a zero.
    let is_found = || unsafe { descriptor(file).is_some_and(|descriptor| is_of(descriptor, CStr::from_ptr(name))) };
    let kind = if flags & ffi::SQLITE_OPEN_WAL != 0 {
        &LOG
    } else if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 && !name.is_null() && is_found() {
        &MAIN
    } else {
        return;
    };
    // SAFETY: the caller says so.
    unsafe { kind.take(file) };
}

/// The number that stands where an open file of SQLite's own has its descriptor.
///
/// # Safety
/// `file` is open.
unsafe fn descriptor(file: *mut ffi::sqlite3_file) -> Option<c_int> {
    // SAFETY: such a file is larger than three pointers and a number.
    let number = unsafe { file.cast::<u8>().add(DESCRIPTOR_AT).cast::<c_int>().read() };
    (number >= 0).then_some(number)
}

/// Whether `descriptor` is one of the file of this name.
fn is_of(descriptor: c_int, name: &CStr) -> bool {
    // SAFETY: it is only asked what it is, and not closed.
    let open = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    let path = Path::new(std::ffi::OsStr::from_bytes(name.to_bytes()));
    match (open.metadata(), path.metadata()) {
        (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
        _ => false,
    }
}

/// The main file as a pass writes it.
struct MainFile<'a> {
    calls: &'static Calls,
    file: *mut ffi::sqlite3_file,
    descriptor: BorrowedFd<'a>,
    /// `None` at the end of a pass: what the disk did not take is for the sync to tell then, because SQLite does not ask us.
    writeback: Option<&'a mut Writeback>,
}

impl MainFile<'_> {
    /// Lets `act` go on with the pass of the calling thread.
    ///
    /// # Safety
    /// `file` came to [`opened`] as a main file and is not closed.
    unsafe fn with(file: *mut ffi::sqlite3_file, act: impl FnOnce(&mut Pass, &mut MainFile<'_>) -> c_int) -> c_int {
        // SAFETY: the caller says so.
        let Some(((calls, ()), descriptor)) = (unsafe { MAIN.parts(file).zip(descriptor(file)) }) else {
            return ffi::SQLITE_IOERR_WRITE;
        };
        // SAFETY: SQLite closes it after its last call.
        let descriptor = unsafe { BorrowedFd::borrow_raw(descriptor) };
        HANDS.with_borrow_mut(|Hands { pass, writeback, .. }| {
            act(pass, &mut MainFile { calls, file, descriptor, writeback: Some(writeback) })
        })
    }
}

impl Target for MainFile<'_> {
    fn write(&mut self, bytes: &[u8], at: i64) -> i32 {
        // SAFETY: the file is open, and the bytes are there for the call.
        let code = unsafe { (self.calls.write)(self.file, bytes.as_ptr().cast(), bytes.len() as c_int, at) };
        let Some(writeback) = self.writeback.as_mut().filter(|_| code == ffi::SQLITE_OK) else { return code };
        match writeback.wrote(self.descriptor, bytes.len()) {
            Ok(()) => code,
            // What did not reach the disk is not told twice: this is the sync that has failed.
            Err(error) => {
                tracing::error!(%error, "the disk did not take what was written to the journal");
                ffi::SQLITE_IOERR_FSYNC
            }
        }
    }

    fn reserve(&mut self, range: &Range<i64>) -> bool {
        let (descriptor, count) = (self.descriptor.as_raw_fd(), range.end - range.start);
        ways_to_reserve(self.descriptor).is_some_and(|ways| {
            // SAFETY: the call takes a descriptor and numbers.
            ways.iter().all(|how| unsafe { libc::fallocate(descriptor, *how, range.start, count) } == 0)
        })
    }
}

/// What gives a file room that writing over it does not need again; `None` where old bytes are not written over in place.
fn ways_to_reserve(file: BorrowedFd<'_>) -> Option<&'static [c_int]> {
    const ROOM: c_int = libc::FALLOC_FL_KEEP_SIZE;
    match rustix::fs::fstatfs(file).ok()?.f_type {
        libc::EXT4_SUPER_MAGIC | libc::TMPFS_MAGIC => Some(&[ROOM]),
        // A copy may have blocks in common with the file.
        libc::XFS_SUPER_MAGIC => Some(&[ROOM, ROOM | libc::FALLOC_FL_UNSHARE_RANGE]),
        _ => None,
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite gives `count` bytes.
    let page = unsafe { std::slice::from_raw_parts(data.cast(), count.max(0) as usize) };
    // SAFETY: SQLite calls this for main files that came to `opened`.
    let code = unsafe { MainFile::with(file, |pass, file| pass.write(page, at, file)) };
    if !HANDS.with_borrow(|hands| hands.awaited.load(Ordering::Relaxed)) {
        give_way();
    }
    code
}

/// Is told of the beginning and the end of a pass, among other things.
unsafe extern "C" fn control(file: *mut ffi::sqlite3_file, what: c_int, argument: *mut c_void) -> c_int {
    match what {
        ffi::SQLITE_FCNTL_CKPT_START => HANDS.with_borrow_mut(|hands| hands.pass.begin()),
        // SAFETY: as in `write`.
        ffi::SQLITE_FCNTL_CKPT_DONE => unsafe { end(file) },
        _ => {}
    }
    // SAFETY: as in `write`.
    let Some((calls, ())) = (unsafe { MAIN.parts(file) }) else { return ffi::SQLITE_NOTFOUND };
    // SAFETY: the arguments are passed on as they came.
    unsafe { (calls.control)(file, what, argument) }
}

/// Writes the last pages of a pass. There is room for them, and SQLite does not ask whether that went well.
///
/// # Safety
/// `file` is as [`MainFile::with`] wants it.
unsafe fn end(file: *mut ffi::sqlite3_file) {
    for _ in 0..TRIES {
        let last = |pass: &mut Pass, file: &mut MainFile<'_>| {
            file.writeback = None;
            pass.end(file)
        };
        // SAFETY: the caller says so.
        if unsafe { MainFile::with(file, last) } == ffi::SQLITE_OK {
            return;
        }
        std::thread::sleep(TRY_AGAIN_AFTER);
    }
    let give_up = HANDS.with_borrow_mut(|hands| {
        hands.pass = Pass::default();
        hands.give_up
    });
    give_up();
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite calls this for logs that came to `opened`.
    let Some((calls, ())) = (unsafe { LOG.parts(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite has room for `count` bytes there.
    let into = unsafe { std::slice::from_raw_parts_mut(data.cast::<u8>(), count.max(0) as usize) };
    // SAFETY: the file is open, and there is room for as many bytes as are asked for.
    let read = |into: &mut [u8], at| unsafe { (calls.read)(file, into.as_mut_ptr().cast(), into.len() as c_int, at) };
    HANDS.with_borrow_mut(|hands| hands.pass.read(into, at, read))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rusqlite::Connection;
    use streamcast_faults::{Call, arm_after};

    use super::*;
    use crate::settings::JournalSettings;
    use crate::{checkpoint, sql};

    /// A journal with a table, and the connections that write to it and move its log.
    fn journal() -> (tempfile::TempDir, PathBuf, Connection, Connection) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let writer = sql::open_writer(&path, &JournalSettings::default()).unwrap();
        let mover = sql::open_checkpointer(&path).unwrap();
        writer.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        (directory, path, writer, mover)
    }

    /// Bytes that are in the table without the log, in the file alone.
    fn stored_bytes(path: &Path) -> rusqlite::Result<Option<i64>> {
        let copy = path.with_file_name("copy.db");
        std::fs::copy(path, &copy).unwrap();
        Connection::open(&copy).unwrap().query_row("SELECT sum(length(body)) FROM t", [], |row| row.get(0))
    }

    #[test]
    fn the_file_has_what_was_moved_by_pieces() {
        let (_directory, path, writer, mover) = journal();
        let before = HANDS.with_borrow(|hands| format!("{:?}", hands.writeback));
        for _ in 0..3 {
            writer.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(700_001)]).unwrap();
            let (pages, moved) = checkpoint::passive(&mover).unwrap();
            assert_eq!(pages, moved);
        }
        let after = HANDS.with_borrow(|hands| format!("{:?}", hands.writeback));
        assert_ne!(before, after, "the file was not opened through this module");
        assert_eq!(stored_bytes(&path).unwrap(), Some(3 * 700_001));
    }

    thread_local! {
        static GIVEN_UP: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    }

    /// A pass in which `times` writes fail after `spared`: whether SQLite noticed, whether we gave up, and whether
    /// what was stored is in the file. `None` if there were fewer writes.
    fn with_failures(spared: usize, times: usize) -> Option<(bool, bool, bool)> {
        let (_directory, path, writer, mover) = journal();
        checkpoint::passive(&mover).unwrap();
        writer.execute("INSERT INTO t (body) VALUES (?1)", ["x".repeat(30_000)]).unwrap();
        GIVEN_UP.set(false);
        HANDS.with_borrow_mut(|hands| hands.give_up = || GIVEN_UP.set(true));
        let fault = arm_after(spared, Call::Write, &path, libc::EIO, times);
        let noticed = checkpoint::passive(&mover).is_err();
        let left = fault.left();
        drop(fault);
        let is_stored = stored_bytes(&path).is_ok_and(|sum| sum == Some(30_000));
        (left < times).then(|| (noticed, GIVEN_UP.get(), is_stored))
    }

    #[test]
    fn a_write_that_fails_is_noticed_or_tried_again_until_we_give_up() {
        let outcomes: Vec<_> = (0..).map_while(|spared| with_failures(spared, usize::MAX)).collect();
        if ways_to_reserve(std::os::fd::AsFd::as_fd(&tempfile::tempfile().unwrap())).is_none() {
            // Overlays and btrfs, say: no page is held back there.
            return assert!(
                !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == (true, false, false)),
                "{outcomes:?}"
            );
        }
        let (last, others) = outcomes.split_last().unwrap();
        assert_eq!(*last, (false, true, false), "SQLite does not notice the last one");
        assert!(!others.is_empty() && others.iter().all(|outcome| *outcome == (true, false, false)), "{outcomes:?}");
        assert_eq!(with_failures(others.len(), 3), Some((false, false, true)));
    }

    #[test]
    fn a_number_that_is_no_descriptor_of_the_file_is_not_taken_for_one() {
        let directory = tempfile::tempdir().unwrap();
        let (one, other) = (directory.path().join("one"), directory.path().join("other"));
        let (file, _other) = (File::create(&one).unwrap(), File::create(&other).unwrap());
        let name = |path: &Path| std::ffi::CString::new(path.as_os_str().as_bytes()).unwrap();
        let descriptor = std::os::fd::AsRawFd::as_raw_fd(&file);
        assert!(is_of(descriptor, &name(&one)));
        assert!(!is_of(descriptor, &name(&other)) && !is_of(c_int::MAX, &name(&one)));
    }
}
