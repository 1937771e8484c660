//! Error codes of the control API (`docs/reference/http-api.md`, "Control API errors").

/// Reason why a control API request is rejected. Clients get only the status and code, never internal details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ControlApiError {
    /// Error: the request has no valid credentials.
    AuthenticationRequired,
    /// Error: the authenticated caller does not have permission for this request.
    Forbidden,
    /// Error: the broker is starting or shutting down, or could not write to disk or spawn a thread.
    BrokerUnavailable,
    /// Error: a request to change a stream has a query string. None is supported, and silently ignoring an option such
    /// as a dry run would be unsafe.
    QueryNotAllowed,
    /// Error: a request to change a stream has no `Idempotency-Key` header.
    IdempotencyKeyRequired,
    /// Error: the `Idempotency-Key` header is not 1 to 128 visible ASCII characters.
    InvalidIdempotencyKey,
    /// Error: the request's `Content-Type` is not `application/json`.
    JsonRequired,
    /// Error: the request body has a `Content-Encoding` other than `identity`.
    IdentityEncodingRequired,
    /// Error: the request body is larger than the `control_max_bytes` setting.
    BodyTooLarge,
    /// Error: the request body is not valid JSON or has a duplicate key.
    InvalidJson,
    /// Error: the limit on concurrent requests to change streams (`max_pending`) is reached.
    ControlBusy,
    /// Error: the control API accepts no more changes, because the broker is shutting down.
    ControlEnded,
    /// Error: the stream is defined in the configuration file and so cannot be managed through the control API.
    StaticStream,
    /// Error: the stream belongs to another replication group, through whose nodes it must be declared.
    ForeignStream,
    /// Error: streams cannot be managed through the control API, because the broker has no stream registry configured.
    ManagementDisabled,
    /// Error: the idempotency key was already used for a different request.
    IdempotencyMismatch,
    /// Error: the broker began shutting down while the request was being validated.
    BrokerStopping,
    /// Error: the stream name in the request is invalid.
    InvalidName,
    /// Error: no stream with this name has been declared through the control API.
    UnknownStream,
    /// Error: the requested control API operation id is unknown.
    UnknownOperation,
    /// Error: a request to change a stream lacks the required `If-Match` or `If-None-Match` header.
    PreconditionRequired,
    /// Error: the `If-Match` or `If-None-Match` condition does not hold for the stream's current ETag.
    PreconditionFailed,
    /// Error: an earlier change to the stream is still in progress, or has failed and must be retried first.
    TransitionPending,
    /// Error: the submitted stream declaration has an unknown key or an invalid value.
    InvalidDeclaration,
    /// A migration's schema lacks a column that the stream's validator uses.
    ValidatorColumnDropped,
    /// Error: the stream is configured to keep its full history and so cannot be recreated, migrated or retired.
    HistoryPrefixProtected,
    /// Error: the stream must be stopped before the requested change can be made.
    MustBeStopped,
    /// Error: the request would change a stream's schema or sort order, which only a migration request may do.
    MigrationRequired,
    /// Error: the request would change the storage location of an existing stream.
    ImmutableStorage,
    /// Error: the body of a request to start, stop or retire a stream is invalid.
    InvalidDesired,
    /// Error: the stream is retired (permanently read-only), so its state cannot be changed.
    RetiredStream,
    /// Error: the stream cannot be retired, because it has never been started.
    UnboundStream,
    /// Error: the body of a schema migration request is invalid.
    InvalidMigration,
    /// Error: the stream's UUID differs from the one given in the request.
    IdentityMismatch,
    /// Error: too many other streams (`max_pending`) already have a change pending.
    OperationQueueFull,
    /// The caller may declare no more streams.
    QuotaExceeded,
    /// Error: a pagination parameter is unknown or out of range.
    InvalidPagination,
    /// Error: the pagination cursor is stale, because the list of declared streams has changed since it was issued.
    CollectionChanged,
    /// Error: the stream's storage profile (a named storage location) was removed from the configuration or now has a
    /// different revision.
    ProfileRevisionChanged,
    /// Error: the request failed because of a bug or an unexpected database error.
    InternalError,
}

