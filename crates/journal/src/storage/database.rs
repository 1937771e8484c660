//! The journal's SQLite database: opening and configuring connections, the schema, and format migrations.

use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};

use super::{checksum, publisher_owners, publisher_state, receipts, views};
use crate::admin::{deletion, erase, registry};
use crate::error::JournalError;
use crate::read::erasures;
use crate::replication::state;
use crate::settings::JournalSettings;
use crate::vfs::shim::connect;
use crate::vfs::{checkpoint_io, read_ahead, wal_coalescing};
use crate::wal::file::{
    WalSyncError, check_database_writable, checkpoint_with_timeout, keep_wal_on_close, rewrite_wal, wal_path,
};
use crate::wal::preallocation;
use crate::writer::store::VOID_COMMIT_SQL;

/// Name of the journal's database file in the data root.
pub const JOURNAL_FILE: &str = "journal.db";

/// SQLite application id of a journal: `scuj` in ASCII.
const APPLICATION_ID: i32 = 0x7363_756a;

/// Schema migrations. Format `n` is the result of applying the first `n` to an empty database. Those after format 12 may
/// only add tables and columns, so that a [failed upgrade](super::rollback) can undo them.
const MIGRATIONS: [&str; 15] = [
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
    deletion::TABLES,
    CHECKSUM_MIGRATION,
    "
    ALTER TABLE marks ADD COLUMN run INTEGER NOT NULL DEFAULT 0;
",
    publisher_state::TABLES,
    erasures::TABLES,
    registry::TABLES,
    state::TABLES,
    publisher_owners::MIGRATION,
    "
    ALTER TABLE streams ADD COLUMN unique_key TEXT;
    ALTER TABLE streams ADD COLUMN is_stable INTEGER NOT NULL DEFAULT 0;
    CREATE TABLE unique_keys (
        stream INTEGER NOT NULL,
        end_offset INTEGER NOT NULL,
        ts_us INTEGER NOT NULL,
        keys BLOB NOT NULL,
        UNIQUE (stream, end_offset)
    ) STRICT;
    CREATE TABLE loads (
        stream INTEGER NOT NULL,
        first_offset INTEGER NOT NULL,
        record TEXT NOT NULL,
        PRIMARY KEY (stream, first_offset)
    ) STRICT, WITHOUT ROWID;
",
    views::TABLES,
    super::cursors::TABLE,
];

/// Oldest format whose stream records can be read and validated without migrating first.
const MIN_READABLE_FORMAT: i32 = 2;

/// Placeholder for the migration that adds checksums, whose SQL depends on the existing streams.
const CHECKSUM_MIGRATION: &str = "add a checksum column to each batch table";

