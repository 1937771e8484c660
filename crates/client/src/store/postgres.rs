//! The PostgreSQL driver. It keeps no session state and no named statements, so it works behind a transaction pooler.

use std::error::Error as _;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::try_join_all;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::database::{Database, Driver, Isolation, Record, SqlValue};
use super::error::StoreError;
use super::postgres_url::ConnectionString;
use super::schema::Dialect;
use super::transaction::{Store, StoreOptions, Transaction};
use crate::tls::{TlsClientConfigError, TlsTrustStore, add_ca_file, client_config};

/// A [`Store`] in a PostgreSQL database.
pub type PostgresStore = Store<Postgres>;

/// The [`Database`] of a [`PostgresStore`].
#[derive(Debug)]
pub struct Postgres(Client);

impl Store<Postgres> {
    /// Connects, and creates the missing tables. `url` is a URL or a key-value string, as for
    /// [`tokio_postgres::Config`]. The store does not reconnect; see [`StoreError::ConnectionLost`]. Set
    /// `keepalives_idle` and `tcp_user_timeout` to limit the wait for a server that has become unreachable.
    ///
    /// TLS is used if the server offers it, and the `sslmode` values `require`, `verify-ca` and `verify-full` insist on
    /// it. Unlike with libpq, the certificate and host name are then always verified: against the file `sslrootcert`, or
    /// else [`StoreOptions::trust`].
    ///
    /// Transactions that the caller receives have the database's default isolation level. The library's own are always
    /// read committed.
    ///
    /// # Errors
    /// [`StoreError::Postgres`], [`StoreError::Tls`] or [`StoreError::NewerSchema`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), streamcast_client::StoreError> {
    /// let store = streamcast_client::PostgresStore::connect("postgres://app@db.example.com/shop").await?;
    /// let tx = store.transaction().await?;
    /// tx.execute("INSERT INTO orders VALUES ($1)", &[&7_i64]).await?;
    /// tx.commit().await
    /// # }
    /// ```
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        Self::connect_with(url, StoreOptions::default()).await
    }

    /// Like [`PostgresStore::connect`], with settings.
    ///
    /// # Errors
    /// As [`PostgresStore::connect`].
    pub async fn connect_with(url: &str, options: StoreOptions) -> Result<Self, StoreError> {
        let trust = options.trust.clone();
        let ConnectionString { text, root_certificates } = ConnectionString::new(url);
        let tls = tokio::task::spawn_blocking(move || tls_config(root_certificates.as_deref(), &trust));
        let mut tls =
            tls.await.map_err(|_| StoreError::TaskEnded)?.map_err(|error| StoreError::Tls(Arc::new(error)))?;
        tls.alpn_protocols = vec![b"postgresql".to_vec()];
        let connected = tokio_postgres::connect(&text, MakeRustlsConnect::new(tls)).await;
        let (client, connection) = connected.map_err(|error| StoreError::Postgres(Arc::new(error)))?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::warn!(error = describe(&error), "lost the connection to PostgreSQL");
            }
        });
        Self::prepare(Postgres(client), &options).await
    }
}

fn tls_config(root_certificates: Option<&Path>, trust: &TlsTrustStore) -> Result<ClientConfig, TlsClientConfigError> {
    let Some(path) = root_certificates else { return trust.config().map(Arc::unwrap_or_clone) };
    let mut roots = RootCertStore::empty();
    add_ca_file(&mut roots, path)?;
    client_config(roots)
}

impl Deref for Transaction<Postgres> {
    type Target = Client;

    /// Returns the connection, whose statements run inside this transaction.
    fn deref(&self) -> &Client {
        &self.driver().0
    }
}

impl Postgres {
    async fn query(&self, sql: &str, parameters: Vec<SqlValue>) -> Result<Vec<Row>, Error> {
        let typed = parameters.iter().map(|parameter| match parameter {
            SqlValue::Integer(value) => (value as &(dyn ToSql + Sync), Type::INT8),
            SqlValue::Text(text) => (text as &(dyn ToSql + Sync), Type::TEXT),
        });
        let typed: Vec<_> = typed.collect();
        self.0.query_typed(sql, &typed).await
    }
}

impl Database for Postgres {}

impl Driver for Postgres {
    const DIALECT: Dialect = Dialect::Postgres;

    async fn begin(&self, isolation: Isolation) -> Result<(), StoreError> {
        let sql = match isolation {
            Isolation::Default => "BEGIN",
            Isolation::ReadCommitted => "BEGIN ISOLATION LEVEL READ COMMITTED",
        };
        Ok(self.0.batch_execute(sql).await?)
    }

    async fn commit(&self) -> Result<(), StoreError> {
        // In an aborted transaction, a bare `COMMIT` rolls back and reports success, whereas `SELECT` fails.
        Ok(self.0.batch_execute("SELECT 1; COMMIT").await?)
    }

    async fn rollback(&self) -> Result<(), StoreError> {
        Ok(self.0.batch_execute("ROLLBACK").await?)
    }

    async fn run(&self, sql: &str, executions: Vec<Vec<SqlValue>>) -> Result<Vec<Record>, StoreError> {
        // Concurrent queries are pipelined on the connection.
        let results = try_join_all(executions.into_iter().map(|parameters| self.query(sql, parameters))).await?;
        Ok(results.iter().flatten().map(decode).collect::<Result<_, _>>()?)
    }
}

fn decode(row: &Row) -> Result<Record, Error> {
    let values = row.columns().iter().enumerate().map(|(index, column)| {
        if *column.type_() == Type::TEXT {
            row.try_get(index).map(SqlValue::Text)
        } else {
            row.try_get(index).map(SqlValue::Integer)
        }
    });
    values.collect::<Result<_, _>>().map(Record)
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        let severity = error.as_db_error().and_then(|error| error.parsed_severity());
        if error.is_closed() || matches!(severity, Some(Severity::Fatal | Severity::Panic)) {
            Self::ConnectionLost(Arc::new(error))
        } else if error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION) {
            Self::TransactionAborted
        } else {
            Self::Postgres(Arc::new(error))
        }
    }
}

/// Formats an error with its cause, because the driver's own text is only a category, such as "db error".
pub(super) fn describe(error: &Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
