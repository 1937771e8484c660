//! Infrastructure for VFS shims. A shim VFS wraps SQLite's default VFS, is notified of each file opened through it, and
//! can override individual I/O methods of that file.

use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::path::Path;
use std::sync::OnceLock;

use rusqlite::{Connection, OpenFlags, ffi};

use super::{truncation_guard, wal_index};
use crate::wal::file::check_not_missing;

pub(crate) type SqliteFilePtr = *mut ffi::sqlite3_file;

/// The default VFS's I/O methods for one kind of file, to which a shim delegates.
pub(crate) struct DefaultVfsIoMethods {
    pub(crate) read: unsafe extern "C" fn(SqliteFilePtr, *mut c_void, c_int, i64) -> c_int,
    pub(crate) write: unsafe extern "C" fn(SqliteFilePtr, *const c_void, c_int, i64) -> c_int,
    pub(crate) truncate: unsafe extern "C" fn(SqliteFilePtr, i64) -> c_int,
    pub(crate) sync: unsafe extern "C" fn(SqliteFilePtr, c_int) -> c_int,
    pub(crate) file_size: unsafe extern "C" fn(SqliteFilePtr, *mut i64) -> c_int,
    pub(crate) control: unsafe extern "C" fn(SqliteFilePtr, c_int, *mut c_void) -> c_int,
    pub(crate) lock: unsafe extern "C" fn(SqliteFilePtr, c_int, c_int, c_int) -> c_int,
    close: unsafe extern "C" fn(SqliteFilePtr) -> c_int,
}

/// The original and the overridden I/O method tables for one kind of file.
struct ShimMethodTables {
    /// The default VFS's `sqlite3_io_methods` table. `calls` holds its function pointers without the `Option` wrappers.
    base: &'static ffi::sqlite3_io_methods,
    calls: DefaultVfsIoMethods,
    /// A copy of the default VFS's method table in which the shim has replaced the methods it overrides.
    shimmed: ffi::sqlite3_io_methods,
}

