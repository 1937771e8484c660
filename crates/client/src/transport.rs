//! The TCP, TLS or Unix socket underneath a WebSocket connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::address::StreamAddress;
use crate::error::ClientError;
#[cfg(target_os = "linux")]
use crate::shared_memory::socket::RingSocket;
use crate::tls::{TlsError, TlsTrustStore};

/// A connection to the broker that records the time of its last read.
pub(super) struct BrokerSocket {
    socket: MaybeTlsStream,
    /// Time of the last successful read, even if it was only part of a message.
    pub last_read: Instant,
}

/// Snapshot of a TCP socket's send progress, from `TCP_INFO`.
#[derive(Clone, Copy, Default)]
pub(super) struct TcpSendProgress {
    /// Total bytes acknowledged by the peer's TCP stack.
    acked_bytes: u64,
    /// Whether the TCP socket has unsent data or more than one unacknowledged segment.
    has_backlog: bool,
}

impl TcpSendProgress {
    /// Returns whether a send backlog has made progress since `before`. Acknowledged bytes alone prove nothing: the
    /// kernel of a hung broker still acknowledges small writes.
    pub(crate) fn is_draining(self, before: Self) -> bool {
        self.acked_bytes > before.acked_bytes && (self.has_backlog || before.has_backlog)
    }
}

enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    #[cfg(unix)]
    Unix(tokio::net::UnixStream),
    #[cfg(target_os = "linux")]
    Rings(RingSocket),
}

impl BrokerSocket {
    /// Connects to the broker, with a TLS handshake for `wss://`.
    pub(crate) async fn open(address: &StreamAddress, trust: &TlsTrustStore) -> Result<Self, ClientError> {
        let connect_error = |source| ClientError::Connect { authority: address.authority(), source };
        #[cfg(unix)]
        if let Some(path) = address.unix_socket() {
            let socket = tokio::net::UnixStream::connect(path).await.map_err(connect_error)?;
            #[cfg(target_os = "linux")]
            if address.shared_memory.is_some() {
                return Ok(Self { socket: MaybeTlsStream::Rings(RingSocket::new(socket)), last_read: Instant::now() });
            }
            return Ok(Self { socket: MaybeTlsStream::Unix(socket), last_read: Instant::now() });
        }
        let (host, port) = address.host_and_port();
        let socket = TcpStream::connect((host, port)).await.map_err(connect_error)?;
        socket.set_nodelay(true).map_err(connect_error)?;
        if !address.is_secure() {
            return Ok(Self { socket: MaybeTlsStream::Plain(socket), last_read: Instant::now() });
        }
        let tls_error = |reason| ClientError::Tls { authority: address.authority(), reason };
        let config = trust.config().map_err(|error| tls_error(error.into()))?;
        let name =
            ServerName::try_from(host.to_owned()).map_err(|error| tls_error(TlsError::Other(error.to_string())))?;
        match TlsConnector::from(config).connect(name, socket).await {
            Ok(socket) => Ok(Self { socket: MaybeTlsStream::Tls(Box::new(socket)), last_read: Instant::now() }),
            Err(error) => match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(error) => Err(tls_error(error.into())),
                None => Err(ClientError::ConnectionLost(error.to_string())),
            },
        }
    }

    /// Returns the socket if it takes rings in shared memory.
    #[cfg(target_os = "linux")]
    pub(crate) fn rings(&mut self) -> Option<&mut RingSocket> {
        if let MaybeTlsStream::Rings(socket) = &mut self.socket { Some(socket) } else { None }
    }

    /// Returns `false` if a read would have to wait, in which case `cx` is woken by input.
    pub(crate) fn may_have_input(&self, cx: &mut Context<'_>) -> bool {
        match &self.socket {
            MaybeTlsStream::Plain(socket) => socket.poll_read_ready(cx).is_ready(),
            MaybeTlsStream::Tls(_) => true,
            #[cfg(unix)]
            MaybeTlsStream::Unix(socket) => socket.poll_read_ready(cx).is_ready(),
            #[cfg(target_os = "linux")]
            MaybeTlsStream::Rings(socket) => socket.stream.poll_read_ready(cx).is_ready(),
        }
    }

    /// Returns all zero, because `TCP_INFO` is unavailable.
    #[cfg(not(target_os = "linux"))]
    pub(crate) fn send_progress(&self) -> TcpSendProgress {
        TcpSendProgress::default()
    }

    /// Returns the socket's send progress; all zero if `TCP_INFO` is unavailable.
    #[cfg(target_os = "linux")]
    pub(crate) fn send_progress(&self) -> TcpSendProgress {
        use std::os::fd::AsRawFd as _;

        let socket = match &self.socket {
            MaybeTlsStream::Plain(socket) => socket,
            MaybeTlsStream::Tls(socket) => socket.get_ref().0,
            MaybeTlsStream::Unix(_) | MaybeTlsStream::Rings(_) => return TcpSendProgress::default(),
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
        TcpSendProgress {
            acked_bytes: info.tcpi_bytes_acked,
            has_backlog: info.tcpi_unacked > 1 || info.tcpi_notsent_bytes > 0,
        }
    }
}

impl AsyncRead for BrokerSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = match &mut this.socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_read(cx, buf),
            #[cfg(unix)]
            MaybeTlsStream::Unix(socket) => Pin::new(socket).poll_read(cx, buf),
            #[cfg(target_os = "linux")]
            MaybeTlsStream::Rings(socket) => socket.poll_read(cx, buf),
        };
        read.map_ok(|()| this.last_read = Instant::now())
    }
}

/// Ignores a broken pipe or connection reset on write, returning `fallback`. The broker's last replies and close frame
/// can then still be read, after which the read side reports the disconnect.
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
            #[cfg(unix)]
            MaybeTlsStream::Unix(socket) => Pin::new(socket).poll_write(cx, buf),
            #[cfg(target_os = "linux")]
            MaybeTlsStream::Rings(socket) => socket.poll_write(cx, buf),
        };
        written.map(|written| ignore_disconnect(written, buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = match &mut self.get_mut().socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_flush(cx),
            #[cfg(unix)]
            MaybeTlsStream::Unix(socket) => Pin::new(socket).poll_flush(cx),
            #[cfg(target_os = "linux")]
            MaybeTlsStream::Rings(_) => Poll::Ready(Ok(())),
        };
        flushed.map(|flushed| ignore_disconnect(flushed, ()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().socket {
            MaybeTlsStream::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            MaybeTlsStream::Tls(socket) => Pin::new(socket).poll_shutdown(cx),
            #[cfg(unix)]
            MaybeTlsStream::Unix(socket) => Pin::new(socket).poll_shutdown(cx),
            #[cfg(target_os = "linux")]
            MaybeTlsStream::Rings(socket) => Pin::new(&mut socket.stream).poll_shutdown(cx),
        }
    }
}
