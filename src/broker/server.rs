//! The [`RunningBroker`] and its startup sequence.
//!
//! Startup order: plan cores, probe the kernel, bind addresses, lock and recover the data root, declare streams, then
//! start readers, writer, HTTP server and shards. The data root is not touched until the addresses are bound.

mod health;
mod http_setup;
mod main_loop;
mod promotion;
mod recovery;
mod relay;
mod reload;
mod setup;
mod shutdown;
mod stand_in;
#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod tests;
mod upgrade;

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::AtomicIsize;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use streamcast_api::{ADMIN_SOCKET_FILE, AdminSocketPath, HttpServerHandle};
use streamcast_auth::Authenticator;
use streamcast_journal::{JournalWriter, ReaderPool, StorageFaultWatch};
use streamcast_lake::{CATALOG_FILE, TableMaintenanceService};
use streamcast_proto::is_internal_stream;
use streamcast_seek::SeekService;
use streamcast_session::{ReloadableTlsConfig, SessionDependencies, SessionInboxMessage, SharedServedStreams};
use streamcast_shards::{ListenError, ShardCommand, ShardHandle, ShardInbox, shard_inbox};
use streamcast_streams::{
    CommitWaiters, StartupStreams, StreamManager, StreamManagerParts, StreamRegistry, StreamService, new_registry,
    recover_registry,
};
use streamcast_sys::{
    BackgroundNiceLevel, NodeStatus, ProcessState, ThreadCpuAssignment, Watched, enable_throttle,
    lower_thread_priority, try_pin_current_thread,
};

use self::http_setup::{start_console_sampler, start_http};
pub(crate) use self::main_loop::{announce, serve};
use self::recovery::RecoveredRoot;
pub(crate) use self::reload::ConfigLoader;
use self::setup::{ProcessSetup, ShardLauncher};
use super::commit_dispatch::CommitToShardsDispatcher;
use super::credential_watcher::CredentialWatcher;
use super::disk_guard::DiskGuard;
use super::embed::{BrokerHandle, BrokerLink, BrokerServices, HostSettings};
use super::error::BrokerError;
use super::host::limits;
use super::host::sockets::{BoundSockets, RetainedListeners, listen_for_postgres};
use super::host::unix_socket::UnixSocketListener;
use super::node_admin::{BrokerNodeAdmin, client_url};
use super::query::{PostgresServer, ViewService, broker_sql_service, start_views};
use super::replication::{NodeRouter, ReplicationNode, probe_leader};
use super::root_watchdog::DataRootWatchdog;
use super::{placement, security};
use streamcast_config::{BrokerConfig, ConfigErrorKind, ConfigKey, ConfigValueError};

type ShardThread = JoinHandle<std::io::Result<()>>;

/// The threads and services of a broker. Call [`RunningBroker::stop`] to shut it down gracefully. Its methods block, and
/// it must not be dropped in async code.
pub(crate) struct RunningBroker {
    addresses: Vec<SocketAddr>,
    plan: ThreadCpuAssignment,
    node: Arc<Watched<NodeStatus>>,
    process: Arc<ProcessState>,
    /// `None` once the shutdown has begun.
    views: Option<ViewService>,
    http: HttpServerHandle,
    postgres: Option<PostgresServer>,
    peers: Vec<ShardHandle<SessionInboxMessage>>,
    threads: Vec<ShardThread>,
    writer: JournalWriter,
    replication: Option<ReplicationNode>,
    /// Set if the broker may be upgraded, or restart as a follower.
    retained_listeners: Option<RetainedListeners>,
    unix_socket: Option<Arc<UnixSocketListener>>,
    readers: ReaderPool,
    seek: SeekService,
    streams: Arc<StreamManager>,
    registry: StreamRegistry,
    control_address: Option<SocketAddr>,
    authenticator: Authenticator,
    lake: Arc<TableMaintenanceService>,
    certificates: Option<ReloadableTlsConfig>,
    _credential_watcher: CredentialWatcher,
    stop_timeout: Duration,
    watchdog: DataRootWatchdog,
    admin_socket: Option<AdminSocketPath>,
    disk_guard: DiskGuard,
    host: HostSettings,
    /// `None` if a fatal storage fault ends the process.
    storage_faults: Option<StorageFaultWatch>,
    services: Arc<BrokerServices>,
    handle: BrokerHandle,
}

