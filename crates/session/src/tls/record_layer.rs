//! Userspace TLS record layer, backed by rustls.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use rustls::{ServerConnection, SupportedCipherSuite};
use streamcast_shards::{TlsMode, TlsRecordLayer};

use super::{EstablishedTlsSession, TlsRecordTracker};

/// Maximum plaintext bytes per TLS record.
const RECORD_BYTES: usize = 16 * 1024;

/// Maximum records without application data per window; one more ends the connection. A key update is 27 bytes but
/// costs the shard as much as 30 kB of rows, and legitimate peers send one every few hours.
const MAX_EMPTY_RECORDS: u32 = 64;
const EMPTY_RECORD_WINDOW: Duration = Duration::from_secs(1);

/// The fraction 1/N of a TLS key's usage limit is reserved for records sent before the WebSocket upgrade and while
/// closing.
const KEY_USAGE_MARGIN_DIVISOR: u64 = 16;

/// The rustls session of one connection, used by its shard to encrypt and decrypt.
pub struct RustlsRecordLayer {
    connection: Box<ServerConnection>,
    records: TlsRecordTracker,
    /// Rate limit on TLS records without application data: the start of the current window, and the number received in
    /// it.
    empty_records: Option<(Instant, u32)>,
    /// Number of TLS records that may still be sent before the session keys near their usage limit and the connection
    /// must be closed.
    records_left: u64,
}

impl RustlsRecordLayer {
    /// Wraps an established session.
    #[must_use]
    pub(crate) fn new(EstablishedTlsSession { mut connection, records }: EstablishedTlsSession) -> Self {
        // Disable rustls's buffer limit: output is drained immediately into the shard's bounded buffers.
        connection.set_buffer_limit(None);
        // Only TLS 1.2 needs a limit on records sent: rustls closes such a connection after 2^24 AES-GCM records,
        // whereas in TLS 1.3 it renews the keys automatically.
        let limit = match connection.negotiated_cipher_suite() {
            Some(SupportedCipherSuite::Tls12(suite)) => suite.common.confidentiality_limit,
            _ => u64::MAX,
        };
        Self { connection, records, empty_records: None, records_left: limit - limit / KEY_USAGE_MARGIN_DIVISOR }
    }

    /// Wraps an established session as a userspace TLS mode for a shard.
    #[must_use]
    pub fn tls_mode(session: EstablishedTlsSession) -> TlsMode {
        TlsMode::Userspace(Box::new(Self::new(session)))
    }

    /// Decrypts one record or part of one; see [`TlsRecordLayer::decrypt`].
    fn decrypt_record(
        &mut self,
        mut bytes: &[u8],
        plaintext: &mut Vec<u8>,
        ciphertext: &mut Vec<u8>,
    ) -> io::Result<bool> {
        let mut closed = false;
        loop {
            if !bytes.is_empty() {
                self.connection.read_tls(&mut bytes)?;
            }
            let state = self.connection.process_new_packets();
            // Collect rustls's output before returning a decryption error, so that the peer receives the TLS alert for
            // it.
            self.drain_output(ciphertext)?;
            let state = state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            let ready = state.plaintext_bytes_to_read();
            if ready > 0 {
                let begin = plaintext.len();
                plaintext.resize(begin + ready, 0);
                self.connection.reader().read_exact(&mut plaintext[begin..])?;
            }
            closed |= state.peer_has_closed();
            if bytes.is_empty() || closed {
                return Ok(closed);
            }
        }
    }

    fn count_empty_record(&mut self, now: Instant) -> io::Result<()> {
        let (since, count) =
            self.empty_records.filter(|(since, _)| now < *since + EMPTY_RECORD_WINDOW).unwrap_or((now, 0));
        self.empty_records = Some((since, count + 1));
        if count < MAX_EMPTY_RECORDS {
            Ok(())
        } else {
            Err(io::Error::other("too many TLS records without application data"))
        }
    }

    fn drain_output(&mut self, ciphertext: &mut Vec<u8>) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(ciphertext)?;
        }
        Ok(())
    }
}

impl TlsRecordLayer for RustlsRecordLayer {
    fn encrypt(&mut self, plaintext: &[u8], ciphertext: &mut Vec<u8>) -> io::Result<()> {
        // Encrypt one record at a time. rustls allocates a buffer per record, which is then reused while still in the
        // CPU cache.
        for chunk in plaintext.chunks(RECORD_BYTES) {
            self.connection.writer().write_all(chunk)?;
            self.drain_output(ciphertext)?;
            self.records_left = self.records_left.saturating_sub(1);
        }
        Ok(())
    }

    fn is_exhausted(&self) -> bool {
        self.records_left == 0
    }

    fn decrypt(&mut self, mut bytes: &[u8], plaintext: &mut Vec<u8>, ciphertext: &mut Vec<u8>) -> io::Result<bool> {
        while !bytes.is_empty() {
            let (record, before) = (self.records.take_record(&mut bytes), plaintext.len());
            if self.decrypt_record(record, plaintext, ciphertext)? {
                return Ok(true);
            }
            if self.records.is_at_boundary() && plaintext.len() == before {
                self.count_empty_record(Instant::now())?;
            }
        }
        Ok(false)
    }

    fn close_notify(&mut self, ciphertext: &mut Vec<u8>) {
        self.connection.send_close_notify();
        // Ignore the result: the TLS alert is written to a `Vec`, which cannot fail.
        let _ = self.drain_output(ciphertext);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, Tls12CipherSuite};

