//! Disk fault injection and power-loss simulation for unit tests.
//!
//! This crate defines the libc functions through which SQLite writes and syncs, and the linker prefers these
//! definitions to libc's. Calls pass through unchanged unless a test has registered the file's path.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The kind of system call into which a fault is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultyCall {
    /// `write`, `pwrite64` or `pwritev2`.
    Write,
    /// `fsync`, `fdatasync`, or the sync of a `pwritev2` with `RWF_DSYNC`, which then has written its bytes.
    Sync,
    /// `sync_file_range` with `SYNC_FILE_RANGE_WAIT_BEFORE`.
    WaitWriteback,
    /// `sync_file_range` with `SYNC_FILE_RANGE_WRITE`.
    StartWriteback,
}

struct InjectedFault {
    call: FaultyCall,
    path: PathBuf,
    errno: i32,
    /// Matching calls that succeed before the first failure.
    skip: usize,
    /// Remaining number of calls to fail.
    times: usize,
}

static ACTIVE_GUARDS: AtomicUsize = AtomicUsize::new(0);
static FAULTS: Mutex<Vec<InjectedFault>> = Mutex::new(Vec::new());

/// Guard that keeps an injected fault active until dropped.
pub struct FaultGuard(PathBuf, FaultyCall);

/// Makes the next `times` calls of kind `call` on `path` fail with `errno`. The file must exist.
pub fn inject_fault(call: FaultyCall, path: &Path, errno: i32, times: usize) -> FaultGuard {
    inject_fault_after(0, call, path, errno, times)
}

/// Like [`inject_fault`], but lets the first `skip` matching calls succeed.
pub fn inject_fault_after(skip: usize, call: FaultyCall, path: &Path, errno: i32, times: usize) -> FaultGuard {
    ACTIVE_GUARDS.fetch_add(1, Ordering::SeqCst);
    let path = std::fs::canonicalize(path).expect("the file exists");
    FAULTS.lock().expect("lock is not poisoned").push(InjectedFault { call, path: path.clone(), errno, skip, times });
    FaultGuard(path, call)
}

impl FaultGuard {
    /// Whether all requested failures have been injected.
    pub fn is_exhausted(&self) -> bool {
        self.remaining() == 0
    }

    /// Number of failures not yet injected.
    pub fn remaining(&self) -> usize {
        let faults = FAULTS.lock().expect("lock is not poisoned");
        faults.iter().filter(|fault| fault.path == self.0 && fault.call == self.1).map(|fault| fault.times).sum()
    }
}

impl Drop for FaultGuard {
    fn drop(&mut self) {
        FAULTS.lock().expect("lock is not poisoned").retain(|fault| fault.path != self.0 || fault.call != self.1);
        ACTIVE_GUARDS.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Whether a fault applies to this call on `fd`. If so, consumes one failure and sets `errno`.
fn should_fail(call: FaultyCall, fd: libc::c_int) -> bool {
    if ACTIVE_GUARDS.load(Ordering::SeqCst) == 0 {
        return false;
    }
    let Ok(path) = std::fs::read_link(format!("/proc/self/fd/{fd}")) else { return false };
    let mut faults = FAULTS.lock().expect("lock is not poisoned");
    let hit = faults.iter_mut().find(|fault| {
        fault.call == call && fault.times > 0 && fault.path.as_os_str().as_bytes() == path.as_os_str().as_bytes()
    });
    let Some(fault) = hit else { return false };
    // WAL faults target commits. The checkpoint thread also syncs the WAL, at unpredictable times, so it is exempt.
    if path.ends_with("journal.db-wal") && std::thread::current().name() == Some("sc-checkpoint") {
        return false;
    }
    if fault.skip > 0 {
        fault.skip -= 1;
        return false;
    }
    fault.times -= 1;
    // SAFETY: `errno` is thread-local, and its location is always valid.
    unsafe { *libc::__errno_location() = fault.errno };
    true
}

/// Path of the file behind `fd`; `None` while no fault or simulator is active.
fn path_of(fd: libc::c_int) -> Option<PathBuf> {
    if ACTIVE_GUARDS.load(Ordering::SeqCst) == 0 {
        None
    } else {
        std::fs::read_link(format!("/proc/self/fd/{fd}")).ok()
    }
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: libc::c_int) -> libc::c_int {
    sync(libc::SYS_fdatasync, fd)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: libc::c_int) -> libc::c_int {
    sync(libc::SYS_fsync, fd)
}

fn sync(call: libc::c_long, fd: libc::c_int) -> libc::c_int {
    if should_fail(FaultyCall::Sync, fd) {
        return -1;
    }
    let path = path_of(fd);
    // A sync need not cover writes made while it runs, so count the changes beforehand.
    let covered = path.as_deref().map_or(0, power::unsynced_count);
    // SAFETY: the system call takes only a descriptor, which the kernel validates.
    let code = unsafe { libc::syscall(call, fd) as libc::c_int };
    if let (Some(path), 0) = (path, code) {
        power::record_sync(&path, covered);
    }
    code
}

#[unsafe(no_mangle)]
extern "C" fn sync_file_range(fd: libc::c_int, offset: i64, count: i64, flags: libc::c_uint) -> libc::c_int {
    if (flags == libc::SYNC_FILE_RANGE_WAIT_BEFORE && should_fail(FaultyCall::WaitWriteback, fd))
        || (flags == libc::SYNC_FILE_RANGE_WRITE && should_fail(FaultyCall::StartWriteback, fd))
    {
        return -1;
    }
    // SAFETY: the system call takes only a descriptor and integers, which the kernel validates.
    unsafe { libc::syscall(libc::SYS_sync_file_range, fd, offset, count, flags) as libc::c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: libc::c_int, bytes: *const libc::c_void, count: usize, offset: i64) -> isize {
    if should_fail(FaultyCall::Write, fd) {
        return -1;
    }
    // SAFETY: as with libc's `pwrite64`, the caller guarantees `count` readable bytes at `bytes`.
    let written = unsafe { libc::syscall(libc::SYS_pwrite64, fd, bytes, count, offset) as isize };
    if let (Some(path), 1..) = (path_of(fd), written) {
        // SAFETY: the kernel has just read `written` bytes from this buffer.
        let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), written as usize) };
        power::record_write(&path, offset as usize, bytes);
    }
    written
}

