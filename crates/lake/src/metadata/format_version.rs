//! Distinguishes metadata written by a newer release from corrupt metadata.

use std::collections::HashMap;
use std::path::PathBuf;

use serde_json::value::RawValue;
use streamcast_proto::json;

use super::error::MetadataError;

/// The JSON field in which a kind of metadata file stores its format version.
pub(crate) struct FormatVersionField {
    /// Name of the top-level JSON field.
    pub key: &'static str,
    /// Highest format version this build supports.
    pub latest: u32,
}

impl FormatVersionField {
    /// Returns an error if `bytes` declares a newer format version. The other fields are not validated.
    pub(crate) fn newer_format_error(&self, uri: &str, bytes: &[u8]) -> Option<MetadataError> {
        let members: HashMap<String, &RawValue> = json::deserialize(bytes).ok()?;
        let found = members.get(self.key)?.get().parse().ok().filter(|found| *found > u64::from(self.latest))?;
        Some(MetadataError::UnsupportedFormat { path: PathBuf::from(uri), found, known: self.latest })
    }
}
