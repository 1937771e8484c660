//! The record layer of a connection whose handshake is over.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use rustls::{ServerConnection, SupportedCipherSuite};
use streamcast_shards::{Cipher, Encryption};

use super::{Handshaken, RecordEdge};

/// What a record says at most.
const RECORD_BYTES: usize = 16 * 1024;

/// Records that say nothing which a peer may send in a while; one more ends its connection. New keys are such records: 27 bytes
/// that take the shard as long as 30 kB of rows do, and an honest peer needs them once in hours.
const MAX_SILENT_RECORDS: u32 = 64;
const SILENT_RECORDS_IN: Duration = Duration::from_secs(1);

/// One part in so many of the records that keys are good for is kept for those before the upgrade, and for those up to the close.
const KEPT_SHARE: u64 = 16;

/// A connection's keys, for the shard that has its socket.
pub struct Record {
    keys: Box<ServerConnection>,
    edge: RecordEdge,
    /// Since when records that say nothing are counted, and how many there were.
    silent: Option<(Instant, u32)>,
    /// Records until its keys count as used up.
    records_left: u64,
}

impl Record {
    /// Takes over after the handshake.
    #[must_use]
    pub fn new(Handshaken { mut keys, edge }: Handshaken) -> Self {
        // What is sealed leaves at once into the shard's buffers, which have bounds of their own.
        keys.set_buffer_limit(None);
        // At their limit rustls gets new keys in TLS 1.3. In 1.2 it ends the connection, with AES-GCM after 2^24 records.
        let limit = match keys.negotiated_cipher_suite() {
            Some(SupportedCipherSuite::Tls12(suite)) => suite.common.confidentiality_limit,
            _ => u64::MAX,
        };
        Self { keys, edge, silent: None, records_left: limit - limit / KEPT_SHARE }
    }

    /// The same for a shard.
    #[must_use]
    pub fn encryption(handshaken: Handshaken) -> Encryption {
        Encryption::Shard(Box::new(Self::new(handshaken)))
    }

    /// Opens a record or a part of one, as [`Cipher::open`] does.
    fn open_one(&mut self, mut bytes: &[u8], plain: &mut Vec<u8>, sealed: &mut Vec<u8>) -> io::Result<bool> {
        let mut closed = false;
        loop {
            if !bytes.is_empty() {
                self.keys.read_tls(&mut bytes)?;
            }
            let state = self.keys.process_new_packets();
            // An alert about what was wrong is on its way then.
            self.take_sealed(sealed)?;
            let state = state.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            let ready = state.plaintext_bytes_to_read();
            if ready > 0 {
                let begin = plain.len();
                plain.resize(begin + ready, 0);
                self.keys.reader().read_exact(&mut plain[begin..])?;
            }
            closed |= state.peer_has_closed();
            if bytes.is_empty() || closed {
                return Ok(closed);
            }
        }
    }

    fn count_silent(&mut self, now: Instant) -> io::Result<()> {
        let (since, count) = self.silent.filter(|(since, _)| now < *since + SILENT_RECORDS_IN).unwrap_or((now, 0));
        self.silent = Some((since, count + 1));
        if count < MAX_SILENT_RECORDS { Ok(()) } else { Err(io::Error::other("too many records that say nothing")) }
    }

    fn take_sealed(&mut self, sealed: &mut Vec<u8>) -> io::Result<()> {
        while self.keys.wants_write() {
            self.keys.write_tls(sealed)?;
        }
        Ok(())
    }
}

impl Cipher for Record {
    fn seal(&mut self, plain: &[u8], sealed: &mut Vec<u8>) -> io::Result<()> {
        // A record at a time: rustls makes each in memory of its own, which is the same and in the cache that way.
        for piece in plain.chunks(RECORD_BYTES) {
            self.keys.writer().write_all(piece)?;
            self.take_sealed(sealed)?;
            self.records_left = self.records_left.saturating_sub(1);
        }
        Ok(())
    }

    fn is_used_up(&self) -> bool {
        self.records_left == 0
    }

    fn open(&mut self, mut bytes: &[u8], plain: &mut Vec<u8>, sealed: &mut Vec<u8>) -> io::Result<bool> {
        while !bytes.is_empty() {
            let (record, before) = (self.edge.take_record(&mut bytes), plain.len());
            if self.open_one(record, plain, sealed)? {
                return Ok(true);
            }
            if self.edge.is_whole() && plain.len() == before {
                self.count_silent(Instant::now())?;
            }
        }
        Ok(false)
    }

