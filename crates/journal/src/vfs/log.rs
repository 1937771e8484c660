//! The write-ahead log of an SQLite database.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};
use rustix::fs::{Access, AtFlags, CWD, StatxAttributes, StatxFlags, accessat, statx};
use rustix::io::Errno;
use streamcast_sys::disk::owner::{hand_over, no_link};
use streamcast_sys::disk::unless_gone;

/// What a log has before its first page, and before each (sqlite.org/fileformat2.html#walformat).
const HEADER_BYTES: u64 = 32;
const PAGE_HEADER_BYTES: u64 = 24;

/// The write-ahead log of a database.
#[must_use]
pub fn log_of(database: &Path) -> PathBuf {
    beside(database, "-wal")
}

/// The index of that log.
#[must_use]
pub fn index_of(database: &Path) -> PathBuf {
    beside(database, "-shm")
}

fn beside(database: &Path, ending: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(ending);
    path.into()
}

/// Refuses to make a database beside a log that has been written to: SQLite would delete that, with the last commits of the one that
/// is missing.
pub(crate) fn check_not_missing(database: &Path) -> rusqlite::Result<()> {
    let log = log_of(database);
    let is_there = database.metadata().map_or_else(|error| error.kind() != io::ErrorKind::NotFound, |it| it.len() > 0);
    if is_there {
        return Ok(());
    }
    let why = match is_written(&log) {
        Ok(false) => return Ok(()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => return Ok(()),
        Ok(true) => format!(
            "it is missing or empty, and its write-ahead log is there; put it back. Only if it is lost, delete {}",
            log.display()
        ),
        Err(error) => format!("it is missing or empty; cannot read {}: {error}", log.display()),
    };
    Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CANTOPEN), Some(why)))
}

fn is_written(log: &Path) -> io::Result<bool> {
    let mut magic = [0; 4];
    if log.metadata()?.is_file() {
        File::open(log)?.read_exact_at(&mut magic, 0)?;
    }
    Ok(magic != [0; 4])
}

/// SQLite opens for reading what it may not write, without a word: only the commits would fail, all of them. The error has the file
/// of the `database` that is so.
pub fn check_writable(database: &Path) -> Result<(), (PathBuf, io::Error)> {
    for path in [database.to_owned(), log_of(database), index_of(database)] {
        // Not opened: closing it would drop SQLite's locks. Whatever else is wrong, SQLite tells.
        if accessat(CWD, &path, Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS) {
            return Err((path, Errno::ACCESS.into()));
        }
        // Asked for by themselves: `accessat` lets an append-only file pass, and its EPERM may be that of a filter of system calls.
        let fixed = StatxAttributes::IMMUTABLE | StatxAttributes::APPEND;
        if statx(CWD, &path, AtFlags::empty(), StatxFlags::empty()).is_ok_and(|it| it.stx_attributes.intersects(fixed))
        {
            return Err((
                path,
                io::Error::new(io::ErrorKind::PermissionDenied, "it is immutable or append-only (chattr)"),
            ));
        }
    }
    Ok(())
}

/// [Hands over](hand_over) a database with its log, to which SQLite gives the owner that the file had when the log was made.
pub fn hand_over_database(database: &Path) {
    [database, &log_of(database), &index_of(database)].into_iter().for_each(hand_over);
}

/// Whether closing the connection leaves the log as it is. Otherwise the last one to be closed moves it into the file.
pub fn keep_log_at_close(connection: &Connection, keeps: bool) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keeps).map(drop)
}

/// A checkpoint, `PASSIVE`, `RESTART` or `TRUNCATE`, that waits for others no longer than `patience`. False if one was in the way.
///
/// # Errors
/// When SQLite refuses.
pub fn checkpoint_within(connection: &Connection, how: &str, patience: Duration) -> rusqlite::Result<bool> {
    let usual_ms: u32 = connection.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
    connection.busy_timeout(patience)?;
    let is_busy = connection.query_row(&format!("PRAGMA wal_checkpoint({how})"), [], |row| row.get::<_, bool>(0));
    connection.busy_timeout(Duration::from_millis(usual_ms.into()))?;
    Ok(!is_busy?)
}

/// What is in a write-ahead log, or that nothing is, cannot be made sure of.
#[derive(Debug, thiserror::Error)]
#[error("cannot sync the write-ahead log {}: {source}; look at the disk", .log.display())]
pub struct Unsynced {
    /// The log's file.
    pub log: PathBuf,
    /// What the system said.
    pub source: io::Error,
}

/// Syncs the log of a `database`, if it has one. SQLite does so for a commit, and not when it has cut the log off.
///
/// # Errors
/// When the disk refuses.
pub fn sync_log(database: &Path) -> Result<(), Unsynced> {
    let log = log_of(database);
    unless_gone(no_link().read(true).open(&log).and_then(|log| log.sync_all()))
        .map_err(|source| Unsynced { log, source })
}

/// Writes what is in the log of a `database` that was just opened over itself, and syncs it. Pages whose sync failed in the last
/// process may be in memory alone, where they count as written. A loss of power would take along all that is committed behind them,
/// or leave the file with some of them and no log to complete it. So this comes before any commit or checkpoint.
///
/// # Errors
/// When this sync fails, too; closing the connection leaves the log alone then. That it cannot be written, as on a full disk that
/// copies on write, is only warned of.
pub fn write_log_again(connection: &Connection, database: &Path) -> Result<(), Unsynced> {
    match overwrite(connection, database) {
        Ok(log) => log.map_or(Ok(()), |log| log.sync_all()).map_err(|source| {
            // The error is told in any case.
            let _ = keep_log_at_close(connection, true);
            Unsynced { log: log_of(database), source }
        }),
        Err(error) => {
            tracing::warn!(%error, database = %database.display(), "the write-ahead log cannot be written once more");
            Ok(())
        }
    }
}

/// The log, unless there was nothing in it.
fn overwrite(connection: &Connection, database: &Path) -> Result<Option<File>, Box<dyn std::error::Error>> {
    let pages: i64 = connection.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1))?;
    let Ok(pages @ 1..) = u64::try_from(pages) else { return Ok(None) };
    let page_bytes: u32 = connection.pragma_query_value(None, "page_size", |row| row.get(0))?;
    let end = HEADER_BYTES + pages * (PAGE_HEADER_BYTES + u64::from(page_bytes));
    let _lock = Transaction::new_unchecked(connection, TransactionBehavior::Immediate)?;
    // The log's file carries no locks, which closing it would drop.
    let log = no_link().read(true).write(true).open(log_of(database))?;
    let (mut piece, mut at) = (vec![0; 256 << 10], 0);
    while at < end
        && let length @ 1.. = log.read_at(&mut piece, at)?
    {
        log.write_all_at(&piece[..length], at)?;
        at += length as u64;
    }
    Ok(Some(log))
}
