//! Error statuses and codes of the control API (`docs/reference/http-api.md`, "Control API errors").

/// Reason why a control API request is rejected. Clients get only the status and code, never internal details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ControlApiError {
    /// The request has no valid credentials.
    AuthenticationRequired,
    /// The principal lacks the required grant.
    Forbidden,
    /// The broker is starting or shutting down, or a disk write or thread spawn failed.
    BrokerUnavailable,
    /// A mutation has a query string. None is supported, and ignoring one could defeat a safeguard the client intended.
    QueryNotAllowed,
    /// A mutation has no `Idempotency-Key` header.
    IdempotencyKeyRequired,
    /// The idempotency key is not 1 to 128 visible ASCII characters.
    InvalidIdempotencyKey,
    /// The `Content-Type` is not `application/json`.
    JsonRequired,
    /// The body has a `Content-Encoding` other than `identity`.
    IdentityEncodingRequired,
    /// The body is larger than `control_max_bytes`.
    BodyTooLarge,
    /// The body is not valid JSON or has a duplicate key.
    InvalidJson,
    /// `max_pending` mutations are already being processed.
    ControlBusy,
    /// The registry accepts no more mutations because the broker is shutting down.
    ControlEnded,
    /// The name belongs to a stream in the configuration file.
    StaticStream,
    /// The broker has no registry configured.
    ManagementDisabled,
    /// The idempotency key was already used for a different request.
    IdempotencyMismatch,
    /// Shutdown began while the mutation was being validated.
    BrokerStopping,
    /// The name is not valid for a declared stream.
    InvalidName,
    /// No stream with this name is declared.
    UnknownStream,
    /// No operation has this id.
    UnknownOperation,
    /// The mutation lacks the required `If-Match` or `If-None-Match` header.
    PreconditionRequired,
    /// The precondition header does not match the stream's current revision.
    PreconditionFailed,
    /// The stream has an operation in progress, or a failed one that must be retried first.
    TransitionPending,
    /// The declaration has an unknown key or an invalid value.
    InvalidDeclaration,
    /// The stream has a history guard and cannot be recreated, migrated or retired.
    HistoryPrefixProtected,
    /// The change requires the stream to be stopped.
    MustBeStopped,
    /// The schema or sort order can be changed only by a migration.
    MigrationRequired,
    /// The storage location of an existing stream cannot be changed.
    ImmutableStorage,
    /// The body is not a valid desired state.
    InvalidDesired,
    /// A retired stream cannot be set to another state.
    RetiredStream,
    /// The stream cannot be retired because it has never been served.
    UnboundStream,
    /// The body is not a valid migration request.
    InvalidMigration,
    /// The stream's UUID differs from the expected one.
    IdentityMismatch,
    /// `max_pending` other streams already have a pending operation.
    OperationQueueFull,
    /// A listing parameter is unknown or out of range.
    InvalidPagination,
    /// The set of declarations has changed since the cursor was issued.
    CollectionChanged,
    /// The stream's storage profile was removed from the configuration or has a different revision.
    ProfileRevisionChanged,
    /// A bug, or an unexpected database error.
    InternalError,
}

impl ControlApiError {
    /// All control API errors, for the test that checks that each is documented.
    #[cfg(test)]
    pub(crate) const ALL: [Self; 37] = [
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
        Self::InvalidPagination,
        Self::CollectionChanged,
        Self::ProfileRevisionChanged,
        Self::InternalError,
    ];

    /// Returns the HTTP status and the error code.
    #[must_use]
    pub(crate) fn status_and_code(self) -> (u16, &'static str) {
        match self {
            Self::AuthenticationRequired => (401, "authentication_required"),
            Self::Forbidden => (403, "forbidden"),
            Self::BrokerUnavailable => (503, "broker_unavailable"),
            Self::QueryNotAllowed => (400, "query_not_allowed"),
            Self::IdempotencyKeyRequired => (428, "idempotency_key_required"),
            Self::InvalidIdempotencyKey => (400, "invalid_idempotency_key"),
            Self::JsonRequired => (415, "json_required"),
            Self::IdentityEncodingRequired => (415, "identity_encoding_required"),
            Self::BodyTooLarge => (413, "body_too_large"),
            Self::InvalidJson => (400, "invalid_json"),
            Self::ControlBusy => (429, "control_unavailable"),
            Self::ControlEnded => (503, "control_unavailable"),
            Self::StaticStream => (409, "static_stream"),
            Self::ManagementDisabled => (403, "management_disabled"),
            Self::IdempotencyMismatch => (409, "idempotency_mismatch"),
            Self::BrokerStopping => (503, "broker_stopping"),
            Self::InvalidName => (422, "invalid_name"),
            Self::UnknownStream => (404, "unknown_stream"),
            Self::UnknownOperation => (404, "unknown_operation"),
            Self::PreconditionRequired => (428, "precondition_required"),
            Self::PreconditionFailed => (412, "precondition_failed"),
            Self::TransitionPending => (409, "transition_pending"),
            Self::InvalidDeclaration => (422, "invalid_declaration"),
            Self::HistoryPrefixProtected => (403, "history_prefix_protected"),
            Self::MustBeStopped => (409, "must_be_stopped"),
            Self::MigrationRequired => (409, "migration_required"),
            Self::ImmutableStorage => (409, "immutable_storage"),
            Self::InvalidDesired => (422, "invalid_desired"),
            Self::RetiredStream => (409, "retired_stream"),
            Self::UnboundStream => (409, "unbound_stream"),
            Self::InvalidMigration => (422, "invalid_migration"),
            Self::IdentityMismatch => (409, "identity_mismatch"),
            Self::OperationQueueFull => (429, "operation_queue_full"),
            Self::InvalidPagination => (400, "invalid_pagination"),
            Self::CollectionChanged => (409, "collection_changed"),
            Self::ProfileRevisionChanged => (409, "profile_revision_changed"),
            Self::InternalError => (500, "internal_error"),
        }
    }

    /// Returns the HTTP status.
    #[must_use]
    pub(crate) fn status(self) -> u16 {
        self.status_and_code().0
    }

    /// Returns the stable error code.
    #[must_use]
    pub(crate) fn code(self) -> &'static str {
        self.status_and_code().1
    }
}

impl std::fmt::Display for ControlApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.code().replace('_', " "))
    }
}

impl std::error::Error for ControlApiError {}
