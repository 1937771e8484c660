//! A broker from start to stop.
//!
//! Start: kernel probed, cores planned, addresses taken, root locked and recovered, streams declared, readers, writer,
//! HTTP, shards. Nothing in the root is touched before the addresses are there.

mod stop;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicIsize};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use streamcast_api::batches::{Answers, Directory, HTTP_SHARD, Service};
use streamcast_api::http;
use streamcast_api::http::console::is_internal;
use streamcast_api::http::{HttpHandle, HttpSettings};
use streamcast_api::registry::{REGISTRY_FILE, Registry};
use streamcast_auth::{Action, Gate};
use streamcast_journal::reader::Readers;
use streamcast_journal::{self, JournalSettings, Recorded, Writer};
use streamcast_lake::catalog::CATALOG_FILE;
use streamcast_lake::life;
use streamcast_lake::mover::Lake;
use streamcast_proto::wire::RowBatch;
use streamcast_session::tls::{Certificates, Handshaken, KernelTls};
use streamcast_session::{self, CatalogCell, LIVE_ORIGIN_NONE, Links, LiveRows, Remote, SessionApp};
use streamcast_shards::doorbell::Doorbell;
use streamcast_shards::listen::ListenError;
use streamcast_shards::{Command, Handoff, Peer, Settings, UpgradeHead, inbox, probe, shard};
use streamcast_sys::cores::{CorePlan, Distance};
use streamcast_sys::telemetry::{Telemetry, now_us};
use streamcast_sys::{cores, manner};

use super::build::{self, Built};
use super::delivery::Delivery;
use super::error::BrokerError;
use super::ground::Ground;
use super::sockets::Sockets;
use super::streams::Streams;
use super::{access, awake, check, clock, directories, limits, managed, memory, notify, remains, signals, tables};
use crate::config::{Config, ConfigFile};

/// The most shards a token can name.
const MAX_SHARDS: usize = HTTP_SHARD as usize;

/// How often a broker that serves looks whether all of it is alive.
const LOOK_EVERY: Duration = Duration::from_millis(500);

type ShardThread = JoinHandle<std::io::Result<()>>;

/// Where a shard lets peers in, and where it says that it does.
struct Door {
    listeners: Vec<TcpListener>,
    are_passed: bool,
    doorbell: Doorbell,
    begun: mpsc::Sender<()>,
}

/// A broker that serves.
pub struct Broker {
    addresses: Vec<SocketAddr>,
    plan: CorePlan,
    telemetry: Arc<Telemetry>,
    http: HttpHandle,
    peers: Vec<Peer<Remote>>,
    threads: Vec<ShardThread>,
    writer: Writer,
    readers: Readers,
    streams: Arc<Streams>,
    registry: Registry,
    control_address: Option<SocketAddr>,
    gate: Gate,
    lake: Arc<Lake>,
    certificates: Option<Certificates>,
    stop_timeout: Duration,
    ground: Ground,
}

