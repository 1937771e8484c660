//! The [`RunningBroker`] and its startup sequence.
//!
//! Startup order: plan cores, probe the kernel, bind addresses, lock and recover the data root, declare streams, then
//! start readers, writer, HTTP server and shards. The data root is not touched until the addresses are bound.

mod health;
mod http_setup;
mod main_loop;
mod promotion;
mod recovery;
mod reload;
mod shutdown;
#[cfg(test)]
mod tests;
mod upgrade;

use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::sync::atomic::AtomicIsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use streamcast_api::{
    ADMIN_SOCKET_FILE, AdminSocketPath, BrokerStreamManager, CommitWaiters, HTTP_SHARD_ID, HttpBatchApiBackend,
    HttpServerHandle, StreamRegistry, is_internal_stream,
};
use streamcast_auth::{Authenticator, BrokerCapacity};
use streamcast_journal::{JournalWriter, ReaderPool, StorageFaultWatch};
use streamcast_lake::{CATALOG_FILE, TableMaintenanceService};
use streamcast_proto::RowBatch;
use streamcast_seek::SeekService;
use streamcast_session::{
    LIVE_ORIGIN_NONE, NonDurableRowBatch, PubSubSessionHandler, ReloadableTlsConfig, SessionDependencies,
    SessionInboxMessage, SharedServedStreams,
};
use streamcast_shards::{
    AcceptNotifier, ListenError, ShardCommand, ShardHandle, ShardInbox, ShardSettings, ShardSpawnOptions, shard_inbox,
    spawn_shard,
};
use streamcast_sys::{
    BackgroundNiceLevel, BrokerTelemetry, ThreadCpuAssignment, WAITING_READER_BYTES, allowed_cores, enable_throttle,
    format_core_list, lower_thread_priority, now_us, observe_clock, plan_cores, try_pin_current_thread,
};

use self::http_setup::{handoff, start_http};
pub(crate) use self::main_loop::{announce, serve};
use self::recovery::RecoveredRoot;
pub(crate) use self::reload::ConfigLoader;
use super::admin::{BrokerAdmin, client_url};
use super::certificate_watcher::CertificateWatcher;
use super::commit_dispatch::CommitToShardsDispatcher;
use super::disk_guard::DiskGuard;
use super::embed::{BrokerHandle, BrokerLink, BrokerServices, HostSettings};
use super::error::BrokerError;
use super::host::sockets::{BoundSockets, RetainedListeners};
use super::host::unix_socket::UnixSocketListener;
use super::host::{clock, directories, io_backend, limits, memory};
use super::query::broker_sql_service;
use super::replication::{NodeRouter, ReplicationNode};
use super::root_watchdog::DataRootWatchdog;
use super::stream::build::StartupStreams;
use super::stream::manager::StreamManager;
use super::stream::registry_runtime;
use super::{placement, preflight, security};
use crate::config::BrokerConfig;

/// Maximum number of shard threads, limited by the range of the shard index in a connection id.
const MAX_SHARDS: usize = HTTP_SHARD_ID as usize;

type ShardThread = JoinHandle<std::io::Result<()>>;

/// A shard's listening sockets, and the channel on which it reports that it has started.
struct ShardListeners {
    listeners: Vec<TcpListener>,
    unix_listener: Option<UnixListener>,
    are_inherited: bool,
    accept_notifier: AcceptNotifier,
    started: mpsc::Sender<()>,
}

