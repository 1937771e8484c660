//! Errors from loading and saving the policy and key files.

use std::path::{Path, PathBuf};

use streamcast_proto::redact_secrets;

/// Error from loading or saving a policy file or key file. Messages never include secrets.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum AuthError {
    /// Error: reading or writing the access policy file or API key file failed.
    #[error("{path}: {source}", path = path.display())]
    #[diagnostic(
        code(auth_file_io),
        help(
            "Check that the file exists and is accessible. `streamcast-uring keys add NAME --file PATH` creates a \
             key file."
        )
    )]
    Io {
        /// Path of the access policy file or API key file that could not be read or written.
        path: PathBuf,
        /// I/O error from reading or writing the access policy file or API key file.
        source: std::io::Error,
    },
    /// Error: the API key file was replaced, but syncing its directory failed, so the change may not survive a power
    /// loss.
    #[error("{path} was replaced, but syncing its directory failed: {source}", path = path.display())]
    #[diagnostic(
        code(key_file_not_synced),
        help("The change may be undone by a power loss. Check the contents with `keys list`.")
    )]
    Unsynced {
        /// Path of the key file.
        path: PathBuf,
        /// I/O error from syncing the directory of the API key file.
        source: std::io::Error,
    },
    /// Error: the access policy file or API key file was rejected, for example because its contents are invalid.
    #[error("{path}: {problem}", path = path.display())]
    #[diagnostic(forward(problem))]
    InvalidFile {
        /// Path of the rejected access policy file or API key file.
        path: PathBuf,
        /// Reason why the access policy file or API key file was rejected.
        problem: AuthConfigFileError,
    },
    /// Error: a thread for verifying passwords and JWTs could not be spawned.
    #[error("cannot spawn a credential verification thread: {0}")]
    #[diagnostic(code(auth_thread_spawn), help("Raise the limit on processes (`ulimit -u`)."))]
    Thread(std::io::Error),
}

/// Reason why a policy file or key file cannot be used.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum AuthConfigFileError {
    /// The contents are malformed or inconsistent. Holds a description, with secrets redacted.
    #[error("{0}")]
    #[diagnostic(
        code(auth_file_invalid),
        help(
            "See docs/reference/policy-file.md for the format. `streamcast-uring keys password` generates a \
             password hash."
        )
    )]
    Contents(String),
    /// Error: the access policy file or API key file cannot be reloaded, because it is a pipe or device.
    #[error("not a regular file")]
    #[diagnostic(
        code(auth_file_not_reloadable),
        help("A pipe or device is read only at startup. Use a regular file, or restart the broker.")
    )]
    NotReloadable,
    /// Error: the API key file is a symbolic link, so it is not modified. An atomic replacement would overwrite the
    /// link and leave its target unchanged.
    #[error("is a symbolic link to {}", .target.display())]
    #[diagnostic(code(key_file_is_symlink), help("Pass the link's target to `--file`."))]
    Symlink {
        /// Target of the symbolic link that was given as the API key file.
        target: PathBuf,
    },
    /// Error: the API key file was not saved, because it would exceed the size limit for loading it.
    #[error("the key file would exceed {limit_bytes} bytes")]
    #[diagnostic(code(key_file_full), help("Revoke keys that have expired or are no longer needed."))]
    Full {
        /// Maximum size of a key file, in bytes.
        limit_bytes: u64,
    },
}

impl AuthError {
    pub(super) fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    pub(super) fn invalid_file(path: &Path, detail: impl Into<String>) -> Self {
        Self::unusable_file(path, AuthConfigFileError::Contents(redact_secrets(&detail.into()).into_owned()))
    }

    pub(super) fn unusable_file(path: &Path, problem: AuthConfigFileError) -> Self {
        Self::InvalidFile { path: path.to_owned(), problem }
    }
}
