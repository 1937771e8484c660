//! The steps of a startup that a broker and a relay share: cores, limits, credentials, sockets and shard threads.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use streamcast_api::HttpServerHandle;
use streamcast_auth::{Authenticator, BrokerCapacity};
use streamcast_config::BrokerConfig;
use streamcast_journal::JournalWriter;
use streamcast_session::{
    KernelTls, PubSubSessionHandler, ReloadableTlsConfig, SessionDependencies, SessionInboxMessage,
};
use streamcast_shards::{AcceptNotifier, ShardHandle, ShardSettings, ShardSpawnOptions, spawn_shard};
use streamcast_streams::HTTP_SHARD_ID;
use streamcast_sys::{
    BackgroundNiceLevel, ProcessState, ThreadCpuAssignment, WAITING_READER_BYTES, allowed_cores, format_core_list,
    observe_clock, plan_cores,
};

use super::http_setup::handoff;
use super::{ShardInboxes, ShardThread, enter_background};
use crate::broker::credential_watcher::CredentialWatcher;
use crate::broker::embed::HostSettings;
use crate::broker::error::BrokerError;
use crate::broker::host::sockets::{BoundSockets, ListeningSockets};
use crate::broker::host::unix_socket::UnixSocketListener;
use crate::broker::host::{clock, directories, io_backend, limits, memory};
use crate::broker::{preflight, security};

/// Maximum number of shard threads, limited by the range of the shard index in a connection id.
const MAX_SHARDS: usize = HTTP_SHARD_ID as usize;

/// The resources that a process acquires before it opens a data root or connects upstream.
pub(super) struct ProcessSetup {
    /// The configuration with the memory limits and the I/O backend that apply on this host.
    pub config: BrokerConfig,
    pub plan: ThreadCpuAssignment,
    pub process: Arc<ProcessState>,
    pub authenticator: Authenticator,
    pub ktls: Option<KernelTls>,
    pub certificates: Option<ReloadableTlsConfig>,
    pub credential_watcher: CredentialWatcher,
    pub sockets: BoundSockets,
}

