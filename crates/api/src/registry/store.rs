//! The registry's SQLite database of declarations, operations and receipts. Every write is one transaction that is
//! synced before it returns.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, Row, Transaction, params};
use streamcast_journal::{
    checkpoint_with_timeout, chown_database_to_parent, keep_wal_on_close, open_existing_sqlite_database,
    open_sqlite_database, rewrite_wal, sync_wal,
};
use streamcast_proto::json;
use streamcast_proto::json::JsonValue;
use streamcast_sys::may_exist;

use super::definition::StreamDefinition;
use super::error::StreamRegistryError;
use super::record::{
    DesiredStreamState, StreamChangeKind, StreamChangeOperation, StreamChangeStatus, StreamRegistryRecord,
};

/// File name of the registry database in the data root.
pub const REGISTRY_FILE: &str = "registry.db";

/// SQLite `application_id` that identifies a registry: `scur` in ASCII.
const APPLICATION_ID: i32 = 0x7363_7572;
const FORMAT_VERSION: i32 = 1;

/// Number of most recent operations, with their receipts, that the registry retains. Pending operations are never
/// dropped.
pub(crate) const RETAINED_OPERATIONS: i64 = 10_000;

const SCHEMA_SQL: &str = "
    CREATE TABLE broker (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        broker_id TEXT NOT NULL,
        collection INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE streams (
        name TEXT PRIMARY KEY,
        definition TEXT NOT NULL,
        desired TEXT NOT NULL,
        revision INTEGER NOT NULL,
        stream_id TEXT,
        pending TEXT,
        profile_revision TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE operations (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        id TEXT NOT NULL UNIQUE,
        name TEXT NOT NULL,
        kind TEXT NOT NULL,
        revision INTEGER NOT NULL,
        target TEXT NOT NULL,
        status TEXT NOT NULL,
        no_op INTEGER NOT NULL,
        principal TEXT NOT NULL,
        key TEXT NOT NULL,
        digest BLOB NOT NULL,
        UNIQUE (principal, key)
    ) STRICT;
";

/// The response to an accepted mutation, stored so that a retry with the same idempotency key gets the same response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredIdempotentResponse {
    /// True if the stream was already in the requested state, in which case the HTTP status is 200 instead of 202.
    pub no_op: bool,
    /// Id of the operation that the mutation created.
    pub operation_id: String,
    /// Revision number (ETag) of the stream's declaration after the requested change.
    pub revision: u64,
}

/// The principal and idempotency key under which a response is stored, and a hash of the request to detect reuse of the
/// key for a different request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdempotencyKeyAndDigest<'a> {
    /// Name of the calling principal.
    pub principal: &'a str,
    /// Value of the `Idempotency-Key` header.
    pub key: &'a str,
    /// SHA-256 of the request parts that a retry must repeat.
    pub digest: [u8; 32],
}

/// The records and pending operations read from the registry database at startup.
pub(crate) struct LoadedStreamRegistry {
    /// Declared streams, sorted by name.
    pub records: Vec<StreamRegistryRecord>,
    /// Control API operations that have not succeeded yet, in the order they were accepted.
    pub pending: Vec<StreamChangeOperation>,
    /// Version of the list of declared streams, incremented by every accepted change to any of them.
    pub collection: u64,
}

/// An open connection to the registry database.
pub(crate) struct StreamRegistryDatabase {
    connection: Connection,
    path: PathBuf,
}

impl StreamRegistryDatabase {
    /// Opens or creates the registry database in the data root `root` and loads its contents.
    ///
    /// # Errors
    /// Fails on an SQLite error, or if the file is corrupt, is not a registry or belongs to another broker.
    pub(crate) fn open(root: &Path, broker_id: &str) -> Result<(Self, LoadedStreamRegistry), StreamRegistryError> {
        let path = root.join(REGISTRY_FILE);
        let mut store = Self { connection: connect(&path, open_sqlite_database)?, path };
        chown_database_to_parent(&store.path);
        store.prepare(broker_id)?;
        let loaded = store.load()?;
        Ok((store, loaded))
    }