/// A set of I/O method overrides for one kind of SQLite file, with a state `T` per open file.
pub(crate) struct VfsFileShim<T> {
    replace: fn(ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods,
    tables: OnceLock<Option<ShimMethodTables>>,
    state_type: PhantomData<fn() -> T>,
}

/// Heap-allocated state of a shimmed file, to which the pointer at [`STATE_OFFSET`] refers.
type VfsShimPerFileData<T> = (&'static ShimMethodTables, T);

/// Byte offset of two pointers appended to the default VFS's file structure: one to the shim state and one to the file
/// name.
static STATE_OFFSET: OnceLock<usize> = OnceLock::new();

impl<T: Default> VfsFileShim<T> {
    /// Creates a shim. `replace` overrides entries of the method table; `xClose` cannot be overridden.
    pub(crate) const fn new(replace: fn(ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods) -> Self {
        Self { replace, tables: OnceLock::new(), state_type: PhantomData }
    }

    /// Installs the shim's I/O method overrides on `file`. The overrides wrap the method table of the first file seen,
    /// so a file with a different table is left unchanged.
    ///
    /// # Safety
    /// `file` has just been passed to an [`VfsFileOpenedCallback`].
    pub(crate) unsafe fn install(&'static self, file: SqliteFilePtr) {
        // SAFETY: an open file's method table is set, and the default VFS's tables are static.
        let Some(base) = (unsafe { (*file).pMethods.as_ref() }) else { return };
        let Some(tables) = self.tables.get_or_init(|| self.tables_from(base)) else { return };
        // SAFETY: the file was opened through a shim VFS.
        let Some(slot) = (unsafe { slot::<T>(file) }).filter(|_| std::ptr::eq(tables.base, base)) else { return };
        // SAFETY: the state slot is still unused, and the new method table is static.
        unsafe {
            slot.write(Box::into_raw(Box::new((tables, T::default()))));
            (*file).pMethods = &raw const tables.shimmed;
        }
    }

    #[cfg(test)]
    pub(crate) fn was_installed(&self) -> bool {
        self.tables.get().is_some_and(Option::is_some)
    }

    fn tables_from(&self, base: &'static ffi::sqlite3_io_methods) -> Option<ShimMethodTables> {
        let calls = DefaultVfsIoMethods {
            read: base.xRead?,
            write: base.xWrite?,
            truncate: base.xTruncate?,
            sync: base.xSync?,
            file_size: base.xFileSize?,
            control: base.xFileControl?,
            lock: base.xShmLock?,
            close: base.xClose?,
        };
        let shimmed = ffi::sqlite3_io_methods { xClose: Some(close::<T>), ..(self.replace)(*base) };
        Some(ShimMethodTables { base, calls, shimmed })
    }

    /// Returns the default VFS's methods for `file` and the shim's state for it.
    ///
    /// # Safety
    /// This shim is installed on `file`, the file is not closed, and no reference from an earlier call is still in use.
    /// SQLite uses a file on one thread at a time.
    pub(crate) unsafe fn state<'a>(&self, file: SqliteFilePtr) -> Option<(&'static DefaultVfsIoMethods, &'a mut T)> {
        // SAFETY: `install` stored a pointer in the slot, which stays valid until `close`.
        let (tables, state) = unsafe { slot::<T>(file)?.read().as_mut() }?;
        Some((&tables.calls, state))
    }
}

/// # Safety
/// `file` was opened through a shim VFS.
unsafe fn slot<T>(file: SqliteFilePtr) -> Option<*mut *mut VfsShimPerFileData<T>> {
    // SAFETY: the file structure has the size given at registration, and the slot is aligned because SQLite aligns
    // files to eight bytes.
    STATE_OFFSET.get().map(|at| unsafe { file.byte_add(*at) }.cast())
}

/// # Safety
/// `file` was opened through a shim VFS.
unsafe fn name_slot(file: SqliteFilePtr) -> Option<*mut ffi::sqlite3_filename> {
    // SAFETY: the file structure has space for two pointers at the state offset.
    unsafe { slot::<()>(file).map(|state| state.add(1).cast()) }
}

/// Path of `file`, for log messages.
///
/// # Safety
/// `file` is open through a shim VFS.
pub(crate) unsafe fn name_of(file: SqliteFilePtr) -> String {
    // SAFETY: `open` stored the name, which SQLite keeps alive until the file is closed. The name of a temporary file
    // is null.
    let name = unsafe {
        name_slot(file).map(|slot| slot.read()).filter(|name| !name.is_null()).map(|name| CStr::from_ptr(name))
    };
    name.unwrap_or_default().to_string_lossy().into_owned()
}

/// `xClose` override: frees the shim state and closes the underlying file.
unsafe extern "C" fn close<T>(file: SqliteFilePtr) -> c_int {
    // SAFETY: SQLite calls this method only for files on which a `VfsFileShim<T>` is installed.
    let Some(slot) = (unsafe { slot::<T>(file) }) else { return ffi::SQLITE_IOERR_CLOSE };
    // SAFETY: the pointer came from `Box::into_raw` in `install`, and SQLite does not use the file again.
    let (tables, _) = *unsafe { Box::from_raw(slot.read()) };
    // SAFETY: the file gets its original method table back and is closed through that table.
    unsafe {
        (*file).pMethods = tables.base;
        (tables.calls.close)(file)
    }
}

/// Callback for a file that the default VFS has just opened, with the requested name and open flags.
pub(crate) type VfsFileOpenedCallback = unsafe fn(SqliteFilePtr, ffi::sqlite3_filename, c_int);

type VfsOpenFn =
    unsafe extern "C" fn(*mut ffi::sqlite3_vfs, ffi::sqlite3_filename, SqliteFilePtr, c_int, *mut c_int) -> c_int;

/// `pAppData` of a shim VFS: the wrapped VFS and the callback for opened files.
struct ShimVfsData {
    base_vfs: *mut ffi::sqlite3_vfs,
    open: VfsOpenFn,
    on_open: VfsFileOpenedCallback,
}

/// Registers a shim VFS under `name` and returns the name; `None` if SQLite has no default VFS or registration fails.
pub(crate) fn register(name: &'static CStr, on_open: VfsFileOpenedCallback) -> Option<&'static CStr> {
    // SAFETY: a null name selects the default VFS, and the call returns null if there is none.
    let base_vfs = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
    // SAFETY: the pointer is null or refers to a registered VFS, which is never freed.
    let default = unsafe { base_vfs.as_ref() }?;
    let base_bytes = default.szOsFile as usize;
    // The VFS shim stores its own pointers after the default VFS's `sqlite3_file` structure, at an offset shared by all
    // shims. Give up if the structure would overlap them, which happens only if the default VFS changed after the first
    // shim was registered.
    let state_offset =
        Some(*STATE_OFFSET.get_or_init(|| base_bytes.next_multiple_of(8))).filter(|at| *at >= base_bytes)?;
    let data = ShimVfsData { base_vfs, open: default.xOpen?, on_open };
    let shimmed = ffi::sqlite3_vfs {
        szOsFile: (state_offset + 2 * size_of::<*mut c_void>()) as c_int,
        pNext: std::ptr::null_mut(),
        zName: name.as_ptr(),
        pAppData: Box::into_raw(Box::new(data)).cast(),
        xOpen: Some(open),
        ..*default
    };
    // SAFETY: the structure is fully initialised, and neither it nor its application data is ever freed.
    let code = unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(shimmed)), 0) };
    (code == ffi::SQLITE_OK).then_some(name)
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: SqliteFilePtr,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS structure that `register` created.
    let data = unsafe { &*(*vfs).pAppData.cast::<ShimVfsData>() };
    // SAFETY: SQLite's arguments are forwarded unchanged, and `file` is larger than the default VFS requires.
    let code = unsafe { (data.open)(data.base_vfs, name, file, flags, out_flags) };
    if code == ffi::SQLITE_OK {
        // SAFETY: the file was just opened through this VFS and is not shared yet.
        unsafe {
            if let Some(slot) = name_slot(file) {
                slot.write(name);
            }
            if flags & ffi::SQLITE_OPEN_WAL != 0 {
                truncation_guard::install(file);
            }
            (data.on_open)(file, name, flags);
        }
    }
    code
}

