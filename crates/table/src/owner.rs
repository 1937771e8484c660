//! The fencing token of a restored stream, stored in its stream metadata and Iceberg tables.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::store::is_same_directory;

/// Fencing token that identifies the data root that restored a stream.
///
/// The previous data root does not know the `id`, so its commits are rejected. A stream that was never restored has no
/// owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerFencingToken {
    /// Random value of 32 hex digits that makes the fencing token unique.
    pub id: String,
    /// Time at which the stream was restored into its new data root, in ISO 8601.
    pub at: String,
    /// Host name of the machine that restored the stream.
    pub host: String,
    /// Path of the data root into which the stream was restored, on the machine that restored it.
    pub data_root: String,
}

impl OwnerFencingToken {
    /// Creates a fencing token for a stream that is restored into `data_root` on this host at the time `at`.
    #[must_use]
    pub fn new(data_root: &Path, at: String) -> Self {
        Self {
            id: uuid::Uuid::new_v4().simple().to_string(),
            at,
            host: host_name(),
            data_root: data_root.display().to_string(),
        }
    }

    /// Whether the fencing token was created on this host for the directory `data_root`.
    pub fn was_at(&self, data_root: &Path) -> bool {
        is_same_directory(Path::new(&self.data_root), data_root) && self.host == host_name()
    }

    /// Whether a writer with the fencing token `ours` may modify a table or stream metadata that records the token
    /// `found`. If no token is recorded, any writer may.
    pub fn permits_write(found: Option<&Self>, ours: Option<&Self>) -> bool {
        found.is_none_or(|found| ours.is_some_and(|ours| ours.id == found.id))
    }
}

/// Returns this machine's host name, or an empty string if it cannot be read.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

impl fmt::Display for OwnerFencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the data root {} on host {:?} (restored at {})", self.data_root, self.host, self.at)
    }
}
