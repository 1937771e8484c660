//! Loads the server certificate, private key and client CAs from PEM files, and reloads them at run time.

#![expect(clippy::disallowed_types, reason = "only the HTTP and reload threads take these locks")]

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig};
use streamcast_sys::{
    PemFileError, TlsConfigError, add_trust_anchors, load_certificates, parse_certificates, read_pem_file,
    tls_client_config,
};
use webpki::{BorrowedCertRevocationList, CertRevocationList};

/// Maximum total size of the CA names sent in a certificate request. TLS allows 64 KiB, but Java rejects handshake
/// messages above 32 KiB.
const MAX_CA_HINT_BYTES: usize = 30 << 10;

/// Paths of the PEM files that configure TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate chain, with the server's certificate first.
    pub cert: PathBuf,
    /// Private key of the server's certificate.
    pub key: PathBuf,
    /// CA certificates and optional CRLs for client authentication. If set, a presented certificate must be valid, and
    /// the server must check [`ReloadableTlsConfig::requires_client_certificate`].
    pub client_ca: Option<PathBuf>,
}

impl TlsFiles {
    /// Hashes the contents of the files. An unreadable file counts as one particular content.
    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for path in [&self.cert, &self.key].into_iter().chain(&self.client_ca) {
            read_pem_file(path).ok().hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// The server's current TLS configuration, reloadable from its files. Clones share the state.
#[derive(Clone)]
pub struct ReloadableTlsConfig(Arc<ReloadableTlsConfigInner>);

struct ReloadableTlsConfigInner {
    files: TlsFiles,
    allow_ktls: bool,
    loaded: RwLock<LoadedTlsConfig>,
    /// Locked for a whole reload, so that an older version of the files cannot replace a newer one.
    fingerprints: Mutex<TlsFingerprints>,
    has_reload_failed: AtomicBool,
}

struct LoadedTlsConfig {
    config: Arc<ServerConfig>,
    /// `notAfter` of the server's certificate.
    expiry: Option<UnixTime>,
}

/// Values of [`TlsFiles::fingerprint`].
struct TlsFingerprints {
    /// Taken just before the last attempt to load the files.
    attempted: u64,
    /// Taken by the last call of [`ReloadableTlsConfig::reload_if_changed`].
    polled: u64,
}

impl ReloadableTlsConfig {
    /// Loads the configuration. `allow_ktls` enables the secret extraction that kTLS needs.
    ///
    /// # Errors
    /// If a file is unreadable or invalid, or the key does not match the certificate.
    pub fn load(files: &TlsFiles, allow_ktls: bool) -> Result<Self, TlsConfigError> {
        let fingerprint = files.fingerprint();
        Ok(Self(Arc::new(ReloadableTlsConfigInner {
            files: files.clone(),
            allow_ktls,
            loaded: RwLock::new(config(files, allow_ktls)?),
            fingerprints: Mutex::new(TlsFingerprints { attempted: fingerprint, polled: fingerprint }),
            has_reload_failed: AtomicBool::new(false),
        })))
    }

    /// Reloads the files. Existing connections are unaffected.
    ///
    /// # Errors
    /// As for [`Self::load`]. The previous configuration stays in effect.
    pub fn reload(&self) -> Result<(), TlsConfigError> {
        let mut fingerprints = self.0.fingerprints.lock().unwrap_or_else(PoisonError::into_inner);
        fingerprints.attempted = self.0.files.fingerprint();
        self.replace_config()
    }

    /// Reloads the files if they have changed since the last reload but not since the previous call, and returns whether
    /// it did. The delay skips half-written files, which can be valid but lack an intermediate certificate or a CRL.
    ///
    /// # Errors
    /// As for [`Self::reload`]. The same contents are not tried again.
    pub fn reload_if_changed(&self) -> Result<bool, TlsConfigError> {
        let mut fingerprints = self.0.fingerprints.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.0.files.fingerprint();
        if std::mem::replace(&mut fingerprints.polled, current) != current || fingerprints.attempted == current {
            return Ok(false);
        }
        fingerprints.attempted = current;
        self.replace_config().map(|()| true)
    }

    fn replace_config(&self) -> Result<(), TlsConfigError> {
        let loaded = config(&self.0.files, self.0.allow_ktls);
        self.0.has_reload_failed.store(loaded.is_err(), Relaxed);
        *self.0.loaded.write().unwrap_or_else(PoisonError::into_inner) = loaded?;
        Ok(())
    }

    /// Returns whether clients need a certificate. The handshake succeeds without one, for the sake of health checks.
    #[must_use]
    pub fn requires_client_certificate(&self) -> bool {
        self.0.files.client_ca.is_some()
    }

    /// Returns whether the last reload failed.
    #[must_use]
    pub fn has_reload_failed(&self) -> bool {
        self.0.has_reload_failed.load(Relaxed)
    }

    /// Returns the end of the served certificate's validity period, in seconds since the Unix epoch.
    #[must_use]
    pub fn expiry_s(&self) -> Option<u64> {
        self.0.loaded.read().unwrap_or_else(PoisonError::into_inner).expiry.map(|time| time.as_secs())
    }

    /// Returns the configuration for new connections.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.loaded.read().unwrap_or_else(PoisonError::into_inner).config)
    }

    /// Loads the configuration with which this broker connects to its other nodes. It trusts the system roots and its own
    /// certificate chain, and presents that chain if a node requires a client certificate.
    ///
    /// # Errors
    /// As for [`Self::load`].
    pub fn load_client_config(&self) -> Result<ClientConfig, TlsConfigError> {
        let TlsFiles { cert, key, .. } = &self.0.files;
        let mut config = tls_client_config(Some(cert))?;
        let identity = CertifiedKey::from_der(load_certificates(cert)?, private_key(key)?, config.crypto_provider())
            .map_err(|error| TlsConfigError::Pair { cert: cert.clone(), key: key.clone(), problem: error.into() })?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        Ok(config)
    }
}

fn config(files: &TlsFiles, allow_ktls: bool) -> Result<LoadedTlsConfig, TlsConfigError> {
    let mut provider = streamcast_sys::crypto_provider();
    // Prefer AES-128-GCM: all offered suites are secure enough, and it is the fastest.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let provider = Arc::new(provider);
    let pair = |error: rustls::Error| TlsConfigError::Pair {
        cert: files.cert.clone(),
        key: files.key.clone(),
        problem: error.into(),
    };
    let chain = load_certificates(&files.cert)?;
    check_chain(&files.cert, &chain, &provider)?;
    let expiry = chain.first().and_then(|leaf| not_after(leaf, &provider));
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(pair)?;
    let builder = match &files.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            // Read the file once, so that CAs and CRLs are consistent even if it is being replaced.
            let text = read_pem_file(path)?;
            let in_file = |problem: PemFileError| problem.at(path);
            add_trust_anchors(&mut roots, &parse_certificates(&text).map_err(in_file)?).map_err(in_file)?;
            // In a TLS certificate request, each CA name has a two-byte length prefix.
            let names_bytes: usize = roots.subjects().iter().map(|name| name.as_ref().len() + 2).sum();
            let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .with_crls(parse_crls(&text).map_err(in_file)?)
                .allow_unauthenticated()
                // A CA without a CRL is treated as having revoked nothing.
                .allow_unknown_revocation_status();
            if names_bytes > MAX_CA_HINT_BYTES {
                verifier = verifier.clear_root_hint_subjects();
            }
            let verifier = verifier.build().map_err(|error| in_file(PemFileError::InvalidCrl(error.to_string())))?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let mut config = builder.with_single_cert(chain, private_key(&files.key)?).map_err(pair)?;
    config.ignore_client_order = true;
    config.enable_secret_extraction = allow_ktls;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    if files.client_ca.is_some() {
        // Disable resumption: a resumed session presents no certificate, so it could outlive the certificate's expiry
        // indefinitely.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(LoadedTlsConfig { config: Arc::new(config), expiry })
}

/// Rejects a chain with an unparsable certificate. Only warns about the validity period, since the local clock may be
/// wrong.
fn check_chain(path: &Path, chain: &[CertificateDer<'_>], provider: &CryptoProvider) -> Result<(), TlsConfigError> {
    // Parse as trust anchors, because CA certificates may use versions or extensions that are invalid in a leaf.
    add_trust_anchors(&mut RootCertStore::empty(), chain).map_err(|problem| problem.at(path))?;
    if let Some(reason) = chain.first().and_then(|leaf| validity_problem(leaf, UnixTime::now(), provider)) {
        tracing::warn!(path = %path.display(), "the certificate {reason}; clients will reject it");
    }
    Ok(())
}

fn validity_problem(leaf: &CertificateDer<'_>, now: UnixTime, provider: &CryptoProvider) -> Option<&'static str> {
    match verification_error(leaf, now, provider)? {
        CertificateError::ExpiredContext { .. } => Some("has expired"),
        CertificateError::NotValidYetContext { .. } => Some("is not valid yet"),
        _ => None,
    }
}

/// Returns the end of a certificate's validity period, which rustls exposes only in the error for an expired one.
fn not_after(leaf: &CertificateDer<'_>, provider: &CryptoProvider) -> Option<UnixTime> {
    match verification_error(leaf, UnixTime::since_unix_epoch(Duration::MAX), provider)? {
        CertificateError::ExpiredContext { not_after, .. } => Some(not_after),
        _ => None,
    }
}

fn verification_error(leaf: &CertificateDer<'_>, now: UnixTime, provider: &CryptoProvider) -> Option<CertificateError> {
    let (leaf, algorithms) = (ParsedCertificate::try_from(leaf).ok()?, provider.signature_verification_algorithms.all);
    // rustls checks a certificate's validity period before its issuer, so an empty root store suffices to detect
    // expiry.
    match verify_server_cert_signed_by_trust_anchor(&leaf, &RootCertStore::empty(), &[], now, algorithms) {
        Err(rustls::Error::InvalidCertificate(error)) => Some(error),
        _ => None,
    }
}

/// Parses the CRLs, which are stored in the CA file as with OpenSSL-based servers.
fn parse_crls(text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, PemFileError> {
    let lists = CertificateRevocationListDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()?;
    let mut issuers = HashSet::new();
    for list in &lists {
        let list = BorrowedCertRevocationList::from_der(list.as_ref())
            .map_err(|error| PemFileError::InvalidCrl(error.to_string()))?;
        // Reject two certificate revocation lists from the same issuer: rustls consults only the first that matches a
        // certificate, so revocations in the other could be ignored.
        if !issuers.insert(CertRevocationList::from(list).issuer().to_vec()) {
            return Err(PemFileError::DuplicateCrl);
        }
    }
    Ok(lists)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsConfigError> {
    let text = read_pem_file(path)?;
    let classify = |error| match error {
        // PKCS#8 marks encryption in the PEM label; the legacy format uses a `Proc-Type` header.
        _ if memchr::memmem::find(&text, b"ENCRYPTED").is_some() => PemFileError::EncryptedKey,
        pem::Error::NoItemsFound => PemFileError::NoPrivateKey,
        error => error.into(),
    };
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| classify(error).at(path))
}

#[cfg(test)]
mod tests {
    use streamcast_proto::DiagnosticDisplayExt as _;

    use super::*;

    const CERT: &str = include_str!("../../../../tests/fixtures/tls/cert.pem");
    const KEY: &str = include_str!("../../../../tests/fixtures/tls/key.pem");
    const OTHER_KEY: &str = include_str!("../../../../tests/fixtures/jwt/ec.pem");

    #[test]
    fn invalid_pem_files_have_specific_errors() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert.pem"), key: path("key.pem"), client_ca: None };
        let corrupt = |text: &str| text.replacen("\nM", "\n-", 1);
        let section = |name| format!("-----BEGIN {name}-----\nAAAA\n-----END {name}-----\n");
        let old =
            KEY.replace("-----BEGIN PRIVATE KEY-----", "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n");
        for (cert, key, expected) in [
            (KEY, KEY, "cert.pem: no certificate found [tls_no_certificate]"),
            (&corrupt(CERT), KEY, "cert.pem: invalid PEM"),
            (&CERT[..200], KEY, "cert.pem: truncated PEM: missing END line [tls_invalid_pem]"),
            (
                &format!("{CERT}{}", section("CERTIFICATE")),
                KEY,
                "cert.pem: certificate 2 is corrupt [tls_corrupt_certificate]",
            ),
            (
                &format!("\u{feff}{CERT}"),
                &section("PRIVATE KEY"),
                "key.pem: the private key is corrupt or of an unsupported type [tls_unsupported_key]",
            ),
            (CERT, CERT, "key.pem: no private key found [tls_no_private_key]"),
            (CERT, &corrupt(KEY), "key.pem: invalid PEM"),
            (
                CERT,
                &KEY.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                "key.pem: the private key is encrypted [tls_key_encrypted]",
            ),
            (
                CERT,
                &old.replace("END PRIVATE", "END EC PRIVATE"),
                "key.pem: the private key is encrypted [tls_key_encrypted]",
            ),
            (CERT, OTHER_KEY, "key.pem: the private key does not match the certificate [tls_key_mismatch]"),
        ] {
            std::fs::write(&files.cert, cert).unwrap();
            std::fs::write(&files.key, key).unwrap();
            let message = ReloadableTlsConfig::load(&files, false)
                .err()
                .map(|error| error.coded().to_string())
                .unwrap_or_default();
            assert!(message.contains(expected), "{expected:?} is not in {message:?}");
        }
    }

    #[test]
    fn failed_reload_keeps_previous_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert.pem"), key: path("key.pem"), client_ca: Some(path("cert.pem")) };
        let refused = |expected: &str| {
            let message = ReloadableTlsConfig::load(&files, false)
                .err()
                .map(|error| error.coded().to_string())
                .unwrap_or_default();
            assert!(message.contains(expected), "{message}");
        };
        refused("cert.pem: ");
        std::os::unix::fs::symlink("/dev/null", &files.cert).unwrap();
        refused("not a regular file");
        std::fs::remove_file(&files.cert).unwrap();
        std::fs::write(&files.cert, KEY).unwrap();
        std::fs::write(&files.key, CERT).unwrap();
        refused("no certificate");
        std::fs::write(&files.cert, CERT).unwrap();
        refused("key.pem: ");
        std::fs::write(&files.key, KEY).unwrap();
        let certificates = ReloadableTlsConfig::load(&files, false).unwrap();
        let first = certificates.current();
        std::fs::write(&files.cert, "").unwrap();
        assert!(certificates.reload().is_err() && Arc::ptr_eq(&first, &certificates.current()));
        std::fs::write(&files.cert, CERT).unwrap();
        certificates.reload().unwrap();
        assert!(!Arc::ptr_eq(&first, &certificates.current()));
        assert_eq!(first.alpn_protocols, [b"http/1.1".to_vec()]);
    }

    #[test]
    fn changed_files_are_tried_once_when_they_are_stable() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert.pem"), key: path("key.pem"), client_ca: Some(path("ca.pem")) };
        let write = |name, text: &str| std::fs::write(path(name), text).unwrap();
        write("cert.pem", CERT);
        write("key.pem", KEY);
        write("ca.pem", CERT);
        let certificates = ReloadableTlsConfig::load(&files, false).unwrap();
        let poll_thrice = || [(); 3].map(|()| certificates.reload_if_changed().ok());
        assert_eq!(poll_thrice(), [Some(false); 3]);
        write("key.pem", OTHER_KEY);
        assert_eq!(poll_thrice(), [Some(false), None, Some(false)]);
        assert!(certificates.has_reload_failed());
        write("key.pem", KEY);
        assert_eq!(poll_thrice(), [Some(false), Some(true), Some(false)]);
        assert!(!certificates.has_reload_failed());
        write("ca.pem", &CERT.repeat(2));
        assert_eq!(poll_thrice(), [Some(false), Some(true), Some(false)]);
        write("ca.pem", CERT);
        certificates.reload().unwrap();
        assert_eq!(poll_thrice(), [Some(false); 3]);
    }

    #[test]
    fn validity_period_is_checked() {
        let (leaf, provider) =
            (CertificateDer::from_pem_slice(CERT.as_bytes()).unwrap(), streamcast_sys::crypto_provider());
        let in_year = |year: u64| UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
        let found = [2000, 2100, 2200].map(|year| validity_problem(&leaf, in_year(year), &provider));
        assert_eq!(found, [Some("is not valid yet"), None, Some("has expired")]);
    }
}
