//! The identity of a data root, which distinguishes it from its copies.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use streamcast_journal::JOURNAL_FILE;
use streamcast_sys::now_us;
use streamcast_table::OwnerFencingToken;

use super::membership::GroupMembership;
use crate::lifecycle::timestamp::format_iso8601;
use crate::metadata::MetadataError;

static HOST_NAME: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned());

/// Returns the identity of the data root's journal file, which a copy does not share.
///
/// # Errors
/// Fails if the journal cannot be examined.
pub fn root_identity(root: &Path) -> Result<String, MetadataError> {
    file_identity(&root.join(JOURNAL_FILE))
}

/// Returns the inode number of a file or directory and, because inode numbers are reused, its birth time where
/// available. A rename keeps both, and a copy keeps neither. Empty if `path` does not exist.
///
/// # Errors
/// Fails if `path` cannot be examined.
pub(super) fn file_identity(path: &Path) -> Result<String, MetadataError> {
    match path.metadata() {
        Ok(found) => {
            let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            Ok(format!("{:x}-{:x}", found.ino(), born.as_nanos()))
        }
        Err(error) if streamcast_store::is_missing_path(&error) => Ok(String::new()),
        Err(source) => Err(MetadataError::Io { action: "stat", path: path.to_owned(), source }),
    }
}

/// Returns a token without an epoch that describes the data root `root` on this host at the current time.
///
/// # Errors
/// See [`root_identity`].
pub(crate) fn this_root(root: &Path) -> Result<OwnerFencingToken, MetadataError> {
    Ok(OwnerFencingToken {
        epoch: 0,
        holder: root_identity(root)?,
        at: format_iso8601(now_us()),
        host: HOST_NAME.clone(),
        data_root: root.display().to_string(),
        leader: GroupMembership::read(root)?.map(|membership| membership.leadership()),
    })
}
