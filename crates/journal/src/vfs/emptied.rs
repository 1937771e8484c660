//! A file of a database that was emptied while it is open, as by somebody who wants its room.
//!
//! SQLite goes on writing where it was, which leaves zeros in front, and believes what it reads there. Commits would be acknowledged
//! that no start finds, and the next checkpoint would put the zeros of the log over pages of the main file that are whole. Each commit
//! ends with a sync of the log and each checkpoint begins with one, so that is where its header is looked at.

use std::ffi::c_int;
use std::fmt::Display;
use std::sync::OnceLock;

use rusqlite::ffi::{self, sqlite3_io_methods as Methods};

use super::layer::{File, name_of};

/// The table that logs come with, and a copy with [`sync`] in it.
static LOG: OnceLock<(&Methods, Methods)> = OnceLock::new();

/// Has a log looked at before every sync, below whatever layer takes it.
///
/// # Safety
/// `file` has just been opened for a layer.
pub(crate) unsafe fn watch(file: File) {
    // SAFETY: the file is open, so its table is set; those of SQLite's own file system are constants.
    let Some(theirs) = (unsafe { (*file).pMethods.as_ref() }) else { return };
    let (first, ours) = LOG.get_or_init(|| (theirs, Methods { xSync: Some(sync), ..*theirs }));
    if std::ptr::eq(*first, theirs) {
        // SAFETY: nobody else has the file yet, and the table is a constant from here on.
        unsafe { (*file).pMethods = ours };
    }
}

unsafe extern "C" fn sync(file: File, flags: c_int) -> c_int {
    let Some((theirs, _)) = LOG.get() else { return ffi::SQLITE_IOERR_FSYNC };
    // SAFETY: SQLite calls this for open logs that came to `watch`, and the arguments are passed on as they came.
    unsafe {
        end_if_emptied(file, theirs, || name_of(file));
        sync_unwatched(file, flags)
    }
}

/// Syncs a log without a look at it.
///
/// # Safety
/// `file` is a log that is open through a layer.
pub(crate) unsafe fn sync_unwatched(file: File, flags: c_int) -> c_int {
    // SAFETY: the caller says so.
    LOG.get().and_then(|(theirs, _)| theirs.xSync).map_or(ffi::SQLITE_IOERR_FSYNC, |sync| unsafe { sync(file, flags) })
}

/// Ends the process if a file has lost its header, which a main file always has, and a log whenever it is synced.
///
/// # Safety
/// `file` is open, and `methods` are its.
pub(crate) unsafe fn end_if_emptied(file: File, methods: &Methods, name: impl FnOnce() -> String) {
    let mut magic = [0_u8; 4];
    // SAFETY: the caller says so, and there is room for the bytes.
    let code = methods.xRead.map(|read| unsafe { read(file, magic.as_mut_ptr().cast(), magic.len() as c_int, 0) });
    if matches!(code, Some(ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ)) && magic == [0; 4] {
        end_at_once(format_args!(
            "{} was emptied while it was in use, and what it held is lost; nothing more is written. Start the broker again",
            name()
        ));
    }
}

/// Ends the process with 1 where an orderly end, which moves the logs into their files, would do harm.
pub(crate) fn end_at_once(why: impl Display) -> ! {
    tracing::error!("{why}");
    // SAFETY: the call does not return.
    unsafe { libc::_exit(1) }
}
