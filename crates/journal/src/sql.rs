//! The journal's file: how it is opened, its tables and their versions.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};

use super::error::JournalError;
use super::settings::JournalSettings;
use super::store::VOID;
use super::{ahead, by_pieces, change, checksum, erase, receipts, reserve, together};
use crate::vfs::layer::connect;
use crate::vfs::{Unsynced, check_writable, checkpoint_within, keep_log_at_close, log_of, write_log_again};

/// The journal's file below the data root.
pub const JOURNAL_FILE: &str = "journal.db";

/// `scuj` in ASCII: tells a journal from any other SQLite file.
const APPLICATION_ID: i32 = 0x7363_756a;

/// The steps from an empty file to the current format; format `n` is what the first `n` steps make.
const FORMATS: [&str; 7] = [
    "
    CREATE TABLE streams (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        name TEXT NOT NULL UNIQUE,
        stream_id TEXT NOT NULL UNIQUE,
        schema TEXT NOT NULL,
        sort_by TEXT NOT NULL,
        exactly_once INTEGER NOT NULL,
        first_offset INTEGER NOT NULL,
        floor INTEGER,
        end_offset INTEGER NOT NULL,
        last_ts_us INTEGER,
        created_us INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE marks (
        stream INTEGER NOT NULL REFERENCES streams(id),
        publisher TEXT NOT NULL,
        last_seq INTEGER NOT NULL,
        last_offset INTEGER NOT NULL,
        PRIMARY KEY (stream, publisher)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE skipped (
        stream INTEGER NOT NULL REFERENCES streams(id),
        first_offset INTEGER NOT NULL,
        end_offset INTEGER NOT NULL,
        PRIMARY KEY (stream, first_offset)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE voided (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        commits INTEGER NOT NULL
    ) STRICT;
    INSERT INTO voided VALUES (1, 0);
",
    "
    ALTER TABLE streams ADD COLUMN log TEXT;
",
    receipts::TABLES,
    erase::TABLES,
    change::TABLES,
    CHECKSUMS,
    "
    ALTER TABLE marks ADD COLUMN run INTEGER NOT NULL DEFAULT 0;
",
];

/// From this format on the streams and their ends are read as in the current one.
const FIRST_READABLE: i32 = 2;

/// Stands for the step that depends on which streams there are.
const CHECKSUMS: &str = "a column in each table of batches";

/// Creates the table of a stream's batches.
pub(super) fn create_batches(stream: u32) -> String {
    format!(
        "CREATE TABLE batches_{stream} (
            first_offset INTEGER PRIMARY KEY,
            count INTEGER NOT NULL,
            ts_us INTEGER NOT NULL,
            stamps TEXT,
            body TEXT NOT NULL,
            checksum BLOB
        ) STRICT"
    )
}

/// Opens the journal for writing. What a crash left in its log stays there, also when the connection is closed, until [`settle`]. So
/// does an earlier format: a commit to an older copy that is refused would stay in the log, and damage the file that is put back.
pub(super) fn open_writer(path: &Path, settings: &JournalSettings) -> Result<Connection, JournalError> {
    let fail = |action| move |source| JournalError::Sql { action, path: path.to_owned(), source };
    check_writable(path).map_err(|(path, source)| JournalError::Io { action: "write", path, source })?;
    let connection = connect_writer(path, OpenFlags::default()).map_err(fail("open the file"))?;
    keep_log_at_close(&connection, true).map_err(fail("open the file"))?;
    let version = check_owner(&connection, path)?;
    configure_writer(&connection, settings).map_err(fail("choose settings"))?;
    let unsynced =
        |Unsynced { log, source }| JournalError::Io { action: "sync the write-ahead log", path: log, source };
    write_log_again(&connection, path).map_err(unsynced)?;
    if version < FIRST_READABLE {
        upgrade(&connection, path)?;
    }
    Ok(connection)
}

/// Makes ready for commits a journal that was opened and found good: it has the current format then, and if possible an empty log.
pub(super) fn settle(connection: &Connection, path: &Path, settings: &JournalSettings) -> Result<(), JournalError> {
    upgrade(connection, path)?;
    let fail = |source| JournalError::Sql { action: "choose settings", path: path.to_owned(), source };
    keep_log_at_close(connection, false).map_err(fail)?;
    if let Err(error) = forget_statistics(connection) {
        tracing::warn!(%error, journal = %path.display(), "what ANALYZE has left in the journal cannot be deleted yet");
    }
    if let Err(error) = empty_log(connection, path, settings) {
        tracing::warn!(%error, journal = %path.display(), "the write-ahead log cannot be moved into the journal yet");
    }
    if let Err(error) = reserve::extend_index(connection, path, settings.wal_reserve_bytes) {
        tracing::warn!(%error, "no room for the whole index of the write-ahead log; commits fail when it is used up");
    }
    Ok(())
}

/// After somebody's ANALYZE has found few batches in a table, SQLite reads all of them for any one, however many they have become.
fn forget_statistics(connection: &Connection) -> rusqlite::Result<()> {
    if !has_table(connection, "sqlite_stat1")? {
        return Ok(());
    }
    // This connection has read them already, and keeps them until it reads the schema again.
    connection.execute_batch("DROP TABLE sqlite_stat1; PRAGMA writable_schema = RESET")
}

/// Moves the log into the file before the writer starts. Where the disk has no room for another, the log keeps its own: the last commits
/// of a full disk depend on that, and so does the deletion that makes room. Another process may be in the way.
pub(super) fn empty_log(connection: &Connection, path: &Path, settings: &JournalSettings) -> rusqlite::Result<()> {
    // Nothing depends on it that would be worth waiting for a reader.
    let checkpoint = |how| checkpoint_within(connection, how, Duration::ZERO);
    // One that has grown far beyond its length may be what fills the disk.
    let is_grown = std::fs::metadata(log_of(path)).is_ok_and(|log| log.len() > 2 * settings.wal_reserve_bytes);
    if !is_grown && reserve::require_room(path, settings.wal_reserve_bytes).is_err() {
        // Its pages stay valid until the next commit. After a failed sync the disk has only the older ones, which a crash would put
        // over the newer ones in the file.
        if !checkpoint("RESTART")? || connection.execute(VOID, []).is_ok() {
            return Ok(());
        }
    }
    checkpoint("TRUNCATE").map(drop)
}

/// Opens the journal for writing once more, after an error that the first connection may not have survived.
pub(super) fn reopen_writer(path: &Path, settings: &JournalSettings) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
    let connection = connect_writer(path, flags)?;
    configure_writer(&connection, settings)?;
    Ok(connection)
}

/// The pages of a transaction go to the log together.
fn connect_writer(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    connect(path, flags, together::vfs())
}

/// Whether there is a table for the rows of the stream with this number. There is one until the stream is deleted.
pub(super) fn has_batches(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    has_table(connection, &format!("batches_{stream}"))
}

fn has_table(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    let found = connection.query_row("SELECT 1 FROM sqlite_schema WHERE name = ?1", [name], |_| Ok(()));
    Ok(found.optional()?.is_some())
}

/// Opens the journal for reading.
pub(super) fn open_reader(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = connect(path, flags, ahead::vfs())?;
    keep_plans(&connection)?;
    connection.busy_timeout(Duration::from_secs(2))?;
    connection.pragma_update(None, "query_only", true)?;
    Ok(connection)
}

/// Opens the journal for moving its log into the file.
pub(super) fn open_checkpointer(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = connect(path, flags, by_pieces::vfs())?;
    connection.busy_timeout(Duration::ZERO)?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    connection.pragma_update(None, "wal_autocheckpoint", 0)?;
    // The writer alone decides what becomes of the log at the end.
    keep_log_at_close(&connection, true)?;
    Ok(connection)
}

/// The format of a file that is ours, or empty.
fn check_owner(connection: &Connection, path: &Path) -> Result<i32, JournalError> {
    let fail = |source| JournalError::Sql { action: "read the format", path: path.to_owned(), source };
    let number = |pragma| connection.pragma_query_value(None, pragma, |row| row.get::<_, i32>(0)).map_err(fail);
    let (found, version) = (number("application_id")?, number("user_version")?);
    if version > FORMATS.len() as i32 && found == APPLICATION_ID {
        return Err(JournalError::Newer { path: path.to_owned(), found: version, known: FORMATS.len() as i32 });
    }
    let empty =
        connection.query_row("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(())).optional().map_err(fail)?.is_none();
    if found == APPLICATION_ID || (empty && version == 0) {
        Ok(version)
    } else {
        Err(JournalError::Foreign { path: path.to_owned(), found })
    }
}

/// Without this a statement whose plan might depend on what is bound to it is made anew for every call, which takes ten times as
/// long as to carry it out.
fn keep_plans(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map(drop)
}

fn configure_writer(connection: &Connection, settings: &JournalSettings) -> rusqlite::Result<()> {
    keep_plans(connection)?;
    connection.busy_timeout(Duration::from_millis(settings.busy_timeout_ms))?;
    // Takes effect on a new file only.
    connection.pragma_update(None, "page_size", settings.page_size_bytes)?;
    connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
    // Each transaction ends with a sync, before anybody is told of it; `together` relies on it, too.
    connection.pragma_update(None, "synchronous", "FULL")?;
    // The checkpointer decides when; a commit never pays for one unasked.
    connection.pragma_update(None, "wal_autocheckpoint", 0)?;
    // The log keeps its length, so commits overwrite instead of extending.
    connection.pragma_update_and_check(None, "journal_size_limit", -1, |_| Ok(()))?;
    connection.pragma_update(None, "cache_size", -((settings.cache_bytes / 1024).max(64) as i64))?;
    // What is deleted within a page that is written anyway is overwritten with zeros there.
    connection.pragma_update_and_check(None, "secure_delete", "FAST", |_| Ok(()))?;
    // What a statement needs to be undone would go to a file in /tmp: there may be none, and erased rows are not to leave the data root.
    connection.pragma_update(None, "temp_store", "MEMORY")?;
    // References are documentation for people; the writer keeps them true.
    connection.pragma_update(None, "foreign_keys", false)?;
    Ok(())
}

fn upgrade(connection: &Connection, path: &Path) -> Result<(), JournalError> {
    let fail =
        |source| JournalError::Sql { action: "bring the tables to the current format", path: path.to_owned(), source };
    let version = connection.pragma_query_value(None, "user_version", |row| row.get::<_, i32>(0)).map_err(fail)?;
    if (1..FORMATS.len() as i32).contains(&version) {
        let (from, to) = (version, FORMATS.len());
        tracing::warn!(journal = %path.display(), from, to, "the format is raised; earlier versions cannot open the journal then");
    }
    for (step, tables) in FORMATS.iter().enumerate().skip(version.max(0) as usize) {
        let next = step + 1;
        let tables = if *tables == CHECKSUMS { &checksum::upgrade(connection).map_err(fail)? } else { *tables };
        connection
            .execute_batch(&format!(
                "BEGIN IMMEDIATE; {tables} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {next}; COMMIT"
            ))
            .map_err(fail)?;
    }
    Ok(())
}
