//! Kernel TLS (kTLS) offload: installs the session keys on the socket after the handshake, so that the shard reads and
//! writes plaintext.

use std::io;
use std::mem::size_of_val;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use libc::{TLS_CIPHER_AES_GCM_128, TLS_CIPHER_AES_GCM_256, TLS_CIPHER_CHACHA20_POLY1305, TLS_RX, TLS_TX};
use rustls::{CipherSuite, ProtocolVersion, ServerConnection};
use streamcast_shards::TlsMode;

use super::TlsRecordTracker;
use super::crypto_info::KtlsCryptoInfo;
use super::record_layer::RustlsRecordLayer;

/// AES-GCM usage limit per key in 16-byte blocks, counting one extra per record: the 2^24.5 full records of RFC 8446
/// section 5.5, rounded down. kTLS cannot rekey before Linux 6.14, so the connection is closed at the limit.
const AES_BLOCKS: u64 = 1 << 34;
/// Number of 16-byte AES blocks that one full-size TLS record counts against the key usage limit.
const RECORD_BLOCKS: u64 = 16 * 1024 / 16 + 1;

const CIPHERS: [(u16, usize); 3] =
    [(TLS_CIPHER_AES_GCM_128, 16), (TLS_CIPHER_AES_GCM_256, 32), (TLS_CIPHER_CHACHA20_POLY1305, 32)];

/// Reason why kTLS is unavailable.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum KernelTlsError {
    /// Error: kTLS is unavailable because the `tls` kernel module is missing, or this process cannot load it.
    #[error("kernel TLS is not available")]
    #[diagnostic(code(ktls_unavailable), help("Run `modprobe tls`. The kernel must be built with CONFIG_TLS."))]
    Missing,
    /// Error: the kernel supports kTLS, but none of the broker's ciphers.
    #[error("kernel TLS supports none of the broker's ciphers")]
    #[diagnostic(code(ktls_no_cipher), help("Run `modprobe gcm` and `modprobe chacha20poly1305`."))]
    NoCipher,
    /// Error: the test for kTLS support, which uses a loopback connection, failed with an unexpected I/O error.
    #[error("cannot probe kernel TLS over 127.0.0.1: {0}")]
    #[diagnostic(code(ktls_probe_failed), help("The probe needs a working IPv4 loopback interface."))]
    Other(#[from] io::Error),
}

/// A TLS connection that has completed both its handshake and the WebSocket upgrade.
pub struct EstablishedTlsSession {
    /// The rustls session, which holds the keys.
    pub connection: Box<ServerConnection>,
    /// Tracks whether the TLS bytes received so far end on a record boundary, which switching to kTLS requires.
    pub records: TlsRecordTracker,
}

/// Offloads TLS sessions to the kernel, for the versions and ciphers that it supports.
pub struct KernelTls {
    supported: Vec<(ProtocolVersion, u16)>,
    /// Set once the kernel has rejected TLS keys of a kind that passed the startup test. Later connections then use
    /// userspace TLS instead of kTLS.
    failed: AtomicBool,
}