impl Broker {
    /// Starts everything; returns when connections are accepted.
    ///
    /// # Errors
    /// Everything that keeps a broker from serving; nothing is left running then but threads that end with
    /// their channels. Where an address is taken, or the configuration is wrong, the data root is as it was.
    pub fn start(config: &Config) -> Result<Self, BrokerError> {
        memory::keep_arenas_apart();
        clock::check(SystemTime::now())?;
        let allowed = cores::allowed_cores();
        let plan = cores::plan(&config.cores, &allowed)?;
        if plan.shards.len() > MAX_SHARDS {
            return Err(BrokerError::TooManyShards { shards: plan.shards.len(), most: MAX_SHARDS });
        }
        directories::check(config)?;
        check::report_ignored(config);
        report_cores(&plan, &allowed);
        let shards = plan.shards.len();
        let telemetry = Arc::new(Telemetry::new(shards));
        let for_gate = plan.clone();
        let gate = access::gate(config, move || settle(&for_gate, Distance::Near), &telemetry.vitals)?;
        let kernel = access::kernel(config);
        let certificates = access::certificates(config, kernel.is_some())?;
        let config = &Config { memory: memory::bounds(config, shards), ..config.clone() };
        memory::report(&config.memory);
        limits::raise(shards)?;
        let reader_threads = limits::readers(config, &plan);
        limits::try_threads(config, &plan)?;
        let most = limits::connections(config, shards);
        if most < config.max_connections as usize {
            tracing::info!(most, "the limit of open files leaves room for fewer connections than max_connections");
        }
        probe::probe_io_uring()?;
        let sockets = Sockets::open(config, shards)?;
        telemetry.max_connections.store(most as u64, Relaxed);
        for (counters, core) in telemetry.shards.iter().zip(&plan.shards) {
            counters.core_plus_one.store(*core as u64 + 1, Relaxed);
        }
        let (max_group_rows, keep_awake) = (config.group_rows, awake::keeps_awake(config, Path::new("/")));
        let (has_own_core, checkpoint_cores) = (!plan.shards.contains(&plan.writer), plan.background.clone());
        let settings = JournalSettings {
            max_group_rows,
            keep_awake,
            has_own_core,
            checkpoint_cores,
            ..JournalSettings::default()
        };
        tables::migrate_declared(config)?;
        let mut journal = streamcast_journal::open(&config.root, settings)?;
        let root = journal.root().to_owned();
        let behind = life::reconcile_to_serve(&root, &mut journal)?;
        let registry = managed::open(config, &root)?;
        let names = registry.is_managed().then(|| registry.names());
        managed::report_idle_guards(config, names.as_deref().unwrap_or_default());
        let path = journal.path().to_owned();
        let lake = Arc::new(Lake::open(&root, &path, &tables::lake_settings(config, Some(&plan)))?);
        let recorded = journal.recorded()?;
        remains::clear_all_ways(config, &lake, &journal, &recorded.deleted)?;
        remains::tell_unrecorded(&journal, &recorded.deleted);
        life::follow_files(&root, lake.catalog(), &mut journal)?;
        let built = build::build(config, names.as_deref(), &behind, &mut journal, &lake, &telemetry, shards)?;
        let readers = Readers::start(
            &path,
            &lake.archive(),
            reader_threads,
            {
                let (plan, core) = (plan.clone(), journal.core());
                move || {
                    settle(&plan, Distance::Middle);
                    manner::mind(Arc::clone(&core));
                }
            },
            Arc::clone(&telemetry),
        )?;
        let (peers, inboxes) = channels(shards).map_err(BrokerError::Thread)?;
        let senders: Vec<_> = peers.iter().map(|peer| peer.inbox.clone()).collect();
        let Built { catalog, console, unserved } = built;
        let catalog = Arc::new(CatalogCell::new(catalog));
        let answers = Answers::default();
        let delivery =
            Delivery::new(Arc::clone(&catalog), senders.clone(), config.memory.max_inbox_bytes(), answers.clone());
        let writer = journal.start(Box::new(delivery), Arc::clone(&telemetry), Some(plan.writer))?;
        lake.start(writer.sender(), Arc::clone(&telemetry));
        let (jobs, all) = (writer.sender(), senders.clone());
        let streams = Arc::new(Streams::new(
            config.clone(),
            Arc::clone(&catalog),
            jobs,
            all,
            Arc::clone(&telemetry),
            readers.handle(),
            Arc::clone(&lake),
        ));
        streams.heard_by(&answers);
        let batches = Arc::new(Service::new(
            Arc::clone(&streams) as Arc<dyn Directory>,
            writer.sender(),
            readers.handle(),
            answers,
            Arc::clone(&telemetry),
            Recorded { unserved, ..recorded },
            config.memory.max_http_bytes() as usize,
        ));
        let http = start_http(config, &registry, &telemetry, &plan, &peers, (&gate, &certificates, kernel), batches)?;
        let databases: &[&str] = if registry.is_managed() { &[CATALOG_FILE, REGISTRY_FILE] } else { &[CATALOG_FILE] };
        let mut broker = Self {
            addresses: sockets.addresses.clone(),
            plan,
            telemetry,
            http,
            peers,
            threads: Vec::new(),
            writer,
            readers,
            streams,
            registry,
            control_address: sockets.control_address(),
            gate,
            lake,
            certificates,
            stop_timeout: config.stop_timeout,
            ground: Ground::of(&path, databases),
        };
        if let Err(error) = broker.let_in(config, sockets, inboxes, &catalog) {
            return Err(broker.give_up(error));
        }
        let console_inbox = senders[0].clone();
        broker.http.start_sampler(move |row| {
            let rows = own_row(row);
            let live = LiveRows { stream: console, origin: LIVE_ORIGIN_NONE, rows, ts_us: now_us() };
            console_inbox.send(Command::App(Remote::Live(live)), 0);
        });
        broker.http.set_ready();
        let address = broker.address();
        let streams = broker.telemetry.streams().iter().filter(|stream| !is_internal(&stream.name)).count();
        if streams == 0 {
            tracing::warn!(
                "there is no stream yet: declare some in the configuration file (--print-config shows how) or over HTTP"
            );
        }
        tracing::info!(%address, streams, root = %config.root.display(), "serving");
        Ok(broker)
    }

