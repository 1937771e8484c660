//! Opens and configures the catalog database and migrates its schema.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _};
use streamcast_journal::{chown_database_to_parent, keep_wal_on_close, open_sqlite_database, rewrite_wal};

use super::error::CatalogError;
use super::{claims, purges};

/// File name of the catalog database in the data root.
pub const CATALOG_FILE: &str = "lake.db";

/// SQLite busy timeout for locks held by another process.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// SQLite application id of the catalog: `scul` in ASCII.
const APPLICATION_ID: i32 = 0x7363_756c;

/// Schema migrations. Format version `n` is the result of applying the first `n` to an empty database.
const MIGRATIONS: [&str; 4] = [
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
    claims::TABLES,
];

/// Opens the catalog database and migrates it to the current format. The caller holds the data root lock.
pub(super) fn open(path: &Path) -> Result<Connection, CatalogError> {
    let fail = |action| move |source| CatalogError::from_sqlite(action, path, source);
    let connection = open_sqlite_database(path).map_err(fail("open the database"))?;
    chown_database_to_parent(path);
    // Do not checkpoint the WAL into a database that fails validation: the WAL belongs to the file the operator will
    // restore.
    keep_wal_on_close(&connection, true).map_err(fail("open the database"))?;
    let number = |pragma| {
        connection.pragma_query_value(None, pragma, |row| row.get::<_, i32>(0)).map_err(fail("read the format version"))
    };
    let (application_id, format) = (number("application_id")?, number("user_version")?);
    let empty = connection
        .query_row("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(()))
        .optional()
        .map_err(fail("read the schema"))?
        .is_none();
    if application_id == APPLICATION_ID && format > MIGRATIONS.len() as i32 {
        return Err(CatalogError::UnsupportedFormat { path: path.to_owned(), found: format, known: MIGRATIONS.len() });
    }
    if application_id != APPLICATION_ID && !(empty && format == 0) {
        return Err(CatalogError::NotACatalog { path: path.to_owned(), application_id, format });
    }
    keep_wal_on_close(&connection, false).map_err(fail("set pragmas"))?;
    configure(&connection).map_err(fail("set pragmas"))?;
    rewrite_wal(&connection, path)?;
    if let Err(error) = connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())) {
        tracing::warn!(%error, catalog = %path.display(), "cannot checkpoint the catalog's WAL");
    }
    for (step, tables) in MIGRATIONS.iter().enumerate().skip(format.max(0) as usize) {
        let next = step + 1;
        let sql = format!(
            "BEGIN IMMEDIATE; {tables} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {next}; COMMIT"
        );
        connection.execute_batch(&sql).map_err(fail("migrate the schema"))?;
    }
    Ok(connection)
}

/// Commits a no-op transaction to overwrite the WAL frames of a failed COMMIT. Setting `user_version` writes its page
/// even if the value is unchanged.
pub(super) fn commit_noop(connection: &Connection) -> rusqlite::Result<()> {
    connection.pragma_update(None, "user_version", MIGRATIONS.len() as i32)
}

fn configure(connection: &Connection) -> rusqlite::Result<()> {
    // The query planner stability guarantee stops SQLite from re-preparing statements when bound values change.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    // Make SQLite zero deleted rows on disk: the catalog stores per-column minimum and maximum values, which may come
    // from erased rows.
    connection.pragma_update_and_check(None, "secure_delete", true, |_| Ok(()))?;
    connection.pragma_update(None, "temp_store", "MEMORY")?;
    connection.pragma_update(None, "foreign_keys", false)?;
    connection.set_prepared_statement_cache_capacity(64);
    Ok(())
}
