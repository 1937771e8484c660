//! The HTTP server that answers on a node's listeners while it takes long to rejoin its group.
//!
//! It passes `/healthz`, fails `/readyz` with `starting`, reports the node's status and that of an upgrade, and refuses
//! everything else as a follower without a leader does.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use streamcast_api::{
    AdminSocketPath, HttpServerHandle, HttpSettings, NodeAdmin, RequestRouter, Route, RoutedRequest, start_http_server,
};
use streamcast_auth::Authenticator;
use streamcast_config::{BrokerConfig, ReplicationConfig};
use streamcast_lake::GroupMembership;
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_shards::{ConnectionLimit, ParsedProxyHeader, parse_proxy_header};
use streamcast_streams::{AdminError, AdminErrorKind};
use streamcast_sys::{NodeRole, ProcessState};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::shutdown::HTTP_DRAIN_TIMEOUT;
use super::{BrokerError, RetainedListeners};
use crate::broker::host::limits;
use crate::broker::node_admin::{BrokerStatus, HandoverError, client_url};
use crate::broker::replication::rejoining_status;
use crate::broker::security;
use crate::broker::upgrade::{UpgradeError, UpgradeOutcome, UpgradeRequest, UpgradeStatus, UpgradeSummary};

/// Time for which connections wait in the accept queues for the next broker, unless its start has failed.
const QUEUE_TIME: Duration = Duration::from_secs(10);

/// Time after which an upgrade is reported as failed if the node has neither rejoined nor returned to its previous program.
const UPGRADE_REPORT_LIMIT: Duration = Duration::from_secs(60);