    /// Listens, and lets in who comes.
    fn let_in(
        &mut self,
        config: &Config,
        sockets: Sockets,
        inboxes: Inboxes,
        catalog: &Arc<CatalogCell>,
    ) -> Result<(), BrokerError> {
        // Before anybody can connect: an unknown stream would end long-running clients for good.
        let (plan, vital) = (self.plan.clone(), self.telemetry.vitals.of("the registry"));
        managed::recover(&self.registry, &self.streams, move || {
            settle(&plan, Distance::Far);
            vital
        })?;
        let listening = sockets.listen(self.plan.shards.len())?;
        if let Some((listener, address)) = listening.control.zip(self.control_address) {
            let refused = |source| BrokerError::ControlAddress(ListenError::Refused { address, source });
            self.http.listen_for_control(listener).map_err(refused)?;
        }
        let senders = self.peers.iter().map(|peer| peer.inbox.clone()).collect();
        let vital = self.telemetry.vitals.of("the doorbell");
        let doorbell = Doorbell::start(senders, self.plan.background.clone(), vital).map_err(BrokerError::Thread)?;
        let (begun, all_begun) = mpsc::channel();
        let are_passed = listening.are_passed;
        for (index, (listeners, receiver)) in listening.shards.into_iter().zip(inboxes).enumerate() {
            let door = Door { listeners, are_passed, doorbell: doorbell.clone(), begun: begun.clone() };
            self.start_shard(config, index, door, receiver, catalog)?;
        }
        drop(begun);
        // Each says that it has begun, or gives its end of the channel up.
        let running = all_begun.iter().count();
        if running < self.threads.len() {
            // Its thread knows why, and tells when it is waited for.
            return Err(BrokerError::Shard { shard: running, detail: "it did not begin".to_owned() });
        }
        Ok(())
    }

    /// Ends what a start has begun that failed with `error`. HTTP is waited for: its thread must not be the last one that
    /// holds the lake, whose threads may not be ended from there.
    fn give_up(self, error: BrokerError) -> BrokerError {
        let failed = end_shards(&self.peers, self.threads);
        let _of_less_interest = self.http.stop(Duration::ZERO);
        failed.unwrap_or(error)
    }

    fn start_shard(
        &mut self,
        config: &Config,
        index: usize,
        door: Door,
        receiver: inbox::Inbox<Command<Remote>>,
        catalog: &Arc<CatalogCell>,
    ) -> Result<(), BrokerError> {
        let shares_core = self.plan.shards[index] == self.plan.writer;
        let links = Links {
            shard: index,
            catalog: Arc::clone(catalog),
            jobs: self.writer.sender(),
            shares_core,
            readers: self.readers.handle(),
            inboxes: self.peers.iter().map(|peer| peer.inbox.clone()).collect(),
            gate: self.gate.clone(),
            compression: config.compression,
            max_shard_filter_bytes: config.memory.max_shard_filter_bytes(),
            telemetry: Arc::clone(&self.telemetry),
        };
        let http = self.http.clone();
        // Clients come back after a reset in their TLS handshake, and not if a stop has time for that but none for their request.
        let lets_last_in = !door.are_passed && self.certificates.is_none();
        let setup = shard::Setup {
            index,
            core: self.plan.shards[index],
            listeners: door.listeners,
            doorbell: door.doorbell,
            begun: door.begun,
            settings: Settings {
                ping_s: seconds(config.keepalive.ping),
                pong_timeout_s: seconds(config.keepalive.timeout),
                max_connections: limits::connections(config, self.plan.shards.len()),
                max_last_connections: lets_last_in.then(|| limits::possible_connections(self.plan.shards.len())),
                max_shard_backlog_bytes: config.memory.max_shard_backlog_bytes(),
                max_shard_buffer_bytes: config.memory.max_shard_buffer_bytes(),
                secure: self.certificates.is_some(),
                ..Settings::default()
            },
            inbox: receiver,
            peers: self.peers.clone(),
            handoff: handoff(&self.http),
            handed: Box::new(move || http.connections()),
            shared: shares_core.then(|| self.writer.core()),
        };
        let thread = shard::spawn(setup, move |_| SessionApp::new(links)).map_err(BrokerError::Thread)?;
        self.threads.push(thread);
        Ok(())
    }

    /// Where it listens; the first address, if a service manager has passed several.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// Where the control API has an address of its own.
    #[must_use]
    pub fn control_address(&self) -> Option<SocketAddr> {
        self.control_address
    }