impl KernelTls {
    /// Probes every TLS version and cipher over loopback connections.
    ///
    /// # Errors
    /// If the kernel supports none of them.
    pub fn probe() -> Result<Self, KernelTlsError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let mut supported = Vec::new();
        for version in [ProtocolVersion::TLSv1_3, ProtocolVersion::TLSv1_2] {
            for (cipher, key_bytes) in CIPHERS {
                let socket = TcpStream::connect(listener.local_addr()?)?;
                let _peer = listener.accept()?;
                if let Err(error) = enable_ulp(&socket) {
                    return Err(classify_ulp_error(error));
                }
                let Some(info) = KtlsCryptoInfo::from_parts(version, cipher, 0, &[0; 32][..key_bytes], &[0; 12]) else {
                    continue;
                };
                if install_keys(&socket, TLS_TX, &info).and_then(|()| install_keys(&socket, TLS_RX, &info)).is_ok() {
                    supported.push((version, cipher));
                }
            }
        }
        if supported.is_empty() {
            Err(KernelTlsError::NoCipher)
        } else {
            Ok(Self { supported, failed: AtomicBool::new(false) })
        }
    }

    /// Installs a session's keys in the kernel, or falls back to userspace TLS if that is not possible.
    ///
    /// # Errors
    /// If the kernel rejects keys that the probe had found supported. That connection is lost, and later ones use
    /// userspace TLS.
    pub fn offload(&self, socket: &TcpStream, session: EstablishedTlsSession) -> io::Result<TlsMode> {
        let EstablishedTlsSession { connection, records } = &session;
        let suite = connection
            .protocol_version()
            .zip(connection.negotiated_cipher_suite().and_then(|suite| cipher(suite.suite())));
        let supported = suite.filter(|suite| self.supported.contains(suite));
        let Some((version, cipher)) =
            supported.filter(|_| records.is_at_boundary() && !connection.wants_write() && !self.failed.load(Relaxed))
        else {
            return Ok(RustlsRecordLayer::tls_mode(session));
        };
        if enable_ulp(socket).is_err() {
            return Ok(RustlsRecordLayer::tls_mode(session));
        }
        // Extracting the TLS keys for the kernel consumes the rustls session, so a later failure cannot fall back to
        // userspace TLS.
        let installed = session.connection.dangerous_extract_secrets().map_err(io::Error::other).and_then(|secrets| {
            let (sent, tx) = secrets.tx;
            let tx = KtlsCryptoInfo::new(version, sent, &tx).ok_or(io::ErrorKind::Unsupported)?;
            let rx = KtlsCryptoInfo::new(version, secrets.rx.0, &secrets.rx.1).ok_or(io::ErrorKind::Unsupported)?;
            install_keys(socket, TLS_TX, &tx)?;
            install_keys(socket, TLS_RX, &rx)?;
            Ok(sent)
        });
        match installed {
            Ok(_) if cipher == TLS_CIPHER_CHACHA20_POLY1305 => Ok(TlsMode::Kernel { blocks: u64::MAX }),
            Ok(sent) => Ok(TlsMode::Kernel { blocks: AES_BLOCKS.saturating_sub(sent.saturating_mul(RECORD_BLOCKS)) }),
            Err(error) => {
                self.failed.store(true, Relaxed);
                Err(error)
            }
        }
    }
}

impl std::fmt::Display for KernelTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, (version, cipher)) in self.supported.iter().enumerate() {
            let version = if *version == ProtocolVersion::TLSv1_2 { "TLS 1.2" } else { "TLS 1.3" };
            let cipher = match *cipher {
                TLS_CIPHER_AES_GCM_128 => "AES-128-GCM",
                TLS_CIPHER_AES_GCM_256 => "AES-256-GCM",
                _ => "ChaCha20-Poly1305",
            };
            write!(f, "{}{version} {cipher}", if index > 0 { ", " } else { "" })?;
        }
        Ok(())
    }
}

/// Returns the kTLS cipher constant for a cipher suite.
fn cipher(suite: CipherSuite) -> Option<u16> {
    use CipherSuite as Suite;
    match suite {
        Suite::TLS13_AES_128_GCM_SHA256
        | Suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
        | Suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 => Some(TLS_CIPHER_AES_GCM_128),
        Suite::TLS13_AES_256_GCM_SHA384
        | Suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384
        | Suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384 => Some(TLS_CIPHER_AES_GCM_256),
        Suite::TLS13_CHACHA20_POLY1305_SHA256
        | Suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
        | Suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256 => Some(TLS_CIPHER_CHACHA20_POLY1305),
        _ => None,
    }
}

fn classify_ulp_error(error: io::Error) -> KernelTlsError {
    match error.raw_os_error() {
        // Treat all these errors as "kTLS is not available": a sandbox may report the `TCP_ULP` socket option as
        // unknown.
        Some(libc::ENOENT | libc::ENOPROTOOPT | libc::EOPNOTSUPP | libc::EPERM) => KernelTlsError::Missing,
        _ => KernelTlsError::Other(error),
    }
}

/// Attaches the `tls` upper-layer protocol to a connected socket. The socket behaves as before until keys are
/// installed.
fn enable_ulp(socket: &TcpStream) -> io::Result<()> {
    set_socket_option(socket, libc::IPPROTO_TCP, libc::TCP_ULP, b"tls")
}

fn install_keys(socket: &TcpStream, direction: libc::c_int, info: &KtlsCryptoInfo) -> io::Result<()> {
    set_socket_option(socket, libc::SOL_TLS, direction, info.as_bytes())
}

fn set_socket_option(socket: &TcpStream, level: libc::c_int, option: libc::c_int, value: &[u8]) -> io::Result<()> {
    let length = size_of_val(value) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of `value`.
    let done = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), length) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests;