/// Time that a trusted proxy has to send the first bytes of a connection.
const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The thread that runs the server. Dropping this stops the server and frees the sockets.
pub(super) struct StandIn {
    /// Each message asks for the server to start, and the end of the channel stops it.
    requests: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl StandIn {
    /// Starts the server after [`QUEUE_TIME`]. Returns `None` without replication, or if no thread can be started.
    pub(super) fn spawn(
        config: &BrokerConfig,
        listeners: Arc<RetainedListeners>,
        upgrade: Option<&UpgradeSummary>,
    ) -> Option<Self> {
        let address = listeners.listeners().0.first()?.local_addr().ok()?;
        let mut node = RejoiningNode {
            replication: config.replication.clone()?,
            group: None,
            url: client_url(address, config.tls.cert.is_some()),
            upgrade: upgrade.map(|summary| (summary.id.clone(), summary.error.clone())),
            began: Instant::now(),
        };
        let (config, (requests, received)) = (config.clone(), mpsc::channel());
        let run = move || {
            if received.recv_timeout(QUEUE_TIME) == Err(mpsc::RecvTimeoutError::Disconnected) {
                return;
            }
            node.group = GroupMembership::read(&config.root).ok().flatten().and_then(|it| it.group.parse().ok());
            if let Err(error) = serve(&config, &listeners, node, || received.iter().for_each(drop)) {
                tracing::warn!(error = %error.coded(), "cannot answer health checks while rejoining the group");
            }
        };
        let thread = std::thread::Builder::new().name("stand-in".to_owned()).spawn(run).ok()?;
        Some(Self { requests: Some(requests), thread: Some(thread) })
    }

    /// Starts the server without further delay.
    pub(super) fn serve_now(&self) {
        // The thread has reported why it ended.
        let _ = self.requests.as_ref().map(|requests| requests.send(()));
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.requests = None;
        // The next broker does not depend on this thread.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Serves `listeners` and the admin socket until `wait` returns.
fn serve(
    config: &BrokerConfig,
    listeners: &RetainedListeners,
    node: RejoiningNode,
    wait: impl FnOnce(),
) -> Result<(), BrokerError> {
    let process = Arc::new(ProcessState::new(0));
    process.node.update(|status| status.role = NodeRole::Follower);
    let authenticator = security::open_authenticator(config, || {}, &process.panic_monitor)?;
    authenticator.set_cross_site_rules(security::cross_site_rules(config));
    let node = Arc::new(node);
    let settings = HttpSettings {
        stats_path: config.stats.path().map(str::to_owned),
        console: false,
        authenticator: authenticator.clone(),
        has_control_listener: config.control_listen.is_some(),
        admin: Some(Arc::clone(&node) as _),
        certificates: security::load_certificates(config, false)?,
        // Half of the descriptors are left to the broker that starts meanwhile.
        connection_limit: ConnectionLimit::new(
            config.max_connections as usize,
            limits::possible_connections(1) / 2,
            Vec::new(),
        ),
        router: Some(node),
        ..HttpSettings::new(Arc::new(|_, _, _, _| {}))
    };
    let http = start_http_server(settings, process, || {})?;
    let admin_socket = AdminSocketPath::open(&config.root);
    let listening = listen(&http, listeners, &authenticator);
    if let Err(error) = admin_socket.as_ref().map_or(Ok(()), |socket| http.listen_for_admin(socket.bind()?)) {
        tracing::warn!(%error, "cannot create the admin socket");
    }
    if listening.is_ok() {
        wait();
    }
    // A socket that cannot be removed refuses connections, and the next start replaces it.
    let _ = admin_socket.map(|socket| socket.remove());
    http.stop(HTTP_DRAIN_TIMEOUT)?;
    listening.map_err(BrokerError::ThreadSpawn)
}

/// Passes the connections of all `listeners` to `http`, until it stops.
fn listen(http: &HttpServerHandle, listeners: &RetainedListeners, authenticator: &Authenticator) -> io::Result<()> {
    let (main, control, unix) = listeners.listeners();
    control.map_or(Ok(()), |listener| http.listen_for_control(listener.try_clone()?))?;
    let _runtime_guard = http.runtime().enter();
    for listener in main {
        let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
        let (http, authenticator) = (http.clone(), authenticator.clone());
        tokio::spawn(async move {
            loop {
                let Ok((socket, peer)) = listener.accept().await else {
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let is_proxy = authenticator.is_trusted_proxy(peer.ip().to_canonical());
                tokio::spawn(timeout(PROXY_HEADER_TIMEOUT, adopt(http.clone(), socket, is_proxy)));
            }
        });
    }
    if let Some(listener) = unix {
        let listener = tokio::net::UnixListener::from_std(listener.duplicate().map_err(io::Error::other)?)?;
        let http = http.clone();
        tokio::spawn(async move {
            loop {
                match listener.accept().await.and_then(|(socket, _)| socket.into_std()) {
                    Ok(socket) => http.adopt(TcpStream::from(OwnedFd::from(socket)), Vec::new()).unwrap_or_default(),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        });
    }
    Ok(())
}

/// Passes a connection to `http`, without the PROXY protocol header that a trusted proxy may send.
async fn adopt(http: HttpServerHandle, socket: tokio::net::TcpStream, is_proxy: bool) -> io::Result<()> {
    let mut input = Vec::new();
    let client: Option<SocketAddr> = loop {
        match parse_proxy_header(&input) {
            ParsedProxyHeader::Partial if is_proxy => socket.readable().await?,
            ParsedProxyHeader::Complete { length, source } => {
                input.drain(..length);
                break source;
            }
            _ => break None,
        }
        match socket.try_read_buf(&mut input) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    };
    http.adopt_proxied(socket.into_std()?, input, client).map_err(io::Error::other)
}

/// The router and the admin operations of a node without a broker.
struct RejoiningNode {
    replication: ReplicationConfig,
    group: Option<Uuid>,
    url: String,
    /// The id of the upgrade that stopped the broker, and the reason why the previous program runs again.
    upgrade: Option<(String, Option<String>)>,
    began: Instant,
}

impl RequestRouter for RejoiningNode {
    fn route<'a>(&'a self, _: RoutedRequest<'a>) -> BoxFuture<'a, Route> {
        std::future::ready(Route::Unavailable).boxed()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        std::future::ready(false).boxed()
    }
}

impl NodeAdmin for RejoiningNode {
    fn status(&self) -> Value {
        // Admin operations run on blocking threads, which may outlive the server's runtime.
        let runtime = Builder::new_current_thread().enable_all().build();
        let replication = runtime.ok().map(|it| it.block_on(rejoining_status(&self.replication, self.group)));
        json!(BrokerStatus { version: env!("CARGO_PKG_VERSION").to_owned(), url: self.url.clone(), replication })
    }

    fn hand_over(&self, _: Option<String>) -> Result<Value, AdminError> {
        Err(AdminError::new(AdminErrorKind::Unavailable, &HandoverError::NotLeader))
    }

    fn upgrade(&self, body: &[u8], _: u32) -> Result<Value, AdminError> {
        if !matches!(streamcast_proto::json::deserialize(body), Ok(UpgradeRequest::Status {})) {
            return Err(UpgradeError::Busy("a restart of this node").into());
        }
        let Some((id, error)) = self.upgrade.clone() else { return Ok(json!(UpgradeStatus::default())) };
        let is_overdue = self.began.elapsed() >= UPGRADE_REPORT_LIMIT;
        let overdue =
            || is_overdue.then(|| format!("the node does not serve after {} s", UPGRADE_REPORT_LIMIT.as_secs()));
        Ok(json!(match error.or_else(overdue) {
            None => UpgradeStatus { running: Some(id), last: None },
            error => {
                let version = env!("CARGO_PKG_VERSION").to_owned();
                let outcome = UpgradeOutcome { id, version, error, is_rejoining: true, ..UpgradeOutcome::default() };
                UpgradeStatus { running: None, last: Some(outcome) }
            }
        }))
    }
}
