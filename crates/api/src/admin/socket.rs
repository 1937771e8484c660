//! The Unix socket in the data root, through which local commands reach a running broker.
//!
//! It speaks the same HTTP as the network endpoint, without credentials: only root and the broker's own user may
//! connect, and both can already change every file in the data root.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::fs::Mode;
use socket2::{Domain, SockAddr, Socket, Type};
use streamcast_sys::{chown_to_parent_owner, ignore_not_found};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::http::routes::HttpRequestDispatcher;

/// Name of the admin socket in the data root. No stream can have this name, because it starts with a dot.
pub const ADMIN_SOCKET_FILE: &str = ".admin.sock";

/// Path of the `upgrade` command's requests. They are never forwarded to another node, nor accepted from one.
const UPGRADE_PATH: &str = "/v1/admin/upgrade";

/// Maximum number of open connections. Further clients wait in the listen queue.
const MAX_CONNECTIONS: usize = 64;

/// Length of the listen queue.
const LISTEN_BACKLOG: i32 = 1_024;

/// Time that a connection may stay open without sending a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause after a failed `accept`, which is usually caused by the file descriptor limit.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The address of a data root's admin socket.
///
/// A socket address holds 107 bytes, which a data root's path may exceed. The address therefore goes through an open
/// descriptor of the directory, and is valid while this value lives.
#[derive(Debug)]
pub struct AdminSocketPath {
    _root: File,
    path: PathBuf,
}

impl AdminSocketPath {
    /// Opens the data root `root`. The socket need not exist.
    ///
    /// # Errors
    /// If `root` is not a directory that this user can open.
    pub fn open(root: &Path) -> io::Result<Self> {
        let directory = File::open(root.join("."))?;
        let alias = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let path = if alias.exists() { &alias } else { root }.join(ADMIN_SOCKET_FILE);
        Ok(Self { _root: directory, path })
    }

    /// The path to bind or connect to.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Binds the socket, replacing one left by a crash. The caller holds the data root's lock.
    ///
    /// # Errors
    /// If the file system is full or does not support sockets.
    pub fn bind(&self) -> io::Result<UnixListener> {
        self.remove()?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // Linux creates the file with the mode of the unbound socket, so it is never accessible to other users.
        rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
        socket.bind(&SockAddr::unix(&self.path)?)?;
        chown_to_parent_owner(&self.path);
        socket.listen(LISTEN_BACKLOG)?;
        Ok(OwnedFd::from(socket).into())
    }

    /// Removes the socket file, if there is one. The caller holds the data root's lock.
    ///
    /// # Errors
    /// If the directory cannot be changed.
    pub fn remove(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_file(&self.path))
    }
}

/// Serves the admin API, the batch API and SQL on `listener` until `stopping` carries a value.
pub(crate) async fn serve_socket(
    listener: tokio::net::UnixListener,
    app: Arc<HttpRequestDispatcher>,
    mut stopping: watch::Receiver<Option<Duration>>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
            _ = stopping.wait_for(Option::is_some) => return,
        };
        let Ok((socket, _)) = accepted else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Ok(uid) = socket.peer_cred().map(|peer| peer.uid()) else { continue };
        let app = Arc::clone(&app);
        connections.spawn(async move {
            let (app, principal) = (&app, &format!("uid:{uid}"));
            let service = service_fn(|request: hyper::Request<_>| async move {
                let request = request.map(Body::new);
                Ok::<_, Infallible>(match app.socket_admin.as_ref().filter(|_| request.uri().path() == UPGRADE_PATH) {
                    Some(admin) => admin.respond_to_upgrade(request, uid).await,
                    None => app.respond_on_admin_socket(request, principal).await,
                })
            });
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
            if let Err(error) = http.serve_connection(TokioIo::new(socket), service).await {
                tracing::debug!(%error, "admin connection failed");
            }
        });
    }
}
