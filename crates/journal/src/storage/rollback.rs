//! Returns a journal to its earlier format, for the program that continues after a failed upgrade.

use std::path::{Path, PathBuf};

use rusqlite::{Connection, TransactionBehavior};

use super::database::{self, JOURNAL_FILE};
use crate::error::JournalError;
use crate::settings::JournalSettings;

/// Selects the tables that migrations create. The others appear while the journal is used.
const FORMAT_TABLES_SQL: &str = "SELECT name FROM sqlite_schema
    WHERE type = 'table' AND name <> 'zeros' AND name NOT GLOB 'batches_*' AND name NOT GLOB 'sqlite_*'";

const COLUMNS_SQL: &str = "SELECT name FROM pragma_table_info(?1)";

/// The format that a journal had before this program opened it.
#[derive(Debug)]
pub struct JournalFormat {
    path: PathBuf,
    version: i32,
}

impl JournalFormat {
    /// Reads the format of the journal in the data root `root`, which the caller has locked.
    ///
    /// # Errors
    /// Fails if there is no readable journal.
    pub fn read(root: &Path) -> Result<Self, JournalError> {
        let path = root.join(JOURNAL_FILE);
        let version = database::open_reader(&path).and_then(|connection| version_of(&connection));
        let version = version.map_err(|source| JournalError::sql("read the format version", &path, source))?;
        Ok(Self { path, version })
    }

    /// Undoes the migrations since [`Self::read`] in one transaction. No client may have been served meanwhile.
    ///
    /// # Errors
    /// Fails if SQLite fails, or a table that the earlier format lacks has rows. Nothing is changed then.
    pub fn restore(&self) -> Result<(), JournalError> {
        if Self::read(self.path.parent().unwrap_or(&self.path))?.version == self.version {
            return Ok(());
        }
        database::reopen_writer(&self.path, &JournalSettings::default())
            .and_then(|mut connection| revert(&mut connection, self.version))
            .map_err(|source| JournalError::sql("undo the format migration", &self.path, source))
    }
}

fn version_of(connection: &Connection) -> rusqlite::Result<i32> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0))
}

fn names(connection: &Connection, sql: &str, params: impl rusqlite::Params) -> rusqlite::Result<Vec<String>> {
    connection.prepare(sql)?.query_map(params, |row| row.get(0))?.collect()
}

/// Drops the tables and columns that an empty journal of the format `version` lacks.
fn revert(connection: &mut Connection, version: i32) -> rusqlite::Result<()> {
    let earlier = Connection::open_in_memory()?;
    database::migrate(&earlier, 0, version)?;
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    for table in names(&transaction, FORMAT_TABLES_SQL, [])? {
        let kept = names(&earlier, COLUMNS_SQL, [&table])?;
        if kept.is_empty() {
            // A follower can have applied transactions of a newer leader.
            if transaction.prepare(&format!("SELECT 1 FROM {table}"))?.exists([])? {
                let code = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_CONSTRAINT);
                return Err(rusqlite::Error::SqliteFailure(code, Some(format!("the new table {table} has rows"))));
            }
            transaction.execute_batch(&format!("DROP TABLE {table}"))?;
            continue;
        }
        for column in names(&transaction, COLUMNS_SQL, [&table])?.iter().filter(|column| !kept.contains(column)) {
            transaction.execute_batch(&format!("ALTER TABLE {table} DROP COLUMN {column}"))?;
        }
    }
    transaction.pragma_update(None, "user_version", version)?;
    transaction.commit()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first format whose release can upgrade in place.
    const FIRST_UPGRADING_FORMAT: i32 = 12;

    fn layout(connection: &Connection) -> (i32, Vec<String>) {
        let sql = "SELECT it.name || '.' || ifnull(field.name, '') FROM sqlite_schema AS it
            LEFT JOIN pragma_table_info(it.name) AS field ORDER BY 1";
        (version_of(connection).unwrap(), names(connection, sql, []).unwrap())
    }

    #[test]
    fn migrations_are_undone_unless_that_loses_rows() {
        let mut connection = Connection::open_in_memory().unwrap();
        database::migrate(&connection, 0, FIRST_UPGRADING_FORMAT).unwrap();
        let earlier = layout(&connection);
        database::upgrade(&connection, Path::new("")).unwrap();
        let current = layout(&connection);
        connection.execute("INSERT INTO loads VALUES (1, 1, '{}')", []).unwrap();
        revert(&mut connection, FIRST_UPGRADING_FORMAT).unwrap_err();
        assert_eq!(layout(&connection), current);
        connection.execute("DELETE FROM loads", []).unwrap();
        revert(&mut connection, FIRST_UPGRADING_FORMAT).unwrap();
        assert_eq!(layout(&connection), earlier);
    }
}
