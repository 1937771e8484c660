//! Errors of Iceberg table operations.

use crate::owner::StreamOwner;
use crate::store::StoreError;

/// Documentation pointer for conflicts caused by other programs writing to a table.
pub(crate) const SEE_OTHER_WRITERS: &str = "(docs/storage.md, \"Other programs\")";

/// An error while reading or changing an Iceberg table.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// An object store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Expired files could not be deleted. The table itself is consistent.
    #[error(transparent)]
    CleanupFailed(StoreError),
    /// Metadata versions exist, but `version-hint.text` is missing.
    #[error(
        "{hint} is missing, and the table's other files are there; write the name of its newest version into it: {stem}"
    )]
    VersionHintMissing {
        /// URI of the missing hint file.
        hint: String,
        /// Name of the newest metadata version, which the hint should contain.
        stem: String,
    },
    /// A metadata file, manifest or manifest entry is missing, unparsable or inconsistent.
    #[error("the table file {uri} is damaged: {reason}; {}", way_out(.uri))]
    Corrupt {
        /// URI of the corrupt file.
        uri: String,
        /// Description of the corruption.
        reason: String,
    },
    /// Another program has used an Iceberg feature that this crate does not support.
    #[error(
        "the table {location} {feature}; it was written by another program and can only be read by others. If it was a stream's, \
         write the name of the version before that change into metadata/version-hint.text"
    )]
    Unsupported {
        /// URI of the table.
        location: String,
        /// The unsupported feature.
        feature: String,
    },
    /// The table to be created already exists.
    #[error("a table exists at {location}; open it, or choose another place")]
    AlreadyExists {
        /// URI of the table.
        location: String,
    },
    /// No table exists at the location.
    #[error("there is no table at {location}")]
    NotFound {
        /// URI at which the table was expected.
        location: String,
    },
    /// The stored table no longer descends from the version that this handle has read.
    #[error(
        "the table {location} was set back, replaced or changed by another program since it was read; the next attempt opens it \
         anew"
    )]
    Diverged {
        /// URI of the table.
        location: String,
    },
    /// The [`TableSpec`] of a new table is invalid.
    #[error("the table {location} cannot be created: {reason}")]
    InvalidSpec {
        /// URI of the table.
        location: String,
        /// The violated rule.
        reason: String,
    },
    /// A data file in a commit conflicts with the table's offsets or schema. Nothing was committed.
    #[error("{uri} with offsets {start} to {end} does not fit the table {location}: {reason}")]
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
    #[error(
        "the table {location} was changed by another writer {attempts} times in a row; stop the other server of this stream"
    )]
    Contended {
        /// URI of the table.
        location: String,
        /// Number of attempts made.
        attempts: usize,
    },
    /// Another data root has restored the stream and owns the table.
    #[error(
        "the table {location} belongs to {owner}, so nothing is published from here. Stop this broker: rows that it has \
         not published are only in its data root. If it is to go on instead, stop the other one, and `restore` the stream \
         into a new data root"
    )]
    OwnerMismatch {
        /// URI of the table.
        location: String,
        /// The table's current owner.
        owner: Box<StreamOwner>,
    },
    /// A broker with a higher writer epoch has committed to the table.
    #[error(
        "the table {location} was written by a server of the stream that started after this one (epoch {found}, here \
         {ours}), and only one may run: stop the one that is not to go on, and start the other again"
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
    #[error(
        "the table {location} is not marked as retired (property litelink.retired), so it is not deleted; retire its log first"
    )]
    NotRetired {
        /// URI of the table.
        location: String,
    },
    /// The iceberg crate failed to build a manifest or metadata version.
    #[error("cannot {action} of the table {location}: {source}")]
    Iceberg {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        /// URI of the table.
        location: String,
        /// The iceberg crate's error.
        source: Box<iceberg::Error>,
    },
}

/// Returns the fix for a corrupt file. A hint is deleted rather than restored, since a backup's hint may name an
/// expired version.
fn way_out(damaged: &str) -> &'static str {
    if damaged.ends_with("/version-hint.text") {
        "delete it, and the newest version is looked for"
    } else {
        "restore it from a backup"
    }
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
