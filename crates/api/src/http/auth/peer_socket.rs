//! Asks the kernel which user owns the other end of a loopback TCP connection.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};

use procfs::net::TcpState;
use socket2::{Domain, Protocol, Socket, Type};

// From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h; see sock_diag(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const TCP_LISTEN: u8 = 10;
/// Size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// Size of `inet_diag_req_v2`.
const REQUEST_BYTES: usize = 56;
/// Offsets of `idiag_state`, `idiag_uid` and `idiag_inode` in a reply.
const STATE_AT: usize = HEADER_BYTES + 1;
const UID_AT: usize = HEADER_BYTES + 64;
const INODE_AT: usize = HEADER_BYTES + 68;

/// A TCP socket that a process of this host holds open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PeerSocket {
    /// The user who created the socket.
    pub(super) uid: u32,
    pub(super) inode: u64,
}

impl PeerSocket {
    /// Finds the socket that is connected from `peer` to `local`. May block.
    pub(super) fn find(peer: SocketAddr, local: SocketAddr) -> Option<Self> {
        let [peer, local] = [peer, local].map(canonical);
        // A sandbox may forbid netlink, and a kernel may lack the tcp_diag module.
        let found = Self::query_netlink(peer, local).ok().or_else(|| Self::scan_proc(peer, local));
        // A closed socket lingers without an inode, and the kernel reports root as its owner.
        found.filter(|socket| socket.inode != 0)
    }

    fn query_netlink(peer: SocketAddr, local: SocketAddr) -> io::Result<Self> {
        let protocol = Protocol::from(NETLINK_SOCK_DIAG);
        let mut netlink = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM.nonblocking(), Some(protocol))?;
        // The kernel queues its reply before `send` returns.
        netlink.send(&lookup_request(peer, local))?;
        let mut reply = [0; 1024];
        let length = netlink.read(&mut reply)?;
        let is_socket = length >= INODE_AT + 4 && reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
        // If there is no such connection, the lookup finds any listener on the peer's port.
        if !is_socket || reply[STATE_AT] == TCP_LISTEN {
            return Err(io::ErrorKind::NotFound.into());
        }
        let number = |at: usize| u32::from_ne_bytes([reply[at], reply[at + 1], reply[at + 2], reply[at + 3]]);
        Ok(Self { uid: number(UID_AT), inode: number(INODE_AT).into() })
    }

    /// Takes time in proportion to the number of sockets on the host.
    fn scan_proc(peer: SocketAddr, local: SocketAddr) -> Option<Self> {
        let mut sockets = [procfs::net::tcp, procfs::net::tcp6].into_iter().flat_map(|read| read().unwrap_or_default());
        let found = sockets.find(|socket| {
            socket.state != TcpState::Listen
                && canonical(socket.local_address) == peer
                && canonical(socket.remote_address) == local
        })?;
        Some(Self { uid: found.uid, inode: found.inode })
    }
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Encodes an `nlmsghdr` and an `inet_diag_req_v2` for the one socket with these addresses.
fn lookup_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = i32::from(Domain::for_address(source)) as u8;
    let tcp = i32::from(Protocol::TCP) as u8;
    let mut request = Vec::new();
    request.extend(((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]); // Sequence number and port id.
    request.extend([family, tcp, 0, 0]);
    request.extend([0xff; 4]); // Any state.
    request.extend(source.port().to_be_bytes());
    request.extend(destination.port().to_be_bytes());
    for address in [source, destination] {
        match address.ip() {
            IpAddr::V4(ip) => request.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    request.extend([0; 4]); // Any interface.
    request.extend([0xff; 8]); // INET_DIAG_NOCOOKIE.
    request
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_connected_socket_has_an_owner() {
        // IPv6 may be disabled.
        for listener in ["127.0.0.1:0", "[::1]:0", "[::ffff:127.0.0.1]:0"].into_iter().flat_map(TcpListener::bind) {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (_accepted, peer) = listener.accept().unwrap();
            let [peer, local] = [peer, listener.local_addr().unwrap()].map(canonical);
            let inode = rustix::fs::fstat(&client).unwrap().st_ino;
            let expected = Some(PeerSocket { uid: rustix::process::geteuid().as_raw(), inode });
            assert_eq!(PeerSocket::query_netlink(peer, local).ok(), expected, "{local}");
            assert_eq!(PeerSocket::scan_proc(peer, local), expected, "{local}");
            assert_eq!(PeerSocket::find(local, SocketAddr::new(local.ip(), 1)), None, "a listener is not a peer");
            drop(client);
            assert_eq!(PeerSocket::find(peer, local), None, "{local}");
        }
    }
}
