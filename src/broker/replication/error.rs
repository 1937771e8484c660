//! Errors of a replicated broker.

use std::path::PathBuf;

use streamcast_replication::ReplicationError;

/// A data root cannot join, lead or leave its replication group.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum NodeError {
    /// The replication log is unreachable, corrupt, or has another leader.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Log(#[from] ReplicationError),
    /// The journal has transactions that the log lacks, and another node has led the group.
    #[error("this data root has unreplicated transactions, but node {leader} has claimed {url}")]
    #[diagnostic(
        code(replication_root_diverged),
        help("Keep this data root if you need its rows. Start with an empty one, or with an unused `url`.")
    )]
    Diverged {
        /// URL of the group.
        url: String,
        /// Identity of the last leader.
        leader: String,
    },
    /// The data root that began the group has not uploaded its journal.
    #[error("the group at {url} has no first checkpoint")]
    #[diagnostic(code(replication_group_incomplete), help("Start the data root that created the group."))]
    NoFirstCheckpoint {
        /// URL of the group.
        url: String,
    },
    /// The last leader was asynchronous and did not stop gracefully, so offsets must be skipped first.
    #[error("the last leader of {url} ran in async mode and did not stop gracefully")]
    #[diagnostic(code(replication_mode_changed), help("Start and stop once in async mode."))]
    UnfinishedAsyncTerm {
        /// URL of the group.
        url: String,
    },
    /// A checkpoint or journal file cannot be accessed.
    #[error("cannot access {}: {source}", path.display())]
    #[diagnostic(code(replication_io), help("Check the permissions, free space and health of the disk."))]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The journal could not store a transaction that the log has.
    #[error("cannot store a transaction of the replication log: {0}")]
    #[diagnostic(code(replication_storage_failed), help("Check the free space and health of the disk."))]
    StorageFailed(String),
    /// Replication has ended, or could not begin.
    #[error("replication failed: {0}")]
    #[diagnostic(code(replication_failed), help("Find the cause in the log, then restart the broker."))]
    Failed(String),
}

impl NodeError {
    /// Whether the node can follow its group after restarting the broker.
    pub(crate) fn allows_rejoin(&self) -> bool {
        let Self::Log(error) = self else { return matches!(self, Self::StorageFailed(_)) };
        error.is_transient() || matches!(error, ReplicationError::Fenced { .. } | ReplicationError::Outrun { .. })
    }
}

impl From<ReplicationError> for crate::broker::BrokerError {
    fn from(error: ReplicationError) -> Self {
        NodeError::Log(error).into()
    }
}
