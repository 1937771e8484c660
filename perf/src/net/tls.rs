//! TLS 1.3 client optimized for receiving. rustls performs the handshake; records are then decrypted in place in the
//! receive buffer.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CipherSuite, ClientConfig, ClientConnection, ConnectionTrafficSecrets, RootCertStore};

/// Sizes of the TLS record header and the AEAD tag.
const HEADER_BYTES: usize = 5;
const TAG_BYTES: usize = 16;

/// Maximum plaintext bytes per outgoing record.
const RECORD_BYTES: usize = 16 * 1024;

/// Maximum ciphertext length of a record (RFC 8446 section 5.2).
const MAX_CIPHERTEXT_BYTES: usize = RECORD_BYTES + 256;

/// Content types of RFC 8446 section 5.1.
const CHANGE_CIPHER_SPEC: u8 = 20;
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// Handshake message type of session tickets, which this client ignores.
const NEW_SESSION_TICKET: u8 = 4;

/// Error in the TLS setup, handshake or record layer.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// Error: the TLS certificate file could not be loaded. Holds its path and the cause.
    #[error("certificate {0}: {1}")]
    Certificate(String, String),
    /// Error: the TLS handshake failed, or a TLS record could not be encrypted or decrypted.
    #[error("tls: {0}")]
    Protocol(String),
}

fn protocol(what: impl Display) -> TlsError {
    TlsError::Protocol(what.to_string())
}

/// Builds a client configuration for TLS 1.3 with AES-128-GCM that trusts only the given PEM certificate file.
///
/// # Errors
///
/// Fails if the file is unreadable or contains no valid certificate.
pub(crate) fn client(certificate: &Path) -> Result<Arc<ClientConfig>, TlsError> {
    let pem = std::fs::read(certificate);
    client_from_pem(
        certificate,
        &pem.map_err(|error| TlsError::Certificate(certificate.display().to_string(), error.to_string()))?,
    )
}

/// Like [`client`], with the file's contents already in `pem`.
///
/// # Errors
///
/// Fails if `pem` contains no valid certificate.
pub(crate) fn client_from_pem(certificate: &Path, pem: &[u8]) -> Result<Arc<ClientConfig>, TlsError> {
    let wrong = |error: &dyn Display| TlsError::Certificate(certificate.display().to_string(), error.to_string());
    let mut roots = RootCertStore::empty();
    let found = CertificateDer::from_pem_slice(pem).map_err(|error| wrong(&error))?;
    roots.add(found).map_err(|error| wrong(&error))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(|error| wrong(&error))?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.enable_secret_extraction = true;
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

/// Creates a rustls client connection for the server name `localhost`.
///
/// # Errors
///
/// Fails if rustls rejects the configuration.
pub(crate) fn connection(config: &Arc<ClientConfig>) -> Result<ClientConnection, TlsError> {
    let name = ServerName::try_from("localhost").map_err(protocol)?;
    ClientConnection::new(Arc::clone(config), name).map_err(protocol)
}

/// A TLS handshake in progress.
#[derive(Debug)]
pub(crate) struct TlsHandshake(ClientConnection);

impl TlsHandshake {
    /// Starts a handshake.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the configuration.
    pub(crate) fn new(config: &Arc<ClientConfig>) -> Result<Self, TlsError> {
        connection(config).map(Self)
    }

    /// Processes `received` and appends the handshake bytes to transmit to `send`.
    ///
    /// # Errors
    ///
    /// Fails on an untrusted certificate or a protocol violation.
    pub(crate) fn take(&mut self, mut received: &[u8], send: &mut Vec<u8>) -> Result<(), TlsError> {
        while !received.is_empty() {
            self.0.read_tls(&mut received).map_err(protocol)?;
            self.0.process_new_packets().map_err(protocol)?;
        }
        while self.0.wants_write() {
            self.0.write_tls(send).map_err(protocol)?;
        }
        Ok(())
    }

    /// Whether the handshake has completed.
    #[must_use]
    pub(crate) fn is_done(&self) -> bool {
        !self.0.is_handshaking()
    }

    /// Extracts the traffic keys of a completed handshake into a record layer.
    ///
    /// # Errors
    ///
    /// Fails if rustls cannot export the keys or the cipher is not AES-128-GCM.
    pub(crate) fn finish(self) -> Result<TlsRecordLayer, TlsError> {
        let secrets = self.0.dangerous_extract_secrets().map_err(protocol)?;
        Ok(TlsRecordLayer {
            receive_keys: TlsTrafficKeys::new(secrets.rx)?,
            send_keys: TlsTrafficKeys::new(secrets.tx)?,
            partial_record: Vec::new(),
        })
    }
}

/// AEAD key, IV and record sequence number for one direction of a TLS connection.
struct TlsTrafficKeys {
    key: LessSafeKey,
    iv: [u8; 12],
    sequence: u64,
}

impl TlsTrafficKeys {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, TlsError> {
        let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
            return Err(protocol("unexpected cipher suite"));
        };
        let key = UnboundKey::new(&AES_128_GCM, key.as_ref()).map_err(protocol)?;
        let iv = iv.as_ref().try_into().map_err(protocol)?;
        Ok(Self { key: LessSafeKey::new(key), iv, sequence })
    }

    /// Returns the next per-record nonce (RFC 8446 section 5.3) and increments the sequence number.
    fn nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        for (byte, number) in nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()) {
            *byte ^= number;
        }
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts and decrypts the records of an established TLS 1.3 connection.
pub(crate) struct TlsRecordLayer {
    receive_keys: TlsTrafficKeys,
    send_keys: TlsTrafficKeys,
    /// Incomplete TLS record left over from the previous read.
    partial_record: Vec<u8>,
}

