//! Tests of kTLS offload and its fallback to userspace TLS.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};

use super::*;

const SUITES: [CipherSuite; 6] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS13_AES_256_GCM_SHA384,
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// Returns a `KernelTls` that assumes support for every version and cipher.
fn assume_all_supported() -> KernelTls {
    let versions = [ProtocolVersion::TLSv1_3, ProtocolVersion::TLSv1_2];
    let supported = versions.into_iter().flat_map(|version| CIPHERS.map(|(cipher, _)| (version, cipher))).collect();
    KernelTls { supported, failed: AtomicBool::new(false) }
}

struct TlsConnectionPair {
    client: (ClientConnection, TcpStream),
    server: (Box<ServerConnection>, TcpStream),
}

/// Returns a loopback TLS connection that has exchanged data in both directions.
fn connected(suite: CipherSuite) -> TlsConnectionPair {
    let mut provider = streamcast_sys::crypto_provider();
    provider.cipher_suites.retain(|supported| supported.suite() == suite);
    let provider = Arc::new(provider);
    let version =
        if provider.cipher_suites[0].tls13().is_some() { &rustls::version::TLS13 } else { &rustls::version::TLS12 };
    let cert = CertificateDer::from_pem_slice(include_bytes!("../../../../../tests/fixtures/tls/cert.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("../../../../../tests/fixtures/tls/key.pem")).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(cert.clone()).unwrap();
    let builder =
        ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[version]).unwrap();
    let mut server = builder.with_no_client_auth().with_single_cert(vec![cert], key).unwrap();
    server.enable_secret_extraction = true;
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
    let client = builder.with_root_certificates(roots).with_no_client_auth();
    let mut server = Box::new(ServerConnection::new(Arc::new(server)).unwrap());
    let mut client = ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap()).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut theirs = listener.accept().unwrap().0;
    for socket in [&ours, &theirs] {
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    }
    let other = std::thread::spawn(move || {
        while server.is_handshaking() {
            server.complete_io(&mut theirs).unwrap();
        }
        let mut request = [0; 3];
        rustls::Stream::new(&mut *server, &mut theirs).read_exact(&mut request).unwrap();
        assert_eq!(&request, b"GET");
        rustls::Stream::new(&mut *server, &mut theirs).write_all(b"101").unwrap();
        while server.wants_write() {
            server.complete_io(&mut theirs).unwrap();
        }
        (server, theirs)
    });
    let mut stream = rustls::Stream::new(&mut client, &mut ours);
    stream.write_all(b"GET").unwrap();
    let mut response = [0; 3];
    stream.read_exact(&mut response).unwrap();
    TlsConnectionPair { client: (client, ours), server: other.join().unwrap() }
}

/// Test payload that spans several TLS records.
fn payload() -> Vec<u8> {
    (0..100_000u32).map(|number| (number % 251) as u8).collect()
}

/// Exercises kTLS with every version and cipher if the kernel supports it, and the userspace fallback otherwise.
#[test]
fn offloaded_session_round_trips_for_every_suite() {
    let probed = KernelTls::probe();
    let kernel = assume_all_supported();
    for suite in SUITES {
        let TlsConnectionPair { client: (mut client, mut ours), server: (connection, mut socket) } = connected(suite);
        let version = connection.protocol_version().unwrap();
        let mode = kernel
            .offload(&socket, EstablishedTlsSession { connection, records: TlsRecordTracker::default() })
            .unwrap();
        match (&probed, mode) {
            (Ok(probed), TlsMode::Kernel { blocks }) => {
                let found = cipher(suite).unwrap();
                assert!(probed.supported.contains(&(version, found)));
                let endless = found == TLS_CIPHER_CHACHA20_POLY1305;
                assert!(if endless { blocks == u64::MAX } else { blocks > AES_BLOCKS / 2 && blocks < AES_BLOCKS });
                let sender = std::thread::spawn(move || {
                    socket.write_all(&payload()).unwrap();
                    let mut received = vec![0; payload().len()];
                    socket.read_exact(&mut received).unwrap();
                    assert_eq!(received, payload());
                });
                let mut stream = rustls::Stream::new(&mut client, &mut ours);
                let mut received = vec![0; payload().len()];
                stream.read_exact(&mut received).unwrap();
                assert_eq!(received, payload());
                stream.write_all(&payload()).unwrap();
                stream.flush().unwrap();
                sender.join().unwrap();
            }
            (Err(KernelTlsError::Missing), TlsMode::Userspace(mut record)) => {
                let mut sealed = Vec::new();
                record.encrypt(&payload(), &mut sealed).unwrap();
                let sender = std::thread::spawn(move || socket.write_all(&sealed).unwrap());
                let mut received = vec![0; payload().len()];
                rustls::Stream::new(&mut client, &mut ours).read_exact(&mut received).unwrap();
                assert_eq!(received, payload());
                sender.join().unwrap();
            }
            (probed, _) => {
                panic!("{suite:?}: {}", probed.as_ref().map_or_else(ToString::to_string, ToString::to_string))
            }
        }
    }
}

#[test]
fn falls_back_to_userspace_when_offload_is_unsafe() {
    let suite = CipherSuite::TLS13_AES_128_GCM_SHA256;
    let unknown = KernelTls { supported: Vec::new(), ..assume_all_supported() };
    let failed = KernelTls { failed: AtomicBool::new(true), ..assume_all_supported() };
    let queue_output = |connection: &mut ServerConnection| connection.writer().write_all(b"more").unwrap();
    for (kernel, at_edge, more) in [
        (&assume_all_supported(), false, false),
        (&assume_all_supported(), true, true),
        (&unknown, true, false),
        (&failed, true, false),
    ] {
        let TlsConnectionPair { server: (mut connection, socket), .. } = connected(suite);
        if more {
            queue_output(&mut connection);
        }
        let mut records = TlsRecordTracker::default();
        records.advance(if at_edge { &[] } else { &[23] });
        let mode = kernel.offload(&socket, EstablishedTlsSession { connection, records }).unwrap();
        assert!(matches!(mode, TlsMode::Userspace(_)), "{at_edge} {more}");
    }
}

#[test]
fn display_lists_supported_ciphers() {
    let supported = assume_all_supported().to_string();
    assert!(
        supported.starts_with("TLS 1.3 AES-128-GCM, TLS 1.3 AES-256-GCM, ")
            && supported.ends_with("TLS 1.2 ChaCha20-Poly1305")
    );
}
