//! A store and its transactions, for any database.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::database::{Database, Isolation, Record, SqlValue};
use super::error::StoreError;
use super::schema::{Dialect, SCHEMA_VERSION, store_ddl};

/// Key of the PostgreSQL advisory lock under which the tables are created.
const SCHEMA_LOCK_KEY: i64 = i64::from_be_bytes(*b"strmcast");

/// Settings of a [`Store`].
#[derive(Debug, Clone)]
#[must_use]
pub struct StoreOptions {
    create_tables: bool,
    pub(super) busy_timeout: Duration,
    #[cfg(feature = "postgres")]
    pub(super) trust: crate::tls::TlsTrustStore,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            create_tables: true,
            busy_timeout: Duration::from_secs(30),
            #[cfg(feature = "postgres")]
            trust: crate::tls::TlsTrustStore::default(),
        }
    }
}

impl StoreOptions {
    /// With `false`, the tables of [`store_ddl`] must already exist.
    pub fn create_tables(self, create_tables: bool) -> Self {
        Self { create_tables, ..self }
    }

    /// Sets how long a call waits for the store's open transaction, or for another writer of a SQLite file; 30 s by
    /// default.
    pub fn busy_timeout(self, busy_timeout: Duration) -> Self {
        Self { busy_timeout, ..self }
    }

    /// Sets the root certificates for TLS to PostgreSQL. The default is those of the system.
    #[cfg(feature = "postgres")]
    pub fn trust(self, trust: crate::tls::TlsTrustStore) -> Self {
        Self { trust, ..self }
    }
}

/// A connection to the caller's database, which also holds the tables of inboxes and outboxes. Created by
/// `SqliteStore::open` or `PostgresStore::connect`.
///
/// Clones share the connection, which runs one transaction at a time. For parallel transactions, open more stores.
pub struct Store<D: Database>(Arc<StoreConnection<D>>);

struct StoreConnection<D> {
    driver: D,
    /// Held from before `BEGIN` until `COMMIT` or `ROLLBACK` has finished.
    lock: Arc<Mutex<()>>,
    busy_timeout: Duration,
    runtime: Handle,
}

impl<D: Database> Store<D> {
    /// Creates the tables if requested, and checks their version.
    pub(super) async fn prepare(driver: D, options: &StoreOptions) -> Result<Self, StoreError> {
        let (lock, busy_timeout, runtime) = (Arc::default(), options.busy_timeout, Handle::current());
        let store = Self(Arc::new(StoreConnection { driver, lock, busy_timeout, runtime }));
        let tx = store.internal_transaction().await?;
        if D::DIALECT == Dialect::Postgres {
            // Concurrent `CREATE TABLE IF NOT EXISTS` statements collide.
            tx.run("SELECT FROM pg_advisory_xact_lock($1)", vec![SCHEMA_LOCK_KEY.into()]).await?;
        }
        if options.create_tables {
            for statement in store_ddl(D::DIALECT) {
                tx.run(&statement, Vec::new()).await?;
            }
        }
        let found = tx.run("SELECT CAST(max(streamcast_version) AS BIGINT) FROM streamcast_schema", Vec::new()).await?;
        match found.first().and_then(|record| record.integer(0)) {
            Some(version) if version > SCHEMA_VERSION => return Err(StoreError::NewerSchema(version)),
            Some(_) => {}
            None => drop(tx.run("INSERT INTO streamcast_schema VALUES ($1)", vec![SCHEMA_VERSION.into()]).await?),
        }
        tx.commit().await?;
        Ok(store)
    }

    /// Begins a transaction, once the store's open one has ended. Cancel-safe.
    ///
    /// # Errors
    /// [`StoreError::Busy`] if the open transaction does not end in time, or the database's error.
    pub async fn transaction(&self) -> Result<Transaction<D>, StoreError> {
        self.begin(self.lock_in_time().await?, Isolation::Default).await
    }

    /// Like [`Store::transaction`], for the library's statements only.
    pub(super) async fn internal_transaction(&self) -> Result<Transaction<D>, StoreError> {
        self.begin(self.lock_in_time().await?, Isolation::ReadCommitted).await
    }