/// The journal passes one buffer. `RWF_DSYNC` makes that durable, but no earlier write.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwritev2(
    fd: libc::c_int,
    buffers: *const libc::iovec,
    count: libc::c_int,
    offset: i64,
    flags: libc::c_int,
) -> isize {
    if should_fail(FaultyCall::Write, fd) {
        return -1;
    }
    // SAFETY: as with libc's `pwritev2`, the caller guarantees `count` readable buffers.
    let written = unsafe { libc::syscall(libc::SYS_pwritev2, fd, buffers, count, offset, 0, flags) as isize };
    let (Some(path), 1, 1..) = (path_of(fd), count, written) else { return written };
    // SAFETY: the kernel has just read `written` bytes from the only buffer.
    let bytes = unsafe { std::slice::from_raw_parts((*buffers).iov_base.cast::<u8>(), written as usize) };
    power::record_write(&path, offset as usize, bytes);
    if flags & libc::RWF_DSYNC != 0 {
        if should_fail(FaultyCall::Sync, fd) {
            return -1;
        }
        power::record_synced_write(&path, offset as usize, bytes);
    }
    written
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: libc::c_int, bytes: *const libc::c_void, count: usize) -> isize {
    if should_fail(FaultyCall::Write, fd) {
        return -1;
    }
    let path = path_of(fd);
    // SAFETY: as with libc's `write`, the caller guarantees `count` readable bytes at `bytes`.
    let written = unsafe { libc::syscall(libc::SYS_write, fd, bytes, count) as isize };
    // Query the position after the write, because with `O_APPEND` the earlier position is meaningless.
    if let (Some(path), 1..) = (path, written)
        // SAFETY: `lseek` with `SEEK_CUR` and offset 0 only reads the position.
        && let offset @ 0.. = unsafe { libc::lseek(fd, 0, libc::SEEK_CUR) } - written as i64
    {
        // SAFETY: the kernel has just read `written` bytes from this buffer.
        let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), written as usize) };
        power::record_write(&path, offset as usize, bytes);
    }
    written
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: libc::c_int, length: i64) -> libc::c_int {
    // SAFETY: the system call takes only a descriptor and a length, which the kernel validates.
    let code = unsafe { libc::syscall(libc::SYS_ftruncate, fd, length) as libc::c_int };
    if let (Some(path), 0) = (path_of(fd), code) {
        power::record_truncate(&path, length as usize);
    }
    code
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate(fd: libc::c_int, length: i64) -> libc::c_int {
    ftruncate64(fd, length)
}

/// Interposed because the journal empties a WAL with `O_TRUNC`. libc's `open64` is variadic, which uses the same
/// calling convention on Linux.
#[unsafe(no_mangle)]
unsafe extern "C" fn open64(path: *const libc::c_char, flags: libc::c_int, mode: libc::mode_t) -> libc::c_int {
    // SAFETY: the caller passes a NUL-terminated path. The kernel ignores `mode` unless `flags` requires it.
    let fd = unsafe { libc::openat(libc::AT_FDCWD, path, flags, mode) };
    if fd >= 0
        && flags & libc::O_TRUNC != 0
        && let Some(path) = path_of(fd)
    {
        power::record_truncate(&path, 0);
    }
    fd
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const libc::c_char) -> libc::c_int {
    // SAFETY: as with libc's `unlink`, the caller passes a NUL-terminated path.
    let (code, name) = unsafe { (libc::unlinkat(libc::AT_FDCWD, path, 0), std::ffi::CStr::from_ptr(path)) };
    if code == 0 && ACTIVE_GUARDS.load(Ordering::SeqCst) > 0 {
        power::record_unlink(Path::new(std::ffi::OsStr::from_bytes(name.to_bytes())));
    }
    code
}

/// Power-loss simulation: synced data survives, and the test chooses which unsynced changes survive.
pub mod power {
    use std::collections::BTreeMap;
    use std::path::{Path, PathBuf};
    use std::sync::Mutex;
    use std::sync::atomic::Ordering;

    enum UnsyncedChange {
        Write(usize, Vec<u8>),
        Truncate(usize),
    }

    #[derive(Default)]
    struct TrackedFile {
        synced: Vec<u8>,
        changes: Vec<UnsyncedChange>,
    }

    struct TrackedDirectory {
        root: PathBuf,
        files: BTreeMap<PathBuf, TrackedFile>,
    }

    static DIRECTORIES: Mutex<Vec<TrackedDirectory>> = Mutex::new(Vec::new());

    /// Records all writes and syncs in a directory until dropped. The directory must be empty at the start.
    pub struct PowerLossSimulator(PathBuf);

    /// Starts recording the writes and syncs below `root`.
    pub fn track_directory(root: &Path) -> PowerLossSimulator {
        let root = std::fs::canonicalize(root).expect("directory exists");
        DIRECTORIES
            .lock()
            .expect("lock is not poisoned")
            .push(TrackedDirectory { root: root.clone(), files: BTreeMap::new() });
        super::ACTIVE_GUARDS.fetch_add(1, Ordering::SeqCst);
        PowerLossSimulator(root)
    }

    impl Drop for PowerLossSimulator {
        fn drop(&mut self) {
            super::ACTIVE_GUARDS.fetch_sub(1, Ordering::SeqCst);
            DIRECTORIES.lock().expect("lock is not poisoned").retain(|directory| directory.root != self.0);
        }
    }

    impl PowerLossSimulator {
        /// Writes the journal's files to `target` as a power loss now would leave them. `persists` is called for each
        /// unsynced change and decides whether that change survives.
        pub fn write_crash_image(&self, target: &Path, mut persists: impl FnMut() -> bool) {
            let mut images = Vec::new();
            let directories = DIRECTORIES.lock().expect("lock is not poisoned");
            let directory =
                directories.iter().find(|directory| directory.root == self.0).expect("directory is tracked");
            for (path, file) in &directory.files {
                let mut bytes = file.synced.clone();
                file.changes.iter().filter(|_| persists()).for_each(|change| apply(&mut bytes, change));
                images.push((path.clone(), bytes));
            }
            // Unlock first, because the writes below re-enter the interposed functions.
            drop(directories);
            for (path, bytes) in images {
                let name = path.file_name().expect("a file has a name");
                if name.to_string_lossy().starts_with("journal.db") && name != "journal.db-shm" {
                    std::fs::write(target.join(name), bytes).expect("written");
                }
            }
        }
    }

    fn apply(bytes: &mut Vec<u8>, change: &UnsyncedChange) {
        match change {
            UnsyncedChange::Truncate(length) => bytes.resize(*length, 0),
            UnsyncedChange::Write(offset, written) => {
                let end = offset + written.len();
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*offset..end].copy_from_slice(written);
            }
        }
    }

    fn with_file<T: Default>(path: &Path, action: impl FnOnce(&mut TrackedFile) -> T) -> T {
        let mut directories = DIRECTORIES.lock().expect("lock is not poisoned");
        match directories.iter_mut().find(|directory| path.starts_with(&directory.root)) {
            Some(directory) => action(directory.files.entry(path.to_owned()).or_default()),
            None => T::default(),
        }
    }

    pub(super) fn record_write(path: &Path, offset: usize, bytes: &[u8]) {
        with_file(path, |file| file.changes.push(UnsyncedChange::Write(offset, bytes.to_vec())));
    }

    /// Makes the last write durable. It stays among the changes only if earlier ones could overwrite it.
    pub(super) fn record_synced_write(path: &Path, offset: usize, bytes: &[u8]) {
        with_file(path, |file| {
            apply(&mut file.synced, &UnsyncedChange::Write(offset, bytes.to_vec()));
            if file.changes.len() == 1 {
                file.changes.clear();
            }
        });
    }

    pub(super) fn record_truncate(path: &Path, length: usize) {
        with_file(path, |file| file.changes.push(UnsyncedChange::Truncate(length)));
    }

    /// Treats an unlink as durable, because the journal syncs the directory before its first commit.
    pub(super) fn record_unlink(path: &Path) {
        let mut directories = DIRECTORIES.lock().expect("lock is not poisoned");
        for directory in directories.iter_mut() {
            directory.files.remove(path);
        }
    }

    pub(super) fn unsynced_count(path: &Path) -> usize {
        with_file(path, |file| file.changes.len())
    }

    pub(super) fn record_sync(path: &Path, count: usize) {
        with_file(path, |file| {
            let rest = file.changes.split_off(count.min(file.changes.len()));
            let covered = std::mem::replace(&mut file.changes, rest);
            covered.iter().for_each(|change| apply(&mut file.synced, change));
        });
    }
}
