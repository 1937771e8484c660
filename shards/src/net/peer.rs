//! The identity of a connection's peer, on TCP and Unix sockets.

use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _};

use socket2::{Domain, SockRef};
use streamcast_proto::{unix_peer_ip, unix_peer_uid};

/// Returns whether `socket` is a Unix socket. Makes a system call.
#[must_use]
pub fn is_unix_socket(socket: &impl AsFd) -> bool {
    SockRef::from(socket).domain().is_ok_and(|domain| domain == Domain::UNIX)
}

/// Returns the address of a connected socket's peer, or `None` after a reset. A Unix socket's peer has the
/// [address of its user](unix_peer_ip), and port 0.
#[must_use]
pub fn peer_address(socket: &impl AsFd) -> Option<SocketAddr> {
    match SockRef::from(socket).peer_addr().ok()?.as_socket() {
        // A network peer with a forged source address must not pass for a local user.
        Some(address) => unix_peer_uid(address.ip()).is_none().then_some(address),
        None => Some(SocketAddr::new(unix_peer_ip(peer_uid(socket)?), 0)),
    }
}

/// Returns the effective user id with which the peer connected (`SO_PEERCRED`).
fn peer_uid(socket: &impl AsFd) -> Option<u32> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let (fd, mut length) = (socket.as_fd().as_raw_fd(), size_of::<libc::ucred>() as libc::socklen_t);
    // SAFETY: `peer` is writable for `length` bytes, and `length` is writable.
    let result =
        unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &raw mut length) };
    (result == 0).then_some(peer.uid)
}
