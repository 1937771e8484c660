//! The `[registry]` section of the configuration, which enables the control API (docs/reference/http-api.md, "Control
//! API").

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use streamcast_proto::is_s3_uri;
use toml::Spanned;
use toml::de::DeValue;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::lake::{S3AccessConfig, S3TomlSection, resolve_location};
use super::problem::{ConfigErrorKind, abbreviate};
use super::schema::object_from_toml;
use super::values::{BoundedBytes, BoundedInt, SpannedTomlTable, read_section};

/// Settings of the control API, through which streams are declared at run time.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamRegistryConfig {
    /// Identifier of this broker. A data root's registry is bound to one broker id.
    pub broker_id: String,
    /// Maximum body size of a control API request, in bytes.
    pub control_max_bytes: u32,
    /// Maximum number of concurrent control API requests, and of streams with a pending operation.
    pub max_pending: u32,
    /// Named Iceberg table locations that a stream declared through the control API can choose from; never empty.
    pub profiles: Vec<StorageProfile>,
    /// Streams that the broker serves only after verifying that none of their rows are missing.
    pub history_guards: Vec<StreamCompletenessCheckConfig>,
}

impl StreamRegistryConfig {
    /// Looks up a storage profile by name.
    #[must_use]
    pub fn profile(&self, name: &str) -> Option<&StorageProfile> {
        self.profiles.iter().find(|profile| profile.name == name)
    }
}

impl Default for StreamRegistryConfig {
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
    /// Name by which a stream declaration in the control API selects this storage profile.
    pub name: String,
    /// Version label of the storage profile. Streams that were declared under a different label are rejected.
    pub revision: String,
    /// URI prefix of the published tables; `None` keeps them in the data root.
    pub published: Option<String>,
    /// S3 settings for every object below `published`; `None` uses `[s3]`.
    pub s3: Option<S3AccessConfig>,
}

impl StorageProfile {
    /// Whether the location of `other` is this profile's location or lies below it.
    fn contains(&self, other: &Self) -> bool {
        let locations = self.published.as_deref().zip(other.published.as_deref());
        let rest = locations.and_then(|(own, other)| other.strip_prefix(own));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl Default for StorageProfile {
    fn default() -> Self {
        Self { name: "local".to_owned(), revision: "1".to_owned(), published: None, s3: None }
    }
}

/// A `[registry.history_guards]` entry, which requires a stream to keep all its rows. Before serving the stream, the
/// broker verifies its id and the content of one row.
#[derive(Debug, Clone, PartialEq)]
pub struct StreamCompletenessCheckConfig {
    /// Name of the stream that the broker checks for missing rows before serving it.
    pub name: String,
    /// The UUID that the stream must have in order to be served.
    pub stream_id: String,
    /// Offset, at least 1, of a sample row that the broker compares with `known_row` to verify the stream's data before
    /// serving it.
    pub known_offset: i64,
    /// Expected content of the sample row at `known_offset`. The stream is not served if its stored row differs.
    pub known_row: Value,
}

/// The `[registry]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StreamRegistryTomlSection {
    broker_id: Option<Spanned<String>>,
    control_max_bytes: Option<BoundedBytes<1_024, { 16 << 20 }>>,
    max_pending: Option<BoundedInt<1, 10_000>>,
    profiles: Option<BTreeMap<String, SpannedTomlTable<StorageProfileTomlSection>>>,
    #[serde(default)]
    history_guards: BTreeMap<String, SpannedTomlTable<CompletenessCheckTomlSection>>,
}

impl StreamRegistryTomlSection {
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        span: Range<usize>,
        s3: &S3AccessConfig,
    ) -> Result<StreamRegistryConfig, ConfigError> {
        let is_valid = |id: &str| (1..=128).contains(&id.len()) && !id.contains(char::is_control);
        if let Some(id) = self.broker_id.as_ref().filter(|id| !is_valid(id.get_ref())) {
            return Err(document.invalid_value(id.span(), "broker_id", "1 to 128 bytes without control characters"));
        }
        let default = StreamRegistryConfig::default();
        let profiles = match self.profiles {
            None => default.profiles,
            Some(profiles) if profiles.is_empty() => {
                let problem = ConfigErrorKind::IncompleteSection { section: "[registry.profiles]", needs: "a profile" };
                return Err(document.error(span, &problem));
            }
            Some(profiles) => resolve_in_file_order(profiles, |name, profile| profile.resolve(document, name, s3))?,
        };
        // S3 settings are chosen by an object's URI, so one URI cannot have two of them.
        for outer in &profiles {
            if let Some(inner) = profiles.iter().find(|inner| outer.contains(inner) && outer.s3 != inner.s3) {
                let problem = ConfigErrorKind::OverlappingProfiles(abbreviate(&outer.name), abbreviate(&inner.name));
                return Err(document.error(span, &problem));
            }
        }
        Ok(StreamRegistryConfig {
            broker_id: self.broker_id.map_or(default.broker_id, Spanned::into_inner),
            control_max_bytes: self.control_max_bytes.map_or(default.control_max_bytes, BoundedInt::as_u32),
            max_pending: self.max_pending.map_or(default.max_pending, BoundedInt::as_u32),
            profiles,
            history_guards: resolve_in_file_order(self.history_guards, |name, guard| guard.resolve(document, name))?,
        })
    }
}

/// Converts each named TOML subsection, such as `[registry.profiles.NAME]`, with `resolve`, in the order of the
/// configuration file.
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
struct StorageProfileTomlSection {
    revision: String,
    published: Option<Spanned<String>>,
    s3: Option<SpannedTomlTable<S3TomlSection>>,
}

impl StorageProfileTomlSection {
    fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        name: String,
        inherited: &S3AccessConfig,
    ) -> Result<StorageProfile, ConfigError> {
        let published = resolve_location(document, self.published)?;
        let s3 = read_section(self.s3, |section, span| {
            if !published.as_deref().is_some_and(is_s3_uri) {
                let (section, needs) = ("[registry.profiles.NAME.s3]", "an s3:// location in `published`");
                return Err(document.error(span, &ConfigErrorKind::IncompleteSection { section, needs }));
            }
            section.resolve(document, inherited)
        })?;
        Ok(StorageProfile { name, revision: self.revision, published, s3 })
    }
}

/// A `[registry.history_guards.NAME]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CompletenessCheckTomlSection {
    stream_id: String,
    known_offset: BoundedInt<1, { i64::MAX as u64 }>,
    /// Position of the `known_row` value in the configuration file. The value is converted to JSON later, from the
    /// parsed TOML, so that errors can point at nested values.
    known_row: Spanned<IgnoredAny>,
}

impl CompletenessCheckTomlSection {
    fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        name: String,
    ) -> Result<StreamCompletenessCheckConfig, ConfigError> {
        let Some(DeValue::Table(row)) = document.value_at(&self.known_row.span()) else {
            return Err(document.invalid_value(self.known_row.span(), "known_row", "a table of column values"));
        };
        Ok(StreamCompletenessCheckConfig {
            name,
            stream_id: self.stream_id,
            known_offset: self.known_offset.get().cast_signed(),
            known_row: object_from_toml(document, row)?,
        })
    }
}
