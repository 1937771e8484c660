//! The thread that accepts connections and runs their sessions.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use streamcast_api::HttpServerHandle;
use subtle::ConstantTimeEq as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::{INTERNAL_ERROR, PgError, Result, TOO_MANY_CONNECTIONS};
use crate::login::log_in;
use crate::session::Session;

const MAX_SESSIONS: usize = 1000;

/// The number of connections that have not logged in. A further one closes the oldest, so they cannot block a login.
const MAX_PENDING_LOGINS: usize = 256;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The silence after which TCP probes a peer, and the interval between the probes.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The time that sessions get to send their last message.
const STOP_TIMEOUT: Duration = Duration::from_millis(100);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A listener for PostgreSQL clients. Dropping it closes the listener and all sessions, and waits for its thread.
pub struct PostgresServer {
    stopping: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

impl PostgresServer {
    /// Serves `listener` on a new thread, which first calls `init_thread`. `http` authenticates and runs the queries.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(
        listener: TcpListener,
        http: HttpServerHandle,
        init_thread: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        listener.set_nonblocking(true)?;
        let listener = {
            let _context = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let (stopping, stopped) = watch::channel(false);
        let shared = Arc::new(SharedState { http, stopping: stopped, sessions: Mutex::default() });
        let thread = std::thread::Builder::new().name("postgres".to_owned()).spawn(move || {
            init_thread();
            runtime.block_on(serve(listener, shared));
        })?;
        Ok(Self { stopping, thread: Some(thread) })
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.stopping.send_replace(true);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the PostgreSQL thread panicked");
        }
    }
}

/// State that all sessions share.
pub(crate) struct SharedState {
    pub(crate) http: HttpServerHandle,
    stopping: watch::Receiver<bool>,
    /// The secret of each session and the means to cancel its statement, by its process id.
    sessions: Mutex<HashMap<i32, (i32, watch::Sender<()>)>>,
}

/// The entry of a session among those that can be cancelled.
pub(crate) struct Registration {
    pub(crate) process_id: i32,
    pub(crate) secret: i32,
    pub(crate) cancellations: watch::Receiver<()>,
    pub(crate) shared: Arc<SharedState>,
}

impl SharedState {
    fn sessions(&self) -> MutexGuard<'_, HashMap<i32, (i32, watch::Sender<()>)>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn register(self: &Arc<Self>) -> Result<Registration> {
        let mut sessions = self.sessions();
        if sessions.len() >= MAX_SESSIONS {
            return Err(PgError::fatal(TOO_MANY_CONNECTIONS, format!("{MAX_SESSIONS} sessions are already open")));
        }
        let random = || getrandom::u32().map(u32::cast_signed).map_err(|error| PgError::fatal(INTERNAL_ERROR, error));
        let mut process_id = random()? & i32::MAX;
        while sessions.contains_key(&process_id) {
            process_id = random()? & i32::MAX;
        }
        let secret = random()?;
        let (cancel, cancellations) = watch::channel(());
        sessions.insert(process_id, (secret, cancel));
        Ok(Registration { process_id, secret, cancellations, shared: self.clone() })
    }

    pub(crate) fn cancel(&self, process_id: i32, secret: i32) {
        if let Some((known, cancel)) = self.sessions().get(&process_id)
            && known.ct_eq(&secret).into()
        {
            cancel.send_replace(());
        }
    }

    /// Resolves when the server stops.
    pub(crate) async fn stopped(&self) {
        let _ = self.stopping.clone().wait_for(|is_stopping| *is_stopping).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.sessions().remove(&self.process_id);
    }
}

async fn serve(listener: tokio::net::TcpListener, shared: Arc<SharedState>) {
    let mut logins = JoinSet::new();
    let mut sessions = JoinSet::new();
    let mut oldest_first = VecDeque::new();
    loop {
        tokio::select! {
            () = shared.stopped() => break,
            Some(_) = sessions.join_next() => {}
            Some(login) = logins.join_next() => {
                if let Ok(Some(session)) = login {
                    sessions.spawn(Session::run(session));
                }
            }
            accepted = listener.accept() => match accepted {
                Ok((socket, peer)) => {
                    oldest_first.push_back(logins.spawn(open_session(socket, peer, shared.clone())));
                    oldest_first.retain(|login| !login.is_finished());
                    if oldest_first.len() > MAX_PENDING_LOGINS && let Some(oldest) = oldest_first.pop_front() {
                        oldest.abort();
                    }
                }
                Err(error) => {
                    shared.http.connection_limit().on_accept_error(&error);
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    drop((listener, logins));
    let _ = timeout(STOP_TIMEOUT, async { while sessions.join_next().await.is_some() {} }).await;
}

async fn open_session(socket: TcpStream, peer: SocketAddr, shared: Arc<SharedState>) -> Option<Session> {
    let _counted = shared.http.connection_limit().count_http_socket();
    socket.set_nodelay(true).ok()?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive).ok()?;
    let login = timeout(LOGIN_TIMEOUT, log_in(socket, peer.ip().to_canonical(), &shared)).await.ok()?;
    login.inspect_err(|error| tracing::debug!(%peer, error = error.message, "PostgreSQL login failed")).ok()?
}
