//! Errors of queries.

use std::any::Any;
use std::error::Error;
use std::time::Duration;

use arrow::error::ArrowError;
use datafusion::error::DataFusionError;

use crate::message::plain_message;

/// A query failed. No message of the engine names a path, or a stream that the query did not name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum QueryError {
    /// The SQL is malformed or not read-only, or evaluating it failed, for example on a division by zero.
    #[error("{0}")]
    #[diagnostic(code(query_invalid), help("see docs/reference/sql.md for the supported SQL"))]
    Invalid(String),
    /// No durable stream has this name.
    #[error("table {0:?} does not exist")]
    #[diagnostic(code(query_unknown_table), help("list the tables with SHOW TABLES; quote names like \"a-b\""))]
    UnknownTable(String),
    /// The caller may not read a stream of this name, whether or not it exists.
    #[error("not allowed to read table {0:?}")]
    #[diagnostic(code(query_forbidden), help("use credentials with data.read on this stream"))]
    Forbidden(String),
    /// The query needs more memory or spill space than its limits allow.
    #[error("query exceeds a resource limit: {0}")]
    #[diagnostic(code(query_too_large), help("select fewer rows or columns, or raise the query memory limit"))]
    ResourceLimit(String),
    /// The query did not finish in time.
    #[error("query exceeded the timeout of {0:?}")]
    #[diagnostic(code(query_timeout), help("filter on streamcast_ts or litelink_offset, or raise the query timeout"))]
    Timeout(Duration),
    /// The maximum number of queries is running, or other work holds the memory that the query needs.
    #[error("{0}")]
    #[diagnostic(code(query_busy), help("retry later, or raise the limit on concurrent queries or memory"))]
    Busy(String),
    /// A stream cannot be read yet, for example just after a failover.
    #[error("{0}")]
    #[diagnostic(code(query_unavailable), help("retry later"))]
    Unavailable(String),
    /// Rows or metadata are missing, corrupt or unreachable.
    #[error("cannot read {what}: {reason}")]
    #[diagnostic(
        code(query_read_failed),
        help("retry the query; if it fails again, check the file or bucket that it names")
    )]
    Read {
        /// The rows or the location, such as `stream "trades"`.
        what: String,
        /// The underlying error.
        reason: String,
    },
    /// The engine could not start, or its source is closed.
    #[error("query engine failed: {0}")]
    #[diagnostic(code(query_internal), help("rewrite the query, and report this error"))]
    Internal(String),
}

impl QueryError {
    /// Returns a [`QueryError::Read`] for the stream `stream`.
    pub fn read(stream: &str, reason: impl ToString) -> Self {
        Self::Read { what: format!("stream {stream:?}"), reason: reason.to_string() }
    }

    pub(crate) fn into_datafusion(self) -> DataFusionError {
        DataFusionError::External(Box::new(self))
    }

    pub(crate) fn from_datafusion(error: DataFusionError) -> Self {
        let mut chain = std::iter::successors(Some(&error as &(dyn Error + 'static)), |error| (*error).source());
        if let Some(own) = chain.find_map(|error| error.downcast_ref::<Self>()) {
            return own.clone();
        }
        match error.find_root() {
            DataFusionError::ResourcesExhausted(reason) => Self::ResourceLimit(plain_message(reason)),
            // Only spilling does I/O outside the scan. The error's text has the path of the spill file.
            DataFusionError::IoError(error) => Self::ResourceLimit(format!("cannot spill: {}", error.kind())),
            DataFusionError::NotImplemented(what) => Self::Invalid(format!("not supported: {}", plain_message(what))),
            DataFusionError::Internal(reason) => Self::Invalid(plain_message(reason)),
            other => Self::Invalid(plain_message(&other.message())),
        }
    }

    /// DataFusion and Arrow panic on some values, such as a date that overflows.
    pub(crate) fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        Self::Invalid(format!("cannot evaluate the query: {}", plain_message(text.unwrap_or("no reason is known"))))
    }

    pub(crate) fn from_arrow(error: ArrowError) -> Self {
        Self::from_datafusion(error.into())
    }
}