    /// Where its streams are started and stopped.
    #[cfg(test)]
    pub(crate) fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }

    /// The runtime of its background work.
    #[must_use]
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        self.http.runtime()
    }

    /// What has ended by itself, of the threads and tasks that a broker cannot do without.
    #[must_use]
    pub fn dead_part(&self) -> Option<&'static str> {
        match () {
            () if self.has_dead_shard() => Some("a shard"),
            () if !self.writer.is_running() => Some("the writer"),
            () if self.http.has_ended() => Some("http"),
            () => self.telemetry.vitals.dead_part(),
        }
    }

    /// The broker, if it may go on writing to its data root.
    ///
    /// # Errors
    /// When that is gone or has lost a sync. The process has to end then, and at once: the broker's threads are left as they are.
    /// Where only a file beside the journal is gone, the broker has stopped in order.
    pub fn while_on_its_disk(self) -> Result<Self, BrokerError> {
        let unsynced = || self.writer.has_lost_a_sync().then_some(BrokerError::Unsynced);
        // Asked first: a data root that goes as a whole between the two must not be taken for a single file.
        let others = self.ground.check_others();
        if let Some(error) = self.ground.check().err().or_else(unsynced) {
            // An orderly end would write into whatever is there now. So would threads whose work is dropped.
            std::mem::forget(self);
            return Err(error);
        }
        let Err(error) = others else { return Ok(self) };
        // An orderly end moves write-ahead logs into their databases, also one that has no name any more, and publishes all rows.
        tracing::error!(%error, "stopping");
        self.stop().and(Err(error))
    }

    fn has_dead_shard(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }
}

/// Writes a few lines to standard output, if that takes them. Whoever started a broker may not care to read, and serving goes on.
pub fn announce(text: &str) {
    if crate::logging::has_room(&std::io::stdout()) {
        let _ = std::io::stdout().write_all(text.as_bytes());
    }
}

