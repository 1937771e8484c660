//! Non-blocking TCP client sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

/// Number of loopback source addresses to rotate through, to avoid exhausting ephemeral ports.
const SOURCES: u32 = 16;

/// Starts a non-blocking connect to `address`. The socket becomes writable when the connect completes.
///
/// # Errors
///
/// Fails if the socket cannot be created or the connect fails immediately.
pub(crate) fn connect(address: SocketAddr, number: u64) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking().cloexec(), Some(Protocol::TCP))?;
    socket.set_tcp_nodelay(true)?;
    if address.ip() == IpAddr::V4(Ipv4Addr::LOCALHOST) {
        bind_to_source(&socket, number)?;
    }
    match socket.connect(&address.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {}
        Err(error) => return Err(error),
    }
    Ok(socket.into())
}

/// Binds to one of the loopback source addresses. `IP_BIND_ADDRESS_NO_PORT` defers the port choice to `connect`, so
/// that ports only need to be unique per destination.
fn bind_to_source(socket: &Socket, number: u64) -> io::Result<()> {
    let late: libc::c_int = 1;
    // SAFETY: the option takes one int, and the pointer and size describe `late`.
    let failed = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_BIND_ADDRESS_NO_PORT,
            (&raw const late).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    } != 0;
    if failed {
        return Err(io::Error::last_os_error());
    }
    let source = Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 0, 1, 1)) + (number % u64::from(SOURCES)) as u32);
    socket.bind(&SocketAddr::new(source.into(), 0).into())
}

/// Whether a non-blocking connect has already completed.
pub(crate) fn is_connected(socket: &OwnedFd) -> bool {
    socket2::SockRef::from(socket).peer_addr().is_ok()
}

/// Checks the result of a non-blocking connect once the socket is writable.
///
/// # Errors
///
/// Returns the socket's pending error (`SO_ERROR`).
pub(crate) fn connected(socket: &OwnedFd) -> io::Result<()> {
    match socket2::SockRef::from(socket).take_error()? {
        None => Ok(()),
        Some(error) => Err(error),
    }
}

/// Does one non-blocking send and returns the bytes written; 0 if the socket buffer is full.
///
/// # Errors
///
/// Fails if the connection is broken.
pub(crate) fn send(socket: &OwnedFd, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: pointer and length describe `bytes`, which outlives the call.
    let count = unsafe { libc::send(socket.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), flags) };
    match usize::try_from(count) {
        Ok(count) => Ok(count),
        Err(_) => match io::Error::last_os_error() {
            error if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            error => Err(error),
        },
    }
}

/// Sets `SO_LINGER` to zero so that closing sends a reset and avoids TIME_WAIT. Errors are ignored.
pub(crate) fn reset_on_close(socket: &OwnedFd) {
    let _ = socket2::SockRef::from(socket).set_linger(Some(Duration::ZERO));
}
