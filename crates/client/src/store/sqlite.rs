//! The SQLite driver. Every call runs on Tokio's blocking pool, because it may wait for a file lock or an fsync.

use std::path::Path;
use std::sync::Arc;

use rusqlite::types::{Assign, ValueRef};
use rusqlite::{Connection, params_from_iter};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::database::{Database, Driver, Isolation, Record, SqlValue};
use super::error::StoreError;
use super::schema::Dialect;
use super::transaction::{Store, StoreOptions, Transaction};

/// A [`Store`] in a SQLite file.
pub type SqliteStore = Store<Sqlite>;

/// The [`Database`] of a [`SqliteStore`].
#[derive(Debug)]
pub struct Sqlite {
    /// `None` only while it is being dropped.
    connection: Option<Arc<Mutex<Connection>>>,
}

impl Store<Sqlite> {
    /// Opens or creates the file at `path`, in WAL mode with `synchronous=FULL`, and creates the missing tables.
    /// Transactions use `BEGIN IMMEDIATE`, so processes can share the file.
    ///
    /// # Errors
    /// [`StoreError::Sqlite`] or [`StoreError::NewerSchema`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("state.db");
    /// let store = streamcast_client::SqliteStore::open(path).await?;
    /// let tx = store.transaction().await?;
    /// tx.call(|db| db.execute("CREATE TABLE orders (id INTEGER)", [])).await?;
    /// tx.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::open_with(path, StoreOptions::default()).await
    }

    /// Like [`SqliteStore::open`], with settings.
    ///
    /// # Errors
    /// As [`SqliteStore::open`].
    pub async fn open_with(path: impl AsRef<Path>, options: StoreOptions) -> Result<Self, StoreError> {
        let path = path.as_ref().to_owned();
        // SQLite takes the timeout as 32-bit milliseconds.
        let busy_timeout = options.busy_timeout.min(std::time::Duration::from_millis(i32::MAX.unsigned_abs().into()));
        let connection = blocking(move || {
            let connection = Connection::open(path)?;
            connection.busy_timeout(busy_timeout)?;
            connection.pragma_update(None, "journal_mode", "WAL")?;
            connection.pragma_update(None, "synchronous", "FULL")?;
            Ok(connection)
        });
        Self::prepare(Sqlite { connection: Some(Arc::new(Mutex::new(connection.await?))) }, &options).await
    }
}

impl Transaction<Sqlite> {
    /// Runs `work` inside this transaction, on a thread that may block. If the future is dropped, `work` may still run.
    ///
    /// # Errors
    /// The error of `work`, or [`StoreError::TransactionAborted`] if SQLite has rolled back after an earlier error.
    pub async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.driver().in_transaction(work).await
    }
}

impl Sqlite {
    async fn with_connection<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let connection = self.connection.clone().ok_or(StoreError::TaskEnded)?.lock_owned().await;
        blocking(move || Ok(work(&connection)?)).await
    }

    /// Runs `work` unless the transaction has ended. Some errors, such as a full disk, make SQLite roll back, and each
    /// later statement would then commit on its own.
    async fn in_transaction<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let result = self.with_connection(|db| (!db.is_autocommit()).then(|| work(db)).transpose()).await?;
        result.ok_or(StoreError::TransactionAborted)
    }
}

impl Database for Sqlite {}

impl Driver for Sqlite {
    const DIALECT: Dialect = Dialect::Sqlite;

    async fn begin(&self, _: Isolation) -> Result<(), StoreError> {
        self.with_connection(|db| db.execute_batch("BEGIN IMMEDIATE")).await
    }

    async fn commit(&self) -> Result<(), StoreError> {
        self.in_transaction(|db| db.execute_batch("COMMIT")).await
    }

    async fn rollback(&self) -> Result<(), StoreError> {
        self.with_connection(|db| if db.is_autocommit() { Ok(()) } else { db.execute_batch("ROLLBACK") }).await
    }

    async fn run(&self, sql: &str, executions: Vec<Vec<SqlValue>>) -> Result<Vec<Record>, StoreError> {
        let sql = sql.replace('$', "?");
        self.in_transaction(move |db| {
            let (mut statement, mut records) = (db.prepare_cached(&sql)?, Vec::new());
            for parameters in executions {
                let mut rows = statement.query(params_from_iter(parameters))?;
                while let Some(row) = rows.next()? {
                    let values = (0..row.as_ref().column_count()).map(|column| match row.get_ref(column)? {
                        ValueRef::Text(_) => row.get(column).map(SqlValue::Text),
                        _ => row.get(column).map(SqlValue::Integer),
                    });
                    records.push(Record(values.collect::<Result<_, _>>()?));
                }
            }
            Ok(records)
        })
        .await
    }
}

impl Drop for Sqlite {
    /// Closes the connection on the blocking pool, because closing checkpoints the WAL.
    fn drop(&mut self) {
        let connection = self.connection.take();
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(|| drop(connection));
        }
    }
}

impl rusqlite::ToSql for SqlValue {
    fn to_sql(&self, target: Assign<'_>) -> rusqlite::Result<()> {
        match self {
            Self::Integer(value) => value.to_sql(target),
            Self::Text(text) => text.to_sql(target),
        }
    }
}

impl From<rusqlite::Error> for StoreError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(Arc::new(error))
    }
}

/// Runs `work` on the blocking pool. A panic continues in the caller.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(StoreError::TaskEnded),
    })
}
