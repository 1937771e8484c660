//! Storage profiles: named storage locations that declarations refer to without seeing the location.

use streamcast_proto::json::JsonValue;

use super::definition::{object, text};

/// A named storage location from the configuration. API clients see only its revision.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct StorageProfile {
    /// Operator-chosen version of the profile. A stream is bound to the revision under which it was declared.
    pub revision: String,
    /// URI prefix (`file:///…` or `s3://…`) of the Iceberg tables; `None` stores them in the data root.
    pub published: Option<String>,
}

impl StorageProfile {
    /// Returns a storage profile that keeps a stream's Iceberg tables in the broker's local data root.
    #[must_use]
    #[cfg(test)]
    pub fn new(revision: impl Into<String>) -> Self {
        Self { revision: revision.into(), ..Self::default() }
    }

    /// Serializes the part of the profile that API clients may see.
    #[must_use]
    pub fn to_json(&self) -> JsonValue {
        object([
            ("revision", text(&self.revision)),
            ("replicate", JsonValue::Bool(false)),
            ("maintenance", JsonValue::Bool(true)),
            ("replay_scope", text("retained_current_log")),
        ])
    }
}

impl std::fmt::Debug for StorageProfile {
    /// Formats a storage profile without its storage location, because `Debug` output ends up in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Profile").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// A history guard: configuration that requires a stream to keep all its rows. It names one expected row, which is
/// checked before the stream is served to detect lost or replaced data.
#[derive(Debug, Clone, PartialEq)]
pub struct FullHistoryRequirement {
    /// Expected UUID of the stream.
    pub stream_id: String,
    /// Offset (at least 1) of a row that the stream must contain, as a check that its history is intact.
    pub known_offset: i64,
    /// Expected content of the stream's row at `known_offset`, as a subscriber would receive it.
    pub known_row: JsonValue,
}
