//! The errors that the admin API's transport adds to those of its operations, and the status of each.

use axum::http::StatusCode;
use miette::Diagnostic;
use streamcast_streams::{AdminError, AdminErrorKind};

/// The HTTP status of an error of this kind.
pub(super) fn status_of(kind: AdminErrorKind) -> StatusCode {
    match kind {
        AdminErrorKind::Invalid => StatusCode::BAD_REQUEST,
        AdminErrorKind::NotFound => StatusCode::NOT_FOUND,
        AdminErrorKind::Failed | AdminErrorKind::Storage => StatusCode::INTERNAL_SERVER_ERROR,
        AdminErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// A request that failed before or outside its operation.
#[derive(Debug, thiserror::Error, Diagnostic)]
pub(super) enum AdminTransportError {
    #[error("too many admin operations are running")]
    #[diagnostic(code(admin_busy), help("Retry when one has finished."))]
    Busy,
    #[error("the admin operation was aborted")]
    #[diagnostic(
        code(admin_aborted),
        help("The broker's log has the cause. Check the stream with `show`, then retry.")
    )]
    Aborted,
}

impl From<AdminTransportError> for AdminError {
    fn from(error: AdminTransportError) -> Self {
        let kind = match error {
            AdminTransportError::Busy => AdminErrorKind::Unavailable,
            AdminTransportError::Aborted => AdminErrorKind::Failed,
        };
        Self::new(kind, &error)
    }
}