impl RunningBroker {
    /// Starts a broker and returns once it accepts connections.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or cannot be applied. Threads that were already started exit when their
    /// channels close. If an address is in use or the configuration is invalid, the data root is unchanged.
    pub(crate) fn start(config: &BrokerConfig, host: HostSettings) -> Result<Self, BrokerError> {
        Self::start_after(config, host, || {})
    }

    /// Like [`Self::start`], and calls `free_sockets` before the broker uses its listeners and its admin socket.
    fn start_after(
        config: &BrokerConfig,
        host: HostSettings,
        free_sockets: impl FnOnce(),
    ) -> Result<Self, BrokerError> {
        if config.is_relay() {
            let problem = ConfigErrorKind::InvalidRelay("only the commands `serve` and `relay` can run a relay");
            return Err(ConfigValueError::new(ConfigKey::Relay, &problem).into());
        }
        let ProcessSetup { config, plan, process, authenticator, ktls, certificates, credential_watcher, sockets } =
            ProcessSetup::new(config, &host)?;
        let postgres_socket = listen_for_postgres(&config, &sockets)?;
        let (config, shards) = (&config, plan.shards.len());
        let reader_threads = limits::reader_threads(config, &plan);
        let RecoveredRoot { journal, replication, lake, storage_faults, failures, managed, recorded, streams: built } =
            RecoveredRoot::open(config, &host, (&sockets, certificates.is_some()), &plan, &process)?;
        let (root, path) = (journal.root().to_owned(), journal.path().to_owned());
        let readers = ReaderPool::start(
            &path,
            &lake.archive(),
            reader_threads,
            {
                let plan = plan.clone();
                move || enter_background(&plan, BackgroundNiceLevel::Replay)
            },
            Arc::clone(&process),
        )?;
        let (peers, inboxes) = create_inboxes(shards).map_err(BrokerError::ThreadSpawn)?;
        let senders: Vec<_> = peers.iter().map(|peer| peer.inbox.clone()).collect();
        let StartupStreams { table, console_index: console } = built;
        let table = Arc::new(SharedServedStreams::new(table).with_memory_budget(&process.memory));
        let waiters = CommitWaiters::default();
        let dispatcher = CommitToShardsDispatcher::new(
            Arc::clone(&table),
            senders.clone(),
            config.memory.max_inbox_bytes(),
            waiters.clone(),
        );
        let writer = journal.start(Box::new(dispatcher), Arc::clone(&process), Some(plan.writer))?;
        let seek = start_seek_service(&table, &readers, &writer, &plan, &process).map_err(BrokerError::ThreadSpawn)?;
        let cores = plan.background.clone();
        let disk_guard = DiskGuard::start(root.clone(), config.disk, Arc::clone(&process), move || {
            try_pin_current_thread(&cores);
        })
        .map_err(BrokerError::ThreadSpawn)?;
        let registry = new_registry(config);
        if !replication.as_ref().is_some_and(ReplicationNode::is_follower) {
            registry.load(Box::new(writer.handle()))?;
            lake.start(writer.sender(), Arc::clone(&process));
        }

        let parts = StreamManagerParts {
            table: Arc::clone(&table),
            jobs: writer.sender(),
            inboxes: senders.clone(),
            process: Arc::clone(&process),
            readers: readers.handle(),
            lake: Arc::clone(&lake),
            registry: registry.clone(),
            waiters: waiters.clone(),
            node: Arc::clone(&process.node),
            replication: replication.as_ref().map(|node| node.state() as _),
        };
        let streams = Arc::new(StreamManager::new(config.clone(), parts));
        let router = replication.as_ref().map(|node| {
            let takeovers = Arc::clone(&streams.takeovers);
            let own = NodeRouter::new(node.state(), Arc::clone(&table), readers.handle(), takeovers);
            placement::route_between_groups(config, Arc::new(own))
        });
        failures.report(&streams, &managed);
        let budget_bytes = config.memory.max_http_bytes() as usize;
        let service = Arc::new(StreamService::new(Arc::clone(&streams), seek.handle(), recorded, budget_bytes));
        let url = client_url(sockets.addresses[0], certificates.is_some())
            + host.http.path_prefix.as_deref().unwrap_or_default();
        let node = Arc::new(BrokerNodeAdmin {
            url,
            replication: replication.as_ref().map(ReplicationNode::state),
            upgrades: host.upgrades.clone(),
        });
        let services = Arc::new(BrokerServices::new(service, node, broker_sql_service(&streams, &plan)));
        let follow_signers = security::join_signers(config, &authenticator)?;
        replication.iter().for_each(|node| node.follow_signers(&authenticator));
        let security = (&authenticator, &certificates, ktls);
        let http =
            start_http(config, &registry, &process, &plan, &peers, security, (Some(&*services), &host.http, router))?;
        if let Some(task) = follow_signers {
            http.runtime().spawn(task);
        }
        if let Some(node) = replication.as_ref().filter(|node| node.is_follower()) {
            http.runtime().spawn(probe_leader(node.state(), http.clone()));
        }
        let handle = BrokerHandle::new(BrokerLink {
            address: sockets.addresses[0],
            control_address: sockets.control_address(),
            postgres_address: postgres_socket.as_ref().map(|(address, _)| *address),
            runtime: http.runtime().clone(),
            services: Arc::downgrade(&services),
            table: Arc::clone(&table),
            jobs: writer.sender(),
            waiters,
            inboxes: senders.clone(),
            max_inbox_bytes: config.memory.max_inbox_bytes(),
            process: Arc::clone(&process),
            replication: replication.as_ref().map(ReplicationNode::state),
        });
        free_sockets();
        // Bind the socket before clients can connect, so that a command that follows them waits instead of failing.
        let admin_socket = AdminSocketPath::open(&root).and_then(|socket| Ok((socket.bind()?, socket)));
        let views = Some(start_views(&services.streams, &plan, http.runtime()));
        let mut broker = Self {
            views,
            addresses: sockets.addresses.clone(),
            plan,
            node: Arc::clone(&process.node),
            process,
            http,
            postgres: None,
            peers,
            threads: Vec::new(),
            writer,
            replication,
            retained_listeners: None,
            unix_socket: None,
            readers,
            seek,
            streams,
            registry,
            control_address: sockets.control_address(),
            authenticator,
            lake,
            certificates,
            _credential_watcher: credential_watcher,
            stop_timeout: config.stop_timeout,
            admin_socket: None,
            disk_guard,
            host,
            storage_faults,
            services,
            handle,
            watchdog: DataRootWatchdog::new(&path, &[CATALOG_FILE]),
        };
        let accepting = broker.start_accepting(config, sockets, inboxes, &table);
        if let Err(error) = accepting.and_then(|()| broker.start_postgres(postgres_socket)) {
            return Err(broker.abort_start(error));
        }
        start_console_sampler(&broker.http, senders[0].clone(), console);
        match admin_socket.and_then(|(listener, socket)| broker.http.listen_for_admin(listener).map(|()| socket)) {
            Ok(socket) => broker.admin_socket = Some(socket),
            Err(error) => tracing::warn!(%error, "cannot create {ADMIN_SOCKET_FILE}; stream commands need --url"),
        }
        broker.http.set_ready();
        let address = broker.address();
        let streams = broker.process.streams().iter().filter(|stream| !is_internal_stream(&stream.name)).count();
        let is_empty = streams == 0 && broker.streams.failed_streams().is_empty() && !broker.streams.is_follower();
        if is_empty && broker.host.is_dedicated_process {
            tracing::warn!(
                "no streams yet; add one with `create`, in the configuration file (see --print-config) or over HTTP"
            );
        }
        tracing::info!(%address, streams, root = %config.root.display(), "serving");
        Ok(broker)
    }

