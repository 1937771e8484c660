//! The HTTP thread, and the handle through which shards and the broker control it.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_session::ReloadableTlsConfig;
use streamcast_shards::{ConnectionLimit, ParsedRequestHead, is_unix_socket, parse_request_head, peer_address};
use streamcast_streams::VALIDATOR_STACK_BYTES;
use streamcast_sys::{LogRateLimiter, ProcessState};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::connection::{IncomingHttpConnection, serve};
use super::console;
use super::monitoring::health::BrokerReadiness;
use super::response::HttpServerError;
use super::routes::HttpRequestDispatcher;
use super::routing::ProbeFailure;
use super::settings::HttpSettings;
use crate::admin::serve_socket;
use crate::query::{SqlError, SqlSession};

/// Number of connections that are started before other tasks run. A burst thus waits in the queue, where it needs no
/// buffers, and eviction keeps up with it.
const ADOPTION_BATCH: u64 = 4;

/// Pause before the control listener tries again, after a failed `accept` or while it has no room.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Handle to the running HTTP server. Cheap to clone and usable from any thread.
#[derive(Clone)]
pub struct HttpServerHandle(Arc<RunningHttpServer>);

struct RunningHttpServer {
    app: Arc<HttpRequestDispatcher>,
    adopted: mpsc::UnboundedSender<IncomingHttpConnection>,
    stopping: watch::Sender<Option<Duration>>,
    runtime: Handle,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Reason why the HTTP server rejected and closed a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum HttpConnectionRejectedError {
    /// Error: the connection was rejected because the HTTP server has stopped.
    #[error("the HTTP server has stopped")]
    #[diagnostic(code(http_server_stopped))]
    Stopped,
}

/// The numbers of requests since the start of the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestDemand {
    /// All responses, including those to health checks.
    pub answered: u64,
    /// The requests that needed another node, whether or not it answered.
    pub forwarded: u64,
}

/// Starts the HTTP server on its own thread, which first calls `init_thread` (for example to set its CPU affinity).
/// `/readyz` reports `starting` until [`HttpServerHandle::set_ready`].
///
/// # Errors
/// Fails if the thread or its runtime cannot be created.
pub fn start_http_server(
    settings: HttpSettings,
    process: Arc<ProcessState>,
    init_thread: impl FnOnce() + Send + 'static,
) -> Result<HttpServerHandle, HttpServerError> {
    let app = HttpRequestDispatcher::new(settings, process)?;
    let (adopted, incoming) = mpsc::unbounded_channel();
    let (stopping, stop) = watch::channel(None);
    let runtime = Builder::new_current_thread().thread_stack_size(VALIDATOR_STACK_BYTES).enable_all().build()?;
    let handle = runtime.handle().clone();
    let served = app.clone();
    let thread =
        std::thread::Builder::new().name("http".to_owned()).stack_size(VALIDATOR_STACK_BYTES).spawn(move || {
            init_thread();
            runtime.block_on(run(served, incoming, stop));
            runtime.shutdown_background();
        })?;
    Ok(HttpServerHandle(Arc::new(RunningHttpServer {
        app,
        adopted,
        stopping,
        runtime: handle,
        thread: Mutex::new(Some(thread)),
    })))
}

impl HttpServerHandle {
    /// Takes over a connection and the bytes already read from it. Never blocks, so it is safe to call on a shard.
    ///
    /// # Errors
    /// Fails and closes the socket if the server has stopped.
    pub fn adopt(&self, socket: TcpStream, already_read: Vec<u8>) -> Result<(), HttpConnectionRejectedError> {
        self.adopt_proxied(socket, already_read, None)
    }

    /// Like [`Self::adopt`], but attributes the connection to `client`, the address in its PROXY protocol header.
    ///
    /// # Errors
    /// As for [`Self::adopt`].
    pub fn adopt_proxied(
        &self,
        socket: TcpStream,
        already_read: Vec<u8>,
        client: Option<SocketAddr>,
    ) -> Result<(), HttpConnectionRejectedError> {
        self.enqueue(socket, already_read, client, false, None)
    }

