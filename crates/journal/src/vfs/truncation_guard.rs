//! VFS shim that detects a database file truncated while open, for example by an operator freeing disk space.
//!
//! SQLite keeps writing at its old position, which leaves zeros at the start of the file. Commits would be acknowledged
//! but not recoverable, and the next checkpoint would copy zeros from the WAL over intact pages. Every commit ends with
//! a WAL sync and every checkpoint starts with one, so the header is checked there.

use std::ffi::c_int;
use std::sync::OnceLock;

use rusqlite::ffi::{self, sqlite3_io_methods as Methods};

use super::fatal;
use super::shim::{SqliteFilePtr, name_of};

/// The default VFS's method table for WAL files, and a copy that overrides `xSync`.
static WAL_METHODS: OnceLock<(&Methods, Methods)> = OnceLock::new();

/// Makes every sync of a WAL check its header first. Sits below any other shim on the file.
///
/// # Safety
/// `file` has just been opened through a shim VFS.
pub(crate) unsafe fn install(file: SqliteFilePtr) {
    // SAFETY: an open file's method table is set, and the default VFS's tables are static.
    let Some(base) = (unsafe { (*file).pMethods.as_ref() }) else { return };
    let (first, guarded) = WAL_METHODS.get_or_init(|| (base, Methods { xSync: Some(sync), ..*base }));
    if std::ptr::eq(*first, base) {
        // SAFETY: the file is not shared yet, and the new table is static.
        unsafe { (*file).pMethods = guarded };
    }
}

unsafe extern "C" fn sync(file: SqliteFilePtr, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method only for open WALs passed to `install`, and its arguments are forwarded
    // unchanged.
    unsafe {
        fatal::block_if_frozen(|| name_of(file));
        check(file);
        sync_unchecked(file, flags)
    }
}

/// Raises a fatal fault if a WAL was truncated.
///
/// # Safety
/// `file` is a WAL that is open through a shim VFS.
pub(crate) unsafe fn check(file: SqliteFilePtr) {
    if let Some((base, _)) = WAL_METHODS.get() {
        // SAFETY: the caller guarantees that `file` is an open WAL, and `base` is the method table of all WALs.
        unsafe { abort_if_truncated(file, base, || name_of(file)) };
    }
}

/// Syncs a WAL without the truncation check.
///
/// # Safety
/// `file` is a WAL that is open through a shim VFS.
pub(crate) unsafe fn sync_unchecked(file: SqliteFilePtr, flags: c_int) -> c_int {
    // SAFETY: the caller guarantees that `file` is an open WAL.
    WAL_METHODS
        .get()
        .and_then(|(base, _)| base.xSync)
        .map_or(ffi::SQLITE_IOERR_FSYNC, |sync| unsafe { sync(file, flags) })
}

/// Raises a fatal fault if the file's magic number is zero. A main file always has a header, and a WAL has one whenever it
/// is synced.
///
/// # Safety
/// `file` is open, and `methods` is its method table.
pub(crate) unsafe fn abort_if_truncated(file: SqliteFilePtr, methods: &Methods, path: impl FnOnce() -> String) {
    let mut magic = [0_u8; 4];
    // SAFETY: the caller guarantees that the file is open, and the length passed is that of `magic`.
    let code = methods.xRead.map(|read| unsafe { read(file, magic.as_mut_ptr().cast(), magic.len() as c_int, 0) });
    if matches!(code, Some(ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ)) && magic == [0; 4] {
        let path = path();
        let fault = format!("{path} was truncated while in use and its contents are lost");
        fatal::abort(&path, &fault, "exiting, restart the broker");
    }
}
