//! The error format of the admin API.

use std::fmt::Display;

use miette::Diagnostic;
use serde::{Deserialize, Serialize};
use streamcast_proto::DiagnosticDisplayExt as _;

/// The class of a failed admin operation. It selects the HTTP status and the command's exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdminErrorKind {
    /// The request is invalid, or not allowed in the stream's current state. Nothing was changed.
    Invalid,
    /// The stream or connection does not exist.
    NotFound,
    /// The operation ran and failed.
    Failed,
    /// The disk or the object store failed, or holds unexpected data.
    Storage,
    /// The broker is busy or shutting down. The request can be retried.
    Unavailable,
}

/// A failed admin operation, with the code and help text of the error that caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct AdminError {
    /// The class of the failure.
    pub kind: AdminErrorKind,
    /// Stable code from `docs/reference/error-codes.md`.
    pub code: Option<String>,
    /// One line that says what failed.
    pub message: String,
    /// Advice for the operator.
    pub help: Option<String>,
}

impl AdminError {
    /// Copies the message, code and help text of `error`.
    #[must_use]
    pub fn new(kind: AdminErrorKind, error: &dyn Diagnostic) -> Self {
        Self {
            kind,
            code: error.code().map(|code| code.to_string()),
            message: error.redacted(),
            help: error.help().map(|help| help.to_string()),
        }
    }
}

impl Diagnostic for AdminError {
    fn code<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(self.code.as_ref()?))
    }

    fn help<'a>(&'a self) -> Option<Box<dyn Display + 'a>> {
        Some(Box::new(self.help.as_ref()?))
    }
}

/// A request that cannot be parsed.
#[derive(Debug, thiserror::Error, Diagnostic)]
#[error("invalid admin request: {0}")]
#[diagnostic(code(invalid_admin_request), help("Use the same version for the command and the broker."))]
pub struct InvalidAdminRequest(pub String);

impl From<InvalidAdminRequest> for AdminError {
    fn from(error: InvalidAdminRequest) -> Self {
        Self::new(AdminErrorKind::Invalid, &error)
    }
}