    fn prepare(&mut self, broker_id: &str) -> Result<(), StreamRegistryError> {
        let path = self.path.clone();
        let fail = move |source| StreamRegistryError::Sql { action: "read the header", path: path.clone(), source };
        let format = read_format_version(&self.connection, &self.path)?;
        self.connection.pragma_update(None, "journal_mode", "wal").map_err(&fail)?;
        self.connection.pragma_update(None, "temp_store", "memory").map_err(&fail)?;
        enable_durable_writes(&self.connection, &self.path)?;
        if format < FORMAT_VERSION {
            let transaction = self.connection.transaction().map_err(&fail)?;
            transaction.execute_batch(SCHEMA_SQL).map_err(&fail)?;
            transaction.execute("INSERT INTO broker VALUES (1, ?1, 0)", [broker_id]).map_err(&fail)?;
            transaction.pragma_update(None, "application_id", APPLICATION_ID).map_err(&fail)?;
            transaction.pragma_update(None, "user_version", FORMAT_VERSION).map_err(&fail)?;
            transaction.commit().map_err(&fail)?;
        }
        let recorded: String =
            self.connection.query_row("SELECT broker_id FROM broker", [], |row| row.get(0)).map_err(&fail)?;
        if recorded != broker_id {
            return Err(StreamRegistryError::BrokerIdMismatch {
                path: self.path.clone(),
                recorded,
                configured: broker_id.to_owned(),
            });
        }
        Ok(())
    }

    /// Checkpoints, truncates and syncs the WAL. Returns false if another connection prevents that.
    ///
    /// # Errors
    /// Fails on an SQLite or disk error.
    pub(crate) fn truncate_wal(&self) -> Result<bool, StreamRegistryError> {
        let fail = |source| StreamRegistryError::Sql { action: "truncate the WAL", path: self.path.clone(), source };
        let is_empty = checkpoint_with_timeout(&self.connection, "TRUNCATE", Duration::ZERO).map_err(fail)?;
        sync_wal(&self.path)?;
        Ok(is_empty)
    }

    fn load(&self) -> Result<LoadedStreamRegistry, StreamRegistryError> {
        let fail = |source| StreamRegistryError::Sql { action: "read the streams", path: self.path.clone(), source };
        let mut statement = self.connection.prepare(SELECT_RECORDS_SQL).map_err(fail)?;
        let rows = statement.query_map([], |row| Ok((row.get::<_, String>(0)?, read_record(row)?))).map_err(fail)?;
        let mut records = Vec::new();
        for row in rows {
            let (name, record) = row.map_err(fail)?;
            records.push(record.ok_or_else(|| self.corrupt(format!("invalid record of stream {name:?}")))?);
        }
        let mut statement = self
            .connection
            .prepare(
                "SELECT o.id, o.name, o.kind, o.revision, o.target, o.status
                 FROM operations o JOIN streams s ON s.pending = o.id ORDER BY o.number",
            )
            .map_err(fail)?;
        let rows = statement.query_map([], |row| Ok((row.get::<_, String>(0)?, read_operation(row)?))).map_err(fail)?;
        let mut pending = Vec::new();
        for row in rows {
            let (id, operation) = row.map_err(fail)?;
            pending.push(operation.ok_or_else(|| self.corrupt(format!("invalid record of operation {id}")))?);
        }
        let expected = records.iter().filter(|record| record.pending.is_some()).count();
        if expected != pending.len() {
            return Err(self.corrupt("a stream's pending operation is missing".to_owned()));
        }
        let collection =
            self.connection.query_row("SELECT collection FROM broker", [], |row| row.get::<_, i64>(0)).map_err(fail)?;
        let collection = u64::try_from(collection).unwrap_or(0);
        Ok(LoadedStreamRegistry { records, pending, collection })
    }

    /// Returns the request digest and receipt stored under a principal's idempotency key.
    ///
    /// # Errors
    /// Fails on an SQLite error.
    pub(crate) fn receipt(
        &self,
        principal: &str,
        key: &str,
    ) -> Result<Option<([u8; 32], StoredIdempotentResponse)>, StreamRegistryError> {
        self.connection
            .prepare_cached("SELECT digest, no_op, id, revision FROM operations WHERE principal = ?1 AND key = ?2")
            .and_then(|mut statement| {
                statement
                    .query_row([principal, key], |row| {
                        let receipt = StoredIdempotentResponse {
                            no_op: row.get(1)?,
                            operation_id: row.get(2)?,
                            revision: unsigned(row, 3)?,
                        };
                        Ok((row.get(0)?, receipt))
                    })
                    .optional()
            })
            .map_err(|source| self.sql("read a receipt", source))
    }

