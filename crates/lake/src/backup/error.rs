//! Error type of backups.

use std::io;
use std::path::{Path, PathBuf};

use streamcast_journal::JournalError;
use streamcast_store::StoreError;
use streamcast_table::{ParquetCodecError, TableError};

use super::format::OmittedStream;
use crate::{CatalogError, LifecycleError, MetadataError};

/// Maximum number of omitted streams whose reason is in a message. An unreachable bucket gives all of them the same.
const MAX_REASONS: usize = 5;

/// Failure to write, verify or restore a backup.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum BackupError {
    /// The data root or a table could not be read or written.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Lifecycle(Box<LifecycleError>),
    /// A file operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    #[diagnostic(
        code(backup_io),
        help("Check the path, its permissions and the free space, then run the command again.")
    )]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The directory cannot hold a new backup.
    #[error("cannot write a backup to {}: {reason}", path.display())]
    #[diagnostic(code(backup_directory_unusable), help("Name a new or empty directory outside the data root."))]
    DirectoryUnusable {
        /// The requested directory.
        path: PathBuf,
        /// The reason for the rejection.
        reason: &'static str,
    },
    /// The directory has no manifest.
    #[error("{} holds no complete backup", path.display())]
    #[diagnostic(code(backup_incomplete), help("Check the path. If `backup` was interrupted, run it again."))]
    Incomplete {
        /// The backup directory.
        path: PathBuf,
    },
    /// A file of the backup is missing, or differs from the manifest.
    #[error("backup file {} is corrupt: {reason}", path.display())]
    #[diagnostic(code(backup_corrupt), help("Use another copy of the backup, or restore only the other streams."))]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// A description of the difference.
        reason: String,
    },
    /// The backup was written by a newer version.
    #[error("backup {} has the unsupported format {found}", path.display())]
    #[diagnostic(code(backup_format_unsupported), help("Use the version that wrote the backup, or a later one."))]
    UnsupportedFormat {
        /// The manifest.
        path: PathBuf,
        /// Its format version.
        found: u32,
    },
    /// A stream to restore is not in the backup.
    #[error("the backup has no stream {stream:?}")]
    #[diagnostic(code(stream_not_in_backup), help("`backup --verify DIR` lists the streams."))]
    StreamNotInBackup {
        /// Name of the stream.
        stream: String,
    },
    /// None of the streams could be copied, so there is no backup.
    #[error("cannot back up {}", describe(omitted))]
    #[diagnostic(code(stream_not_backed_up), help("Check the stream with `show`, repair it, and run `backup` again."))]
    NothingCopied {
        /// The streams.
        omitted: Vec<OmittedStream>,
    },
    /// Some streams could not be copied. The backup of the others is complete.
    #[error("the backup in {} lacks {}", path.display(), describe(omitted))]
    #[diagnostic(
        code(backup_partial),
        help(
            "Only the other streams can be restored from this backup. Repair the named ones and back them up to a new \
             directory, or restore them from an earlier backup."
        )
    )]
    Partial {
        /// The backup directory.
        path: PathBuf,
        /// The streams that are not in the backup.
        omitted: Vec<OmittedStream>,
    },
    /// A declared stream cannot be restored into this running broker.
    #[error("stream {stream:?} was declared through the control API, but {reason}")]
    #[diagnostic(
        code(restore_declaration_refused),
        help("Restore it into a broker that has [registry], and no [[stream]] of that name, in its configuration.")
    )]
    DeclarationRefused {
        /// Name of the stream.
        stream: String,
        /// Reason that the restored declaration would have no effect.
        reason: &'static str,
    },
    /// The caller stopped the backup.
    #[error("the backup was cancelled because the broker is shutting down")]
    #[diagnostic(code(backup_cancelled), help("Run the same command again."))]
    Cancelled,
    /// The data root already has a stream of the same name.
    #[error("the data root already has a stream {stream:?}")]
    #[diagnostic(
        code(restore_target_exists),
        help("Restore into a new data root with --root, or delete the stream first.")
    )]
    StreamExists {
        /// Name of the stream.
        stream: String,
    },
    /// The restore would write into the backup.
    #[error("{} is inside the backup", path.display())]
    #[diagnostic(code(restore_into_backup), help("Choose a location outside the backup directory."))]
    InsideBackup {
        /// The data root or table location.
        path: PathBuf,
    },
    /// A restore into the data root was interrupted.
    #[error("the restore of a backup into {} is incomplete", root.display())]
    #[diagnostic(
        code(restore_incomplete),
        help("Run the same `restore --backup` command again. To give up on it, delete `.restoring` in the data root.")
    )]
    RestoreIncomplete {
        /// The data root.
        root: PathBuf,
    },
}

impl BackupError {
    /// Returns a function that wraps the I/O error of `action` on `path`.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// Names all `omitted` streams, the first ones with their reasons.
fn describe(omitted: &[OmittedStream]) -> String {
    let parts = omitted.iter().enumerate().map(|(index, OmittedStream { stream, reason })| match index {
        ..MAX_REASONS => format!("stream {stream:?}: {reason}"),
        _ => format!("stream {stream:?}"),
    });
    parts.collect::<Vec<_>>().join("; ")
}

macro_rules! from_lifecycle_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for BackupError {
            fn from(error: $error) -> Self {
                Self::Lifecycle(Box::new(error.into()))
            }
        }
    )*};
}

from_lifecycle_errors!(
    LifecycleError,
    JournalError,
    MetadataError,
    CatalogError,
    TableError,
    StoreError,
    ParquetCodecError
);
