//! The `[replication]` section of the configuration, and the settings that it rules out.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use streamcast_proto::is_s3_uri;
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::groups::{GroupTomlSection, ReplicationGroupConfig};
use super::lake::{TableMaintenanceConfig, resolve_location};
use super::model::BrokerConfig;
use super::problem::ConfigErrorKind;
use super::setting::{ConfigKey, ConfigValueError};
use super::values::{BoundedBytes, BoundedInt, BoundedSeconds, TomlTable, convert_value};

/// Condition for acknowledging a row in a replicated broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationMode {
    /// The local fsync. Transactions reach the bucket about a second later.
    Async,
    /// The transaction is in the bucket.
    Bucket,
    /// The transaction is in the etcd cluster with these client URLs.
    Etcd(Vec<String>),
}

/// Settings of a replicated broker (docs/guides/replication.md).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationConfig {
    /// The log's backend, and whether commits wait for it.
    pub mode: ReplicationMode,
    /// The group's `s3://bucket/prefix`, without a trailing slash.
    pub url: String,
    /// Name of this node; `None` uses the host name.
    pub node: Option<String>,
    /// Base URL at which the other nodes reach this one; `None` derives it from the listening address.
    pub advertise: Option<String>,
    /// The same for the control API's separate address.
    pub advertise_control: Option<String>,
    /// Time without heartbeats after which this node claims the log; `None` is 5 s, or 1.5 s with etcd.
    pub takeover_after: Option<Duration>,
    /// Maximum age of the log since the last checkpoint.
    pub checkpoint_every: Duration,
    /// Time from a checkpoint to the deletion of the log before it.
    pub trim_delay: Duration,
    /// Limit on the transactions that wait to be sent in [`ReplicationMode::Async`], in bytes.
    pub max_queue_bytes: u64,
    /// Size of the log since the last checkpoint above which [`ReplicationMode::Etcd`] delays commits, in bytes.
    pub max_log_bytes: u64,
    /// File with the password of the etcd user that the endpoints name.
    pub etcd_password_file: Option<PathBuf>,
    /// PEM file of CA certificates to trust for etcd, besides the system's.
    pub etcd_ca: Option<PathBuf>,
    /// PEM files of the client certificate for etcd and of its private key.
    pub etcd_identity: Option<(PathBuf, PathBuf)>,
    /// File with the secret that encrypts the log's keys in the bucket. [`ReplicationMode::Etcd`] keeps one in etcd.
    pub log_key_file: Option<PathBuf>,
    /// All groups of the broker, including this one; empty if this group serves every stream.
    pub groups: Vec<ReplicationGroupConfig>,
}

impl ReplicationConfig {
    /// Default settings for the group at `url`.
    #[must_use]
    pub fn new(mode: ReplicationMode, url: &str) -> Self {
        Self {
            mode,
            url: url.trim_end_matches('/').to_owned(),
            node: None,
            advertise: None,
            advertise_control: None,
            takeover_after: None,
            checkpoint_every: Duration::from_secs(600),
            trim_delay: Duration::from_secs(30),
            max_queue_bytes: 64 << 20,
            max_log_bytes: 512 << 20,
            etcd_password_file: None,
            etcd_ca: None,
            etcd_identity: None,
            log_key_file: None,
            groups: Vec::new(),
        }
    }

    /// Table location of the streams that name none.
    #[must_use]
    pub fn table_prefix(&self) -> String {
        format!("{}/tables", self.url)
    }
}

