//! Errors that admin operations detect themselves, and the classification of all their errors.

use streamcast_journal::JournalError;
use streamcast_lake::{LifecycleError, MaintenanceError};

use crate::error::ServiceError;
use crate::{AdminError, AdminErrorKind, BatchApiError, ErrorKind, StreamRegistryError};

/// A request that an admin operation rejects before changing anything.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub(super) enum RejectedOperation {
    #[error("sort column `{column}` {reason}")]
    #[diagnostic(code(invalid_option))]
    InvalidSortColumn { column: String, reason: String },
    #[error("a retention limit must be positive")]
    #[diagnostic(code(invalid_option))]
    InvalidRetention,
    #[error("stream {stream:?} is declared {source_name} {difference}")]
    #[diagnostic(
        code(create_conflicts_with_declaration),
        help("Create the stream as declared, or under another name.")
    )]
    DeclaredDifferently { stream: String, source_name: &'static str, difference: String },
    #[error("stream {0:?} is declared as not durable in the configuration")]
    #[diagnostic(code(stream_configured_live_only), help("Set `durable = true` for the stream in the configuration."))]
    ConfiguredLiveOnly(String),
    #[error("stream {0:?} is declared in the configuration")]
    #[diagnostic(
        code(stream_is_configured),
        help("Remove it from the configuration file first, and send a running broker SIGHUP.")
    )]
    Configured(String),
    #[error("stream {0:?} has a history guard")]
    #[diagnostic(
        code(stream_has_history_guard),
        help("Remove the stream from [registry.history_guards] in the configuration first.")
    )]
    HistoryGuarded(String),
    #[error("stream {0:?} was deleted and created again")]
    #[diagnostic(code(stream_replaced))]
    Replaced(String),
    #[error("the broker is starting or shutting down")]
    #[diagnostic(code(broker_unavailable), help("Retry the command."))]
    BrokerUnavailable,
    #[error("this node no longer leads its replication group")]
    #[diagnostic(code(broker_unavailable), help("Retry the command."))]
    NotLeader,
    #[error("this operation needs a running broker")]
    #[diagnostic(code(broker_not_running), help("Start the broker, or name one with --url."))]
    NeedsBroker,
}

impl From<RejectedOperation> for AdminError {
    fn from(error: RejectedOperation) -> Self {
        use RejectedOperation::{BrokerUnavailable, NeedsBroker, NotLeader};
        let is_temporary = matches!(error, BrokerUnavailable | NeedsBroker | NotLeader);
        Self::new(if is_temporary { AdminErrorKind::Unavailable } else { AdminErrorKind::Invalid }, &error)
    }
}

impl From<ServiceError> for AdminError {
    fn from(error: ServiceError) -> Self {
        let kind = match error {
            ServiceError::Lifecycle(error) => return lifecycle_error(error),
            ServiceError::Journal(error) => return lifecycle_error(error),
            ServiceError::Schema { .. }
            | ServiceError::Table { .. }
            | ServiceError::InvalidKey { .. }
            | ServiceError::ReservedName { .. }
            | ServiceError::ForeignStream { .. }
            | ServiceError::ForeignTables { .. }
            | ServiceError::HasLog { .. } => AdminErrorKind::Invalid,
            ServiceError::Registry(StreamRegistryError::OperationPending { .. })
            | ServiceError::WriterStopped
            | ServiceError::DirectoryUnresponsive { .. }
            | ServiceError::NotServed { .. }
            | ServiceError::Busy { .. } => AdminErrorKind::Unavailable,
            _ => AdminErrorKind::Storage,
        };
        Self::new(kind, &error)
    }
}

/// Classifies an error of a lifecycle operation or of the journal.
pub fn lifecycle_error(error: impl Into<LifecycleError>) -> AdminError {
    let error = error.into();
    let kind = match &error {
        LifecycleError::StreamNotFound { .. } => AdminErrorKind::NotFound,
        LifecycleError::RowCountMismatch { .. }
        | LifecycleError::TaskFailed { .. }
        | LifecycleError::Maintenance(MaintenanceError::ThreadLimit(_)) => AdminErrorKind::Failed,
        LifecycleError::Retired { .. }
        | LifecycleError::NothingToFlush { .. }
        | LifecycleError::NotRetired { .. }
        | LifecycleError::SourceRetired { .. }
        | LifecycleError::InvalidSchema { .. }
        | LifecycleError::InvalidSortColumn { .. }
        | LifecycleError::InvalidKey { .. }
        | LifecycleError::TypeChange { .. }
        | LifecycleError::StreamExists { .. }
        | LifecycleError::DeletionPending { .. }
        | LifecycleError::DeclarationMismatch { .. }
        | LifecycleError::BufferReplicaFound { .. }
        | LifecycleError::UnpublishedBuffer { .. }
        | LifecycleError::SkipExceedsInput { .. }
        | LifecycleError::Journal(JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. }) => {
            AdminErrorKind::Invalid
        }
        _ => AdminErrorKind::Storage,
    };
    AdminError::new(kind, &error)
}

/// The error for a stream that the data root does not have.
pub(super) fn not_found(stream: &str) -> AdminError {
    lifecycle_error(LifecycleError::StreamNotFound { stream: stream.to_owned() })
}

/// Converts an error of the batch API's insert path. A validation error names the first rejected row.
pub(super) fn insert_error(error: BatchApiError) -> AdminError {
    let kind = match error.kind {
        ErrorKind::NotFound | ErrorKind::Gone => AdminErrorKind::NotFound,
        ErrorKind::Busy | ErrorKind::Unavailable => AdminErrorKind::Unavailable,
        _ => AdminErrorKind::Failed,
    };
    let first = error.details.as_ref().map(|details| &details["failures"][0]);
    let reason = first.and_then(|first| Some((first["index"].as_u64()?, first["reason"].as_str()?)));
    let message = match reason {
        Some((index, reason)) => format!("row {} of the chunk is invalid: {reason}", index + 1),
        None => error.message.clone(),
    };
    AdminError { kind, code: Some(error.code.to_owned()), message, help: None }
}
