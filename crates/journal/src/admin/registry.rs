//! Tables of the control API's registry: the owning broker, stream declarations, and operations with their receipts.
//!
//! The journal does not interpret a declaration. It only keeps it consistent with the stream of the same name.

use rusqlite::{Connection, OptionalExtension as _, Row, params};
use serde::{Deserialize, Serialize};

use super::command::CommandContext;
use crate::error::JournalError;

/// Number of most recent operations that the registry retains. Pending operations are never dropped.
pub(crate) const RETAINED_OPERATIONS: i64 = 10_000;

pub(crate) const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS registry (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        broker_id TEXT NOT NULL,
        collection INTEGER NOT NULL
    ) STRICT;
    CREATE TABLE IF NOT EXISTS declarations (
        name TEXT PRIMARY KEY,
        definition TEXT NOT NULL,
        desired TEXT NOT NULL,
        revision INTEGER NOT NULL,
        stream_id TEXT,
        pending TEXT,
        profile_revision TEXT NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS operations (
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
    CREATE INDEX IF NOT EXISTS operations_by_stream ON operations (name);
";

const NEXT_COLLECTION_SQL: &str = "UPDATE registry SET collection = collection + 1 WHERE one = 1";

/// Stored form of a stream's control API declaration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationRow {
    /// Name of the stream.
    pub name: String,
    /// The declaration, as JSON text.
    pub definition: String,
    /// Name of the state that a client last requested.
    pub desired: String,
    /// Revision of the declaration, used as its ETag.
    pub revision: i64,
    /// UUID of the stream; `None` until it is first served.
    pub stream_id: Option<String>,
    /// Id of the operation that has not succeeded yet.
    pub pending: Option<String>,
    /// Revision of the storage profile when the declaration was accepted.
    pub profile_revision: String,
}

/// Stored form of a control API operation and its idempotency receipt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRow {
    /// Unique id of the operation.
    pub id: String,
    /// Name of the affected stream.
    pub name: String,
    /// Name of the kind of change.
    pub kind: String,
    /// Revision of the declaration after the change.
    pub revision: i64,
    /// Body of the request, as JSON text.
    pub target: String,
    /// Name of the operation's status.
    pub status: String,
    /// Whether the stream was already in the requested state.
    pub no_op: bool,
    /// Name of the calling principal.
    pub principal: String,
    /// Idempotency key of the request.
    pub key: String,
    /// SHA-256 of the request parts that a retry must repeat.
    pub digest: [u8; 32],
}

/// Contents of the registry's tables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryContents {
    /// Id of the broker that created the registry.
    pub broker_id: String,
    /// Version of the list of declarations, incremented whenever one is added, removed or gets a new revision.
    pub collection: i64,
    /// Declarations, sorted by name.
    pub declarations: Vec<DeclarationRow>,
    /// Operations, in the order they were accepted.
    pub operations: Vec<OperationRow>,
}

impl RegistryContents {
    /// Keeps only the declarations that satisfy `keep`, and their operations.
    pub fn retain(&mut self, keep: impl FnMut(&DeclarationRow) -> bool) {
        self.declarations.retain(keep);
        self.operations.retain(|operation| self.declarations.iter().any(|row| row.name == operation.name));
    }
}

impl CommandContext<'_> {
    pub(super) fn create_registry(&mut self, contents: &RegistryContents) -> Result<(), JournalError> {
        self.transact("create the registry", |connection| {
            contents.declarations.iter().try_for_each(|row| write_declaration(connection, row))?;
            contents.operations.iter().try_for_each(|row| insert_operation(connection, row))?;
            let RegistryContents { broker_id, collection, .. } = contents;
            connection.execute("INSERT INTO registry VALUES (1, ?1, ?2)", params![broker_id, collection]).map(drop)
        })
    }

    pub(super) fn restore_declarations(&mut self, contents: &RegistryContents) -> Result<(), JournalError> {
        self.transact("restore declarations", |connection| {
            let RegistryContents { broker_id, collection, declarations, operations } = contents;
            connection.execute("INSERT OR IGNORE INTO registry VALUES (1, ?1, ?2)", params![broker_id, collection])?;
            for row in declarations {
                if declaration(connection, &row.name)?.is_none() {
                    write_declaration(connection, row)?;
                    let mut own = operations.iter().filter(|operation| operation.name == row.name);
                    own.try_for_each(|operation| insert_operation(connection, operation))?;
                }
            }
            connection.execute(NEXT_COLLECTION_SQL, []).map(drop)
        })
    }

    pub(super) fn accept_operation(
        &mut self,
        declaration: &DeclarationRow,
        operation: &OperationRow,
    ) -> Result<(), JournalError> {
        self.transact("store a control operation", |connection| {
            write_declaration(connection, declaration)?;
            insert_operation(connection, operation)?;
            connection.execute(
                "DELETE FROM operations WHERE number <= ?1 AND NOT EXISTS
                 (SELECT 1 FROM declarations WHERE name = operations.name AND pending = operations.id)",
                [connection.last_insert_rowid() - RETAINED_OPERATIONS],
            )?;
            if !operation.no_op {
                connection.execute(NEXT_COLLECTION_SQL, [])?;
            }
            Ok(())
        })
    }

    pub(super) fn update_declaration(
        &mut self,
        row: &DeclarationRow,
        operation_status: Option<(String, String)>,
    ) -> Result<(), JournalError> {
        self.transact("update a declaration", |connection| {
            let Some(stored) = declaration(connection, &row.name)? else { return Ok(()) };
            write_declaration(connection, row)?;
            if stored.revision != row.revision {
                connection.execute(NEXT_COLLECTION_SQL, [])?;
            }
            if let Some((id, status)) = operation_status {
                connection.execute("UPDATE operations SET status = ?2 WHERE id = ?1", [id, status])?;
            }
            Ok(())
        })
    }

    pub(super) fn remove_declaration(&mut self, name: &str) -> Result<(), JournalError> {
        self.transact("remove a declaration", |connection| remove(connection, name))
    }
}