/// The `[replication]` section, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReplicationTomlSection {
    mode: Option<ModeSetting>,
    url: Option<Spanned<String>>,
    node: Option<String>,
    advertise: Option<Spanned<String>>,
    advertise_control: Option<Spanned<String>>,
    endpoints: Option<Spanned<Vec<String>>>,
    etcd_password_file: Option<Spanned<String>>,
    etcd_ca: Option<Spanned<String>>,
    etcd_cert: Option<Spanned<String>>,
    etcd_key: Option<Spanned<String>>,
    log_key_file: Option<Spanned<String>>,
    takeover_after_s: Option<BoundedSeconds<500, 1>>,
    checkpoint_every_s: Option<BoundedSeconds<100, 1>>,
    trim_delay_s: Option<BoundedSeconds<0, 1>>,
    max_queue_bytes: Option<BoundedBytes<1_024, { 1 << 32 }>>,
    max_log_bytes: Option<BoundedBytes<1_024, { 1 << 40 }>>,
    #[serde(default)]
    group: Vec<TomlTable<GroupTomlSection>>,
}

/// Value of the `mode` key; `None` is `"off"`.
struct ModeSetting(Option<ReplicationMode>);

impl<'de> Deserialize<'de> for ModeSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, r#""off", "async", "bucket" or "etcd""#, |value| match value.as_str()? {
            "off" => Some(Self(None)),
            "async" => Some(Self(Some(ReplicationMode::Async))),
            "bucket" => Some(Self(Some(ReplicationMode::Bucket))),
            "etcd" => Some(Self(Some(ReplicationMode::Etcd(Vec::new())))),
            _ => None,
        })
    }
}

impl ReplicationTomlSection {
    /// Returns the settings, or `None` if replication is off.
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        span: Range<usize>,
    ) -> Result<Option<ReplicationConfig>, ConfigError> {
        let missing = |key| document.error(span.clone(), &ConfigErrorKind::IncompleteReplication(key));
        let mut mode = match self.mode {
            Some(ModeSetting(Some(mode))) => mode,
            None if self.url.is_some() => return Err(missing("mode")),
            _ => return Ok(None),
        };
        if let Some(url) = self.url.as_ref().filter(|url| !is_s3_uri(url.get_ref())) {
            let problem = ConfigErrorKind::InvalidUrl { key: "url", expected: "an s3://bucket/prefix URI" };
            return Err(document.error(url.span(), &problem).without_excerpt());
        }
        let url = resolve_location(document, self.url)?.ok_or_else(|| missing("url"))?;
        match (&mut mode, self.endpoints.filter(|urls| !urls.get_ref().is_empty())) {
            (ReplicationMode::Etcd(endpoints), Some(urls)) => *endpoints = urls.into_inner(),
            (ReplicationMode::Etcd(_), None) => return Err(missing("endpoints")),
            (_, Some(urls)) => {
                let error = document.invalid_value(urls.span(), "endpoints", "empty unless the mode is etcd");
                return Err(error.without_excerpt());
            }
            (_, None) => {}
        }
        let is_etcd = matches!(mode, ReplicationMode::Etcd(_));
        let etcd_path = |key, path: Option<Spanned<String>>| match path {
            Some(path) if !is_etcd => Err(document.invalid_value(path.span(), key, "unset unless the mode is etcd")),
            path => document.optional_path(path),
        };
        let etcd_identity = match (etcd_path("etcd_cert", self.etcd_cert)?, etcd_path("etcd_key", self.etcd_key)?) {
            (Some(_), None) => return Err(missing("etcd_key")),
            (None, Some(_)) => return Err(missing("etcd_cert")),
            (cert, key) => cert.zip(key),
        };
        if is_etcd && let Some(path) = &self.log_key_file {
            return Err(document.invalid_value(path.span(), "log_key_file", "unset, because etcd holds the secret"));
        }
        let default = ReplicationConfig::new(mode, &url);
        Ok(Some(ReplicationConfig {
            node: self.node,
            advertise: self.advertise.map(|url| node_url(document, "advertise", &url)).transpose()?,
            advertise_control: self
                .advertise_control
                .map(|url| node_url(document, "advertise_control", &url))
                .transpose()?,
            takeover_after: self.takeover_after_s.map(BoundedSeconds::get),
            checkpoint_every: self.checkpoint_every_s.map_or(default.checkpoint_every, BoundedSeconds::get),
            trim_delay: self.trim_delay_s.map_or(default.trim_delay, BoundedSeconds::get),
            max_queue_bytes: self.max_queue_bytes.map_or(default.max_queue_bytes, BoundedInt::get),
            max_log_bytes: self.max_log_bytes.map_or(default.max_log_bytes, BoundedInt::get),
            etcd_password_file: etcd_path("etcd_password_file", self.etcd_password_file)?,
            etcd_ca: etcd_path("etcd_ca", self.etcd_ca)?,
            etcd_identity,
            log_key_file: document.optional_path(self.log_key_file)?,
            groups: self.group.into_iter().map(|group| group.0.resolve(document)).collect::<Result<_, _>>()?,
            ..default
        }))
    }
}

