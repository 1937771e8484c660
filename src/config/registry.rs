//! The `[registry]` section of the configuration, which enables the control API (docs/reference/http-api.md, "Control
//! API").

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use toml::Spanned;
use toml::de::DeValue;

use super::document::ConfigDocument;
use super::error::ConfigError;
use super::lake::resolve_location;
use super::problem::ConfigProblem;
use super::schema::object_from_toml;
use super::values::{BoundedInt, SpannedTomlTable};

/// Settings of the control API, through which streams are declared at run time.
#[derive(Debug, Clone, PartialEq)]
pub struct RegistryConfig {
    /// Identifier of this broker. A data root's registry is bound to one broker id.
    pub broker_id: String,
    /// Maximum body size of a control API request, in bytes.
    pub control_max_bytes: u32,
    /// Maximum number of concurrent control API requests, and of streams with a pending operation.
    pub max_pending: u32,
    /// Storage profiles that declarations can refer to; never empty.
    pub profiles: Vec<StorageProfile>,
    /// Streams that the broker serves only after verifying that none of their rows are missing.
    pub history_guards: Vec<HistoryCheckConfig>,
}

impl RegistryConfig {
    /// Looks up a storage profile by name.
    #[must_use]
    pub fn profile(&self, name: &str) -> Option<&StorageProfile> {
        self.profiles.iter().find(|profile| profile.name == name)
    }
}

impl Default for RegistryConfig {
    fn default() -> Self {
        Self {
            broker_id: "primary".to_owned(),
            control_max_bytes: 262_144,
            max_pending: 32,
            profiles: vec![StorageProfile::default()],
            history_guards: Vec::new(),
        }
    }
}

/// A named table location for streams declared through the control API. Clients see only its name and revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageProfile {
    /// Name by which declarations refer to the profile.
    pub name: String,
    /// Version label of the storage profile. Streams that were declared under a different label are rejected.
    pub revision: String,
    /// URI prefix of the published tables; `None` keeps them in the data root.
    pub published: Option<String>,
}

impl Default for StorageProfile {
    fn default() -> Self {
        Self { name: "local".to_owned(), revision: "1".to_owned(), published: None }
    }
}

/// A `[registry.history_guards]` entry, which requires a stream to keep all its rows. Before serving the stream, the
/// broker verifies its id and the content of one row.
#[derive(Debug, Clone, PartialEq)]
pub struct HistoryCheckConfig {
    /// Name of the guarded stream.
    pub name: String,
    /// The UUID that the stream must have in order to be served.
    pub stream_id: String,
    /// Offset, at least 1, of the row that is compared with `known_row` before the stream is served.
    pub known_offset: i64,
    /// Expected content of the row at `known_offset`.
    pub known_row: Value,
}

/// The `[registry]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RegistrySection {
    broker_id: Option<Spanned<String>>,
    control_max_bytes: Option<BoundedInt<1_024, { 16 << 20 }>>,
    max_pending: Option<BoundedInt<1, 10_000>>,
    profiles: Option<BTreeMap<String, SpannedTomlTable<StorageProfileSection>>>,
    #[serde(default)]
    history_guards: BTreeMap<String, SpannedTomlTable<HistoryCheckSection>>,
}

impl RegistrySection {
    pub(super) fn resolve(
        self,
        document: &ConfigDocument<'_>,
        span: Range<usize>,
    ) -> Result<RegistryConfig, ConfigError> {
        let is_valid = |id: &str| (1..=128).contains(&id.len()) && !id.contains(char::is_control);
        if let Some(id) = self.broker_id.as_ref().filter(|id| !is_valid(id.get_ref())) {
            return Err(document.invalid_value(id.span(), "broker_id", "1 to 128 bytes without control characters"));
        }
        let default = RegistryConfig::default();
        let profiles = match self.profiles {
            None => default.profiles,
            Some(profiles) if profiles.is_empty() => {
                let problem = ConfigProblem::IncompleteSection { section: "[registry.profiles]", needs: "a profile" };
                return Err(document.error(span, &problem));
            }
            Some(profiles) => resolve_in_file_order(profiles, |name, profile| profile.resolve(document, name))?,
        };
        Ok(RegistryConfig {
            broker_id: self.broker_id.map_or(default.broker_id, Spanned::into_inner),
            control_max_bytes: self.control_max_bytes.map_or(default.control_max_bytes, BoundedInt::as_u32),
            max_pending: self.max_pending.map_or(default.max_pending, BoundedInt::as_u32),
            profiles,
            history_guards: resolve_in_file_order(self.history_guards, |name, guard| guard.resolve(document, name))?,
        })
    }
}

/// Calls `resolve` for each named section, in the order of the configuration file.
fn resolve_in_file_order<S, T>(
    sections: BTreeMap<String, SpannedTomlTable<S>>,
    resolve: impl Fn(String, S) -> Result<T, ConfigError>,
) -> Result<Vec<T>, ConfigError> {
    let mut sections = Vec::from_iter(sections);
    sections.sort_by_key(|(_, section)| section.span().start);
    sections.into_iter().map(|(name, section)| resolve(name, section.into_inner().0)).collect()
}

/// A `[registry.profiles.NAME]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StorageProfileSection {
    revision: String,
    published: Option<Spanned<String>>,
}

impl StorageProfileSection {
    fn resolve(self, document: &ConfigDocument<'_>, name: String) -> Result<StorageProfile, ConfigError> {
        Ok(StorageProfile { name, revision: self.revision, published: resolve_location(document, self.published)? })
    }
}

/// A `[registry.history_guards.NAME]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HistoryCheckSection {
    stream_id: String,
    known_offset: BoundedInt<1, { i64::MAX as u64 }>,
    /// Position of the `known_row` value in the file. The value itself is converted to JSON from the TOML tree, which
    /// keeps the positions of nested values for errors.
    known_row: Spanned<IgnoredAny>,
}

impl HistoryCheckSection {
    fn resolve(self, document: &ConfigDocument<'_>, name: String) -> Result<HistoryCheckConfig, ConfigError> {
        let Some(DeValue::Table(row)) = document.value_at(&self.known_row.span()) else {
            return Err(document.invalid_value(self.known_row.span(), "known_row", "a table of column values"));
        };
        Ok(HistoryCheckConfig {
            name,
            stream_id: self.stream_id,
            known_offset: self.known_offset.get().cast_signed(),
            known_row: object_from_toml(document, row)?,
        })
    }
}
