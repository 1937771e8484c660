//! Maps a startup error to the configuration key that caused it.

use std::path::Path;

use streamcast_auth::AuthError;
use streamcast_config::{BrokerConfig, ConfigKey, ConfigValueError};
use streamcast_journal::JournalError;
use streamcast_lake::{MetadataError, file_uri_to_path};
use streamcast_shards::ListenError;
use streamcast_streams::ServiceError;
use streamcast_sys::{CpuAssignmentError, PinnedThreadKind, TlsConfigError};

use super::error::BrokerError;

impl BrokerError {
    /// Finds the key of `config` that caused this broker error, so that the CLI can point at its line in the
    /// configuration file. Returns `None` if no single key is responsible.
    #[must_use]
    pub fn setting_error(&self, config: &BrokerConfig) -> Option<ConfigValueError> {
        let key = match self {
            Self::Setting(error) => error.key.clone(),
            Self::Cores(CpuAssignmentError::NoneAvailable { role, .. }) => match role {
                PinnedThreadKind::Shards => ConfigKey::Cores,
                PinnedThreadKind::Writer => ConfigKey::WriterCore,
                PinnedThreadKind::Background => ConfigKey::BackgroundCores,
            },
            Self::TooManyShards { .. } => ConfigKey::Cores,
            Self::Listen(ListenError::Io { .. }) => ConfigKey::Listen,
            Self::ControlAddress(ListenError::Io { .. }) | Self::AddressConflict { .. } => ConfigKey::ControlListen,
            Self::PostgresAddress(ListenError::Io { .. }) => ConfigKey::PostgresListen,
            Self::Auth(AuthError::Io { path, .. })
            | Self::Tls(TlsConfigError::File { path, .. } | TlsConfigError::Pair { key: path, .. }) => {
                key_with_path(path, config)?
            }
            Self::Streams(error) => key_of_stream_error(error, config)?,
            _ => return None,
        };
        Some(ConfigValueError::new(key, self))
    }
}

fn key_of_stream_error(error: &ServiceError, config: &BrokerConfig) -> Option<ConfigKey> {
    Some(match error {
        ServiceError::Setting(error) => error.key.clone(),
        ServiceError::Journal(JournalError::Io { path, .. }) | ServiceError::Lake(MetadataError::Io { path, .. }) => {
            key_with_path(path, config)?
        }
        ServiceError::Lake(MetadataError::InvalidDataRoot { .. }) => ConfigKey::Root,
        ServiceError::Lake(MetadataError::InvalidPrefix { prefix, .. }) => {
            // An Iceberg table URI was rejected for containing `#` or `?`. The `published` setting is already
            // checked for those, so blame the stream's name or the data root's path.
            let part = prefix.split('/').find(|part| part.contains(['#', '?']))?;
            let is_stream = config.streams.iter().any(|stream| stream.name == part);
            if is_stream { ConfigKey::stream(part, "name") } else { ConfigKey::Root }
        }
        ServiceError::Lake(MetadataError::PrefixChanged { stream, .. } | MetadataError::TableExists { stream, .. }) => {
            ConfigKey::stream(stream, "published")
        }
        ServiceError::Lake(MetadataError::PathOccupied { stream, .. }) => ConfigKey::stream(stream, "name"),
        ServiceError::Journal(JournalError::DeclarationMismatch { name, field, .. }) => ConfigKey::stream(name, field),
        ServiceError::Schema { name, .. } | ServiceError::Table { name, .. } => ConfigKey::stream(name, "schema"),
        ServiceError::InvalidColumnRole { name, source } => ConfigKey::stream(name, source.setting()),
        ServiceError::HasLog { name } => ConfigKey::stream(name, "durable"),
        ServiceError::ReservedName { name } => ConfigKey::stream(name, "name"),
        _ => return None,
    })
}

/// Finds the configuration key that names the file or directory `path`, so that an I/O error can be attributed to that
/// key.
fn key_with_path(path: &Path, config: &BrokerConfig) -> Option<ConfigKey> {
    let is_path = |other: &Path| other == path;
    let file = || config.files().find(|(_, file)| is_path(file)).map(|(key, _)| key);
    let tables = || {
        let publishes = |published: Option<&str>| published.and_then(file_uri_to_path).is_some_and(|it| is_path(&it));
        let stream = config.streams.iter().find(|stream| publishes(stream.published.as_deref()))?;
        Some(ConfigKey::stream(&stream.name, "published"))
    };
    is_path(&config.root).then_some(ConfigKey::Root).or_else(file).or_else(tables)
}