    use super::*;

    fn connected() -> (ClientConnection, RustlsRecordLayer) {
        connected_with(streamcast_sys::crypto_provider())
    }

    fn connected_with(provider: CryptoProvider) -> (ClientConnection, RustlsRecordLayer) {
        let provider = Arc::new(provider);
        let cert = CertificateDer::from_pem_slice(include_bytes!("../../../../tests/fixtures/tls/cert.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_slice(include_bytes!("../../../../tests/fixtures/tls/key.pem")).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(cert.clone()).unwrap();
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert], key)
            .unwrap();
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut server = ServerConnection::new(Arc::new(server)).unwrap();
        let mut client = ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap()).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let (mut up, mut down) = (Vec::new(), Vec::new());
            while client.wants_write() {
                client.write_tls(&mut up).unwrap();
            }
            let mut up = up.as_slice();
            while !up.is_empty() {
                server.read_tls(&mut up).unwrap();
                server.process_new_packets().unwrap();
            }
            while server.wants_write() {
                server.write_tls(&mut down).unwrap();
            }
            feed(&mut client, &down);
        }
        (
            client,
            RustlsRecordLayer::new(EstablishedTlsSession {
                connection: Box::new(server),
                records: TlsRecordTracker::default(),
            }),
        )
    }

    fn feed(client: &mut ClientConnection, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            client.process_new_packets().unwrap();
        }
    }

    #[test]
    fn data_round_trips_for_any_chunking() {
        let (mut client, mut record) = connected();
        let payload: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        let mut ciphertext = Vec::new();
        record.encrypt(&payload, &mut ciphertext).unwrap();
        let mut received = Vec::new();
        for bytes in ciphertext.chunks(10_000) {
            feed(&mut client, bytes);
            let _ = client.reader().read_to_end(&mut received);
        }
        assert_eq!(received, payload);
        let mut up = Vec::new();
        client.writer().write_all(&payload[..50_000]).unwrap();
        client.write_tls(&mut up).unwrap();
        let (mut plaintext, mut answer) = (Vec::new(), Vec::new());
        for bytes in up.chunks(7_001) {
            assert!(!record.decrypt(bytes, &mut plaintext, &mut answer).unwrap());
        }
        assert_eq!(plaintext, payload[..50_000]);
    }

    #[test]
    fn tls12_keys_are_exhausted_with_margin_for_close() {
        let mut provider = streamcast_sys::crypto_provider();
        let short_lived = provider.cipher_suites.iter().filter_map(|suite| {
            let SupportedCipherSuite::Tls12(suite) = *suite else { return None };
            let common = CipherSuiteCommon { confidentiality_limit: 160, ..suite.common };
            Some(SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite { common, ..*suite }))))
        });
        provider.cipher_suites = short_lived.collect();
        let (mut client, mut record) = connected_with(provider);
        let mut is_received = |record: &mut RustlsRecordLayer| {
            let mut ciphertext = Vec::new();
            let _ = record.encrypt(b"x", &mut ciphertext);
            feed(&mut client, &ciphertext);
            client.reader().read(&mut [0; 8]).is_ok_and(|count| count == 1)
        };
        assert!((0..150).all(|_| !record.is_exhausted() && is_received(&mut record)));
        assert!(record.is_exhausted() && is_received(&mut record));
        assert!(!(0..10).all(|_| is_received(&mut record)), "rustls keeps encrypting beyond the limit");
    }

    #[test]
    fn close_notify_is_reported_and_garbage_is_rejected() {
        let (mut client, mut record) = connected();
        client.send_close_notify();
        let mut up = Vec::new();
        client.write_tls(&mut up).unwrap();
        let (mut plaintext, mut ciphertext) = (Vec::new(), Vec::new());
        assert!(record.decrypt(&up, &mut plaintext, &mut ciphertext).unwrap());
        record.close_notify(&mut ciphertext);
        feed(&mut client, &ciphertext);
        assert_eq!(client.reader().read(&mut [0; 8]).unwrap(), 0);
        let (_, mut record) = connected();
        assert!(
            record
                .decrypt(
                    &[23, 3, 3, 0, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20],
                    &mut plaintext,
                    &mut ciphertext
                )
                .is_err()
        );
    }

    #[test]
    fn key_updates_are_rate_limited() {
        let (mut client, mut record) = connected();
        let mut changes = |times: u32| {
            let mut up = Vec::new();
            for _ in 0..times {
                client.refresh_traffic_keys().unwrap();
                client.writer().write_all(b"x").unwrap();
                while client.wants_write() {
                    client.write_tls(&mut up).unwrap();
                }
            }
            up
        };
        let (few, more, flood) = (changes(MAX_EMPTY_RECORDS), changes(1), changes(20 * MAX_EMPTY_RECORDS));
        let (mut plaintext, mut ciphertext) = (Vec::new(), Vec::new());
        assert!(!record.decrypt(&few, &mut plaintext, &mut ciphertext).unwrap());
        record.empty_records = record.empty_records.map(|(since, count)| (since - EMPTY_RECORD_WINDOW, count));
        assert!(!record.decrypt(&more, &mut plaintext, &mut ciphertext).unwrap());
        assert_eq!(plaintext.len(), MAX_EMPTY_RECORDS as usize + 1);
        assert!(
            record
                .decrypt(&flood, &mut plaintext, &mut ciphertext)
                .unwrap_err()
                .to_string()
                .contains("without application data")
        );
    }
}
