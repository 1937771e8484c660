//! Which setting a start has failed for.

use std::path::Path;

use streamcast_auth::AuthError;
use streamcast_journal::JournalError;
use streamcast_lake::LakeError;
use streamcast_lake::documents::local_path;
use streamcast_shards::listen::ListenError;
use streamcast_sys::cores::{CoreError, CoreUse};
use streamcast_sys::pem::TlsError;

use super::error::BrokerError;
use crate::config::{Config, Refusal, Setting};

impl BrokerError {
    /// This as an error about one setting of the configuration that was started, if it is one.
    #[must_use]
    pub fn refusal(&self, config: &Config) -> Option<Refusal> {
        let setting = match self {
            Self::Refused(refusal) => refusal.setting.clone(),
            Self::Cores(CoreError::NoneAvailable { wanted_for, .. }) => match wanted_for {
                CoreUse::Shards => Setting::Cores,
                CoreUse::Writer => Setting::WriterCore,
                CoreUse::Background => Setting::BackgroundCores,
            },
            Self::TooManyShards { .. } => Setting::Cores,
            Self::Listen(ListenError::Refused { .. }) => Setting::Listen,
            Self::ControlAddress(ListenError::Refused { .. }) | Self::OneAddress { .. } => Setting::ControlListen,
            Self::Auth(AuthError::File { path, .. })
            | Self::Tls(TlsError::File { path, .. } | TlsError::Pair { key: path, .. })
            | Self::Journal(JournalError::Io { path, .. })
            | Self::Lake(LakeError::Io { path, .. }) => that_names(path, config)?,
            Self::Lake(LakeError::Root { .. }) => Setting::Root,
            Self::Lake(LakeError::Prefix { prefix, .. }) => {
                // `published` cannot have what ends a URI, so the stream's name has it, or the data root.
                let part = prefix.split('/').find(|part| part.contains(['#', '?']))?;
                let is_stream = config.streams.iter().any(|stream| stream.name == part);
                if is_stream { Setting::stream(part, "name") } else { Setting::Root }
            }
            Self::Lake(
                LakeError::Elsewhere { stream, .. }
                | LakeError::Taken { stream, .. }
                | LakeError::Stray { stream, .. }
                | LakeError::Claimed { stream, .. },
            ) => Setting::stream(stream, "published"),
            Self::Lake(LakeError::Occupied { stream, .. }) => Setting::stream(stream, "name"),
            Self::Journal(JournalError::Differs { name, what, .. }) => Setting::stream(name, what),
            Self::Schema { name, .. } | Self::Table { name, .. } => Setting::stream(name, "schema"),
            Self::HasLog { name } => Setting::stream(name, "durable"),
            Self::Reserved { name } => Setting::stream(name, "name"),
            _ => return None,
        };
        Some(Refusal { setting, message: self.to_string() })
    }
}

/// The setting whose value is `path`.
fn that_names(path: &Path, config: &Config) -> Option<Setting> {
    let is_path = |other: &Path| other == path;
    let file = || config.files().find(|(_, file)| is_path(file)).map(|(setting, _)| setting);
    let tables = || {
        let publishes = |published: Option<&str>| published.and_then(local_path).is_some_and(|it| is_path(&it));
        let stream = config.streams.iter().find(|stream| publishes(stream.published.as_deref()))?;
        Some(Setting::stream(&stream.name, "published"))
    };
    is_path(&config.root).then_some(Setting::Root).or_else(file).or_else(tables)
}