/// Opens a database through the VFS `vfs_name`, or the default VFS if `None`, with the WAL index protection enabled.
pub(crate) fn connect(path: &Path, flags: OpenFlags, vfs_name: Option<&'static CStr>) -> rusqlite::Result<Connection> {
    check_not_missing(path)?;
    wal_index::override_system_calls();
    match vfs_name {
        Some(name) => Connection::open_with_flags_and_vfs(path, flags, name),
        None => Connection::open_with_flags(path, flags),
    }
}

/// Runs `call` on the main file of a connection. `call` returns a SQLite result code, or `None` if the file lacks the
/// method.
pub(crate) fn call_on_main_file(
    connection: &Connection,
    call: impl FnOnce(SqliteFilePtr, &ffi::sqlite3_io_methods) -> Option<c_int>,
) -> rusqlite::Result<()> {
    let mut file: SqliteFilePtr = std::ptr::null_mut();
    // SAFETY: the handle belongs to an open connection that only this thread uses. This opcode writes one pointer to a
    // file object that lives as long as the connection.
    let code = unsafe {
        ffi::sqlite3_file_control(
            connection.handle(),
            c"main".as_ptr(),
            ffi::SQLITE_FCNTL_FILE_POINTER,
            (&raw mut file).cast(),
        )
    };
    let failure = |code| Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None));
    if code != ffi::SQLITE_OK {
        return failure(code);
    }
    if file.is_null() {
        return failure(ffi::SQLITE_NOTFOUND);
    }
    // SAFETY: SQLite returned the file object of an open database, whose method table is set.
    match unsafe { (*file).pMethods.as_ref() }.and_then(|methods| call(file, methods)) {
        None | Some(ffi::SQLITE_OK) => Ok(()),
        Some(code) => failure(code),
    }
}