impl ProcessSetup {
    /// # Errors
    /// Fails if the configuration cannot be applied on this host.
    pub(super) fn new(config: &BrokerConfig, host: &HostSettings) -> Result<Self, BrokerError> {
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
        let process = Arc::new(ProcessState::new(shards));
        let auth_plan = plan.clone();
        let authenticator = match host.http.authorization {
            Some(_) => Authenticator::delegating(),
            None => security::open_authenticator(
                config,
                move || enter_background(&auth_plan, BackgroundNiceLevel::Maintenance),
                &process.panic_monitor,
            )?,
        };
        authenticator.set_cross_site_rules(security::cross_site_rules(config));
        let ktls = security::probe_kernel_tls(config);
        let certificates = security::load_certificates(config, ktls.is_some())?;
        let credential_watcher =
            security::watch_credentials(config, &authenticator, certificates.as_ref(), &plan, &process.panic_monitor)?;
        let mut config = BrokerConfig { memory: config.memory.within_cgroup(shards), ..config.clone() };
        config.place_tables_in_group();
        config.io = io_backend::resolve(config.io, shards)?;
        memory::apply_limit(&config.memory, &process.memory, host.is_dedicated_process);
        limits::check_thread_limit(&config, &plan)?;
        let max_connections = limits::max_connections(&config, shards);
        if max_connections < config.max_connections as usize {
            tracing::info!(max_connections, "max_connections was lowered to fit the open file limit");
        }
        let sockets = match &host.listeners {
            Some(retained) => retained.reopen()?,
            None => BoundSockets::open(&config, shards, host.is_dedicated_process)?,
        };
        let waiting_readers = max_connections.min(process.memory.consumer_limit_bytes() / WAITING_READER_BYTES) as u64;
        let capacity = BrokerCapacity { connections: max_connections as u64, waiting_readers };
        authenticator.quotas().configure(config.quotas.clone(), capacity);
        process.max_connections.store(max_connections as u64, Relaxed);
        for (counters, core) in process.metrics.shards.iter().zip(&plan.shards) {
            counters.core_plus_one.store(*core as u64 + 1, Relaxed);
        }
        Ok(Self { config, plan, process, authenticator, ktls, certificates, credential_watcher, sockets })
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

/// Starts the shard threads.
pub(super) struct ShardLauncher<'a> {
    pub config: &'a BrokerConfig,
    pub plan: &'a ThreadCpuAssignment,
    pub process: &'a ProcessState,
    pub peers: &'a [ShardHandle<SessionInboxMessage>],
    pub http: &'a HttpServerHandle,
    pub is_tls: bool,
    /// `None` on a relay.
    pub writer: Option<&'a JournalWriter>,
}

impl ShardLauncher<'_> {
    /// Adds a thread per shard to `threads`, and waits until all have started. `context` gets the shard's index.
    ///
    /// # Errors
    /// Fails if a shard does not start. The caller must then join `threads`.
    pub(super) fn start(
        &self,
        listening: ListeningSockets,
        inboxes: ShardInboxes,
        context: impl Fn(usize) -> SessionDependencies,
        threads: &mut Vec<ShardThread>,
    ) -> Result<(), BrokerError> {
        let senders = self.peers.iter().map(|peer| peer.inbox.clone()).collect();
        let panic_guard = self.process.panic_monitor.guard("the accept notifier");
        let accept_notifier = AcceptNotifier::start(senders, self.plan.background.clone(), panic_guard)
            .map_err(BrokerError::ThreadSpawn)?;
        let (started, all_started) = mpsc::channel();
        let mut unix_listener = listening.unix.as_deref().map(UnixSocketListener::duplicate).transpose()?;
        for (index, (listeners, inbox)) in listening.shards.into_iter().zip(inboxes).enumerate() {
            let context = context(index);
            let setup = ShardSpawnOptions {
                index,
                core: self.plan.shards[index],
                listeners,
                unix_listener: unix_listener.take(),
                accept_notifier: accept_notifier.clone(),
                ready: started.clone(),
                settings: self.settings(index, listening.are_inherited),
                inbox,
                peers: self.peers.to_vec(),
                handoff: handoff(self.http),
                limit: self.http.connection_limit(),
                shared: self.writer.filter(|_| context.shares_core).map(JournalWriter::core),
            };
            let thread = spawn_shard(setup, move |_| PubSubSessionHandler::new(context));
            threads.push(thread.map_err(BrokerError::ThreadSpawn)?);
        }
        drop(started);
        // Count the shards that started. The count cannot hang, because each shard thread either reports a successful
        // start or drops its sender, which closes the channel.
        let running = all_started.iter().count();
        if running < threads.len() {
            // Return a placeholder error: the real cause of the failed start replaces it when the shard's thread is
            // joined.
            return Err(BrokerError::ShardFailed { shard: running, detail: "did not start".to_owned() });
        }
        Ok(())
    }

    fn settings(&self, shard: usize, are_listeners_inherited: bool) -> ShardSettings {
        let config = self.config;
        // At shutdown, do not accept queued connections if TLS is on or the listeners are inherited. Clients retry
        // after a reset during the TLS handshake, but not if the handshake succeeds and shutdown cuts off their
        // request.
        let drains_accept_queue = !are_listeners_inherited && !self.is_tls;
        ShardSettings {
            ping_s: seconds(config.keepalive.ping),
            pong_timeout_s: seconds(config.keepalive.timeout),
            max_shutdown_connections: drains_accept_queue.then(|| limits::possible_connections(self.plan.shards.len())),
            max_shard_backlog_bytes: config.memory.max_shard_backlog_bytes(),
            max_shard_buffer_bytes: config.memory.max_shard_buffer_bytes(),
            tls_listener: self.is_tls,
            io: config.io,
            busy_poll: config.busy_poll && self.plan.may_shard_spin(shard),
            ..ShardSettings::default()
        }
    }
}

fn seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX).max(1)
}
