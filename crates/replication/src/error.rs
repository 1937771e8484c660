//! Errors of the replicated log.

use streamcast_store::StoreError;
use uuid::Uuid;

pub(crate) type Result<T, E = ReplicationError> = std::result::Result<T, E>;

/// An error of the replicated log. A node must stop on any error that is not [transient](Self::is_transient),
/// [`Self::Outrun`] or [`Self::Fenced`].
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ReplicationError {
    /// A request to the bucket failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
    /// A request timed out, or etcd did not execute it.
    #[error("the replication log is unavailable: {reason}")]
    #[diagnostic(code(replication_unavailable))]
    Unavailable {
        /// The cause.
        reason: String,
    },
    /// etcd refused this node's user or certificate, or has a certificate that this node does not trust.
    #[error("cannot authenticate with etcd {reason}")]
    #[diagnostic(
        code(replication_etcd_denied),
        help("Check the user in `endpoints`, its password and role, and `etcd_ca`, `etcd_cert` and `etcd_key`.")
    )]
    EtcdDenied {
        /// The member and the cause.
        reason: String,
    },
    /// An endpoint belongs to another etcd cluster than the group, or than another endpoint.
    #[error("{endpoint} belongs to the etcd cluster {found}, expected {expected}")]
    #[diagnostic(
        code(replication_etcd_cluster_mismatch),
        help(
            "List only members of one cluster in `endpoints`. If you restored a current snapshot into a new cluster, \
             stop all nodes and delete the object `etcd-cluster` below `url`."
        )
    )]
    ForeignEtcdCluster {
        /// The member's URL, without credentials.
        endpoint: String,
        /// Id of the member's cluster.
        found: String,
        /// Id of the group's cluster.
        expected: String,
    },
    /// A key of the log is encrypted with a secret that this node does not have.
    #[error("cannot decrypt {object} of the replication group")]
    #[diagnostic(
        code(replication_key_mismatch),
        help("Give every node the same `log_key_file`. In etcd mode, etcd has lost its data; keep this data root.")
    )]
    WrongKey {
        /// Name of the object, relative to the group's URL.
        object: String,
    },
    /// The leader has lost the log. The record that it was appending may have been stored.
    #[error("the leader of epoch {epoch} was fenced at slot {slot}")]
    #[diagnostic(code(replication_fenced))]
    Fenced {
        /// Epoch of the fenced leader.
        epoch: u64,
        /// The slot that it tried to write.
        slot: u64,
    },
    /// The log no longer reaches back to the reader's position. Rebuild the journal from the current checkpoint.
    #[error("slot {slot} is behind the checkpoint at slot {floor}")]
    #[diagnostic(code(replication_outrun))]
    Outrun {
        /// The reader's position.
        slot: u64,
        /// Slot of the current checkpoint.
        floor: u64,
    },
    /// The log lacks a slot that the journal or the checkpoint includes.
    #[error("the replication log ends before slot {slot}, which was already applied")]
    #[diagnostic(code(replication_journal_ahead), help("The log was lost or rolled back. Keep this data root."))]
    JournalAhead {
        /// The missing slot.
        slot: u64,
    },
    /// The log has another history than the one that the reader has applied.
    #[error("slot {slot} of the replication log differs from the one that was applied")]
    #[diagnostic(code(replication_diverged), help("The log was replaced or rolled back. Keep this data root."))]
    Diverged {
        /// The slot whose digest differs.
        slot: u64,
    },
    /// A slot, key or checkpoint is missing, damaged or of an unknown format.
    #[error("cannot read {object} of the replication group: {reason}")]
    #[diagnostic(code(replication_corrupt))]
    Corrupt {
        /// Name of the object, relative to the group's URL.
        object: String,
        /// The defect.
        reason: &'static str,
    },
    /// The URL does not hold the group that the data root belongs to.
    #[error(
        "the data root belongs to replication group {expected}, but the URL holds {}",
        .found.map_or_else(|| "none".to_owned(), |id| id.to_string())
    )]
    #[diagnostic(code(replication_group_mismatch), help("Correct the URL, or use an empty data root."))]
    GroupMismatch {
        /// The data root's group.
        expected: Uuid,
        /// The group at the URL, if any.
        found: Option<Uuid>,
    },
    /// The backend is misconfigured, or is not the one with which the group was created.
    #[error("invalid replication backend: {reason}")]
    #[diagnostic(code(replication_backend_invalid))]
    InvalidBackend {
        /// The cause.
        reason: String,
    },
    /// The object store does not order concurrent conditional writes.
    #[error(
        "the object store does not enforce {condition}: {winners} racing writes succeeded, expected the stored one"
    )]
    #[diagnostic(code(replication_store_unsafe), help("Use an object store with atomic conditional writes."))]
    UnsafeStore {
        /// The HTTP precondition that was tested.
        condition: &'static str,
        /// Number of writes that were reported as successful.
        winners: usize,
    },
    /// The local checkpoint file cannot be read or written.
    #[error("cannot access the local checkpoint file: {0}")]
    #[diagnostic(code(replication_checkpoint_io))]
    CheckpointIo(#[source] std::io::Error),
}

impl ReplicationError {
    /// Whether the same call may succeed later without a restart. That includes a denial: tokens expire and policies
    /// change while a node runs. A node's first start fails on any error of [`Group::open`](crate::Group::open).
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Store(StoreError::AccessDenied { .. } | StoreError::BucketNotFound { .. }) => true,
            Self::Store(error) => error.is_transient(),
            Self::Unavailable { .. } | Self::EtcdDenied { .. } | Self::ForeignEtcdCluster { .. } => true,
            _ => false,
        }
    }

    /// Whether the error is about what a store returned, so that trimming or a damaged replica can explain it.
    pub(crate) fn is_inconsistency(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Diverged { .. } | Self::JournalAhead { .. })
    }

    /// Returns a function that turns a defect of `object` into an error.
    pub(crate) fn corrupt(object: &str) -> impl Fn(&'static str) -> Self + Copy {
        move |reason| Self::Corrupt { object: object.to_owned(), reason }
    }
}
