//! A stream's retention limits, and partial updates of them.

use serde::{Deserialize, Serialize};

/// Limits beyond which retention removes a stream's oldest rows. Either limit suffices; the default keeps every row.
///
/// The serialized names are keys of the stream metadata. The Python package reads `retention` and ignores the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPolicy {
    /// Maximum row age in microseconds, measured against `streamcast_ts`.
    #[serde(rename = "retention", default, skip_serializing_if = "Option::is_none")]
    pub max_age_us: Option<i64>,
    /// Size limit of the published Parquet files of all logs. A file expires once the newer files reach this size.
    #[serde(rename = "retention_bytes", default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// Whether the age of a row that has an event time is measured against that instead.
    #[serde(rename = "retention_by_event_time", default, skip_serializing_if = "std::ops::Not::not")]
    pub age_by_event_time: bool,
}

impl RetentionPolicy {
    /// A policy with only a maximum age.
    #[must_use]
    pub fn by_age(max_age_us: i64) -> Self {
        Self { max_age_us: Some(max_age_us), ..Self::default() }
    }

    /// Whether the policy keeps every row.
    #[must_use]
    pub fn is_unlimited(self) -> bool {
        self.max_age_us.is_none() && self.max_bytes.is_none()
    }
}

/// A change of a [`RetentionPolicy`]. For each limit, `None` keeps the stored value and `Some(None)` removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionUpdate {
    /// New value of [`RetentionPolicy::max_age_us`].
    pub max_age_us: Option<Option<i64>>,
    /// New value of [`RetentionPolicy::max_bytes`].
    pub max_bytes: Option<Option<u64>>,
    /// New value of [`RetentionPolicy::age_by_event_time`].
    pub age_by_event_time: Option<bool>,
}

impl RetentionUpdate {
    /// An update of only the maximum age.
    #[must_use]
    pub fn max_age(max_age_us: Option<i64>) -> Self {
        Self { max_age_us: Some(max_age_us), ..Self::default() }
    }

    /// Whether the update names no limit.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Whether the update sets a limit or chooses event time, and so can make rows expire.
    #[must_use]
    pub fn sets_limit(self) -> bool {
        !self.apply(RetentionPolicy::default()).is_unlimited() || self.age_by_event_time == Some(true)
    }

    /// Returns `policy` with this update applied.
    #[must_use]
    pub fn apply(self, policy: RetentionPolicy) -> RetentionPolicy {
        RetentionPolicy {
            max_age_us: self.max_age_us.unwrap_or(policy.max_age_us),
            max_bytes: self.max_bytes.unwrap_or(policy.max_bytes),
            age_by_event_time: self.age_by_event_time.unwrap_or(policy.age_by_event_time),
        }
    }
}