/// The threads and services of a broker. Call [`RunningBroker::stop`] to shut it down gracefully. Its methods block, and
/// it must not be dropped in async code.
pub(crate) struct RunningBroker {
    addresses: Vec<SocketAddr>,
    plan: ThreadCpuAssignment,
    telemetry: Arc<BrokerTelemetry>,
    http: HttpServerHandle,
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
    _certificate_watcher: Option<CertificateWatcher>,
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
        if host.is_dedicated_process {
            memory::configure_malloc_arenas();
            limits::raise_rlimits();
        }
        clock::check_clock(SystemTime::now())?;
        observe_clock();
        let allowed = allowed_cores();
        let plan = plan_cores(&config.cores, &allowed)?;
        if plan.shards.len() > MAX_SHARDS {
            return Err(BrokerError::TooManyShards { shards: plan.shards.len(), max: MAX_SHARDS });
        }
        directories::check_directories(config)?;
        preflight::warn_of_ignored_keywords(config);
        log_core_plan(&plan, &allowed);
        preflight::warn_of_sleeping_threads(config, &plan);
        let shards = plan.shards.len();
        let telemetry = Arc::new(BrokerTelemetry::new(shards));
        let auth_plan = plan.clone();
        let authenticator = match host.http.authorization {
            Some(_) => Authenticator::delegating(),
            None => security::open_authenticator(
                config,
                move || enter_background(&auth_plan, BackgroundNiceLevel::Maintenance),
                &telemetry.panic_monitor,
            )?,
        };
        authenticator.set_cross_site_rules(security::cross_site_rules(config));
        let ktls = security::probe_kernel_tls(config);
        let certificates = security::load_certificates(config, ktls.is_some())?;
        let certificate_watcher = security::watch_certificates(certificates.as_ref(), &plan, &telemetry.panic_monitor)?;
        let mut config = BrokerConfig { memory: memory::effective_limits(config, shards), ..config.clone() };
        config.place_tables_in_group();
        config.io = io_backend::resolve(config.io, shards)?;
        let config = &config;
        memory::apply_limit(&config.memory, &telemetry.memory, host.is_dedicated_process);
        let reader_threads = limits::reader_threads(config, &plan);
        limits::check_thread_limit(config, &plan)?;
        let max_connections = limits::max_connections(config, shards);
        if max_connections < config.max_connections as usize {
            tracing::info!(max_connections, "max_connections was lowered to fit the open file limit");
        }
        let sockets = match &host.listeners {
            Some(retained) => retained.reopen()?,
            None => BoundSockets::open(config, shards, host.is_dedicated_process)?,
        };
        let waiting_readers =
            max_connections.min(telemetry.memory.consumer_limit_bytes() / WAITING_READER_BYTES) as u64;
        let capacity = BrokerCapacity { connections: max_connections as u64, waiting_readers };
        authenticator.quotas().configure(config.quotas.clone(), capacity);
        telemetry.max_connections.store(max_connections as u64, Relaxed);
        for (counters, core) in telemetry.shards.iter().zip(&plan.shards) {
            counters.core_plus_one.store(*core as u64 + 1, Relaxed);
        }
        let RecoveredRoot { journal, replication, lake, storage_faults, failures, managed, recorded, streams: built } =
            RecoveredRoot::open(config, &host, (&sockets, certificates.is_some()), &plan, &telemetry)?;
        let (root, path) = (journal.root().to_owned(), journal.path().to_owned());
        let readers = ReaderPool::start(
            &path,
            &lake.archive(),
            reader_threads,
            {
                let plan = plan.clone();
                move || enter_background(&plan, BackgroundNiceLevel::Replay)
            },
            Arc::clone(&telemetry),
        )?;
        let (peers, inboxes) = create_inboxes(shards).map_err(BrokerError::ThreadSpawn)?;
        let senders: Vec<_> = peers.iter().map(|peer| peer.inbox.clone()).collect();
        let StartupStreams { table, console_index: console } = built;
        let table = Arc::new(SharedServedStreams::new(table).with_memory_budget(&telemetry.memory));
        let waiters = CommitWaiters::default();
        let dispatcher = CommitToShardsDispatcher::new(
            Arc::clone(&table),
            senders.clone(),
            config.memory.max_inbox_bytes(),
            waiters.clone(),
        );
        let writer = journal.start(Box::new(dispatcher), Arc::clone(&telemetry), Some(plan.writer))?;
        let seek =
            start_seek_service(&table, &readers, &writer, &plan, &telemetry).map_err(BrokerError::ThreadSpawn)?;
        let cores = plan.background.clone();
        let disk_guard = DiskGuard::start(root.clone(), config.disk, Arc::clone(&telemetry), move || {
            try_pin_current_thread(&cores);
        })
        .map_err(BrokerError::ThreadSpawn)?;
        let registry = registry_runtime::new_registry(config);
        if !replication.as_ref().is_some_and(ReplicationNode::is_follower) {
            registry.load(Box::new(writer.handle()))?;
            lake.start(writer.sender(), Arc::clone(&telemetry));
        }

