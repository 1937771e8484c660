//! Parses `streamcast.toml` into a [`BrokerConfig`]: the top-level keys, and `[log]`.

use std::collections::HashMap;
use std::fmt;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use streamcast_shards::IoBackend;
use streamcast_sys::{CpuAffinityOptions, parse_core_list};
use toml::{Spanned, Value};

use super::access::{AuthTomlSection, TlsTomlSection};
use super::disk::DiskConfig;
use super::document::ParsedTomlConfig;
use super::error::{ConfigError, SourceFile};
use super::lake::{S3TomlSection, TableMaintenanceTomlSection, resolve_location};
use super::memory::MemoryConfig;
use super::model::{BrokerConfig, KeepaliveConfig, LogLevel, LoggingConfig, StatsEndpoint};
use super::problem::{ConfigErrorKind, abbreviate, did_you_mean};
use super::query::QueryTomlSection;
use super::quotas::QuotasTomlSection;
use super::registry::StreamRegistryTomlSection;
use super::relay::RelayTomlSection;
use super::replication::ReplicationTomlSection;
use super::stream::StreamTomlSection;
use super::values::{
    BoundedBytes, BoundedInt, SpannedTomlTable, TomlTable, WholeSeconds, convert_value, keyword, read_section,
};
use super::view::ViewTomlSection;

/// Maximum size of a configuration or schema file.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// Largest allowed value of `transport_max_bytes`, the inbound message size limit. Tiny rows grow about fifteenfold
/// when encoded as WebSocket frames for subscribers, and the result must fit 32-bit byte offsets.
const MAX_TRANSPORT_BYTES: u64 = 1 << 27;

/// Highest CPU number that Linux supports on x86-64.
pub const MAX_CORE: usize = 8_191;

/// The top-level keys of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TopLevelTomlKeys {
    listen: Option<Spanned<String>>,
    root: Option<Spanned<String>>,
    cores: Option<Spanned<CpuListSetting>>,
    writer_core: Option<BoundedInt<0, { MAX_CORE as u64 }>>,
    background_cores: Option<Spanned<CpuListSetting>>,
    #[serde(default, deserialize_with = "io_backend")]
    io: IoBackend,
    busy_poll: Option<bool>,
    control_listen: Option<Spanned<String>>,
    postgres_listen: Option<Spanned<String>>,
    unix_socket: Option<Spanned<String>>,
    unix_socket_mode: Option<BoundedInt<0, 0o777>>,
    insecure: Option<bool>,
    #[serde(default)]
    allow_origins: Vec<Spanned<String>>,
    published: Option<Spanned<String>>,
    disk_low_bytes: Option<BoundedBytes<0, { 1 << 50 }>>,
    disk_reserve_bytes: Option<BoundedBytes<0, { 1 << 40 }>>,
    transport_max_bytes: Option<BoundedBytes<1, MAX_TRANSPORT_BYTES>>,
    max_unique_keys: Option<BoundedInt<2, { u32::MAX as u64 }>>,
    max_row_bytes: Option<BoundedBytes<64, { 1 << 30 }>>,
    keepalive_ping_s: Option<WholeSeconds<86_400>>,
    keepalive_timeout_s: Option<WholeSeconds<86_400>>,
    stats: Option<StatsEndpointSetting>,
    group_rows: Option<BoundedInt<1, 1_000_000>>,
    compression: Option<bool>,
    max_connections: Option<BoundedInt<1, { 1 << 24 }>>,
    max_memory_bytes: Option<BoundedBytes<0, { 1 << 50 }>>,
    max_backlog_bytes: Option<BoundedBytes<{ 1 << 20 }, { 1 << 40 }>>,
    max_shard_backlog_bytes: Option<BoundedBytes<{ 4 << 20 }, { 1 << 42 }>>,
    max_shard_buffer_bytes: Option<BoundedBytes<{ 1 << 20 }, { 1 << 40 }>>,
    max_shard_filter_bytes: Option<BoundedBytes<{ 1 << 20 }, { 1 << 40 }>>,
    max_inbound_bytes: Option<BoundedBytes<{ 1 << 20 }, { 1 << 40 }>>,
    reader_threads: Option<BoundedInt<1, 64>>,
    stop_timeout_s: Option<WholeSeconds<3_600>>,
    log: Option<Spanned<LoggingTomlValue>>,
    auth: Option<SpannedTomlTable<AuthTomlSection>>,
    tls: Option<SpannedTomlTable<TlsTomlSection>>,
    registry: Option<SpannedTomlTable<StreamRegistryTomlSection>>,
    s3: Option<TomlTable<S3TomlSection>>,
    lake: Option<SpannedTomlTable<TableMaintenanceTomlSection>>,
    replication: Option<SpannedTomlTable<ReplicationTomlSection>>,
    #[serde(default)]
    relay: Vec<TomlTable<RelayTomlSection>>,
    query: Option<TomlTable<QueryTomlSection>>,
    quotas: Option<TomlTable<QuotasTomlSection>>,
    #[serde(default)]
    stream: Vec<TomlTable<StreamTomlSection>>,
    #[serde(default)]
    view: Vec<TomlTable<ViewTomlSection>>,
}

