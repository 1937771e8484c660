//! The `[lake]`, `[stream.lake]` and `[s3]` sections of the configuration.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use streamcast_proto::{check_bucket_name, check_object_key, split_s3_uri};
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::problem::{ConfigErrorKind, abbreviate};
use super::values::{BoundedBytes, BoundedInt, BoundedSeconds, keyword};

/// Schedule, file sizes and retention of maintenance (docs/internals/storage-format.md, "Maintenance").
#[derive(Debug, Clone, PartialEq)]
pub struct TableMaintenanceConfig {
    /// Whether the broker runs maintenance itself, rather than leaving it to the `maintain` command.
    pub maintain: bool,
    /// Maximum time until a row is sealed and published; `None` waits until there are enough rows for a file.
    pub flush_every: Option<Duration>,
    /// Maximum number of streams that are flushed per `flush_every`; the others take turns in later intervals.
    pub max_flush_streams: u32,
    /// Interval between checks for enough journal rows to seal a Parquet file.
    pub seal_every: Duration,
    /// Interval between commits of sealed files to the Iceberg table.
    pub publish_every: Duration,
    /// Interval between checks for files to compact.
    pub compact_every: Duration,
    /// Interval between garbage collection passes.
    pub clean_every: Duration,
    /// Target size of a sealed file, measured as the in-memory size of its rows.
    pub target_seal_bytes: u64,
    /// Row count that seals a file before it reaches `target_seal_bytes`; `None` for no row limit.
    pub target_seal_rows: Option<u64>,
    /// On-disk size at which a file is no longer compacted, and at which `ingest` starts a new file.
    pub target_compact_bytes: u64,
    /// Number of similarly sized files that one compaction merges.
    pub compact_min_files: u32,
    /// Size limit of the Parquet files kept on local disk when the stream's Iceberg table is stored elsewhere; `None`
    /// for no limit.
    pub local_max_bytes: Option<u64>,
    /// Maximum age of the local copies of files whose table is remote; `None` for no limit.
    pub local_retention: Option<Duration>,
    /// Time for which a superseded Iceberg snapshot stays readable.
    pub snapshot_retention: Duration,
    /// Whether an HTTP insert is acknowledged only after its rows are in the published table.
    pub acknowledge_after_publish: bool,
}

impl Default for TableMaintenanceConfig {
    fn default() -> Self {
        Self {
            maintain: true,
            flush_every: Some(Duration::from_secs(60)),
            max_flush_streams: 128,
            seal_every: Duration::from_millis(250),
            publish_every: Duration::from_secs(10),
            compact_every: Duration::from_secs(10),
            clean_every: Duration::from_secs(10),
            target_seal_bytes: 8 << 20,
            target_seal_rows: None,
            target_compact_bytes: 512 << 20,
            compact_min_files: 8,
            local_max_bytes: Some(4 << 30),
            local_retention: None,
            snapshot_retention: Duration::from_secs(3600),
            acknowledge_after_publish: false,
        }
    }
}

/// S3 connection settings. Credentials are never part of the configuration: they come from the environment, an AWS
/// profile or instance metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3AccessConfig {
    /// Endpoint URL, such as `https://s3.eu-central-1.amazonaws.com`; `None` uses the environment, then AWS.
    pub endpoint: Option<String>,
    /// AWS region; `None` uses the environment.
    pub region: Option<String>,
    /// Profile name in the AWS credentials file.
    pub profile: Option<String>,
    /// Suffix of the environment variables that hold the credentials, as in `AWS_ACCESS_KEY_ID_<suffix>`.
    pub env_suffix: Option<String>,
    /// Whether to use path-style addressing; `None` uses it only with a custom endpoint or a dot in the bucket name.
    pub path_style: Option<bool>,
    /// Whether plain HTTP is allowed to a non-loopback endpoint.
    pub allow_http: bool,
    /// Whether the object store supports `If-None-Match: *` on a PUT.
    pub conditional_put: bool,
}

impl Default for S3AccessConfig {
    fn default() -> Self {
        Self {
            endpoint: None,
            region: None,
            profile: None,
            env_suffix: None,
            path_style: None,
            allow_http: false,
            conditional_put: true,
        }
    }
}