    /// Restarts the streams declared through the control API, then starts listening and spawns the shard threads.
    fn start_accepting(
        &mut self,
        config: &BrokerConfig,
        sockets: BoundSockets,
        inboxes: ShardInboxes,
        table: &Arc<SharedServedStreams>,
    ) -> Result<(), BrokerError> {
        // Start the streams declared through the control API before accepting connections: clients treat "unknown
        // stream" as permanent and would not reconnect.
        if !self.streams.is_follower() {
            self.start_stream_control()?;
        }
        if let Some(node) = &mut self.replication {
            node.attach(&self.streams)?;
        }
        if !self.streams.is_follower() {
            self.declare_views()?;
        }
        let mut listening = sockets.listen(config, self.plan.shards.len())?;
        if self.host.may_restart {
            self.retained_listeners = Some(listening.retain(&self.addresses, self.control_address)?);
        }
        if let Some((listener, address)) = listening.control.take().zip(self.control_address) {
            let listen_error = |source| BrokerError::ControlAddress(ListenError::Io { address, source });
            self.http.listen_for_control(listener).map_err(listen_error)?;
        }
        for peer in self.peers.iter().filter(|_| self.host.is_upgrading) {
            peer.inbox.send_urgent(ShardCommand::SetAccepting(false, mpsc::channel().0));
        }
        self.unix_socket.clone_from(&listening.unix);
        let context = |shard: usize| SessionDependencies {
            shard,
            streams: Arc::clone(table),
            node: Arc::clone(&self.node),
            jobs: self.writer.sender(),
            shares_core: self.plan.shards[shard] == self.plan.writer,
            readers: self.readers.handle(),
            seek: self.seek.handle(),
            inboxes: self.peers.iter().map(|peer| peer.inbox.clone()).collect(),
            authenticator: self.authenticator.clone(),
            hands_off_upgrades: self.host.http.path_prefix.is_some(),
            is_foreign_stream: placement::foreign_stream_check(config),
            relay: None,
            upstream: None,
            compression: config.compression,
            max_shard_filter_bytes: config.memory.max_shard_filter_bytes(),
            process: Arc::clone(&self.process),
        };
        let launcher = ShardLauncher {
            config,
            plan: &self.plan,
            process: &self.process,
            peers: &self.peers,
            http: &self.http,
            is_tls: self.certificates.is_some(),
            writer: Some(&self.writer),
        };
        launcher.start(listening, inboxes, context, &mut self.threads)
    }