impl TlsRecordLayer {
    /// Returns the incomplete record that must be prepended to the next bytes received.
    #[must_use]
    pub(crate) fn partial_record(&self) -> &[u8] {
        &self.partial_record
    }

    /// Decrypts the complete records in `bytes` in place and moves the plaintext to the front. Returns the plaintext
    /// length. `bytes` must start with [`TlsRecordLayer::partial_record`].
    ///
    /// # Errors
    ///
    /// Fails on an invalid record, an alert or a key update.
    pub(crate) fn decrypt(&mut self, bytes: &mut [u8]) -> Result<usize, TlsError> {
        let (mut at, mut plain) = (0, 0);
        while let Some(&[kind, _, _, high, low]) = bytes.get(at..).and_then(<[u8]>::first_chunk::<HEADER_BYTES>) {
            let (start, length) = (at + HEADER_BYTES, usize::from(u16::from_be_bytes([high, low])));
            if length > MAX_CIPHERTEXT_BYTES {
                return Err(protocol("record too long"));
            }
            let Some(record) = bytes.get_mut(at..start + length) else { break };
            at = start + length;
            match kind {
                CHANGE_CIPHER_SPEC => continue,
                DATA => {}
                other => return Err(protocol(format_args!("unexpected record type {other}"))),
            }
            let (header, ciphertext) = record.split_at_mut(HEADER_BYTES);
            let nonce = self.receive_keys.nonce();
            let plaintext = self.receive_keys.key.open_in_place(nonce, Aad::from(&*header), ciphertext);
            let plaintext = plaintext.map_err(|_| protocol("record decryption failed"))?;
            // The inner content type is the last non-zero byte; zero padding may follow it (RFC 8446 section 5.2).
            let Some(end) = plaintext.iter().rposition(|&byte| byte != 0) else {
                return Err(protocol("record has no content type"));
            };
            match (plaintext[end], plaintext[0]) {
                (DATA, _) => {
                    bytes.copy_within(start..start + end, plain);
                    plain += end;
                }
                (HANDSHAKE, NEW_SESSION_TICKET) => {}
                (ALERT, _) => return Err(protocol("the server ended the connection")),
                (other, _) => {
                    return Err(protocol(format_args!("unexpected content type {other} after the handshake")));
                }
            }
        }
        self.partial_record.clear();
        self.partial_record.extend_from_slice(&bytes[at..]);
        Ok(plain)
    }