    /// Looks up an operation by id.
    ///
    /// # Errors
    /// Fails on an SQLite error or a corrupt row.
    pub(crate) fn operation(&self, id: &str) -> Result<Option<StreamChangeOperation>, StreamRegistryError> {
        let found = self
            .connection
            .prepare_cached("SELECT id, name, kind, revision, target, status FROM operations WHERE id = ?1")
            .and_then(|mut statement| statement.query_row([id], read_operation).optional())
            .map_err(|source| self.sql("read an operation", source))?;
        match found {
            None => Ok(None),
            Some(Some(operation)) => Ok(Some(operation)),
            Some(None) => Err(self.corrupt(format!("invalid record of operation {id}"))),
        }
    }

    /// Stores an accepted mutation with its receipt, and drops operations beyond [`RETAINED_OPERATIONS`].
    ///
    /// # Errors
    /// Fails on an SQLite error, and the transaction is rolled back.
    pub(crate) fn accept(
        &mut self,
        record: &StreamRegistryRecord,
        operation: &StreamChangeOperation,
        receipt: IdempotencyKeyAndDigest<'_>,
        no_op: bool,
    ) -> Result<(), StreamRegistryError> {
        let path = self.path.clone();
        let write = |transaction: &Transaction<'_>| {
            put_record(transaction, record)?;
            transaction.execute(
                "INSERT INTO operations (id, name, kind, revision, target, status, no_op, principal, key, digest)
                 VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)",
                params![
                    operation.id,
                    operation.name,
                    operation.kind.as_str(),
                    signed(operation.revision),
                    operation.target.to_text(),
                    operation.status.as_str(),
                    no_op,
                    receipt.principal,
                    receipt.key,
                    receipt.digest,
                ],
            )?;
            let newest = transaction.last_insert_rowid();
            transaction.execute(
                "DELETE FROM operations WHERE number <= ?1
                     AND id NOT IN (SELECT pending FROM streams WHERE pending IS NOT NULL)",
                [newest - RETAINED_OPERATIONS],
            )?;
            if !no_op {
                transaction.execute("UPDATE broker SET collection = collection + 1", [])?;
            }
            Ok(())
        };
        self.transact(write).map_err(|source| StreamRegistryError::Sql { action: "store a mutation", path, source })
    }

    /// Writes a stream's registry record to the database, with the new status of its control operation if one is given.
    ///
    /// # Errors
    /// Fails on an SQLite error, and the transaction is rolled back.
    pub(crate) fn update(
        &mut self,
        record: &StreamRegistryRecord,
        operation: Option<&StreamChangeOperation>,
    ) -> Result<(), StreamRegistryError> {
        let path = self.path.clone();
        let write = |transaction: &Transaction<'_>| {
            put_record(transaction, record)?;
            if let Some(operation) = operation {
                transaction.execute(
                    "UPDATE operations SET status = ?2 WHERE id = ?1",
                    params![operation.id, operation.status.as_str()],
                )?;
            }
            Ok(())
        };
        self.transact(write).map_err(|source| StreamRegistryError::Sql { action: "update a stream", path, source })
    }

    fn transact(&mut self, write: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<()>) -> rusqlite::Result<()> {
        let transaction = self.connection.transaction()?;
        write(&transaction)?;
        transaction.commit()
    }

    /// Overwrites the WAL frames of a failed commit, which the next start could otherwise recover as committed. Returns
    /// true on success.
    pub(crate) fn overwrite_failed_commit(&mut self) -> bool {
        // `PRAGMA user_version` writes a page to the WAL even if the value is unchanged, which overwrites the failed
        // commit's frames.
        self.connection.pragma_update(None, "user_version", FORMAT_VERSION).is_ok()
    }

    fn sql(&self, action: &'static str, source: rusqlite::Error) -> StreamRegistryError {
        StreamRegistryError::Sql { action, path: self.path.clone(), source }
    }

    fn corrupt(&self, detail: String) -> StreamRegistryError {
        StreamRegistryError::Corrupt { path: self.path.clone(), detail }
    }
}

