//! Certificate, key and the authorities of clients, from PEM files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, CipherSuite, InconsistentKeys, RootCertStore, ServerConfig};
use streamcast_sys::pem::{TlsError, certificates, certificates_in, damaged, read, wrong};
use webpki::{BorrowedCertRevocationList, CertRevocationList};

/// The most that a handshake tells of the names of `client_ca`, in bytes. TLS has room for 64 KiB, and Java takes a message of 32.
const MAX_NAMES_BYTES: usize = 30 << 10;

/// Where certificates are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The chain, the server's own first.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Who signs certificates of clients, if those need one.
    pub client_ca: Option<PathBuf>,
}

/// The certificates in force. Clones are the same ones.
#[derive(Clone)]
pub struct Certificates(Arc<Inner>);

struct Inner {
    files: TlsFiles,
    for_kernel: bool,
    config: RwLock<Arc<ServerConfig>>,
}

impl Certificates {
    /// Reads certificates. Keys of connections can be given to the kernel only if they are made `for_kernel`.
    ///
    /// # Errors
    /// When they cannot be read or used.
    pub fn load(files: &TlsFiles, for_kernel: bool) -> Result<Self, TlsError> {
        let config = RwLock::new(config(files, for_kernel)?);
        Ok(Self(Arc::new(Inner { files: files.clone(), for_kernel, config })))
    }

    /// Reads them again; connections that there are keep what they began with.
    ///
    /// # Errors
    /// When they cannot be read or used; those from before stay in force.
    pub fn reload(&self) -> Result<(), TlsError> {
        let config = config(&self.0.files, self.0.for_kernel)?;
        *self.0.config.write().unwrap_or_else(PoisonError::into_inner) = config;
        Ok(())
    }

    /// What new connections begin with.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.config.read().unwrap_or_else(PoisonError::into_inner))
    }
}

fn config(files: &TlsFiles, for_kernel: bool) -> Result<Arc<ServerConfig>, TlsError> {
    let mut provider = rustls::crypto::ring::default_provider();
    // The suites are as good as each other here, and this one is the quickest.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    let provider = Arc::new(provider);
    let pair = |error| TlsError::Pair { cert: files.cert.clone(), key: files.key.clone(), detail: misfit(&error) };
    let chain = certificates(&files.cert)?;
    check_chain(&files.cert, &chain, &provider)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(pair)?;
    let builder = match &files.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            // Read once: authorities and their lists are of one time, also when the file is being replaced.
            let text = read(path)?;
            for certificate in certificates_in(path, &text)? {
                roots.add(certificate).map_err(|error| wrong(path, error))?;
            }
            // Each has two bytes of length.
            let names_bytes: usize = roots.subjects().iter().map(|name| name.as_ref().len() + 2).sum();
            let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .with_crls(revocations(path, &text)?)
                // An authority without a list has revoked nothing.
                .allow_unknown_revocation_status();
            if names_bytes > MAX_NAMES_BYTES {
                verifier = verifier.clear_root_hint_subjects();
            }
            builder.with_client_cert_verifier(verifier.build().map_err(|error| wrong(path, error))?)
        }
    };
    let mut config = builder.with_single_cert(chain, private_key(&files.key)?).map_err(pair)?;
    config.ignore_client_order = true;
    config.enable_secret_extraction = for_kernel;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    if files.client_ca.is_some() {
        // Who resumes a session shows no certificate, and could go on so for ever after it has expired.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

/// Why a certificate and a key cannot be used, in the operator's words.
fn misfit(error: &rustls::Error) -> String {
    let why = match error {
        rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "the key belongs to another certificate; the server's own has to be the first of its chain"
        }
        rustls::Error::InvalidCertificate(_) => {
            "the first certificate is damaged or not of X.509 version 3, which one with a subjectAltName is"
        }
        rustls::Error::General(_) => {
            "the key is damaged or not of a kind that is known: RSA of 2048 to 4096 bits, ECDSA with P-256 or P-384, \
             Ed25519"
        }
        error => return error.to_string(),
    };
    why.to_owned()
}

