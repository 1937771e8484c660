//! The TCP or TLS socket underneath a WebSocket connection.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::address::StreamAddress;
use super::error::ClientError;
use super::roots::{self, TrustError};

/// Root certificates for TLS: those of the system, plus an optional CA file. Loaded once, on first use; clones share
/// the result.
#[derive(Debug, Clone, Default)]
pub struct TrustStore(Arc<TrustStoreState>);

#[derive(Debug, Default)]
struct TrustStoreState {
    ca: Option<PathBuf>,
    config: OnceLock<Arc<ClientConfig>>,
}

impl TrustStore {
    /// Creates a trust store that also trusts the certificates in the PEM file `ca`.
    #[must_use]
    pub fn with_ca_file(ca: &Path) -> Self {
        Self(Arc::new(TrustStoreState { ca: Some(ca.to_owned()), config: OnceLock::new() }))
    }

    /// Loads the certificates now rather than on the first connection.
    ///
    /// # Errors
    /// [`TrustError`] if the CA file is unreadable or contains no certificate.
    pub fn load(&self) -> Result<(), TrustError> {
        self.config().map(drop)
    }

    fn config(&self) -> Result<Arc<ClientConfig>, TrustError> {
        if let Some(config) = self.0.config.get() {
            return Ok(Arc::clone(config));
        }
        let mut config = roots::client_config(self.0.ca.as_deref())?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::clone(self.0.config.get_or_init(|| Arc::new(config))))
    }
}

/// A TCP or TLS connection to the broker that records the time of its last read.
pub(super) struct BrokerSocket {
    socket: MaybeTlsStream,
    /// Time of the last successful read, even if it was only part of a message.
    pub last_read: Instant,
}

/// Snapshot of a TCP socket's send progress, from `TCP_INFO`.
#[derive(Clone, Copy, Default)]
pub(super) struct SendProgress {
    /// Total bytes acknowledged by the peer's TCP stack.
    acked_bytes: u64,
    /// Whether more than one segment is unacknowledged, or data is still unsent.
    has_backlog: bool,
}

impl SendProgress {
    /// Returns whether a send backlog has made progress since `before`. Acknowledged bytes alone prove nothing: the
    /// kernel of a hung broker still acknowledges small writes.
    pub(crate) fn is_draining(self, before: Self) -> bool {
        self.acked_bytes > before.acked_bytes && (self.has_backlog || before.has_backlog)
    }
}

enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl BrokerSocket {
    /// Connects to the broker, with a TLS handshake for `wss://`.
    pub(crate) async fn open(address: &StreamAddress, trust: &TrustStore) -> Result<Self, ClientError> {
        let (host, port) = address.host_and_port();
        let at = || if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let unreachable = |source| ClientError::Connect { authority: at(), source };
        let socket = TcpStream::connect((host, port)).await.map_err(unreachable)?;
        socket.set_nodelay(true).map_err(unreachable)?;
        if !address.is_secure() {
            return Ok(Self { socket: MaybeTlsStream::Plain(socket), last_read: Instant::now() });
        }
        let insecure = |reason: String| ClientError::Tls { authority: at(), reason };
        let config = trust.config().map_err(|error| insecure(error.to_string()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| insecure(error.to_string()))?;
        match TlsConnector::from(config).connect(name, socket).await {
            Ok(secured) => Ok(Self { socket: MaybeTlsStream::Tls(Box::new(secured)), last_read: Instant::now() }),
            Err(error) => match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(error) => Err(insecure(describe_tls_error(error))),
                None => Err(ClientError::ConnectionLost(error.to_string())),
            },
        }
    }

    /// Returns the socket's send progress; all zero if `TCP_INFO` is unavailable.
    pub(crate) fn send_progress(&self) -> SendProgress {
        let socket = match &self.socket {
            MaybeTlsStream::Plain(socket) => socket,
            MaybeTlsStream::Tls(socket) => socket.get_ref().0,
        };
        // SAFETY: `tcp_info` consists of integers only, so all-zero bytes are a valid value.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: `info` is valid for writes of `length` bytes, and `length` is valid for reads and writes. A failed
        // call writes nothing.
        unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        SendProgress {
            acked_bytes: info.tcpi_bytes_acked,
            has_backlog: info.tcpi_unacked > 1 || info.tcpi_notsent_bytes > 0,
        }
    }
}

/// Describes a TLS handshake error, with specific texts for common misconfigurations.
fn describe_tls_error(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => {
            "nobody that this host trusts has signed the broker's certificate; name its authority with --ca FILE"
                .to_owned()
        }
        rustls::Error::InvalidMessage(_) => "the other side does not speak TLS; try ws:// or http://".to_owned(),
        // `openssl req -x509` marks a certificate as a CA by default.
        rustls::Error::InvalidCertificate(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "the broker's certificate is marked as an authority's (CA:TRUE), and a server needs one of its own: make it \
             with -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:HOST"
                .to_owned()
        }
        // A different certificate with the same subject is trusted, such as Debian's for `localhost`.
        rustls::Error::InvalidCertificate(
            rustls::CertificateError::BadSignature
            | rustls::CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => "the broker's certificate is not signed by the authority of that name which this host trusts; name its own \
              with --ca FILE"
            .to_owned(),
        other => other.to_string(),
    }
}

impl AsyncRead for BrokerSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = match &mut this.socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_read(cx, buf),
        };
        read.map_ok(|()| this.last_read = Instant::now())
    }
}

/// Treats a write to a disconnected peer as successful, returning `fallback`. The read side reports the disconnect
/// after delivering the replies and close frame already received, which a write error would discard.
fn ignore_disconnect<T>(written: io::Result<T>, fallback: T) -> io::Result<T> {
    match written {
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => {
            Ok(fallback)
        }
        written => written,
    }
}

impl AsyncWrite for BrokerSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = match &mut self.get_mut().socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_write(cx, buf),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_write(cx, buf),
        };
        written.map(|written| ignore_disconnect(written, buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = match &mut self.get_mut().socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_flush(cx),
        };
        flushed.map(|flushed| ignore_disconnect(flushed, ()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_shutdown(cx),
        }
    }
}