fn connect(path: &Path, open: fn(&Path) -> rusqlite::Result<Connection>) -> Result<Connection, StreamRegistryError> {
    let fail = |source| StreamRegistryError::Sql { action: "open the database", path: path.to_owned(), source };
    let connection = open(path).map_err(fail)?;
    connection.busy_timeout(Duration::from_secs(2)).map_err(fail)?;
    // Disable SQLite's checkpoint on close until the registry database has been validated. If the file turns out to be
    // invalid, its WAL must stay intact, since it may belong to the correct file that the operator will restore.
    keep_wal_on_close(&connection, true).map_err(fail)?;
    Ok(connection)
}

/// Enables full syncs and checkpoint on close, and rewrites the existing WAL so that it is known to be durable.
fn enable_durable_writes(connection: &Connection, path: &Path) -> Result<(), StreamRegistryError> {
    let fail = |source| StreamRegistryError::Sql { action: "configure the connection", path: path.to_owned(), source };
    keep_wal_on_close(connection, false).map_err(fail)?;
    connection.pragma_update(None, "synchronous", "full").map_err(fail)?;
    Ok(rewrite_wal(connection, path)?)
}

/// Returns the registry's format version, or 0 for an empty database. Rejects other files and newer formats.
fn read_format_version(connection: &Connection, path: &Path) -> Result<i32, StreamRegistryError> {
    let fail = |source| StreamRegistryError::Sql { action: "read the header", path: path.to_owned(), source };
    let pragma = |name: &str| connection.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, i32>(0));
    let (application, format) = match (pragma("application_id"), pragma("user_version")) {
        (Ok(application), Ok(format)) => (application, format),
        (Err(error), _) | (_, Err(error)) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::NotADatabase) => {
            return Err(StreamRegistryError::NotADatabase { path: path.to_owned() });
        }
        (Err(error), _) | (_, Err(error)) => return Err(fail(error)),
    };
    let tables: i64 = connection.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).map_err(fail)?;
    if application != APPLICATION_ID && (application != 0 || format != 0 || tables != 0) {
        return Err(StreamRegistryError::ForeignDatabase { path: path.to_owned() });
    }
    if format > FORMAT_VERSION {
        return Err(StreamRegistryError::FormatTooNew {
            path: path.to_owned(),
            found: format,
            supported: FORMAT_VERSION,
        });
    }
    Ok(format)
}

/// Opens the registry for an offline command. Returns `None` if the data root has none.
fn open_offline(path: &Path) -> Result<Option<Connection>, StreamRegistryError> {
    if !may_exist(path) {
        return Ok(None);
    }
    let connection = connect(path, open_existing_sqlite_database)?;
    if read_format_version(&connection, path)? == 0 {
        return Ok(None);
    }
    // Enable synced writes even for read-only use, because SQLite checkpoints the WAL when the last connection closes.
    enable_durable_writes(&connection, path)?;
    Ok(Some(connection))
}

/// Returns the streams declared in the data root `root`, skipping corrupt records. Empty if there is no registry.
///
/// # Errors
/// Fails if the database cannot be opened or read.
pub fn read_declarations(root: &Path) -> Result<Vec<StreamRegistryRecord>, StreamRegistryError> {
    Ok(read_rows(root)?.into_iter().filter_map(|(_, record)| record).collect())
}

/// Returns the name of every declared stream with its record, or `None` in place of a corrupt record.
fn read_rows(root: &Path) -> Result<Vec<(String, Option<StreamRegistryRecord>)>, StreamRegistryError> {
    let path = root.join(REGISTRY_FILE);
    let Some(connection) = open_offline(&path)? else { return Ok(Vec::new()) };
    let read = || {
        let mut statement = connection.prepare(SELECT_RECORDS_SQL)?;
        statement.query_map([], |row| Ok((row.get(0)?, read_record(row)?)))?.collect::<rusqlite::Result<_>>()
    };
    read().map_err(|source| StreamRegistryError::Sql { action: "read the streams", path: path.clone(), source })
}

/// Returns the record of `stream` in the data root `root`, if it is declared.
///
/// # Errors
/// As [`read_declarations`], and if the stream's record is corrupt.
pub fn read_declaration(root: &Path, stream: &str) -> Result<Option<StreamRegistryRecord>, StreamRegistryError> {
    let Some((_, record)) = read_rows(root)?.into_iter().find(|(name, _)| name == stream) else { return Ok(None) };
    let detail = format!("invalid record of stream {stream:?}");
    record.map(Some).ok_or_else(|| StreamRegistryError::Corrupt { path: root.join(REGISTRY_FILE), detail })
}