/// Refuses a chain that no client could read, and warns of one whose time is not now: the clock may be what is wrong.
fn check_chain(path: &Path, chain: &[CertificateDer<'_>], provider: &CryptoProvider) -> Result<(), TlsError> {
    // Authorities may be of an older version, or have extensions that a server's own may not.
    let is_damaged = |certificate| RootCertStore::empty().add(CertificateDer::clone(certificate)).is_err();
    if let Some(at) = chain.iter().position(is_damaged) {
        return Err(wrong(path, format_args!("certificate {} in it is damaged", at + 1)));
    }
    if let Some(why) = chain.first().and_then(|own| out_of_date(own, UnixTime::now(), provider)) {
        tracing::warn!(path = %path.display(), "the certificate {why}, and clients will refuse it");
    }
    Ok(())
}

fn out_of_date(own: &CertificateDer<'_>, now: UnixTime, provider: &CryptoProvider) -> Option<&'static str> {
    let (own, algorithms) = (ParsedCertificate::try_from(own).ok()?, provider.signature_verification_algorithms.all);
    // Its time is looked at before who has signed it.
    match verify_server_cert_signed_by_trust_anchor(&own, &RootCertStore::empty(), &[], now, algorithms) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => Some("has expired"),
        Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => Some("is not valid yet"),
        _ => None,
    }
}

/// The lists of revoked certificates. They are in the file of authorities, as for servers that use OpenSSL.
fn revocations(path: &Path, text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(text).collect();
    let lists = lists.map_err(|error| damaged(path, &error))?;
    let mut issuers = HashSet::new();
    for list in &lists {
        let list = BorrowedCertRevocationList::from_der(list.as_ref()).map_err(|error| {
            let why = "a list of revoked certificates has to be a complete one of version 2, which `openssl ca` writes \
                       if its configuration has `crlnumber`";
            wrong(path, format_args!("{error}; {why}"))
        })?;
        // Only the first that fits a certificate would be asked, and lists of different distribution points can fit the same.
        if !issuers.insert(CertRevocationList::from(list).issuer().to_vec()) {
            return Err(wrong(path, "it has two lists of revoked certificates by one authority; keep only the latest"));
        }
    }
    Ok(lists)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(path)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
        // Some kinds say so in the name of their section, and some in a line below it.
        _ if memchr::memmem::find(&text, b"ENCRYPTED").is_some() => wrong(
            path,
            "the key is encrypted, and nobody is there to give its password; `openssl pkey -in FILE -out NEW` writes one \
             that is not",
        ),
        pem::Error::NoItemsFound => wrong(path, "there is no private key in it; it has to be PEM"),
        error => damaged(path, &error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERT: &str = include_str!("../../../../tests/fixtures/tls/cert.pem");
    const KEY: &str = include_str!("../../../../tests/fixtures/tls/key.pem");
    const OTHER_KEY: &str = include_str!("../../../../tests/fixtures/jwt/ec.pem");

    #[test]
    fn what_is_wrong_with_a_file_is_said_with_the_way_out() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert.pem"), key: path("key.pem"), client_ca: None };
        let damaged = |text: &str| text.replacen("\nM", "\n-", 1);
        let section = |name| format!("-----BEGIN {name}-----\nAAAA\n-----END {name}-----\n");
        let old =
            KEY.replace("-----BEGIN PRIVATE KEY-----", "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n");
        for (cert, key, says) in [
            (KEY, KEY, "cert.pem: there is no certificate in it"),
            (&damaged(CERT), KEY, "cert.pem: it is damaged"),
            (&CERT[..200], KEY, "cert.pem: it is cut off"),
            (&format!("{CERT}{}", section("CERTIFICATE")), KEY, "cert.pem: certificate 2 in it is damaged"),
            (&format!("\u{feff}{CERT}"), &section("PRIVATE KEY"), "key.pem: the key is damaged or not of a kind"),
            (CERT, CERT, "key.pem: there is no private key in it"),
            (CERT, &damaged(KEY), "key.pem: it is damaged"),
            (CERT, &KEY.replace("PRIVATE", "ENCRYPTED PRIVATE"), "key.pem: the key is encrypted"),
            (CERT, &old.replace("END PRIVATE", "END EC PRIVATE"), "key.pem: the key is encrypted"),
            (CERT, OTHER_KEY, "key.pem: the key belongs to another certificate"),
        ] {
            std::fs::write(&files.cert, cert).unwrap();
            std::fs::write(&files.key, key).unwrap();
            let message = Certificates::load(&files, false).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains(says), "{says:?} is not in {message:?}");
        }
    }

    #[test]
    fn certificates_change_only_for_some_that_can_be_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert.pem"), key: path("key.pem"), client_ca: Some(path("cert.pem")) };
        let refused = |says: &str| {
            let message = Certificates::load(&files, false).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(message.contains(says), "{message}");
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
        let certificates = Certificates::load(&files, false).unwrap();
        let first = certificates.current();
        std::fs::write(&files.cert, "").unwrap();
        assert!(certificates.reload().is_err() && Arc::ptr_eq(&first, &certificates.current()));
        std::fs::write(&files.cert, CERT).unwrap();
        certificates.reload().unwrap();
        assert!(!Arc::ptr_eq(&first, &certificates.current()));
        assert_eq!(first.alpn_protocols, [b"http/1.1".to_vec()]);
    }

    #[test]
    fn a_certificate_has_its_time() {
        let (own, provider) =
            (CertificateDer::from_pem_slice(CERT.as_bytes()).unwrap(), rustls::crypto::ring::default_provider());
        let in_year =
            |year: u64| UnixTime::since_unix_epoch(std::time::Duration::from_secs((year - 1970) * 31_557_600));
        let found = [2000, 2100, 2200].map(|year| out_of_date(&own, in_year(year), &provider));
        assert_eq!(found, [Some("is not valid yet"), None, Some("has expired")]);
    }
}
