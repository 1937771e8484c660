//! The interface through which the SQL endpoint reaches the query engine.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use miette::Diagnostic;
use serde::{Deserialize, Serialize};
use streamcast_proto::DiagnosticDisplayExt as _;
use utoipa::ToSchema;

/// A read-only SQL query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schema(as = Query)]
pub struct SqlRequest {
    /// One SQL statement. Each durable stream is a table.
    #[serde(default)]
    pub sql: String,
    /// In place of `sql`, the streams whose rows are merged in the order of event time, as `ndjson` or `arrow`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub replay: Option<serde_json::Value>,
    /// The values of `$1`, `$2` and so on. A string takes the type that its place suggests, and
    /// `{"type": "numeric", "value": "1.5"}` names one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<serde_json::Value>,
    /// Only plan the statement. The result has no rows, and begins with a column for each parameter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub describe: bool,
    /// The name that the catalog gives to the database. The default is `streamcast`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// `json`, `ndjson`, `csv`, `csv-raw`, `arrow`, `parquet` or `table`. The default is chosen by `Accept`, and
    /// otherwise `json`. `csv` puts an apostrophe before text that a spreadsheet would run as a formula.
    pub format: Option<String>,
    /// Ignore the rows after this offset.
    pub as_of_offset: Option<i64>,
    /// Ignore the rows stamped after this time: RFC 3339, or an age such as `5m`.
    pub as_of_time: Option<String>,
}

/// Decides whether the caller of a query may read the stream with the given name. The flag is true if the query is about
/// to read it, which is audited, and false if it only lists or resolves names.
pub type StreamReadCheck = Arc<dyn Fn(&str, bool) -> bool + Send + Sync>;

/// The sender of a query.
pub struct SqlCaller {
    /// The name of its principal, if the broker has a policy.
    pub name: Option<String>,
    /// Its grants.
    pub may_read: StreamReadCheck,
}

impl SqlCaller {
    /// Returns a caller that may read every stream.
    #[must_use]
    pub fn unrestricted() -> Self {
        Self { name: None, may_read: Arc::new(|_, _| true) }
    }
}

/// The result of a running query. Dropping it cancels the query.
pub struct SqlOutput {
    /// Media type of the chunks.
    pub media_type: &'static str,
    /// The encoded result. It is complete only if the stream ends without an error.
    pub chunks: BoxStream<'static, Result<Bytes, SqlError>>,
}

/// Resource use of a [`SqlService`], for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SqlServiceStats {
    /// Number of running queries.
    pub running: u64,
    /// Maximum number of running queries.
    pub max_running: usize,
    /// Memory reserved by running queries, in bytes.
    pub memory_bytes: u64,
    /// Size of the cached Parquet footers, in bytes.
    pub footer_cache_bytes: u64,
    /// Bytes read from Parquet files since the start.
    pub read_bytes: u64,
}

/// Executes SQL queries on threads of its own. Implemented by the broker.
pub trait SqlService: Send + Sync {
    /// Starts a query and resolves when its first output is ready. `accept` is the request's `Accept` header, or
    /// empty. Dropping the future cancels the query.
    fn execute(
        &self,
        request: SqlRequest,
        accept: &str,
        caller: SqlCaller,
    ) -> BoxFuture<'_, Result<SqlOutput, SqlError>>;

    /// Returns the current resource use.
    fn stats(&self) -> SqlServiceStats;
}

/// A failed query, with the code and help text of the error that caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize, ToSchema)]
#[error("{message}")]
#[schema(as = QueryErrorDetail)]
pub struct SqlError {
    /// HTTP status that classifies the error.
    #[serde(default)]
    #[schema(required = false)]
    pub status: u16,
    /// Stable error code.
    pub code: String,
    /// One line that says what failed.
    pub message: String,
    /// Advice for the user.
    pub help: Option<String>,
}

/// The class of a [`SqlError`].
#[derive(Debug, Clone, Copy)]
#[repr(u16)]
pub enum SqlErrorKind {
    /// The request or its SQL is invalid.
    Invalid = 400,
    /// The caller has no valid credentials.
    Unauthenticated = 401,
    /// The caller may not read a stream.
    Forbidden = 403,
    /// The query names a stream that does not exist.
    UnknownTable = 404,
    /// The query needs more than its limits allow.
    ResourceLimit = 422,
    /// Too many queries are running.
    Busy = 429,
    /// Stored data cannot be read, or the engine has a bug.
    Internal = 500,
    /// The program was built without SQL.
    NotBuilt = 501,
    /// The broker is shutting down, or cannot read a stream yet.
    Unavailable = 503,
    /// The query exceeded its time limit.
    Timeout = 504,
}

impl SqlError {
    /// Whether the error is of one of the classes `kinds`.
    #[must_use]
    pub fn is_any(&self, kinds: &[SqlErrorKind]) -> bool {
        kinds.iter().any(|kind| *kind as u16 == self.status)
    }

    /// Copies the message, code and help text of `error`.
    #[must_use]
    pub fn new(kind: SqlErrorKind, error: &dyn Diagnostic) -> Self {
        Self {
            status: kind as u16,
            code: error.code().map(|code| code.to_string()).unwrap_or_default(),
            message: error.redacted(),
            help: error.help().map(|help| help.to_string()),
        }
    }

    /// The error for a request that is malformed apart from its SQL.
    #[must_use]
    pub fn invalid_request(reason: impl Display) -> Self {
        Self::new(SqlErrorKind::Invalid, &QueryTransportError::InvalidRequest(reason.to_string()))
    }

    /// The error of a build without the `sql` feature.
    #[must_use]
    pub fn not_built() -> Self {
        Self::new(SqlErrorKind::NotBuilt, &QueryTransportError::NotBuilt)
    }
}

impl Diagnostic for SqlError {
    fn code<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(&self.code))
    }

    fn help<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(self.help.as_ref()?))
    }
}

/// A query that failed outside the engine.
#[derive(Debug, thiserror::Error, Diagnostic)]
pub(super) enum QueryTransportError {
    #[error("invalid query request: {0}")]
    #[diagnostic(code(invalid_query_request))]
    InvalidRequest(String),
    #[error("this build has no SQL support")]
    #[diagnostic(code(sql_not_built), help("Build with the `sql` feature, which is the default."))]
    NotBuilt,
    #[error("the request's credentials have expired or no longer grant access")]
    #[diagnostic(code(authentication_required))]
    AccessLost,
    #[error("authentication failed")]
    #[diagnostic(code(authentication_required))]
    InvalidCredentials,
    #[error("too many failed logins")]
    #[diagnostic(code(too_many_failures), help("Check the password, and retry in a minute."))]
    TooManyFailures,
    #[error("not allowed to read any table")]
    #[diagnostic(code(query_forbidden), help("use credentials with data.read on this stream"))]
    NoGrant,
    #[error("the broker or this client has too many connections")]
    #[diagnostic(
        code(too_many_connections),
        help("Close a connection, or raise `max_connections` or the client's quota.")
    )]
    TooManyConnections,
    #[error("the broker, or the leader of its group, is unavailable")]
    #[diagnostic(code(broker_unavailable), help("Retry the command."))]
    NotServed,
    #[error("this client already runs its share of the queries")]
    #[diagnostic(code(query_busy), help("retry later, or raise the limit on concurrent queries or memory"))]
    ShareExhausted,
    #[error("the broker is shutting down")]
    #[diagnostic(code(broker_unavailable), help("Retry the command."))]
    ShuttingDown,
}
