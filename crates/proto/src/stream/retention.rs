//! A stream's retention limits, and partial updates of them.

use serde::{Deserialize, Serialize};

/// Limits beyond which retention removes a stream's oldest rows. Either limit suffices; the default keeps every row.
///
/// The serialized names are keys of the stream metadata. The Python package reads `retention` and ignores the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPolicy {
    /// Maximum row age in microseconds, measured against `streamcast_ts`.
    #[serde(rename = "retention", default, skip_serializing_if = "Option::is_none")]
    pub max_age_us: Option<i64>,
    /// Size limit of the published Parquet files of all logs. A file expires once the newer files reach this size.
    #[serde(rename = "retention_bytes", default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

impl RetentionPolicy {
    /// A policy with only a maximum age.
    #[must_use]
    pub fn by_age(max_age_us: i64) -> Self {
        Self { max_age_us: Some(max_age_us), max_bytes: None }
    }

    /// Whether the policy keeps every row.
    #[must_use]
    pub fn is_unlimited(self) -> bool {
        self == Self::default()
    }
}

/// A change of a [`RetentionPolicy`]. For each limit, `None` keeps the stored value and `Some(None)` removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionUpdate {
    /// New value of [`RetentionPolicy::max_age_us`].
    pub max_age_us: Option<Option<i64>>,
    /// New value of [`RetentionPolicy::max_bytes`].
    pub max_bytes: Option<Option<u64>>,
}

impl RetentionUpdate {
    /// An update of only the maximum age.
    #[must_use]
    pub fn max_age(max_age_us: Option<i64>) -> Self {
        Self { max_age_us: Some(max_age_us), max_bytes: None }
    }

    /// Whether the update names no limit.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Whether the update sets a limit, and so can make rows expire.
    #[must_use]
    pub fn sets_limit(self) -> bool {
        !self.apply(RetentionPolicy::default()).is_unlimited()
    }

    /// Returns `policy` with this update applied.
    #[must_use]
    pub fn apply(self, policy: RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            max_age_us: self.max_age_us.unwrap_or(policy.max_age_us),
            max_bytes: self.max_bytes.unwrap_or(policy.max_bytes),
        }
    }
}