    /// Creates the configured views. Only an invalid one fails the start; the others are retried.
    fn declare_views(&mut self) -> Result<(), BrokerError> {
        match self.services.streams.declare_configured_views() {
            Err(error) if error.is_invalid_request() => return Err(error.into()),
            Err(_) => self.views.iter_mut().for_each(ViewService::declare_in_background),
            Ok(()) => {}
        }
        Ok(())
    }

    fn start_postgres(&mut self, socket: Option<(SocketAddr, TcpListener)>) -> Result<(), BrokerError> {
        let Some((address, listener)) = socket else { return Ok(()) };
        let plan = self.plan.clone();
        let started = PostgresServer::start(listener, self.http.clone(), move || {
            enter_background(&plan, BackgroundNiceLevel::Lowest)
        });
        self.postgres =
            Some(started.map_err(|source| BrokerError::PostgresAddress(ListenError::Io { address, source }))?);
        Ok(())
    }

    /// Starts the streams declared through the control API, and the threads that start and stop streams from now on.
    fn start_stream_control(&self) -> Result<(), BrokerError> {
        let (plan, panic_guard) = (self.plan.clone(), self.process.panic_monitor.guard("the registry"));
        recover_registry(&self.streams, move || {
            enter_background(&plan, BackgroundNiceLevel::Lowest);
            panic_guard
        })?;
        let (plan, panic_guard) = (self.plan.clone(), self.process.panic_monitor.guard("the stream supervisor"));
        self.streams.start_supervisor(move || {
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            panic_guard
        })?;
        Ok(())
    }

