//! Startup and shutdown of a relay, which has shards and an HTTP server but no data root.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use streamcast_api::HttpServerHandle;
use streamcast_auth::Authenticator;
use streamcast_config::BrokerConfig;
use streamcast_journal::JobSender;
use streamcast_session::{ReloadableTlsConfig, SessionDependencies, SessionInboxMessage, SharedServedStreams};
use streamcast_shards::{ShardCommand, ShardHandle};
use streamcast_streams::{follower_streams, new_registry};
use streamcast_sys::{NodeRole, ProcessState, observe_clock};

use super::health::HEALTH_CHECK_INTERVAL;
use super::http_setup::{start_console_sampler, start_http};
use super::setup::{ProcessSetup, ShardLauncher};
use super::shutdown::{HTTP_DRAIN_TIMEOUT, STOP_POLL, close_listener};
use super::{ShardThread, create_inboxes, join_shards};
use crate::broker::credential_watcher::CredentialWatcher;
use crate::broker::embed::HostSettings;
use crate::broker::error::BrokerError;
use crate::broker::host::unix_socket::UnixSocketListener;
use crate::broker::relay::{RelayService, UpstreamGroup};
use crate::broker::security;

/// The threads and services of a relay.
pub(super) struct RunningRelay {
    /// The base URLs on which the relay listens.
    pub urls: Vec<String>,
    process: Arc<ProcessState>,
    http: HttpServerHandle,
    peers: Vec<ShardHandle<SessionInboxMessage>>,
    threads: Vec<ShardThread>,
    authenticator: Authenticator,
    certificates: Option<ReloadableTlsConfig>,
    stop_timeout: Duration,
    unix_socket: Option<Arc<UnixSocketListener>>,
    _credential_watcher: CredentialWatcher,
    _service: RelayService,
}

impl RunningRelay {
    /// Starts a relay and returns once it accepts connections, whether or not an upstream server is reachable.
    ///
    /// # Errors
    /// Fails if the configuration cannot be applied.
    pub(super) fn start(config: &BrokerConfig) -> Result<Self, BrokerError> {
        let host = HostSettings { is_dedicated_process: true, ..HostSettings::default() };
        let groups = UpstreamGroup::load_all(config)?;
        let ProcessSetup { config, plan, process, authenticator, ktls, certificates, credential_watcher, sockets } =
            ProcessSetup::new(config, &host)?;
        let node = Arc::clone(&process.node);
        node.update(|status| status.role = NodeRole::Relay);
        let (peers, inboxes) = create_inboxes(plan.shards.len()).map_err(BrokerError::ThreadSpawn)?;
        let senders: Vec<_> = peers.iter().map(|peer| peer.inbox.clone()).collect();
        let streams = follower_streams(&config, &process);
        let table = Arc::new(SharedServedStreams::new(streams.table).with_memory_budget(&process.memory));
        let service = RelayService::start(&config, groups, Arc::clone(&table), senders.clone(), &plan, &process)
            .map_err(BrokerError::ThreadSpawn)?;
        let (registry, security) = (new_registry(&config), (&authenticator, &certificates, ktls));
        let routes = (None, &host.http, Some(service.router()));
        let http = start_http(&config, &registry, &process, &plan, &peers, security, routes)?;
        let scheme = if certificates.is_some() { "https" } else { "http" };
        let urls: Vec<_> = sockets.addresses.iter().map(|address| format!("{scheme}://{address}")).collect();
        let (readers, seek) = service.readers();
        let directory = service.directory();
        let context = |shard| SessionDependencies {
            shard,
            streams: Arc::clone(&table),
            node: Arc::clone(&node),
            jobs: JobSender::disconnected(),
            shares_core: false,
            readers: readers.clone(),
            seek: seek.clone(),
            inboxes: senders.clone(),
            authenticator: authenticator.clone(),
            hands_off_upgrades: false,
            is_foreign_stream: None,
            relay: Some(service.interest_sender()),
            upstream: Some(Arc::clone(&directory)),
            compression: config.compression,
            max_shard_filter_bytes: config.memory.max_shard_filter_bytes(),
            process: Arc::clone(&process),
        };
        let launcher = ShardLauncher {
            config: &config,
            plan: &plan,
            process: &process,
            peers: &peers,
            http: &http,
            is_tls: certificates.is_some(),
            writer: None,
        };
        let (listening, mut threads) = (sockets.listen(&config, plan.shards.len())?, Vec::new());
        let unix_socket = listening.unix.clone();
        if let Err(error) = launcher.start(listening, inboxes, context, &mut threads) {
            return Err(join_shards(&peers, threads).unwrap_or(error));
        }
        start_console_sampler(&http, senders[0].clone(), streams.console_index);
        http.set_ready();
        tracing::info!(url = urls[0], "relaying");
        Ok(Self {
            urls,
            process,
            http,
            peers,
            threads,
            authenticator,
            certificates,
            stop_timeout: config.stop_timeout,
            unix_socket,
            _credential_watcher: credential_watcher,
            _service: service,
        })
    }

    /// Reloads the policy, the keys and the certificates.
    pub(super) fn reload(&self) {
        self.process.is_reload_unfinished.store(true, Relaxed);
        security::reload(&self.authenticator, &self.certificates);
        self.process.is_reload_unfinished.store(false, Relaxed);
    }

    /// Serves until `wait` breaks or an essential thread ends. `wait` may block for the time that it is given.
    pub(super) fn supervise(&self, mut wait: impl FnMut(Duration) -> ControlFlow<()>) {
        while !self.has_failed() && wait(HEALTH_CHECK_INTERVAL).is_continue() {
            observe_clock();
        }
    }

    fn has_failed(&self) -> bool {
        self.threads.iter().any(ShardThread::is_finished)
            || self.http.has_ended()
            || self.process.panic_monitor.panicked_component().is_some()
    }

    /// Closes all connections with code 1013, so that their clients try another relay, and joins the threads.
    ///
    /// # Errors
    /// Fails if an essential thread had already failed.
    pub(super) fn stop(mut self) -> Result<(), BrokerError> {
        drop(self.unix_socket.take());
        let deadline = Instant::now() + self.stop_timeout / 2;
        self.http.set_draining();
        for closed in self.peers.iter().map(close_listener).collect::<Vec<_>>() {
            // The shard drops the channel's sender once its listener is closed.
            let _ = closed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        for peer in &self.peers {
            // The first message also makes the shard refuse the connections that are still on their way to it.
            let done = std::sync::mpsc::channel().0;
            peer.inbox.send(ShardCommand::App(SessionInboxMessage::StopPublishers { stream: None, done }), 0);
            peer.inbox.send(ShardCommand::App(SessionInboxMessage::StopSubscribers { stream: None }), 0);
        }
        let is_open = || self.http.has_handshakes() || self.peers.iter().any(|peer| peer.connections.load(Relaxed) > 0);
        while is_open() && Instant::now() < deadline && !self.has_failed() {
            std::thread::sleep(STOP_POLL);
        }
        let failed = join_shards(&self.peers, self.threads);
        let http_stopped = self.http.stop(HTTP_DRAIN_TIMEOUT);
        failed.map_or(Ok(()), Err)?;
        http_stopped?;
        let panicked = self.process.panic_monitor.panicked_component();
        panicked.map_or(Ok(()), |component| Err(BrokerError::ComponentPanicked { component }))
    }
}
