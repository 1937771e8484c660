//! The interface between the inbox and outbox protocol and a database driver.

use std::time::SystemTime;

use super::error::StoreError;
use super::schema::Dialect;

/// A database that a [`Store`](crate::Store) can use: `Sqlite` or `Postgres`. The trait is sealed.
#[expect(private_bounds, reason = "seals the trait")]
pub trait Database: Driver {}

/// The isolation level of a transaction. SQLite has only one.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Isolation {
    /// That of the database, on which the caller's SQL may rely.
    Default,
    /// For the library's own transactions, which order themselves by row locks and must see the rows that they waited for.
    ReadCommitted,
}

/// One database connection. Calls take effect in order, even if the future of an earlier one was dropped.
pub(crate) trait Driver: Send + Sync + 'static {
    const DIALECT: Dialect;

    fn begin(&self, isolation: Isolation) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Commits, or fails if the database has aborted the transaction.
    fn commit(&self) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Rolls back the transaction, if one is open.
    fn rollback(&self) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// Runs `sql` once for each list of parameters, in any order, and returns all result rows. Placeholders are `$1`,
    /// `$2` and so on.
    fn run(
        &self,
        sql: &str,
        executions: Vec<Vec<SqlValue>>,
    ) -> impl Future<Output = Result<Vec<Record>, StoreError>> + Send;
}

/// A parameter or result of the library's own statements.
#[derive(Debug)]
pub(crate) enum SqlValue {
    Integer(Option<i64>),
    Text(String),
}

impl SqlValue {
    /// Returns the current time in microseconds since the Unix epoch.
    pub(super) fn now() -> Self {
        let micros = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        i64::try_from(micros).unwrap_or(i64::MAX).into()
    }
}

impl From<i64> for SqlValue {
    fn from(value: i64) -> Self {
        Self::Integer(Some(value))
    }
}

impl From<u64> for SqlValue {
    fn from(value: u64) -> Self {
        i64::try_from(value).unwrap_or(i64::MAX).into()
    }
}

impl From<&str> for SqlValue {
    fn from(value: &str) -> Self {
        Self::Text(value.to_owned())
    }
}

/// A result row of one of the library's own statements.
#[derive(Debug)]
pub(crate) struct Record(pub(super) Vec<SqlValue>);

impl Record {
    pub(super) fn integer(&self, column: usize) -> Option<i64> {
        match self.0.get(column) {
            Some(SqlValue::Integer(value)) => *value,
            _ => None,
        }
    }

    /// Returns a count, offset or sequence number; 0 for NULL.
    pub(super) fn unsigned(&self, column: usize) -> u64 {
        self.integer(column).and_then(|value| value.try_into().ok()).unwrap_or(0)
    }

    pub(super) fn text(&self, column: usize) -> &str {
        match self.0.get(column) {
            Some(SqlValue::Text(text)) => text,
            _ => "",
        }
    }
}

/// The leading key columns of every table: the stream's name, and the publisher or subscriber id.
#[derive(Debug)]
pub(super) struct TableKey {
    pub(super) stream: String,
    pub(super) id: String,
}

impl TableKey {
    /// Returns a statement's parameters: the key as `$1` and `$2`, followed by `rest`.
    pub(super) fn with(&self, rest: impl IntoIterator<Item = SqlValue>) -> Vec<SqlValue> {
        [self.stream.as_str().into(), self.id.as_str().into()].into_iter().chain(rest).collect()
    }
}
