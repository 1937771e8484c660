//! Errors of object store operations.

use std::path::PathBuf;

use streamcast_sys::enospc_hint;

/// An error from a local or S3 object store. Messages never contain credentials.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum StoreError {
    /// The URI is malformed or has an unsupported scheme.
    #[error("invalid object URI {uri}: {reason}")]
    #[diagnostic(code(store_uri_invalid), help("Use file:///absolute/path or s3://bucket/key."))]
    InvalidUri {
        /// The URI as given.
        uri: String,
        /// Explanation of why the URI is invalid.
        reason: String,
    },
    /// The S3 configuration is invalid.
    #[error("invalid S3 configuration: {reason}")]
    #[diagnostic(
        code(s3_config_invalid),
        help("Correct the setting in the configuration file, the AWS_* environment variables or the AWS profile.")
    )]
    InvalidConfig {
        /// Description of the invalid setting.
        reason: String,
    },
    /// The S3 endpoint uses plain HTTP to a remote host without `allow_http`.
    #[error("the S3 endpoint uses http:// to a remote host")]
    #[diagnostic(code(s3_endpoint_insecure), help("Use an https:// endpoint, or set allow_http."))]
    InsecureEndpoint,
    /// The AWS profile obtains its credentials in a way that is not supported.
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
    /// The selected AWS profile is empty or in no readable file.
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
    /// No credentials are configured and the instance metadata service is disabled.
    #[error("no S3 credentials are configured and AWS_EC2_METADATA_DISABLED is set")]
    #[diagnostic(
        code(s3_metadata_disabled),
        help("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use an AWS profile.")
    )]
    InstanceMetadataDisabled,
    /// The object does not exist.
    #[error("{uri} does not exist")]
    #[diagnostic(code(object_not_found))]
    NotFound {
        /// URI of the missing object.
        uri: String,
    },
    /// The bucket does not exist. Distinct from [`StoreError::NotFound`], so that it is never mistaken for a deleted
    /// object.
    #[error("the bucket of {uri} does not exist")]
    #[diagnostic(code(bucket_not_found), help("Create the bucket or correct the URI."))]
    BucketNotFound {
        /// URI of the requested object.
        uri: String,
    },
    /// A local directory that holds tables is missing, typically because its volume is not mounted. Never reported as
    /// [`StoreError::NotFound`].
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
    /// A local directory that holds tables is a symlink that now resolves to a different directory than before.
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
    /// The object exceeds the size limit for reading it into memory.
    #[error("{uri} has {size_bytes} bytes, over the limit of {max_bytes}")]
    #[diagnostic(code(object_too_large), help("Metadata files are never this large; restore the file from a backup."))]
    TooLarge {
        /// URI of the object.
        uri: String,
        /// Size of the object in bytes.
        size_bytes: u64,
        /// The size limit in bytes.
        max_bytes: u64,
    },
    /// The store rejected the credentials or denied the operation.
    #[error("access denied to {uri}: {reason}")]
    #[diagnostic(code(s3_access_denied), help("Check the credentials and their permissions on the bucket."))]
    AccessDenied {
        /// URI of the object.
        uri: String,
        /// The store's error code and message.
        reason: String,
    },
    /// No credentials are configured and the instance metadata service returned none. A retry may succeed.
    #[error("no credentials for {uri}: none are configured and the instance metadata request failed ({reason})")]
    #[diagnostic(
        code(s3_no_credentials),
        help("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use an AWS profile.")
    )]
    NoCredentials {
        /// URI of the object.
        uri: String,
        /// The error from the metadata service.
        reason: String,
    },
    /// The store's TLS certificate has an issuer that is not among the trusted roots.
    #[error("untrusted TLS certificate for {uri}: {reason}")]
    #[diagnostic(
        code(s3_certificate_untrusted),
        help("Install the issuing CA certificate, or set SSL_CERT_FILE to a file that contains it.")
    )]
    UntrustedCertificate {
        /// URI of the object.
        uri: String,
        /// The TLS error.
        reason: String,
    },
    /// The store presents a CA certificate as its server certificate, which rustls rejects.
    #[error("the TLS certificate for {uri} is a CA certificate: {reason}")]
    #[diagnostic(
        code(s3_certificate_is_ca),
        help(
            "Give the store a certificate with basicConstraints=critical,CA:FALSE; trusting the current one does \
             not help."
        )
    )]
    CaCertificateAsLeaf {
        /// URI of the object.
        uri: String,
        /// The TLS error.
        reason: String,
    },
    /// The store was unreachable or failed the request. Safe to retry.
    #[error("cannot {action} {uri}: {reason}")]
    #[diagnostic(
        code(store_unavailable),
        help("Check that the object store is reachable; the operation can be retried.")
    )]
    Unavailable {
        /// The failed operation, as a verb.
        action: &'static str,
        /// URI of the object.
        uri: String,
        /// Description of the failure.
        reason: String,
    },
    /// A write was sent but not acknowledged. The object may exist now, appear later, or never appear.
    #[error("write to {uri} was not confirmed: {reason}")]
    #[diagnostic(
        code(store_write_ambiguous),
        help("Check that the object store is reachable; the operation can be retried.")
    )]
    AmbiguousWrite {
        /// URI of the object.
        uri: String,
        /// Description of the failure.
        reason: String,
    },
    /// A local file system operation failed.
    #[error("cannot {action} {uri}: {source}{}", enospc_hint(.source))]
    #[diagnostic(code(store_io), help("Check the free space and permissions of the directory."))]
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
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }
}
