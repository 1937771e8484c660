//! Listening sockets: one per shard with `SO_REUSEPORT`, or inherited through systemd socket activation.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{FromRawFd, RawFd};

use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// Accept queue length per listener. The kernel caps it at `net.core.somaxconn`.
pub(crate) const LISTEN_BACKLOG: i32 = 8192;

/// The first descriptor systemd passes (sd_listen_fds(3)).
const LISTEN_FDS_START: RawFd = 3;

/// Failure to set up the listening sockets.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
pub enum ListenError {
    /// Error: another socket is already listening on the requested address.
    #[error("{address} is already in use")]
    #[diagnostic(
        code(address_in_use),
        help("Stop the process that listens on the address, or choose another address with --listen.")
    )]
    InUse {
        /// Requested listen address.
        address: SocketAddr,
    },
    /// Error: creating, binding or listening on a socket failed.
    #[error("cannot listen on {address}: {source}")]
    #[diagnostic(
        code(listen_failed),
        help("Check that the address belongs to this host. Ports below 1024 need CAP_NET_BIND_SERVICE.")
    )]
    Io {
        /// Requested listen address.
        address: SocketAddr,
        /// The OS error from creating, binding or listening on the socket.
        source: io::Error,
    },
    /// Error: a descriptor passed by systemd socket activation is not a listening TCP socket.
    #[error("descriptor {fd} from the service manager is not a listening TCP socket: {source}")]
    #[diagnostic(
        code(invalid_inherited_socket),
        help("Use `ListenStream=` with a TCP address and `Accept=no` in the systemd socket unit.")
    )]
    Inherited {
        /// The invalid file descriptor that systemd socket activation passed.
        fd: RawFd,
        /// The error from checking the socket inherited from systemd.
        source: io::Error,
    },
}

/// Sockets that are bound but not yet listening. Connection attempts are refused.
pub struct BoundListeners {
    address: SocketAddr,
    sockets: Vec<Socket>,
}

/// Binds `count` sockets to `address`. For port 0, all share one ephemeral port.
///
/// # Errors
/// If the address is in use or cannot be bound.
pub fn bind_listeners(address: SocketAddr, count: usize) -> Result<BoundListeners, ListenError> {
    let to_error = |source| listen_error(address, source);
    let address = check_address_free(address).map_err(to_error)?;
    let sockets = (0..count).map(|_| socket(address, true)).collect::<io::Result<_>>().map_err(to_error)?;
    Ok(BoundListeners { address, sockets })
}

impl BoundListeners {
    /// Returns the bound address, with the actual port.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts listening on all sockets, in non-blocking mode.
    ///
    /// # Errors
    /// [`ListenError::InUse`] if another process started listening on the address after it was bound.
    pub fn listen(self) -> Result<Vec<TcpListener>, ListenError> {
        let start = || -> io::Result<()> {
            // Check again that the address is free: another process may have bound it too, which causes no conflict
            // until one of the sockets listens.
            check_address_free(self.address)?;
            for socket in &self.sockets {
                socket.listen(LISTEN_BACKLOG)?;
                socket.set_nonblocking(true)?;
            }
            Ok(())
        };
        start().map_err(|source| listen_error(self.address, source))?;
        Ok(self.sockets.into_iter().map(TcpListener::from).collect())
    }
}

/// Opens `count` listeners on one address.
///
/// # Errors
/// If the address is in use or cannot be bound.
pub fn open_listeners(address: SocketAddr, count: usize) -> Result<Vec<TcpListener>, ListenError> {
    bind_listeners(address, count)?.listen()
}

fn listen_error(address: SocketAddr, source: io::Error) -> ListenError {
    match source.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse { address },
        _ => ListenError::Io { address, source },
    }
}

/// Checks that no socket listens on `address`, and resolves port 0. The probe omits `SO_REUSEPORT`, which would
/// silently share the port with another broker of the same user.
fn check_address_free(address: SocketAddr) -> io::Result<SocketAddr> {
    let bound = socket(address, false)?.local_addr()?;
    Ok(bound.as_socket().unwrap_or(address))
}

fn socket(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    // Replies and rows are complete when sent, so disable Nagle's algorithm. Accepted sockets inherit the option.
    socket.set_tcp_nodelay(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Returns the sockets passed by socket activation (`LISTEN_PID`, `LISTEN_FDS`), duplicated until there are at least
/// `count`. Returns `None` if none were passed to this process.
pub fn inherited_listeners(count: usize) -> Option<Result<Vec<TcpListener>, ListenError>> {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    if number("LISTEN_PID")? != std::process::id() {
        return None;
    }
    let passed = number("LISTEN_FDS").filter(|fds| *fds > 0)?;
    Some(adopt(passed as usize, count))
}

fn adopt(passed: usize, count: usize) -> Result<Vec<TcpListener>, ListenError> {
    let mut listeners = Vec::with_capacity(count);
    for index in 0..passed {
        let fd = LISTEN_FDS_START + index as RawFd;
        let failed = |source| ListenError::Inherited { fd, source };
        // SAFETY: the service manager gave this descriptor to this process and nothing else owns it.
        let listener = unsafe { TcpListener::from_raw_fd(fd) };
        let socket = SockRef::from(&listener);
        socket.set_cloexec(true).map_err(failed)?;
        if !socket.is_listener().map_err(failed)? {
            return Err(failed(io::Error::other("socket is not listening")));
        }
        listener.local_addr().map_err(failed)?;
        // Set `TCP_NODELAY` as on our own listeners. Ignore failure, since the socket may not be TCP.
        let _ = socket.set_tcp_nodelay(true);
        listener.set_nonblocking(true).map_err(failed)?;
        listeners.push(listener);
    }
    while listeners.len() < count {
        let index = listeners.len() % passed;
        let fd = LISTEN_FDS_START + index as RawFd;
        let copy = listeners[index].try_clone().map_err(|source| ListenError::Inherited { fd, source })?;
        listeners.push(copy);
    }
    Ok(listeners)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn loopback() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    #[test]
    fn all_listeners_share_one_port() {
        let listeners = open_listeners(loopback(), 3).unwrap();
        let ports: Vec<u16> = listeners.iter().map(|listener| listener.local_addr().unwrap().port()).collect();
        assert!(ports[0] != 0 && ports.iter().all(|port| *port == ports[0]), "{ports:?}");
    }

    #[test]
    fn listen_fails_if_another_socket_listened_first() {
        let bound = bind_listeners(loopback(), 2).unwrap();
        assert!(TcpStream::connect(bound.address()).is_err(), "the sockets are not listening yet");
        let other = open_listeners(bound.address(), 1).unwrap();
        assert!(matches!(bound.listen(), Err(ListenError::InUse { .. })));
        drop(other);
    }

    #[test]
    fn address_in_use_is_rejected_despite_reuseport() {
        let first = open_listeners(loopback(), 1).unwrap();
        let address = first[0].local_addr().unwrap();
        let error = open_listeners(address, 1).unwrap_err();
        assert!(matches!(error, ListenError::InUse { .. }), "{error}");
        assert!(error.to_string().contains(&address.to_string()));
    }
}