/// Binds a declared stream to the UUID that it has after a restore. A stream that was never served stays unbound.
///
/// # Errors
/// Fails if the database cannot be opened or written.
pub fn rebind_stream(root: &Path, stream: &str, stream_id: &str) -> Result<(), StreamRegistryError> {
    let path = root.join(REGISTRY_FILE);
    let Some(connection) = open_offline(&path)? else { return Ok(()) };
    let sql = "UPDATE streams SET stream_id = ?2 WHERE name = ?1 AND stream_id IS NOT NULL AND stream_id <> ?2";
    connection.execute(sql, [stream, stream_id]).map(drop).map_err(|source| StreamRegistryError::Sql {
        action: "rebind a stream",
        path: path.clone(),
        source,
    })
}

/// Removes a stream's declaration from the data root `root`, on which no broker may be running. Returns false if the
/// stream was not declared.
///
/// # Errors
/// Fails if the database cannot be opened or written; nothing is changed then.
pub fn undeclare_stream(root: &Path, stream: &str) -> Result<bool, StreamRegistryError> {
    let path = root.join(REGISTRY_FILE);
    let Some(connection) = open_offline(&path)? else { return Ok(false) };
    let mut store = StreamRegistryDatabase { connection, path };
    let mut existed = false;
    let outcome = store.transact(|transaction| {
        existed = transaction.execute("DELETE FROM streams WHERE name = ?1", [stream])? > 0;
        if existed {
            // Also delete the stream's operations and their idempotency keys. Otherwise a request that declares the
            // stream again with the same key would be treated as a retry and do nothing.
            transaction.execute("DELETE FROM operations WHERE name = ?1", [stream])?;
            transaction.execute("UPDATE broker SET collection = collection + 1", [])?;
        }
        Ok(())
    });
    outcome.map(|()| existed).map_err(|source| store.sql("remove a declaration", source))
}

fn put_record(transaction: &Transaction<'_>, record: &StreamRegistryRecord) -> rusqlite::Result<usize> {
    transaction.execute(
        "INSERT OR REPLACE INTO streams VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)",
        params![
            record.name,
            record.definition.to_json().to_text(),
            record.desired.as_str(),
            signed(record.revision),
            record.stream_id,
            record.pending,
            record.profile_revision,
        ],
    )
}

/// SQL query for all declared streams, with the columns in the order that [`read_record`] expects.
const SELECT_RECORDS_SQL: &str =
    "SELECT name, definition, desired, revision, stream_id, pending, profile_revision FROM streams ORDER BY name";

fn read_record(row: &Row<'_>) -> rusqlite::Result<Option<StreamRegistryRecord>> {
    let definition = parse(&row.get::<_, String>(1)?).as_ref().and_then(StreamDefinition::parse_stored);
    let (Some(definition), Some(desired)) = (definition, DesiredStreamState::parse(&row.get::<_, String>(2)?)) else {
        return Ok(None);
    };
    Ok(Some(StreamRegistryRecord {
        name: row.get(0)?,
        definition,
        desired,
        revision: unsigned(row, 3)?,
        stream_id: row.get(4)?,
        pending: row.get(5)?,
        profile_revision: row.get(6)?,
    }))
}

fn read_operation(row: &Row<'_>) -> rusqlite::Result<Option<StreamChangeOperation>> {
    let kind = StreamChangeKind::parse(&row.get::<_, String>(2)?);
    let target = parse(&row.get::<_, String>(4)?);
    let status = StreamChangeStatus::parse(&row.get::<_, String>(5)?);
    let (Some(kind), Some(target), Some(status)) = (kind, target, status) else { return Ok(None) };
    let (id, name, revision) = (row.get(0)?, row.get(1)?, unsigned(row, 3)?);
    Ok(Some(StreamChangeOperation { id, name, kind, revision, target, status }))
}

fn parse(text: &str) -> Option<JsonValue> {
    json::parse(text.as_bytes()).ok()
}

/// Converts a counter to SQLite's signed integer, saturating at `i64::MAX`.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    Ok(u64::try_from(row.get::<_, i64>(column)?).unwrap_or(0))
}
