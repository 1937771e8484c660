//! File-level operations on the WAL of any SQLite database: paths, permission checks, checkpoints and syncs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};
use rustix::fs::{Access, AtFlags, CWD, StatxAttributes, StatxFlags, accessat, statx};
use rustix::io::Errno;
use streamcast_sys::{chown_to_parent_owner, ignore_not_found, nofollow_options};

/// Sizes of the WAL file header and of each frame header (sqlite.org/fileformat2.html#walformat).
const HEADER_BYTES: u64 = 32;
const PAGE_HEADER_BYTES: u64 = 24;

/// Path of a database's WAL (`-wal`).
#[must_use]
pub fn wal_path(database: &Path) -> PathBuf {
    with_suffix(database, "-wal")
}

/// Path of a database's WAL index (`-shm`).
#[must_use]
pub(crate) fn wal_index_path(database: &Path) -> PathBuf {
    with_suffix(database, "-shm")
}

fn with_suffix(database: &Path, suffix: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Fails if the database file is missing or empty while a used WAL exists. SQLite would create a new database and
/// delete that WAL, with the last commits in it.
pub(crate) fn check_not_missing(database: &Path) -> rusqlite::Result<()> {
    let wal = wal_path(database);
    let exists = database.metadata().map_or_else(|error| error.kind() != io::ErrorKind::NotFound, |it| it.len() > 0);
    if exists {
        return Ok(());
    }
    let message = match is_written(&wal) {
        Ok(false) => return Ok(()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => return Ok(()),
        Ok(true) => format!(
            "the database is missing or empty, but its WAL exists; restore the \
             database or, only if it is lost, delete {}",
            wal.display()
        ),
        Err(error) => format!("the database is missing or empty, and {} is unreadable: {error}", wal.display()),
    };
    Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CANTOPEN), Some(message)))
}

fn is_written(wal: &Path) -> io::Result<bool> {
    let mut magic = [0; 4];
    if wal.metadata()?.is_file() {
        File::open(wal)?.read_exact_at(&mut magic, 0)?;
    }
    Ok(magic != [0; 4])
}

/// Checks that a database, its WAL and its WAL index are writable. SQLite would silently open them read-only and fail
/// every commit.
///
/// # Errors
/// Returns the first file that is not writable, and the reason.
pub(crate) fn check_database_writable(database: &Path) -> Result<(), (PathBuf, io::Error)> {
    for path in [database.to_owned(), wal_path(database), wal_index_path(database)] {
        // Do not open the file: closing it would release SQLite's POSIX locks. SQLite reports all other problems.
        if accessat(CWD, &path, Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS) {
            return Err((path, Errno::ACCESS.into()));
        }
        // Detect immutable and append-only files with `statx`. `accessat` is not enough: it reports an append-only file
        // as writable, and its `EPERM` may come from a seccomp filter.
        let read_only_attributes = StatxAttributes::IMMUTABLE | StatxAttributes::APPEND;
        if statx(CWD, &path, AtFlags::empty(), StatxFlags::empty())
            .is_ok_and(|it| it.stx_attributes.intersects(read_only_attributes))
        {
            return Err((
                path,
                io::Error::new(io::ErrorKind::PermissionDenied, "it is immutable or append-only (chattr)"),
            ));
        }
    }
    Ok(())
}

/// Gives a database, its WAL and its WAL index the owner of their directory. SQLite sets the WAL's owner only when it
/// creates the WAL.
pub fn chown_database_to_parent(database: &Path) {
    [database, &wal_path(database), &wal_index_path(database)].into_iter().for_each(chown_to_parent_owner);
}

/// Sets whether closing the connection leaves the WAL untouched. By default, the last connection to close runs a
/// checkpoint.
///
/// # Errors
/// Fails if SQLite rejects the setting.
pub fn keep_wal_on_close(connection: &Connection, keep: bool) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keep).map(drop)
}

/// Runs a checkpoint in `mode` (`PASSIVE`, `RESTART` or `TRUNCATE`), waiting at most `timeout` for other connections.
/// Returns false if another connection blocked it.
///
/// # Errors
/// Fails if SQLite fails.
pub fn checkpoint_with_timeout(connection: &Connection, mode: &str, timeout: Duration) -> rusqlite::Result<bool> {
    let previous_ms: u32 = connection.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
    connection.busy_timeout(timeout)?;
    let is_busy = connection.query_row(&format!("PRAGMA wal_checkpoint({mode})"), [], |row| row.get::<_, bool>(0));
    connection.busy_timeout(Duration::from_millis(previous_ms.into()))?;
    Ok(!is_busy?)
}

/// A sync of a WAL file failed, so its contents may not be durable.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[error("cannot sync WAL {}: {source}", .wal.display())]
#[diagnostic(code(wal_sync_failed), help("Check the disk for errors, then restart the broker."))]
pub struct WalSyncError {
    /// Path of the WAL.
    pub wal: PathBuf,
    /// Error from the operating system.
    pub source: io::Error,
}

/// Syncs the WAL of `database`, if it exists. SQLite syncs the WAL on commit but not after truncating it.
///
/// # Errors
/// Fails if the WAL cannot be opened or synced.
pub fn sync_wal(database: &Path) -> Result<(), WalSyncError> {
    let wal = wal_path(database);
    ignore_not_found(nofollow_options().read(true).open(&wal).and_then(|wal| wal.sync_all()))
        .map_err(|source| WalSyncError { wal, source })
}

/// Rewrites the WAL of a newly opened `database` in place and syncs it. Must precede any commit or checkpoint.
///
/// Frames whose sync failed in the previous process may exist only in the page cache, marked clean. A power loss would
/// then drop every later commit, or leave a partial checkpoint without a WAL to complete it.
///
/// # Errors
/// Fails if the sync fails; the connection then keeps the WAL on close. A failed write, as on a full copy-on-write file
/// system, is only logged.
pub fn rewrite_wal(connection: &Connection, database: &Path) -> Result<(), WalSyncError> {
    match overwrite(connection, database) {
        Ok(wal) => wal.map_or(Ok(()), |wal| wal.sync_all()).map_err(|source| {
            // Ignore a failure to disable the checkpoint on close; the fsync error is the one to report.
            let _ = keep_wal_on_close(connection, true);
            WalSyncError { wal: wal_path(database), source }
        }),
        Err(error) => {
            tracing::warn!(%error, database = %database.display(), "cannot rewrite the WAL after opening the database");
            Ok(())
        }
    }
}

/// Rewrites the WAL's frames in place under the write lock. Returns the file, or `None` if the WAL is empty.
fn overwrite(connection: &Connection, database: &Path) -> Result<Option<File>, Box<dyn std::error::Error>> {
    let pages: i64 = connection.query_row("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1))?;
    let Ok(pages @ 1..) = u64::try_from(pages) else { return Ok(None) };
    let page_bytes: u32 = connection.pragma_query_value(None, "page_size", |row| row.get(0))?;
    let end = HEADER_BYTES + pages * (PAGE_HEADER_BYTES + u64::from(page_bytes));
    let _lock = Transaction::new_unchecked(connection, TransactionBehavior::Immediate)?;
    // Opening the WAL is safe: SQLite holds no POSIX locks on it that closing would release.
    let wal = nofollow_options().read(true).write(true).open(wal_path(database))?;
    let (mut buffer, mut offset) = (vec![0; 256 << 10], 0);
    while offset < end
        && let length @ 1.. = wal.read_at(&mut buffer, offset)?
    {
        wal.write_all_at(&buffer[..length], offset)?;
        offset += length as u64;
    }
    Ok(Some(wal))
}