/// Interval of a periodic maintenance task: 10 ms to one day.
type MaintenanceInterval = BoundedSeconds<10, 1>;

/// The `[lake]` or `[stream.lake]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TableMaintenanceTomlSection {
    maintain: Option<bool>,
    flush_every_s: Option<BoundedSeconds<0, 30>>,
    max_flush_streams: Option<BoundedInt<1, { 1 << 30 }>>,
    seal_every_s: Option<MaintenanceInterval>,
    publish_every_s: Option<MaintenanceInterval>,
    compact_every_s: Option<MaintenanceInterval>,
    clean_every_s: Option<MaintenanceInterval>,
    target_seal_bytes: Option<BoundedBytes<1_024, { 1 << 30 }>>,
    target_seal_rows: Option<BoundedInt<0, { 1 << 40 }>>,
    target_compact_bytes: Option<BoundedBytes<1_024, { 1 << 40 }>>,
    compact_min_files: Option<BoundedInt<2, 64>>,
    local_max_bytes: Option<BoundedBytes<0, { 1 << 50 }>>,
    local_retention_s: Option<BoundedSeconds<0, 36_500>>,
    snapshot_retention_s: Option<BoundedSeconds<1_000, 3_650>>,
    acknowledge: Option<Spanned<InsertAckModeSetting>>,
}

impl TableMaintenanceTomlSection {
    /// Builds the maintenance settings from this `[lake]` or `[stream.lake]` section, taking omitted keys from
    /// `inherited`.
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        span: Range<usize>,
        inherited: &TableMaintenanceConfig,
    ) -> Result<TableMaintenanceConfig, ConfigError> {
        let after_publish = self.acknowledge.as_ref().map(|value| value.get_ref().after_publish);
        let lake = TableMaintenanceConfig {
            maintain: self.maintain.unwrap_or(inherited.maintain),
            flush_every: self.flush_every_s.map_or(inherited.flush_every, BoundedSeconds::non_zero),
            max_flush_streams: self.max_flush_streams.map_or(inherited.max_flush_streams, BoundedInt::as_u32),
            seal_every: self.seal_every_s.map_or(inherited.seal_every, BoundedSeconds::get),
            publish_every: self.publish_every_s.map_or(inherited.publish_every, BoundedSeconds::get),
            compact_every: self.compact_every_s.map_or(inherited.compact_every, BoundedSeconds::get),
            clean_every: self.clean_every_s.map_or(inherited.clean_every, BoundedSeconds::get),
            target_seal_bytes: self.target_seal_bytes.map_or(inherited.target_seal_bytes, BoundedInt::get),
            target_seal_rows: self.target_seal_rows.map_or(inherited.target_seal_rows, BoundedInt::non_zero),
            target_compact_bytes: self.target_compact_bytes.map_or(inherited.target_compact_bytes, BoundedInt::get),
            compact_min_files: self.compact_min_files.map_or(inherited.compact_min_files, BoundedInt::as_u32),
            local_max_bytes: self.local_max_bytes.map_or(inherited.local_max_bytes, BoundedInt::non_zero),
            local_retention: self.local_retention_s.map_or(inherited.local_retention, BoundedSeconds::non_zero),
            snapshot_retention: self.snapshot_retention_s.map_or(inherited.snapshot_retention, BoundedSeconds::get),
            acknowledge_after_publish: after_publish.unwrap_or(inherited.acknowledge_after_publish),
        };
        // Reject `acknowledge = "table"` together with `maintain = false`: an insert would wait for its rows to reach
        // the Iceberg table, which would never happen.
        if lake.acknowledge_after_publish && !lake.maintain {
            let span = self.acknowledge.map_or(span, |value| value.span());
            return Err(document.error(span, &ConfigErrorKind::AcknowledgeWithoutMaintenance));
        }
        Ok(lake)
    }
}

/// Value of the `acknowledge` key: `"journal"` or `"table"`.
struct InsertAckModeSetting {
    after_publish: bool,
}