/// Serves until SIGTERM or SIGINT. SIGHUP reads the policy again; where there is none, it ends the broker as well, but not
/// under `nohup`. A reload warns if the `file` that the configuration came from has changed.
///
/// # Errors
/// Whatever keeps the broker from starting, serving or stopping in order.
pub fn run(config: &Config, file: Option<&ConfigFile>) -> Result<(), BrokerError> {
    let serves = Arc::new(AtomicBool::new(false));
    let signals = signals::listen(&serves).map_err(BrokerError::Thread)?;
    let mut broker = Broker::start(config)?;
    serves.store(true, SeqCst);
    let scheme = if broker.certificates.is_some() { "https" } else { "http" };
    let lines = broker.addresses.iter().map(|address| format!("streamcast-uring listens on {scheme}://{address}\n"));
    let control = broker.control_address().map(|address| format!("control API on {scheme}://{address}\n"));
    announce(&lines.chain(control).collect::<String>());
    notify::notify("READY=1");
    let (mut is_reload_due, mut reloading) = (false, None::<JoinHandle<()>>);
    while broker.dead_part().is_none() {
        broker = broker.while_on_its_disk().inspect_err(|_| notify::notify("STOPPING=1"))?;
        // A reload may take long. One does for all that were asked for meanwhile, and a stop waits for none of them.
        if is_reload_due && reloading.as_ref().is_none_or(JoinHandle::is_finished) {
            let plan = broker.plan.clone();
            let settle = move || settle(&plan, Distance::Near);
            let file = file.cloned();
            (is_reload_due, reloading) =
                (false, access::begin_reload(&broker.gate, &broker.certificates, &broker.telemetry, file, settle));
        }
        match signals.recv_timeout(LOOK_EVERY) {
            Ok(signals::RELOAD) if access::can_reload(&broker.gate, &broker.certificates) => is_reload_due = true,
            Ok(signals::RELOAD) if signals::ignores_hangups() => {}
            Ok(signal) => {
                tracing::info!(signal, "stopping");
                break;
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
        }
    }
    if let Some(part) = broker.dead_part() {
        tracing::error!(part, "a thread that the broker cannot do without has ended; stopping");
    }
    notify::notify("STOPPING=1");
    broker.stop()
}

fn report_cores(plan: &CorePlan, allowed: &[usize]) {
    if !plan.unavailable.is_empty() {
        tracing::warn!(
            unavailable = cores::format_list(&plan.unavailable),
            allowed = cores::format_list(allowed),
            "some cores are not in this process's cpuset and are left out"
        );
    }
    tracing::info!(
        shards = cores::format_list(&plan.shards),
        writer = plan.writer,
        background = cores::format_list(&plan.background),
        "cores"
    );
}

type Inboxes = Vec<inbox::Inbox<Command<Remote>>>;

fn channels(shards: usize) -> std::io::Result<(Vec<Peer<Remote>>, Inboxes)> {
    (0..shards)
        .map(|_| {
            let (sender, receiver) = inbox::inbox()?;
            Ok((Peer { inbox: sender, connections: Arc::new(AtomicIsize::new(0)) }, receiver))
        })
        .collect()
}

/// WebSockets that the control address takes beyond `max_connections`, so that the console shows a broker that is full.
const CONTROL_WEBSOCKETS: usize = 16;

fn start_http(
    config: &Config,
    registry: &Registry,
    telemetry: &Arc<Telemetry>,
    plan: &CorePlan,
    peers: &[Peer<Remote>],
    (gate, certificates, kernel): (&Gate, &Option<Certificates>, Option<KernelTls>),
    batches: Arc<Service>,
) -> Result<HttpHandle, BrokerError> {
    let counts: Vec<_> = peers.iter().map(|peer| Arc::clone(&peer.connections)).collect();
    let most = limits::connections(config, peers.len()) + CONTROL_WEBSOCKETS;
    let has_room = move || counts.iter().map(|count| count.load(Relaxed)).sum::<isize>() < most as isize;
    let shards = peers.to_vec();
    let inbox_bytes = move || shards.iter().map(|peer| peer.inbox.queued_bytes()).collect::<Vec<_>>();
    let (peers, keeps) = (peers.to_vec(), gate.has_policy());
    let on_upgrade = move |stream: TcpStream,
                           head: http::UpgradeHead,
                           rest: Vec<u8>,
                           handshaken: Option<Handshaken>| {
        let reads = head.pass.action == Action::DataRead;
        let encryption = match access::encryption(kernel.as_ref(), &stream, handshaken, reads) {
            Ok(encryption) => encryption,
            Err(error) => {
                tracing::error!(%error, "the kernel did not take the keys of a connection, which is lost; it gets no more");
                return;
            }
        };
        let peer = &peers[streamcast_shards::placement(&peers, fastrand::usize(..peers.len()))];
        peer.connections.fetch_add(1, Relaxed);
        let head = UpgradeHead {
            target: head.target.into_bytes(),
            headers: head.headers.into_iter().map(|(name, value)| (name, value.into_bytes())).collect(),
            pass: keeps.then(|| streamcast_session::attach(head.pass)),
            extension: head.extension,
        };
        peer.inbox.send_ahead(Command::Upgraded(stream, head, rest, encryption));
    };
    let settings = HttpSettings {
        stats_path: config.stats.path().map(str::to_owned),
        registry: registry.clone(),
        control_apart: config.control_listen.is_some(),
        batches: Some(batches),
        gate: gate.clone(),
        certificates: certificates.clone(),
        compression: config.compression,
        has_room: Box::new(has_room),
        inbox_bytes: Box::new(inbox_bytes),
        ..HttpSettings::new(Arc::new(on_upgrade))
    };
    let plan = plan.clone();
    Ok(http::start(settings, Arc::clone(telemetry), move || settle(&plan, Distance::Far))?)
}

/// Puts the calling thread, and those it starts, on the background cores. Where a shard or the writer is on one of them it
/// stands back: rows on their way to subscribers come first.
fn settle(plan: &CorePlan, distance: Distance) {
    cores::pin_to(&plan.background);
    if plan.shares_background() {
        cores::stand_back(distance);
    }
}

/// Ends the shards and waits for them; says what the first one of them that had failed died of.
fn end_shards(peers: &[Peer<Remote>], threads: Vec<ShardThread>) -> Option<BrokerError> {
    for peer in peers {
        peer.inbox.send_ahead(Command::App(Remote::GiveUp));
        peer.inbox.send(Command::Quit, 0);
    }
    let mut failed = None;
    for (shard, thread) in threads.into_iter().enumerate() {
        let detail = match thread.join() {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it panicked".to_owned(),
        };
        failed = failed.or(Some(BrokerError::Shard { shard, detail }));
    }
    failed
}

fn handoff(http: &HttpHandle) -> Handoff {
    let http = http.clone();
    Arc::new(move |stream: TcpStream, bytes: Vec<u8>| {
        if let Err(refused) = http.adopt(stream, bytes) {
            tracing::debug!(%refused, "an http connection is refused");
        }
    })
}

fn own_row(mut row: Vec<u8>) -> RowBatch {
    row.push(b'\n');
    let ends = vec![row.len() as u32];
    RowBatch { body: row, ends }
}

fn seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX).max(1)
}
