//! The HTTP status of each error of the control API.

use streamcast_streams::ControlApiError;

pub(super) fn status_of(error: ControlApiError) -> u16 {
    use ControlApiError as E;
    match error {
        E::QueryNotAllowed | E::InvalidIdempotencyKey | E::InvalidJson | E::InvalidPagination => 400,
        E::AuthenticationRequired => 401,
        E::Forbidden | E::ManagementDisabled | E::HistoryPrefixProtected => 403,
        E::UnknownStream | E::UnknownOperation => 404,
        E::StaticStream
        | E::ForeignStream
        | E::IdempotencyMismatch
        | E::TransitionPending
        | E::MustBeStopped
        | E::MigrationRequired
        | E::ImmutableStorage
        | E::RetiredStream
        | E::UnboundStream
        | E::IdentityMismatch
        | E::CollectionChanged
        | E::ProfileRevisionChanged => 409,
        E::PreconditionFailed => 412,
        E::BodyTooLarge => 413,
        E::JsonRequired | E::IdentityEncodingRequired => 415,
        E::InvalidName
        | E::InvalidDeclaration
        | E::ValidatorColumnDropped
        | E::InvalidDesired
        | E::InvalidMigration => 422,
        E::IdempotencyKeyRequired | E::PreconditionRequired => 428,
        E::ControlBusy | E::OperationQueueFull | E::QuotaExceeded => 429,
        E::InternalError => 500,
        E::BrokerUnavailable | E::ControlEnded | E::BrokerStopping => 503,
    }
}
