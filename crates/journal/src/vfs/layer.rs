//! A layer of our own over SQLite's file system: it is told of every file that is opened through it, and may put
//! functions of its own in place of some of that file's. Everything else stays SQLite's.

use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::path::Path;
use std::sync::OnceLock;

use rusqlite::{Connection, OpenFlags, ffi};

use super::emptied;

pub(crate) type File = *mut ffi::sqlite3_file;

/// What SQLite's own file system does with a kind of file.
pub(crate) struct Calls {
    pub(crate) read: unsafe extern "C" fn(File, *mut c_void, c_int, i64) -> c_int,
    pub(crate) write: unsafe extern "C" fn(File, *const c_void, c_int, i64) -> c_int,
    pub(crate) truncate: unsafe extern "C" fn(File, i64) -> c_int,
    pub(crate) sync: unsafe extern "C" fn(File, c_int) -> c_int,
    pub(crate) file_size: unsafe extern "C" fn(File, *mut i64) -> c_int,
    pub(crate) control: unsafe extern "C" fn(File, c_int, *mut c_void) -> c_int,
    pub(crate) lock: unsafe extern "C" fn(File, c_int, c_int, c_int) -> c_int,
    close: unsafe extern "C" fn(File) -> c_int,
}

/// The functions of a kind of file.
struct Tables {
    /// The table that such files come with, and what is in it.
    theirs: &'static ffi::sqlite3_io_methods,
    calls: Calls,
    /// A copy with the layer's functions in it.
    ours: ffi::sqlite3_io_methods,
}