    /// Encrypts `plain` as application data records and appends them to `ciphertext`.
    ///
    /// # Errors
    ///
    /// Fails if the AEAD operation fails.
    pub(crate) fn encrypt(&mut self, plain: &[u8], ciphertext: &mut Vec<u8>) -> Result<(), TlsError> {
        for text in plain.chunks(RECORD_BYTES) {
            let length = (text.len() + 1 + TAG_BYTES) as u16;
            let [high, low] = length.to_be_bytes();
            let header = [DATA, 3, 3, high, low];
            ciphertext.extend_from_slice(&header);
            let start = ciphertext.len();
            ciphertext.extend_from_slice(text);
            ciphertext.push(DATA);
            let nonce = self.send_keys.nonce();
            let tag = self.send_keys.key.seal_in_place_separate_tag(nonce, Aad::from(header), &mut ciphertext[start..]);
            ciphertext.extend_from_slice(tag.map_err(protocol)?.as_ref());
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{Read, Write};

    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ServerConfig, ServerConnection};

    use super::*;

    const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/tls");

    /// Returns a rustls server and a client record layer after an in-memory handshake.
    fn connected() -> (ServerConnection, TlsRecordLayer) {
        let config = client(Path::new(&format!("{FILES}/cert.pem"))).unwrap();
        let cert = CertificateDer::from_pem_file(format!("{FILES}/cert.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(format!("{FILES}/key.pem")).unwrap();
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let server = builder.with_no_client_auth().with_single_cert(vec![cert], key).unwrap();
        let mut server = ServerConnection::new(Arc::new(server)).unwrap();
        server.set_buffer_limit(None);
        let mut handshake = TlsHandshake::new(&config).unwrap();
        let mut down = Vec::new();
        while !handshake.is_done() || server.is_handshaking() {
            let mut up = Vec::new();
            handshake.take(&std::mem::take(&mut down), &mut up).unwrap();
            feed(&mut server, &up);
            if !handshake.is_done() {
                while server.wants_write() {
                    server.write_tls(&mut down).unwrap();
                }
            }
        }
        // Assert that the TLS server has yet to send its session tickets, so that the tests cover the client skipping
        // them after the handshake.
        assert!(server.wants_write());
        (server, handshake.finish().unwrap())
    }

    fn feed(server: &mut ServerConnection, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            server.read_tls(&mut bytes).unwrap();
            server.process_new_packets().unwrap();
        }
    }

    fn decrypt_in_chunks(channel: &mut TlsRecordLayer, bytes: &[u8], piece: usize) -> Result<Vec<u8>, TlsError> {
        let mut plain = Vec::new();
        for bytes in bytes.chunks(piece) {
            let mut joined = [channel.partial_record(), bytes].concat();
            let count = channel.decrypt(&mut joined)?;
            plain.extend_from_slice(&joined[..count]);
        }
        Ok(plain)
    }

    #[test]
    fn decrypts_server_records_split_at_any_size() {
        for piece in [1, 7, 1000, 20_000, usize::MAX] {
            let (mut server, mut channel) = connected();
            let sent: Vec<u8> = (0..70_000u32).map(|number| (number % 251) as u8).collect();
            server.writer().write_all(&sent).unwrap();
            server.writer().write_all(b"end").unwrap();
            let mut ciphertext = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut ciphertext).unwrap();
            }
            assert_eq!(decrypt_in_chunks(&mut channel, &ciphertext, piece).unwrap(), [&sent[..], b"end"].concat());
        }
    }

    #[test]
    fn server_decrypts_client_records() {
        let (mut server, mut channel) = connected();
        let sent = vec![b'x'; 3 * RECORD_BYTES + 5];
        let mut ciphertext = Vec::new();
        channel.encrypt(b"first", &mut ciphertext).unwrap();
        channel.encrypt(&sent, &mut ciphertext).unwrap();
        let mut received = Vec::new();
        for bytes in ciphertext.chunks(10_000) {
            feed(&mut server, bytes);
            // Returns `WouldBlock` once the available plaintext has been read.
            let _ = server.reader().read_to_end(&mut received);
        }
        assert_eq!(received, [b"first", &sent[..]].concat());
    }

    #[test]
    fn corrupt_records_and_alerts_are_errors() {
        let (mut server, mut channel) = connected();
        server.send_close_notify();
        let mut ciphertext = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut ciphertext).unwrap();
        }
        let mut changed = ciphertext.clone();
        changed[9] ^= 1;
        let error = decrypt_in_chunks(&mut channel, &changed, usize::MAX).unwrap_err();
        assert!(error.to_string().contains("decryption failed"), "{error}");
        let (mut server, mut channel) = connected();
        server.send_close_notify();
        ciphertext.clear();
        while server.wants_write() {
            server.write_tls(&mut ciphertext).unwrap();
        }
        let error = decrypt_in_chunks(&mut channel, &ciphertext, usize::MAX).unwrap_err();
        assert!(error.to_string().contains("ended"), "{error}");
    }
}
