//! Errors of opening and writing the registry.

use streamcast_journal::JournalError;

/// Failure to open, read or write the registry.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum StreamRegistryError {
    /// Error: the journal, which holds the registry, could not be read or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Journal(#[from] JournalError),
    /// Error: the journal has no registry, and was evidently lost or replaced. A new registry would drop the
    /// declarations, and with them the checks of stream ids and history guards.
    #[error("the journal has no registry, and does not know stream {stream:?} of this data root")]
    #[diagnostic(
        code(registry_missing),
        help(
            "Put the lost journal.db back. To begin with an empty registry instead, `restore` each stream or move its \
             directory away, then declare the streams again."
        )
    )]
    Missing {
        /// A stream that has a directory in the data root.
        stream: String,
    },
    /// Error: the registry was created by a broker with a different `broker_id`.
    #[error("the registry belongs to broker {recorded:?}, but broker_id is {configured:?}")]
    #[diagnostic(
        code(broker_id_mismatch),
        help("Set broker_id to the id stored in the registry, or check the data root.")
    )]
    BrokerIdMismatch {
        /// The `broker_id` stored in the registry.
        recorded: String,
        /// The `broker_id` in the configuration.
        configured: String,
    },
    /// Error: the registry is corrupt; a row cannot be parsed or refers to a missing row.
    #[error("the registry is corrupt: {detail}")]
    #[diagnostic(code(registry_corrupt), help("Restore the data root from a backup."))]
    Corrupt {
        /// Description of the corrupt row, for the error message.
        detail: String,
    },
    /// Error: a declared stream cannot be changed from outside the control API while one of its operations runs.
    #[error("stream {name:?} has an operation in progress")]
    #[diagnostic(code(control_operation_pending), help("Retry when the operation has finished."))]
    OperationPending {
        /// Name of the stream.
        name: String,
    },
    /// Error: the same stream is defined both in the configuration file and through the control API.
    #[error("stream {name:?} is declared in both the configuration and the registry")]
    #[diagnostic(
        code(stream_configured_and_declared),
        help("Remove the stream from the configuration, or rename it there.")
    )]
    DuplicateStream {
        /// Name of the stream.
        name: String,
    },
    /// Error: a stream was declared with a revision of a storage profile (a named storage location) that is no longer
    /// in the configuration.
    #[error("storage profile {profile:?} with revision {revision:?} is not configured (stream ETag: {etag})")]
    #[diagnostic(
        code(storage_profile_missing),
        help(
            "Add that revision back to [registry.profiles]. To adopt a new revision instead, PUT the declaration again with the ETag in If-Match, or retry the failed migration."
        )
    )]
    ProfileMissing {
        /// Name of the profile in the stream's declaration.
        profile: String,
        /// Revision of the storage profile when the stream's declaration was accepted.
        revision: String,
        /// Current entity tag of the stream, for the `If-Match` header of a new declaration.
        etag: String,
    },
    /// Error: the stream registry's worker thread could not be started.
    #[error("cannot start the registry thread: {0}")]
    #[diagnostic(code(registry_thread_start), help("Raise the process limit (TasksMax, `ulimit -u`)."))]
    Thread(std::io::Error),
}
