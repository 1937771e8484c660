//! Errors of Iceberg table operations.

use crate::owner::OwnerFencingToken;
use crate::store::StoreError;

/// An error while reading or changing an Iceberg table.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum TableError {
    /// An object store operation failed.
    #[error(transparent)]
    #[diagnostic(transparent)]
    Store(#[from] StoreError),
    /// Expired files could not be deleted. The table itself is consistent.
    #[error(transparent)]
    #[diagnostic(transparent)]
    CleanupFailed(StoreError),
    /// Metadata versions exist, but `version-hint.text` is missing.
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
    /// A metadata file, manifest or manifest entry is missing, unparsable or inconsistent.
    #[error("corrupt table file {uri}: {reason}")]
    #[diagnostic(code(table_file_corrupt), help("Restore the file from a backup."))]
    Corrupt {
        /// URI of the corrupt file.
        uri: String,
        /// Description of the corruption.
        reason: String,
    },
    /// `version-hint.text` does not lead to a metadata version.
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
        /// Description of the corruption.
        reason: String,
    },
    /// Another program has used an Iceberg feature that this crate does not support.
    #[error("table {location} is not supported: {feature}")]
    #[diagnostic(
        code(table_unsupported),
        help(
            "Another program wrote or changed the table; if it belongs to a stream, write the name of the last \
             metadata version before that change into metadata/version-hint.text."
        )
    )]
    Unsupported {
        /// URI of the table.
        location: String,
        /// The unsupported feature.
        feature: String,
    },
    /// The table to be created already exists.
    #[error("table {location} already exists")]
    #[diagnostic(code(table_exists), help("Use the existing table, or choose another location."))]
    AlreadyExists {
        /// URI of the table.
        location: String,
    },
    /// No table exists at the location.
    #[error("no table at {location}")]
    #[diagnostic(code(table_not_found), help("Check the location and that its volume is mounted."))]
    NotFound {
        /// URI at which the table was expected.
        location: String,
    },
    /// The Iceberg table in storage no longer descends from the metadata version last read, for example after an
    /// external rollback.
    #[error("table {location} was rolled back, replaced or changed by another program")]
    #[diagnostic(
        code(table_diverged),
        help("The next attempt reopens the table; if this repeats, stop the other program that writes to it.")
    )]
    Diverged {
        /// URI of the table.
        location: String,
    },
    /// The [`TableSpec`](crate::TableSpec) of a new table is invalid.
    #[error("cannot create table {location}: {reason}")]
    #[diagnostic(code(table_spec_invalid))]
    InvalidSpec {
        /// URI of the table.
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
        /// URI of the data file.
        uri: String,
        /// First offset of the file.
        start: i64,
        /// Exclusive end offset of the file.
        end: i64,
        /// URI of the table.
        location: String,
        /// Description of the conflict.
        reason: String,
    },
    /// Every commit attempt lost to a concurrent writer.
    #[error("commit to table {location} conflicted with another writer {attempts} times in a row")]
    #[diagnostic(code(table_commit_contended), help("Stop the other broker that writes this stream."))]
    Contended {
        /// URI of the table.
        location: String,
        /// Number of attempts made.
        attempts: usize,
    },
    /// Another data root has restored the stream and owns the table.
    #[error("table {location} belongs to {owner}")]
    #[diagnostic(
        code(table_owner_mismatch),
        help(
            "Stop this broker; rows that it has not committed to the table exist only in its data root. To continue \
             here instead, stop the other broker and `restore` the stream into a new data root."
        )
    )]
    OwnerMismatch {
        /// URI of the table.
        location: String,
        /// Fencing token recorded in the table, which identifies the data root that may write to it.
        owner: Box<OwnerFencingToken>,
    },
    /// A broker with a higher writer epoch has committed to the table.
    #[error("table {location} was written by a newer broker (writer epoch {found}, ours {ours})")]
    #[diagnostic(
        code(table_fenced),
        help("Only one broker may write a stream; stop one of the two and restart the other.")
    )]
    Fenced {
        /// URI of the table.
        location: String,
        /// Writer epoch recorded in the table.
        found: u64,
        /// Writer epoch of the rejected commit.
        ours: u64,
    },
    /// The table cannot be deleted because its log is not retired.
    #[error("cannot delete table {location}: it is not marked as retired (litelink.retired)")]
    #[diagnostic(code(table_not_retired), help("Retire the log first."))]
    NotRetired {
        /// URI of the table.
        location: String,
    },
    /// The iceberg crate failed to build a manifest or metadata version.
    #[error("cannot {action} for table {location}: {source}")]
    #[diagnostic(code(iceberg_encode))]
    Iceberg {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// URI of the table.
        location: String,
        /// The iceberg crate's error.
        source: Box<iceberg::Error>,
    },
}

impl TableError {
    /// Whether a retry may succeed without operator action.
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
