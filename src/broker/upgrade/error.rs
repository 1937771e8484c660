//! The errors of an upgrade in place.

use std::io;
use std::path::PathBuf;

use streamcast_streams::{AdminError, AdminErrorKind};

/// An upgrade in place was refused or failed.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The broker does not own its process.
    #[error("an embedded broker or a demo cannot be upgraded in place")]
    #[diagnostic(code(upgrade_refused))]
    Unsupported,
    /// The caller could gain the broker's privileges.
    #[error("user {0} is neither root nor the broker's user")]
    #[diagnostic(code(upgrade_refused))]
    Forbidden(u32),
    /// The request is malformed.
    #[error("invalid upgrade request: {0}")]
    #[diagnostic(code(upgrade_refused))]
    InvalidRequest(String),
    /// Another upgrade or an admin operation has not ended.
    #[error("{0} is in progress")]
    #[diagnostic(code(upgrade_refused))]
    Busy(&'static str),
    /// The new program would start with settings that the running broker has not validated.
    #[error("the configuration {0}")]
    #[diagnostic(code(upgrade_config_changed), help("Apply the change with SIGHUP or a restart, or undo it."))]
    ConfigChanged(String),
    /// The new program cannot be opened, may have been changed by another user, or fails its check.
    #[error("{}: {reason}", path.display())]
    #[diagnostic(code(upgrade_check_failed), help("The broker is unchanged."))]
    CheckFailed {
        /// Path of the new program.
        path: PathBuf,
        /// The failed requirement, or the program's output.
        reason: String,
    },
    /// The new program passed its check, but did not take over.
    #[error("the upgrade failed: {0}")]
    #[diagnostic(code(upgrade_failed), help("See the broker's log."))]
    Failed(String),
    /// The state that the previous program passed on cannot be read.
    #[error("cannot read the handover list: {0}")]
    #[diagnostic(code(upgrade_failed), help("See the broker's log."))]
    InvalidList(#[source] io::Error),
}

impl From<UpgradeError> for AdminError {
    fn from(error: UpgradeError) -> Self {
        let kind = match error {
            UpgradeError::Unsupported | UpgradeError::InvalidRequest(_) | UpgradeError::ConfigChanged(_) => {
                AdminErrorKind::Invalid
            }
            UpgradeError::Forbidden(_) | UpgradeError::Busy(_) => AdminErrorKind::Unavailable,
            _ => AdminErrorKind::Failed,
        };
        Self::new(kind, &error)
    }
}
