//! Errors with their SQLSTATE codes (PostgreSQL manual, appendix A).

use std::io;

use arrow::error::ArrowError;
use pgwire::error::PgWireError;
use pgwire::messages::PgWireBackendMessage;
use pgwire::messages::response::ErrorResponse;
use streamcast_api::SqlError;

pub(crate) const NOT_SUPPORTED: &str = "0A000";
pub(crate) const CONNECTION_FAILURE: &str = "08006";
pub(crate) const PROTOCOL_VIOLATION: &str = "08P01";
pub(crate) const INVALID_VALUE: &str = "22023";
pub(crate) const NO_PRIVILEGE: &str = "42501";
pub(crate) const NO_TRANSACTION: &str = "25P01";
pub(crate) const FAILED_TRANSACTION: &str = "25P02";
pub(crate) const READ_ONLY: &str = "25006";
pub(crate) const UNKNOWN_STATEMENT: &str = "26000";
pub(crate) const INVALID_AUTHORIZATION: &str = "28000";
pub(crate) const UNKNOWN_CURSOR: &str = "34000";
pub(crate) const SYNTAX_ERROR: &str = "42601";
pub(crate) const UNKNOWN_OBJECT: &str = "42704";
pub(crate) const DUPLICATE_CURSOR: &str = "42P03";
pub(crate) const DUPLICATE_STATEMENT: &str = "42P05";
pub(crate) const TOO_MANY_CONNECTIONS: &str = "53300";
pub(crate) const LIMIT_EXCEEDED: &str = "54000";
pub(crate) const CANCELLED: &str = "57014";
pub(crate) const SHUTDOWN: &str = "57P01";
pub(crate) const IDLE_TIMEOUT: &str = "57P05";
pub(crate) const INTERNAL_ERROR: &str = "XX000";

/// The engine has one code for all invalid queries. These parts of its messages select a more exact SQLSTATE.
const INVALID_QUERY_STATES: &[(&str, &str)] = &[
    ("syntax error", SYNTAX_ERROR),
    ("SQL is read-only", READ_ONLY),
    ("not supported", NOT_SUPPORTED),
    ("No field named", "42703"),
    ("Invalid function", "42883"),
    ("does not accept the arguments", "42883"),
    ("must be in GROUP BY", "42803"),
    ("Divide by zero", "22012"),
    ("overflow", "22003"),
    ("Cannot cast", "22P02"),
    ("is not a ", "22P02"),
    ("too complex", "54001"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PgError {
    pub(crate) state: &'static str,
    pub(crate) message: String,
    hint: Option<String>,
    /// Whether the error ends the connection.
    pub(crate) is_fatal: bool,
}

pub(crate) type Result<T, E = PgError> = std::result::Result<T, E>;

impl PgError {
    pub(crate) fn new(state: &'static str, message: impl ToString) -> Self {
        Self { state, message: message.to_string(), hint: None, is_fatal: false }
    }

    pub(crate) fn fatal(state: &'static str, message: impl ToString) -> Self {
        Self { is_fatal: true, ..Self::new(state, message) }
    }

    pub(crate) fn to_message(&self) -> PgWireBackendMessage {
        let severity = if self.is_fatal { "FATAL" } else { "ERROR" };
        let fields = [(b'S', severity), (b'V', severity), (b'C', self.state), (b'M', &self.message)];
        let fields = fields.into_iter().chain(self.hint.as_deref().map(|hint| (b'H', hint)));
        // A zero byte would end the field.
        let fields = fields.map(|(kind, text)| (kind, text.replace('\0', " ")));
        PgWireBackendMessage::ErrorResponse(ErrorResponse::new(fields.collect()))
    }
}

impl From<SqlError> for PgError {
    fn from(error: SqlError) -> Self {
        let state = match error.status {
            400 => {
                let found = INVALID_QUERY_STATES.iter().find(|(text, _)| error.message.contains(text));
                found.map_or("42000", |(_, state)| *state)
            }
            401 => "28P01",
            403 => NO_PRIVILEGE,
            404 => "42P01",
            422 => "53200",
            429 => "53000",
            503 => "57P03",
            504 => CANCELLED,
            _ => "58000",
        };
        Self { state, is_fatal: error.status == 401, message: error.message, hint: error.help }
    }
}

impl From<io::Error> for PgError {
    fn from(error: io::Error) -> Self {
        Self::fatal(CONNECTION_FAILURE, error)
    }
}

impl From<PgWireError> for PgError {
    fn from(error: PgWireError) -> Self {
        Self::fatal(PROTOCOL_VIOLATION, error)
    }
}

impl From<ArrowError> for PgError {
    fn from(error: ArrowError) -> Self {
        Self::new("22000", error)
    }
}
