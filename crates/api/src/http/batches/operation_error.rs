//! Translates the errors of operations on streams to the codes of the batch API.

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_streams::{
    DeclarationSource, DurableStream, ErrorKind, RejectedOperation, RequestError, ServiceError, StreamRegistryError,
    StreamService,
};

/// Translates the error of an operation on a stream that the request has looked up.
pub(super) fn for_stream(service: &StreamService, stream: &DurableStream, error: ServiceError) -> RequestError {
    service.deleted_error(&stream.id).unwrap_or_else(|| translate(error))
}

pub(super) fn translate(error: ServiceError) -> RequestError {
    use ErrorKind::{Conflict, Invalid, NotFound, Unprocessable};
    use RejectedOperation as Rejected;
    let (kind, code) = match &error {
        ServiceError::Entries(error) => return error.clone(),
        ServiceError::Rejected(Rejected::HistoryGuarded(name)) => return RequestError::guarded(name),
        // The HTTP server outlives the writer at shutdown, and a crash of the writer is reported elsewhere.
        ServiceError::WriterStopped | ServiceError::Rejected(Rejected::BrokerUnavailable) => {
            return RequestError::unavailable("the broker is shutting down");
        }
        ServiceError::Rejected(Rejected::NameTaken(_)) | ServiceError::AlreadyServed { .. } => {
            (Conflict, "stream_exists")
        }
        ServiceError::Rejected(Rejected::InvalidName(_))
        | ServiceError::ReservedName { .. }
        | ServiceError::ForeignStream { .. } => (Invalid, "invalid_name"),
        ServiceError::Rejected(Rejected::ValidatorColumn { .. }) => (Invalid, "invalid_validator"),
        ServiceError::Rejected(Rejected::InvalidView(_)) => (Invalid, "invalid_view"),
        ServiceError::Rejected(Rejected::IsView(_)) => return RequestError::is_view(),
        ServiceError::Rejected(Rejected::NoEventTime(_)) => (Conflict, "no_event_time"),
        ServiceError::InvalidColumnRole { source, .. } => match source.setting() {
            "key" => (Invalid, "invalid_key"),
            "time" => (Invalid, "invalid_time"),
            _ => (Invalid, "invalid_unique"),
        },
        ServiceError::Schema { .. } | ServiceError::Table { .. } => (Unprocessable, "invalid_schema"),
        ServiceError::Rejected(
            Rejected::Configured(_)
            | Rejected::DeclaredDifferently { declared_in: DeclarationSource::Configuration, .. },
        ) => (Conflict, "stream_is_configured"),
        ServiceError::Rejected(Rejected::Declared(_) | Rejected::DeclaredDifferently { .. })
        | ServiceError::Registry(StreamRegistryError::OperationPending { .. }) => (Conflict, "stream_is_declared"),
        error if error.is_not_found() => (NotFound, "stream_not_found"),
        error if error.is_taken_over() => (Conflict, "stream_is_taken_over"),
        error if error.is_path_occupied() => {
            tracing::warn!(error = %error.coded(), help = error.help_text(), "cannot create a stream");
            return RequestError::new(Conflict, "stream_exists", "the name is taken by files on the broker's disk");
        }
        error => {
            if !matches!(error, ServiceError::Busy { .. } | ServiceError::DeletionPending { .. }) {
                tracing::error!(error = %error.coded(), help = error.help_text(), "cannot change a stream");
            }
            return RequestError::unavailable(error.coded().to_string());
        }
    };
    let message = match error.help_text() {
        Some(help) if kind == Conflict => format!("{error}. {help}"),
        _ => error.to_string(),
    };
    RequestError::new(kind, code, message)
}
