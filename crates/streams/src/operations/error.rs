//! Errors that admin operations detect themselves, and the classification of all their errors.

use streamcast_journal::JournalError;
use streamcast_lake::{BackupError, LifecycleError, MaintenanceError, MetadataError};
use streamcast_proto::StreamNameError;

use super::report::DeclarationSource;
use crate::error::ServiceError;
use crate::{AdminError, AdminErrorKind, ErrorKind, LoadError, StreamRegistryError};

/// A request that an admin operation rejects before changing anything.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum RejectedOperation {
    #[error(transparent)]
    #[diagnostic(transparent)]
    InvalidName(#[from] StreamNameError),
    #[error("stream {0:?} already exists")]
    #[diagnostic(code(stream_name_taken))]
    NameTaken(String),
    #[error("stream {stream:?} already exists with another {setting}")]
    #[diagnostic(
        code(stream_differs),
        help(
            "`create` never changes a stream. Use `alter` to change its key, time column, unique columns or validator."
        )
    )]
    ExistsDifferently { stream: String, setting: &'static str },
    #[error("the validator of stream {stream:?} uses the column {column:?}, which the schema does not have")]
    #[diagnostic(
        code(validator_unknown_column),
        help("Correct the validator. Before a migration, change it with `alter`.")
    )]
    ValidatorColumn { stream: String, column: String },
    #[error("the schema lacks the column {column:?}, which a recent migration added to stream {stream:?}")]
    #[diagnostic(
        code(migration_outdated),
        help("Start from the current schema, which `show` prints. To remove the column, name it in --drop.")
    )]
    OutdatedSchema { stream: String, column: String },
    #[error("stream {0:?} is declared through the control API")]
    #[diagnostic(code(stream_is_declared), help("Delete it with the `delete` command."))]
    Declared(String),
    #[error("no open connection has the id {0:?}")]
    #[diagnostic(code(connection_not_found), help("Run `connections` again. A client that reconnects gets a new id."))]
    ConnectionNotFound(String),
    #[error("the stream has no publisher {0:?}")]
    #[diagnostic(code(publisher_not_found), help("`publishers STREAM` lists the ids that have stored rows."))]
    PublisherNotFound(String),
    #[error("sort column `{column}` {reason}")]
    #[diagnostic(code(invalid_option))]
    InvalidSortColumn { column: String, reason: String },
    #[error("a retention limit must be positive")]
    #[diagnostic(code(invalid_option))]
    InvalidRetention,
    #[error("stream {0:?} has no event-time column to measure ages against")]
    #[diagnostic(code(no_event_time), help("Name the column with `alter --time`."))]
    NoEventTime(String),
    #[error("stream {stream:?} is declared {declared_in} {difference}")]
    #[diagnostic(code(create_conflicts_with_declaration), help("Change the declaration, or follow it."))]
    DeclaredDifferently { stream: String, declared_in: DeclarationSource, difference: String },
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
    #[error("cannot create the view: {0}")]
    #[diagnostic(code(invalid_view), help("See docs/reference/views.md for the queries that a view can have."))]
    InvalidView(String),
    #[error("stream {0:?} is a view, so its query determines its rows and columns")]
    #[diagnostic(code(stream_is_view), help("Change its source, or delete the view and create it again."))]
    IsView(String),
    #[error("stream {0:?} is not a view")]
    #[diagnostic(code(stream_is_not_view))]
    NotView(String),
    #[error("view {0:?} already exists with another {1}")]
    #[diagnostic(code(view_differs), help("Delete the view and create it again, or give the new one another name."))]
    ViewDiffers(String, &'static str),
    #[error("the schema changes the column {column:?}, on which the view {view:?} depends")]
    #[diagnostic(
        code(migration_breaks_view),
        help("Delete the view first. One that selects `*` depends on all columns, including new ones.")
    )]
    BreaksView { view: String, column: String },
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

/// The error for a stream that the data root does not have.
pub(crate) fn not_found(stream: &str) -> ServiceError {
    LifecycleError::StreamNotFound { stream: stream.to_owned() }.into()
}

impl From<ServiceError> for AdminError {
    fn from(error: ServiceError) -> Self {
        let kind = kind_of(&error);
        let ServiceError::Entries(error) = error else { return Self::new(kind, &error) };
        // A validation error names the first rejected row.
        let first = error.details.as_ref().map(|details| &details["failures"][0]);
        let message = match first.and_then(|first| Some((first["index"].as_u64()?, first["reason"].as_str()?))) {
            Some((index, reason)) => format!("row {} of the chunk is invalid: {reason}", index + 1),
            None => error.message.clone(),
        };
        Self { kind, code: Some(error.code.to_owned()), message, help: None }
    }
}

