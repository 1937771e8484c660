//! Errors of object store operations.

/// An error from a local or S3 object store. Messages never contain credentials.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The URI is malformed or has an unsupported scheme.
    #[error("{uri} names no object: {reason}")]
    InvalidUri {
        /// The URI as given.
        uri: String,
        /// The violated rule.
        reason: &'static str,
    },
    /// The S3 configuration is invalid.
    #[error("the object store cannot be used: {reason}")]
    InvalidConfig {
        /// Description of the invalid setting.
        reason: String,
    },
    /// The object does not exist.
    #[error("{uri} does not exist")]
    NotFound {
        /// URI of the missing object.
        uri: String,
    },
    /// The bucket does not exist. Distinct from [`StoreError::NotFound`], so that it is never mistaken for a deleted
    /// object.
    #[error("the bucket of {uri} does not exist; create it or correct the URI")]
    BucketNotFound {
        /// URI of the requested object.
        uri: String,
    },
    /// A required table directory is missing, typically because its volume is not mounted. Never reported as
    /// [`StoreError::NotFound`].
    #[error(
        "the directory for tables {} is missing; mount it, or put the link back that it was, and the work goes on. Only if it is lost, make it anew, with any file in it",
        .directory.display()
    )]
    DirectoryMissing {
        /// Path of the required directory.
        directory: std::path::PathBuf,
    },
    /// A required table directory was a symlink and now resolves to a different directory.
    #[error(
        "the directory for tables {} led to {} and is another one now; put the link back, and the work goes on. If the tables were moved, start the broker again",
        .directory.display(),
        .target.display()
    )]
    DirectoryReplaced {
        /// Path of the required directory.
        directory: std::path::PathBuf,
        /// The symlink's original target.
        target: std::path::PathBuf,
    },
    /// The object exceeds the size limit for reading it into memory.
    #[error(
        "{uri} has {size_bytes} bytes, more than the {max_bytes} that are read at once; it is not what it should be"
    )]
    TooLarge {
        /// URI of the object.
        uri: String,
        /// Size of the object in bytes.
        size_bytes: u64,
        /// The size limit in bytes.
        max_bytes: u64,
    },
    /// The store rejected the credentials or denied the operation.
    #[error("no access to {uri}: {reason}; check the keys and what they may do")]
    AccessDenied {
        /// URI of the object.
        uri: String,
        /// The store's error code and message.
        reason: String,
    },
    /// No credentials are configured and the instance metadata service returned none. A retry may succeed.
    #[error(
        "cannot find keys for {uri}: none are set and this machine's metadata service gives none; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a profile ({reason})"
    )]
    NoCredentials {
        /// URI of the object.
        uri: String,
        /// The error from the metadata service.
        reason: String,
    },
    /// The store was unreachable or failed the request. Safe to retry.
    #[error("cannot {action} {uri}: {reason}")]
    Unavailable {
        /// The failed operation, as a verb.
        action: &'static str,
        /// URI of the object.
        uri: String,
        /// Description of the failure.
        reason: String,
    },
    /// A write was sent but not acknowledged. The object may exist now, appear later, or never appear.
    #[error("cannot tell whether {uri} was written: {reason}")]
    AmbiguousWrite {
        /// URI of the object.
        uri: String,
        /// Description of the failure.
        reason: String,
    },
    /// A local file system operation failed.
    #[error("cannot {action} {uri}: {source}{}", streamcast_sys::enospc_hint(.source))]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// URI of the file or directory.
        uri: String,
        /// The operating system's error.
        source: std::io::Error,
    },
}

impl StoreError {
    /// Whether a retry may succeed without a configuration change.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. }
                | Self::NoCredentials { .. }
                | Self::AmbiguousWrite { .. }
                | Self::DirectoryMissing { .. }
                | Self::DirectoryReplaced { .. }
                | Self::Io { .. }
        )
    }

    /// Whether the error is [`StoreError::NotFound`].
    #[must_use]
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }
}