impl<'de> Deserialize<'de> for InsertAckModeSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { after_publish: keyword(deserializer, [("journal", false), ("table", true)])? })
    }
}

/// The `[s3]` or `[registry.profiles.NAME.s3]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct S3TomlSection {
    endpoint: Option<Spanned<String>>,
    region: Option<String>,
    profile: Option<String>,
    env_suffix: Option<Spanned<String>>,
    path_style: Option<bool>,
    allow_http: Option<bool>,
    conditional_put: Option<bool>,
}

impl S3TomlSection {
    /// Builds the settings from this section, taking omitted keys from `inherited`.
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        inherited: &S3AccessConfig,
    ) -> Result<S3AccessConfig, ConfigError> {
        let is_valid = |url: &str| (url.starts_with("http://") || url.starts_with("https://")) && !url.contains('@');
        if let Some(endpoint) = self.endpoint.as_ref().filter(|endpoint| !is_valid(endpoint.get_ref())) {
            let problem =
                ConfigErrorKind::InvalidUrl { key: "endpoint", expected: "an HTTP(S) URL without credentials" };
            return Err(document.error(endpoint.span(), &problem).without_excerpt());
        }
        if let Some(suffix) = &self.env_suffix {
            let is_valid = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
            if !(1..=32).contains(&suffix.get_ref().len()) || !suffix.get_ref().bytes().all(is_valid) {
                let expected = "1 to 32 capital letters, digits or underscores";
                let problem = ConfigErrorKind::InvalidUrl { key: "env_suffix", expected };
                return Err(document.error(suffix.span(), &problem).without_excerpt());
            }
            if self.profile.is_some() {
                return Err(document.error(suffix.span(), &ConfigErrorKind::TwoCredentialSources));
            }
        }
        let inherited = inherited.clone();
        let (profile, env_suffix) = match (self.profile, self.env_suffix) {
            (None, None) => (inherited.profile, inherited.env_suffix),
            (profile, suffix) => (profile, suffix.map(Spanned::into_inner)),
        };
        Ok(S3AccessConfig {
            endpoint: self
                .endpoint
                .map(|endpoint| endpoint.get_ref().trim_end_matches('/').to_owned())
                .or(inherited.endpoint),
            region: self.region.or(inherited.region),
            profile,
            env_suffix,
            path_style: self.path_style.or(inherited.path_style),
            allow_http: self.allow_http.unwrap_or(inherited.allow_http),
            conditional_put: self.conditional_put.unwrap_or(inherited.conditional_put),
        })
    }
}

/// Validates a `published` key, `file:///absolute/path` or `s3://bucket/prefix`, and strips its trailing slashes.
pub(super) fn resolve_location(
    document: &ParsedTomlConfig<'_>,
    published: Option<Spanned<String>>,
) -> Result<Option<String>, ConfigError> {
    const EXPECTED: &str = "an s3://bucket/prefix or file:///path URI without %, ?, #, @ or quotes";
    let Some(published) = published else { return Ok(None) };
    let (span, location) = (published.span(), published.get_ref().trim_end_matches('/'));
    // A URL with `@` or `?` may contain credentials, so the error must not include the value.
    if location.contains(['@', '?']) {
        let problem = ConfigErrorKind::InvalidUrl { key: "published", expected: EXPECTED };
        return Err(document.error(span, &problem).without_excerpt());
    }
    let is_plain = !location.contains(['%', '#', '"']) && !location.contains(char::is_control);
    let checked = match split_s3_uri(location) {
        Some((bucket, key)) if is_plain && !bucket.is_empty() => {
            check_bucket_name(bucket).and_then(|()| check_object_key(key)).map_err(|reason| reason.to_string())
        }
        None if is_plain && location.starts_with("file:///") => {
            if location.split('/').any(|part| part == "..") {
                Err("the path contains `..`".to_owned())
            } else {
                Ok(())
            }
        }
        _ => return Err(document.invalid_value(span, "published", EXPECTED)),
    };
    let invalid = |reason| ConfigErrorKind::InvalidLocation { location: abbreviate(location), reason };
    document.check(span, checked.map_err(invalid))?;
    Ok(Some(location.to_owned()))
}
