//! Measures the cost of sending the same bytes to many connections in plaintext, with userspace TLS (rustls, as a shard
//! does) and with kTLS.
//!
//! Prints the sender thread's CPU time (user and system) per send. Each round sends once to every socket. The cipher is
//! AES-128-GCM. Readers discard their input and run on another core if there is one. The kTLS case is skipped if the
//! kernel lacks it.
//!
//! Run with `cargo bench -p streamcast-shards --bench records [-- SOCKETS ROUNDS]`.

#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and joins its threads"
)]

use std::io::{self, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{CipherSuite, ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use sockets::{drain, init_bench, socket_pairs, thread_cpu_ns};
use spread::{PERCENTILE_HEADERS, format_percentiles};
use streamcast_shards::{BatchedSocketSender, MAX_BATCH_SENDS, SendOutcome};

#[path = "common/sockets.rs"]
mod sockets;
#[path = "common/spread.rs"]
mod spread;

const PAYLOADS: [(&str, usize); 5] =
    [("1 frame", 120), ("8 frames", 960), ("35 frames", 4_200), ("100 frames", 12_000), ("64 KiB", 65_536)];

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/tls");

/// Performs an in-memory TLS handshake and returns the server side.
fn complete_handshake(server: &Arc<ServerConfig>, client: &Arc<ClientConfig>) -> ServerConnection {
    let mut server = ServerConnection::new(Arc::clone(server)).expect("a server");
    let name = "localhost".try_into().expect("a name");
    let mut client = ClientConnection::new(Arc::clone(client), name).expect("a client");
    while client.is_handshaking() || server.is_handshaking() || server.wants_write() {
        let (mut up, mut down) = (Vec::new(), Vec::new());
        client.write_tls(&mut up).expect("memory");
        if !up.is_empty() {
            server.read_tls(&mut up.as_slice()).expect("memory");
            server.process_new_packets().expect("a handshake");
        }
        while server.wants_write() {
            server.write_tls(&mut down).expect("memory");
        }
        let mut down = down.as_slice();
        while !down.is_empty() {
            client.read_tls(&mut down).expect("memory");
            client.process_new_packets().expect("a handshake");
        }
    }
    server.set_buffer_limit(None);
    server
}

fn configs() -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    let mut provider = streamcast_sys::crypto_provider();
    provider.cipher_suites.retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
    let provider = Arc::new(provider);
    let cert = CertificateDer::from_pem_file(format!("{FILES}/cert.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(format!("{FILES}/key.pem")).expect("a key");
    let mut roots = RootCertStore::empty();
    roots.add(cert.clone()).expect("a root");
    let versions = &[&rustls::version::TLS13];
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
    let server = server.expect("a version").with_no_client_auth().with_single_cert(vec![cert], key).expect("a pair");
    let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
    let client = client.expect("a version").with_root_certificates(roots).with_no_client_auth();
    (Arc::new(server), Arc::new(client))
}

/// Enables kTLS transmit with an all-zero key; the readers never decrypt.
fn enable_ktls(socket: &TcpStream) -> io::Result<()> {
    // SAFETY: the struct contains only integers, so all-zero is a valid value.
    let mut keys: libc::tls12_crypto_info_aes_gcm_128 = unsafe { std::mem::zeroed() };
    keys.info.version = libc::TLS_1_3_VERSION;
    keys.info.cipher_type = libc::TLS_CIPHER_AES_GCM_128;
    let length = size_of_val(&keys) as libc::socklen_t;
    let fd = socket.as_raw_fd();
    // SAFETY: each option pointer is valid for the length passed with it.
    let done = unsafe {
        libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_ULP, c"tls".as_ptr().cast(), 3) == 0
            && libc::setsockopt(fd, libc::SOL_TLS, libc::TLS_TX, (&raw const keys).cast(), length) == 0
    };
    if done { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends to every socket in the batch, retrying short writes.
fn send(sender: &mut BatchedSocketSender, batch: &[(&TcpStream, &[u8])]) {
    let mut taken = [0; MAX_BATCH_SENDS];
    loop {
        let mut more = false;
        for (index, (writer, bytes)) in
            batch.iter().enumerate().filter(|(index, (_, bytes))| taken[*index] < bytes.len())
        {
            more = true;
            // SAFETY: the buffer outlives the `submit` call below.
            unsafe { sender.push(writer.as_raw_fd(), &bytes[taken[index]..], index as u64) };
        }
        if !more {
            return;
        }
        let mut full = false;
        let done = sender.submit(|index, sent| match sent {
            SendOutcome::Bytes(bytes) => taken[index as usize] += bytes,
            SendOutcome::Full => full = true,
            SendOutcome::Failed(error) => panic!("{}", io::Error::from_raw_os_error(error)),
        });
        done.expect("a submission");
        if full {
            std::thread::yield_now();
        }
    }
}

fn send_plaintext(sender: &mut BatchedSocketSender, writers: &[TcpStream], bytes: &[u8]) {
    for writers in writers.chunks(MAX_BATCH_SENDS) {
        let batch: Vec<_> = writers.iter().map(|writer| (writer, bytes)).collect();
        send(sender, &batch);
    }
}

fn send_encrypted(
    sender: &mut BatchedSocketSender,
    writers: &[TcpStream],
    connections: &mut [ServerConnection],
    bytes: &[u8],
    batch_bytes: &mut Vec<u8>,
) {
    // Limit the batch to what fits in the CPU cache, as shards do.
    let at_once = (192 * 1024 / bytes.len()).clamp(1, MAX_BATCH_SENDS);
    for (writers, connections) in writers.chunks(at_once).zip(connections.chunks_mut(at_once)) {
        batch_bytes.clear();
        let mut ends = vec![0];
        for connection in connections {
            connection.writer().write_all(bytes).expect("memory");
            while connection.wants_write() {
                connection.write_tls(batch_bytes).expect("memory");
            }
            ends.push(batch_bytes.len());
        }
        let parts = ends.windows(2).map(|ends| &batch_bytes[ends[0]..ends[1]]);
        let batch: Vec<_> = writers.iter().zip(parts).collect();
        send(sender, &batch);
    }
}

fn main() {
    let (sockets, rounds, _, reading) = init_bench(100);
    let (server, client) = configs();
    let mut columns = Vec::new();
    for (mode, label) in ["clear", "shard", "kernel"].into_iter().enumerate() {
        let (writers, readers) = socket_pairs(sockets);
        if mode == 2
            && let Some(error) = writers.iter().find_map(|writer| enable_ktls(writer).err())
        {
            println!("skipping kTLS: {error}");
            continue;
        }
        let mut connections: Vec<_> = writers
            .iter()
            .take(if mode == 1 { sockets } else { 0 })
            .map(|_| complete_handshake(&server, &client))
            .collect();
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = Arc::clone(&stop);
        let thread = std::thread::spawn(move || drain(readers, reading, &stop_flag));
        let mut sender = BatchedSocketSender::new().expect("a ring");
        let mut batch_bytes = Vec::new();
        let results = PAYLOADS.map(|(_, length)| {
            let bytes = vec![b'x'; length];
            let mut took = Vec::new();
            for _ in 0..rounds + rounds / 10 {
                let before = thread_cpu_ns();
                match mode {
                    1 => send_encrypted(&mut sender, &writers, &mut connections, &bytes, &mut batch_bytes),
                    _ => send_plaintext(&mut sender, &writers, &bytes),
                }
                took.push((thread_cpu_ns() - before) as f64 / sockets as f64);
            }
            // Discard the warm-up rounds.
            format_percentiles(took.split_off(rounds / 10))
        });
        columns.push((label, results));
        stop.store(true, Ordering::Relaxed);
        thread.join().expect("the readers");
    }
    println!("{:<12} {:<12}{PERCENTILE_HEADERS}", "payload", "method");
    for (index, (name, _)) in PAYLOADS.iter().enumerate() {
        for (mode, results) in &columns {
            println!("{name:<12} {mode:<12}{}", results[index]);
        }
    }
}
