//! The journal's main file as its readers read it: where pages follow each other, many with one call.
//!
//! SQLite asks for a page at a time, and the calls are a third of what a replay costs. What is read ahead is good for one transaction:
//! while that holds its lock, the only pages that change in the file are those that it takes from the write-ahead log.

use std::ffi::{CStr, c_int, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

use crate::vfs::layer;
use crate::vfs::layer::Kind;

/// The file system's name for [`rusqlite::Connection::open_with_flags_and_vfs`].
const NAME: &CStr = c"streamcast-reader";

/// Most bytes that one call reads. SQLite's own layer takes less than 128 KiB at once.
const PIECE_BYTES: usize = 64 << 10;

/// Pages that lie no further apart than this follow each other; a run of them is read ahead once it is as long.
const NEAR_BYTES: usize = 16 << 10;

static MAIN: Kind<Ahead> =
    Kind::new(|theirs| ffi::sqlite3_io_methods { xRead: Some(read), xShmLock: Some(lock), ..theirs });

/// What a transaction has read ahead.
#[derive(Default)]
struct Ahead {
    /// Whether there is a transaction.
    is_locked: bool,
    /// Its first `good_bytes` are those of the file from `at` on.
    piece: Vec<u8>,
    good_bytes: usize,
    at: i64,
    /// Where the last page was, and how much was asked for since one lay far from the one before.
    last_at: i64,
    run_bytes: usize,
}

impl Ahead {
    /// Fills `page` with the bytes from `at` on. No more is read ahead than the run has had, so at most half is read in vain.
    fn read(&mut self, page: &mut [u8], at: i64, mut read: impl FnMut(&mut [u8], i64) -> c_int) -> c_int {
        let is_near = at.abs_diff(std::mem::replace(&mut self.last_at, at)) <= NEAR_BYTES as u64;
        self.run_bytes = page.len() + if is_near { self.run_bytes.min(PIECE_BYTES) } else { 0 };
        let kept = usize::try_from(at - self.at).ok().and_then(|from| self.piece[..self.good_bytes].get(from..));
        if let Some(kept) = kept.and_then(|kept| kept.get(..page.len())) {
            page.copy_from_slice(kept);
            return ffi::SQLITE_OK;
        }
        let bytes = self.run_bytes.min(PIECE_BYTES);
        let is_behind = self.good_bytes > 0 && is_near && at < self.at;
        if !self.is_locked || is_behind || bytes <= NEAR_BYTES.max(page.len()) {
            return read(page, at);
        }
        self.piece.resize(PIECE_BYTES, 0);
        if read(&mut self.piece[..bytes], at) != ffi::SQLITE_OK {
            // The file ends before, or cannot be read somewhere: that need not concern this page.
            (self.good_bytes, self.run_bytes) = (0, 0);
            return read(page, at);
        }
        (self.at, self.good_bytes) = (at, bytes);
        page.copy_from_slice(&self.piece[..page.len()]);
        ffi::SQLITE_OK
    }
}

/// The name to open a reader's connection with; `None` where SQLite has no file system to build on.
pub(super) fn vfs() -> Option<&'static CStr> {
    static REGISTERED: OnceLock<Option<&CStr>> = OnceLock::new();
    *REGISTERED.get_or_init(|| layer::register(NAME, opened))
}

/// Has a main file go through this module.
///
/// # Safety
/// As [`Kind::take`].
unsafe fn opened(file: *mut ffi::sqlite3_file, _: ffi::sqlite3_filename, flags: c_int) {
    if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
        // SAFETY: the caller says so.
        unsafe { MAIN.take(file) };
    }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, data: *mut c_void, count: c_int, at: i64) -> c_int {
    // SAFETY: SQLite calls this for files that `opened` has taken.
    let Some((calls, ahead)) = (unsafe { MAIN.parts(file) }) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite has room for `count` bytes there.
    let page = unsafe { std::slice::from_raw_parts_mut(data.cast::<u8>(), count.max(0) as usize) };
    // SAFETY: the file is open, and there is room for as many bytes as are asked for.
    ahead.read(page, at, |into, at| unsafe { (calls.read)(file, into.as_mut_ptr().cast(), into.len() as c_int, at) })
}