impl ServiceError {
    /// Whether the request is at fault, so that repeating it would fail again.
    #[must_use]
    pub fn is_invalid_request(&self) -> bool {
        kind_of(self) == AdminErrorKind::Invalid
    }
}

/// Converts an error of a lifecycle operation that was run outside the service.
pub fn lifecycle_error(error: impl Into<LifecycleError>) -> AdminError {
    ServiceError::Lifecycle(error.into()).into()
}

pub(super) fn kind_of(error: &ServiceError) -> AdminErrorKind {
    use RejectedOperation::{BrokerUnavailable, ConnectionNotFound, NeedsBroker, NotLeader, PublisherNotFound};
    match error {
        ServiceError::Lifecycle(error) => kind_of_lifecycle(error),
        ServiceError::Backup(BackupError::Lifecycle(error)) => kind_of_lifecycle(error),
        ServiceError::Load(LoadError::UnknownUpload | LoadError::Busy) => AdminErrorKind::Unavailable,
        ServiceError::Load(LoadError::RowRejected { .. }) => AdminErrorKind::Failed,
        ServiceError::Load(_) => AdminErrorKind::Invalid,
        ServiceError::Entries(error) => match error.kind {
            ErrorKind::Invalid => AdminErrorKind::Invalid,
            ErrorKind::NotFound | ErrorKind::Gone => AdminErrorKind::NotFound,
            ErrorKind::Busy | ErrorKind::Unavailable => AdminErrorKind::Unavailable,
            _ => AdminErrorKind::Failed,
        },
        ServiceError::Rejected(BrokerUnavailable | NeedsBroker | NotLeader)
        | ServiceError::Backup(BackupError::Cancelled)
        | ServiceError::Registry(StreamRegistryError::OperationPending { .. })
        | ServiceError::WriterStopped
        | ServiceError::DirectoryUnresponsive { .. }
        | ServiceError::ShardUnresponsive(_)
        | ServiceError::NotServed { .. }
        | ServiceError::TakeoverPending
        | ServiceError::Busy { .. } => AdminErrorKind::Unavailable,
        ServiceError::Rejected(ConnectionNotFound(_) | PublisherNotFound(_))
        | ServiceError::Backup(BackupError::StreamNotInBackup { .. }) => AdminErrorKind::NotFound,
        ServiceError::Rejected(_)
        | ServiceError::Backup(
            BackupError::DeclarationRefused { .. }
            | BackupError::DirectoryUnusable { .. }
            | BackupError::StreamExists { .. }
            | BackupError::InsideBackup { .. },
        )
        | ServiceError::Journal(JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. })
        | ServiceError::Lake(MetadataError::InvalidPrefix { .. } | MetadataError::PathOccupied { .. })
        | ServiceError::Schema { .. }
        | ServiceError::Table { .. }
        | ServiceError::InvalidColumnRole { .. }
        | ServiceError::ReservedName { .. }
        | ServiceError::ForeignStream { .. }
        | ServiceError::ForeignTables { .. }
        | ServiceError::HasLog { .. } => AdminErrorKind::Invalid,
        _ => AdminErrorKind::Storage,
    }
}

fn kind_of_lifecycle(error: &LifecycleError) -> AdminErrorKind {
    match error {
        LifecycleError::StreamNotFound { .. } => AdminErrorKind::NotFound,
        LifecycleError::LoadOutdated { .. } => AdminErrorKind::Unavailable,
        LifecycleError::RowCountMismatch { .. }
        | LifecycleError::TaskFailed { .. }
        | LifecycleError::Maintenance(MaintenanceError::ThreadLimit(_)) => AdminErrorKind::Failed,
        LifecycleError::Retired { .. }
        | LifecycleError::NothingToFlush { .. }
        | LifecycleError::NotRetired { .. }
        | LifecycleError::SourceRetired { .. }
        | LifecycleError::InvalidSchema { .. }
        | LifecycleError::InvalidSortColumn { .. }
        | LifecycleError::InvalidColumnRole { .. }
        | LifecycleError::TypeChange { .. }
        | LifecycleError::StreamExists { .. }
        | LifecycleError::DeletionPending { .. }
        | LifecycleError::DeclarationMismatch { .. }
        | LifecycleError::BufferReplicaFound { .. }
        | LifecycleError::UnpublishedBuffer { .. }
        | LifecycleError::Metadata(MetadataError::InvalidPrefix { .. })
        | LifecycleError::Journal(JournalError::InvalidName(_) | JournalError::DeclarationMismatch { .. }) => {
            AdminErrorKind::Invalid
        }
        _ => AdminErrorKind::Storage,
    }
}
