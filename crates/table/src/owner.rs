//! Who writes the tables of a stream that was restored, as its documents and its tables say it.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::store::is_same;

/// The data root that took a stream over from the one that wrote it before. That one does not have the `id`, wherever it is
/// and whatever it is called. A stream that was never restored has no owner: there is nobody else who could have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// A random number in 32 hexadecimal digits.
    pub id: String,
    /// When it took the stream over, in ISO 8601.
    pub at: String,
    /// The machine that it was on.
    pub host: String,
    /// Its path there.
    pub data_root: String,
}

impl Owner {
    /// The data root at `data_root`, which takes a stream over now, at the time `at`.
    #[must_use]
    pub fn new(data_root: &Path, at: String) -> Self {
        Self {
            id: uuid::Uuid::new_v4().simple().to_string(),
            at,
            host: host_name(),
            data_root: data_root.display().to_string(),
        }
    }

    /// Whether it was on this machine, at a path that leads to `data_root`.
    pub fn was_at(&self, data_root: &Path) -> bool {
        is_same(Path::new(&self.data_root), data_root) && self.host == host_name()
    }

    /// Whether what `found` owns may be written by `ours`.
    pub fn admits(found: Option<&Self>, ours: Option<&Self>) -> bool {
        found.is_none_or(|found| ours.is_some_and(|ours| ours.id == found.id))
    }
}

/// What this machine calls itself.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the data root {} on the machine {:?}, which restored it at {}", self.data_root, self.host, self.at)
    }
}
