//! The `[auth]` and `[tls]` sections of the configuration.

use std::ops::Range;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer};
use toml::Spanned;

use super::document::ParsedTomlConfig;
use super::error::ConfigError;
use super::problem::ConfigErrorKind;
use super::values::keyword;

/// Paths of the authentication files. With neither file, every client is allowed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthConfig {
    /// Policy file with principals and their grants.
    pub policy: Option<PathBuf>,
    /// API key file, as written by the `keys` command.
    pub keys: Option<PathBuf>,
}

impl AuthConfig {
    /// Whether clients must authenticate.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.policy.is_some() || self.keys.is_some()
    }
}

/// Server-side TLS settings. Without `cert`, connections are not encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFilesConfig {
    /// PEM file with the certificate chain, leaf certificate first.
    pub cert: Option<PathBuf>,
    /// PEM file with the private key of the leaf certificate.
    pub key: Option<PathBuf>,
    /// PEM file with the CAs of client certificates. If set, all requests but health checks need a certificate.
    pub client_ca: Option<PathBuf>,
    /// Whether to offload encryption for subscribers to the kernel (kTLS).
    pub kernel: KernelTlsMode,
}

/// Whether the kernel encrypts outgoing TLS records (kTLS).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KernelTlsMode {
    /// Offload TLS encryption to the kernel (kTLS) where the kernel supports it.
    Auto,
    /// Never use kernel TLS: the shard threads encrypt in user space.
    #[default]
    Off,
}

/// The `[auth]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AuthTomlSection {
    policy: Option<Spanned<String>>,
    keys: Option<Spanned<String>>,
}

impl AuthTomlSection {
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        span: Range<usize>,
    ) -> Result<AuthConfig, ConfigError> {
        let auth =
            AuthConfig { policy: document.optional_path(self.policy)?, keys: document.optional_path(self.keys)? };
        if !auth.is_enabled() {
            let problem = ConfigErrorKind::IncompleteSection { section: "[auth]", needs: "`policy` or `keys`" };
            return Err(document.error(span, &problem));
        }
        Ok(auth)
    }
}

/// The `[tls]` section of the configuration file, as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsTomlSection {
    cert: Option<Spanned<String>>,
    key: Option<Spanned<String>>,
    client_ca: Option<Spanned<String>>,
    #[serde(default, deserialize_with = "kernel_tls_mode")]
    kernel: Option<KernelTlsMode>,
}

impl TlsTomlSection {
    pub(super) fn resolve(
        self,
        document: &ParsedTomlConfig<'_>,
        span: Range<usize>,
    ) -> Result<TlsFilesConfig, ConfigError> {
        let tls = TlsFilesConfig {
            cert: document.optional_path(self.cert)?,
            key: document.optional_path(self.key)?,
            client_ca: document.optional_path(self.client_ca)?,
            kernel: self.kernel.unwrap_or_default(),
        };
        // A `[tls]` section may have only `client_ca` or `kernel`, if the certificate and key come from --tls-cert and
        // --tls-key. `BrokerConfig::check` verifies that those options were given.
        let is_empty = self.kernel.is_none() && tls == TlsFilesConfig::default();
        if is_empty || tls.cert.is_some() != tls.key.is_some() {
            let problem = ConfigErrorKind::IncompleteSection { section: "[tls]", needs: "both `cert` and `key`" };
            return Err(document.error(span, &problem));
        }
        Ok(tls)
    }
}

fn kernel_tls_mode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<KernelTlsMode>, D::Error> {
    keyword(deserializer, [("auto", KernelTlsMode::Auto), ("off", KernelTlsMode::Off)]).map(Some)
}