/// Reads a UTF-8 file of at most [`MAX_FILE_BYTES`].
pub(super) fn read_text(path: &Path) -> Result<String, ConfigError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    read.map_err(|error| ConfigError::in_file(path, &ConfigErrorKind::Unreadable(error)))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(ConfigError::in_file(path, &ConfigErrorKind::TooLarge(MAX_FILE_BYTES)));
    }
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let text = String::from_utf8_lossy(error.as_bytes());
        SourceFile { path, text: &text }.error(at..at + 1, &ConfigErrorKind::NotUtf8)
    })
}

/// Parses the `text` of the configuration file at `path`, and reads the schema files that it names.
pub(super) fn parse(path: &Path, text: &str) -> Result<BrokerConfig, ConfigError> {
    let document = &ParsedTomlConfig::parse(SourceFile { path, text })?;
    let top: TopLevelTomlKeys = document.deserialize()?;
    let default = BrokerConfig::default();
    let address = |text: Spanned<String>| document.check(text.span(), parse_listen(text.get_ref()));
    let origin = |text: Spanned<String>| document.check(text.span(), parse_origin(text.get_ref()));
    let cores = |list: Spanned<CpuListSetting>| document.check(list.span(), parse_cores(&list.get_ref().0));
    let s3 = top.s3.map(|s3| s3.0.resolve(document, &default.s3)).transpose()?.unwrap_or(default.s3);

    let mut config = BrokerConfig {
        listen: top.listen.map_or(Ok(default.listen), address)?,
        control_listen: top.control_listen.map(address).transpose()?,
        postgres_listen: top.postgres_listen.map(address).transpose()?,
        unix_socket: document.optional_path(top.unix_socket)?,
        unix_socket_mode: top.unix_socket_mode.map_or(default.unix_socket_mode, BoundedInt::as_u32),
        insecure: top.insecure.unwrap_or(default.insecure),
        allow_origins: top.allow_origins.into_iter().map(origin).collect::<Result<_, _>>()?,
        root: document.optional_path(top.root)?.unwrap_or(default.root),
        published: resolve_location(document, top.published)?,
        disk: DiskConfig {
            low_bytes: top.disk_low_bytes.map(BoundedInt::get),
            reserve_bytes: top.disk_reserve_bytes.map(BoundedInt::get),
        },
        cores: CpuAffinityOptions {
            cores: top.cores.map(cores).transpose()?,
            writer_core: top.writer_core.map(|core| core.as_u32() as usize),
            background_cores: top.background_cores.map(cores).transpose()?,
        },
        io: top.io,
        busy_poll: top.busy_poll.unwrap_or(default.busy_poll),
        transport_max_bytes: top.transport_max_bytes.map_or(default.transport_max_bytes, BoundedInt::as_u32),
        max_unique_keys: top.max_unique_keys.map_or(default.max_unique_keys, BoundedInt::as_u32),
        max_row_bytes: top.max_row_bytes.map_or(default.max_row_bytes, BoundedInt::as_u32),
        keepalive: KeepaliveConfig {
            ping: top.keepalive_ping_s.map_or(default.keepalive.ping, WholeSeconds::get),
            timeout: top.keepalive_timeout_s.map_or(default.keepalive.timeout, WholeSeconds::get),
        },
        stats: top.stats.map_or(default.stats, |stats| stats.0),
        group_rows: top.group_rows.map_or(default.group_rows, BoundedInt::as_u32),
        compression: top.compression.unwrap_or(default.compression),
        max_connections: top.max_connections.map_or(default.max_connections, BoundedInt::as_u32),
        memory: MemoryConfig {
            max_memory_bytes: top.max_memory_bytes.map(BoundedInt::get),
            max_backlog_bytes: top.max_backlog_bytes.map(BoundedInt::get),
            max_shard_backlog_bytes: top.max_shard_backlog_bytes.map(BoundedInt::get),
            max_shard_buffer_bytes: top.max_shard_buffer_bytes.map(BoundedInt::get),
            max_shard_filter_bytes: top.max_shard_filter_bytes.map(BoundedInt::get),
            max_inbound_bytes: top.max_inbound_bytes.map(BoundedInt::get),
            shards: 0,
        },
        reader_threads: top.reader_threads.map(BoundedInt::as_u32),
        stop_timeout: top.stop_timeout_s.map_or(default.stop_timeout, WholeSeconds::get),
        log: top.log.map_or(Ok(default.log), |log| resolve_log(document, log))?,
        auth: read_section(top.auth, |auth, span| auth.resolve(document, span))?.unwrap_or(default.auth),
        tls: read_section(top.tls, |tls, span| tls.resolve(document, span))?.unwrap_or(default.tls),
        registry: read_section(top.registry, |registry, span| registry.resolve(document, span, &s3))?,
        s3,
        lake: read_section(top.lake, |lake, span| lake.resolve(document, span, &default.lake))?.unwrap_or(default.lake),
        replication: read_section(top.replication, |section, span| section.resolve(document, span))?.flatten(),
        relays: top.relay.into_iter().map(|relay| relay.0.resolve(document)).collect::<Result<_, _>>()?,
        query: top.query.map_or(default.query, |query| query.0.resolve(default.query)),
        quotas: top.quotas.map_or(default.quotas, |quotas| quotas.0.resolve()),
        streams: Vec::new(),
        views: Vec::new(),
    };

    config.place_tables_in_group();
    let mut name_offsets = HashMap::new();
    for TomlTable(section) in top.stream {
        let name_span = section.name.span();
        let stream = section.resolve(document, &config)?;
        if let Some(first) = name_offsets.insert(stream.name.clone(), name_span.start) {
            let (name, line) = (abbreviate(&stream.name), document.line_of(first));
            return Err(document.error(name_span, &ConfigErrorKind::DuplicateStream { name, line }));
        }
        // The nodes of all groups can share one list of streams.
        if config.foreign_group(&stream.name).is_none() {
            config.streams.push(stream);
        }
    }
    name_offsets.clear();
    for TomlTable(section) in top.view {
        let name_span = section.name.span();
        let view = section.resolve(document)?;
        if let Some(first) = name_offsets.insert(view.name.clone(), name_span.start) {
            let (name, line) = (abbreviate(&view.name), document.line_of(first));
            return Err(document.error(name_span, &ConfigErrorKind::DuplicateStream { name, line }));
        }
        if config.foreign_group(&view.name).is_none() {
            config.views.push(view);
        }
    }
    Ok(config)
}

