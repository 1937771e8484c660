//! Errors of object store operations.

use std::path::PathBuf;

use streamcast_sys::enospc_hint;

/// An error from a local or S3 object store. Messages never contain credentials.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum StoreError {
    /// Error: an object URI is malformed or has an unsupported scheme.
    #[error("invalid object URI {uri}: {reason}")]
    #[diagnostic(code(store_uri_invalid), help("Use file:///absolute/path or s3://bucket/key."))]
    InvalidUri {
        /// The invalid object URI, as the caller passed it.
        uri: String,
        /// Explanation of why the URI is invalid.
        reason: String,
    },
    /// Error: the S3 configuration is invalid.
    #[error("invalid S3 configuration: {reason}")]
    #[diagnostic(
        code(s3_config_invalid),
        help("Correct the setting in the configuration file, the AWS_* environment variables or the AWS profile.")
    )]
    InvalidConfig {
        /// Description of the invalid S3 setting.
        reason: String,
    },
    /// Error: the S3 endpoint is refused, because it uses plain HTTP to a remote host and `allow_http` is not set.
    #[error("the S3 endpoint uses http:// to a remote host")]
    #[diagnostic(code(s3_endpoint_insecure), help("Use an https:// endpoint, or set allow_http."))]
    InsecureEndpoint,
    /// Error: the bucket is an S3 Express One Zone directory bucket, which has other endpoints, sessions and listings.
    #[error("{bucket} is an S3 Express One Zone directory bucket, which is not supported")]
    #[diagnostic(code(s3_express_unsupported), help("Use a general purpose bucket."))]
    DirectoryBucket {
        /// Name of the bucket.
        bucket: String,
    },
    /// Error: the AWS profile obtains its credentials in an unsupported way, such as by assuming a role.
    #[error("AWS profile {profile:?} uses {setting}, which is not supported")]
    #[diagnostic(
        code(s3_profile_unsupported),
        help(
            "Use a profile with static credentials; for the machine's own credentials, select no profile and set \
             AWS_CONFIG_FILE=/dev/null."
        )
    )]
    UnsupportedCredentialSource {
        /// Name of the AWS profile.
        profile: String,
        /// The unsupported profile setting, such as `role_arn`.
        setting: &'static str,
    },
    /// Error: the selected AWS profile is empty or is not defined in any readable AWS configuration file.
    #[error("AWS profile {profile:?} is empty or not in any readable file")]
    #[diagnostic(
        code(s3_profile_not_found),
        help(
            "Set AWS_SHARED_CREDENTIALS_FILE to the profile's file, or select no profile to use the machine's own \
             credentials."
        )
    )]
    ProfileNotFound {
        /// Name of the AWS profile.
        profile: String,
    },
    /// Error: no S3 credentials are available, because none are configured and the EC2 instance metadata service is
    /// disabled.
    #[error("no S3 credentials are configured and AWS_EC2_METADATA_DISABLED is set")]
    #[diagnostic(
        code(s3_metadata_disabled),
        help("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use an AWS profile.")
    )]
    InstanceMetadataDisabled,
    /// Error: the requested S3 object or local file does not exist.
    #[error("{uri} does not exist")]
    #[diagnostic(code(object_not_found))]
    NotFound {
        /// URI of the S3 object or local file that does not exist.
        uri: String,
    },
    /// Error: the S3 bucket does not exist. Distinct from [`StoreError::NotFound`], so that it is never mistaken for a
    /// deleted object.
    #[error("the bucket of {uri} does not exist")]
    #[diagnostic(code(bucket_not_found), help("Create the bucket or correct the URI."))]
    BucketNotFound {
        /// URI of the requested object, whose S3 bucket does not exist.
        uri: String,
    },
    /// Error: a local directory of Iceberg tables is missing, typically because its volume is not mounted. Distinct
    /// from [`StoreError::NotFound`], so that its files are never taken for deleted.
    #[error("table directory {} is missing", .directory.display())]
    #[diagnostic(
        code(table_directory_missing),
        help(
            "Mount the volume or restore the symlink; work resumes automatically. Only if the data is lost, \
             recreate the directory with any file in it."
        )
    )]
    DirectoryMissing {
        /// Path of the missing table directory.
        directory: PathBuf,
    },
    /// Error: access to a local directory of Iceberg tables is refused, because its symlink was redirected to a
    /// different directory while the process was running.
    #[error("table directory {} no longer resolves to {}", .directory.display(), .target.display())]
    #[diagnostic(
        code(table_directory_replaced),
        help("Restore the symlink; work resumes automatically. If the tables were moved, restart the broker.")
    )]
    DirectoryReplaced {
        /// Path of the symlinked table directory.
        directory: PathBuf,
        /// Directory to which the symlink originally resolved.
        target: PathBuf,
    },
    /// Error: a stored object exceeds the size limit for reading it into memory.
    #[error("{uri} has {size_bytes} bytes, over the limit of {max_bytes}")]
    #[diagnostic(code(object_too_large), help("Metadata files are never this large; restore the file from a backup."))]
    TooLarge {
        /// URI of the object that is too large to read into memory.
        uri: String,
        /// Size in bytes of the object that is too large to read into memory.
        size_bytes: u64,
        /// Maximum size in bytes of an object that may be read into memory.
        max_bytes: u64,
    },
    /// Error: the object store rejected the credentials or denied the operation.
    #[error("access denied to {uri}: {reason}")]
    #[diagnostic(code(s3_access_denied), help("Check the credentials and their permissions on the bucket."))]
    AccessDenied {
        /// URI of the object to which access was denied.
        uri: String,
        /// Error code and message with which the object store denied access.
        reason: String,
    },
    /// Error: no S3 credentials are configured and the EC2 instance metadata service returned none. A retry may
    /// succeed.
    #[error("no credentials for {uri}: none are configured and the instance metadata request failed ({reason})")]
    #[diagnostic(
        code(s3_no_credentials),
        help("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use an AWS profile.")
    )]
    NoCredentials {
        /// URI of the S3 object that could not be accessed for lack of credentials.
        uri: String,
        /// Error from requesting credentials from the EC2 instance metadata service.
        reason: String,
    },
    /// Error: the object store's TLS certificate was not issued by a trusted certificate authority.
    #[error("untrusted TLS certificate for {uri}: {reason}")]
    #[diagnostic(
        code(s3_certificate_untrusted),
        help("Install the issuing CA certificate, or set SSL_CERT_FILE to a file that contains it.")
    )]
    UntrustedCertificate {
        /// URI of the object whose request failed because of an untrusted TLS certificate.
        uri: String,
        /// Message of the TLS handshake error about the untrusted certificate.
        reason: String,
    },
    /// Error: the object store presents a CA certificate as its server certificate, which rustls rejects.
    #[error("the TLS certificate for {uri} is a CA certificate: {reason}")]
    #[diagnostic(
        code(s3_certificate_is_ca),
        help(
            "Give the store a certificate with basicConstraints=critical,CA:FALSE; trusting the current one does \
             not help."
        )
    )]
    CaCertificateAsLeaf {
        /// URI of the object whose request failed because the server presented a CA certificate.
        uri: String,
        /// Message of the TLS handshake error about the server's CA certificate.
        reason: String,
    },
    /// Error: the object store was unreachable or failed the request. Safe to retry.
    #[error("cannot {action} {uri}: {reason}")]
    #[diagnostic(
        code(store_unavailable),
        help("Check that the object store is reachable; the operation can be retried.")
    )]
    Unavailable {
        /// Object store operation that failed, such as "delete", for the error message.
        action: &'static str,
        /// URI of the object that the failed request addressed.
        uri: String,
        /// Reason why the object store request failed.
        reason: String,
    },
    /// Error: a write was sent to the object store but not acknowledged. The object may exist now, appear later, or
    /// never appear.
    #[error("write to {uri} was not confirmed: {reason}")]
    #[diagnostic(
        code(store_write_ambiguous),
        help("Check that the object store is reachable; the operation can be retried.")
    )]
    AmbiguousWrite {
        /// URI of the object that may or may not have been written.
        uri: String,
        /// Reason why the write to the object store was not confirmed.
        reason: String,
    },
    /// Error: a file system operation of the local object store backend failed.
    #[error("cannot {action} {uri}: {source}{}", enospc_hint(.source))]
    #[diagnostic(code(store_io), help("Check the free space and permissions of the directory."))]
    Io {
        /// File system operation that failed, such as "list", for the error message.
        action: &'static str,
        /// URI of the local file or directory on which the I/O error occurred.
        uri: String,
        /// I/O error that the operating system returned for the local file or directory.
        source: std::io::Error,
    },
}

impl StoreError {
    /// Whether retrying the failed object store operation may succeed without a configuration change.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. }
                | Self::NoCredentials { .. }
                | Self::UntrustedCertificate { .. }
                | Self::CaCertificateAsLeaf { .. }
                | Self::AmbiguousWrite { .. }
                | Self::DirectoryMissing { .. }
                | Self::DirectoryReplaced { .. }
                | Self::Io { .. }
        )
    }

    /// Whether the error is [`StoreError::NotFound`].
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }
}
