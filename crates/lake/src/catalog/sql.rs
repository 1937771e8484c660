//! The catalog's file: how it is opened, its tables and their versions.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _};
use streamcast_journal::vfs::{hand_over_database, keep_log_at_close, open_database, write_log_again};

use super::error::CatalogError;
use super::purges;

/// The catalog's file below the data root.
pub const CATALOG_FILE: &str = "lake.db";

/// How long a statement waits for another process.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// `scul` in ASCII.
const APPLICATION_ID: i32 = 0x7363_756c;

/// The steps from an empty file to the current format; format `n` is what the first `n` steps make.
const FORMATS: [&str; 3] = [
    "
    CREATE TABLE meta (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        writer_epoch INTEGER NOT NULL
    ) STRICT;
    INSERT INTO meta VALUES (1, 0);
    CREATE TABLE logs (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        stream TEXT NOT NULL,
        name TEXT NOT NULL,
        location TEXT NOT NULL,
        start_offset INTEGER NOT NULL,
        sealed_end INTEGER NOT NULL,
        published_end INTEGER NOT NULL,
        created_us INTEGER NOT NULL,
        UNIQUE (stream, name)
    ) STRICT;
    CREATE TABLE files (
        log INTEGER NOT NULL REFERENCES logs(id),
        start_offset INTEGER NOT NULL,
        end_offset INTEGER NOT NULL,
        row_count INTEGER NOT NULL,
        size_bytes INTEGER NOT NULL,
        min_ts_us INTEGER NOT NULL,
        max_ts_us INTEGER NOT NULL,
        uri TEXT NOT NULL,
        path TEXT,
        local INTEGER NOT NULL,
        published INTEGER NOT NULL,
        tier TEXT NOT NULL,
        created_us INTEGER NOT NULL,
        description TEXT,
        PRIMARY KEY (log, start_offset)
    ) STRICT;
    CREATE TABLE intents (
        path TEXT PRIMARY KEY,
        log INTEGER NOT NULL REFERENCES logs(id),
        tier TEXT NOT NULL,
        start_offset INTEGER NOT NULL,
        end_offset INTEGER NOT NULL,
        description TEXT,
        created_us INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE trash (
        uri TEXT PRIMARY KEY,
        log INTEGER NOT NULL,
        due_us INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
",
    purges::TABLES,
    "ALTER TABLE logs ADD COLUMN stream_id TEXT;",
];

/// Opens the catalog and brings it to the current format. The data root's lock keeps other processes away.
pub(super) fn open(path: &Path) -> Result<Connection, CatalogError> {
    let fail = |action| move |source| CatalogError::Sql { action, path: path.to_owned(), source };
    let connection = open_database(path).map_err(fail("open the file"))?;
    hand_over_database(path);
    // A file that is refused does not get the log, which belongs to the one that is put back.
    keep_log_at_close(&connection, true).map_err(fail("open the file"))?;
    let number = |pragma| {
        connection.pragma_query_value(None, pragma, |row| row.get::<_, i32>(0)).map_err(fail("read the format"))
    };
    let (application_id, format) = (number("application_id")?, number("user_version")?);
    let empty = connection
        .query_row("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(()))
        .optional()
        .map_err(fail("read the tables"))?
        .is_none();
    if application_id == APPLICATION_ID && format > FORMATS.len() as i32 {
        return Err(CatalogError::Later { path: path.to_owned(), found: format, known: FORMATS.len() });
    }
    if application_id != APPLICATION_ID && !(empty && format == 0) {
        return Err(CatalogError::Foreign { path: path.to_owned(), application_id, format });
    }
    keep_log_at_close(&connection, false).map_err(fail("choose settings"))?;
    configure(&connection).map_err(fail("choose settings"))?;
    write_log_again(&connection, path)?;
    if let Err(error) = connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())) {
        tracing::warn!(%error, catalog = %path.display(), "the write-ahead log cannot be moved into the catalog yet");
    }
    for (step, tables) in FORMATS.iter().enumerate().skip(format.max(0) as usize) {
        let next = step + 1;
        let sql = format!(
            "BEGIN IMMEDIATE; {tables} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {next}; COMMIT"
        );
        connection.execute_batch(&sql).map_err(fail("bring the tables to the current format"))?;
    }
    Ok(connection)
}

/// A transaction that changes nothing, and overwrites what a failed COMMIT has left in the write-ahead log: this pragma writes its
/// page whatever it was.
pub(super) fn void(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "user_version", FORMATS.len() as i32)
}

fn configure(connection: &Connection) -> rusqlite::Result<()> {
    // As in the journal: statements are made once and not for every call.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    // What is known of the values in a file goes with the file.
    connection.pragma_update_and_check(None, "secure_delete", true, |_| Ok(()))?;
    connection.pragma_update(None, "temp_store", "MEMORY")?;
    connection.pragma_update(None, "foreign_keys", false)?;
    connection.set_prepared_statement_cache_capacity(64);
    Ok(())
}
