//! The bytes below a client: a socket in clear, or one under TLS.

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

use super::address::Address;
use super::error::ClientError;
use super::roots::{self, TrustError};

/// Whose certificates are taken for good: those the system trusts, and those of a file besides. Read when it is first
/// needed, and once. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub struct Trust(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    ca: Option<PathBuf>,
    config: OnceLock<Arc<ClientConfig>>,
}

impl Trust {
    /// Trusts the certificates of a PEM file as well.
    #[must_use]
    pub fn with_file(ca: &Path) -> Self {
        Self(Arc::new(Inner { ca: Some(ca.to_owned()), config: OnceLock::new() }))
    }

    /// Reads the certificates now instead of at the first connection.
    ///
    /// # Errors
    /// When the file cannot be read, or has no certificate.
    pub fn read(&self) -> Result<(), TrustError> {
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

/// A connected socket.
pub(super) struct Transport {
    socket: Socket,
    /// When bytes came last, be they a part of a long message.
    pub heard: Instant,
}

/// What has become of the bytes that were written.
#[derive(Clone, Copy, Default)]
pub(super) struct Upload {
    /// Those that the broker's host has said it has.
    taken_bytes: u64,
    /// Whether more than a packet is still on its way.
    has_queue: bool,
}

impl Upload {
    /// Whether bytes have waited for the line since `before`, and got on. The host of a broker that stands still takes
    /// a trickle as well, but at once.
    pub fn is_under_way(self, before: Self) -> bool {
        self.taken_bytes > before.taken_bytes && (self.has_queue || before.has_queue)
    }
}

enum Socket {
    Clear(TcpStream),
    Secured(Box<TlsStream<TcpStream>>),
}

impl Transport {
    /// Connects to an address, under TLS if it asks for that.
    pub async fn open(address: &Address, trust: &Trust) -> Result<Self, ClientError> {
        let (host, port) = address.socket();
        let at = || if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let unreachable = |source| ClientError::Connect { at: at(), source };
        let socket = TcpStream::connect((host, port)).await.map_err(unreachable)?;
        socket.set_nodelay(true).map_err(unreachable)?;
        if !address.is_secure() {
            return Ok(Self { socket: Socket::Clear(socket), heard: Instant::now() });
        }
        let insecure = |why: String| ClientError::Insecure { at: at(), why };
        let config = trust.config().map_err(|error| insecure(error.to_string()))?;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| insecure(error.to_string()))?;
        match TlsConnector::from(config).connect(name, socket).await {
            Ok(secured) => Ok(Self { socket: Socket::Secured(Box::new(secured)), heard: Instant::now() }),
            Err(error) => match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(error) => Err(insecure(explained(error))),
                None => Err(ClientError::Lost(error.to_string())),
            },
        }
    }

    /// How sending stands; all zero if the kernel does not tell.
    pub fn upload(&self) -> Upload {
        let socket = match &self.socket {
            Socket::Clear(socket) => socket,
            Socket::Secured(socket) => socket.get_ref().0,
        };
        // SAFETY: any bytes are a `tcp_info`, which is nothing but integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: both pointers are good for writes of `length` bytes and of a length. A call that fails writes nothing.
        unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        Upload { taken_bytes: info.tcpi_bytes_acked, has_queue: info.tcpi_unacked > 1 || info.tcpi_notsent_bytes > 0 }
    }
}

/// What went wrong, and the way out where people meet it.
fn explained(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer) => {
            "nobody that this host trusts has signed the broker's certificate; name its authority with --ca FILE"
                .to_owned()
        }
        rustls::Error::InvalidMessage(_) => "the other side does not speak TLS; try ws:// or http://".to_owned(),
        // Made with `openssl req -x509`, which marks it as an authority's unless told otherwise.
        rustls::Error::InvalidCertificate(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "the broker's certificate is marked as an authority's (CA:TRUE), and a server needs one of its own: make it \
             with -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:HOST"
                .to_owned()
        }
        // Another certificate of the same name is trusted, as Debian's for `localhost` is.
        rustls::Error::InvalidCertificate(
            rustls::CertificateError::BadSignature
            | rustls::CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => "the broker's certificate is not signed by the authority of that name which this host trusts; name its own \
              with --ca FILE"
            .to_owned(),
        other => other.to_string(),
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = match &mut this.socket {
            Socket::Clear(socket) => Pin::new(socket).poll_read(cx, buf),
            Socket::Secured(socket) => Pin::new(socket).poll_read(cx, buf),
        };
        read.map_ok(|()| this.heard = Instant::now())
    }
}

/// What is written to a broker that has gone counts as `taken`. Reading finds the end as well, behind the replies that came before it
/// and its reason, which would be lost to an error here.
fn unless_gone<T>(written: io::Result<T>, taken: T) -> io::Result<T> {
    match written {
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => Ok(taken),
        written => written,
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = match &mut self.get_mut().socket {
            Socket::Clear(socket) => Pin::new(socket).poll_write(cx, buf),
            Socket::Secured(socket) => Pin::new(socket).poll_write(cx, buf),
        };
        written.map(|written| unless_gone(written, buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = match &mut self.get_mut().socket {
            Socket::Clear(socket) => Pin::new(socket).poll_flush(cx),
            Socket::Secured(socket) => Pin::new(socket).poll_flush(cx),
        };
        flushed.map(|flushed| unless_gone(flushed, ()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().socket {
            Socket::Clear(socket) => Pin::new(socket).poll_shutdown(cx),
            Socket::Secured(socket) => Pin::new(socket).poll_shutdown(cx),
        }
    }
}
