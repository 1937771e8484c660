//! Errors of Iceberg table operations.

use crate::owner::OwnerFencingToken;
use streamcast_store::StoreError;

/// An error while reading or changing an Iceberg table.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TableError {
    /// Error: an object store request for one of the Iceberg table's files failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
    /// Error: files of expired Iceberg snapshots or metadata versions could not be deleted. The table itself is
    /// consistent.
    #[error(transparent)]
    #[diagnostic(transparent)]
    CleanupFailed(StoreError),
    /// Error: the Iceberg table has metadata files, but `version-hint.text`, which names the current one, is missing.
    #[error("{hint} is missing; the newest metadata version is {stem}")]
    #[diagnostic(
        code(version_hint_missing),
        help("Write the name of the newest metadata version, as given in the message, into version-hint.text.")
    )]
    VersionHintMissing {
        /// URI of the missing `version-hint.text`.
        hint: String,
        /// File name stem of the newest Iceberg metadata version, which `version-hint.text` should contain.
        stem: String,
    },
    /// Error: an Iceberg metadata file, manifest or manifest entry is missing, unparsable or inconsistent.
    #[error("corrupt table file {uri}: {reason}")]
    #[diagnostic(code(table_file_corrupt), help("Restore the file from a backup."))]
    Corrupt {
        /// URI of the corrupt Iceberg metadata file or manifest.
        uri: String,
        /// Description of the corruption found in the Iceberg table's file.
        reason: String,
    },
    /// Error: the Iceberg table's `version-hint.text` is malformed or names a metadata file that does not exist.
    #[error("corrupt version hint {uri}: {reason}")]
    #[diagnostic(
        code(version_hint_corrupt),
        help(
            "Delete the file; the broker then looks for the newest metadata version. Do not restore it from a \
             backup, which may name an expired version."
        )
    )]
    CorruptVersionHint {
        /// URI of the table's `version-hint.text`.
        uri: String,
        /// Reason why the contents of `version-hint.text` are invalid.
        reason: String,
    },
    /// Error: the table cannot be used, because another program enabled an Iceberg feature that this crate does not
    /// support.
    #[error("table {location} is not supported: {feature}")]
    #[diagnostic(
        code(table_unsupported),
        help(
            "Another program wrote or changed the table; if it belongs to a stream, write the name of the last \
             metadata version before that change into metadata/version-hint.text."
        )
    )]
    Unsupported {
        /// URI of the Iceberg table that uses an unsupported feature.
        location: String,
        /// Description of the Iceberg feature that the table uses and this crate does not support.
        feature: String,
    },
    /// Error: an Iceberg table cannot be created, because one already exists at the location.
    #[error("table {location} already exists")]
    #[diagnostic(code(table_exists), help("Use the existing table, or choose another location."))]
    AlreadyExists {
        /// URI of the Iceberg table that already exists.
        location: String,
    },
    /// Error: no Iceberg table exists at the given location.
    #[error("no table at {location}")]
    #[diagnostic(code(table_not_found), help("Check the location and that its volume is mounted."))]
    NotFound {
        /// URI at which no Iceberg table was found.
        location: String,
    },
    /// Error: the stored Iceberg table no longer descends from the metadata version last read, for example because
    /// another program rolled it back.
    #[error("table {location} was rolled back, replaced or changed by another program")]
    #[diagnostic(
        code(table_diverged),
        help("The next attempt reopens the table; if this repeats, stop the other program that writes to it.")
    )]
    Diverged {
        /// URI of the Iceberg table that was rolled back or replaced.
        location: String,
    },
    /// Error: an Iceberg table cannot be created, because its [`TableSpec`](crate::TableSpec) is invalid.
    #[error("cannot create table {location}: {reason}")]
    #[diagnostic(code(table_spec_invalid))]
    InvalidSpec {
        /// URI of the Iceberg table that could not be created.
        location: String,
        /// Explanation of why the table specification is invalid.
        reason: String,
    },
    /// A data file in a commit conflicts with the table's offsets or schema. Nothing was committed.
    #[error("{uri} (offsets {start} to {end}) conflicts with table {location}: {reason}")]
    #[diagnostic(
        code(table_file_conflict),
        help(
            "Another program changed the table, or the data root was restored from an older backup and has reissued \
             offsets; undo the change, or `restore` the stream into a new data root."
        )
    )]
    FileConflict {
        /// URI of the Parquet file that the Iceberg commit rejected.
        uri: String,
        /// First offset of the file.
        start: i64,
        /// Exclusive end offset of the file.
        end: i64,
        /// URI of the Iceberg table that rejected the data file.
        location: String,
        /// Reason why the data file conflicts with the Iceberg table's offsets or schema.
        reason: String,
    },
    /// Error: the Iceberg commit gave up, because a concurrent writer committed first on every attempt.
    #[error("commit to table {location} conflicted with another writer {attempts} times in a row")]
    #[diagnostic(code(table_commit_contended), help("Stop the other broker that writes this stream."))]
    Contended {
        /// URI of the Iceberg table whose commits kept conflicting.
        location: String,
        /// Number of Iceberg commit attempts that lost to a concurrent writer.
        attempts: usize,
    },
    /// Error: this broker may no longer write the Iceberg table, because another data root has taken the stream
    /// over in a later epoch.
    #[error("table {location} belongs to {owner}")]
    #[diagnostic(
        code(table_owner_mismatch),
        help(
            "Stop this broker; rows that it has not committed to the table exist only in its data root. To continue \
             here instead, stop the other broker and `restore` the stream into a new data root."
        )
    )]
    OwnerMismatch {
        /// URI of the Iceberg table that another data root owns.
        location: String,
        /// Fencing token recorded in the table, which identifies the data root that may write to it.
        owner: Box<OwnerFencingToken>,
    },
    /// Error: deleting the Iceberg table was refused, because its log is not marked as retired (closed to further
    /// writes).
    #[error("cannot delete table {location}: it is not marked as retired (litelink.retired)")]
    #[diagnostic(code(table_not_retired), help("Retire the log first."))]
    NotRetired {
        /// URI of the Iceberg table whose deletion was refused.
        location: String,
    },
    /// Error: the `iceberg` crate failed to build a manifest or table metadata file.
    #[error("cannot {action} for table {location}: {source}")]
    #[diagnostic(code(iceberg_encode))]
    Iceberg {
        /// Iceberg operation that failed, as a verb phrase for the error message.
        action: &'static str,
        /// URI of the Iceberg table whose manifest or metadata could not be built.
        location: String,
        /// Error that the `iceberg` crate returned while building a manifest or table metadata.
        source: Box<iceberg::Error>,
    },
}

impl TableError {
    /// Whether retrying the failed Iceberg table operation may succeed without operator action.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Store(error) | Self::CleanupFailed(error) => error.is_transient(),
            Self::Contended { .. } => true,
            _ => false,
        }
    }

    pub(crate) fn iceberg(action: &'static str, location: &str) -> impl FnOnce(iceberg::Error) -> Self + use<> {
        let location = location.to_owned();
        move |source| Self::Iceberg { action, location, source: Box::new(source) }
    }
}