    /// Tears down a partly started broker. The HTTP thread is joined so that it does not drop the last reference to the
    /// table maintenance service, whose Tokio runtime cannot be shut down from async code.
    fn abort_start(mut self, error: BrokerError) -> BrokerError {
        self.views = None;
        let failed = join_shards(&self.peers, self.threads);
        let _secondary_error = self.http.stop(Duration::ZERO);
        failed.unwrap_or(error)
    }

    /// The address on which the broker listens; the first one if a service manager passed several sockets.
    #[must_use]
    pub(crate) fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// The control API's address, if `control_listen` gives it a separate one.
    #[must_use]
    pub(crate) fn control_address(&self) -> Option<SocketAddr> {
        self.control_address
    }

    #[cfg(test)]
    pub(crate) fn streams(&self) -> &Arc<StreamManager> {
        &self.streams
    }

    #[cfg(test)]
    pub(crate) fn start_for_test(config: &BrokerConfig) -> Result<Self, BrokerError> {
        Self::start(config, HostSettings { is_dedicated_process: true, ..HostSettings::default() })
    }

    /// The handle for in-process calls.
    pub(crate) fn handle(&self) -> BrokerHandle {
        self.handle.clone()
    }

    fn has_dead_shard(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

type ShardInboxes = Vec<ShardInbox<ShardCommand<SessionInboxMessage>>>;

fn create_inboxes(shards: usize) -> std::io::Result<(Vec<ShardHandle<SessionInboxMessage>>, ShardInboxes)> {
    (0..shards)
        .map(|_| {
            let (sender, receiver) = shard_inbox()?;
            Ok((ShardHandle { inbox: sender, connections: Arc::new(AtomicIsize::new(0)) }, receiver))
        })
        .collect()
}

/// Pins the calling thread, and threads it spawns, to the background cores. Lowers its priority and
/// throttles it if a shard or the writer shares one of them.
pub(super) fn enter_background(plan: &ThreadCpuAssignment, class: BackgroundNiceLevel) {
    try_pin_current_thread(&plan.background);
    if plan.shares_background() {
        lower_thread_priority(class);
        enable_throttle();
    }
}

/// Starts the threads that search logs by time and keep the key indexes of the served streams up to date.
fn start_seek_service(
    table: &Arc<SharedServedStreams>,
    readers: &ReaderPool,
    writer: &JournalWriter,
    plan: &ThreadCpuAssignment,
    process: &Arc<ProcessState>,
) -> std::io::Result<SeekService> {
    let (table, plan, process) = (Arc::clone(table), plan.clone(), Arc::clone(process));
    let indexes = move || table.current().served().filter_map(|stream| stream.key_index.clone()).collect();
    SeekService::start(readers.handle(), writer.sender(), Arc::clone(&process.memory), indexes, move || {
        enter_background(&plan, BackgroundNiceLevel::Replay);
        process.panic_monitor.guard("a seek thread")
    })
}

/// Stops and joins all shards. Returns the error of the first shard that failed.
fn join_shards(peers: &[ShardHandle<SessionInboxMessage>], threads: Vec<ShardThread>) -> Option<BrokerError> {
    for peer in peers {
        peer.inbox.send_urgent(ShardCommand::App(SessionInboxMessage::DiscardBlocks));
        peer.inbox.send(ShardCommand::Quit, 0);
    }
    let mut failed = None;
    for (shard, thread) in threads.into_iter().enumerate() {
        let detail = match thread.join() {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "panicked".to_owned(),
        };
        failed = failed.or(Some(BrokerError::ShardFailed { shard, detail }));
    }
    failed
}