/// Returns the SQL that creates a stream's batch table.
pub(crate) fn create_batches(stream: u32) -> String {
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

/// Opens the journal for writing. Checkpoints and most migrations are deferred to [`prepare_for_commits`]: if the file
/// is then rejected as an outdated copy, a commit left in its WAL would corrupt the file that replaces it.
pub(crate) fn open_writer(path: &Path, settings: &JournalSettings) -> Result<Connection, JournalError> {
    let fail = |action| move |source| JournalError::sql(action, path, source);
    check_database_writable(path).map_err(|(path, source)| JournalError::Io { action: "write", path, source })?;
    let connection = connect_writer(path, OpenFlags::default()).map_err(fail("open the file"))?;
    keep_wal_on_close(&connection, true).map_err(fail("open the file"))?;
    let version = check_format(&connection, path)?;
    configure_writer(&connection, settings).map_err(fail("configure the connection"))?;
    let unsynced = |WalSyncError { wal, source }| JournalError::Io { action: "sync the WAL", path: wal, source };
    rewrite_wal(&connection, path).map_err(unsynced)?;
    if version < MIN_READABLE_FORMAT {
        upgrade(&connection, path)?;
    }
    Ok(connection)
}

/// Prepares a validated journal for commits: migrates it to the current format and, if possible, empties the WAL.
pub(crate) fn prepare_for_commits(
    connection: &Connection,
    path: &Path,
    settings: &JournalSettings,
) -> Result<(), JournalError> {
    upgrade(connection, path)?;
    let fail = |source| JournalError::sql("configure the connection", path, source);
    keep_wal_on_close(connection, false).map_err(fail)?;
    if let Err(error) = drop_statistics(connection) {
        tracing::warn!(%error, journal = %path.display(), "cannot drop ANALYZE statistics from the journal");
    }
    if let Err(error) = empty_wal(connection, path, settings) {
        tracing::warn!(%error, journal = %path.display(), "cannot checkpoint the WAL at startup");
    }
    if let Err(error) = preallocation::extend_wal_index(connection, path, settings.wal_reserve_bytes) {
        tracing::warn!(%error, "cannot preallocate the WAL index; commits will fail if it cannot grow");
    }
    Ok(())
}

/// Drops statistics left by a manual `ANALYZE`. If a batch table was small at the time, they make SQLite scan it on
/// every lookup.
fn drop_statistics(connection: &Connection) -> rusqlite::Result<()> {
    if !has_table(connection, "sqlite_stat1")? {
        return Ok(());
    }
    // Reload the schema too, or the connection would keep using its cached query planner statistics.
    connection.execute_batch("DROP TABLE sqlite_stat1; PRAGMA writable_schema = RESET")
}

/// Checkpoints the WAL before the writer starts; a reader in another process can prevent this. If the disk has no space
/// for a new WAL, the file keeps its size, because commits on a full disk, including the deletes that free space,
/// depend on it.
pub(crate) fn empty_wal(connection: &Connection, path: &Path, settings: &JournalSettings) -> rusqlite::Result<()> {
    // Emptying the WAL at startup is optional, so the checkpoint does not wait for readers.
    let checkpoint = |mode| checkpoint_with_timeout(connection, mode, Duration::ZERO);
    // Always truncate a WAL that is far above its configured size, since it may be what filled the disk.
    let is_oversized = std::fs::metadata(wal_path(path)).is_ok_and(|log| log.len() > 2 * settings.wal_reserve_bytes);
    if !is_oversized && preallocation::require_free_space(path, settings.wal_reserve_bytes).is_err() {
        // A `RESTART` checkpoint leaves the old WAL frames valid until the next commit, so make a dummy commit to
        // invalidate them. If an fsync had failed, crash recovery could otherwise apply outdated frames over newer
        // database pages.
        if !checkpoint("RESTART")? || connection.execute(VOID_COMMIT_SQL, []).is_ok() {
            return Ok(());
        }
    }
    checkpoint("TRUNCATE").map(drop)
}

/// Opens a new writer connection after an error that may have left the previous connection unusable.
pub(crate) fn reopen_writer(path: &Path, settings: &JournalSettings) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
    let connection = connect_writer(path, flags)?;
    configure_writer(&connection, settings)?;
    Ok(connection)
}

/// Opens a connection through the VFS shim that coalesces WAL writes.
fn connect_writer(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    connect(path, flags, wal_coalescing::vfs())
}

/// Whether the batch table of a stream exists, which it does until the deleted stream is purged.
pub(crate) fn has_batches(connection: &Connection, stream: u32) -> rusqlite::Result<bool> {
    has_table(connection, &format!("batches_{stream}"))
}

pub(crate) fn has_table(connection: &Connection, name: &str) -> rusqlite::Result<bool> {
    let found = connection.query_row("SELECT 1 FROM sqlite_schema WHERE name = ?1", [name], |_| Ok(()));
    Ok(found.optional()?.is_some())
}

/// Opens a read-only connection through the read-ahead VFS shim.
pub(crate) fn open_reader(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = connect(path, flags, read_ahead::vfs())?;
    enable_stable_query_plans(&connection)?;
    connection.busy_timeout(Duration::from_secs(2))?;
    connection.pragma_update(None, "query_only", true)?;
    Ok(connection)
}

/// Opens the checkpointer's connection through the checkpoint VFS shim.
pub(crate) fn open_checkpointer(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = connect(path, flags, checkpoint_io::vfs())?;
    connection.busy_timeout(Duration::ZERO)?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    connection.pragma_update(None, "wal_autocheckpoint", 0)?;
    // Only the writer's connection may checkpoint on close.
    keep_wal_on_close(&connection, true)?;
    Ok(connection)
}

