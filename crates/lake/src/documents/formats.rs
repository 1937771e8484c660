//! Telling a document of a later version from a damaged one (docs/operations.md, "Upgrading").

use std::collections::HashMap;
use std::path::PathBuf;

use serde_json::value::RawValue;
use streamcast_proto::schema::json;

use crate::error::LakeError;

/// How one kind of document says its format.
pub(super) struct Formats {
    /// The member with the number.
    pub key: &'static str,
    /// The highest that this program knows.
    pub latest: u32,
}

impl Formats {
    /// The refusal of the document at `uri`, if it says that it is of a later format. Nothing else of it has to make sense.
    pub fn later(&self, uri: &str, bytes: &[u8]) -> Option<LakeError> {
        let members: HashMap<String, &RawValue> = json::deserialize(bytes).ok()?;
        let found = members.get(self.key)?.get().parse().ok().filter(|found| *found > u64::from(self.latest))?;
        Some(LakeError::Later { path: PathBuf::from(uri), found, known: self.latest })
    }
}