/// Deletes a stream's declaration, if it has one, inside the caller's transaction.
pub(super) fn remove(connection: &Connection, name: &str) -> rusqlite::Result<()> {
    if connection.execute("DELETE FROM declarations WHERE name = ?1", [name])? > 0 {
        // Also delete the idempotency keys. Otherwise a request that declares the stream again with the same key would
        // be treated as a retry and do nothing.
        connection.execute("DELETE FROM operations WHERE name = ?1", [name])?;
        connection.execute(NEXT_COLLECTION_SQL, [])?;
    }
    Ok(())
}

/// Binds a declaration to the UUID of a restored stream. A declaration that was never served stays unbound.
pub(super) fn rebind(connection: &Connection, name: &str, stream_id: &str) -> rusqlite::Result<()> {
    let sql = "UPDATE declarations SET stream_id = ?2 WHERE name = ?1 AND stream_id IS NOT NULL";
    connection.execute(sql, [name, stream_id]).map(drop)
}

fn write_declaration(connection: &Connection, row: &DeclarationRow) -> rusqlite::Result<()> {
    let DeclarationRow { name, definition, desired, revision, stream_id, pending, profile_revision } = row;
    let mut statement =
        connection.prepare_cached("INSERT OR REPLACE INTO declarations VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)")?;
    statement.execute(params![name, definition, desired, revision, stream_id, pending, profile_revision]).map(drop)
}

fn insert_operation(connection: &Connection, row: &OperationRow) -> rusqlite::Result<()> {
    let OperationRow { id, name, kind, revision, target, status, no_op, principal, key, digest } = row;
    let mut statement =
        connection.prepare_cached("INSERT INTO operations VALUES (NULL, ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)")?;
    statement.execute(params![id, name, kind, revision, target, status, no_op, principal, key, digest]).map(drop)
}

/// Reads the registry; `None` if it was never created. With `only_pending`, leaves out finished operations.
pub(crate) fn read(connection: &Connection, only_pending: bool) -> rusqlite::Result<Option<RegistryContents>> {
    let owner =
        connection.query_row("SELECT broker_id, collection FROM registry WHERE one = 1", [], |row| row.try_into());
    let Some((broker_id, collection)) = owner.optional()? else { return Ok(None) };
    let mut declarations = connection.prepare("SELECT * FROM declarations ORDER BY name")?;
    let declarations = declarations.query_map([], read_declaration)?.collect::<Result<_, _>>()?;
    let mut operations = connection
        .prepare("SELECT * FROM operations WHERE NOT ?1 OR id IN (SELECT pending FROM declarations) ORDER BY number")?;
    let operations = operations.query_map([only_pending], read_operation)?.collect::<Result<_, _>>()?;
    Ok(Some(RegistryContents { broker_id, collection, declarations, operations }))
}

pub(super) fn declaration(connection: &Connection, name: &str) -> rusqlite::Result<Option<DeclarationRow>> {
    let mut statement = connection.prepare_cached("SELECT * FROM declarations WHERE name = ?1")?;
    statement.query_row([name], read_declaration).optional()
}

pub(super) fn operation(connection: &Connection, id: &str) -> rusqlite::Result<Option<OperationRow>> {
    connection.prepare_cached("SELECT * FROM operations WHERE id = ?1")?.query_row([id], read_operation).optional()
}

pub(super) fn operation_by_key(
    connection: &Connection,
    principal: &str,
    key: &str,
) -> rusqlite::Result<Option<OperationRow>> {
    let mut statement = connection.prepare_cached("SELECT * FROM operations WHERE principal = ?1 AND key = ?2")?;
    statement.query_row([principal, key], read_operation).optional()
}

fn read_declaration(row: &Row<'_>) -> rusqlite::Result<DeclarationRow> {
    let (name, definition, desired, revision, stream_id, pending, profile_revision) = row.try_into()?;
    Ok(DeclarationRow { name, definition, desired, revision, stream_id, pending, profile_revision })
}

fn read_operation(row: &Row<'_>) -> rusqlite::Result<OperationRow> {
    let (_, id, name, kind, revision, target, status, no_op, principal, key, digest): (
        i64,
        _,
        _,
        _,
        _,
        _,
        _,
        _,
        _,
        _,
        _,
    ) = row.try_into()?;
    Ok(OperationRow { id, name, kind, revision, target, status, no_op, principal, key, digest })
}