impl ControlApiError {
    /// All errors.
    pub const ALL: [Self; 40] = [
        Self::AuthenticationRequired,
        Self::Forbidden,
        Self::BrokerUnavailable,
        Self::QueryNotAllowed,
        Self::IdempotencyKeyRequired,
        Self::InvalidIdempotencyKey,
        Self::JsonRequired,
        Self::IdentityEncodingRequired,
        Self::BodyTooLarge,
        Self::InvalidJson,
        Self::ControlBusy,
        Self::ControlEnded,
        Self::StaticStream,
        Self::ForeignStream,
        Self::ManagementDisabled,
        Self::IdempotencyMismatch,
        Self::BrokerStopping,
        Self::InvalidName,
        Self::UnknownStream,
        Self::UnknownOperation,
        Self::PreconditionRequired,
        Self::PreconditionFailed,
        Self::TransitionPending,
        Self::InvalidDeclaration,
        Self::ValidatorColumnDropped,
        Self::HistoryPrefixProtected,
        Self::MustBeStopped,
        Self::MigrationRequired,
        Self::ImmutableStorage,
        Self::InvalidDesired,
        Self::RetiredStream,
        Self::UnboundStream,
        Self::InvalidMigration,
        Self::IdentityMismatch,
        Self::OperationQueueFull,
        Self::QuotaExceeded,
        Self::InvalidPagination,
        Self::CollectionChanged,
        Self::ProfileRevisionChanged,
        Self::InternalError,
    ];

    /// Returns the stable error code.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::AuthenticationRequired => "authentication_required",
            Self::Forbidden => "forbidden",
            Self::BrokerUnavailable => "broker_unavailable",
            Self::QueryNotAllowed => "query_not_allowed",
            Self::IdempotencyKeyRequired => "idempotency_key_required",
            Self::InvalidIdempotencyKey => "invalid_idempotency_key",
            Self::JsonRequired => "json_required",
            Self::IdentityEncodingRequired => "identity_encoding_required",
            Self::BodyTooLarge => "body_too_large",
            Self::InvalidJson => "invalid_json",
            Self::ControlBusy => "control_unavailable",
            Self::ControlEnded => "control_unavailable",
            Self::StaticStream => "static_stream",
            Self::ForeignStream => "foreign_stream",
            Self::ManagementDisabled => "management_disabled",
            Self::IdempotencyMismatch => "idempotency_mismatch",
            Self::BrokerStopping => "broker_stopping",
            Self::InvalidName => "invalid_name",
            Self::UnknownStream => "unknown_stream",
            Self::UnknownOperation => "unknown_operation",
            Self::PreconditionRequired => "precondition_required",
            Self::PreconditionFailed => "precondition_failed",
            Self::TransitionPending => "transition_pending",
            Self::InvalidDeclaration | Self::ValidatorColumnDropped => "invalid_declaration",
            Self::HistoryPrefixProtected => "history_prefix_protected",
            Self::MustBeStopped => "must_be_stopped",
            Self::MigrationRequired => "migration_required",
            Self::ImmutableStorage => "immutable_storage",
            Self::InvalidDesired => "invalid_desired",
            Self::RetiredStream => "retired_stream",
            Self::UnboundStream => "unbound_stream",
            Self::InvalidMigration => "invalid_migration",
            Self::IdentityMismatch => "identity_mismatch",
            Self::OperationQueueFull => "operation_queue_full",
            Self::QuotaExceeded => "quota_exceeded",
            Self::InvalidPagination => "invalid_pagination",
            Self::CollectionChanged => "collection_changed",
            Self::ProfileRevisionChanged => "profile_revision_changed",
            Self::InternalError => "internal_error",
        }
    }
}

impl std::fmt::Display for ControlApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ValidatorColumnDropped => f.write_str("the schema lacks a column that the stream's validator uses"),
            _ => f.write_str(&self.code().replace('_', " ")),
        }
    }
}

impl std::error::Error for ControlApiError {}