    fn finish(&mut self, sealed: &mut Vec<u8>) {
        self.keys.send_close_notify();
        // Into memory: it cannot fail.
        let _ = self.take_sealed(sealed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::{CipherSuiteCommon, CryptoProvider, ring};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, Tls12CipherSuite};

    use super::*;

    fn connected() -> (ClientConnection, Record) {
        connected_with(ring::default_provider())
    }

    fn connected_with(provider: CryptoProvider) -> (ClientConnection, Record) {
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
        (client, Record::new(Handshaken { keys: Box::new(server), edge: RecordEdge::default() }))
    }

    fn feed(client: &mut ClientConnection, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            client.process_new_packets().unwrap();
        }
    }

    #[test]
    fn what_is_sealed_is_opened_however_it_is_cut() {
        let (mut client, mut record) = connected();
        let said: Vec<u8> = (0..200_000u32).map(|number| number as u8).collect();
        let mut sealed = Vec::new();
        record.seal(&said, &mut sealed).unwrap();
        let mut heard = Vec::new();
        for bytes in sealed.chunks(10_000) {
            feed(&mut client, bytes);
            let _ = client.reader().read_to_end(&mut heard);
        }
        assert_eq!(heard, said);
        let mut up = Vec::new();
        client.writer().write_all(&said[..50_000]).unwrap();
        client.write_tls(&mut up).unwrap();
        let (mut plain, mut answer) = (Vec::new(), Vec::new());
        for bytes in up.chunks(7_001) {
            assert!(!record.open(bytes, &mut plain, &mut answer).unwrap());
        }
        assert_eq!(plain, said[..50_000]);
    }

    #[test]
    fn keys_that_cannot_be_renewed_are_used_up_while_a_close_can_still_be_said() {
        let mut provider = ring::default_provider();
        let short_lived = provider.cipher_suites.iter().filter_map(|suite| {
            let SupportedCipherSuite::Tls12(suite) = *suite else { return None };
            let common = CipherSuiteCommon { confidentiality_limit: 160, ..suite.common };
            Some(SupportedCipherSuite::Tls12(Box::leak(Box::new(Tls12CipherSuite { common, ..*suite }))))
        });
        provider.cipher_suites = short_lived.collect();
        let (mut client, mut record) = connected_with(provider);
        let mut is_heard = |record: &mut Record| {
            let mut sealed = Vec::new();
            let _ = record.seal(b"x", &mut sealed);
            feed(&mut client, &sealed);
            client.reader().read(&mut [0; 8]).is_ok_and(|count| count == 1)
        };
        assert!((0..150).all(|_| !record.is_used_up() && is_heard(&mut record)));
        assert!(record.is_used_up() && is_heard(&mut record));
        assert!(!(0..10).all(|_| is_heard(&mut record)), "rustls goes on beyond the limit");
    }

    #[test]
    fn the_end_is_told_and_rubbish_is_an_error() {
        let (mut client, mut record) = connected();
        client.send_close_notify();
        let mut up = Vec::new();
        client.write_tls(&mut up).unwrap();
        let (mut plain, mut sealed) = (Vec::new(), Vec::new());
        assert!(record.open(&up, &mut plain, &mut sealed).unwrap());
        record.finish(&mut sealed);
        feed(&mut client, &sealed);
        assert_eq!(client.reader().read(&mut [0; 8]).unwrap(), 0);
        let (_, mut record) = connected();
        assert!(
            record
                .open(
                    &[23, 3, 3, 0, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20],
                    &mut plain,
                    &mut sealed
                )
                .is_err()
        );
    }

    #[test]
    fn new_keys_are_taken_now_and_then_but_not_in_floods() {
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
        let (few, more, flood) = (changes(MAX_SILENT_RECORDS), changes(1), changes(20 * MAX_SILENT_RECORDS));
        let (mut plain, mut sealed) = (Vec::new(), Vec::new());
        assert!(!record.open(&few, &mut plain, &mut sealed).unwrap());
        record.silent = record.silent.map(|(since, count)| (since - SILENT_RECORDS_IN, count));
        assert!(!record.open(&more, &mut plain, &mut sealed).unwrap());
        assert_eq!(plain.len(), MAX_SILENT_RECORDS as usize + 1);
        assert!(record.open(&flood, &mut plain, &mut sealed).unwrap_err().to_string().contains("say nothing"));
    }
}