    async fn lock_in_time(&self) -> Result<OwnedMutexGuard<()>, StoreError> {
        let limit = self.0.busy_timeout;
        let lock = tokio::time::timeout(limit, Arc::clone(&self.0.lock).lock_owned());
        lock.await.map_err(|_| StoreError::Busy(limit))
    }

    /// Like [`Store::internal_transaction`] without the time limit, so that a long transaction does not stop a background
    /// task.
    pub(super) async fn background_transaction(&self) -> Result<Transaction<D>, StoreError> {
        self.begin(Arc::clone(&self.0.lock).lock_owned().await, Isolation::ReadCommitted).await
    }

    async fn begin(&self, lock: OwnedMutexGuard<()>, isolation: Isolation) -> Result<Transaction<D>, StoreError> {
        // Created first, so that a cancelled `BEGIN` is rolled back.
        let tx = Transaction { store: self.clone(), lock: Some(lock), on_commit: Vec::new(), is_incomplete: false };
        tx.driver().begin(isolation).await?;
        Ok(tx)
    }
}

impl<D: Database> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<D: Database> fmt::Debug for Store<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("dialect", &D::DIALECT).finish_non_exhaustive()
    }
}

/// An open transaction, for the caller's SQL, the removal of inbox rows and the enqueueing of outbox rows. Dropping it
/// rolls it back.
///
/// On SQLite, `call` gives access to the `rusqlite` connection. On PostgreSQL, the transaction dereferences to the
/// `tokio_postgres` client. Savepoints may be used, but must not be rolled back across an outbox `send`. Do not run
/// `COMMIT` or a plain `ROLLBACK`.
#[must_use = "a transaction rolls back unless it is committed"]
pub struct Transaction<D: Database> {
    store: Store<D>,
    /// `None` once the transaction has ended.
    lock: Option<OwnedMutexGuard<()>>,
    on_commit: Vec<Box<dyn FnOnce() + Send + Sync>>,
    /// Set during a change that takes several statements, so that a part of it is never committed.
    pub(super) is_incomplete: bool,
}

impl<D: Database> Transaction<D> {
    /// Commits the transaction. Once polled, the commit continues even if the future is dropped.
    ///
    /// # Errors
    /// [`StoreError`]. The transaction is rolled back, unless the connection was lost: then the outcome is unknown.
    pub async fn commit(mut self) -> Result<(), StoreError> {
        if self.is_incomplete {
            return Err(StoreError::TransactionAborted);
        }
        let runtime = self.store.0.runtime.clone();
        let commit = runtime.spawn(async move {
            self.driver().commit().await?;
            self.on_commit.drain(..).for_each(|callback| callback());
            drop(self.lock.take());
            Ok(())
        });
        commit.await.map_err(|_| StoreError::TaskEnded)?
    }

    /// Rolls the transaction back. Unlike a drop, this waits for the database. Cancel-safe.
    ///
    /// # Errors
    /// The database's error.
    pub async fn rollback(mut self) -> Result<(), StoreError> {
        self.driver().rollback().await?;
        drop(self.lock.take());
        Ok(())
    }

    pub(super) fn driver(&self) -> &D {
        &self.store.0.driver
    }

    pub(super) fn belongs_to(&self, store: &Store<D>) -> bool {
        Arc::ptr_eq(&self.store.0, &store.0)
    }

    /// Runs `callback` after a successful commit, before the store's next transaction begins.
    pub(super) fn on_commit(&mut self, callback: impl FnOnce() + Send + Sync + 'static) {
        self.on_commit.push(Box::new(callback));
    }

    /// Runs one of the library's statements and returns its rows.
    pub(super) async fn run(&self, sql: &str, parameters: Vec<SqlValue>) -> Result<Vec<Record>, StoreError> {
        self.driver().run(sql, vec![parameters]).await
    }
}

impl<D: Database> Drop for Transaction<D> {
    fn drop(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        let store = self.store.clone();
        self.store.0.runtime.spawn(async move {
            // If the rollback fails, the connection is unusable, and the next transaction reports that.
            let _ = store.0.driver.rollback().await;
            drop(lock);
        });
    }
}

impl<D: Database> fmt::Debug for Transaction<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("store", &self.store).finish_non_exhaustive()
    }
}