fn io_backend<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IoBackend, D::Error> {
    keyword(deserializer, [("auto", IoBackend::Auto), ("uring", IoBackend::Uring), ("epoll", IoBackend::Epoll)])
}

/// Value of `cores` or `background_cores`: a CPU list in a string, or a single core number.
struct CpuListSetting(String);

impl<'de> Deserialize<'de> for CpuListSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, "a core list such as \"0-3,6\", or \"all\"", |value| match value {
            Value::String(list) => Some(Self(list)),
            Value::Integer(core @ 0..) => Some(Self(core.to_string())),
            _ => None,
        })
    }
}

/// Value of the `stats` key: a boolean, or the endpoint's path.
struct StatsEndpointSetting(StatsEndpoint);

impl<'de> Deserialize<'de> for StatsEndpointSetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        convert_value(deserializer, "true, false, or an absolute path other than \"/\"", |value| match value {
            Value::Boolean(true) => Some(Self(StatsEndpoint::At("/stats".to_owned()))),
            Value::Boolean(false) => Some(Self(StatsEndpoint::Off)),
            Value::String(path) if is_http_path(&path) => Some(Self(StatsEndpoint::At(path))),
            _ => None,
        })
    }
}

fn is_http_path(path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#' | b'%');
    path.len() > 1 && path.len() <= 1_024 && path.starts_with('/') && path.bytes().all(is_plain)
}

