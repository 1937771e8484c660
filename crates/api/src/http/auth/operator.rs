//! Identifies the operator of a broker without a policy: a program of the broker's own user or of root that is
//! connected directly. All other callers are denied the management operations.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use axum::http::{Method, Request};
use streamcast_auth::is_local_request;
use streamcast_proto::unix_peer_uid;
use streamcast_streams::try_spawn_blocking;
use tokio::sync::OnceCell;

use super::caller::request_head;
use super::peer_socket::PeerSocket;
use super::proxy_process::{belongs_to_proxy, is_proxy};

/// Request extension that marks a request of the operator.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperatorRequestMarker;

/// The other end of a connection from this host. Also a request extension.
#[derive(Clone)]
pub(crate) struct LocalPeer {
    endpoint: PeerEndpoint,
    is_operator: Arc<OnceCell<bool>>,
}

#[derive(Clone, Copy)]
enum PeerEndpoint {
    Tcp { peer: SocketAddr, local: SocketAddr },
    Unix { uid: u32, pid: i32 },
}

impl LocalPeer {
    /// Returns `None` unless `socket`, whose peer has the address `peer`, is a loopback or Unix socket.
    pub(crate) fn of(socket: &TcpStream, peer: SocketAddr) -> Option<Self> {
        let endpoint = match unix_peer_uid(peer.ip()) {
            Some(uid) => PeerEndpoint::Unix { uid, pid: unix_peer_pid(socket)? },
            None if peer.ip().to_canonical().is_loopback() => {
                PeerEndpoint::Tcp { peer, local: socket.local_addr().ok()? }
            }
            None => return None,
        };
        Some(Self { endpoint, is_operator: Arc::default() })
    }

    async fn is_operator(&self) -> bool {
        let endpoint = self.endpoint;
        let identify = async || match try_spawn_blocking(move || endpoint.is_operator()) {
            Some(task) => task.await.unwrap_or(false),
            // The operator must not be locked out by a lack of threads.
            None => endpoint.is_operator(),
        };
        *self.is_operator.get_or_init(identify).await
    }
}

impl PeerEndpoint {
    fn is_operator(self) -> bool {
        let is_privileged = |uid| uid == 0 || uid == rustix::process::geteuid().as_raw();
        match self {
            Self::Unix { uid, pid } => is_privileged(uid) && !is_proxy(pid),
            Self::Tcp { peer, local } => PeerSocket::find(peer, local)
                .is_some_and(|socket| is_privileged(socket.uid) && !belongs_to_proxy(socket)),
        }
    }
}

/// Returns the process that connected to a Unix socket, or 0 if it is in another PID namespace.
fn unix_peer_pid(socket: &TcpStream) -> Option<i32> {
    let duplicate = OwnedFd::from(socket.try_clone().ok()?);
    let credentials = tokio::net::UnixStream::from_std(duplicate.into()).ok()?.peer_cred().ok()?;
    Some(credentials.pid().unwrap_or(0))
}

/// Adds the [`OperatorRequestMarker`] to a request of the operator. Reads and inserts, which are open to everyone, do not
/// pay for the check. `route` is the request's route label.
pub(crate) async fn mark_operator<B>(request: &mut Request<B>, route: &str) {
    let Some(peer) = request.extensions_mut().remove::<LocalPeer>() else { return };
    let is_managing = match (route, request.method()) {
        ("batches", &Method::GET | &Method::HEAD) => false,
        ("batches", &Method::POST) => !request.uri().path().ends_with("/entries"),
        _ => matches!(route, "batches" | "admin" | "control" | "access"),
    };
    let is_candidate = is_managing && is_local_request(&request_head(request));
    if is_candidate && peer.is_operator().await {
        request.extensions_mut().insert(OperatorRequestMarker);
    }
}
