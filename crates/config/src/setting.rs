//! Maps an error found after parsing, such as an unusable port or data root, back to the line of the configuration file
//! that caused it.

use std::ops::Range;
use std::path::{Path, PathBuf};

use miette::Diagnostic;
use streamcast_proto::TypeErasedDiagnostic;
use toml::de::DeTable;

use super::error::{ConfigError, SourceFile};
use super::file;
use super::model::BrokerConfig;

/// Identifies the configuration key that an error is attributed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigKey {
    /// The configuration key `listen`: the broker's main listen address.
    Listen,
    /// The configuration key `control_listen`: the control API's listen address.
    ControlListen,
    /// The configuration key `postgres_listen`: the listen address for PostgreSQL clients.
    PostgresListen,
    /// The configuration key `root`: the data root directory.
    Root,
    /// The top-level configuration key `published`: the default table location.
    Published,
    /// The configuration key `replication.mode`.
    Replication,
    /// The `[[relay]]` sections.
    Relay,
    /// The configuration key `cores`: the CPU cores of the shards and the journal writer.
    Cores,
    /// The configuration key `writer_core`: the CPU core of the journal writer.
    WriterCore,
    /// The configuration key `background_cores`: the CPU cores for HTTP, replays and maintenance.
    BackgroundCores,
    /// The configuration key `stats`: the HTTP path of the statistics endpoint.
    Stats,
    /// The configuration key `auth.policy`: the access policy file.
    Policy,
    /// The configuration key `auth.keys`: the API key file.
    Keys,
    /// The configuration key `tls.cert`: the TLS certificate chain file.
    Cert,
    /// The configuration key `tls.key`: the TLS private key file.
    Key,
    /// The configuration key `tls.client_ca`: the file of CAs that client certificates must chain to.
    ClientCa,
    /// A configuration key in one `[[stream]]` section. If the file omits the key, errors point at the section's `name`
    /// line.
    Stream {
        /// Name of the stream whose `[[stream]]` section holds the configuration key.
        name: String,
        /// Name of the configuration key within the `[[stream]]` section.
        key: &'static str,
    },
    /// The configuration key `published` (the Iceberg table location) in the named `[registry.profiles.NAME]` section.
    Profile(String),
}

impl ConfigKey {
    /// Refers to the configuration key `key` in the `[[stream]]` section of the stream `name`.
    #[must_use]
    pub fn stream(name: &str, key: &'static str) -> Self {
        Self::Stream { name: name.to_owned(), key }
    }

    /// The configuration key's name as written in the file, such as `tls.cert`. Keys of stream and storage profile
    /// sections have no section prefix.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Listen => "listen",
            Self::ControlListen => "control_listen",
            Self::PostgresListen => "postgres_listen",
            Self::Root => "root",
            Self::Replication => "replication.mode",
            Self::Relay => "relay",
            Self::Cores => "cores",
            Self::WriterCore => "writer_core",
            Self::BackgroundCores => "background_cores",
            Self::Stats => "stats",
            Self::Policy => "auth.policy",
            Self::Keys => "auth.keys",
            Self::Cert => "tls.cert",
            Self::Key => "tls.key",
            Self::ClientCa => "tls.client_ca",
            Self::Stream { key, .. } => key,
            Self::Published | Self::Profile(_) => "published",
        }
    }

    /// Whether this key's effective value comes from the configuration file rather than from a command-line option.
    fn is_from_file(&self, from_file: &BrokerConfig, merged: &BrokerConfig) -> bool {
        match self {
            Self::Listen => from_file.listen == merged.listen,
            Self::ControlListen => from_file.control_listen == merged.control_listen,
            Self::PostgresListen => from_file.postgres_listen == merged.postgres_listen,
            Self::Root => from_file.root == merged.root,
            Self::Relay => from_file.relays == merged.relays,
            Self::Cores => from_file.cores.cores == merged.cores.cores,
            Self::WriterCore => from_file.cores.writer_core == merged.cores.writer_core,
            Self::BackgroundCores => from_file.cores.background_cores == merged.cores.background_cores,
            Self::Policy => from_file.auth.policy == merged.auth.policy,
            Self::Keys => from_file.auth.keys == merged.auth.keys,
            Self::Cert => from_file.tls.cert == merged.tls.cert,
            Self::Key => from_file.tls.key == merged.tls.key,
            Self::Published
            | Self::Replication
            | Self::Stats
            | Self::ClientCa
            | Self::Stream { .. }
            | Self::Profile(_) => true,
        }
    }

    /// Byte range of the key's value in the configuration file.
    fn span(&self, document: &DeTable<'_>) -> Option<Range<usize>> {
        let Self::Stream { name, key } = self else {
            let mut keys = match self {
                Self::Profile(name) => vec!["registry", "profiles", name, self.name()],
                _ => self.name().split('.').collect(),
            }
            .into_iter();
            let first = document.get(keys.next()?)?;
            return keys.try_fold(first, |table, key| table.get_ref().get(key)).map(toml::Spanned::span);
        };
        let streams = document.get("stream")?.get_ref().as_array()?.iter().map(toml::Spanned::get_ref);
        let mut named = streams.filter_map(|stream| Some((stream, stream.get("name")?)));
        let (stream, name) = named.find(|(_, found)| found.get_ref().as_str() == Some(name))?;
        let schema_file = || stream.get("schema_file").filter(|_| *key == "schema");
        Some(stream.get(*key).or_else(schema_file).unwrap_or(name).span())
    }
}

/// A configuration value that is well-formed but unusable, with the key that it came from.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Diagnostic)]
#[error("{report}")]
#[diagnostic(forward(report))]
pub struct ConfigValueError {
    /// The configuration key that holds the unusable value.
    pub key: ConfigKey,
    report: Box<TypeErasedDiagnostic>,
}

impl ConfigValueError {
    /// Creates an error that blames the configuration key `key` for `error`, keeping its error code and help text.
    #[must_use]
    pub fn new(key: ConfigKey, error: &dyn Diagnostic) -> Self {
        Self { key, report: Box::new(TypeErasedDiagnostic::new(error)) }
    }
}

/// A parsed configuration file with its text. The text is kept for error excerpts, because a pipe cannot be read twice.
#[derive(Debug, Clone)]
pub struct ConfigFile {
    path: PathBuf,
    text: String,
    from_file: BrokerConfig,
}

impl ConfigFile {
    /// Reads a configuration file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// Returns the first problem in the file, with its line and column.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = file::read_text(path)?;
        let from_file = file::parse(path, &text)?;
        Ok(Self { path: path.to_owned(), text, from_file })
    }

    /// Path from which the configuration file was read.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The configuration in the file, without command-line overrides.
    #[must_use]
    pub fn config(&self) -> &BrokerConfig {
        &self.from_file
    }

    /// Adds the line and column of the offending configuration key to `error`. Returns `None` if the key's effective
    /// value in `merged` does not come from this file, for example if a command-line option overrides it.
    #[must_use]
    pub fn locate(&self, error: &ConfigValueError, merged: &BrokerConfig) -> Option<ConfigError> {
        let document = DeTable::parse(&self.text).ok().filter(|_| error.key.is_from_file(&self.from_file, merged))?;
        let span = error.key.span(document.get_ref())?;
        Some(SourceFile { path: &self.path, text: &self.text }.error(span, error))
    }
}
