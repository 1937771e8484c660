//! Upgrade of a data root whose control API registry is still in a database of its own.
//!
//! The contents are committed to the journal in one transaction, and only then are the files removed. After a crash in
//! between, the journal already has the same contents, and the removal is repeated.

use std::path::Path;

use streamcast_sys::{may_exist, remove_durable};

use super::Journal;
use crate::admin::access::JournalAccess as _;
use crate::admin::command::Command;
use crate::admin::registry::{self, RegistryContents};
use crate::error::JournalError;
use crate::vfs::wal_index::open_sqlite_database;
use crate::wal::file::{keep_wal_on_close, wal_index_path, wal_path};

const FILE: &str = "registry.db";

/// SQLite `application_id` (`scur` in ASCII) and `user_version` of that file.
const FORMAT: (i32, i32) = (0x7363_7572, 1);

impl Journal {
    /// Moves the contents of `registry.db`, if the data root has one, into the journal.
    pub(super) fn import_registry(&mut self) -> Result<(), JournalError> {
        let path = self.root().join(FILE);
        let (has_file, has_wal) = (may_exist(&path), may_exist(&wal_path(&path)));
        if !has_file && !has_wal {
            return Ok(());
        }
        let fail = |detail: &str| JournalError::RegistryImport { path: path.clone(), detail: detail.to_owned() };
        let recorded = registry::read(&self.connection, false).map_err(self.view().sql_error("read the registry"))?;
        let found = match has_file {
            true => read_file(&path).map_err(|error| fail(&error.to_string()))?,
            false if recorded.is_none() => return Err(fail("the database is missing, but its WAL exists")),
            false => None,
        };
        match (found, recorded) {
            (Some(found), None) => {
                tracing::info!(declarations = found.declarations.len(), "moving {FILE} into the journal");
                self.apply(Command::CreateRegistry(found))?;
            }
            (Some(found), Some(recorded)) if found != recorded => {
                return Err(fail("the journal already has a different registry"));
            }
            _ => {}
        }
        // Remove the WAL last, because the database without it could differ from the imported contents.
        for file in [path.clone(), wal_index_path(&path), wal_path(&path)] {
            let removed = remove_durable(&file, std::fs::remove_file);
            removed.map_err(|source| JournalError::Io { action: "remove", path: file, source })?;
        }
        Ok(())
    }
}

/// Reads the file without changing it or its WAL. Returns `None` if its creation was interrupted.
fn read_file(path: &Path) -> rusqlite::Result<Option<RegistryContents>> {
    let connection = open_sqlite_database(path)?;
    keep_wal_on_close(&connection, true)?;
    let number = |pragma| connection.pragma_query_value(None, pragma, |row| row.get::<_, i32>(0));
    let format = (number("application_id")?, number("user_version")?);
    if format == (0, 0) && number("page_count")? <= 1 {
        return Ok(None);
    }
    if format != FORMAT {
        let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_NOTADB);
        return Err(rusqlite::Error::SqliteFailure(code, Some("it is not a registry in a known format".to_owned())));
    }
    connection.execute_batch(
        "PRAGMA temp_store = MEMORY;
         CREATE TEMP VIEW registry AS SELECT * FROM broker;
         CREATE TEMP VIEW declarations AS SELECT * FROM streams",
    )?;
    registry::read(&connection, false)
}
