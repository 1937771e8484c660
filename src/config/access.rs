//! The `[auth]` and `[tls]` sections of the configuration.

use std::path::{Path, PathBuf};

use toml::de::DeValue;

use super::error::ConfigError;
use super::file::path_in;
use super::table::{At, Table};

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
    /// PEM file with the CAs of client certificates. If set, clients must present a certificate.
    pub client_ca: Option<PathBuf>,
    /// Whether to offload encryption for subscribers to the kernel (kTLS).
    pub kernel: KernelTlsMode,
}

/// Whether the kernel encrypts outgoing TLS records (kTLS).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KernelTlsMode {
    /// Use kernel TLS where the kernel supports it.
    Auto,
    /// Always encrypt in user space, on the shard.
    #[default]
    Off,
}

/// Reads both tables.
pub(super) fn read(top: &mut Table<'_>, directory: &Path) -> Result<(AuthConfig, TlsFilesConfig), ConfigError> {
    let mut auth = AuthConfig::default();
    if let Some(mut table) = table(top, "auth", "[auth]")? {
        auth.policy = path(&mut table, "policy", directory)?;
        auth.keys = path(&mut table, "keys", directory)?;
        table.finish()?;
        if !auth.is_enabled() {
            return Err(table.error("[auth] names no file; give `policy`, `keys` or both"));
        }
    }
    let mut tls = TlsFilesConfig::default();
    if let Some(mut table) = table(top, "tls", "[tls]")? {
        tls.cert = path(&mut table, "cert", directory)?;
        tls.key = path(&mut table, "key", directory)?;
        tls.client_ca = path(&mut table, "client_ca", directory)?;
        let kernel = table.take("kernel");
        let is_empty = kernel.is_none() && tls == TlsFilesConfig::default();
        if let Some(entry) = kernel {
            tls.kernel = match entry.get_ref() {
                DeValue::String(text) if text == "auto" => KernelTlsMode::Auto,
                DeValue::String(text) if text == "off" => KernelTlsMode::Off,
                _ => return Err(table.mismatch("kernel", "\"auto\" or \"off\"", &entry)),
            };
        }
        table.finish()?;
        // The others have no option, so they may stand alone: `BrokerConfig::check` sees to it that options name the certificate.
        if tls.cert.is_some() != tls.key.is_some() || is_empty {
            return Err(table.error("[tls] needs both `cert` and `key`"));
        }
    }
    Ok((auth, tls))
}

fn table<'s>(top: &mut Table<'s>, key: &'static str, what: &'static str) -> Result<Option<Table<'s>>, ConfigError> {
    let Some(entry) = top.take(key) else { return Ok(None) };
    if !matches!(entry.get_ref(), DeValue::Table(_)) {
        return Err(top.mismatch(key, "a table of files", &entry));
    }
    let (span, source) = (entry.span(), top.source);
    match entry.into_inner() {
        DeValue::Table(entries) => Ok(Some(Table::new(source, what, span, entries))),
        _ => Ok(None),
    }
}

fn path(table: &mut Table<'_>, key: &'static str, directory: &Path) -> Result<Option<PathBuf>, ConfigError> {
    let Some(At { value, span }) = table.text(key)? else { return Ok(None) };
    path_in(directory, &value).map(Some).map_err(|message| table.source.error(span, message))
}
