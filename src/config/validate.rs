//! Loading a configuration, and the checks that apply after command-line options are merged in.

use std::path::Path;

use serde_json::Value;

use super::access::TlsFilesConfig;
use super::error::ConfigError;
use super::model::BrokerConfig;
use super::setting::{ConfigKey, SettingError};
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

    /// Whether `[registry.history_guards]` has an entry for the stream.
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
        files.into_iter().filter_map(|(setting, path)| Some((setting, path.as_deref()?)))
    }

    /// Validates the configuration after command-line options were applied.
    ///
    /// # Errors
    /// Fails on a non-loopback address without authentication or `insecure`, and on TLS without both certificate and
    /// key.
    pub fn check(&self) -> Result<(), SettingError> {
        let addresses = [(ConfigKey::Listen, Some(self.listen)), (ConfigKey::ControlListen, self.control_listen)];
        let mut addresses = addresses.into_iter().filter_map(|(setting, address)| Some((setting, address?)));
        let open = addresses.find(|(_, address)| !address.ip().to_canonical().is_loopback());
        if let Some((setting, open)) = open.filter(|_| !self.insecure && !self.auth.is_enabled()) {
            let message = format!(
                "not listening on {open}: whoever reaches it could read and write every stream, because nobody is asked \
                 for a password; give a --policy, listen on 127.0.0.1, or accept that with --insecure (`insecure = true` \
                 in the file)"
            );
            return Err(SettingError { key: setting, message });
        }
        if self.tls != TlsFilesConfig::default() && (self.tls.cert.is_none() || self.tls.key.is_none()) {
            let message = "TLS needs a certificate and its key: give both --tls-cert and --tls-key".to_owned();
            return Err(SettingError { key: ConfigKey::Cert, message });
        }
        Ok(())
    }

    /// Checks that the policy and TLS files exist. The API key file is checked when it is loaded.
    ///
    /// # Errors
    /// Fails on the first file that is missing.
    pub fn check_files(&self) -> Result<(), SettingError> {
        for (setting, path) in self.files().filter(|(setting, _)| *setting != ConfigKey::Keys) {
            // Only stat the file: it may be a pipe, which can be read once.
            if let Err(error) = path.metadata() {
                let message = format!("{}: {error}; it is given as `{}`", path.display(), setting.name());
                return Err(SettingError { key: setting, message });
            }
        }
        Ok(())
    }
}
