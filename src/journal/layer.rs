//! A layer of the journal's own over SQLite's file system: it is told of every file that is opened through it, and may put
//! functions of its own in place of some of that file's. Everything else stays SQLite's.

use std::ffi::{CStr, c_int, c_void};
use std::path::Path;

use rusqlite::{Connection, OpenFlags, ffi};

/// How SQLite reads from a file.
pub(super) type ReadCall = unsafe extern "C" fn(*mut ffi::sqlite3_file, *mut c_void, c_int, i64) -> c_int;

/// How SQLite writes to a file.
pub(super) type WriteCall = unsafe extern "C" fn(*mut ffi::sqlite3_file, *const c_void, c_int, i64) -> c_int;

/// How SQLite tells a file of something, or asks it.
pub(super) type ControlCall = unsafe extern "C" fn(*mut ffi::sqlite3_file, c_int, *mut c_void) -> c_int;

/// How SQLite closes a file.
pub(super) type CloseCall = unsafe extern "C" fn(*mut ffi::sqlite3_file) -> c_int;

/// Is told of a file that SQLite's own file system has just opened, with the name and the flags it was asked for.
pub(super) type Opened = unsafe fn(*mut ffi::sqlite3_file, ffi::sqlite3_filename, c_int);

type OpenCall = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

/// What a layer is over, and who is told.
struct Layer {
    below: *mut ffi::sqlite3_vfs,
    open: OpenCall,
    opened: Opened,
}

/// Registers a layer under `name`, whose files have `own_bytes` for it. Returns where these stand in a file, aligned to eight
/// bytes; `None` where SQLite has no file system to build on.
pub(super) fn register(name: &'static CStr, own_bytes: usize, opened: Opened) -> Option<usize> {
    // SAFETY: without a name the default file system is found, or none.
    let below = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
    // SAFETY: what SQLite has registered is valid and stays.
    let default = unsafe { below.as_ref() }?;
    let own_at = (default.szOsFile as usize).next_multiple_of(8);
    let layer = Layer { below, open: default.xOpen?, opened };
    let ours = ffi::sqlite3_vfs {
        szOsFile: (own_at + own_bytes) as c_int,
        pNext: std::ptr::null_mut(),
        zName: name.as_ptr(),
        pAppData: Box::into_raw(Box::new(layer)).cast(),
        xOpen: Some(open),
        ..*default
    };
    // SAFETY: the structure is complete, and neither it nor the layer is ever freed. It is not made the default.
    let code = unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(ours)), 0) };
    (code == ffi::SQLITE_OK).then_some(own_at)
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite calls this with the structure that `register` has made.
    let layer = unsafe { &*(*vfs).pAppData.cast::<Layer>() };
    // SAFETY: the arguments are passed on as they came; `file` has room for a file of SQLite's own and more.
    let code = unsafe { (layer.open)(layer.below, name, file, flags, out_flags) };
    if code == ffi::SQLITE_OK {
        // SAFETY: the file is open.
        unsafe { (layer.opened)(file, name, flags) };
    }
    code
}

/// Opens a database through a layer, or without one where there is none.
pub(super) fn connect(path: &Path, flags: OpenFlags, layer: Option<&'static CStr>) -> rusqlite::Result<Connection> {
    match layer {
        Some(name) => Connection::open_with_flags_and_vfs(path, flags, name),
        None => Connection::open_with_flags(path, flags),
    }
}

/// Calls a method of a connection's main file, which is open meanwhile. `call` gives its code, or `None` if there is no such method.
pub(super) fn call_on_main_file(
    connection: &Connection,
    call: impl FnOnce(*mut ffi::sqlite3_file, &ffi::sqlite3_io_methods) -> Option<c_int>,
) -> rusqlite::Result<()> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    // SAFETY: the handle is that of an open connection that only this thread uses; for this operation SQLite
    // writes one pointer to a file object, which lives as long as the connection.
    let code = unsafe {
        ffi::sqlite3_file_control(
            connection.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        )
    };
    let failure = |code| Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
    if code != ffi::SQLITE_OK || file.is_null() {
        return failure(code);
    }
    // SAFETY: SQLite gave the file object of an open database, whose methods are set.
    match unsafe { (*file).pMethods.as_ref() }.and_then(|methods| call(file, methods)) {
        None | Some(ffi::SQLITE_OK) => Ok(()),
        Some(code) => failure(code),
    }
}