/// A kind of file that goes through a layer, which keeps a `T` for each that is open.
pub(crate) struct Kind<T> {
    replace: fn(ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods,
    tables: OnceLock<Option<Tables>>,
    kept: PhantomData<fn() -> T>,
}

/// What a file that was taken points to, from [`OWN_AT`].
type Own<T> = (&'static Tables, T);

/// Where a file of any layer has room for two pointers, to what is kept and to its name: behind what SQLite's own file system has in it.
static OWN_AT: OnceLock<usize> = OnceLock::new();

impl<T: Default> Kind<T> {
    /// `replace` puts the layer's functions into a table, except the one that closes.
    pub(crate) const fn new(replace: fn(ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods) -> Self {
        Self { replace, tables: OnceLock::new(), kept: PhantomData }
    }

    /// Has a file go through the layer. One whose table is not that of the first stays as it is.
    ///
    /// # Safety
    /// `file` has just come to an [`Opened`].
    pub(crate) unsafe fn take(&'static self, file: File) {
        // SAFETY: the file is open, so its table is set; those of SQLite's own file system are constants.
        let Some(theirs) = (unsafe { (*file).pMethods.as_ref() }) else { return };
        let Some(tables) = self.tables.get_or_init(|| self.tables_from(theirs)) else { return };
        // SAFETY: the file is one of a layer.
        let Some(slot) = (unsafe { slot::<T>(file) }).filter(|_| std::ptr::eq(tables.theirs, theirs)) else { return };
        // SAFETY: nobody else uses the slot, and the table is a constant from here on.
        unsafe {
            slot.write(Box::into_raw(Box::new((tables, T::default()))));
            (*file).pMethods = &raw const tables.ours;
        }
    }

    #[cfg(test)]
    pub(crate) fn has_taken_any(&self) -> bool {
        self.tables.get().is_some_and(Option::is_some)
    }

    fn tables_from(&self, theirs: &'static ffi::sqlite3_io_methods) -> Option<Tables> {
        let calls = Calls {
            read: theirs.xRead?,
            write: theirs.xWrite?,
            truncate: theirs.xTruncate?,
            sync: theirs.xSync?,
            file_size: theirs.xFileSize?,
            control: theirs.xFileControl?,
            lock: theirs.xShmLock?,
            close: theirs.xClose?,
        };
        let ours = ffi::sqlite3_io_methods { xClose: Some(close::<T>), ..(self.replace)(*theirs) };
        Some(Tables { theirs, calls, ours })
    }

    /// How a file is reached, and what is kept for it.
    ///
    /// # Safety
    /// `file` was taken as this kind and is not closed, and what an earlier call gave for it is no longer used: SQLite uses a
    /// file on one thread at a time.
    pub(crate) unsafe fn parts<'a>(&self, file: File) -> Option<(&'static Calls, &'a mut T)> {
        // SAFETY: `take` has put a pointer there, which is valid until `close`.
        let (tables, kept) = unsafe { slot::<T>(file)?.read().as_mut() }?;
        Some((&tables.calls, kept))
    }
}

/// # Safety
/// `file` was opened through a layer.
unsafe fn slot<T>(file: File) -> Option<*mut *mut Own<T>> {
    // SAFETY: such a file has the size that was registered; the place is aligned because SQLite aligns files to eight bytes.
    OWN_AT.get().map(|at| unsafe { file.byte_add(*at) }.cast())
}

/// # Safety
/// As [`slot`].
unsafe fn name_slot(file: File) -> Option<*mut ffi::sqlite3_filename> {
    // SAFETY: there is room for two pointers.
    unsafe { slot::<()>(file).map(|kept| kept.add(1).cast()) }
}

/// The path of a file, for people.
///
/// # Safety
/// `file` is open through a layer.
pub(crate) unsafe fn name_of(file: File) -> String {
    // SAFETY: `open` has put the name there, which SQLite keeps until the file is closed. A temporary file has none.
    let name = unsafe {
        name_slot(file).map(|slot| slot.read()).filter(|name| !name.is_null()).map(|name| CStr::from_ptr(name))
    };
    name.unwrap_or_default().to_string_lossy().into_owned()
}

/// Drops what was kept for a file, and closes it.
unsafe extern "C" fn close<T>(file: File) -> c_int {
    // SAFETY: SQLite calls this for files that were taken as a kind that keeps a `T`.
    let Some(slot) = (unsafe { slot::<T>(file) }) else { return ffi::SQLITE_IOERR_CLOSE };
    // SAFETY: the pointer came from a box in `take`; SQLite does not use the file again.
    let (tables, _) = *unsafe { Box::from_raw(slot.read()) };
    // SAFETY: the file gets the table back that it was opened with, and is closed by that.
    unsafe {
        (*file).pMethods = tables.theirs;
        (tables.calls.close)(file)
    }
}

/// Is told of a file that SQLite's own file system has just opened, with the name and the flags it was asked for.
pub(crate) type Opened = unsafe fn(File, ffi::sqlite3_filename, c_int);

type OpenCall = unsafe extern "C" fn(*mut ffi::sqlite3_vfs, ffi::sqlite3_filename, File, c_int, *mut c_int) -> c_int;

/// What a layer is over, and who is told.
struct Layer {
    below: *mut ffi::sqlite3_vfs,
    open: OpenCall,
    opened: Opened,
}

/// Registers a layer under `name` and gives that back; `None` where SQLite has no file system to build on.
pub(crate) fn register(name: &'static CStr, opened: Opened) -> Option<&'static CStr> {
    // SAFETY: without a name the default file system is found, or none.
    let below = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()) };
    // SAFETY: what SQLite has registered is valid and stays.
    let default = unsafe { below.as_ref() }?;
    let their_bytes = default.szOsFile as usize;
    // Only another default file system than the one under the first layer could need more.
    let own_at = Some(*OWN_AT.get_or_init(|| their_bytes.next_multiple_of(8))).filter(|at| *at >= their_bytes)?;
    let layer = Layer { below, open: default.xOpen?, opened };
    let ours = ffi::sqlite3_vfs {
        szOsFile: (own_at + 2 * size_of::<*mut c_void>()) as c_int,
        pNext: std::ptr::null_mut(),
        zName: name.as_ptr(),
        pAppData: Box::into_raw(Box::new(layer)).cast(),
        xOpen: Some(open),
        ..*default
    };
    // SAFETY: the structure is complete, and neither it nor the layer is ever freed. It is not made the default.
    let code = unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(ours)), 0) };
    (code == ffi::SQLITE_OK).then_some(name)
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: File,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite calls this with the structure that `register` has made.
    let layer = unsafe { &*(*vfs).pAppData.cast::<Layer>() };
    // SAFETY: the arguments are passed on as they came; `file` has room for a file of SQLite's own and more.
    let code = unsafe { (layer.open)(layer.below, name, file, flags, out_flags) };
    if code == ffi::SQLITE_OK {
        // SAFETY: the file is open, and nobody else has it yet.
        unsafe {
            if let Some(slot) = name_slot(file) {
                slot.write(name);
            }
            if flags & ffi::SQLITE_OPEN_WAL != 0 {
                emptied::watch(file);
            }
            (layer.opened)(file, name, flags);
        }
    }
    code
}

/// Opens a database through a layer, or without one where there is none. Its index keeps its room.
pub(crate) fn connect(path: &Path, flags: OpenFlags, layer: Option<&'static CStr>) -> rusqlite::Result<Connection> {
    super::log::check_not_missing(path)?;
    super::index::keep_room();
    match layer {
        Some(name) => Connection::open_with_flags_and_vfs(path, flags, name),
        None => Connection::open_with_flags(path, flags),
    }
}

/// Calls a method of a connection's main file, which is open meanwhile. `call` gives its code, or `None` if there is no such method.
pub(crate) fn call_on_main_file(
    connection: &Connection,
    call: impl FnOnce(File, &ffi::sqlite3_io_methods) -> Option<c_int>,
) -> rusqlite::Result<()> {
    let mut file: File = std::ptr::null_mut();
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
    if code != ffi::SQLITE_OK {
        return failure(code);
    }
    if file.is_null() {
        return failure(ffi::SQLITE_NOTFOUND);
    }
    // SAFETY: SQLite gave the file object of an open database, whose methods are set.
    match unsafe { (*file).pMethods.as_ref() }.and_then(|methods| call(file, methods)) {
        None | Some(ffi::SQLITE_OK) => Ok(()),
        Some(code) => failure(code),
    }
}