/// Validates the base URL of a node.
fn node_url(document: &ParsedTomlConfig<'_>, key: &'static str, url: &Spanned<String>) -> Result<String, ConfigError> {
    let text = url.get_ref().trim_end_matches('/');
    let is_authority = |rest: &str| {
        !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte))
    };
    if !text.strip_prefix("http://").or(text.strip_prefix("https://")).is_some_and(is_authority) {
        let problem = ConfigErrorKind::InvalidUrl { key, expected: "http://HOST:PORT or https://HOST:PORT" };
        return Err(document.error(url.span(), &problem).without_excerpt());
    }
    Ok(text.to_owned())
}

impl BrokerConfig {
    /// Gives a replicated broker its default table locations, which are below the group's URL.
    pub fn place_tables_in_group(&mut self) {
        let Some(replication) = &self.replication else { return };
        let default = self.published.get_or_insert_with(|| replication.table_prefix());
        for profile in self.registry.iter_mut().flat_map(|registry| &mut registry.profiles) {
            profile.published.get_or_insert_with(|| default.clone());
        }
    }

    /// Rejects the settings with which another machine could not take over.
    pub(super) fn check_replication(&self) -> Result<(), ConfigValueError> {
        let Some(replication) = &self.replication else { return Ok(()) };
        replication.check_groups().map_err(|problem| ConfigValueError::new(ConfigKey::Replication, &problem))?;
        let check = |key: ConfigKey, is_unsafe: bool, setting, reason| match is_unsafe {
            true => Err(ConfigValueError::new(key, &ConfigErrorKind::UnsafeForReplication { setting, reason })),
            false => Ok(()),
        };
        let check_location = |key, published: &Option<String>| {
            let is_local = published.as_deref().is_some_and(|published| !is_s3_uri(published));
            check(key, is_local, "a file:// table", "another machine could not read it")
        };
        let check_lake = |key: ConfigKey, lake: &TableMaintenanceConfig| {
            let reason = "the log is trimmed only after its rows are published";
            check(key.clone(), !lake.maintain, "`maintain = false`", reason)?;
            check(key, lake.flush_every.is_none(), "`flush_every_s = 0`", reason)
        };
        let profiles = || self.registry.iter().flat_map(|registry| &registry.profiles);
        let is_unconditional =
            profiles().filter_map(|it| it.s3.as_ref()).chain([&self.s3]).any(|s3| !s3.conditional_put);
        check(ConfigKey::Replication, is_unconditional, "`conditional_put = false`", "two nodes could both lead")?;
        check_lake(ConfigKey::Replication, &self.lake)?;
        check_location(ConfigKey::Published, &self.published)?;
        for profile in profiles() {
            check_location(ConfigKey::Profile(profile.name.clone()), &profile.published)?;
        }
        for stream in &self.streams {
            let key = |key| ConfigKey::stream(&stream.name, key);
            check_location(key("published"), &stream.published)?;
            stream.lake.as_ref().map_or(Ok(()), |lake| check_lake(key("lake"), lake))?;
            check(key("migrate"), stream.migrate, "`migrate = true`", "only the running leader can migrate a stream")?;
        }
        Ok(())
    }
}
