//! Loading a configuration and checking what only shows when file and command line are put together.

use std::path::Path;

use serde_json::Value;

use super::access::Tls;
use super::error::ConfigError;
use super::model::Config;
use super::setting::{Refusal, Setting};
use super::{file, schema};

/// A commented configuration file with every key, as `--print-config` writes it.
pub const EXAMPLE: &str = include_str!("example.toml");

/// Reads a JSON file with a schema. Duplicate keys are refused: one of them would silently be lost.
///
/// # Errors
/// When it cannot be read, or is not JSON; with line and column.
pub fn load_schema(path: &Path) -> Result<Value, ConfigError> {
    schema::parse_json_file(path, &file::read_text(path)?)
}

impl Config {
    /// Reads a configuration file. Paths in it count from its directory.
    ///
    /// # Errors
    /// The first thing wrong with the file, with its line and column.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        file::parse(path, &file::read_text(path)?)
    }

    /// Whether the history of a stream has to stay whole.
    #[must_use]
    pub fn guards(&self, stream: &str) -> bool {
        self.registry.iter().flat_map(|registry| &registry.history_guards).any(|guard| guard.name == stream)
    }

    /// The files that it names, but for schemas.
    pub fn files(&self) -> impl Iterator<Item = (Setting, &Path)> {
        let files = [
            (Setting::Policy, &self.auth.policy),
            (Setting::Keys, &self.auth.keys),
            (Setting::Cert, &self.tls.cert),
            (Setting::Key, &self.tls.key),
            (Setting::ClientCa, &self.tls.client_ca),
        ];
        files.into_iter().filter_map(|(setting, path)| Some((setting, path.as_deref()?)))
    }

    /// Checks the finished configuration, after options of the command line took the place of values of the file.
    ///
    /// # Errors
    /// An address other than loopback with neither a policy nor `insecure`, or half of what TLS needs.
    pub fn check(&self) -> Result<(), Refusal> {
        let addresses = [(Setting::Listen, Some(self.listen)), (Setting::ControlListen, self.control_listen)];
        let mut addresses = addresses.into_iter().filter_map(|(setting, address)| Some((setting, address?)));
        let open = addresses.find(|(_, address)| !address.ip().to_canonical().is_loopback());
        if let Some((setting, open)) = open.filter(|_| !self.insecure && !self.auth.any()) {
            let message = format!(
                "not listening on {open}: whoever reaches it could read and write every stream, because nobody is asked \
                 for a password; give a --policy, listen on 127.0.0.1, or accept that with --insecure (`insecure = true` \
                 in the file)"
            );
            return Err(Refusal { setting, message });
        }
        if self.tls != Tls::default() && (self.tls.cert.is_none() || self.tls.key.is_none()) {
            let message = "TLS needs a certificate and its key: give both --tls-cert and --tls-key".to_owned();
            return Err(Refusal { setting: Setting::Cert, message });
        }
        Ok(())
    }

    /// Checks that the files that it names are there. That of the keys is made with the first one.
    ///
    /// # Errors
    /// The first that is not.
    pub fn check_files(&self) -> Result<(), Refusal> {
        for (setting, path) in self.files().filter(|(setting, _)| *setting != Setting::Keys) {
            // Not opened: it may be a pipe.
            if let Err(error) = path.metadata() {
                let message = format!("{}: {error}; it is given as `{}`", path.display(), setting.key());
                return Err(Refusal { setting, message });
            }
        }
        Ok(())
    }
}