    fn enqueue(
        &self,
        socket: TcpStream,
        already_read: Vec<u8>,
        client: Option<SocketAddr>,
        is_control_listener: bool,
        control_reserve: Option<OwnedSemaphorePermit>,
    ) -> Result<(), HttpConnectionRejectedError> {
        let inner = &*self.0;
        let address = client.or_else(|| peer_address(&socket));
        let is_tls = inner.app.settings.certificates.is_some() && !is_unix_socket(&socket);
        // A follower's shards pass on every upgrade.
        let is_handshake = is_tls
            || inner.app.settings.router.is_some()
                && matches!(parse_request_head(&already_read), ParsedRequestHead::Upgrade { .. });
        let adopted = IncomingHttpConnection {
            socket,
            address,
            is_tls,
            already_read,
            counted: inner.app.settings.connection_limit.count_http_socket(),
            handshake: is_handshake.then(|| inner.app.admission.begin_handshake()),
            is_control_listener,
            control_reserve,
        };
        inner.adopted.send(adopted).map_err(|_| HttpConnectionRejectedError::Stopped)
    }

    /// Accepts connections on the control API's separate listener until the server stops.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered with the runtime.
    pub fn listen_for_control(&self, listener: TcpListener) -> std::io::Result<()> {
        listener.set_nonblocking(true)?;
        let _runtime_guard = self.0.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let (http, mut stopping) = (self.clone(), self.0.stopping.subscribe());
        self.0.runtime.spawn(async move {
            let _vital = http.0.app.process.panic_monitor.guard("the control API listener");
            let mut log_limiter = LogRateLimiter::default();
            let limit = http.connection_limit();
            let reserve = Arc::new(Semaphore::new(limit.control_reserve()));
            loop {
                let accept = async {
                    while limit.needs_control_reserve() && reserve.available_permits() == 0 {
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                    listener.accept().await
                };
                let accepted = tokio::select! {
                    accepted = accept => accepted,
                    _ = stopping.wait_for(Option::is_some) => return,
                };
                match accepted.and_then(|(socket, _)| socket.into_std()) {
                    Ok(socket) => {
                        // The connection may upgrade to a WebSocket, and shards expect `TCP_NODELAY`.
                        let _ = socket.set_nodelay(true);
                        let permit = Arc::clone(&reserve).try_acquire_owned().ok();
                        let permit = permit.filter(|_| limit.needs_control_reserve());
                        if let Err(error) = http.enqueue(socket, Vec::new(), None, true, permit) {
                            tracing::debug!(error = %error.coded(), "control connection rejected");
                        }
                    }
                    Err(error) => {
                        limit.on_accept_error(&error);
                        if log_limiter.is_due(Instant::now()) {
                            tracing::warn!(%error, "cannot accept control connection");
                        }
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
        Ok(())
    }

    /// Serves the admin API and SQL on the data root's Unix socket until the server stops.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered with the runtime.
    pub fn listen_for_admin(&self, listener: UnixListener) -> std::io::Result<()> {
        if self.0.app.socket_admin.is_none() {
            return Ok(());
        }
        listener.set_nonblocking(true)?;
        let _runtime_guard = self.0.runtime.enter();
        let listener = tokio::net::UnixListener::from_std(listener)?;
        self.0.runtime.spawn(serve_socket(listener, Arc::clone(&self.0.app), self.0.stopping.subscribe()));
        Ok(())
    }

    /// Checks that the node at the base URL `url` can be reached and is ready. Has no time limit, and must run on
    /// [`Self::runtime`].
    ///
    /// # Errors
    /// The reason why that node would not serve a forwarded request.
    pub async fn probe_node(&self, url: &str) -> Result<(), ProbeFailure> {
        self.0.app.forwarder.probe(&self.0.app.settings, url).await
    }

    /// Counts of the requests that have reached this node.
    #[must_use]
    pub fn demand(&self) -> RequestDemand {
        let app = &self.0.app;
        RequestDemand { answered: app.answered_total.load(Relaxed), forwarded: app.forwarded_total.load(Relaxed) }
    }

    /// Authenticates a client of another protocol at `peer`. `authorization` is as in the HTTP header.
    ///
    /// # Errors
    /// Fails if the credentials are refused, or if the broker or the client has too many connections.
    pub async fn open_sql_session(&self, authorization: Option<String>, peer: IpAddr) -> Result<SqlSession, SqlError> {
        SqlSession::open(self.0.app.clone(), self.0.runtime.clone(), authorization, peer).await
    }

    /// Whether clients have credentials, under a policy or in a program that embeds the broker.
    #[must_use]
    pub fn checks_credentials(&self) -> bool {
        let settings = &self.0.app.settings;
        settings.authenticator.has_policy() || settings.host.authorization.is_some()
    }

    /// The server's TLS certificates, if it has any.
    #[must_use]
    pub fn certificates(&self) -> Option<&ReloadableTlsConfig> {
        self.0.app.settings.certificates.as_ref()
    }

    /// Makes `/readyz` report `ready`.
    pub fn set_ready(&self) {
        self.0.app.health.set(BrokerReadiness::Ready);
    }

    /// Makes `/readyz` report `draining`, and ends SQL queries and forwarded requests. Connections are still served.
    pub fn set_draining(&self) {
        self.0.app.health.set(BrokerReadiness::Draining);
        self.0.app.query.close();
    }

    /// The limit that counts this server's connections, for the shards to share.
    #[must_use]
    pub fn connection_limit(&self) -> Arc<ConnectionLimit> {
        Arc::clone(&self.0.app.settings.connection_limit)
    }

    /// Returns true while any TLS connection has not yet moved to a shard or sent a plain HTTP request.
    #[must_use]
    pub fn has_handshakes(&self) -> bool {
        self.0.app.admission.has_handshakes()
    }

    /// Starts passing one JSON telemetry sample per second to `publish`, for the console's stream.
    pub fn start_sampler(&self, publish: impl Fn(Vec<u8>) + Send + 'static) {
        let app = &self.0.app;
        let stats_path = app.settings.stats_path.clone();
        console::spawn_sampler(&self.0.runtime, app.process.clone(), app.history.clone(), stats_path, publish);
    }

    /// The HTTP server's tokio runtime, which can also run other background tasks such as signal handlers.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// Returns true if the HTTP thread has exited without being stopped, which means that it panicked.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let thread = self.0.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Closes each connection after its current response, waits up to `timeout` for that, and joins the thread. Must
    /// not be called from the server's runtime. Later calls do nothing.
    ///
    /// # Errors
    /// Fails if the HTTP thread panicked.
    pub fn stop(&self, timeout: Duration) -> Result<(), HttpServerError> {
        self.set_draining();
        let thread = self.0.thread.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).take();
        let Some(thread) = thread else { return Ok(()) };
        self.0.stopping.send_replace(Some(timeout));
        thread.join().map_err(|_| HttpServerError::Panicked)
    }
}

/// Serves incoming connections until `stopping` carries a timeout, then lets them finish for that long.
async fn run(
    app: Arc<HttpRequestDispatcher>,
    mut incoming: mpsc::UnboundedReceiver<IncomingHttpConnection>,
    mut stopping: watch::Receiver<Option<Duration>>,
) {
    let stop_signal = stopping.clone();
    if let Some(batches) = &app.settings.batches {
        let (waiters, vital) = (batches.waiters().clone(), app.process.panic_monitor.guard("the commit dispatch task"));
        tokio::spawn(async move {
            let _vital = vital;
            waiters.run().await;
        });
        tokio::spawn(Arc::clone(batches).validate_frames());
        batches.resume();
    }
    for queue in [&app.admission.idle, &app.admission.blocked] {
        let (queue, vital) = (Arc::clone(queue), app.process.panic_monitor.guard("a connection eviction task"));
        tokio::spawn(async move {
            let _vital = vital;
            queue.evict_forever().await;
        });
    }
    let (scheduled, vital) = (Arc::clone(&app), app.process.panic_monitor.guard("the TLS handshake scheduler"));
    tokio::spawn(async move {
        let _vital = vital;
        scheduled.admission.tls.run().await;
    });
    let (mut connections, mut adopted_total) = (tokio::task::JoinSet::new(), 0_u64);
    loop {
        tokio::select! {
            received = incoming.recv() => match received {
                Some(adopted) => {
                    connections.spawn(serve(app.clone(), adopted, stop_signal.clone()));
                    app.admission.tls.has_adoption_backlog.store(!incoming.is_empty(), Relaxed);
                    adopted_total += 1;
                    if adopted_total.is_multiple_of(ADOPTION_BATCH) {
                        tokio::task::yield_now().await;
                    }
                }
                None => break,
            },
            Some(ended) = connections.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "HTTP connection task panicked");
                }
            }
            _ = stopping.wait_for(Option::is_some) => break,
        }
    }
    // Graceful shutdown: first serve the connections that are still queued. The shutdown timeout starts only now, so
    // that time for which this thread was descheduled does not count against it.
    incoming.close();
    while let Some(adopted) = incoming.recv().await {
        connections.spawn(serve(app.clone(), adopted, stop_signal.clone()));
    }
    let timeout = stopping.borrow().unwrap_or_default();
    let all_ended = async {
        while connections.join_next().await.is_some() {}
        app.forwarder.tunnels_closed().await;
    };
    if tokio::time::timeout(timeout, all_ended).await.is_err() {
        connections.shutdown().await;
    }
}