/// Value of the `log` key: a level name, or a `[log]` table.
enum LoggingTomlValue {
    Level(String),
    Section(LoggingTomlSection),
}

/// The `[log]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoggingTomlSection {
    level: Option<Spanned<String>>,
    json: Option<bool>,
}

// The `log` key is deserialized by hand because `#[serde(untagged)]` buffers the input, which loses source positions
// and the error for unknown keys.
impl<'de> Deserialize<'de> for LoggingTomlValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LoggingTomlValueVisitor;

        impl<'de> Visitor<'de> for LoggingTomlValueVisitor {
            type Value = LoggingTomlValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a level or a table")
            }

            fn visit_str<E>(self, level: &str) -> Result<LoggingTomlValue, E> {
                Ok(LoggingTomlValue::Level(level.to_owned()))
            }

            fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<LoggingTomlValue, A::Error> {
                LoggingTomlSection::deserialize(MapAccessDeserializer::new(entries)).map(LoggingTomlValue::Section)
            }
        }

        deserializer.deserialize_any(LoggingTomlValueVisitor)
    }
}

fn resolve_log(document: &ParsedTomlConfig<'_>, log: Spanned<LoggingTomlValue>) -> Result<LoggingConfig, ConfigError> {
    let (level, json) = match (log.span(), log.into_inner()) {
        (span, LoggingTomlValue::Level(level)) => (Some(Spanned::new(span, level)), None),
        (_, LoggingTomlValue::Section(LoggingTomlSection { level, json })) => (level, json),
    };
    let level = level.map(|level| document.check(level.span(), parse_level(level.get_ref()))).transpose()?;
    Ok(LoggingConfig { level: level.unwrap_or_default(), json })
}

/// Checks the syntax of a CPU list such as `0-3,6` or `all`, and returns it trimmed. Whether the cores exist is checked
/// at startup.
///
/// # Errors
/// Fails if `text` is not a CPU list.
pub fn parse_cores(text: &str) -> Result<String, ConfigError> {
    parse_core_list(text, &[]).map_err(|error| ConfigError::new(&error))?;
    Ok(text.trim().to_owned())
}

/// Parses the name of a log level.
///
/// # Errors
/// Fails on an unknown name; the advice suggests the closest level.
pub fn parse_level(text: &str) -> Result<LogLevel, ConfigError> {
    let level = LogLevel::ALL.into_iter().find_map(|(name, level)| (name == text).then_some(level));
    level.ok_or_else(|| {
        let hint = did_you_mean(text, &LogLevel::ALL.map(|(name, _)| name));
        ConfigError::new(&ConfigErrorKind::UnknownLogLevel(abbreviate(text))).suggest(hint)
    })
}

/// Parses a listen address: `ADDRESS:PORT` with a numeric address, or `localhost:PORT`.
///
/// # Errors
/// Fails on any other form, including other host names.
pub fn parse_listen(text: &str) -> Result<SocketAddr, ConfigError> {
    let numeric = text.strip_prefix("localhost:").map_or_else(|| text.to_owned(), |port| format!("127.0.0.1:{port}"));
    numeric.parse().map_err(|_| ConfigError::new(&ConfigErrorKind::InvalidListenAddress(abbreviate(text))))
}

/// Checks a pattern of allowed browser origins.
///
/// # Errors
/// Fails unless it is `*`, `null` or `SCHEME://HOST[:PORT]`.
pub fn parse_origin(text: &str) -> Result<String, ConfigError> {
    match streamcast_auth::is_origin_pattern(text) {
        true => Ok(text.to_owned()),
        false => Err(ConfigError::new(&ConfigErrorKind::InvalidOrigin(abbreviate(text)))),
    }
}