/// Checks that the database is empty or a journal in a supported format, and returns the format version.
pub(crate) fn check_format(connection: &Connection, path: &Path) -> Result<i32, JournalError> {
    let fail = |source| JournalError::sql("read the format version", path, source);
    let number = |pragma| connection.pragma_query_value(None, pragma, |row| row.get::<_, i32>(0)).map_err(fail);
    let (found, version) = (number("application_id")?, number("user_version")?);
    if version > MIGRATIONS.len() as i32 && found == APPLICATION_ID {
        return Err(JournalError::UnsupportedFormat {
            path: path.to_owned(),
            found: version,
            known: MIGRATIONS.len() as i32,
        });
    }
    let empty =
        connection.query_row("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(())).optional().map_err(fail)?.is_none();
    if found == APPLICATION_ID || (empty && version == 0) {
        Ok(version)
    } else {
        Err(JournalError::NotAJournal { path: path.to_owned(), found })
    }
}

/// Enables SQLite's query planner stability guarantee. Otherwise a statement whose plan may depend on bound values is
/// recompiled on every call, at ten times the cost of running it.
fn enable_stable_query_plans(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).map(drop)
}

fn configure_writer(connection: &Connection, settings: &JournalSettings) -> rusqlite::Result<()> {
    enable_stable_query_plans(connection)?;
    connection.busy_timeout(Duration::from_millis(settings.busy_timeout_ms))?;
    // SQLite applies `page_size` only when it creates the database, so an existing journal keeps its page size.
    connection.pragma_update(None, "page_size", settings.page_size_bytes)?;
    connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
    // Every commit must be synced before it is acknowledged. The WAL coalescing shim also relies on this sync.
    connection.pragma_update(None, "synchronous", "FULL")?;
    // The checkpointer schedules all checkpoints, so that no commit triggers one implicitly.
    connection.pragma_update(None, "wal_autocheckpoint", 0)?;
    // Keep the WAL file's size after a reset, so that commits overwrite it instead of extending it.
    connection.pragma_update_and_check(None, "journal_size_limit", -1, |_| Ok(()))?;
    connection.pragma_update(None, "cache_size", -((settings.cache_bytes / 1024).max(64) as i64))?;
    // `secure_delete = FAST` makes SQLite zero deleted content only where that needs no extra I/O.
    connection.pragma_update_and_check(None, "secure_delete", "FAST", |_| Ok(()))?;
    // Keep statement journals in memory: `/tmp` may not exist, and erased rows must not leave the data root.
    connection.pragma_update(None, "temp_store", "MEMORY")?;
    // The foreign keys in the schema are documentation only; the writer maintains them.
    connection.pragma_update(None, "foreign_keys", false)?;
    Ok(())
}

/// Migrates an empty database or a journal to the current format.
pub(crate) fn upgrade(connection: &Connection, path: &Path) -> Result<(), JournalError> {
    let fail = |source| JournalError::sql("migrate the format", path, source);
    let version = connection.pragma_query_value(None, "user_version", |row| row.get::<_, i32>(0)).map_err(fail)?;
    if (1..MIGRATIONS.len() as i32).contains(&version) {
        let (from, to) = (version, MIGRATIONS.len());
        tracing::warn!(
            journal = %path.display(),
            from,
            to,
            "migrating the journal format; earlier versions will not be able to open it"
        );
    }
    migrate(connection, version, MIGRATIONS.len() as i32).map_err(fail)
}

/// Applies the migrations that lead from the format `from` to the format `to`.
pub(super) fn migrate(connection: &Connection, from: i32, to: i32) -> rusqlite::Result<()> {
    for (step, tables) in MIGRATIONS.iter().enumerate().take(to.max(0) as usize).skip(from.max(0) as usize) {
        let next = step + 1;
        let tables = if *tables == CHECKSUM_MIGRATION { &checksum::upgrade(connection)? } else { *tables };
        connection.execute_batch(&format!(
            "BEGIN IMMEDIATE; {tables} PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {next}; COMMIT"
        ))?;
    }
    Ok(())
}
