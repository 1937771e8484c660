//! Why a table cannot be read or changed.

use crate::owner::Owner;
use crate::store::StoreError;

/// Where the ways out of a misfit are that this program does not bring about.
pub(super) const BY_OTHERS: &str = "(docs/storage.md, \"Other programs\")";

/// Why a table cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Files that no state needs any more stay. The table is as it should be.
    #[error(transparent)]
    Undeleted(StoreError),
    /// Versions of a table are there, and nothing names one.
    #[error(
        "{hint} is missing, and the table's other files are there; write the name of its newest version into it: {stem}"
    )]
    NoHint {
        /// Where the hint belongs.
        hint: String,
        /// What it would hold.
        stem: String,
    },
    /// What is there does not make sense.
    #[error("the table file {uri} is damaged: {what}; {}", way_out(.uri))]
    Damaged {
        /// The file.
        uri: String,
        /// What is wrong with it.
        what: String,
    },
    /// The table has something in it that this program does not write and cannot carry on.
    #[error(
        "the table {location} {what}; it was written by another program and can only be read by others. If it was a stream's, \
         write the name of the version before that change into metadata/version-hint.text"
    )]
    Foreign {
        /// The table.
        location: String,
        /// What it has.
        what: String,
    },
    /// A table that is to be created is there.
    #[error("a table exists at {location}; open it, or choose another place")]
    Exists {
        /// The table.
        location: String,
    },
    /// There is no table.
    #[error("there is no table at {location}")]
    Missing {
        /// Where it would be.
        location: String,
    },
    /// The table is not what its handle knows, nor made from that.
    #[error(
        "the table {location} was set back, replaced or changed by another program since it was read; the next attempt opens it \
         anew"
    )]
    Diverged {
        /// The table.
        location: String,
    },
    /// The description of a table cannot be used.
    #[error("the table {location} cannot be created: {why}")]
    Spec {
        /// The table.
        location: String,
        /// What is wrong with the description.
        why: String,
    },
    /// The files of a commit do not fit the table. Nothing was changed.
    #[error("{uri} with offsets {start} to {end} does not fit the table {location}: {why}")]
    Misfit {
        /// The file.
        uri: String,
        /// Its first offset.
        start: i64,
        /// The offset after its last.
        end: i64,
        /// The table.
        location: String,
        /// What is wrong.
        why: String,
    },
    /// Others change the table at the same time.
    #[error(
        "the table {location} was changed by another writer {times} times in a row; stop the other server of this stream"
    )]
    Contended {
        /// The table.
        location: String,
        /// How often.
        times: usize,
    },
    /// The stream was restored by another data root.
    #[error(
        "the table {location} belongs to {owner}, so nothing is published from here. Stop this broker: rows that it has \
         not published are only in its data root. If it is to go on instead, stop the other one, and `restore` the stream \
         into a new data root"
    )]
    Owned {
        /// The table.
        location: String,
        /// Who writes it.
        owner: Box<Owner>,
    },
    /// A server of the stream that started later has written to the table.
    #[error(
        "the table {location} was written by a server of the stream that started after this one (epoch {found}, here \
         {ours}), and only one may run: stop the one that is not to go on, and start the other again"
    )]
    Fenced {
        /// The table.
        location: String,
        /// The epoch that the table records.
        found: u64,
        /// The epoch of the commit.
        ours: u64,
    },
    /// A table may only be deleted when its log is finished.
    #[error(
        "the table {location} is not marked as retired (property litelink.retired), so it is not deleted; retire its log first"
    )]
    NotRetired {
        /// The table.
        location: String,
    },
    /// The library of the format refused.
    #[error("cannot {action} of the table {location}: {source}")]
    Format {
        /// What was being done.
        action: &'static str,
        /// The table.
        location: String,
        /// What the library said.
        source: Box<iceberg::Error>,
    },
}

/// A hint from a backup names a version that has expired, and a table can do without one.
fn way_out(damaged: &str) -> &'static str {
    if damaged.ends_with("/version-hint.text") {
        "delete it, and the newest version is looked for"
    } else {
        "restore it from a backup"
    }
}

impl TableError {
    /// Whether the same call may succeed later without anybody doing anything.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Store(error) | Self::Undeleted(error) => error.is_transient(),
            Self::Contended { .. } => true,
            _ => false,
        }
    }

    pub(super) fn format(action: &'static str, location: &str) -> impl FnOnce(iceberg::Error) -> Self + use<> {
        let location = location.to_owned();
        move |source| Self::Format { action, location, source: Box::new(source) }
    }
}
