//! Loading a configuration, and the checks that apply after command-line options are merged in.

use std::path::Path;

use serde_json::Value;

use super::access::TlsFilesConfig;
use super::error::ConfigError;
use super::model::BrokerConfig;
use super::problem::ConfigErrorKind;
use super::setting::{ConfigKey, ConfigValueError};
use super::{file, schema};

/// The commented configuration file that `--print-config` prints. It lists every key.
pub const EXAMPLE_CONFIG: &str = include_str!("example.toml");

/// Reads a JSON Schema file. Duplicate keys are rejected, because they would silently drop a column.
///
/// # Errors
/// Fails if the file is unreadable or not valid JSON; the error has the line and column.
pub fn load_schema(path: &Path) -> Result<Value, ConfigError> {
    schema::parse_json_file(path, &file::read_text(path)?)
}

impl BrokerConfig {
    /// Reads a configuration file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// Returns the first problem in the file, with its line and column.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        file::parse(path, &file::read_text(path)?)
    }

    /// A copy in which `stream` replaces any declaration of the same name.
    pub fn with_stream(&self, stream: super::StreamConfig) -> Self {
        let mut config = self.clone();
        config.streams.retain(|other| other.name != stream.name);
        config.streams.push(stream);
        config
    }

    /// Whether the stream is listed in `[registry.history_guards]`, and so must keep all its rows.
    #[must_use]
    pub fn has_history_guard(&self, stream: &str) -> bool {
        self.registry.iter().flat_map(|registry| &registry.history_guards).any(|guard| guard.name == stream)
    }

    /// The authentication and TLS files that the configuration names, each with its key.
    pub fn files(&self) -> impl Iterator<Item = (ConfigKey, &Path)> {
        let files = [
            (ConfigKey::Policy, &self.auth.policy),
            (ConfigKey::Keys, &self.auth.keys),
            (ConfigKey::Cert, &self.tls.cert),
            (ConfigKey::Key, &self.tls.key),
            (ConfigKey::ClientCa, &self.tls.client_ca),
        ];
        files.into_iter().filter_map(|(key, path)| Some((key, path.as_deref()?)))
    }

    /// Returns the TCP addresses on which the broker listens, with their keys.
    pub fn listen_addresses(&self) -> impl Iterator<Item = (ConfigKey, std::net::SocketAddr)> + use<> {
        let addresses = [
            (ConfigKey::Listen, Some(self.listen)),
            (ConfigKey::ControlListen, self.control_listen),
            (ConfigKey::PostgresListen, self.postgres_listen),
        ];
        addresses.into_iter().filter_map(|(key, address)| Some((key, address?)))
    }

    /// Validates the configuration after command-line options were applied.
    ///
    /// # Errors
    /// Fails on a non-loopback address without authentication or `insecure`, on TLS without both certificate and key,
    /// and on settings that are unsafe with replication.
    pub fn check(&self) -> Result<(), ConfigValueError> {
        let exposed = self.listen_addresses().find(|(_, address)| !address.ip().to_canonical().is_loopback());
        if let Some((key, address)) = exposed.filter(|_| !self.insecure && !self.auth.is_enabled()) {
            return Err(ConfigValueError::new(key, &ConfigErrorKind::InsecureListen(address)));
        }
        if self.tls != TlsFilesConfig::default() && (self.tls.cert.is_none() || self.tls.key.is_none()) {
            return Err(ConfigValueError::new(ConfigKey::Cert, &ConfigErrorKind::IncompleteTls));
        }
        self.check_relays()?;
        self.check_replication()
    }

    /// Checks that the policy and TLS files exist. The API key file is checked when it is loaded.
    ///
    /// # Errors
    /// Fails on the first file that is missing.
    pub fn check_files(&self) -> Result<(), ConfigValueError> {
        for (key, path) in self.files().filter(|(key, _)| *key != ConfigKey::Keys) {
            // Stat the policy or TLS file without reading it: it may be a pipe, which can be read only once.
            if let Err(source) = path.metadata() {
                let problem = ConfigErrorKind::MissingFile { path: path.to_owned(), key: key.name(), source };
                return Err(ConfigValueError::new(key, &problem));
            }
        }
        Ok(())
    }
}