        let streams = Arc::new(StreamManager::new(
            config.clone(),
            Arc::clone(&table),
            writer.sender(),
            senders.clone(),
            Arc::clone(&telemetry),
            readers.handle(),
            Arc::clone(&lake),
        ));
        streams.set_waiters(&waiters);
        let router = replication.as_ref().map(|node| {
            let state = Arc::clone(streams.replication.get_or_init(|| node.state()));
            let own = NodeRouter::new(state, Arc::clone(&table), readers.handle(), writer.sender());
            placement::route_between_groups(config, Arc::new(own))
        });
        failures.report(&streams, &managed);
        let batches = Arc::new(HttpBatchApiBackend::new(
            Arc::clone(&streams) as Arc<dyn BrokerStreamManager>,
            writer.sender(),
            (readers.handle(), seek.handle()),
            waiters.clone(),
            Arc::clone(&telemetry),
            recorded,
            config.memory.max_http_bytes() as usize,
        ));
        let url = client_url(sockets.addresses[0], certificates.is_some())
            + host.http.path_prefix.as_deref().unwrap_or_default();
        let admin =
            Arc::new(BrokerAdmin { manager: Arc::clone(&streams), batches, url, upgrades: host.upgrades.clone() });
        let services = Arc::new(BrokerServices::new(admin, broker_sql_service(&streams, &plan)));
        security::load_group_secret(config, &authenticator)?;
        let security = (&authenticator, &certificates, ktls);
        let http = start_http(config, &registry, &telemetry, &plan, &peers, security, (&services, &host.http, router))?;
        let handle = BrokerHandle::new(BrokerLink {
            address: sockets.addresses[0],
            control_address: sockets.control_address(),
            runtime: http.runtime().clone(),
            services: Arc::downgrade(&services),
            table: Arc::clone(&table),
            jobs: writer.sender(),
            waiters,
            inboxes: senders.clone(),
            max_inbox_bytes: config.memory.max_inbox_bytes(),
            telemetry: Arc::clone(&telemetry),
        });
        // Bind the socket before clients can connect, so that a command that follows them waits instead of failing.
        let admin_socket = AdminSocketPath::open(&root).and_then(|socket| Ok((socket.bind()?, socket)));
        let mut broker = Self {
            addresses: sockets.addresses.clone(),
            plan,
            telemetry,
            http,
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
            _certificate_watcher: certificate_watcher,
            stop_timeout: config.stop_timeout,
            admin_socket: None,
            disk_guard,
            host,
            storage_faults,
            services,
            handle,
            watchdog: DataRootWatchdog::new(&path, &[CATALOG_FILE]),
        };
        if let Err(error) = broker.start_accepting(config, sockets, inboxes, &table) {
            return Err(broker.abort_start(error));
        }
        let console_inbox = senders[0].clone();
        broker.http.start_sampler(move |row| {
            let rows = single_row_batch(row);
            let live = NonDurableRowBatch { stream: console, origin: LIVE_ORIGIN_NONE, rows, ts_us: now_us() };
            console_inbox.send(ShardCommand::App(SessionInboxMessage::Live(live)), 0);
        });
        match admin_socket.and_then(|(listener, socket)| broker.http.listen_for_admin(listener).map(|()| socket)) {
            Ok(socket) => broker.admin_socket = Some(socket),
            Err(error) => tracing::warn!(%error, "cannot create {ADMIN_SOCKET_FILE}; stream commands need --url"),
        }
        broker.http.set_ready();
        let address = broker.address();
        let streams = broker.telemetry.streams().iter().filter(|stream| !is_internal_stream(&stream.name)).count();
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
        let listening = sockets.listen(config, self.plan.shards.len())?;
        if self.host.may_restart {
            self.retained_listeners = Some(listening.retain(&self.addresses, self.control_address)?);
        }
        if let Some((listener, address)) = listening.control.zip(self.control_address) {
            let listen_error = |source| BrokerError::ControlAddress(ListenError::Io { address, source });
            self.http.listen_for_control(listener).map_err(listen_error)?;
        }
        let senders = self.peers.iter().map(|peer| peer.inbox.clone()).collect();
        let panic_guard = self.telemetry.panic_monitor.guard("the accept notifier");
        let accept_notifier = AcceptNotifier::start(senders, self.plan.background.clone(), panic_guard)
            .map_err(BrokerError::ThreadSpawn)?;
        for peer in self.peers.iter().filter(|_| self.host.is_upgrading) {
            peer.inbox.send_urgent(ShardCommand::SetAccepting(false, mpsc::channel().0));
        }
        let (started, all_started) = mpsc::channel();
        let are_inherited = listening.are_inherited;
        let mut unix_listener = listening.unix.as_deref().map(UnixSocketListener::duplicate).transpose()?;
        self.unix_socket = listening.unix;
        for (index, (listeners, receiver)) in listening.shards.into_iter().zip(inboxes).enumerate() {
            let accept = ShardListeners {
                listeners,
                unix_listener: unix_listener.take(),
                are_inherited,
                accept_notifier: accept_notifier.clone(),
                started: started.clone(),
            };
            self.start_shard(config, index, accept, receiver, table)?;
        }
        drop(started);
        // Count the shards that started. The count cannot hang, because each shard thread either reports a successful
        // start or drops its sender, which closes the channel.
        let running = all_started.iter().count();
        if running < self.threads.len() {
            // Return a placeholder error: the real cause of the failed start replaces it when the shard's thread is
            // joined.
            return Err(BrokerError::ShardFailed { shard: running, detail: "did not start".to_owned() });
        }
        Ok(())
    }

    /// Starts the streams declared through the control API, and the threads that start and stop streams from now on.
    fn start_stream_control(&self) -> Result<(), BrokerError> {
        let (plan, panic_guard) = (self.plan.clone(), self.telemetry.panic_monitor.guard("the registry"));
        registry_runtime::recover_registry(&self.registry, &self.streams, move || {
            enter_background(&plan, BackgroundNiceLevel::Lowest);
            panic_guard
        })?;
        let (plan, panic_guard) = (self.plan.clone(), self.telemetry.panic_monitor.guard("the stream supervisor"));
        self.streams.start_supervisor(move || {
            enter_background(&plan, BackgroundNiceLevel::Maintenance);
            panic_guard
        })
    }

    /// Tears down a partly started broker. The HTTP thread is joined so that it does not drop the last reference to the
    /// table maintenance service, whose Tokio runtime cannot be shut down from async code.
    fn abort_start(self, error: BrokerError) -> BrokerError {
        let failed = join_shards(&self.peers, self.threads);
        let _secondary_error = self.http.stop(Duration::ZERO);
        failed.unwrap_or(error)
    }

    fn start_shard(
        &mut self,
        config: &BrokerConfig,
        index: usize,
        accept: ShardListeners,
        receiver: ShardInbox<ShardCommand<SessionInboxMessage>>,
        table: &Arc<SharedServedStreams>,
    ) -> Result<(), BrokerError> {
        let shares_core = self.plan.shards[index] == self.plan.writer;
        let context = SessionDependencies {
            shard: index,
            streams: Arc::clone(table),
            jobs: self.writer.sender(),
            shares_core,
            readers: self.readers.handle(),
            seek: self.seek.handle(),
            inboxes: self.peers.iter().map(|peer| peer.inbox.clone()).collect(),
            authenticator: self.authenticator.clone(),
            hands_off_upgrades: self.host.http.path_prefix.is_some(),
            is_foreign_stream: placement::foreign_stream_check(config),
            compression: config.compression,
            max_shard_filter_bytes: config.memory.max_shard_filter_bytes(),
            telemetry: Arc::clone(&self.telemetry),
        };
        // At shutdown, do not accept queued connections if TLS is on or the listeners are inherited. Clients retry
        // after a reset during the TLS handshake, but not if the handshake succeeds and shutdown cuts off their
        // request.
        let drains_accept_queue = !accept.are_inherited && self.certificates.is_none();
        let setup = ShardSpawnOptions {
            index,
            core: self.plan.shards[index],
            listeners: accept.listeners,
            unix_listener: accept.unix_listener,
            accept_notifier: accept.accept_notifier,
            ready: accept.started,
            settings: ShardSettings {
                ping_s: seconds(config.keepalive.ping),
                pong_timeout_s: seconds(config.keepalive.timeout),
                max_shutdown_connections: drains_accept_queue
                    .then(|| limits::possible_connections(self.plan.shards.len())),
                max_shard_backlog_bytes: config.memory.max_shard_backlog_bytes(),
                max_shard_buffer_bytes: config.memory.max_shard_buffer_bytes(),
                tls_listener: self.certificates.is_some(),
                io: config.io,
                busy_poll: config.busy_poll && self.plan.may_shard_spin(index),
                ..ShardSettings::default()
            },
            inbox: receiver,
            peers: self.peers.clone(),
            handoff: handoff(&self.http),
            limit: self.http.connection_limit(),
            shared: shares_core.then(|| self.writer.core()),
        };
        let thread =
            spawn_shard(setup, move |_| PubSubSessionHandler::new(context)).map_err(BrokerError::ThreadSpawn)?;
        self.threads.push(thread);
        Ok(())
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

fn log_core_plan(plan: &ThreadCpuAssignment, allowed: &[usize]) {
    if !plan.unavailable.is_empty() {
        tracing::warn!(
            unavailable = format_core_list(&plan.unavailable),
            allowed = format_core_list(allowed),
            "ignoring cores outside this process's cpuset"
        );
    }
    tracing::info!(
        shards = format_core_list(&plan.shards),
        writer = plan.writer,
        background = format_core_list(&plan.background),
        "cores"
    );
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

/// Starts the thread that searches logs by time and keeps the key indexes of the served streams up to date.
fn start_seek_service(
    table: &Arc<SharedServedStreams>,
    readers: &ReaderPool,
    writer: &JournalWriter,
    plan: &ThreadCpuAssignment,
    telemetry: &BrokerTelemetry,
) -> std::io::Result<SeekService> {
    let (table, plan, panic_guard) =
        (Arc::clone(table), plan.clone(), telemetry.panic_monitor.guard("the seek thread"));
    let indexes = move || table.current().served().filter_map(|stream| stream.key_index.clone()).collect();
    SeekService::start(readers.handle(), writer.sender(), Arc::clone(&telemetry.memory), indexes, move || {
        enter_background(&plan, BackgroundNiceLevel::Replay);
        panic_guard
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

fn single_row_batch(mut row: Vec<u8>) -> RowBatch {
    row.push(b'\n');
    let ends = vec![row.len() as u32];
    RowBatch { body: row, ends }
}

fn seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX).max(1)
}
