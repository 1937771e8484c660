//! A file of the journal that was emptied while it is open, as by somebody who wants its room.
//!
//! SQLite goes on writing where it was, which leaves zeros in front, and believes what it reads there. Commits would be acknowledged
//! that no start finds, and the next pass would put the zeros of the log over pages of the main file that are whole.

use std::ffi::{c_int, c_void};

use rusqlite::ffi;

type Read = unsafe extern "C" fn(*mut ffi::sqlite3_file, *mut c_void, c_int, i64) -> c_int;

/// Ends the process if a file has lost its header, which a main file always has, and a log whenever a page is read from it.
/// An orderly end would move the log.
///
/// # Safety
/// `file` is open, and is read by `read`.
pub(super) unsafe fn end_if_emptied(file: *mut ffi::sqlite3_file, read: Read, name: &str) {
    let mut magic = [0_u8; 4];
    // SAFETY: the caller says so, and there is room for the bytes.
    let code = unsafe { read(file, magic.as_mut_ptr().cast(), magic.len() as c_int, 0) };
    if matches!(code, ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ) && magic == [0; 4] {
        tracing::error!(
            "{name} was emptied while it was in use, and nothing more is written; the next start tells what is lost"
        );
        // SAFETY: the call does not return, and whatever is left to do would do harm.
        unsafe { libc::_exit(1) }
    }
}