/// A transaction begins with a shared lock in the index of the write-ahead log, and ends with giving it back.
unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, first: c_int, count: c_int, how: c_int) -> c_int {
    // SAFETY: as in `read`.
    let Some((calls, ahead)) = (unsafe { MAIN.parts(file) }) else { return ffi::SQLITE_IOERR_SHMLOCK };
    // SAFETY: the arguments are passed on as they came.
    let code = unsafe { (calls.lock)(file, first, count, how) };
    ahead.is_locked = code == ffi::SQLITE_OK && how == ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
    (ahead.good_bytes, ahead.run_bytes) = (0, 0);
    code
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::settings::JournalSettings;
    use crate::sql;

    const PAGE_BYTES: usize = 4096;

    /// Reads pages of a file of 200, checks them, and tells the calls and the pages that this took.
    fn cost(pages: impl IntoIterator<Item = usize>) -> (usize, usize) {
        let file: Vec<u8> = (0..200).flat_map(|page| [page; PAGE_BYTES]).collect();
        let (mut ahead, mut cost) = (Ahead { is_locked: true, ..Ahead::default() }, (0, 0));
        for number in pages {
            let mut page = [0xff; PAGE_BYTES];
            let code = ahead.read(&mut page, (number * PAGE_BYTES) as i64, |into, at| {
                cost = (cost.0 + 1, cost.1 + into.len() / PAGE_BYTES);
                into.fill(0xfe);
                let there = file[at as usize..].get(..into.len());
                there.map(|there| into.copy_from_slice(there)).map_or(ffi::SQLITE_IOERR_SHORT_READ, |()| ffi::SQLITE_OK)
            });
            assert!(code == ffi::SQLITE_OK && page == [number as u8; PAGE_BYTES], "page {number}");
        }
        cost
    }

    #[test]
    fn pages_in_a_row_take_few_calls_and_scattered_ones_no_more_bytes() {
        assert!(cost(0..160).0 <= 16);
        assert_eq!(cost((0..160).filter(|page| page % 20 < 3)), (24, 24));
    }

    proptest! {
        #[test]
        fn any_pages_are_those_of_the_file(steps in prop::collection::vec(prop_oneof![9 => 1_usize..3, 1 => 0_usize..200], 0..300)) {
            cost(steps.iter().scan(0, |page, step| Some(std::mem::replace(page, (*page + step) % 200))));
        }
    }

    #[test]
    fn each_transaction_sees_its_own_moment_while_the_file_is_written_over() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal.db");
        let writer = sql::open_writer(&path, &JournalSettings::default()).unwrap();
        writer.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
        let write = |round: u8| {
            let body = char::from(b'a' + round).to_string().repeat(3_000);
            for id in 0..100 {
                let sql = "INSERT INTO t VALUES (?1, ?2) ON CONFLICT DO UPDATE SET body = ?2";
                writer.execute(sql, (id, &body)).unwrap();
            }
            writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
        };
        write(0);
        let reader = sql::open_reader(&path).unwrap();
        // Each begins where the one before has left off, in what that has read ahead.
        for round in 0..9 {
            let mut statement = reader.prepare("SELECT body FROM t WHERE id >= ?1 ORDER BY id LIMIT 10").unwrap();
            let bodies = statement.query_map([round * 10], |row| row.get::<_, String>(0)).unwrap();
            for (number, body) in bodies.enumerate() {
                assert!(body.unwrap().bytes().all(|byte| byte == b'a' + round), "round {round}, row {number}");
                if number == 7 {
                    write(round + 1);
                }
            }
            writer.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        }
    }
}
